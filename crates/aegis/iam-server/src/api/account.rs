//! The page on which people turn their second factor on and off, and add and remove passkeys.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_api::Path;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_client::OpContext;
use qrcodegen::{QrCode, QrCodeEcc};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::extract::Caller;
use super::pages::{PageForm, escape, failure, notice, page};
use super::passkeys;
use super::sign_in::{self, Then, browser};
use crate::app::openid::Browser;
use crate::app::{Aegis, NewFactor, Passkey, now_ms};

const ACCOUNT: &str = "account";
const PASSWORD: &str = "<label>Password\n<input name=\"password\" type=\"password\" \
                        autocomplete=\"current-password\" required></label>\n";
const CODE: &str =
    "<label>Code\n<input class=\"code\" name=\"code\" autocomplete=\"one-time-code\" required></label>\n";

/// The CSRF token.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct AccountForm {
    token: String,
    /// `begin`, `confirm` or `remove` for two-factor authentication; `begin-passkey`, `add-passkey` or
    /// `remove-passkey`.
    act: String,
    #[serde(default)]
    password: String,
    #[serde(default)]
    code: String,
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
}

fn form(browser: &Browser, fields: &str, act: &str, button: &str) -> String {
    format!(
        "<form method=\"post\" action=\"/account\">\n<input type=\"hidden\" name=\"token\" value=\"{}\">\n{fields}\
         <p class=\"buttons\"><button name=\"act\" value=\"{act}\">{button}</button></p>\n</form>\n",
        browser.form_token(ACCOUNT, "")
    )
}

async fn overview(aegis: &Aegis, browser: &Browser, status: StatusCode, problem: &str) -> Response {
    let has_factor = match aegis.has_factor(browser.principal()).await {
        Ok(has) => has,
        Err(error) => return failure(error),
    };
    let (text, form) = if has_factor {
        let fields = format!("{PASSWORD}{CODE}");
        let text =
            "Two-factor authentication is on. Each sign-in requires a code from your authenticator app.";
        (text, form(browser, &fields, "remove", "Turn off"))
    } else {
        let text = "Two-factor authentication is off. Turn it on to protect your account if your password is stolen.";
        (text, form(browser, PASSWORD, "begin", "Set up"))
    };
    let known = match aegis.passkeys(browser.principal()).await {
        Ok(known) => known,
        Err(error) => return failure(error),
    };
    let name = escape(browser.name().as_str());
    let body = format!(
        "<p>You are signed in as <strong>{name}</strong>.</p>\n{}<h2>Two-factor authentication</h2>\n<p>{text}</p>\n{form}{}",
        notice(problem),
        passkeys_part(aegis, browser, &known),
    );
    page(status, "Your account", &body)
}

fn days_ago(time_ms: u64) -> String {
    match now_ms().saturating_sub(time_ms) / 86_400_000 {
        0 => "today".to_owned(),
        1 => "yesterday".to_owned(),
        days => format!("{days} days ago"),
    }
}

fn passkeys_part(aegis: &Aegis, browser: &Browser, known: &[Passkey]) -> String {
    let add = if aegis.passkey_host().is_some() {
        form(browser, PASSWORD, "begin-passkey", "Add a passkey")
    } else {
        "<p class=\"quiet\">Passkeys require a host name, and this cluster is reached by its IP \
         address.</p>\n"
            .to_owned()
    };
    let rows = known.iter().map(|one| {
        let used = one.used_ms.map_or_else(|| "never used".to_owned(), |at| format!("used {}", days_ago(at)));
        format!(
            "<label><input type=\"radio\" name=\"passkey\" value=\"{}\" required>{} <span class=\"quiet\">added \
             {}, {used}</span></label>\n",
            one.handle,
            escape(&one.name),
            days_ago(one.created_ms),
        )
    });
    let list = if known.is_empty() {
        "<p>A passkey lets you sign in with your fingerprint, face or PIN instead of a password.</p>\n"
            .to_owned()
    } else {
        let fields = rows.chain([PASSWORD.to_owned()]).collect::<String>();
        form(browser, &fields, "remove-passkey", "Remove passkey")
    };
    format!("<h2>Passkeys</h2>\n{list}{add}")
}

/// The address as a picture. `None` when it is too long for one.
fn picture(address: &str) -> Option<String> {
    let code = QrCode::encode_text(address, QrCodeEcc::Medium).ok()?;
    let size = code.size();
    let dark = (0..size)
        .flat_map(|y| (0..size).map(move |x| (x, y)))
        .filter(|(x, y)| code.get_module(*x, *y));
    let path: String = dark.map(|(x, y)| format!("M{x} {y}h1v1h-1z")).collect();
    let width = size + 8;
    Some(format!(
        "<svg class=\"qr\" viewBox=\"-4 -4 {width} {width}\" role=\"img\" aria-label=\"The key as a QR code\">\
         <path d=\"{path}\"/></svg>\n"
    ))
}

