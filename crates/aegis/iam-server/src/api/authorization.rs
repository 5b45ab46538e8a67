//! Endpoints for folders, custom roles, deny policies and permission boundaries, and for permission searches
//! and simulations.
//!
//! The handlers' names are their published OpenAPI operation IDs.

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use hearth_api::labels::{self, LabelPatch};
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path, Query, etag_of};
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::oauth::no_store;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::labels::Labeled;
use iam_client::wire::{
    AccessLimit, Boundary, DenyView, FolderMove, FolderView, NewDeny, NewFolder, NewRole, Page,
    PermissionSearch, ProjectMove, ProjectView, RoleChange, RoleView, ScopeSearch, SearchResults, Simulation,
    SimulationRequest, SubjectSearch, TokenResponse,
};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::listing::{ScopeFilter, Unfiltered, page_of};
use super::responses::{Created, NoContent};

/// List folders
///
/// Lists the organisation's folders that the caller can access, at any depth.
#[utoipa::path(get, path = "/v1/organisations/{organisation}/folders", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of folders", body = Page<FolderView>)))]
pub(super) async fn list_folders(
    aegis: Aegis,
    context: OpContext,
    Path(organisation): Path<String>,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<FolderView>>, ApiError> {
    let folders = aegis.folders(&context, &organisation)?;
    Ok(page_of(query.page, folders, |folder| folder.name.to_string()))
}

/// Create folder
///
/// Folders can be nested 16 levels deep.
#[utoipa::path(post, path = "/v1/organisations/{organisation}/folders", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = NewFolder,
    responses((status = 201, description = "The folder", body = FolderView)))]
pub(super) async fn create_folder(
    aegis: Aegis,
    context: OpContext,
    Path(organisation): Path<String>,
    Json(body): Json<NewFolder>,
) -> Result<Created<FolderView>, ApiError> {
    Ok(Created(
        aegis.create_folder(&context, &organisation, &body).await?,
    ))
}

/// Move folder
///
/// Moves a folder and its contents within the organisation.
#[utoipa::path(patch, path = "/v1/organisations/{organisation}/folders/{folder}", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("folder" = String, Path, description = "Name of the folder", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = FolderMove,
    responses((status = 200, description = "The folder", body = FolderView)))]
pub(super) async fn move_folder(
    aegis: Aegis,
    context: OpContext,
    Path((organisation, folder)): Path<(String, String)>,
    Json(body): Json<FolderMove>,
) -> Result<WithRevision<FolderView>, ApiError> {
    aegis.move_folder(&context, &organisation, &folder, &body).await
}

/// Delete folder
///
/// The folder must be empty and have no bindings or deny policies.
#[utoipa::path(delete, path = "/v1/organisations/{organisation}/folders/{folder}", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("folder" = String, Path, description = "Name of the folder", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses(
        (status = 204, description = "Deleted"),
        (status = 412, description = "The folder is in use"),
    ))]
pub(super) async fn delete_folder(
    aegis: Aegis,
    context: OpContext,
    Path((organisation, folder)): Path<(String, String)>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(
        aegis.delete_folder(&context, &organisation, &folder).await?,
    ))
}

/// Move project
///
/// Moves a project to another folder or organisation, or changes its labels. A body with only `labels` moves nothing.
#[utoipa::path(patch, path = "/v1/projects/{project}", tag = "places",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = ProjectMove,
    responses((status = 200, description = "The project", body = ProjectView)))]
pub(super) async fn move_project(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    Json(mut fields): Json<Map<String, Value>>,
) -> Result<WithRevision<Labeled<ProjectView>>, ApiError> {
    let invalid = |message: String| ApiError::new(ErrorKind::InvalidArgument, message);
    if let Some(patch) = labels::take::<Option<LabelPatch>>(&mut fields)? {
        // A move and a change of labels are separate transactions, so one request could be left half done.
        if let Some(other) = fields.keys().next() {
            let error = invalid(format!("`labels` cannot be combined with `{other:.64}`"));
            return Err(error.hint("move a project and change its labels in separate requests"));
        }
        return aegis.update_project_labels(&context, &project, &patch).await;
    }
    let destination: ProjectMove = serde_json::from_value(Value::Object(fields))
        .map_err(|error| invalid(format!("invalid request body: {:.500}", error.to_string())))?;
    let moved = aegis.move_project(&context, &project, &destination).await?;
    Ok(WithRevision {
        value: aegis.with_project_labels(moved.value).await?,
        revision: moved.revision,
    })
}

