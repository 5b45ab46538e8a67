//! The account page's requests: profile, password, second factors, keys and sessions.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_app::{
    app::{Aegis, Caller, openid::Browser},
    http::{
        pages::{PageForm, failure, notice, page, set_cookie},
        return_to::ReturnTo,
    },
};
use iam_client::wire::PasswordChange;
use iam_client::wire::people::ProfileUpdate;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::account_page::{ACCOUNT, AccountPage, form_start};
use super::link_pages::{check_repeated, password_was_set};
use super::sign_in::{self, browser};
use super::{factor_pages, passkeys};

/// A form of the account page. Each action reads only its own fields.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct AccountForm {
    /// The CSRF token.
    token: String,
    /// `profile`, `email` or `password`; `begin`, `confirm` or `remove` for two-factor authentication; `begin-passkey`,
    /// `add-passkey` or `remove-passkey`; `add-ssh-key`, `delete-ssh-key`, `revoke-api-key` or `end-session`.
    act: String,
    /// The current password.
    #[serde(default)]
    password: String,
    #[serde(default)]
    new_password: String,
    /// The new password again.
    #[serde(default)]
    repeated: String,
    #[serde(default)]
    code: String,
    /// The TOTP key that the page displayed.
    #[serde(default)]
    key: String,
    /// The passkey to remove.
    #[serde(default)]
    passkey: String,
    /// Name of the new passkey.
    #[serde(default)]
    name: String,
    /// The new passkey's `clientDataJSON`, in base64url.
    #[serde(default)]
    client_data: String,
    #[serde(default)]
    device_data: String,
    #[serde(default)]
    display_name: String,
    #[serde(default)]
    given_name: String,
    #[serde(default)]
    family_name: String,
    #[serde(default)]
    email: String,
    /// The new SSH key.
    #[serde(default)]
    public_key: String,
    /// ID of the SSH key, API key or session.
    #[serde(default)]
    id: String,
}

/// The result of a successful action.
enum Outcome {
    /// Show the account page with this confirmation message.
    Done(&'static str),
    /// Show a different page.
    Page(Response),
}

async fn overview(
    aegis: &Aegis,
    browser: &Browser,
    status: StatusCode,
    message: &str,
    failed: &str,
) -> Response {
    aegis.account(browser).await.map_or_else(failure, |account| {
        let content = AccountPage {
            aegis,
            browser,
            account: &account,
            failed,
        };
        page(status, "Your account", &content.render(message))
    })
}

/// Show account page
///
/// Shows the sign-in page first if needed.
#[utoipa::path(get, path = "/account", tag = "pages",
    responses(
        (status = 200, description = "The account page or the sign-in page", content_type = "text/html"),
    ))]
pub(super) async fn show(aegis: Aegis, headers: HeaderMap) -> Response {
    match browser(&aegis, &headers).await {
        Ok(Some(browser)) => overview(&aegis, &browser, StatusCode::OK, "", "").await,
        Ok(None) => sign_in::form(&aegis, StatusCode::OK, &ReturnTo::Account, None, "", ""),
        Err(response) => *response,
    }
}

/// Update account
///
/// Submits a form of the account page.
#[utoipa::path(post, path = "/account", tag = "pages",
    request_body(content = AccountForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 401, description = "Incorrect password or code", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn change(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(given): PageForm<AccountForm>,
) -> Response {
    let browser = match browser(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => return sign_in::form(&aegis, StatusCode::UNAUTHORIZED, &ReturnTo::Account, None, "", ""),
        Err(response) => return *response,
    };
    let outcome = if browser.made_form(ACCOUNT, "", &given.token) {
        perform(&aegis, &browser, &given, &caller).await
    } else {
        Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "the page has expired; try again",
        ))
    };
    let (status, message, failed) = match outcome {
        Ok(Outcome::Page(response)) => return response,
        Ok(Outcome::Done(text)) => (
            StatusCode::OK,
            format!("<p class=\"notice done\" role=\"status\">{text}</p>\n"),
            "",
        ),
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => {
            return failure(error);
        }
        Err(error) => (
            http_status(error.kind),
            notice(&error.to_string()),
            given.act.as_str(),
        ),
    };
    overview(&aegis, &browser, status, &message, failed).await
}

