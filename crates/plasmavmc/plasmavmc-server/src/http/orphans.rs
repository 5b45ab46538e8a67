//! `/v1/orphans`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::types::{Adoption, ErrorBody, OrphanAdopt, OrphanList};

use super::extract::{Body, KeyHeader};
use crate::app::once::RequestKey;
use crate::app::{App, orphan};

/// List orphans
///
/// Orphans are VMs and volumes that exist on a node but in no project, such as those created after a restored backup
/// was taken.
#[utoipa::path(
    get, path = "/v1/orphans", operation_id = "list_orphans", tag = "orphans",
    responses((status = 200, body = OrphanList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn list(ctx: OpContext, State(app): State<App>) -> Result<Json<OrphanList>, ApiError> {
    orphan::list(&app, &ctx).await.map(Json)
}

/// Adopt orphan
///
/// Moves it into a project with its data. A VM keeps its address and volumes.
#[utoipa::path(
    post, path = "/v1/orphans/{orphan}/adopt", operation_id = "adopt_orphan", tag = "orphans",
    params(("orphan" = String, Path, description = "Id of the orphan"), KeyHeader),
    request_body = OrphanAdopt,
    responses((status = 200, body = Adoption), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn adopt(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
    key: RequestKey,
    Body(request): Body<OrphanAdopt>,
) -> Result<Json<Adoption>, ApiError> {
    orphan::adopt(&app, &ctx, &id, &request, &key).await.map(Json)
}

/// Delete orphan
///
/// Destroys its data. The volumes of a VM remain orphans.
#[utoipa::path(
    delete, path = "/v1/orphans/{orphan}", operation_id = "delete_orphan", tag = "orphans",
    params(("orphan" = String, Path, description = "Id of the orphan"), KeyHeader),
    responses((status = 204, description = "Its node deletes it in the background"), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
    key: RequestKey,
) -> Result<StatusCode, ApiError> {
    orphan::delete(&app, &ctx, &id, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
