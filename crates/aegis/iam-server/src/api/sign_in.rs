//! The browser sign-in and sign-out pages, and the redirects that follow them.

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::{
    app::{
        Aegis, Caller,
        openid::{AuthorizationStage, Browser, BrowserSignIn},
    },
    http::{
        pages::{PageForm, cookie, error_page, escape, meta_redirect, notice, page, redirect, set_cookie},
        return_to::ReturnTo,
    },
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{factor_pages, federation, openid, passkeys};

/// The form of the sign-in page.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SignInForm {
    username: String,
    password: String,
    /// Path of the page to continue to.
    then: String,
}

/// Renders the sign-in page.
pub(super) fn sign_in_page(
    aegis: &Aegis,
    status: StatusCode,
    return_to: &ReturnTo,
    client_name: Option<&str>,
    username: &str,
    error_message: &str,
) -> Response {
    let purpose = match (return_to, client_name) {
        (ReturnTo::Authorize(_), Some(client_name)) => {
            format!("<p>to continue to <strong>{}</strong></p>\n", escape(client_name))
        }
        (ReturnTo::Account, _) => "<p>to manage your account</p>\n".to_owned(),
        (ReturnTo::Console(_), _) => "<p>to continue to the console</p>\n".to_owned(),
        _ => "<p>to approve a device</p>\n".to_owned(),
    };
    // Focus the password field if the username is already filled in, as it is after a wrong password.
    let (username_focus, password_focus) = if username.is_empty() {
        (" autofocus", "")
    } else {
        ("", " autofocus")
    };
    let body = format!(
        "{purpose}{}<form method=\"post\" action=\"/sign-in\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Username\n<input name=\"username\" value=\"{}\" autocomplete=\"username\" autocapitalize=\"none\" \
         spellcheck=\"false\" required{username_focus}></label>\n\
         <label>Password\n<input name=\"password\" type=\"password\" autocomplete=\"current-password\" \
         required{password_focus}></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}{}\
         <p class=\"forgot quiet\"><a href=\"/account/forgot\">Forgot your password?</a></p>\n",
        notice(error_message),
        escape(&return_to.to_path()),
        escape(username),
        passkeys::sign_in_button(aegis, return_to),
        federation::provider_buttons(aegis, return_to),
    );
    page(status, "Sign in", &body)
}

/// Returns the request's browser session, or `None` if it is not signed in.
pub(super) async fn browser_session(
    aegis: &Aegis,
    headers: &HeaderMap,
) -> Result<Option<Browser>, Box<Response>> {
    match cookie(headers) {
        None => Ok(None),
        Some(cookie) => aegis
            .browser(cookie)
            .await
            .map_err(|error| Box::new(error_page(error))),
    }
}

/// Submit sign-in form
///
/// Signs a browser in with a username and password.
#[utoipa::path(post, path = "/sign-in", operation_id = "submit_sign_in", tag = "pages",
    request_body(content = SignInForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "Incorrect username or password", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn sign_in(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<SignInForm>,
) -> Response {
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Device(None));
    let previous_session = match browser_session(&aegis, &headers).await {
        Ok(previous_session) => previous_session,
        Err(response) => return *response,
    };
    let signed_in = aegis
        .sign_in_browser(
            &input.username,
            &input.password,
            previous_session.as_ref(),
            &caller,
        )
        .await;
    match signed_in {
        Ok(signed_in) => after_first_factor(&aegis, &return_to, signed_in, &caller).await,
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::Unauthenticated | ErrorKind::ResourceExhausted
            ) =>
        {
            let client_name = match &return_to {
                ReturnTo::Authorize(query) => openid::client_name(query),
                ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => None,
            };
            let status = http_status(error.kind);
            sign_in_page(
                &aegis,
                status,
                &return_to,
                client_name.as_deref(),
                &input.username,
                &error.to_string(),
            )
        }
        Err(error) => error_page(error),
    }
}

pub(super) async fn after_first_factor(
    aegis: &Aegis,
    return_to: &ReturnTo,
    signed_in: BrowserSignIn,
    caller: &Caller,
) -> Response {
    match signed_in {
        BrowserSignIn::Complete(browser) => finish_sign_in(aegis, return_to, &browser, caller).await,
        BrowserSignIn::NeedsSecondFactor(partial_session) => set_cookie(
            factor_pages::ask_second_factor(aegis, return_to, &partial_session).await,
            &partial_session.cookie(),
        ),
    }
}

