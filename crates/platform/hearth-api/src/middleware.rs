//! The middleware that every REST request passes through. In order, it applies the body size limit, the
//! lookup of IDs, the audit record, the stream limits, the idempotency key and the `If-Match` precondition. It
//! then calls the handler, and adds the ETag and derived fields, such as RFC 3339 timestamps, to the
//! response.
//!
//! A *stream* is a long-lived request, such as a WebSocket or a download. A *route* is an operation of the
//! service's OpenAPI document.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::IDEMPOTENCY_KEY;
use hearth_service::tasks::Kind;
use iam_client::access::RequestAccess;
use serde_json::Value;
use tracing::Instrument;

use crate::dispatch::Handlers;
use crate::enforcement::body_too_large_response;
use crate::extract::DOCUMENT_HINT;
use crate::request_body::{MAX_SMALL_BODY_BYTES, declared_length, discard, too_large};
use crate::request_store::RequestStore;
use crate::response_body::buffer_response;
use crate::routes::{Precondition, Route, Routes};
use crate::rules::{Selectors, find_override};
use crate::streams::{OpenStream, StreamLimiter};
use crate::{derived, etag, idempotency};

/// Maximum body size for paths that are not in the OpenAPI document, such as SCIM's.
const MAX_UNDOCUMENTED_BYTES: u64 = 1 << 20;

/// Wraps a service's handlers and applies the API conventions to each request.
#[derive(Debug)]
pub(crate) struct ApiMiddleware {
    pub(crate) handlers: Handlers,
    pub(crate) routes: Routes,
    pub(crate) requests: RequestStore,
    /// The body limit of routes that have no override.
    pub(crate) body_limit: u64,
    /// Body limit overrides. They are looked up here only for paths that are not in the OpenAPI document.
    pub(crate) limit_overrides: Vec<(Selectors, u64)>,
    pub(crate) streams: StreamLimiter,
}

impl ApiMiddleware {
    /// Returns a router that sends every request to the middleware. The middleware wraps the handlers' router
    /// instead of being a layer inside it, because checking a precondition needs a second request, which must
    /// be routed too.
    pub(crate) fn into_router(self) -> Router {
        let middleware = Arc::new(self);
        Router::new().fallback(async move |request: Request| middleware.serve(request).await)
    }

    async fn serve(self: Arc<Self>, mut request: Request) -> Response {
        let length = declared_length(&request);
        let Some(route) = self.find_route(&request) else {
            // An undocumented path has no operation ID, so only a path prefix can select it.
            let operation_id = "";
            let limit = find_override(&self.limit_overrides, operation_id, request.uri().path())
                .unwrap_or(MAX_UNDOCUMENTED_BYTES);
            if length.is_some_and(|bytes| bytes > limit) {
                discard(request.into_body(), &self.requests.tasks);
                return too_large(limit, DOCUMENT_HINT);
            }
            return self.handlers.call_directly(request).await;
        };
        if length.is_some_and(|bytes| bytes > route.rules.body_limit) {
            discard(request.into_body(), &self.requests.tasks);
            return body_too_large_response(route);
        }
        if route.rules.is_dry_run_endpoint {
            // The dry runner needs the store to write audit records for denied requests.
            request.extensions_mut().insert(self.requests.clone());
        }

        let writes_record_or_lock = has_idempotency_key(route, request.headers())
            || precondition_to_check(route, request.headers()).is_some();
        if writes_record_or_lock {
            // Run the request in its own task, so that a client disconnect cannot cancel it and leave the
            // idempotency record unfinished or the resource locked.
            return self.serve_in_own_task(request).await;
        }

        let is_small = length.is_some_and(|bytes| bytes <= MAX_SMALL_BODY_BYTES);
        if is_small && !route.rules.is_audited && !route.rules.is_stream {
            // Fast path for a request that needs no body guard, audit record or stream permit.
            let (access, request) = self.authenticate(route, request).await;
            return match self.handlers.resolve_uri(route, &access, request).await {
                Ok(request) => access.observe(self.handle(route, request)).await,
                Err(error) => error.into_response(),
            };
        }
        self.serve_with_rules(route, request).await
    }