/// Create custom role
///
/// The role grants nothing until it is bound.
#[utoipa::path(post, path = "/v1/roles", tag = "rights",
    request_body = NewRole,
    responses((status = 201, description = "The role", body = RoleView)))]
pub(super) async fn create_role(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewRole>,
) -> Result<Created<RoleView>, ApiError> {
    Ok(Created(aegis.create_role(&context, &body).await?))
}

/// Update custom role
///
/// Replaces its permissions. The caller must hold added ones wherever the role is bound.
#[utoipa::path(put, path = "/v1/roles/{role}", tag = "rights",
    params(
        ("role" = String, Path, description = "Name of the role", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = RoleChange,
    responses((status = 200, description = "The role", body = RoleView)))]
pub(super) async fn change_role(
    aegis: Aegis,
    context: OpContext,
    Path(role): Path<String>,
    Json(body): Json<RoleChange>,
) -> Result<WithRevision<RoleView>, ApiError> {
    aegis.change_role(&context, &role, &body).await
}

/// Delete custom role
///
/// The role must not be used by a binding or a permission boundary.
#[utoipa::path(delete, path = "/v1/roles/{role}", tag = "rights",
    params(
        ("role" = String, Path, description = "Name of the role", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses(
        (status = 204, description = "Deleted"),
        (status = 412, description = "The role is in use or built in"),
    ))]
pub(super) async fn delete_role(
    aegis: Aegis,
    context: OpContext,
    Path(role): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_role(&context, &role).await?))
}

/// List deny policies
///
/// Lists the deny policies on one scope, without inherited ones.
#[utoipa::path(get, path = "/v1/denies", tag = "rights",
    params(ScopeFilter, Pagination, PageAlias),
    responses((status = 200, description = "A page of deny policies", body = Page<DenyView>)))]
pub(super) async fn list_denies(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<ScopeFilter>,
) -> Result<Json<Page<DenyView>>, ApiError> {
    let policies = aegis.denies(&context, query.filter.scope())?;
    Ok(page_of(query.page, policies, |policy| policy.id.to_string()))
}

/// Create deny policy
///
/// Requires permission on the parent of the policy's scope.
#[utoipa::path(post, path = "/v1/denies", tag = "rights",
    request_body = NewDeny,
    responses((status = 201, description = "The deny policy", body = DenyView)))]
pub(super) async fn create_deny(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewDeny>,
) -> Result<Created<DenyView>, ApiError> {
    Ok(Created(aegis.create_deny(&context, &body).await?))
}

/// Delete deny policy
///
/// Requires permission on the parent of the policy's scope.
#[utoipa::path(delete, path = "/v1/denies/{deny}", tag = "rights",
    params(("deny" = String, Path, description = "ID of the deny policy", format = Uuid)),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_deny(
    aegis: Aegis,
    context: OpContext,
    Path(deny): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_deny(&context, &deny).await?))
}

/// Selects the subject whose boundary is returned.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct BoundaryQuery {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    #[param(pattern = "^(user|service-account)/.+$")]
    subject: String,
}

/// Get permission boundary
///
/// Returns the boundary of a user or service account. `limit` is absent if it has none.
#[utoipa::path(get, path = "/v1/boundaries", tag = "rights", params(BoundaryQuery),
    responses((status = 200, description = "The boundary", body = Boundary)))]
pub(super) async fn get_boundary(
    aegis: Aegis,
    context: OpContext,
    Query(query): Query<BoundaryQuery>,
) -> Result<Response, ApiError> {
    let boundary = aegis.boundary(&context, &query.subject)?;
    Ok(([(header::ETAG, etag_of(&boundary))], Json(boundary)).into_response())
}

/// Returns whether `If-Match` is absent or matches `current`. The generic check in `hearth-api` cannot be
/// used, because the path does not identify the subject.
fn is_if_match_satisfied(headers: &HeaderMap, current: &Boundary) -> bool {
    if !headers.contains_key(header::IF_MATCH) {
        return true;
    }
    let current_tag = etag_of(current);
    // The header may be repeated, and each value is a list of tags. `W/` marks a weak tag.
    let lists = headers
        .get_all(header::IF_MATCH)
        .iter()
        .filter_map(|list| list.to_str().ok());
    let mut tags = lists.flat_map(|list| list.split(',')).map(str::trim);
    tags.any(|tag| tag == "*" || current_tag == tag.trim_start_matches("W/"))
}

