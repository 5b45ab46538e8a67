//! Enforces a route's [`crate::rules::Rules`] on a request: its body size limit, audit record and stream
//! limits. A *stream* is a long-lived request, such as a WebSocket or a download.

use std::net::SocketAddr;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::RequestId;
use iam_client::ProjectRef;
use iam_client::access::RequestAccess;

use crate::audit::{self, AuditedCall, RecordOnDrop, RequestMetadata, target};
use crate::extract::{Json, invalid_input};
use crate::middleware::ApiMiddleware;
use crate::request_body::{
    AbortReason, GuardedBody, MAX_SMALL_BODY_BYTES, declared_length, too_large, too_large_message,
};
use crate::response_body::buffer_response;
use crate::routes::Route;

/// Returns the 413 response for `route`, in the error format of its protocol.
pub(crate) fn body_too_large_response(route: &Route) -> Response {
    let limit = route.rules.body_limit;
    if route.rules.has_foreign_errors {
        let body = serde_json::json!({"error": too_large_message(limit)});
        return (StatusCode::PAYLOAD_TOO_LARGE, Json(body)).into_response();
    }
    let hint = if route.is_upload {
        "send a smaller file"
    } else {
        "send less in one request"
    };
    too_large(limit, hint)
}

pub(crate) fn request_metadata(
    route: &Route,
    request: &Request,
    project: Option<ProjectRef>,
) -> RequestMetadata {
    let extensions = request.extensions();
    RequestMetadata {
        operation: route.rules.operation_id.clone(),
        target: target::resource(&route.template, request.uri().path(), route.is_create),
        project,
        address: extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|peer| peer.0.ip()),
        request_id: extensions
            .get::<RequestId>()
            .map(|id| id.0.clone())
            .unwrap_or_default(),
        is_deletion: route.method == Method::DELETE,
    }
}

/// Returns the error for a request that succeeded but whose audit record could not be stored in time.
fn audit_failure_error(route: &Route) -> ApiError {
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
async fn record_name_from_request(request: Request) -> Result<Request, ApiError> {
    let is_small = declared_length(&request).is_some_and(|bytes| bytes <= MAX_SMALL_BODY_BYTES);
    let Some(call) = audit::current() else {
        return Ok(request);
    };
    if !is_small || call.access().actor().is_none() {
        return Ok(request);
    }

    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(|error| invalid_input("request body", &error.to_string()))?;
    if let Some(name) = target::name_from_body(&body) {
        call.created_name().get_or_init(|| name);
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Reads a name or ID that the server has generated from the response body into the audit record.
async fn record_name_from_response(call: &AuditedCall, response: Response) -> Response {
    let (head, body) = match buffer_response(response).await {
        Ok(buffered) => buffered,
        Err(streamed) => return *streamed,
    };
    if let Some(name) = target::name_from_body(&body) {
        call.created_name().get_or_init(|| name);
    }
    Response::from_parts(head, Body::from(body))
}

impl ApiMiddleware {
    /// Authenticates the caller. This process's copy of the authorization policy may lag, so if the copy does
    /// not know the credential or the project in the path, it is refreshed and authentication is repeated. A
    /// failure is ignored here, because the handler reports it.
    pub(crate) async fn authenticate(&self, route: &Route, request: Request) -> (RequestAccess, Request) {
        let (parts, body) = request.into_parts();
        let attempt = || async {
            let access = RequestAccess::default();
            let needs_bearer_token = !route.is_foreign_protocol && !route.is_public;
            if needs_bearer_token {
                // `observe` records the authenticated caller in `access`, so the result is not needed.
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
    pub(crate) async fn serve_with_rules(&self, route: &Route, request: Request) -> Response {
        let (access, request) = self.authenticate(route, request).await;
        let request = match self.handlers.resolve_uri(route, &access, request).await {
            Ok(request) => request,
            Err(error) => return error.into_response(),
        };
        let project = target::project(&route.template, request.uri().path())
            .and_then(|name| access.project_named(&name));
        // The outbox queues audit records for the audit log. Only an audited route has an outbox.
        let outbox = self.requests.outbox_for(route);
        let audited_call = outbox.map(|outbox| {
            AuditedCall::new(
                outbox,
                access.clone(),
                request_metadata(route, &request, project.clone()),
            )
        });

        let work = Box::pin(async {
            let (request, abort_reason) =
                GuardedBody::wrap(request, route.rules.body_limit, &access, &self.requests.tasks);
            let response = self
                .admit_and_serve(route, request, &access, project.as_ref())
                .await;
            // The handler sees an aborted body only as a read error, so report the real reason instead.
            match abort_reason.get() {
                Some(AbortReason::TooLarge) => body_too_large_response(route),
                Some(AbortReason::Revoked(error)) => error.clone().into_response(),
                None => response.into_response(),
            }
        });
        let Some(call) = audited_call else {
            return access.observe(work).await;
        };

        let _record_on_disconnect = RecordOnDrop(call.clone());
        let mut response = call.run_as_current(work).await;
        let status = response.status();
        if status == StatusCode::TEMPORARY_REDIRECT {
            // The server that the client is redirected to records the request.
            call.mark_recorded();
        }
        if route.is_create && status == StatusCode::CREATED && call.created_name().get().is_none() {
            response = record_name_from_response(&call, response).await;
        }
        let may_send_response = call.finish(status).await;
        if may_send_response {
            response
        } else {
            audit_failure_error(route).into_response()
        }
    }

    /// Checks the caller's limits on pending audit records and open streams, and then serves the request.
    async fn admit_and_serve(
        &self,
        route: &Route,
        mut request: Request,
        access: &RequestAccess,
        project: Option<&ProjectRef>,
    ) -> Result<Response, ApiError> {
        audit::admit().await?;
        if route.is_create {
            request = record_name_from_request(request).await?;
        }
        if !route.rules.is_stream {
            return Ok(self.serve_idempotently(route, request, access).await);
        }
        let limited_project = if route.rules.has_project_limit {
            project
        } else {
            None
        };
        let stream = self
            .streams
            .open(&route.rules.operation_id, access, limited_project)?;
        request.extensions_mut().insert(stream.clone());
        let response = self.serve_idempotently(route, request, access).await;
        Ok(stream.abort_on_revocation(response, &self.requests.tasks))
    }
}
