//! Enforces a route's [`crate::rules::Rules`] on a request: its body size limit, audit record and stream
//! limits.

use std::net::SocketAddr;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::RequestId;
use iam_client::ProjectRef;
use iam_client::access::RequestAccess;

use crate::audit::{self, AuditedCall, Origin, RecordOnDrop, target};
use crate::extract::{Json, invalid};
use crate::frame::{Frame, buffer};
use crate::request_body::{Cut, GuardedBody, SMALL_BYTES, declared_length, too_large, too_large_message};
use crate::routes::Route;

/// Returns the 413 response for `route`, in the error format of its protocol.
pub(crate) fn oversized(route: &Route) -> Response {
    let limit = route.rules.body_limit;
    if route.rules.foreign_errors {
        let body = serde_json::json!({"error": too_large_message(limit)});
        return (StatusCode::PAYLOAD_TOO_LARGE, Json(body)).into_response();
    }
    too_large(
        limit,
        if route.upload {
            "send a smaller file"
        } else {
            "send less in one request"
        },
    )
}

pub(crate) fn origin(route: &Route, request: &Request, project: Option<ProjectRef>) -> Origin {
    let extensions = request.extensions();
    Origin {
        operation: route.rules.operation.clone(),
        target: target::resource(&route.template, request.uri().path(), route.creates),
        project,
        address: extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|peer| peer.0.ip()),
        request_id: extensions
            .get::<RequestId>()
            .map(|id| id.0.clone())
            .unwrap_or_default(),
        deletes: route.method == Method::DELETE,
    }
}

/// Returns the error for a request that succeeded but whose audit record could not be stored in time.
fn unrecorded(route: &Route) -> ApiError {
    if route.method.is_safe() {
        return ApiError::new(ErrorKind::Unavailable, "cannot store the request's audit record")
            .hint("retry; `hearth status` shows whether Chainfire is available");
    }
    // Avoid `Unavailable`: clients retry on it, and the change has already been made.
    ApiError::new(
        ErrorKind::DeadlineExceeded,
        "the change was made, but its audit record is not stored yet",
    )
    .hint("`hearth status` shows whether Chainfire is available")
}

/// Reads the name of the new resource from the request body into the audit record, so that it is logged even
/// if the request is refused. Large bodies and unauthenticated requests are skipped.
async fn note_name(request: Request) -> Result<Request, ApiError> {
    let is_small = declared_length(&request).is_some_and(|bytes| bytes <= SMALL_BYTES);
    let Some(call) = audit::current().filter(|call| is_small && call.access().actor().is_some()) else {
        return Ok(request);
    };
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(|error| invalid("request body", &error.to_string()))?;
    if let Some(name) = target::name_in(&body) {
        call.created().get_or_init(|| name);
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Reads a name or ID that the server has generated from the response body into the audit record.
async fn note_generated_name(call: &AuditedCall, response: Response) -> Response {
    let (head, body) = match buffer(response).await {
        Ok(buffered) => buffered,
        Err(streamed) => return *streamed,
    };
    if let Some(name) = target::name_in(&body) {
        call.created().get_or_init(|| name);
    }
    Response::from_parts(head, Body::from(body))
}

impl Frame {
    /// Authenticates the caller. If the policy snapshot does not know the credential or the project in the
    /// path yet, it is refreshed and authentication is repeated. A failure is ignored here, because the
    /// handler reports it.
    pub(crate) async fn authenticate(&self, route: &Route, request: Request) -> (RequestAccess, Request) {
        let (parts, body) = request.into_parts();
        let attempt = || async {
            let access = RequestAccess::default();
            if !(route.foreign || route.public) {
                let _ = access
                    .observe(async { (self.requests.authenticate)(&parts) })
                    .await;
            }
            access
        };
        let mut access = attempt().await;
        let project = target::project(&route.template, parts.uri.path());
        if access.refresh_if_unknown(project.as_deref()).await {
            access = attempt().await;
        }
        (access, Request::from_parts(parts, body))
    }

    /// Serves a request with its body limit enforced, and writes its audit record. A success is returned only
    /// once the record is stored; see [`AuditedCall::finish`].
    #[hearth_service::boxed]
    pub(crate) async fn serve_guarded(&self, route: &Route, request: Request) -> Response {
        let (access, request) = self.authenticate(route, request).await;
        let project = target::project(&route.template, request.uri().path())
            .and_then(|name| access.project_named(&name));
        let outbox = self.requests.outbox.as_ref().filter(|_| route.rules.audited);
        let call = outbox
            .map(|outbox| AuditedCall::new(outbox, access.clone(), origin(route, &request, project.clone())));
        let work = Box::pin(async {
            let (request, cut) =
                GuardedBody::wrap(request, route.rules.body_limit, &access, &self.requests.tasks);
            let response = self
                .serve_admitted(route, request, &access, project.as_ref())
                .await;
            match cut.get() {
                Some(Cut::TooLarge) => oversized(route),
                Some(Cut::Revoked(error)) => error.clone().into_response(),
                None => response.into_response(),
            }
        });
        let Some(call) = call else {
            return access.observe(work).await;
        };
        let _disconnect = RecordOnDrop(call.clone());
        let mut response = call.observe(work).await;
        let status = response.status();
        if status == StatusCode::TEMPORARY_REDIRECT {
            // The server that the client is redirected to records the request.
            call.mark_recorded();
        }
        if route.creates && status == StatusCode::CREATED && call.created().get().is_none() {
            response = note_generated_name(&call, response).await;
        }
        if call.finish(status).await {
            response
        } else {
            unrecorded(route).into_response()
        }
    }

    /// Checks the caller's limits on pending audit records and open streams, and then serves the request.
    async fn serve_admitted(
        &self,
        route: &Route,
        mut request: Request,
        access: &RequestAccess,
        project: Option<&ProjectRef>,
    ) -> Result<Response, ApiError> {
        audit::admit().await?;
        if route.creates {
            request = note_name(request).await?;
        }
        if !route.rules.stream {
            return Ok(self.serve_once(route, request, access).await);
        }
        let stream = self.streams.open(
            &route.rules.operation,
            access,
            project.filter(|_| route.rules.per_project),
        )?;
        request.extensions_mut().insert(stream.clone());
        let response = self.serve_once(route, request, access).await;
        Ok(stream.guard(response, &self.requests.tasks))
    }
}
