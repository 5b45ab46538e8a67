//! Other issuers: the way there and back for browsers, and their administration.

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Response};
use hearth_service::error::ApiError;
use iam_authn::redirect::encode;
use iam_client::OpContext;
use iam_client::wire::{Link, LinkQuery, NewProvider, NewVmToken, Page, ProviderView, VmToken};
use serde::Deserialize;

use super::Gone;
use super::extract::{Caller, Json, Query};
use super::oauth::no_store;
use super::pages::{failure, named_cookie, redirect, set_named_cookie};
use super::sign_in::{Then, after_first_factor, browser};
use crate::app::{Aegis, Return, Revised};

/// Of a browser that is away at a provider.
const COOKIE: &str = "__Host-hearth-away";

#[derive(Deserialize)]
pub(super) struct ThenQuery {
    #[serde(default)]
    then: String,
}

/// For the sign-in page: one for each provider.
pub(super) fn buttons(aegis: &Aegis, then: &Then) -> String {
    let then = encode(&then.to_path());
    let button = |name| {
        format!(
            "<p class=\"buttons\"><a class=\"button other\" href=\"/federation/{name}?then={then}\">\
             Sign in with {name}</a></p>\n"
        )
    };
    aegis.offered_providers().into_iter().map(button).collect()
}

#[utoipa::path(get, path = "/federation/{provider}", tag = "pages",
    params(("provider" = String, Path), ("then" = Option<String>, Query, description = "The page that asked for a sign-in")),
    responses((status = 303, description = "To the provider")))]
pub(super) async fn depart(
    State(aegis): State<Aegis>,
    Path(provider): Path<String>,
    Query(query): Query<ThenQuery>,
) -> Response {
    match aegis.depart(&provider, query.then).await {
        Ok(departure) => set_named_cookie(redirect(&departure.url), COOKIE, &departure.cookie),
        Err(error) => failure(error),
    }
}

#[utoipa::path(get, path = "/federation/{provider}/callback", tag = "pages", params(("provider" = String, Path)),
    responses((status = 200, description = "Signed in: the next page", content_type = "text/html"),
        (status = 303, description = "Signed in: the next page is there"),
        (status = 401, description = "Not signed in, and why", content_type = "text/html")))]
pub(super) async fn arrive(
    State(aegis): State<Aegis>,
    caller: Caller,
    headers: HeaderMap,
    Path(provider): Path<String>,
    Query(brought): Query<Return>,
) -> Response {
    let before = match browser(&aegis, &headers).await {
        Ok(before) => before,
        Err(response) => return *response,
    };
    let cookie = named_cookie(&headers, COOKIE).unwrap_or_default();
    match aegis
        .arrive(&provider, &brought, cookie, before.as_ref(), &caller)
        .await
    {
        Ok((signed_in, then)) => {
            let then = Then::parse(&then).unwrap_or(Then::Account);
            set_named_cookie(
                after_first_factor(&aegis, &then, signed_in, &caller).await,
                COOKIE,
                "",
            )
        }
        Err(error) => failure(error),
    }
}

#[utoipa::path(get, path = "/v1/providers", tag = "federation", security(("bearer" = [])),
    responses((status = 200, body = Page<ProviderView>)))]
pub(super) async fn list_providers(
    State(aegis): State<Aegis>,
    context: OpContext,
) -> Result<axum::Json<Page<ProviderView>>, ApiError> {
    Ok(axum::Json(Page {
        items: aegis.providers(&context).await?,
        next_page: None,
    }))
}

#[utoipa::path(put, path = "/v1/providers/{provider}", tag = "federation", security(("bearer" = [])),
    params(("provider" = String, Path)), request_body = NewProvider,
    responses((status = 200, body = ProviderView), (status = 412, description = "The issuer does not answer, or is another one")))]
pub(super) async fn set_provider(
    State(aegis): State<Aegis>,
    context: OpContext,
    Path(provider): Path<String>,
    Json(new): Json<NewProvider>,
) -> Result<Revised<ProviderView>, ApiError> {
    aegis.set_provider(&context, &provider, new).await
}

#[utoipa::path(delete, path = "/v1/providers/{provider}", tag = "federation", security(("bearer" = [])),
    params(("provider" = String, Path)), responses((status = 204, description = "Forgotten, with its links")))]
pub(super) async fn delete_provider(
    State(aegis): State<Aegis>,
    context: OpContext,
    Path(provider): Path<String>,
) -> Result<Gone, ApiError> {
    aegis.delete_provider(&context, &provider).await.map(Gone)
}

#[utoipa::path(get, path = "/v1/links", tag = "federation", security(("bearer" = [])), params(LinkQuery),
    responses((status = 200, body = Vec<Link>)))]
pub(super) async fn list_links(
    State(aegis): State<Aegis>,
    context: OpContext,
    Query(query): Query<LinkQuery>,
) -> Result<axum::Json<Vec<Link>>, ApiError> {
    aegis.links(&context, &query.subject).await.map(axum::Json)
}

#[utoipa::path(post, path = "/v1/links", tag = "federation", security(("bearer" = [])), request_body = Link,
    responses((status = 204, description = "Linked"), (status = 409, description = "It is linked already")))]
pub(super) async fn create_link(
    State(aegis): State<Aegis>,
    context: OpContext,
    Json(link): Json<Link>,
) -> Result<Gone, ApiError> {
    aegis.create_link(&context, &link).await.map(Gone)
}

#[utoipa::path(delete, path = "/v1/links", tag = "federation", security(("bearer" = [])), params(Link),
    responses((status = 204, description = "Taken away")))]
pub(super) async fn delete_link(
    State(aegis): State<Aegis>,
    context: OpContext,
    Query(link): Query<Link>,
) -> Result<Gone, ApiError> {
    aegis.delete_link(&context, &link).await.map(Gone)
}

#[utoipa::path(post, path = "/v1/vm-tokens", tag = "federation", request_body = NewVmToken,
    responses((status = 200, body = VmToken), (status = 403, description = "Not PlasmaVMC")))]
pub(super) async fn create_vm_token(
    State(aegis): State<Aegis>,
    context: OpContext,
    Json(new): Json<NewVmToken>,
) -> Result<Response, ApiError> {
    Ok(no_store(
        axum::Json(aegis.create_vm_token(&context, &new)?).into_response(),
    ))
}