    async fn serve_in_own_task(self: &Arc<Self>, request: Request) -> Response {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let middleware = self.clone();
        let work = async move {
            // The task cannot borrow the route that `serve` has found, so it looks the route up again.
            if let Some(route) = middleware.find_route(&request) {
                let _ = sender.send(middleware.serve_with_rules(route, request).await);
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

    fn find_route(&self, request: &Request) -> Option<&Route> {
        let find = |method| self.routes.find(method, request.uri().path());
        // axum serves HEAD with the GET handler, so use the GET route for it.
        match find(request.method()) {
            None if request.method() == Method::HEAD => find(&Method::GET),
            route => route,
        }
    }

    /// Serves the request at most once per idempotency key, replaying the stored response to a retry.
    #[hearth_service::boxed]
    pub(crate) async fn serve_idempotently(
        &self,
        route: &Route,
        request: Request,
        access: &RequestAccess,
    ) -> Response {
        if !has_idempotency_key(route, request.headers()) {
            return self.serve_conditionally(route, request).await;
        }
        // The start of the body is buffered to tell a retry from a different request. An upload's own limit
        // is too large to buffer, so the default limit is used for uploads.
        let buffer_limit = if route.is_upload {
            self.body_limit
        } else {
            route.rules.body_limit
        };
        let tenant = access.tenant();
        match idempotency::begin(&self.requests, route.is_upload, buffer_limit, tenant, request).await {
            Ok(idempotency::ClaimOutcome::First(claim, request)) => {
                let response = self.serve_conditionally(route, *request).await;
                claim.finish(response).await
            }
            Ok(idempotency::ClaimOutcome::Replay(response)) => response,
            Err(error) => error.into_response(),
        }
    }

    /// Serves the request if its `If-Match` header, when present, matches the resource's current ETag.
    async fn serve_conditionally(&self, route: &Route, request: Request) -> Response {
        let Some(precondition) = precondition_to_check(route, request.headers()) else {
            return self.handle(route, request).await;
        };
        let (parts, body) = request.into_parts();
        let read_resource = async |request: Request| match self.find_route(&request) {
            Some(route) => self.handle(route, request).await,
            None => self.handlers.call_directly(request).await,
        };

        // Under the lock, GET the resource to learn its current ETag, and run the handler if that matches.
        let lock = match etag::ResourceLock::acquire(&self.requests, &parts, precondition).await {
            Ok(lock) => lock,
            Err(error) => return error.into_response(),
        };
        let current = read_resource(lock.read_request(&parts)).await;
        let response = match etag::precondition_failure(&parts, current) {
            Some(failure) => failure,
            None => self.handle(route, Request::from_parts(parts, body)).await,
        };
        lock.release().await;
        response
    }

    /// Runs the handler, and adds the ETag and derived fields to a successful JSON response.
    async fn handle(&self, route: &Route, request: Request) -> Response {
        // The methods differ only for a HEAD request that uses the GET route. Its response has no body.
        let is_head_request = request.method() != route.method;
        // A stream's handler is cancelled when the caller's access is revoked. POST handlers are exempt,
        // because they start work that they must get the chance to clean up.
        let cancelling_stream = if route.method == Method::POST {
            None
        } else {
            request.extensions().get::<OpenStream>().cloned()
        };
        // An essential operation may write to the space that Chainfire reserves when it is nearly full.
        let call =
            chainfire_client::with_reserve(route.rules.is_essential, self.handlers.call(route, request));
        let response = match cancelling_stream {
            None => call.await,
            Some(stream) => tokio::select! {
                biased;
                response = call => response,
                error = stream.revoked() => error.into_response(),
            },
        };
        // The responses of a foreign protocol, such as OAuth, stay as the handler wrote them.
        if route.is_foreign_protocol || is_head_request {
            return response;
        }

        add_etag_and_derived_fields(route, response).await
    }
}

/// Completes a successful JSON response. Any other response, or a streamed one, is returned unchanged.
async fn add_etag_and_derived_fields(route: &Route, response: Response) -> Response {
    let needs_etag = route.method == Method::GET && response.status() == StatusCode::OK;
    let is_json = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type == "application/json");
    let has_additions = needs_etag || !route.derived.is_empty();
    if !response.status().is_success() || !is_json || !has_additions {
        return response;
    }
    let (mut parts, mut body) = match buffer_response(response).await {
        Ok(buffered) => buffered,
        Err(streamed) => return *streamed,
    };
    if needs_etag {
        parts
            .headers
            .entry(header::ETAG)
            .or_insert_with(|| etag::etag_from_bytes(&body));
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

fn has_idempotency_key(route: &Route, headers: &HeaderMap) -> bool {
    route.accepts_idempotency_key && headers.contains_key(IDEMPOTENCY_KEY)
}

/// Returns the precondition that the middleware must check, or `None` if the request has no `If-Match` or the
/// handler checks it.
fn precondition_to_check(route: &Route, headers: &HeaderMap) -> Option<Precondition> {
    if route.precondition == Precondition::Handler || !headers.contains_key(header::IF_MATCH) {
        return None;
    }
    Some(route.precondition)
}
