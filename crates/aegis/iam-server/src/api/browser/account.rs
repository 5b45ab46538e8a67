//! The account page's requests: profile, password, second factors, keys and sessions.
//!
//! A [`Browser`] is a signed-in browser session. All forms of the page post to one handler, and name their
//! action in the field `act`.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_app::http::pages::{Notice, PageForm, error_page, page, set_cookie};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Browser, Caller};
use iam_client::wire::PasswordChange;
use iam_client::wire::people::ProfileUpdate;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::account_page::{ACCOUNT_FORM, AccountPage, NO_BOUND_CONTENT};
use super::factor::{SetupPage, recovery_codes_page};
use super::links::{check_passwords_match, password_set_page};
use super::passkeys::registration_page;
use super::prompts::SignInPage;
use super::request::browser_session;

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
    // The authenticator's data for the new passkey, which `passkeys.js` fills in.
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
    Confirmation(&'static str),
    /// Show a different page.
    Page(Response),
}

/// Renders the account page with `notice` at its top. The form of `failed_action` is shown expanded.
async fn render_account_page(
    aegis: &Aegis,
    browser: &Browser,
    status: StatusCode,
    notice: Notice,
    failed_action: Option<&str>,
) -> Response {
    match aegis.account(browser).await {
        Ok(account) => {
            let body = AccountPage::new(aegis, browser, &account, notice, failed_action);
            page(status, "Your account", &body)
        }
        Err(error) => error_page(error),
    }
}

/// Show account page
///
/// Shows the sign-in page first if needed.
#[utoipa::path(get, path = "/account", tag = "pages",
    responses(
        (status = 200, description = "The account page or the sign-in page", content_type = "text/html"),
    ))]
pub(super) async fn show(aegis: Aegis, headers: HeaderMap) -> Response {
    match browser_session(&aegis, &headers).await {
        Ok(Some(browser)) => {
            let failed_action = None;
            render_account_page(&aegis, &browser, StatusCode::OK, Notice::NONE, failed_action).await
        }
        Ok(None) => SignInPage::new(&aegis, &ReturnTo::Account).respond(StatusCode::OK),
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
    PageForm(input): PageForm<AccountForm>,
) -> Response {
    let browser = match browser_session(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => {
            return SignInPage::new(&aegis, &ReturnTo::Account).respond(StatusCode::UNAUTHORIZED);
        }
        Err(response) => return *response,
    };

    let outcome = if browser.verify_form_token(ACCOUNT_FORM, NO_BOUND_CONTENT, &input.token) {
        perform_action(&aegis, &browser, &input, &caller).await
    } else {
        Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "the page has expired; try again",
        ))
    };

    match outcome {
        Ok(Outcome::Page(response)) => response,
        Ok(Outcome::Confirmation(text)) => {
            let failed_action = None;
            render_account_page(
                &aegis,
                &browser,
                StatusCode::OK,
                Notice::success(text),
                failed_action,
            )
            .await
        }
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        // The user may be able to correct any other error, so show the form again.
        Err(error) => {
            let status = http_status(error.kind);
            let notice = Notice::failure(&error);
            render_account_page(&aegis, &browser, status, notice, Some(&input.act)).await
        }
    }
}

async fn perform_action(
    aegis: &Aegis,
    browser: &Browser,
    input: &AccountForm,
    caller: &Caller,
) -> Result<Outcome, ApiError> {
    let password = &input.password;
    let confirmation = match input.act.as_str() {
        "profile" => {
            let mut update = ProfileUpdate::default();
            update.display_name = Some(input.display_name.clone());
            update.given_name = Some(input.given_name.clone());
            update.family_name = Some(input.family_name.clone());
            aegis
                .update_browser_profile(browser, &update, password, caller)
                .await?;
            "Your profile is saved."
        }
        "email" => {
            let mut update = ProfileUpdate::default();
            update.email = Some(input.email.clone());
            aegis
                .update_browser_profile(browser, &update, password, caller)
                .await?;
            "Open the link that was sent to the new address."
        }
        "password" => {
            check_passwords_match(&input.new_password, &input.repeated)?;
            let change = PasswordChange {
                old_password: password.clone(),
                new_password: input.new_password.clone(),
            };
            aegis.change_browser_password(browser, &change, caller).await?;
            // The change has ended the session. An empty value deletes its cookie.
            let response = set_cookie(password_set_page(aegis), "");
            return Ok(Outcome::Page(response));
        }
        "add-ssh-key" => {
            aegis
                .add_browser_ssh_key(browser, &input.public_key, password, caller)
                .await?;
            "The SSH key is added."
        }
        "delete-ssh-key" => {
            aegis.delete_browser_ssh_key(browser, &input.id, caller).await?;
            "The SSH key is deleted. Existing VMs keep it."
        }
        "revoke-api-key" => {
            aegis.revoke_browser_api_key(browser, &input.id, caller).await?;
            "The API key is revoked."
        }
        "end-session" => {
            aegis.end_own_session(browser, &input.id, caller).await?;
            "The session has ended."
        }
        // `begin`, `confirm` and `remove` are the actions for an authenticator app (TOTP).
        "begin" => {
            let factor = aegis.begin_factor(browser, password, caller).await?;
            let setup_page = SetupPage::new(&factor, csrf_token(browser)).show();
            return Ok(Outcome::Page(setup_page));
        }
        "confirm" => {
            let next_page = confirm_authenticator_app(aegis, browser, input, caller).await?;
            return Ok(Outcome::Page(next_page));
        }
        "remove" => {
            aegis
                .remove_factor(browser, password, &input.code, caller)
                .await?;
            "The authenticator app is removed."
        }
        "begin-passkey" => {
            let challenge = aegis.begin_passkey(browser, password, caller).await?;
            let existing_passkeys = aegis.passkeys(browser.principal()).await?;
            let next_page = registration_page(browser, &csrf_token(browser), &challenge, &existing_passkeys);
            return Ok(Outcome::Page(next_page));
        }
        "add-passkey" => {
            aegis
                .add_passkey(
                    browser,
                    &input.name,
                    &input.client_data,
                    &input.device_data,
                    caller,
                )
                .await?;
            "The passkey is added."
        }
        "remove-passkey" => {
            aegis
                .remove_passkey(browser, password, &input.passkey, caller)
                .await?;
            "The passkey is removed."
        }
        _ => {
            return Err(ApiError::new(
                ErrorKind::InvalidArgument,
                "unknown action; use one of the buttons",
            ));
        }
    };
    Ok(Outcome::Confirmation(confirmation))
}

/// Returns the CSRF token for a form that posts to [`change`].
fn csrf_token(browser: &Browser) -> String {
    browser.form_token(ACCOUNT_FORM, NO_BOUND_CONTENT)
}

/// Checks the first code of a new authenticator app, and returns the next page: the recovery codes on
/// success, or the setup page for another try.
async fn confirm_authenticator_app(
    aegis: &Aegis,
    browser: &Browser,
    input: &AccountForm,
    caller: &Caller,
) -> Result<Response, ApiError> {
    let error = match aegis.confirm_factor(browser, &input.code, caller).await {
        Ok(recovery_codes) => return Ok(recovery_codes_page(&recovery_codes, &ReturnTo::Account)),
        Err(error) => error,
    };
    // The form carries the TOTP key that was displayed. If the setup of that key is still unfinished, the
    // user can try another code.
    match aegis.pending_factor(browser, &input.key).await? {
        Some(factor) => Ok(SetupPage::new(&factor, csrf_token(browser)).reject(&error.message)),
        None => Err(error),
    }
}