/// Set permission boundary
///
/// Sets the boundary of a user or service account, or removes it if `limit` is absent.
#[utoipa::path(put, path = "/v1/boundaries", tag = "rights",
    params(("If-Match" = Option<String>, Header, nullable = false, description = "The `ETag` of the boundary")),
    request_body = Boundary,
    responses((status = 200, description = "The boundary", body = Boundary)))]
pub(super) async fn set_boundary(
    aegis: Aegis,
    context: OpContext,
    headers: HeaderMap,
    Json(body): Json<Boundary>,
) -> Result<WithRevision<Boundary>, ApiError> {
    aegis
        .set_boundary(&context, &body, |current| {
            is_if_match_satisfied(&headers, current)
        })
        .await
}

/// Create restricted token
///
/// Returns a token limited to a built-in role on a scope. It expires no later than the caller's.
#[utoipa::path(post, path = "/v1/whoami/tokens", tag = "sign-in",
    request_body = AccessLimit,
    responses((status = 200, description = "The token", body = TokenResponse)))]
pub(super) async fn narrow(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<AccessLimit>,
) -> Result<Response, ApiError> {
    let tokens = aegis.restricted_token(&context, Some(&body))?;
    Ok(no_store(Json(tokens).into_response()))
}

/// Find subjects with permission
///
/// Lists the subjects that may perform an action on a scope.
#[utoipa::path(post, path = "/v1/search/who", tag = "rights",
    request_body = SubjectSearch,
    responses((status = 200, description = "Subject paths", body = SearchResults)))]
pub(super) async fn who_can(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<SubjectSearch>,
) -> Result<Json<SearchResults>, ApiError> {
    Ok(Json(aegis.who_can(&context, &body)?))
}

/// Find permissions of subject
///
/// Lists the actions that a subject may perform on a scope.
#[utoipa::path(post, path = "/v1/search/what", tag = "rights",
    request_body = PermissionSearch,
    responses((status = 200, description = "Permissions", body = SearchResults)))]
pub(super) async fn what_can(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<PermissionSearch>,
) -> Result<Json<SearchResults>, ApiError> {
    Ok(Json(aegis.what_can(&context, &body)?))
}

/// Find scopes with permission
///
/// Lists the scopes on which a subject may perform an action.
#[utoipa::path(post, path = "/v1/search/where", tag = "rights",
    request_body = ScopeSearch,
    responses((status = 200, description = "Scope paths", body = SearchResults)))]
pub(super) async fn on_which(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<ScopeSearch>,
) -> Result<Json<SearchResults>, ApiError> {
    Ok(Json(aegis.on_which(&context, &body)?))
}

/// Simulate policy changes
///
/// A dry run that lists the decisions that would change.
#[utoipa::path(post, path = "/v1/simulate", tag = "rights",
    request_body = SimulationRequest,
    responses((status = 200, description = "The differences", body = Simulation)))]
pub(super) async fn simulate(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<SimulationRequest>,
) -> Result<Json<Simulation>, ApiError> {
    Ok(Json(aegis.simulate(&context, &body).await?))
}

/// Get role
///
/// Returns a built-in or custom role with its permissions.
#[utoipa::path(get, path = "/v1/roles/{role}", tag = "rights",
    params(
        ("role" = String, Path, description = "Name of the role", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The role", body = RoleView)))]
pub(super) async fn get_role(
    aegis: Aegis,
    context: OpContext,
    Path(role): Path<String>,
) -> Result<Json<RoleView>, ApiError> {
    aegis.role(&context, &role).map(Json)
}

/// Get folder
///
/// Returns a folder and its parent.
#[utoipa::path(get, path = "/v1/organisations/{organisation}/folders/{folder}", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("folder" = String, Path, description = "Name of the folder", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The folder", body = FolderView)))]
pub(super) async fn get_folder(
    aegis: Aegis,
    context: OpContext,
    Path((organisation, folder)): Path<(String, String)>,
) -> Result<Json<FolderView>, ApiError> {
    aegis.folder(&context, &organisation, &folder).map(Json)
}
