//! Federated sign-in: the redirect to an identity provider and its callback, and the endpoints that manage
//! providers and linked identities.

use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_app::{
    app::{Aegis, Caller, FederationCallback, WithRevision},
    http::{
        oauth::no_store,
        pages::{error_page, named_cookie, redirect, set_named_cookie},
        return_to::ReturnTo,
    },
};
use iam_authn::redirect::encode;
use iam_client::OpContext;
use iam_client::wire::{
    IdentityProvider, IdentityProviderSpec, Link, LinkQuery, NewVmToken, Page, ProviderSettings, VmToken,
};
use serde::Deserialize;

use super::NoContent;
use super::listing::page_of;
use super::sign_in::{after_first_factor, browser_session};

/// Cookie that holds the login state while the browser signs in at the identity provider.
const LOGIN_STATE_COOKIE: &str = "__Host-hearth-away";

#[derive(Deserialize)]
pub(super) struct ReturnToQuery {
    #[serde(default)]
    #[serde(rename = "then")]
    return_to: String,
}

/// Renders one button per identity provider for the sign-in page.
pub(super) fn provider_buttons(aegis: &Aegis, return_to: &ReturnTo) -> String {
    let return_to = encode(&return_to.to_path());
    let button = |name| {
        format!(
            "<p class=\"buttons\"><a class=\"button other\" href=\"/federation/{name}?then={return_to}\">\
             Sign in with {name}</a></p>\n"
        )
    };
    aegis.offered_providers().into_iter().map(button).collect()
}

/// Start federated sign-in
///
/// Redirects the browser to an identity provider.
#[utoipa::path(get, path = "/federation/{provider}", tag = "pages",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("then" = Option<String>, Query, description = "The page that asked for a sign-in"),
    ),
    responses((status = 303, description = "Redirect to the provider")))]
pub(super) async fn depart(
    aegis: Aegis,
    Path(provider): Path<String>,
    Query(query): Query<ReturnToQuery>,
) -> Response {
    match aegis.start_federated_login(&provider, query.return_to).await {
        Ok(login) => set_named_cookie(redirect(&login.url), LOGIN_STATE_COOKIE, &login.cookie),
        Err(error) => error_page(error),
    }
}

/// Finish federated sign-in
///
/// The redirect URI that an identity provider returns the browser to.
#[utoipa::path(get, path = "/federation/{provider}/callback", tag = "pages",
    params(
        ("provider" = String, Path, description = "Name of the identity provider", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("state" = Option<String>, Query, description = "The state that was sent to the provider"),
        ("code" = Option<String>, Query, description = "The provider's authorization code"),
    ),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "The sign-in failed", content_type = "text/html"),
    ))]
pub(super) async fn arrive(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    Path(provider): Path<String>,
    Query(callback): Query<FederationCallback>,
) -> Response {
    let previous_session = match browser_session(&aegis, &headers).await {
        Ok(previous_session) => previous_session,
        Err(response) => return *response,
    };
    let cookie = named_cookie(&headers, LOGIN_STATE_COOKIE).unwrap_or_default();
    match aegis
        .finish_federated_login(&provider, &callback, cookie, previous_session.as_ref(), &caller)
        .await
    {
        Ok((signed_in, return_to)) => {
            let return_to = ReturnTo::parse(&return_to).unwrap_or(ReturnTo::Account);
            set_named_cookie(
                after_first_factor(&aegis, &return_to, signed_in, &caller).await,
                LOGIN_STATE_COOKIE,
                "",
            )
        }
        Err(error) => error_page(error),
    }
}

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
    Ok(no_store(
        Json(aegis.create_vm_token(&context, &request)?).into_response(),
    ))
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
