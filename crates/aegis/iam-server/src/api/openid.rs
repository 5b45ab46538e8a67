//! The OpenID Connect authorization, consent and logout endpoints.

use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::{
    app::{
        Aegis, Caller,
        openid::{
            AuthorizationOutcome, AuthorizationRequest, AuthorizationStage, Browser, LogoutRequest, Scopes,
            ValidatedLogout,
        },
    },
    http::{
        pages::{PageForm, error_page, escape, meta_redirect, page, redirect},
        return_to::ReturnTo,
    },
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::factor_pages::ask_second_factor;
use super::sign_in::{self, browser_session, confirm_sign_out_page, raw_query, signed_out_response};

/// Maximum size of a form body that is redirected as a query string.
const MAX_QUERY_BYTES: usize = 32 * 1024;
const CONSENT_FORM: &str = "consent";

/// Parses a query string. Returns `None` if a parameter is repeated or malformed.
pub(super) fn parse_query<T: DeserializeOwned>(query_string: &str) -> Option<T> {
    // RFC 6749 section 3.1: a parameter without a value counts as omitted.
    let has_value = |pair: &&str| pair.split_once('=').is_some_and(|(_, value)| !value.is_empty());
    let query_string = query_string
        .split('&')
        .filter(has_value)
        .collect::<Vec<_>>()
        .join("&");
    let uri = Uri::builder()
        .path_and_query(format!("/?{query_string}"))
        .build()
        .ok()?;
    axum::extract::Query::try_from_uri(&uri).ok().map(|query| query.0)
}

/// Returns the client ID of an authorization request, for display.
pub(super) fn client_name(query_string: &str) -> Option<String> {
    parse_query::<AuthorizationRequest>(query_string).map(|request| request.client_id)
}

/// Advances an authorization request and returns the next page or redirect. With `after_form`, the browser is
/// forwarded by a page instead of an HTTP redirect, which the form's `form-action` policy would block.
pub(super) async fn continue_authorization(
    aegis: &Aegis,
    query_string: &str,
    browser: Option<&Browser>,
    step: AuthorizationStage,
    caller: &Caller,
    after_form: bool,
) -> Response {
    let Some(request) = parse_query::<AuthorizationRequest>(query_string) else {
        let message = "invalid request from the application: a parameter is repeated or malformed";
        return error_page(ApiError::new(ErrorKind::InvalidArgument, message));
    };
    let next = match aegis.authorize(&request, browser, step, caller).await {
        Ok(next) => next,
        Err(error) => return error_page(error),
    };
    match (next, browser) {
        (AuthorizationOutcome::Redirect(url), _) if after_form => meta_redirect(&url),
        (AuthorizationOutcome::Redirect(url), _) => redirect(&url),
        (AuthorizationOutcome::Post { action, fields }, _) => super::form_post::respond(&action, &fields),
        (AuthorizationOutcome::SetUpFactor, Some(browser)) => match aegis.step_up(browser, caller).await {
            Ok(()) => ask_second_factor(aegis, &ReturnTo::Authorize(query_string.to_owned()), browser).await,
            Err(error) => error_page(error),
        },
        (
            AuthorizationOutcome::Consent {
                client,
                redirect_uri,
                scopes,
            },
            Some(browser),
        ) => consent_page(browser, query_string, &client, &redirect_uri, scopes),
        (AuthorizationOutcome::SetUpFactor, None) => sign_in::sign_in_page(
            aegis,
            StatusCode::OK,
            &ReturnTo::Authorize(query_string.to_owned()),
            None,
            "",
            "",
        ),
        (AuthorizationOutcome::Consent { client, .. } | AuthorizationOutcome::SignIn { client }, _) => {
            let return_to = ReturnTo::Authorize(query_string.to_owned());
            let username = request.login_hint.as_deref().unwrap_or_default();
            sign_in::sign_in_page(aegis, StatusCode::OK, &return_to, Some(&client), username, "")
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

fn consent_page(
    browser: &Browser,
    query_string: &str,
    client: &str,
    redirect_uri: &str,
    scopes: Scopes,
) -> Response {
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
        escape(query_string),
        browser.form_token(CONSENT_FORM, query_string),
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
    match browser_session(&aegis, &headers).await {
        Ok(browser) => {
            let query = raw_query(&uri);
            continue_authorization(
                &aegis,
                query,
                browser.as_ref(),
                AuthorizationStage::Started,
                &caller,
                false,
            )
            .await
        }
        Err(response) => *response,
    }
}

/// Redirects a form POST to a GET of `path`, because browsers omit the session cookie from cross-site POSTs.
/// The parameters are not secret, so they can go into a URL.
fn redirect_to_get(path: &str, body: Result<String, StringRejection>) -> Response {
    let is_query =
        |body: &String| body.len() <= MAX_QUERY_BYTES && body.bytes().all(|byte| byte.is_ascii_graphic());
    let Some(body) = body.ok().filter(is_query) else {
        return error_page(ApiError::new(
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
    redirect_to_get("/oauth2/authorize", body)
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
    PageForm(input): PageForm<ConsentForm>,
) -> Response {
    let browser = match browser_session(&aegis, &headers).await {
        Ok(browser) => browser,
        Err(response) => return *response,
    };
    let has_valid_token = browser
        .as_ref()
        .is_some_and(|browser| browser.verify_form_token(CONSENT_FORM, &input.request, &input.token));
    let step = match input.decision.as_str() {
        // The user has signed out or switched accounts since the form was rendered, so start again.
        _ if !has_valid_token => AuthorizationStage::Started,
        "agree" => AuthorizationStage::ConsentGiven,
        _ => AuthorizationStage::ConsentDenied,
    };
    continue_authorization(&aegis, &input.request, browser.as_ref(), step, &caller, true).await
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
    if let Some(hint) = &sign_out.hint
        && let Err(error) = aegis.sign_out_by_hint(hint, &caller).await
    {
        return error_page(error);
    }
    match browser {
        Some(browser) if !sign_out.hint_matches_session => confirm_sign_out_page(&browser, raw_query(&uri)),
        None if sign_out.hint.is_none()
            && request.id_token_hint.is_some()
            && sign_out.redirect_url.is_none() =>
        {
            error_page(ApiError::new(
                ErrorKind::InvalidArgument,
                "the id_token_hint is not valid, so nobody was signed out",
            ))
        }
        None if sign_out.hint.is_none() && sign_out.redirect_url.is_none() => page(
            StatusCode::OK,
            "Not signed in",
            "<p>Nobody is signed in in this browser.</p>\n",
        ),
        _ => signed_out_response(sign_out.redirect_url.as_deref(), false),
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
        && let Err(error) = aegis.sign_out_by_hint(&hint, &caller).await
    {
        return error_page(error);
    }
    redirect_to_get("/oauth2/logout", body)
}
