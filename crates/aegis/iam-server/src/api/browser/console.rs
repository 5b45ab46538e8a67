//! Sign-in and sign-out of the web console, and access tokens for its requests.
//!
//! The console's requests pass through the cluster's API proxy. The proxy exchanges the session cookie for an
//! access token here, and adds that token to the request.

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use hearth_api::Query;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::oauth::no_store;
use iam_app::http::pages::{PageForm, cookie, set_cookie};
use iam_app::http::return_to::{CONSOLE, ReturnTo};
use iam_app::{Aegis, Caller};
use iam_client::{CREDENTIALS_AUDIENCE, DNS_KEYS_AUDIENCE};
use serde::Deserialize;

use super::prompts::SignInPage;

/// The header in which the API proxy passes the value of the session cookie. The token endpoint does not
/// accept the cookie itself, because a script in the browser could then get a token. A script cannot fill in
/// this header, because it cannot read the cookie.
const SESSION_HEADER: &str = "hearth-session";

pub(crate) fn router() -> Router<Aegis> {
    Router::new()
        .route(CONSOLE, get(redirect_to_console))
        .route("/session/sign-in", get(show_sign_in))
        .route("/session/sign-out", post(sign_out))
        .route("/session/token", post(token))
}

/// Reached only on Aegis's own port: at the cluster's address, the API proxy serves the console itself.
async fn redirect_to_console(aegis: Aegis) -> Response {
    match &aegis.settings().console_url {
        Some(origin) => Redirect::to(&format!("{origin}{CONSOLE}")).into_response(),
        None => ApiError::new(ErrorKind::NotFound, "this cluster has no web console").into_response(),
    }
}

#[derive(Deserialize)]
struct SignInQuery {
    #[serde(default)]
    #[serde(rename = "then")]
    return_to: String,
}

/// Shows the sign-in page even if the browser is signed in, because creating credentials requires a recent
/// sign-in.
async fn show_sign_in(aegis: Aegis, Query(query): Query<SignInQuery>) -> Response {
    let return_to =
        ReturnTo::parse(&query.return_to).unwrap_or_else(|| ReturnTo::Console(CONSOLE.to_owned()));
    SignInPage::new(&aegis, &return_to).respond(StatusCode::OK)
}

async fn sign_out(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    // The form has no fields. Its extractor rejects requests from other origins.
    _: PageForm<Vec<(String, String)>>,
) -> Result<Response, ApiError> {
    if let Some(browser) = aegis.browser(cookie(&headers).unwrap_or_default()).await? {
        aegis.sign_out_browser(&browser, &caller).await?;
    }
    // An empty value deletes the cookie.
    Ok(set_cookie(StatusCode::NO_CONTENT.into_response(), ""))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenQuery {
    /// Requests a token that can create credentials, and that only Aegis accepts.
    #[serde(default)]
    for_aegis: bool,
    /// Requests a token that can create a TSIG key in FlashDNS, the DNS service.
    #[serde(default)]
    for_dns_keys: bool,
}

/// Responds with an access token as plain text. The token gets a requested privilege only if the user has
/// signed in recently; otherwise it is an ordinary token.
async fn token(
    aegis: Aegis,
    headers: HeaderMap,
    Query(query): Query<TokenQuery>,
) -> Result<Response, ApiError> {
    let cookie_value = headers.get(SESSION_HEADER).and_then(|value| value.to_str().ok());
    let Some(browser) = aegis.browser(cookie_value.unwrap_or_default()).await? else {
        return Err(ApiError::new(ErrorKind::Unauthenticated, "the session has ended"));
    };
    let privileged_audience = if query.for_aegis {
        Some(CREDENTIALS_AUDIENCE)
    } else if query.for_dns_keys {
        Some(DNS_KEYS_AUDIENCE)
    } else {
        None
    };
    let access_token = aegis.console_token(&browser, privileged_audience)?;
    Ok(no_store(access_token.into_response()))
}
