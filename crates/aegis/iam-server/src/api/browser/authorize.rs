//! The OpenID Connect authorization endpoint and its consent page.

use askama::Template;
use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, error_page, page};
use iam_app::http::return_to::ReturnTo;
use iam_app::openid::{AuthorizationOutcome, AuthorizationRequest, AuthorizationStage, Scopes};
use iam_app::{Aegis, Browser, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::factor::ask_second_factor;
use super::prompts::SignInPage;
use super::request::{Navigation, browser_session, parse_query, raw_query, redirect_to_get};

const CONSENT_FORM: &str = "consent";

/// Returns the client ID of an authorization request, for display.
pub(super) fn client_name(query_string: &str) -> Option<String> {
    parse_query::<AuthorizationRequest>(query_string).map(|request| request.client_id)
}

/// Advances an authorization request and returns the next page or redirect.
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
    let next = match aegis.authorize(&request, browser, stage, caller).await {
        Ok(next) => next,
        Err(error) => return error_page(error),
    };
    match (next, browser) {
        (AuthorizationOutcome::Redirect(url), _) => navigation.redirect(&url),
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
        (AuthorizationOutcome::SetUpFactor, None) => {
            SignInPage::new(aegis, &ReturnTo::Authorize(query_string.to_owned())).respond(StatusCode::OK)
        }
        (AuthorizationOutcome::Consent { client, .. } | AuthorizationOutcome::SignIn { client }, _) => {
            let return_to = ReturnTo::Authorize(query_string.to_owned());
            let username = request.login_hint.as_deref().unwrap_or_default();
            SignInPage::new(aegis, &return_to)
                .client_name(Some(&client))
                .username(username)
                .respond(StatusCode::OK)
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
    // Show only the URI's scheme and authority, which is the part that users can judge.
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
    match browser_session(&aegis, &headers).await {
        Ok(browser) => {
            let query = raw_query(&uri);
            continue_authorization(
                &aegis,
                query,
                browser.as_ref(),
                AuthorizationStage::Started,
                &caller,
                Navigation::Link,
            )
            .await
        }
        Err(response) => *response,
    }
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
    let stage = match input.decision.as_str() {
        // The user has signed out or switched accounts since the form was rendered, so start again.
        _ if !has_valid_token => AuthorizationStage::Started,
        "agree" => AuthorizationStage::ConsentGiven,
        _ => AuthorizationStage::ConsentDenied,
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