fn begun(browser: &Browser, new: &NewFactor) -> Response {
    let body = format!(
        "<p>Scan the QR code with your authenticator app, or enter the key. Then enter the code from the app.</p>\n{}\
         <p class=\"quiet\"><code>{}</code></p>\n{}",
        picture(&new.address).unwrap_or_default(),
        escape(&new.key),
        form(browser, CODE, "confirm", "Turn on"),
    );
    page(StatusCode::OK, "Set up two-factor authentication", &body)
}

fn confirmed(codes: &[String]) -> Response {
    let items: String = codes
        .iter()
        .map(|code| format!("<li><code>{}</code></li>\n", escape(code)))
        .collect();
    let body = format!(
        "<p>Each sign-in now requires a code. Store these recovery codes in a safe place, not on your phone. Each \
         can be used once instead of a code. They are not shown again.</p>\n<ul>\n{items}</ul>\n"
    );
    page(StatusCode::OK, "Two-factor authentication is on", &body)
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
        Ok(Some(browser)) => overview(&aegis, &browser, StatusCode::OK, "").await,
        Ok(None) => sign_in::form(&aegis, StatusCode::OK, &Then::Account, None, "", ""),
        Err(response) => *response,
    }
}

/// Update account
///
/// Turns two-factor authentication on or off, or adds or removes a passkey.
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
        Ok(None) => return sign_in::form(&aegis, StatusCode::UNAUTHORIZED, &Then::Account, None, "", ""),
        Err(response) => return *response,
    };
    if !browser.made_form(ACCOUNT, "", &given.token) {
        return overview(
            &aegis,
            &browser,
            StatusCode::FORBIDDEN,
            "the page has expired; try again",
        )
        .await;
    }
    let done = match given.act.as_str() {
        "begin" => {
            let new = aegis.begin_factor(&browser, &given.password, caller.origin).await;
            new.map(|new| begun(&browser, &new))
        }
        "confirm" => {
            let codes = aegis.confirm_factor(&browser, &given.code, &caller).await;
            codes.map(|codes| confirmed(&codes))
        }
        "remove" => {
            let removed = aegis
                .remove_factor(&browser, &given.password, &given.code, &caller)
                .await;
            after(removed, &aegis, &browser).await
        }
        "begin-passkey" => {
            let begun = aegis
                .begin_passkey(&browser, &given.password, caller.origin)
                .await;
            match (begun, aegis.passkeys(browser.principal()).await) {
                (Ok(challenge), Ok(known)) => {
                    let form =
                        passkeys::maker(&browser, &browser.form_token(ACCOUNT, ""), &challenge, &known);
                    let text = "<p>Your browser will ask for your fingerprint, face or PIN.</p>\n";
                    Ok(page(StatusCode::OK, "Add a passkey", &format!("{text}{form}")))
                }
                (Err(error), _) | (_, Err(error)) => Err(error),
            }
        }
        "add-passkey" => {
            let (client, device) = (&given.client_data, &given.device_data);
            let added = aegis
                .add_passkey(&browser, &given.name, client, device, &caller)
                .await;
            after(added, &aegis, &browser).await
        }
        "remove-passkey" => {
            let removed = aegis
                .remove_passkey(&browser, &given.password, &given.passkey, &caller)
                .await;
            after(removed, &aegis, &browser).await
        }
        _ => Err(ApiError::new(
            ErrorKind::InvalidArgument,
            "unknown action; use one of the buttons",
        )),
    };
    match done {
        Ok(response) => response,
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => failure(error),
        Err(error) => overview(&aegis, &browser, http_status(error.kind), &error.to_string()).await,
    }
}

/// The page again, once something was done.
async fn after(done: Result<(), ApiError>, aegis: &Aegis, browser: &Browser) -> Result<Response, ApiError> {
    done?;
    Ok(overview(aegis, browser, StatusCode::OK, "").await)
}

/// Reset two-factor authentication
///
/// Removes the user's TOTP key, recovery codes and passkeys. The password is unchanged.
#[utoipa::path(delete, path = "/v1/users/{user}/factor", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Reset")))]
pub(super) async fn reset(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
) -> Result<StatusCode, ApiError> {
    aegis.reset_factor(&context, &user).await?;
    Ok(StatusCode::NO_CONTENT)
}
