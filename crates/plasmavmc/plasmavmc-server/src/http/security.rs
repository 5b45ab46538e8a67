//! Handlers for `/v1/projects/{project}/security-groups`, and for setting the security groups of a VM.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, LabeledJson, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::labels::{Labeled, LabelsUpdate};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::{
    SecurityGroup, SecurityGroupCreate, SecurityGroupList, SecurityRulesChange, Vm, VmSecurityGroups,
};
use plasmavmc_networks::security;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use super::deletion::WhenUnusedQuery;
use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// Create security group
///
/// Creating an identical group again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/security-groups", operation_id = "create_security_group", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = SecurityGroupCreate,
    responses((status = 200, body = SecurityGroup))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    LabeledJson(request): LabeledJson<SecurityGroupCreate>,
) -> Result<Json<Labeled<SecurityGroup>>, ApiError> {
    security::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List security groups
///
/// Ordered by name, without their VMs. The group `default` always exists and applies to VMs that have no other.
#[utoipa::path(
    get, path = "/v1/projects/{project}/security-groups", operation_id = "list_security_groups", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = SecurityGroupList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<Labeled<SecurityGroup>>>, ApiError> {
    let groups = security::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, groups, |group| group.name.to_string()))
}

/// Get security group
///
/// Includes the names of its VMs.
#[utoipa::path(
    get, path = "/v1/projects/{project}/security-groups/{group}", operation_id = "get_security_group", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the security group")),
    responses((status = 200, body = SecurityGroup))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
) -> Result<WithEtag<security::SecurityGroupDetails>, ApiError> {
    let details = security::get(&app, &ctx, &project, &group).await?;
    let group = &details.group;
    Ok((
        etag(&(&group.created_at, &group.rules, &group.labels)),
        Json(details),
    ))
}

/// Update security group
///
/// Changes its labels.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/security-groups/{group}", operation_id = "update_security_group", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the security group"), KeyHeader),
    request_body = LabelsUpdate,
    responses((status = 200, body = SecurityGroup))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(update): Json<LabelsUpdate>,
) -> Result<Json<Labeled<SecurityGroup>>, ApiError> {
    security::update(&app, &ctx, &project, &group, &update, &key)
        .await
        .map(Json)
}

/// Delete security group
///
/// No VM and no rule may use it.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/security-groups/{group}", operation_id = "delete_security_group", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the security group"), WhenUnusedQuery, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
    Query(query): Query<WhenUnusedQuery>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    security::delete(&app, &ctx, &project, &group, query.when_unused, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Update security group rules
///
/// Adds and removes rules atomically. Connections that are still allowed continue.
#[utoipa::path(
    post, path = "/v1/projects/{project}/security-groups/{group}/rules", operation_id = "change_security_rules", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), ("group" = String, Path, description = "Name of the security group"), KeyHeader),
    request_body = SecurityRulesChange,
    responses((status = 200, body = SecurityGroup))
)]
pub(super) async fn change_rules(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, group)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(change): Json<SecurityRulesChange>,
) -> Result<Json<Labeled<SecurityGroup>>, ApiError> {
    security::change_rules(&app, &ctx, &project, &group, &change, &key)
        .await
        .map(Json)
}

/// Set VM security groups
///
/// Replaces the security groups of a VM, running or not.
#[utoipa::path(
    put, path = "/v1/projects/{project}/vms/{vm}/security-groups", operation_id = "set_vm_security_groups", tag = "security groups",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmSecurityGroups,
    responses((status = 200, body = Vm))
)]
pub(super) async fn set_groups(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VmSecurityGroups>,
) -> Result<Json<VmDetails>, ApiError> {
    security::set_groups(&app, &ctx, &project, &vm, &request, &key)
        .await
        .map(Json)
}