async fn perform(
    aegis: &Aegis,
    browser: &Browser,
    given: &AccountForm,
    caller: &Caller,
) -> Result<Outcome, ApiError> {
    let password = &given.password;
    let mut update = ProfileUpdate::default();
    let (result, done) = match given.act.as_str() {
        "profile" => {
            update.display_name = Some(given.display_name.clone());
            update.given_name = Some(given.given_name.clone());
            update.family_name = Some(given.family_name.clone());
            (
                aegis
                    .update_browser_profile(browser, &update, password, caller)
                    .await,
                "Your profile is saved.",
            )
        }
        "email" => {
            update.email = Some(given.email.clone());
            (
                aegis
                    .update_browser_profile(browser, &update, password, caller)
                    .await,
                "Open the link that was sent to the new address.",
            )
        }
        "password" => {
            check_repeated(&given.new_password, &given.repeated)?;
            let change = PasswordChange {
                old_password: password.clone(),
                new_password: given.new_password.clone(),
            };
            aegis.change_browser_password(browser, &change, caller).await?;
            return Ok(Outcome::Page(set_cookie(password_was_set(aegis), "")));
        }
        "add-ssh-key" => (
            aegis
                .add_browser_ssh_key(browser, &given.public_key, password, caller)
                .await,
            "The SSH key is added.",
        ),
        "delete-ssh-key" => (
            aegis.delete_browser_ssh_key(browser, &given.id, caller).await,
            "The SSH key is deleted. Existing VMs keep it.",
        ),
        "revoke-api-key" => (
            aegis.revoke_browser_api_key(browser, &given.id, caller).await,
            "The API key is revoked.",
        ),
        "end-session" => (
            aegis.end_own_session(browser, &given.id, caller).await,
            "The session has ended.",
        ),
        "remove" => (
            aegis.remove_factor(browser, password, &given.code, caller).await,
            "The authenticator app is removed.",
        ),
        "add-passkey" => (
            aegis
                .add_passkey(
                    browser,
                    &given.name,
                    &given.client_data,
                    &given.device_data,
                    caller,
                )
                .await,
            "The passkey is added.",
        ),
        "remove-passkey" => (
            aegis
                .remove_passkey(browser, password, &given.passkey, caller)
                .await,
            "The passkey is removed.",
        ),
        _ => return setup_step(aegis, browser, given, caller).await.map(Outcome::Page),
    };
    result.map(|()| Outcome::Done(done))
}

/// Handles the actions that set up a second factor, each of which responds with a separate page.
async fn setup_step(
    aegis: &Aegis,
    browser: &Browser,
    given: &AccountForm,
    caller: &Caller,
) -> Result<Response, ApiError> {
    match given.act.as_str() {
        "begin" => {
            let new = aegis.begin_factor(browser, &given.password, caller).await?;
            Ok(factor_pages::setup(&new, "", &form_start(browser), ""))
        }
        "confirm" => match aegis.confirm_factor(browser, &given.code, caller).await {
            Ok(codes) => Ok(factor_pages::recovery_codes(&codes, &ReturnTo::Account)),
            Err(error) => match aegis.pending_factor(browser, &given.key).await? {
                Some(new) => Ok(factor_pages::setup(
                    &new,
                    "",
                    &form_start(browser),
                    &error.message,
                )),
                None => Err(error),
            },
        },
        "begin-passkey" => {
            let challenge = aegis.begin_passkey(browser, &given.password, caller).await?;
            let known = aegis.passkeys(browser.principal()).await?;
            let form = passkeys::maker(browser, &browser.form_token(ACCOUNT, ""), &challenge, &known);
            let body = format!("<p>Your browser will ask for your fingerprint, face or PIN.</p>\n{form}");
            Ok(page(StatusCode::OK, "Add a passkey", &body))
        }
        _ => Err(ApiError::new(
            ErrorKind::InvalidArgument,
            "unknown action; use one of the buttons",
        )),
    }
}
