//! The way of a request: idempotency, then the precondition, then the handler, then derived fields and the ETag.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::IDEMPOTENCY_KEY;
use hearth_service::tasks::Kind;
use serde_json::Value;
use tower::ServiceExt;
use tracing::Instrument;

use crate::request_store::RequestStore;
use crate::routes::{Precondition, Route, Routes};
use crate::{derived, etag, idempotency};

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) handlers: Router,
    pub(crate) routes: Routes,
    pub(crate) requests: RequestStore,
    pub(crate) body_limit: usize,
}

impl Frame {
    /// The frame stands in front of the router and not inside it, because a precondition needs a second, unrouted request.
    pub(crate) fn into_router(self) -> Router {
        let frame = Arc::new(self);
        Router::new().fallback(async move |request: Request| frame.serve(request).await)
    }

    async fn serve(self: Arc<Self>, request: Request) -> Response {
        let Some(route) = self.route_of(&request) else {
            return self.call(request).await;
        };
        if !is_keyed(route, request.headers()) && resource_to_check(route, request.headers()).is_none() {
            return self.handle(route, request).await;
        }
        // In a task of its own, so that a client that disconnects leaves no lock and no unfinished record behind.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let frame = self.clone();
        let work = async move {
            if let Some(route) = frame.route_of(&request) {
                let _ = sender.send(frame.serve_once(route, request).await);
            }
            Ok(())
        };
        self.requests
            .tasks
            .spawn("request", Kind::Background, work.in_current_span());
        let aborted =
            || ApiError::new(ErrorKind::Unavailable, "the server aborted the request").into_response();
        receiver.await.unwrap_or_else(|_| aborted())
    }

    fn route_of(&self, request: &Request) -> Option<&Route> {
        let route = self.routes.find(request.method(), request.uri().path());
        route.filter(|route| !route.foreign)
    }

    async fn serve_once(&self, route: &Route, request: Request) -> Response {
        if !is_keyed(route, request.headers()) {
            return self.serve_conditionally(route, request).await;
        }
        match idempotency::begin(&self.requests, route.upload, self.body_limit, request).await {
            Ok(idempotency::Start::First(claim, request)) => {
                claim
                    .finish(self.serve_conditionally(route, *request).await)
                    .await
            }
            Ok(idempotency::Start::Replay(response)) => response,
            Err(error) => error.into_response(),
        }
    }

    async fn serve_conditionally(&self, route: &Route, request: Request) -> Response {
        let Some(resource) = resource_to_check(route, request.headers()) else {
            return self.handle(route, request).await;
        };
        let (parts, body) = request.into_parts();
        let show = async |request: Request| match self.route_of(&request) {
            Some(route) => self.handle(route, request).await,
            None => self.call(request).await,
        };
        let lock = match etag::Lock::acquire(&self.requests, &parts, resource).await {
            Ok(lock) => lock,
            Err(error) => return error.into_response(),
        };
        let response = match etag::failure(&parts, show(lock.read_request(&parts)).await) {
            Some(failure) => failure,
            None => self.handle(route, Request::from_parts(parts, body)).await,
        };
        lock.release().await;
        response
    }

    /// Runs the handler and completes a successful JSON response.
    async fn handle(&self, route: &Route, request: Request) -> Response {
        let response = self.call(request).await;
        let tagged = route.method == Method::GET && response.status() == StatusCode::OK;
        let is_json = response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind == "application/json");
        if !(response.status().is_success() && is_json && (tagged || !route.derived.is_empty())) {
            return response;
        }
        let (mut parts, mut body) = match buffer(response).await {
            Ok(buffered) => buffered,
            Err(streamed) => return *streamed,
        };
        if tagged {
            parts
                .headers
                .entry(header::ETAG)
                .or_insert_with(|| etag::of_bytes(&body));
        }
        if !route.derived.is_empty()
            && let Ok(mut value) = serde_json::from_slice::<Value>(&body)
        {
            derived::apply(&route.derived, &mut value);
            parts.headers.remove(header::CONTENT_LENGTH);
            body = value.to_string().into();
        }
        Response::from_parts(parts, Body::from(body))
    }

    async fn call(&self, request: Request) -> Response {
        let Ok(response) = self.handlers.clone().oneshot(request).await;
        response
    }
}

fn is_keyed(route: &Route, headers: &HeaderMap) -> bool {
    route.idempotent && headers.contains_key(IDEMPOTENCY_KEY)
}

fn resource_to_check(route: &Route, headers: &HeaderMap) -> Option<Precondition> {
    (route.precondition != Precondition::Handler && headers.contains_key(header::IF_MATCH))
        .then_some(route.precondition)
}

/// The head and the body of a response that is already in memory; a streamed one is given back.
pub(crate) async fn buffer(
    response: Response,
) -> Result<(axum::http::response::Parts, Bytes), Box<Response>> {
    if response.body().size_hint().exact().is_none() {
        return Err(Box::new(response));
    }
    let (parts, body) = response.into_parts();
    match axum::body::to_bytes(body, usize::MAX).await {
        Ok(body) => Ok((parts, body)),
        Err(error) => Err(Box::new(
            ApiError::internal("reading the response", error).into_response(),
        )),
    }
}
