//! The data and helper functions of the account page's template.

use askama::Template;
use iam_app::http::pages::Notice;
use iam_app::{Account, Aegis, Browser, now_ms};
use iam_client::wire::{SignInKind, SignInView};

use super::sign_out::SIGN_OUT_FORM;

/// The form name that the account page's CSRF tokens are bound to.
pub(super) const ACCOUNT_FORM: &str = "account";
/// A CSRF token is bound to a form name and, optionally, to the form's content. The forms of the account page
/// share one token, which is bound to no content.
pub(super) const NO_BOUND_CONTENT: &str = "";
const DAY_MS: u64 = 86_400_000;

#[derive(Template)]
#[template(path = "account.html")]
pub(super) struct AccountPage<'a> {
    account: &'a Account,
    notice: Notice,
    /// The action that has just failed. Its form is rendered expanded.
    failed_action: Option<&'a str>,
    token: String,
    sign_out_token: String,
    has_console: bool,
    sends_email: bool,
    supports_passkeys: bool,
    requires_mfa: bool,
}

impl<'a> AccountPage<'a> {
    pub(super) fn new(
        aegis: &Aegis,
        browser: &Browser,
        account: &'a Account,
        notice: Notice,
        failed_action: Option<&'a str>,
    ) -> Self {
        Self {
            account,
            notice,
            failed_action,
            token: browser.form_token(ACCOUNT_FORM, NO_BOUND_CONTENT),
            sign_out_token: browser.form_token(SIGN_OUT_FORM, NO_BOUND_CONTENT),
            has_console: aegis.settings().console_url.is_some(),
            sends_email: aegis.sends_email(),
            supports_passkeys: aegis.passkey_host().is_some(),
            requires_mfa: aegis.requires_mfa(browser.principal()),
        }
    }

    fn has_failed(&self, action: &str) -> bool {
        self.failed_action == Some(action)
    }

    /// Returns the label of the form that removes the authenticator app.
    fn remove_factor_summary(&self) -> &'static str {
        if self.requires_mfa {
            "Remove the app; your next sign-in will require a passkey or a new app"
        } else {
            "Turn off two-factor authentication"
        }
    }

    fn session_title<'s>(&self, session: &'s SignInView) -> &'s str {
        match session.kind {
            SignInKind::Browser if session.id == self.account.current_session => "This browser",
            SignInKind::Browser => "Browser",
            SignInKind::Cluster => "Command line",
            SignInKind::Program => &session.program,
        }
    }
}

fn days_until(time_s: u64) -> u64 {
    (time_s * 1000).saturating_sub(now_ms()).div_ceil(DAY_MS)
}

fn format_age(time_ms: u64) -> String {
    match now_ms().saturating_sub(time_ms) / DAY_MS {
        0 => "today".to_owned(),
        1 => "yesterday".to_owned(),
        days => format!("{days} days ago"),
    }
}
