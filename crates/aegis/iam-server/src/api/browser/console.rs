//! The web console's session: its sign-in page, its sign-out, and the tokens that the API proxy adds to its requests.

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

/// Header that carries the value of the session cookie. The cookie itself is not accepted: a script can make
/// the browser send it, but cannot read its value.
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
    /// Whether the token will be sent to Aegis only.
    #[serde(default)]
    for_aegis: bool,
    /// Whether it will be sent to FlashDNS only, to create a TSIG key.
    #[serde(default)]
    for_dns_keys: bool,
}

/// Responds with an access token as plain text.
async fn token(
    aegis: Aegis,
    headers: HeaderMap,
    Query(query): Query<TokenQuery>,
) -> Result<Response, ApiError> {
    let session = headers.get(SESSION_HEADER).and_then(|value| value.to_str().ok());
    let browser = aegis.browser(session.unwrap_or_default()).await?;
    let browser =
        browser.ok_or_else(|| ApiError::new(ErrorKind::Unauthenticated, "the session has ended"))?;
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
