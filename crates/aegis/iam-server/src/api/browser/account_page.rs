//! The HTML of the account page.

use iam_app::http::pages::escape;
use iam_app::{Account, Aegis, Browser, now_ms};
use iam_client::wire::{SignInKind, SignInView};

use super::links::NEW_PASSWORD_FIELDS;
use super::sign_out::sign_out_form;

/// The form name that the account page's CSRF tokens are bound to.
pub(super) const ACCOUNT_FORM: &str = "account";
const CODE_FIELD: &str = "<label>Code from the app, or a recovery code\n<input class=\"code\" name=\"code\" autocomplete=\"one-time-code\" required></label>\n";
const DAY_MS: u64 = 86_400_000;

/// Returns the opening tag of a form on the account page, with its CSRF token.
pub(super) fn form_start(browser: &Browser) -> String {
    let token = browser.form_token(ACCOUNT_FORM, "");
    format!(
        "<form method=\"post\" action=\"/account\">\n<input type=\"hidden\" name=\"token\" value=\"{token}\">\n"
    )
}

fn format_age(time_ms: u64) -> String {
    match now_ms().saturating_sub(time_ms) / DAY_MS {
        0 => "today".to_owned(),
        1 => "yesterday".to_owned(),
        days => format!("{days} days ago"),
    }
}

fn text_field(label: &str, name: &str, autocomplete: &str, value: Option<&str>) -> String {
    let value = escape(value.unwrap_or_default());
    format!(
        "<label>{label}\n<input name=\"{name}\" value=\"{value}\" maxlength=\"200\" autocomplete=\"{autocomplete}\"></label>\n"
    )
}

/// A row of a list. `title` and `details` are text, `action` is HTML.
fn item(title: &str, details: &str, action: &str) -> String {
    format!(
        "<li><div>{} <span class=\"quiet\">{}</span></div>\n{action}</li>\n",
        escape(title),
        escape(details)
    )
}

fn list(items: &[String], if_empty: &str) -> String {
    match items {
        [] => format!("<p class=\"quiet\">{if_empty}</p>\n"),
        _ => format!("<ul class=\"items\">\n{}</ul>\n", items.concat()),
    }
}

pub(super) struct AccountPage<'a> {
    pub(super) aegis: &'a Aegis,
    pub(super) browser: &'a Browser,
    pub(super) account: &'a Account,
    /// The action that just failed, or an empty string. Its form is rendered expanded.
    pub(super) failed_action: &'a str,
}

