//! Notification targets and silences.

use std::fmt;

use hearth_service::rest::{RestError, segment};
use hearth_types::Name;
use iam_client::wire::settings::SmtpSettings;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{MonitorClient, Severity};

const TARGETS: &str = "/v1/notification-targets";
const SILENCES: &str = "/v1/silences";

/// How a target is notified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NotificationKind {
    /// Email, sent by SMTP.
    Mail,
    /// A POST request with Hearth's JSON payload.
    #[default]
    Webhook,
    /// An incoming webhook of Slack or a compatible service.
    Slack,
    /// A message on an ntfy topic.
    Ntfy,
    /// A GET request every minute. An external system raises an alert when the requests stop.
    Heartbeat,
}

impl NotificationKind {
    /// Returns the name used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Mail => "mail",
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Heartbeat => "heartbeat",
        }
    }
}

/// The HTTP endpoint of a target. The URLs and the token are never returned.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NotificationEndpoint {
    /// An `https` or `http` URL. A username and password in it are sent as basic authentication.
    #[schema(max_length = 2048, format = Password)]
    pub url: String,
    /// A bearer token.
    #[schema(max_length = 2048, format = Password)]
    pub token: Option<String>,
    /// CA certificates of the server, in PEM format. Default: the system's.
    pub ca: Option<String>,
    /// The `http` or `https` URL of a proxy, with a username and password if it needs them. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 2048, format = Password)]
    pub proxy: Option<String>,
}

impl fmt::Debug for NotificationEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NotificationEndpoint(..)")
    }
}

/// The settings of a target. An update leaves absent fields unchanged.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NotificationSettings {
    /// Required unless the kind is `mail`. It is replaced as a whole.
    pub endpoint: Option<NotificationEndpoint>,
    /// Required for `mail`. It is replaced as a whole.
    pub smtp: Option<SmtpSettings>,
    /// The recipients; required for `mail`.
    pub to: Option<Vec<String>>,
    /// The lowest severity that is sent. Default: `warning`.
    pub min_severity: Option<Severity>,
    /// The checks and events to send. If empty, all are sent.
    pub checks: Option<Vec<String>>,
    /// The checks and events not to send.
    pub exclude_checks: Option<Vec<String>>,
    /// Whether the target receives notifications. Default: true.
    pub enabled: Option<bool>,
    /// The body that a `webhook` gets instead of Hearth's JSON, with placeholders such as `{{title}}` and
    /// `{{text}}`. An empty string removes the template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 8192)]
    pub body_template: Option<String>,
    /// The type of that body: `application/json` (default), `application/x-www-form-urlencoded` or
    /// `text/plain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
}

/// A new target.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NotificationTargetCreate {
    /// The name of the target.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// The delivery method.
    pub kind: NotificationKind,
    /// The settings of the target.
    pub settings: NotificationSettings,
}

/// A recipient of notifications.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NotificationTarget {
    /// The name of the target.
    pub name: String,
    /// The delivery method.
    pub kind: NotificationKind,
    /// The recipients, or the URL's scheme, host and port.
    pub destination: String,
    /// The proxy's scheme, host and port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// The template of a webhook's body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_template: Option<String>,
    /// The type of that body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The SMTP server, without its password.
    pub smtp: Option<SmtpSettings>,
    /// The recipients of mail.
    pub to: Vec<String>,
    /// The lowest severity that is sent. Null for a heartbeat.
    pub min_severity: Option<Severity>,
    /// The checks and events to send. If empty, all are sent.
    pub checks: Vec<String>,
    /// The checks and events not to send.
    pub exclude_checks: Vec<String>,
    /// Whether the target receives notifications.
    pub enabled: bool,
    /// Time of the last successful delivery, in milliseconds since 1970.
    pub delivered_ms: Option<u64>,
    /// Why the last delivery failed, or which recipients it did not reach.
    pub error: Option<String>,
}

