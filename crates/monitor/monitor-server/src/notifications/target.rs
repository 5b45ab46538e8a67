//! A stored notification target, which is a destination of alerts, and the validation of its settings.

use std::collections::BTreeSet;

use hearth_mail::SmtpServer;
use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use monitor_client::notifications::{
    NotificationEndpoint, NotificationKind, NotificationSettings, NotificationTarget,
};
use monitor_core::Severity;
use monitor_core::alerts::Alert;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::template::Template;
use super::{invalid, validate_check_name};

const MAX_RECIPIENTS: usize = 20;
const MAX_SECRET_BYTES: usize = 2048;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Target {
    /// Distinguishes this target from an earlier one with the same name.
    pub(super) id: String,
    /// When the target was created or last enabled. Earlier events are not sent to it.
    pub(super) since_ms: u64,
    pub(super) kind: NotificationKind,
    pub(super) enabled: bool,
    /// The URL and its credentials. Every kind of target except mail has an endpoint.
    pub(super) endpoint: Option<NotificationEndpoint>,
    /// The server of a mail target.
    pub(super) smtp: Option<SmtpServer>,
    /// The recipients of a mail target.
    pub(super) to: Vec<String>,
    /// Replaces the JSON body of a webhook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) template: Option<Template>,
    min_severity: Severity,
    /// The health checks whose alerts the target receives. Empty means all checks.
    checks: BTreeSet<String>,
    exclude_checks: BTreeSet<String>,
}

impl Target {
    pub(super) fn new(kind: NotificationKind, settings: &NotificationSettings) -> Result<Self, ApiError> {
        let empty = Self {
            id: uuid::Uuid::now_v7().to_string(),
            since_ms: now_ms(),
            kind,
            enabled: true,
            endpoint: None,
            smtp: None,
            to: Vec::new(),
            template: None,
            min_severity: Severity::Warning,
            checks: BTreeSet::new(),
            exclude_checks: BTreeSet::new(),
        };
        empty.with_update(settings.clone())
    }

    /// Applies an update and validates the result. A server is always replaced together with its secret, so
    /// that a stored secret cannot be redirected to another host.
    pub(super) fn with_update(self, update: NotificationSettings) -> Result<Self, ApiError> {
        let included = update.checks.iter().flatten();
        let excluded = update.exclude_checks.iter().flatten();
        for check in included.chain(excluded) {
            validate_check_name(check)?;
        }
        if let Some(endpoint) = &update.endpoint {
            check_endpoint(endpoint)?;
        }

        // A disabled target may be enabled by this update, and must not receive the events that it missed.
        let since_ms = if self.enabled { self.since_ms } else { now_ms() };
        let target = Self {
            since_ms,
            enabled: update.enabled.unwrap_or(self.enabled),
            endpoint: update.endpoint.or(self.endpoint),
            smtp: match &update.smtp {
                Some(settings) => Some(SmtpServer::new(settings)?),
                None => self.smtp,
            },
            to: update.to.unwrap_or(self.to),
            template: Template::updated(self.template, update.body_template, update.content_type)?,
            min_severity: update.min_severity.unwrap_or(self.min_severity),
            checks: update.checks.map_or(self.checks, BTreeSet::from_iter),
            exclude_checks: update
                .exclude_checks
                .map_or(self.exclude_checks, BTreeSet::from_iter),
            ..self
        };
        target.validate()?;
        Ok(target)
    }

    fn validate(&self) -> Result<(), ApiError> {
        let is_mail = self.kind == NotificationKind::Mail;
        let fits_kind = if is_mail {
            self.smtp.is_some() && !self.to.is_empty() && self.endpoint.is_none()
        } else {
            self.smtp.is_none() && self.to.is_empty() && self.endpoint.is_some()
        };
        if !fits_kind {
            let requirements = if is_mail {
                "an SMTP server and recipients, and takes no URL"
            } else {
                "a URL, and takes no SMTP server or recipients"
            };
            return Err(invalid(format!(
                "a target of the kind `{}` needs {requirements}",
                self.kind.as_str()
            )));
        }
        if self.template.is_some() && self.kind != NotificationKind::Webhook {
            return Err(invalid(
                "only a target of the kind `webhook` takes a body template",
            ));
        }
        if self.to.len() > MAX_RECIPIENTS {
            return Err(
                invalid(format!("a target can have at most {MAX_RECIPIENTS} recipients"))
                    .hint("use a mailing list"),
            );
        }
        if let Some(address) = self.to.iter().find(|address| !hearth_mail::is_address(address)) {
            return Err(invalid(format!("`{address:.80}` is not an email address"))
                .hint("use the form name@example.org"));
        }
        if let Some(check) = self.checks.intersection(&self.exclude_checks).next() {
            return Err(
                invalid(format!("the check `{check}` is both included and excluded"))
                    .hint("remove it from one list"),
            );
        }
        let is_filtered = self.min_severity != Severity::Warning
            || !self.checks.is_empty()
            || !self.exclude_checks.is_empty();
        if self.kind == NotificationKind::Heartbeat && is_filtered {
            return Err(invalid(
                "a heartbeat carries no alerts, so it takes no severity or checks",
            ));
        }
        Ok(())
    }

    /// Returns the recipients of mail, each once.
    pub(super) fn recipients(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let distinct = self.to.iter().filter(|address| seen.insert(*address));
        distinct.cloned().collect()
    }