/// Sets the session cookie and continues to the page that required the sign-in.
pub(super) async fn finish_sign_in(
    aegis: &Aegis,
    return_to: &ReturnTo,
    browser: &Browser,
    caller: &Caller,
) -> Response {
    let response = match return_to {
        ReturnTo::Authorize(query) => {
            openid::continue_authorization(
                aegis,
                query,
                Some(browser),
                AuthorizationStage::SignedIn,
                caller,
                true,
            )
            .await
        }
        ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => redirect(&return_to.to_path()),
    };
    set_cookie(response, &browser.cookie())
}

/// A TOTP or recovery code.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct FactorForm {
    code: String,
    /// Path of the page to continue to.
    then: String,
}

pub(super) fn code_prompt_page(
    aegis: &Aegis,
    status: StatusCode,
    return_to: &ReturnTo,
    error_message: &str,
) -> Response {
    let body = format!(
        "<p>Enter the code from your authenticator app, or a recovery code.</p>\n{}\
         <form method=\"post\" action=\"/second-factor\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Code\n<input class=\"code\" name=\"code\" autocomplete=\"one-time-code\" required autofocus></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}",
        notice(error_message),
        escape(&return_to.to_path()),
        passkeys::sign_in_button(aegis, return_to),
    );
    page(status, "Two-factor authentication", &body)
}

/// Submit second factor
///
/// Completes a browser's sign-in with a TOTP or recovery code.
#[utoipa::path(post, path = "/second-factor", tag = "pages",
    request_body(content = FactorForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "Incorrect code", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn second_factor(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<FactorForm>,
) -> Response {
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Account);
    let cookie = cookie(&headers).unwrap_or_default();
    match aegis.sign_in_with_code(cookie, &input.code, &caller).await {
        Ok(browser) => finish_sign_in(&aegis, &return_to, &browser, &caller).await,
        // Too much time has passed since the password was entered.
        Err(error) if error.kind == ErrorKind::FailedPrecondition => sign_in_page(
            &aegis,
            http_status(ErrorKind::Unauthenticated),
            &return_to,
            None,
            "",
            &error.to_string(),
        ),
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        Err(error) => code_prompt_page(&aegis, http_status(error.kind), &return_to, &error.to_string()),
    }
}

/// The form of the sign-out page. `request` is the query string of the logout request.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SignOutForm {
    request: String,
    /// The CSRF token.
    token: String,
}

const SIGN_OUT_FORM: &str = "sign-out";

/// The form that signs this browser out. `content` is HTML.
pub(super) fn sign_out_form(browser: &Browser, request: &str, content: &str) -> String {
    format!(
        "<form id=\"sign-out\" method=\"post\" action=\"/sign-out\">\n\
         <input type=\"hidden\" name=\"request\" value=\"{}\">\n\
         <input type=\"hidden\" name=\"token\" value=\"{}\">\n{content}</form>\n",
        escape(request),
        browser.form_token(SIGN_OUT_FORM, request),
    )
}

/// Renders the page that asks the user to confirm the sign-out.
pub(super) fn confirm_sign_out_page(browser: &Browser, request: &str) -> Response {
    let body = format!(
        "<p>You are signed in as <strong>{}</strong>. Applications that you signed in to from this browser will ask you \
         to sign in again.</p>\n{}",
        escape(browser.username()),
        sign_out_form(
            browser,
            request,
            "<p class=\"buttons\"><button>Sign out</button></p>\n"
        ),
    );
    page(StatusCode::OK, "Sign out?", &body)
}

/// Clears the session cookie, and either forwards the browser to the given URL or shows the "Signed out"
/// page.
pub(super) fn signed_out_response(return_to: Option<&str>, after_form: bool) -> Response {
    let response = match return_to {
        Some(url) if after_form => meta_redirect(url),
        Some(url) => redirect(url),
        None => page(StatusCode::OK, "Signed out", "<p>You can close this page.</p>\n"),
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
        Ok(None) => return signed_out_response(None, true),
        Err(response) => return *response,
    };
    if !browser.verify_form_token(SIGN_OUT_FORM, &input.request, &input.token) {
        return page(
            StatusCode::FORBIDDEN,
            "Request rejected",
            "<p role=\"alert\">This page has expired. Reload it.</p>\n",
        );
    }
    let Some(request) = openid::parse_query(&input.request) else {
        return signed_out_response(None, true);
    };
    let logout = match aegis.check_sign_out(&request, Some(&browser)).await {
        Ok(logout) => logout,
        Err(error) => return error_page(error),
    };
    if let Err(error) = aegis.sign_out_browser(&browser, &caller).await {
        return error_page(error);
    }
    signed_out_response(logout.redirect_url.as_deref(), true)
}

/// Returns the unparsed query string, so that a form can submit it again.
pub(super) fn raw_query(uri: &Uri) -> &str {
    uri.query().unwrap_or_default()
}