/// A page of targets.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NotificationTargetPage {
    /// The targets, sorted by name.
    pub targets: Vec<NotificationTarget>,
    /// Token of the next page. Absent on the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// A new silence. An alert is silenced if it matches each of `check`, `node` and `project` that is set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SilenceCreate {
    /// Duration of the silence, in seconds.
    #[schema(minimum = 1, maximum = 31536000)]
    pub duration_s: u64,
    /// The check or event to match.
    pub check: Option<String>,
    /// The node to match.
    pub node: Option<String>,
    /// The project to match.
    pub project: Option<String>,
    /// The reason for the silence.
    #[schema(max_length = 200)]
    pub comment: Option<String>,
}

/// An update of a silence. Absent fields are left unchanged.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SilenceUpdate {
    /// New duration of the silence, in seconds from now.
    #[schema(minimum = 1, maximum = 31536000)]
    pub duration_s: Option<u64>,
    /// The reason for the silence.
    #[schema(max_length = 200)]
    pub comment: Option<String>,
}

/// A period during which matching alerts are not sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Silence {
    /// The ID of the silence.
    pub id: String,
    /// The check or event to match. Null matches any.
    pub check: Option<String>,
    /// The node to match. Null matches any.
    pub node: Option<String>,
    /// The project to match. Null matches any.
    pub project: Option<String>,
    /// The reason for the silence.
    pub comment: String,
    /// Who created the silence.
    pub created_by: String,
    /// When the silence ends, in milliseconds since 1970.
    pub ends_ms: u64,
}

/// A page of silences.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SilencePage {
    /// The silences, oldest first.
    pub silences: Vec<Silence>,
    /// Token of the next page. Absent on the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

impl MonitorClient {
    /// Lists all targets.
    pub async fn targets(&self) -> Result<NotificationTargetPage, RestError> {
        self.0.json(self.0.list_request(TARGETS)).await
    }

    /// Gets a target.
    pub async fn target(&self, name: &Name) -> Result<NotificationTarget, RestError> {
        let path = format!("{TARGETS}/{name}");
        self.0.json(self.0.request(Method::GET, &path)).await
    }

    /// Creates a target.
    pub async fn create_target(
        &self,
        request: &NotificationTargetCreate,
    ) -> Result<NotificationTarget, RestError> {
        self.0
            .json(self.0.request(Method::POST, TARGETS).json(request))
            .await
    }

    /// Updates a target.
    pub async fn update_target(
        &self,
        name: &Name,
        settings: &NotificationSettings,
    ) -> Result<NotificationTarget, RestError> {
        let path = format!("{TARGETS}/{name}");
        let request = self.0.request(Method::PATCH, &path).json(settings);
        self.0.json(request).await
    }

    /// Deletes a target.
    pub async fn delete_target(&self, name: &Name) -> Result<(), RestError> {
        let path = format!("{TARGETS}/{name}");
        self.0.body(self.0.request(Method::DELETE, &path)).await.map(drop)
    }

    /// Sends a test notification.
    pub async fn test_target(&self, name: &Name) -> Result<(), RestError> {
        let path = format!("{TARGETS}/{name}/test");
        self.0.body(self.0.request(Method::POST, &path)).await.map(drop)
    }

    /// Lists all silences that have not ended.
    pub async fn silences(&self) -> Result<SilencePage, RestError> {
        self.0.json(self.0.list_request(SILENCES)).await
    }

    /// Gets a silence.
    pub async fn silence(&self, id: &str) -> Result<Silence, RestError> {
        let path = format!("{SILENCES}/{}", segment(id));
        self.0.json(self.0.request(Method::GET, &path)).await
    }

    /// Creates a silence.
    pub async fn create_silence(&self, request: &SilenceCreate) -> Result<Silence, RestError> {
        self.0
            .json(self.0.request(Method::POST, SILENCES).json(request))
            .await
    }

    /// Updates a silence.
    pub async fn update_silence(&self, id: &str, update: &SilenceUpdate) -> Result<Silence, RestError> {
        let path = format!("{SILENCES}/{}", segment(id));
        let request = self.0.request(Method::PATCH, &path).json(update);
        self.0.json(request).await
    }

    /// Ends a silence.
    pub async fn delete_silence(&self, id: &str) -> Result<(), RestError> {
        let path = format!("{SILENCES}/{}", segment(id));
        self.0.body(self.0.request(Method::DELETE, &path)).await.map(drop)
    }
}