    /// Whether the alert passes the target's severity and check filters.
    pub(super) fn accepts(&self, alert: &Alert) -> bool {
        // `Critical` orders before `Warning`, so `<=` means "at least as severe".
        alert.severity <= self.min_severity
            && (self.checks.is_empty() || self.checks.contains(&alert.check))
            && !self.exclude_checks.contains(&alert.check)
    }

    /// Converts the target to its API representation, without secrets or delivery status.
    pub(super) fn into_view(self, name: &str) -> NotificationTarget {
        let mut view = NotificationTarget::default();
        // Only origins are shown, because the rest of a URL may be secret.
        let origin = |url: &str| Url::parse(url).ok().map(|url| url.origin().ascii_serialization());
        let endpoint = self.endpoint.as_ref();
        view.destination = endpoint
            .and_then(|endpoint| origin(&endpoint.url))
            .unwrap_or_else(|| self.to.join(", "));
        view.proxy = endpoint.and_then(|endpoint| origin(endpoint.proxy.as_deref()?));
        if let Some(template) = self.template {
            view.body_template = Some(template.body);
            view.content_type = Some(template.content_type);
        }
        view.name = name.to_owned();
        view.kind = self.kind;
        view.enabled = self.enabled;
        view.smtp = self.smtp.map(SmtpServer::into_view);
        view.to = self.to;
        if self.kind != NotificationKind::Heartbeat {
            view.min_severity = Some(self.min_severity);
        }
        view.checks = Vec::from_iter(self.checks);
        view.exclude_checks = Vec::from_iter(self.exclude_checks);
        view
    }
}

const ENCODING_HINT: &str = "percent-encode `/`, `?` and `#` in a password";

/// Parses a URL that is a secret, so the error does not quote it.
fn parse_url(what: &str, text: &str) -> Result<Url, ApiError> {
    let invalid_url = || {
        invalid(format!(
            "{what} must start with https:// or http://, and have no spaces and at most {MAX_SECRET_BYTES} bytes"
        ))
    };
    if text.len() > MAX_SECRET_BYTES || text.contains(char::is_whitespace) {
        return Err(invalid_url());
    }
    let url = Url::parse(text).map_err(|_| {
        if text.contains('@') {
            invalid_url().hint(ENCODING_HINT)
        } else {
            invalid_url()
        }
    })?;
    if !["http", "https"].contains(&url.scheme()) {
        return Err(invalid_url());
    }
    Ok(url)
}

fn check_endpoint(endpoint: &NotificationEndpoint) -> Result<(), ApiError> {
    let url = parse_url("the URL", &endpoint.url)?;
    let mut uses_tls = url.scheme() == "https";
    if let Some(proxy) = &endpoint.proxy {
        let proxy = parse_url("the proxy's URL", proxy)?;
        if proxy.path() != "/" || proxy.query().is_some() || proxy.fragment().is_some() {
            return Err(invalid("the proxy's URL must end after its host and port").hint(ENCODING_HINT));
        }
        uses_tls |= proxy.scheme() == "https";
    }

    if let Some(token) = &endpoint.token {
        let has_valid_length = (1..=MAX_SECRET_BYTES).contains(&token.len());
        if !has_valid_length || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid(format!(
                "the token must be 1 to {MAX_SECRET_BYTES} ASCII characters without spaces"
            )));
        }
        if url.password().is_some() || !url.username().is_empty() {
            return Err(invalid("give either a token or credentials in the URL"));
        }
    }
    if endpoint.ca.is_some() && !uses_tls {
        return Err(invalid("a CA certificate needs an https:// URL"));
    }
    if let Some(ca) = &endpoint.ca {
        hearth_mail::parse_ca(ca)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(fields: Value) -> NotificationSettings {
        serde_json::from_value(fields).unwrap()
    }

    /// Creates a target from `initial`, which contains the secret `hunter2`. The secret must survive an
    /// unrelated update, must not appear in the API's view, and must be dropped when the server changes.
    fn assert_secret_is_confined(kind: NotificationKind, initial: Value, other_server: Value) {
        let has_secret = |target: &Target| serde_json::to_string(target).unwrap().contains("hunter2");
        let target = Target::new(kind, &settings(initial)).unwrap();
        let target = target.with_update(settings(json!({"enabled": false}))).unwrap();
        assert!(has_secret(&target));
        let view = serde_json::to_string(&target.clone().into_view("ops")).unwrap();
        assert!(!view.contains("hunter2"), "{view}");
        assert!(!has_secret(&target.with_update(settings(other_server)).unwrap()));
    }

    #[test]
    fn a_webhook_secret_is_not_returned_or_reused_for_another_server() {
        for endpoint in [
            json!({"url": "https://hooks.example/", "token": "hunter2"}),
            json!({"url": "https://ops:hunter2@hooks.example/"}),
            json!({"url": "https://hooks.example/hunter2?key=hunter2"}),
            json!({"url": "https://hooks.example/", "proxy": "http://ops:hunter2@proxy.example:3128"}),
        ] {
            assert_secret_is_confined(
                NotificationKind::Webhook,
                json!({"endpoint": endpoint}),
                json!({"endpoint": {"url": "https://other.example/"}}),
            );
        }
    }

    #[test]
    fn a_mail_password_is_not_returned_or_reused_for_another_server() {
        let smtp = json!({"host": "mail.example", "from": "id@example.org", "username": "ops", "password": "hunter2"});
        assert_secret_is_confined(
            NotificationKind::Mail,
            json!({"smtp": smtp, "to": ["ops@example.org"]}),
            json!({"smtp": {"host": "other.example", "from": "id@example.org"}}),
        );
    }
}
