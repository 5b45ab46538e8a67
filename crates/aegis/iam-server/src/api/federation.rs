//! Endpoints for external identity providers, linked identities and VM identity tokens.

use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_app::http::oauth::no_store;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{
    IdentityProvider, IdentityProviderSpec, Link, LinkQuery, NewVmToken, Page, ProviderSettings, VmToken,
};

use super::listing::page_of;
use super::responses::NoContent;

/// List identity providers
///
/// Lists the external OpenID Connect issuers.
#[utoipa::path(get, path = "/v1/providers", tag = "federation",
    params(Pagination),
    responses((status = 200, description = "A page of providers", body = Page<IdentityProvider>)))]
pub(super) async fn list_providers(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery,
) -> Result<Json<Page<IdentityProvider>>, ApiError> {
    let providers = aegis.providers(&context).await?;
    Ok(page_of(query.page, providers, |provider| {
        provider.name.to_string()
    }))
}

/// Create or update identity provider
///
/// Fetches the provider's discovery document to validate it. The issuer and CA of an existing provider cannot
/// change.
#[utoipa::path(put, path = "/v1/providers/{provider}", tag = "federation",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = IdentityProviderSpec,
    responses(
        (status = 200, description = "The provider", body = IdentityProvider),
        (status = 412, description = "The issuer is unreachable, or differs from the stored one"),
    ))]
pub(super) async fn set_provider(
    aegis: Aegis,
    context: OpContext,
    Path(provider): Path<String>,
    Json(spec): Json<IdentityProviderSpec>,
) -> Result<WithRevision<IdentityProvider>, ApiError> {
    aegis.set_provider(&context, &provider, spec).await
}

/// Update identity provider settings
///
/// Mapping a group requires all of that group's permissions, and `link_by_email` requires those of `admin` on the root.
#[utoipa::path(patch, path = "/v1/providers/{provider}", tag = "federation",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = ProviderSettings,
    responses((status = 200, description = "The provider", body = IdentityProvider)))]
pub(super) async fn update_provider(
    aegis: Aegis,
    context: OpContext,
    Path(provider): Path<String>,
    Json(settings): Json<ProviderSettings>,
) -> Result<WithRevision<IdentityProvider>, ApiError> {
    aegis.update_provider(&context, &provider, &settings).await
}

/// Delete identity provider
///
/// Deletes a provider and its links. Existing sessions continue.
#[utoipa::path(delete, path = "/v1/providers/{provider}", tag = "federation",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_provider(
    aegis: Aegis,
    context: OpContext,
    Path(provider): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis.delete_provider(&context, &provider).await.map(NoContent)
}

/// List federated identities
///
/// Returns all links of a user or service account, which has at most 100.
#[utoipa::path(get, path = "/v1/links", tag = "federation",
    params(LinkQuery),
    responses((status = 200, description = "The links", body = Vec<Link>)))]
pub(super) async fn list_links(
    aegis: Aegis,
    context: OpContext,
    Query(query): Query<LinkQuery>,
) -> Result<Json<Vec<Link>>, ApiError> {
    aegis.links(&context, &query.subject).await.map(Json)
}

/// Link federated identity
///
/// The caller must hold all of the subject's permissions.
#[utoipa::path(post, path = "/v1/links", tag = "federation",
    request_body = Link,
    responses(
        (status = 204, description = "Linked"),
        (status = 409, description = "The identity is already linked"),
    ))]
pub(super) async fn create_link(
    aegis: Aegis,
    context: OpContext,
    Json(link): Json<Link>,
) -> Result<NoContent, ApiError> {
    aegis.create_link(&context, &link).await.map(NoContent)
}

/// Unlink federated identity
///
/// For a user, this also revokes the user's sessions and API keys.
#[utoipa::path(delete, path = "/v1/links", tag = "federation",
    params(Link),
    responses((status = 204, description = "Unlinked")))]
pub(super) async fn delete_link(
    aegis: Aegis,
    context: OpContext,
    Query(link): Query<Link>,
) -> Result<NoContent, ApiError> {
    aegis.delete_link(&context, &link).await.map(NoContent)
}

/// Issue VM identity token
///
/// Only PlasmaVMC may call this. Guests get their token from the metadata service.
#[utoipa::path(post, path = "/v1/vm-tokens", tag = "federation", security(("certificate" = [])),
    request_body = NewVmToken,
    responses(
        (status = 200, description = "The token", body = VmToken),
        (status = 403, description = "The caller is not PlasmaVMC"),
    ))]
pub(super) async fn create_vm_token(
    aegis: Aegis,
    context: OpContext,
    Json(request): Json<NewVmToken>,
) -> Result<Response, ApiError> {
    let token = aegis.create_vm_token(&context, &request)?;
    Ok(no_store(Json(token).into_response()))
}

/// Get identity provider
///
/// Returns a provider without its client secret.
#[utoipa::path(get, path = "/v1/providers/{provider}", tag = "federation",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The identity provider", body = IdentityProvider)))]
pub(super) async fn get_provider(
    aegis: Aegis,
    context: OpContext,
    Path(provider): Path<String>,
) -> Result<Json<IdentityProvider>, ApiError> {
    aegis.get_provider(&context, &provider).await.map(Json)
}
