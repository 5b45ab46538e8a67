//! The OpenID Connect authorization endpoint and its consent page.
//!
//! An authorization request travels through the sign-in and consent pages as its unparsed query string, and
//! is evaluated again after each page.

use askama::Template;
use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, error_page, page};
use iam_app::http::realms::with_realm_parameter;
use iam_app::http::return_to::ReturnTo;
use iam_app::openid::{AuthorizationOutcome, AuthorizationRequest, AuthorizationStage, Scopes};
use iam_app::{Aegis, Browser, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::factor::ask_second_factor;
use super::prompts::SignInPage;
use super::request::{Navigation, browser_session, parse_query, raw_query, redirect_to_get};

/// The form name that the consent page's CSRF token is bound to.
const CONSENT_FORM: &str = "consent";

/// Returns the client ID of an authorization request, for display.
pub(super) fn client_name(query_string: &str) -> Option<String> {
    parse_query::<AuthorizationRequest>(query_string).map(|request| request.client_id)
}

/// Advances an authorization request and returns the next page or redirect. `browser` is the session of the
/// signed-in user, if there is one. `navigation` says whether a link or a form has led here.
pub(super) async fn continue_authorization(
    aegis: &Aegis,
    query_string: &str,
    browser: Option<&Browser>,
    stage: AuthorizationStage,
    caller: &Caller,
    navigation: Navigation,
) -> Response {
    let Some(request) = parse_query::<AuthorizationRequest>(query_string) else {
        let message = "invalid request from the application: a parameter is repeated or malformed";
        return error_page(ApiError::new(ErrorKind::InvalidArgument, message));
    };
    let outcome = match aegis.authorize(&request, browser, stage, caller).await {
        Ok(outcome) => outcome,
        Err(error) => return error_page(error),
    };

    let return_to = ReturnTo::Authorize(query_string.to_owned());
    let username_hint = request.login_hint.as_deref().unwrap_or_default();
    let ask_to_sign_in = |client: &str| {
        SignInPage::new(aegis, &return_to)
            .client_name(Some(client))
            .username(username_hint)
            .respond(StatusCode::OK)
    };
    match outcome {
        AuthorizationOutcome::Redirect(url) => navigation.redirect(&url),
        AuthorizationOutcome::Post { action, fields } => super::form_post::respond(&action, &fields),
        AuthorizationOutcome::SignIn { client } => ask_to_sign_in(&client),
        AuthorizationOutcome::Consent {
            client,
            redirect_uri,
            scopes,
        } => match browser {
            Some(browser) => consent_page(browser, query_string, &client, &redirect_uri, scopes),
            None => ask_to_sign_in(&client),
        },
        // The client requires a second factor, and the user has none yet.
        AuthorizationOutcome::SetUpFactor => {
            let Some(browser) = browser else {
                return SignInPage::new(aegis, &return_to).respond(StatusCode::OK);
            };
            match aegis.step_up(browser, caller).await {
                Ok(()) => ask_second_factor(aegis, &return_to, browser).await,
                Err(error) => error_page(error),
            }
        }
    }
}

#[derive(Template)]
#[template(path = "consent.html")]
struct ConsentPage<'a> {
    username: &'a str,
    client: &'a str,
    scopes: Scopes,
    redirect_origin: String,
    query_string: &'a str,
    token: String,
}

fn consent_page(
    browser: &Browser,
    query_string: &str,
    client: &str,
    redirect_uri: &str,
    scopes: Scopes,
) -> Response {
    // Show only `scheme://authority`, which is the part that users can judge. It ends at the third slash.
    let redirect_origin = redirect_uri.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
    let body = ConsentPage {
        username: browser.username(),
        client,
        scopes,
        redirect_origin,
        query_string,
        token: browser.form_token(CONSENT_FORM, query_string),
    };
    page(StatusCode::OK, &format!("Continue to {client}?"), &body)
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
    let browser = match browser_session(&aegis, &headers).await {
        Ok(browser) => browser,
        Err(response) => return *response,
    };
    continue_authorization(
        &aegis,
        raw_query(&uri),
        browser.as_ref(),
        AuthorizationStage::Started,
        &caller,
        Navigation::Link,
    )
    .await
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
pub(super) async fn authorize_form(aegis: Aegis, body: Result<String, StringRejection>) -> Response {
    let body = body.map(|query| match aegis.realm_name() {
        Some(realm) => with_realm_parameter(&query, realm),
        None => query,
    });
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
    let stage = if !has_valid_token {
        // The user has signed out or switched accounts since the form was rendered, so start again.
        AuthorizationStage::Started
    } else if input.decision == "agree" {
        AuthorizationStage::ConsentGiven
    } else {
        AuthorizationStage::ConsentDenied
    };
    continue_authorization(
        &aegis,
        &input.request,
        browser.as_ref(),
        stage,
        &caller,
        Navigation::Form,
    )
    .await
}
