//! Sign-in at an external identity provider: the redirect to it (`depart`) and its callback (`arrive`). The
//! names of these handlers are their OpenAPI operation IDs.

use axum::http::HeaderMap;
use axum::response::Response;
use hearth_api::{Path, Query};
use iam_app::http::pages::{error_page, named_cookie, redirect, set_named_cookie};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Caller, FederationCallback};
use serde::Deserialize;

use super::request::browser_session;
use super::sign_in::after_first_factor;

/// Cookie that holds the login state while the browser signs in at the identity provider.
const LOGIN_STATE_COOKIE: &str = "__Host-hearth-away";

#[derive(Deserialize)]
pub(super) struct ReturnToQuery {
    #[serde(default)]
    #[serde(rename = "then")]
    return_to: String,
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
            let response = after_first_factor(&aegis, &return_to, signed_in, &caller).await;
            // The login state is used up. An empty value deletes its cookie.
            set_named_cookie(response, LOGIN_STATE_COOKIE, "")
        }
        Err(error) => error_page(error),
    }
}
