//! Handlers for a project's quota, placement groups and placement explanations.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::groups::{GroupConfig, GroupDetails, GroupUpdate};
use plasmavmc_client::types::{Explanation, Group, GroupCreate, GroupList, Quota, QuotaLimits, VmCreate};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::project::quota;
use plasmavmc_vms::vm::create::defaults::with_defaults;
use plasmavmc_vms::vm::{explain, group};

use super::deletion::WhenUnusedQuery;
use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};
use super::vm_create::VmCreateBody;

/// Get quota
///
/// Returns the project's limits and current usage.
#[utoipa::path(
    get, path = "/v1/projects/{project}/quota", operation_id = "get_quota", tag = "quotas",
    params(("project" = String, Path, description = "Name of the project")),
    responses((status = 200, body = Quota))
)]
pub(super) async fn get_quota(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
) -> Result<WithEtag<Quota>, ApiError> {
    let quota = quota::get(&app, &ctx, &project).await?;
    Ok((etag(&quota.limits), Json(quota)))
}

/// Set quota
///
/// Replaces all limits; an omitted limit means unlimited. Existing resources above a limit are not affected.
#[utoipa::path(
    put, path = "/v1/projects/{project}/quota", operation_id = "set_quota", tag = "quotas",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = QuotaLimits,
    responses((status = 200, body = Quota))
)]
pub(super) async fn set_quota(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(limits): Json<QuotaLimits>,
) -> Result<Json<Quota>, ApiError> {
    quota::set(&app, &ctx, &project, limits, &key).await.map(Json)
}

/// Create placement group
///
/// Creating an identical group again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/groups", operation_id = "create_group", tag = "groups",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = GroupCreate,
    responses((status = 200, body = Group))
)]
pub(super) async fn create_group(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<GroupConfig>,
) -> Result<Json<GroupDetails>, ApiError> {
    group::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List placement groups
///
/// Ordered by name, without members.
#[utoipa::path(
    get, path = "/v1/projects/{project}/groups", operation_id = "list_groups", tag = "groups",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = GroupList))
)]
pub(super) async fn list_groups(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<GroupDetails>>, ApiError> {
    let groups = group::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, groups, |group| group.name.to_string()))
}

/// Get placement group
///
/// Includes its members and their nodes.
#[utoipa::path(
    get, path = "/v1/projects/{project}/groups/{group}", operation_id = "get_group", tag = "groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the group")),
    responses((status = 200, body = Group))
)]
pub(super) async fn get_group(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
) -> Result<Json<GroupDetails>, ApiError> {
    group::get(&app, &ctx, &project, &group).await.map(Json)
}

/// Update placement group
///
/// No VM moves, so the members must already satisfy a new strict rule. Requires the permission to create groups.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/groups/{group}", operation_id = "update_group", tag = "groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the group"), KeyHeader),
    request_body = GroupUpdate,
    responses((status = 200, body = Group))
)]
pub(super) async fn update_group(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<GroupUpdate>,
) -> Result<Json<GroupDetails>, ApiError> {
    group::update(&app, &ctx, &project, &group, &request, &key)
        .await
        .map(Json)
}

/// Delete placement group
///
/// The group must have no members, unless `when_unused` is set.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/groups/{group}", operation_id = "delete_group", tag = "groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the group"), WhenUnusedQuery, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete_group(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
    Query(query): Query<WhenUnusedQuery>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    group::delete(&app, &ctx, &project, &group, query.when_unused, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Simulate VM placement
///
/// Evaluates every node for a VM with these parameters. Nothing is created.
#[utoipa::path(
    post, path = "/v1/projects/{project}/explain", operation_id = "explain_creation", tag = "vms",
    params(("project" = String, Path, description = "Name of the project")),
    request_body = VmCreate,
    responses((status = 200, body = Explanation))
)]
pub(super) async fn explain_creation(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    VmCreateBody(request): VmCreateBody,
) -> Result<Json<Explanation>, ApiError> {
    let request = with_defaults(&app, &ctx, &project, request).await?;
    explain::creation(&app, &ctx, &project, &request).await.map(Json)
}

/// Explain VM placement
///
/// Evaluates every node as if the VM were placed now.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/explain", operation_id = "explain_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = Explanation))
)]
pub(super) async fn explain_vm(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
) -> Result<Json<Explanation>, ApiError> {
    explain::vm(&app, &ctx, &project, &vm).await.map(Json)
}
