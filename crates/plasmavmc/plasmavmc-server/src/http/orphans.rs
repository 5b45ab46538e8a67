//! Handlers for `/v1/orphans`: VMs and volumes that exist on a node but belong to no project.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use hearth_types::{Name, PageToken};
use iam_client::OpContext;
use plasmavmc_client::types::{Adoption, Orphan, OrphanAdopt, OrphanKind, OrphanList};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::{App, orphan};
use serde::Serialize;

use super::idempotency::KeyHeader;

/// An [`OrphanList`] with the token of the next page.
#[derive(Serialize)]
pub(super) struct OrphanPage {
    items: Vec<Orphan>,
    /// Nodes that have not reported since the cluster was restored, and so may hold further orphans.
    awaited_nodes: Vec<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_page_token: Option<PageToken>,
}

/// List orphans
///
/// Orphans are VMs and volumes that exist on a node but in no project, such as those created after a restored backup
/// was taken.
#[utoipa::path(
    get, path = "/v1/orphans", operation_id = "list_orphans", tag = "orphans",
    params(Pagination),
    responses((status = 200, body = OrphanList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<OrphanPage>, ApiError> {
    let orphans = orphan::list(&app, &ctx).await?;

    // Sort VMs before volumes, and then by id.
    let sort_key = |orphan: &Orphan| {
        let rank = if orphan.kind == OrphanKind::Vm { "0" } else { "1" };
        format!("{rank} {}", orphan.id)
    };
    let (items, next_page_token) = page.select(orphans.items, sort_key);
    Ok(Json(OrphanPage {
        items,
        awaited_nodes: orphans.awaited_nodes,
        next_page_token,
    }))
}

/// Adopt orphan
///
/// Moves it into a project with its data. A VM keeps its address and volumes.
#[utoipa::path(
    post, path = "/v1/orphans/{orphan}/adopt", operation_id = "adopt_orphan", tag = "orphans",
    params(("orphan" = String, Path, description = "Id of the orphan"), KeyHeader),
    request_body = OrphanAdopt,
    responses((status = 200, body = Adoption))
)]
pub(super) async fn adopt(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<OrphanAdopt>,
) -> Result<Json<Adoption>, ApiError> {
    orphan::adopt(&app, &ctx, &id, &request, &key).await.map(Json)
}

/// Delete orphan
///
/// Destroys its data. The volumes of a VM remain orphans.
#[utoipa::path(
    delete, path = "/v1/orphans/{orphan}", operation_id = "delete_orphan", tag = "orphans",
    params(("orphan" = String, Path, description = "Id of the orphan"), KeyHeader),
    responses((status = 204, description = "Its node deletes it in the background"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    orphan::delete(&app, &ctx, &id, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
