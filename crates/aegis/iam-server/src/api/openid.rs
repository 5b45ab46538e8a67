//! The OpenID Connect authorization, consent and logout endpoints.

use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::{
    app::{
        Aegis, Caller,
        openid::{AuthorizationRequest, Browser, LogoutRequest, Next, Scopes, SignOut, Step},
    },
    http::{
        pages::{PageForm, escape, failure, onward, page, redirect},
        return_to::ReturnTo,
    },
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::factor_pages::ask_second_factor;
use super::sign_in::{self, ask_sign_out, browser, raw_query, signed_out};

/// Maximum size of a form body that is redirected as a query string.
const MAX_QUERY: usize = 32 * 1024;
const CONSENT: &str = "consent";

/// Parses a query string. Returns `None` if a parameter is repeated or malformed.
pub(super) fn query<T: DeserializeOwned>(text: &str) -> Option<T> {
    // RFC 6749 section 3.1: a parameter without a value counts as omitted.
    let has_value = |pair: &&str| pair.split_once('=').is_some_and(|(_, value)| !value.is_empty());
    let text = text.split('&').filter(has_value).collect::<Vec<_>>().join("&");
    let uri = Uri::builder().path_and_query(format!("/?{text}")).build().ok()?;
    axum::extract::Query::try_from_uri(&uri).ok().map(|query| query.0)
}

/// Returns the client ID of an authorization request, for display.
pub(super) fn program(text: &str) -> Option<String> {
    query::<AuthorizationRequest>(text).map(|request| request.client_id)
}

/// Advances an authorization request and returns the next page or redirect. With `after_form`, the browser is
/// forwarded by a page instead of an HTTP redirect, which the form's `form-action` policy would block.
pub(super) async fn proceed(
    aegis: &Aegis,
    text: &str,
    browser: Option<&Browser>,
    step: Step,
    caller: &Caller,
    after_form: bool,
) -> Response {
    let Some(request) = query::<AuthorizationRequest>(text) else {
        let message = "invalid request from the application: a parameter is repeated or malformed";
        return failure(ApiError::new(ErrorKind::InvalidArgument, message));
    };
    let next = match aegis.authorize(&request, browser, step, caller).await {
        Ok(next) => next,
        Err(error) => return failure(error),
    };
    match (next, browser) {
        (Next::Go(to), _) if after_form => onward(&to),
        (Next::Go(to), _) => redirect(&to),
        (Next::Post { action, fields }, _) => super::form_post::respond(&action, &fields),
        (Next::SetUpFactor, Some(browser)) => match aegis.step_up(browser, caller).await {
            Ok(()) => ask_second_factor(aegis, &ReturnTo::Authorize(text.to_owned()), browser).await,
            Err(error) => failure(error),
        },
        (
            Next::Consent {
                client,
                redirect_uri,
                scopes,
            },
            Some(browser),
        ) => ask_consent(browser, text, &client, &redirect_uri, scopes),
        (Next::SetUpFactor, None) => sign_in::form(
            aegis,
            StatusCode::OK,
            &ReturnTo::Authorize(text.to_owned()),
            None,
            "",
            "",
        ),
        (Next::Consent { client, .. } | Next::SignIn { client }, _) => {
            let then = ReturnTo::Authorize(text.to_owned());
            let username = request.login_hint.as_deref().unwrap_or_default();
            sign_in::form(aegis, StatusCode::OK, &then, Some(&client), username, "")
        }
    }
}

/// Describes the data that `scopes` give access to, as HTML list items.
pub(super) fn scope_items(scopes: Scopes) -> String {
    let items = scopes.iter().filter_map(|scope| match scope {
        "profile" => Some("<li>your username and full name</li>\n"),
        "email" => Some("<li>your email address</li>\n"),
        "groups" => Some("<li>your group memberships</li>\n"),
        "offline_access" => Some("<li>this information while you are not signed in</li>\n"),
        _ => None,
    });
    std::iter::once("<li>your user ID</li>\n").chain(items).collect()
}

fn ask_consent(browser: &Browser, text: &str, client: &str, redirect_uri: &str, scopes: Scopes) -> Response {
    let items = scope_items(scopes);
    // Show only the URI's scheme and authority, which is the part that users can judge.
    let host = redirect_uri.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
    let body = format!(
        "<p>You are signed in as <strong>{}</strong>. <strong>{}</strong> is requesting access to:</p>\n<ul>\n{items}</ul>\n\
         <p class=\"quiet\">It gets no access to your resources. You will be redirected to <code>{}</code>.</p>\n\
         <form method=\"post\" action=\"/consent\">\n\
         <input type=\"hidden\" name=\"request\" value=\"{}\">\n\
         <input type=\"hidden\" name=\"token\" value=\"{}\">\n\
         <p class=\"buttons\"><button name=\"decision\" value=\"agree\">Continue</button>\n\
         <button class=\"other\" name=\"decision\" value=\"refuse\">Deny</button></p>\n</form>\n",
        escape(browser.username()),
        escape(client),
        escape(&host),
        escape(text),
        browser.form_token(CONSENT, text),
    );
    page(StatusCode::OK, &format!("Continue to {}?", escape(client)), &body)
}

/// Start authorization
///
/// The OAuth authorization endpoint, for the code flow.
#[utoipa::path(get, path = "/oauth2/authorize", tag = "openid",
    params(AuthorizationRequest),
    responses(
        (status = 200, description = "The sign-in page or the consent page", content_type = "text/html"),
        (status = 303, description = "Redirect to the client with a code or an error"),
        (status = 400, description = "The client or the redirect URI is not registered", content_type = "text/html"),
    ))]
