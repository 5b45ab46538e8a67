//! Sign-out of a browser, by the user or at an OAuth client's request (OpenID Connect RP-Initiated Logout).
//!
//! A client sends the browser to [`logout`], the endpoint of the protocol. The client may name the session to
//! end with a *hint*, an ID token of that session. If the user has to confirm, the confirmation page then
//! posts to [`sign_out`].

use askama::Template;
use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, alert_page, error_page, message_page, page, set_cookie};
use iam_app::http::realms::sign_out_by_refresh_token;
use iam_app::openid::{LogoutRequest, ValidatedLogout};
use iam_app::{Aegis, Browser, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::request::{Navigation, browser_session, parse_query, raw_query, redirect_to_get};

/// The form name that the CSRF token of a sign-out is bound to.
pub(super) const SIGN_OUT_FORM: &str = "sign-out";

/// The form of the sign-out page. `request` is the query string of the logout request.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SignOutForm {
    request: String,
    /// The CSRF token.
    token: String,
}

#[derive(Template)]
#[template(path = "sign_out.html")]
struct SignOutPage<'a> {
    username: &'a str,
    request: &'a str,
    token: String,
}

/// Renders the page that asks the user to confirm the sign-out. `query_string` holds the logout request.
pub(super) fn confirm_sign_out_page(browser: &Browser, query_string: &str) -> Response {
    let body = SignOutPage {
        username: browser.username(),
        request: query_string,
        token: browser.form_token(SIGN_OUT_FORM, query_string),
    };
    page(StatusCode::OK, "Sign out?", &body)
}

/// Shows the "Signed out" page, and deletes the session cookie.
fn signed_out_page() -> Response {
    delete_session_cookie(message_page("Signed out", "You can close this page."))
}

/// Deletes the session cookie, and forwards the browser to the client's `redirect_url`. Without that URL,
/// shows the "Signed out" page. `navigation` says whether a link or a form has led here.
fn finish_sign_out(redirect_url: Option<&str>, navigation: Navigation) -> Response {
    match redirect_url {
        Some(url) => delete_session_cookie(navigation.redirect(url)),
        None => signed_out_page(),
    }
}

fn delete_session_cookie(response: Response) -> Response {
    // An empty value deletes the cookie.
    set_cookie(response, "")
}

/// Confirm sign-out
///
/// Submits the form of the sign-out page.
#[utoipa::path(post, path = "/sign-out", tag = "pages",
    request_body(content = SignOutForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "Signed out", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn sign_out(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<SignOutForm>,
) -> Response {
    let browser = match browser_session(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => return signed_out_page(),
        Err(response) => return *response,
    };
    if !browser.verify_form_token(SIGN_OUT_FORM, &input.request, &input.token) {
        return alert_page(
            StatusCode::FORBIDDEN,
            "Request rejected",
            "This page has expired. Reload it.",
        );
    }
    let Some(request) = parse_query::<LogoutRequest>(&input.request) else {
        return signed_out_page();
    };
    let validated = match aegis.check_sign_out(&request, Some(&browser)).await {
        Ok(validated) => validated,
        Err(error) => return error_page(error),
    };
    if let Err(error) = aegis.sign_out_browser(&browser, &caller).await {
        return error_page(error);
    }
    finish_sign_out(validated.redirect_url.as_deref(), Navigation::Form)
}

/// Start sign-out
///
/// OpenID Connect RP-initiated logout.
#[utoipa::path(get, path = "/oauth2/logout", tag = "openid",
    params(LogoutRequest),
    responses(
        (status = 200, description = "Signed out, or a confirmation page", content_type = "text/html"),
        (status = 303, description = "Signed out, with a redirect to the client"),
        (status = 400, description = "The logout URI is not registered", content_type = "text/html"),
    ))]
pub(super) async fn logout(aegis: Aegis, caller: Caller, headers: HeaderMap, uri: Uri) -> Response {
    let Some(request) = parse_query::<LogoutRequest>(raw_query(&uri)) else {
        return error_page(ApiError::new(
            ErrorKind::InvalidArgument,
            "invalid request from the application",
        ));
    };
    let browser = match browser_session(&aegis, &headers).await {
        Ok(browser) => browser,
        Err(response) => return *response,
    };
    let validated = match aegis.check_sign_out(&request, browser.as_ref()).await {
        Ok(validated) => validated,
        Err(error) => return error_page(error),
    };

    // `validated.hint` is set only if the `id_token_hint` is valid. The session that it names ends without a
    // confirmation.
    if let Some(hint) = &validated.hint {
        let outcome = aegis.sign_out_by_hint(hint, &caller).await;
        if let Err(error) = outcome {
            return error_page(error);
        }
    }

    // Any site can send a browser here. If the hint does not name this browser's session, that session ends
    // only after the user confirms.
    if let Some(browser) = &browser
        && !validated.hint_matches_session
    {
        return confirm_sign_out_page(browser, raw_query(&uri));
    }

    let has_session = browser.is_some() || validated.hint.is_some();
    if has_session || validated.redirect_url.is_some() {
        return finish_sign_out(validated.redirect_url.as_deref(), Navigation::Link);
    }

    // There was no session to end, and there is no client to return to.
    let has_invalid_hint = request.id_token_hint.is_some();
    if has_invalid_hint {
        return error_page(ApiError::new(
            ErrorKind::InvalidArgument,
            "the id_token_hint is not valid, so nobody was signed out",
        ));
    }
    message_page("Not signed in", "Nobody is signed in in this browser.")
}

/// Start sign-out by form
///
/// Ends the session that `id_token_hint` names, and redirects to the GET endpoint with the form as the query string.
#[utoipa::path(post, path = "/oauth2/logout", tag = "openid",
    request_body(content = String, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 303, description = "Redirect to the GET endpoint"),
        (status = 400, description = "The form is malformed or too long", content_type = "text/html"),
    ))]
pub(super) async fn logout_form(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    body: Result<String, StringRejection>,
) -> Response {
    if let Ok(form) = &body
        && let Some(response) = sign_out_by_refresh_token(&aegis, &caller, &headers, form).await
    {
        return response;
    }

    // End the hinted session now, because an application's server may not follow the redirect. An invalid
    // request is ignored here; the redirect or the GET endpoint reports it.
    let request = body.as_deref().ok().and_then(parse_query::<LogoutRequest>);
    if let Some(request) = request
        && let Ok(ValidatedLogout { hint: Some(hint), .. }) = aegis.check_sign_out(&request, None).await
    {
        let outcome = aegis.sign_out_by_hint(&hint, &caller).await;
        if let Err(error) = outcome {
            return error_page(error);
        }
    }
    redirect_to_get("/oauth2/logout", body)
}
