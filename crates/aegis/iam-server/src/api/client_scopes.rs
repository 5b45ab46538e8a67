//! Endpoints that manage client scopes.

use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{ClientScope, ClientScopeCreate, ClientScopeUpdate, Page};
use utoipa_axum::router::OpenApiRouter;

use super::listing::{Unfiltered, page_of};
use super::responses::{Created, NoContent};

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(list_client_scopes, create_client_scope))
        .routes(routes!(
            get_client_scope,
            update_client_scope,
            delete_client_scope
        ))
}

/// List client scopes
///
/// Lists the scopes that OAuth clients can have besides the built-in ones, including those of realms.
#[utoipa::path(get, path = "/v1/client-scopes", tag = "clients",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of client scopes", body = Page<ClientScope>)))]
async fn list_client_scopes(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<ClientScope>>, ApiError> {
    let scopes = aegis.client_scopes(&context).await?;
    Ok(page_of(query.page, scopes, |scope| {
        format!("{}/{}", scope.realm.as_deref().unwrap_or_default(), scope.name)
    }))
}

/// Create client scope
///
/// Defines claims and audiences that OAuth clients can request. Requires an administrator.
#[utoipa::path(post, path = "/v1/client-scopes", tag = "clients",
    request_body = ClientScopeCreate,
    responses(
        (status = 201, description = "The client scope", body = ClientScope),
        (status = 409, description = "The name is in use"),
    ))]
async fn create_client_scope(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<ClientScopeCreate>,
) -> Result<Created<ClientScope>, ApiError> {
    Ok(Created(aegis.create_client_scope(&context, &body).await?))
}

/// Get client scope
///
/// Returns a client scope with its claims.
#[utoipa::path(get, path = "/v1/client-scopes/{scope}", tag = "clients",
    params(("scope" = String, Path, description = "Name of the client scope, or `REALM/NAME` for a realm's")),
    responses((status = 200, description = "The client scope", body = ClientScope)))]
async fn get_client_scope(
    aegis: Aegis,
    context: OpContext,
    Path(scope): Path<String>,
) -> Result<Json<ClientScope>, ApiError> {
    aegis.client_scope(&context, &scope).await.map(Json)
}

/// Update client scope
///
/// Changes the next token of every client that has the scope. Requires an administrator.
#[utoipa::path(patch, path = "/v1/client-scopes/{scope}", tag = "clients",
    params(("scope" = String, Path, description = "Name of the client scope, or `REALM/NAME` for a realm's")),
    request_body = ClientScopeUpdate,
    responses((status = 200, description = "The client scope", body = ClientScope)))]
async fn update_client_scope(
    aegis: Aegis,
    context: OpContext,
    Path(scope): Path<String>,
    Json(body): Json<ClientScopeUpdate>,
) -> Result<WithRevision<ClientScope>, ApiError> {
    aegis.update_client_scope(&context, &scope, &body).await
}

/// Delete client scope
///
/// Deletes a scope that no client has. Requires an administrator.
#[utoipa::path(delete, path = "/v1/client-scopes/{scope}", tag = "clients",
    params(("scope" = String, Path, description = "Name of the client scope, or `REALM/NAME` for a realm's")),
    responses(
        (status = 204, description = "Deleted"),
        (status = 412, description = "A client has the scope"),
    ))]
async fn delete_client_scope(
    aegis: Aegis,
    context: OpContext,
    Path(scope): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_client_scope(&context, &scope).await?))
}
