//! Endpoints for the cluster's feature level, which decides the stored formats and internal protocols in use.
//! The level rises when an administrator finalizes an upgrade.

use hearth_api::{Json, routes};
use hearth_service::error::ApiError;
use iam_app::Aegis;
use iam_client::OpContext;
use iam_client::feature_level::{FeatureLevelStatus, FinalizeRequest};
use utoipa_axum::router::OpenApiRouter;

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(get_feature_level))
        .routes(routes!(finalize_upgrade))
}

/// Get feature level
///
/// Returns the cluster's feature level, and the processes that run an older build than this server.
#[utoipa::path(get, path = "/v1/feature-level", tag = "upgrades",
    responses((status = 200, description = "The status", body = FeatureLevelStatus)))]
async fn get_feature_level(aegis: Aegis, context: OpContext) -> Result<Json<FeatureLevelStatus>, ApiError> {
    aegis.feature_level(&context).await.map(Json)
}

/// Finalize upgrade
///
/// Raises the cluster's feature level to that of this server's build. The cluster cannot roll back afterwards.
#[utoipa::path(post, path = "/v1/feature-level/finalize", tag = "upgrades", request_body = FinalizeRequest,
    responses((status = 200, description = "The status", body = FeatureLevelStatus),
        (status = 412, description = "A process runs an older build")))]
async fn finalize_upgrade(
    aegis: Aegis,
    context: OpContext,
    Json(request): Json<FinalizeRequest>,
) -> Result<Json<FeatureLevelStatus>, ApiError> {
    aegis.finalize_upgrade(&context, &request).await.map(Json)
}
