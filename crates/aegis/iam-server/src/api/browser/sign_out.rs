//! Sign-out of a browser, by the user or at an OAuth client's request (OpenID Connect RP-Initiated Logout).

use askama::Template;
use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, alert_page, error_page, message_page, page, set_cookie};
use iam_app::openid::{LogoutRequest, ValidatedLogout};
use iam_app::{Aegis, Browser, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::request::{Navigation, browser_session, parse_query, raw_query, redirect_to_get};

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

/// Renders the page that asks the user to confirm the sign-out.
pub(super) fn confirm_sign_out_page(browser: &Browser, request: &str) -> Response {
    let body = SignOutPage {
        username: browser.username(),
        request,
        token: browser.form_token(SIGN_OUT_FORM, request),
    };
    page(StatusCode::OK, "Sign out?", &body)
}

/// Clears the session cookie, and either forwards the browser to the given URL or shows the "Signed out"
/// page.
pub(super) fn signed_out_response(return_to: Option<&str>, navigation: Navigation) -> Response {
    let response = match return_to {
        Some(url) => navigation.redirect(url),
        None => message_page("Signed out", "You can close this page."),
    };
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
        Ok(None) => return signed_out_response(None, Navigation::Form),
        Err(response) => return *response,
    };
    if !browser.verify_form_token(SIGN_OUT_FORM, &input.request, &input.token) {
        return alert_page(
            StatusCode::FORBIDDEN,
            "Request rejected",
            "This page has expired. Reload it.",
        );
    }
    let Some(request) = parse_query(&input.request) else {
        return signed_out_response(None, Navigation::Form);
    };
    let logout = match aegis.check_sign_out(&request, Some(&browser)).await {
        Ok(logout) => logout,
        Err(error) => return error_page(error),
    };
    if let Err(error) = aegis.sign_out_browser(&browser, &caller).await {
        return error_page(error);
    }
    signed_out_response(logout.redirect_url.as_deref(), Navigation::Form)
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
    let sign_out = match aegis.check_sign_out(&request, browser.as_ref()).await {
        Ok(sign_out) => sign_out,
        Err(error) => return error_page(error),
    };
    // A valid `id_token_hint` ends the session that it names, without a confirmation.
    if let Some(hint) = &sign_out.hint {
        let outcome = aegis.sign_out_by_hint(hint, &caller).await;
        if let Err(error) = outcome {
            return error_page(error);
        }
    }
    let has_nothing_to_do = sign_out.hint.is_none() && sign_out.redirect_url.is_none();
    match browser {
        // Any site can send a browser here, so the user must confirm the end of any other session.
        Some(browser) if !sign_out.hint_matches_session => confirm_sign_out_page(&browser, raw_query(&uri)),
        None if has_nothing_to_do && request.id_token_hint.is_some() => error_page(ApiError::new(
            ErrorKind::InvalidArgument,
            "the id_token_hint is not valid, so nobody was signed out",
        )),
        None if has_nothing_to_do => message_page("Not signed in", "Nobody is signed in in this browser."),
        _ => signed_out_response(sign_out.redirect_url.as_deref(), Navigation::Link),
    }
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
    body: Result<String, StringRejection>,
) -> Response {
    // End the session now, because an application's server may not follow the redirect.
    if let Some(request) = body.as_deref().ok().and_then(parse_query::<LogoutRequest>)
        && let Ok(ValidatedLogout { hint: Some(hint), .. }) = aegis.check_sign_out(&request, None).await
    {
        let outcome = aegis.sign_out_by_hint(&hint, &caller).await;
        if let Err(error) = outcome {
            return error_page(error);
        }
    }
    redirect_to_get("/oauth2/logout", body)
}