pub(super) async fn authorize(aegis: Aegis, caller: Caller, headers: HeaderMap, uri: Uri) -> Response {
    match browser(&aegis, &headers).await {
        Ok(browser) => {
            let query = raw_query(&uri);
            proceed(&aegis, query, browser.as_ref(), Step::Begun, &caller, false).await
        }
        Err(response) => *response,
    }
}

/// Redirects a form POST to a GET of `path`, because browsers omit the session cookie from cross-site POSTs.
/// The parameters are not secret, so they can go into a URL.
fn as_get(path: &str, body: Result<String, StringRejection>) -> Response {
    let is_query =
        |body: &String| body.len() <= MAX_QUERY && body.bytes().all(|byte| byte.is_ascii_graphic());
    let Some(body) = body.ok().filter(is_query) else {
        return failure(ApiError::new(
            ErrorKind::InvalidArgument,
            "invalid request from the application",
        ));
    };
    redirect(&format!("{path}?{body}"))
}

/// Start authorization by form
///
/// Redirects to the GET endpoint with the form as the query string.
#[utoipa::path(post, path = "/oauth2/authorize", tag = "openid",
    request_body(content = String, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 303, description = "Redirect to the GET endpoint"),
        (status = 400, description = "The form is malformed or too long", content_type = "text/html"),
    ))]
pub(super) async fn authorize_form(body: Result<String, StringRejection>) -> Response {
    as_get("/oauth2/authorize", body)
}

/// The form of the consent page. `request` is the query string of the authorization request.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct ConsentForm {
    request: String,
    /// The CSRF token, bound to `request`.
    token: String,
    /// `agree` or `refuse`.
    decision: String,
}

/// Submit consent
///
/// Submits the form of the consent page.
#[utoipa::path(post, path = "/consent", tag = "pages",
    request_body(content = ConsentForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "A page that returns to the client", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn consent(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(given): PageForm<ConsentForm>,
) -> Response {
    let browser = match browser(&aegis, &headers).await {
        Ok(browser) => browser,
        Err(response) => return *response,
    };
    let asked = browser
        .as_ref()
        .is_some_and(|browser| browser.made_form(CONSENT, &given.request, &given.token));
    let step = match given.decision.as_str() {
        // The user has signed out or switched accounts since the form was rendered, so start again.
        _ if !asked => Step::Begun,
        "agree" => Step::Agreed,
        _ => Step::Refused,
    };
    proceed(&aegis, &given.request, browser.as_ref(), step, &caller, true).await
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
    let Some(request) = query::<LogoutRequest>(raw_query(&uri)) else {
        return failure(ApiError::new(
            ErrorKind::InvalidArgument,
            "invalid request from the application",
        ));
    };
    let browser = match browser(&aegis, &headers).await {
        Ok(browser) => browser,
        Err(response) => return *response,
    };
    let checked = match aegis.check_sign_out(&request, browser.as_ref()).await {
        Ok(checked) => checked,
        Err(error) => return failure(error),
    };
    if let Some(hint) = &checked.hint
        && let Err(error) = aegis.sign_out_by_hint(hint, &caller).await
    {
        return failure(error);
    }
    match browser {
        Some(browser) if !checked.is_proven => ask_sign_out(&browser, raw_query(&uri)),
        None if checked.hint.is_none() && request.id_token_hint.is_some() && checked.then.is_none() => {
            failure(ApiError::new(
                ErrorKind::InvalidArgument,
                "the id_token_hint is not valid, so nobody was signed out",
            ))
        }
        None if checked.hint.is_none() && checked.then.is_none() => page(
            StatusCode::OK,
            "Not signed in",
            "<p>Nobody is signed in in this browser.</p>\n",
        ),
        _ => signed_out(checked.then.as_deref(), false),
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
    if let Some(request) = body.as_deref().ok().and_then(query::<LogoutRequest>)
        && let Ok(SignOut { hint: Some(hint), .. }) = aegis.check_sign_out(&request, None).await
        && let Err(error) = aegis.sign_out_by_hint(&hint, &caller).await
    {
        return failure(error);
    }
    as_get("/oauth2/logout", body)
}
