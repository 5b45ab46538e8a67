//! Endpoints for deleting, restoring and purging projects, and for their quotas.
//!
//! Deleting a project can be undone until the project is purged. A deleted project that still has resources
//! is "stranded".

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path, Query, routes};
use hearth_service::error::ApiError;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::projects::wire::{
    DeletedProject, ResourceQuota, ResourceQuotas, ResourceQuotasUpdate, UndeleteOptions,
};
use iam_client::wire::{Page, ProjectView};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa_axum::router::OpenApiRouter;

use super::listing::{Unfiltered, page_of};
use super::previous_cli;
use super::responses::NoContent;

/// In place of a project's name, selects the quotas of all projects that have none of their own.
const DEFAULT_QUOTAS: Option<&str> = None;

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(undelete_project))
        .routes(routes!(list_deleted_projects))
        .routes(routes!(purge_project))
        .routes(routes!(get_project_quotas, update_project_quotas))
        .routes(routes!(get_default_quotas, update_default_quotas))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct DeleteOptions {
    /// With `false`, the request fails with 412 if the project has resources in other services, and with 503
    /// if a service cannot be checked. Default: `true`.
    force: Option<bool>,
}

/// Delete project
///
/// Nothing is destroyed. The project's resources keep running, without their DNS names, until it is restored. Its role bindings,
/// backups, trash and settings are kept too. Pass `force=false` to delete only an empty project.
#[utoipa::path(delete, path = "/v1/projects/{project}", tag = "places",
    params(("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"), DeleteOptions),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_project(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    Query(options): Query<DeleteOptions>,
    headers: HeaderMap,
) -> Result<NoContent, ApiError> {
    // `force` defaults to true. The exception is an older CLI that omits the parameter, but expects the
    // deletion to fail if the project has resources.
    let expects_resource_check = previous_cli::expects_check(&context, &headers);
    let force = options.force.unwrap_or(!expects_resource_check);
    aegis
        .delete_project(&context, &project, force)
        .await
        .map(NoContent)
}

/// Restore deleted project
///
/// Restores the project with its ID, its resources, and those of its role bindings that the caller may grant.
#[utoipa::path(post, path = "/v1/projects/{project}/undelete", tag = "places",
    params(("project" = String, Path, description = "ID of the project, or a name for the last deleted project that had it"), UndeleteOptions),
    responses((status = 200, description = "The project", body = ProjectView)))]
async fn undelete_project(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    Query(options): Query<UndeleteOptions>,
) -> Result<WithRevision<ProjectView>, ApiError> {
    aegis.restore_project(&context, &project, &options).await
}

/// List deleted projects
///
/// Requires `iam.project.list` on the root.
#[utoipa::path(get, path = "/v1/deleted-projects", tag = "places",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of deleted projects", body = Page<DeletedProject>)))]
async fn list_deleted_projects(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<DeletedProject>>, ApiError> {
    let projects = aegis.deleted_projects(&context).await?;
    Ok(page_of(query.page, projects, |project| project.id.to_string()))
}

/// Purge deleted project
///
/// Destroys an empty deleted project with its backups, trash and settings. Requires `iam.project.delete` and `vmc.backup.delete` on the root.
#[utoipa::path(delete, path = "/v1/deleted-projects/{id}", tag = "places",
    params(("id" = String, Path, description = "ID of the project")),
    responses((status = 204, description = "Purged")))]
async fn purge_project(
    aegis: Aegis,
    context: OpContext,
    Path(id): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis.purge_project(&context, &id).await.map(NoContent)
}

/// Get project quotas
///
/// Returns the effective limit and the usage of every kind of resource. Requires `vmc.quota.get`.
#[utoipa::path(get, path = "/v1/projects/{project}/quotas", tag = "places",
    params(("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")),
    responses((status = 200, description = "The quotas", body = ResourceQuotas)))]
async fn get_project_quotas(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<ResourceQuotas>), ApiError> {
    let quotas = aegis.quotas(&context, Some(&project)).await?;
    // The ETag covers only the limits, so that a change in usage does not fail an `If-Match`.
    let limits: Vec<_> = quotas
        .resources
        .iter()
        .map(|quota| (&quota.kind, quota.limit, quota.is_default))
        .collect();
    Ok(([(header::ETAG, hearth_api::etag_of(&limits))], Json(quotas)))
}

/// Update project quotas
///
/// Limits of VMs, volumes and external addresses are set at the project's `quota` and `network-quota`, and take precedence. Requires
/// `vmc.quota.set` on the root.
#[utoipa::path(patch, path = "/v1/projects/{project}/quotas", tag = "places", request_body = ResourceQuotasUpdate,
    params(("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")),
    responses((status = 200, description = "The quotas", body = ResourceQuotas)))]
async fn update_project_quotas(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    Json(body): Json<ResourceQuotasUpdate>,
) -> Result<Json<ResourceQuotas>, ApiError> {
    aegis
        .update_quotas(&context, Some(&project), &body)
        .await
        .map(Json)
}

/// Get default quotas
///
/// Returns the limits of projects that have none of their own. Requires `vmc.quota.get` on the root.
#[utoipa::path(get, path = "/v1/default-quotas", tag = "places",
    responses((status = 200, description = "The quotas", body = ResourceQuotas)))]
async fn get_default_quotas(
    aegis: Aegis,
    context: OpContext,
    headers: HeaderMap,
) -> Result<Json<ResourceQuotas>, ApiError> {
    // An older CLI reads the default quotas just before it deletes a project. `delete_project` recognises
    // that CLI by the recorded read.
    previous_cli::record_quota_read(&context, &headers);
    aegis.quotas(&context, DEFAULT_QUOTAS).await.map(Json)
}

/// Update default quotas
///
/// A project that uses more than a new default keeps its usage as its limit. Requires `vmc.quota.set` on the root.
#[utoipa::path(patch, path = "/v1/default-quotas", tag = "places", request_body = ResourceQuotasUpdate,
    responses((status = 200, description = "The quotas", body = ResourceQuotas)))]
async fn update_default_quotas(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<ResourceQuotasUpdate>,
) -> Result<Json<ResourceQuotas>, ApiError> {
    aegis
        .update_quotas(&context, DEFAULT_QUOTAS, &body)
        .await
        .map(Json)
}

/// Tells the monitor which deleted projects still have resources. The field names must not change, because
/// monitors of other releases read them.
pub(super) async fn list_stranded_projects(
    aegis: Aegis,
    context: OpContext,
) -> Result<Json<Value>, ApiError> {
    let mut views = Vec::new();
    for project in aegis.stranded_projects(&context).await? {
        let resources = ResourceQuota::summary(&project.resources);
        views.push(json!({ "id": project.id, "name": project.name, "resources": resources }));
    }
    Ok(Json(Value::Array(views)))
}
