//! Authorization checks, over REST and gRPC.

use std::time::Duration;

use axum::extract::FromRequestParts as _;
use hearth_api::Json;
use hearth_service::error::ApiError;
use iam_client::grpc::decisions_server::Decisions;
use iam_client::grpc::{CheckRequest, CheckResponse};
use iam_client::{OpContext, wire};
use tonic::{Request, Response, Status};

use crate::aegis::Aegis;

/// How long a gRPC check waits for the policy snapshot to reach the revision that the caller requires.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Check permission
///
/// Decides whether a subject may perform an action on a scope, and names the deciding policies.
#[utoipa::path(post, path = "/v1/check", tag = "rights",
    request_body = wire::CheckRequest,
    responses((status = 200, description = "The decision", body = wire::PermissionCheckResult)))]
pub(super) async fn check(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<wire::CheckRequest>,
) -> Result<Json<wire::PermissionCheckResult>, ApiError> {
    Ok(Json(aegis.check(&context, &body)?))
}

#[tonic::async_trait]
impl Decisions for Aegis {
    async fn check(&self, request: Request<CheckRequest>) -> Result<Response<CheckResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        // Rebuild HTTP request parts from the gRPC metadata, so that the REST extractor can authenticate the
        // caller.
        let (mut parts, ()) = axum::http::Request::new(()).into_parts();
        parts.headers = metadata.into_headers();
        parts.extensions = extensions;
        let context = OpContext::from_request_parts(&mut parts, self).await?;

        self.authorizer()
            .wait_for_revision(message.at_least_revision, CATCH_UP_TIMEOUT)
            .await
            .map_err(ApiError::from)?;

        // Protobuf sends an omitted string as an empty one. Without a subject, the check is about the caller.
        let has_subject = !message.subject.is_empty();
        let check_request = wire::CheckRequest {
            subject: has_subject.then_some(message.subject),
            action: message.action,
            on: message.on,
            given: None,
        };
        // This calls the inherent `Aegis::check`, as the REST handler does, and not this trait method.
        let decision = Self::check(self, &context, &check_request)?;
        Ok(Response::new(CheckResponse {
            allowed: decision.allowed,
            because: decision.because,
            revision: decision.revision,
        }))
    }
}