impl AccountPage<'_> {
    fn form(&self, fields: &str, action: &str, button: &str) -> String {
        format!(
            "{}{fields}<p class=\"buttons\"><button name=\"act\" value=\"{action}\">{button}</button></p>\n</form>\n",
            form_start(self.browser)
        )
    }

    /// Renders a collapsed form that also asks for the current password, if the user has one.
    fn confirmed_form(&self, summary: &str, fields: &str, action: &str, button: &str) -> String {
        let password = match self.account.has_password {
            true => {
                "<label>Current password\n<input name=\"password\" type=\"password\" autocomplete=\"current-password\" required></label>\n"
            }
            false => "",
        };
        let open = if self.failed_action == action { " open" } else { "" };
        let form = self.form(&format!("{password}{fields}"), action, button);
        format!("<details{open}>\n<summary>{summary}</summary>\n{form}</details>\n")
    }

    fn row_button(&self, action: &str, id: &str, button: &str) -> String {
        format!(
            "{}<input type=\"hidden\" name=\"id\" value=\"{}\">\n<button class=\"other\" name=\"act\" value=\"{action}\">{button}</button>\n</form>\n",
            form_start(self.browser),
            escape(id),
        )
    }

    fn profile(&self) -> String {
        let user = &self.account.user;
        let unverified = if user.email_verified {
            ""
        } else {
            " (not verified)"
        };
        let details = [
            (
                "Name",
                user.display_name.clone().filter(|_| user.directory.is_some()),
            ),
            (
                "Email",
                user.email.as_ref().map(|email| format!("{email}{unverified}")),
            ),
            (
                "Groups",
                (!user.groups.is_empty()).then(|| user.groups.join(", ")),
            ),
        ];
        let details = details
            .into_iter()
            .filter_map(|(name, value)| Some(format!("<dt>{name}</dt><dd>{}</dd>\n", escape(&value?))));
        let details = format!("<dl>\n{}</dl>\n", String::from_iter(details));
        if user.directory.is_some() {
            return format!(
                "{details}<p class=\"quiet\">Your profile comes from your organisation's directory.</p>\n"
            );
        }
        let names = format!(
            "{}<div class=\"columns\">\n{}{}</div>\n",
            text_field(
                "Display name",
                "display_name",
                "name",
                user.display_name.as_deref()
            ),
            text_field(
                "Given name",
                "given_name",
                "given-name",
                user.given_name.as_deref()
            ),
            text_field(
                "Family name",
                "family_name",
                "family-name",
                user.family_name.as_deref()
            ),
        );
        let email = if self.aegis.sends_email() {
            let field = "<label>New email address\n<input name=\"email\" type=\"email\" autocomplete=\"email\" required></label>\n";
            self.confirmed_form("Change email address", field, "email", "Send confirmation link")
        } else {
            "<p class=\"quiet\">An administrator can change your email address.</p>\n".to_owned()
        };
        format!("{details}{}{email}", self.form(&names, "profile", "Save"))
    }

    fn password(&self) -> String {
        match (&self.account.user.directory, self.account.has_password) {
            (Some(_), _) => {
                "<p class=\"quiet\">Change your password in your organisation's directory.</p>\n".to_owned()
            }
            (None, false) => "<p class=\"quiet\">You sign in without a password.</p>\n".to_owned(),
            (None, true) => format!(
                "<p class=\"quiet\">A new password ends all of your sessions and API keys.</p>\n{}",
                self.confirmed_form(
                    "Change password",
                    NEW_PASSWORD_FIELDS,
                    "password",
                    "Change password"
                ),
            ),
        }
    }

    fn factor(&self) -> String {
        if !self.account.has_factor {
            let form = self.confirmed_form("Set up an authenticator app", "", "begin", "Set up");
            return format!(
                "<p>Two-factor authentication is off. Turn it on to protect your account if your password is stolen.</p>\n{form}"
            );
        }
        let summary = match self.aegis.requires_mfa(self.browser.principal()) {
            true => "Remove the app; your next sign-in will require a passkey or a new app",
            false => "Turn off two-factor authentication",
        };
        let form = self.confirmed_form(summary, CODE_FIELD, "remove", "Turn off");
        format!(
            "<p>Two-factor authentication is on. Each sign-in requires a code from your authenticator app.</p>\n{form}"
        )
    }

    fn passkeys(&self) -> String {
        let mut items = Vec::new();
        let mut choices = String::new();
        for passkey in &self.account.passkeys {
            let used = passkey.used_ms.map_or_else(
                || "never used".to_owned(),
                |at| format!("used {}", format_age(at)),
            );
            items.push(item(
                &passkey.name,
                &format!("added {}, {used}", format_age(passkey.created_ms)),
                "",
            ));
            let handle = &passkey.handle;
            let name = escape(&passkey.name);
            choices += &format!(
                "<label><input type=\"radio\" name=\"passkey\" value=\"{handle}\" required>{name}</label>\n"
            );
        }
        let mut html = list(
            &items,
            "A passkey lets you sign in with your fingerprint, face or PIN instead of a password.",
        );
        html += &match self.aegis.passkey_host() {
            Some(_) => self.confirmed_form("Add a passkey", "", "begin-passkey", "Continue"),
            None => "<p class=\"quiet\">Passkeys require a host name, and this cluster is reached by its IP address.</p>\n".to_owned(),
        };
        if !items.is_empty() {
            html += &self.confirmed_form("Remove a passkey", &choices, "remove-passkey", "Remove passkey");
        }
        html
    }

    fn ssh_keys(&self) -> String {
        let keys = self.account.ssh_keys.iter().map(|key| {
            let title = if key.comment.is_empty() {
                "SSH key"
            } else {
                &key.comment
            };
            let details = format!("{}, added {}", key.fingerprint, format_age(key.created_ms));
            item(
                title,
                &details,
                &self.row_button("delete-ssh-key", &key.id, "Delete"),
            )
        });
        let field = "<label>Public key\n<textarea name=\"public_key\" rows=\"3\" spellcheck=\"false\" placeholder=\"ssh-ed25519 AAAA...\" required></textarea></label>\n";
        list(
            &Vec::from_iter(keys),
            "Keys that you add here are installed in the VMs that you create.",
        ) + &self.confirmed_form("Add an SSH key", field, "add-ssh-key", "Add key")
    }

    fn api_keys(&self) -> String {
        let keys = self.account.api_keys.iter().map(|key| {
            let days = (key.expires_s * 1000).saturating_sub(now_ms()).div_ceil(DAY_MS);
            let details = format!("created {}, expires within {days} d", format_age(key.created_ms));
            item(
                key.name.as_str(),
                &details,
                &self.row_button("revoke-api-key", &key.id.to_string(), "Revoke"),
            )
        });
        list(
            &Vec::from_iter(keys),
            "You have none. <code>hearth iam key create</code> creates one.",
        )
    }

    fn session(&self, session: &SignInView) -> String {
        let is_current = session.id == self.account.current_session;
        let title = match session.kind {
            SignInKind::Browser if is_current => "This browser",
            SignInKind::Browser => "Browser",
            SignInKind::Cluster => "Command line",
            SignInKind::Program => &session.program,
        };
        let source = session
            .address
            .as_ref()
            .map(|address| format!(" from {address}"))
            .unwrap_or_default();
        let button = if is_current {
            String::new()
        } else {
            self.row_button("end-session", &session.id, "End")
        };
        item(
            title,
            &format!("signed in {}{source}", format_age(session.began_ms)),
            &button,
        )
    }

    /// The page's body, with `message` (HTML) above the sections.
    pub(super) fn render(&self, message: &str) -> String {
        let sessions: Vec<_> = self
            .account
            .sessions
            .iter()
            .rev()
            .map(|session| self.session(session))
            .collect();
        let sections = [
            ("profile", "Profile", self.profile()),
            ("password", "Password", self.password()),
            ("two-factor", "Two-factor authentication", self.factor()),
            ("passkeys", "Passkeys", self.passkeys()),
            ("ssh-keys", "SSH keys", self.ssh_keys()),
            ("api-keys", "API keys", self.api_keys()),
            ("sessions", "Sessions", list(&sessions, "")),
        ];
        let links: String = sections
            .iter()
            .map(|(id, title, _)| format!("<a href=\"#{id}\">{title}</a>\n"))
            .collect();
        let sections: String = sections
            .iter()
            .map(|(id, title, html)| format!("<section id=\"{id}\">\n<h2>{title}</h2>\n{html}</section>\n"))
            .collect();
        let console = if self.aegis.settings().console_url.is_some() {
            " <a href=\"/console/\">Open the console</a>"
        } else {
            ""
        };
        format!(
            "<div class=\"signed-in\"><p>You are signed in as <strong>{}</strong>.{console}</p>\n\
             <button class=\"other\" form=\"sign-out\">Sign out</button></div>\n\
             {message}<div class=\"account\">\n<nav aria-label=\"Sections\">\n{links}</nav>\n<div>\n{sections}</div>\n</div>\n{}",
            escape(&self.account.user.username),
            sign_out_form(self.browser, "", ""),
        )
    }
}
