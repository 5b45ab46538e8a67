//! Endpoints that manage the realms that imports from Keycloak have created.

use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{Page, Realm, RealmUpdate};
use utoipa_axum::router::OpenApiRouter;

use super::listing::{Unfiltered, page_of};
use super::responses::NoContent;

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(list_realms))
        .routes(routes!(get_realm, update_realm, delete_realm))
}

/// List realms
///
/// Lists the realms that were imported from Keycloak.
#[utoipa::path(get, path = "/v1/realms", tag = "clients",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of realms", body = Page<Realm>)))]
async fn list_realms(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<Realm>>, ApiError> {
    let realms = aegis.realms(&context).await?;
    Ok(page_of(query.page, realms, |realm| realm.name.clone()))
}

/// Get realm
///
/// Returns a realm with its issuer.
#[utoipa::path(get, path = "/v1/realms/{realm}", tag = "clients",
    params(("realm" = String, Path, description = "Name of the realm")),
    responses((status = 200, description = "The realm", body = Realm)))]
async fn get_realm(
    aegis: Aegis,
    context: OpContext,
    Path(realm): Path<String>,
) -> Result<Json<Realm>, ApiError> {
    aegis.realm(&context, &realm).await.map(Json)
}

/// Update realm
///
/// Sets the issuer, or deletes the imported signing keys. Requires an administrator.
#[utoipa::path(patch, path = "/v1/realms/{realm}", tag = "clients",
    params(("realm" = String, Path, description = "Name of the realm")),
    request_body = RealmUpdate,
    responses((status = 200, description = "The realm", body = Realm)))]
async fn update_realm(
    aegis: Aegis,
    context: OpContext,
    Path(realm): Path<String>,
    Json(body): Json<RealmUpdate>,
) -> Result<WithRevision<Realm>, ApiError> {
    aegis.update_realm(&context, &realm, &body).await
}

/// Delete realm
///
/// Deletes a realm with its client scopes and keys. Its users and groups stay. Requires an administrator.
#[utoipa::path(delete, path = "/v1/realms/{realm}", tag = "clients",
    params(("realm" = String, Path, description = "Name of the realm")),
    responses(
        (status = 204, description = "Deleted"),
        (status = 412, description = "The realm has clients"),
    ))]
async fn delete_realm(
    aegis: Aegis,
    context: OpContext,
    Path(realm): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_realm(&context, &realm).await?))
}
