//! The browser sign-in and sign-out pages, and the redirects that follow them.

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::{
    app::{
        Aegis, Caller,
        openid::{Browser, SignedIn, Step},
    },
    http::{
        pages::{PageForm, cookie, escape, failure, notice, onward, page, redirect, set_cookie},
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
pub(super) fn form(
    aegis: &Aegis,
    status: StatusCode,
    then: &ReturnTo,
    program: Option<&str>,
    name: &str,
    problem: &str,
) -> Response {
    let what = match (then, program) {
        (ReturnTo::Authorize(_), Some(program)) => {
            format!("<p>to continue to <strong>{}</strong></p>\n", escape(program))
        }
        (ReturnTo::Account, _) => "<p>to manage your account</p>\n".to_owned(),
        (ReturnTo::Console(_), _) => "<p>to continue to the console</p>\n".to_owned(),
        _ => "<p>to approve a device</p>\n".to_owned(),
    };
    // Focus the password field if the username is already filled in, as it is after a wrong password.
    let (on_name, on_password) = if name.is_empty() {
        (" autofocus", "")
    } else {
        ("", " autofocus")
    };
    let body = format!(
        "{what}{}<form method=\"post\" action=\"/sign-in\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Username\n<input name=\"username\" value=\"{}\" autocomplete=\"username\" autocapitalize=\"none\" \
         spellcheck=\"false\" required{on_name}></label>\n\
         <label>Password\n<input name=\"password\" type=\"password\" autocomplete=\"current-password\" \
         required{on_password}></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}{}\
         <p class=\"forgot quiet\"><a href=\"/account/forgot\">Forgot your password?</a></p>\n",
        notice(problem),
        escape(&then.to_path()),
        escape(name),
        passkeys::button(aegis, then),
        federation::buttons(aegis, then),
    );
    page(status, "Sign in", &body)
}

/// Returns the request's browser session, or `None` if it is not signed in.
pub(super) async fn browser(aegis: &Aegis, headers: &HeaderMap) -> Result<Option<Browser>, Box<Response>> {
    match cookie(headers) {
        None => Ok(None),
        Some(cookie) => aegis
            .browser(cookie)
            .await
            .map_err(|error| Box::new(failure(error))),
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
    PageForm(given): PageForm<SignInForm>,
) -> Response {
    let then = ReturnTo::parse(&given.then).unwrap_or(ReturnTo::Device(None));
    let before = match browser(&aegis, &headers).await {
        Ok(before) => before,
        Err(response) => return *response,
    };
    let signed_in = aegis
        .sign_in_browser(&given.username, &given.password, before.as_ref(), &caller)
        .await;
    match signed_in {
        Ok(signed_in) => after_first_factor(&aegis, &then, signed_in, &caller).await,
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::Unauthenticated | ErrorKind::ResourceExhausted
            ) =>
        {
            let program = match &then {
                ReturnTo::Authorize(query) => openid::program(query),
                ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => None,
            };
            let status = http_status(error.kind);
            form(
                &aegis,
                status,
                &then,
                program.as_deref(),
                &given.username,
                &error.to_string(),
            )
        }
        Err(error) => failure(error),
    }
}

pub(super) async fn after_first_factor(
    aegis: &Aegis,
    then: &ReturnTo,
    signed_in: SignedIn,
    caller: &Caller,
) -> Response {
    match signed_in {
        SignedIn::Wholly(browser) => go_on(aegis, then, &browser, caller).await,
        SignedIn::Half(half) => set_cookie(
            factor_pages::ask_second_factor(aegis, then, &half).await,
            &half.cookie(),
        ),
    }
}

/// Sets the session cookie and continues to the page that required the sign-in.
pub(super) async fn go_on(aegis: &Aegis, then: &ReturnTo, browser: &Browser, caller: &Caller) -> Response {
    let response = match then {
        ReturnTo::Authorize(query) => {
            openid::proceed(aegis, query, Some(browser), Step::SignedIn, caller, true).await
        }
        ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => redirect(&then.to_path()),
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

pub(super) fn ask_code(aegis: &Aegis, status: StatusCode, then: &ReturnTo, problem: &str) -> Response {
    let body = format!(
        "<p>Enter the code from your authenticator app, or a recovery code.</p>\n{}\
         <form method=\"post\" action=\"/second-factor\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Code\n<input class=\"code\" name=\"code\" autocomplete=\"one-time-code\" required autofocus></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}",
        notice(problem),
        escape(&then.to_path()),
        passkeys::button(aegis, then),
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
    PageForm(given): PageForm<FactorForm>,
) -> Response {
    let then = ReturnTo::parse(&given.then).unwrap_or(ReturnTo::Account);
    let cookie = cookie(&headers).unwrap_or_default();
    match aegis.show_factor(cookie, &given.code, &caller).await {
        Ok(browser) => go_on(&aegis, &then, &browser, &caller).await,
        // Too much time has passed since the password was entered.
        Err(error) if error.kind == ErrorKind::FailedPrecondition => form(
            &aegis,
            http_status(ErrorKind::Unauthenticated),
            &then,
            None,
            "",
            &error.to_string(),
        ),
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => failure(error),
        Err(error) => ask_code(&aegis, http_status(error.kind), &then, &error.to_string()),
    }
}

/// The form of the sign-out page. `request` is the query string of the logout request.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SignOutForm {
    request: String,
    /// The CSRF token.
    token: String,
}

const SIGN_OUT: &str = "sign-out";

/// The form that signs this browser out. `content` is HTML.
pub(super) fn sign_out_form(browser: &Browser, request: &str, content: &str) -> String {
    format!(
        "<form id=\"sign-out\" method=\"post\" action=\"/sign-out\">\n\
         <input type=\"hidden\" name=\"request\" value=\"{}\">\n\
         <input type=\"hidden\" name=\"token\" value=\"{}\">\n{content}</form>\n",
        escape(request),
        browser.form_token(SIGN_OUT, request),
    )
}

/// Renders the page that asks the user to confirm the sign-out.
pub(super) fn ask_sign_out(browser: &Browser, request: &str) -> Response {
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
pub(super) fn signed_out(then: Option<&str>, after_form: bool) -> Response {
    let response = match then {
        Some(to) if after_form => onward(to),
        Some(to) => redirect(to),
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
    PageForm(given): PageForm<SignOutForm>,
) -> Response {
    let browser = match browser(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => return signed_out(None, true),
        Err(response) => return *response,
    };
    if !browser.made_form(SIGN_OUT, &given.request, &given.token) {
        return page(
            StatusCode::FORBIDDEN,
            "Request rejected",
            "<p role=\"alert\">This page has expired. Reload it.</p>\n",
        );
    }
    let Some(request) = openid::query(&given.request) else {
        return signed_out(None, true);
    };
    let checked = match aegis.check_sign_out(&request, Some(&browser)).await {
        Ok(checked) => checked,
        Err(error) => return failure(error),
    };
    if let Err(error) = aegis.sign_out_browser(&browser, &caller).await {
        return failure(error);
    }
    signed_out(checked.then.as_deref(), true)
}

/// Returns the unparsed query string, so that a form can submit it again.
pub(super) fn raw_query(uri: &Uri) -> &str {
    uri.query().unwrap_or_default()
}
