//! API types for querying and verifying the audit log.

use hearth_types::ProjectId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// An audit log record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditView {
    /// Sequence number. Each record's is one higher than the previous one's.
    pub id: u64,
    /// Time of the event, in Unix milliseconds.
    pub time_ms: u64,
    /// The subject that acted, by ID.
    pub actor: String,
    /// The actor's name at the time.
    pub actor_name: String,
    /// How the actor authenticated, such as `token` or `certificate`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// The client's IP address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The permission that was used, or the event, such as `session.refresh-reuse`.
    pub action: String,
    /// The resource that was acted on.
    pub target: String,
    /// ID of the request.
    pub request_id: String,
    /// Human-readable details. Never contains secrets.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The bindings and policies that allowed it, in the format of `/v1/check`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_by: Vec<String>,
    /// The policy revision that allowed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_revision: Option<i64>,
    /// The policy records that changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<AuditChange>,
    /// For a record that predates the signed log, when it was imported, in Unix milliseconds. Its content is
    /// not proven.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_ms: Option<u64>,
}

/// A change of one policy record. For an update, only the fields and list entries that differ. Never contains
/// secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditChange {
    /// The record, such as `principals/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d`.
    pub what: String,
    /// The old values. Absent if the record was created.
    #[schema(value_type = Option<Object>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<serde_json::Value>,
    /// The new values. Absent if the record was deleted.
    #[schema(value_type = Option<Object>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<serde_json::Value>,
}

/// Filters for the audit log. A record must match all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// The actor's name, or a subject by ID (`user/ID`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// A permission or event. A trailing `*` matches a prefix: `iam.binding.*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// Text that the target or the detail must contain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub about: Option<String>,
    /// ID of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Earliest time, inclusive, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_s: Option<u64>,
    /// Latest time, exclusive, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_s: Option<u64>,
    /// Maximum number of items, 1 to 1000. A page can be shorter although more follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
}

/// Audit records exactly as they were written, for verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditRecords {
    /// Consecutive records, each a JSON text. Empty at the end of the log.
    pub records: Vec<String>,
}

/// The current signed state of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditState {
    /// The public key that signs checkpoints, as a C2SP signed-note `vkey`.
    pub key: String,
    /// The signed checkpoint.
    pub checkpoint: String,
    /// The Merkle tree of the records that have expired.
    #[schema(value_type = Object)]
    pub start: iam_authn::trail::Tree,
}

/// How a request ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AuditResult {
    /// It was carried out, or accepted as an operation.
    #[default]
    Success,
    /// The caller lacks a permission.
    Denied,
    /// It was refused for another reason.
    Failure,
    /// The server failed or the client disconnected; the change may have been made.
    Unknown,
}

impl AuditResult {
    /// Returns the name that is used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Denied => "denied",
            Self::Failure => "failure",
            Self::Unknown => "unknown",
        }
    }
}

/// An audit log record with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The basic fields.
    #[serde(flatten)]
    pub record: AuditView,
    /// How the request ended.
    #[serde(default)]
    pub result: AuditResult,
    /// The HTTP status of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The OpenAPI operation, such as `reboot_vm`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub operation: String,
    /// ID of the project that owns the target.
    #[schema(value_type = Option<String>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_id: Option<ProjectId>,
    /// The project's name at the time.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// The record's first sequence number, if it was appended again to outlast the log's size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<u64>,
}

impl From<AuditView> for AuditEntry {
    fn from(record: AuditView) -> Self {
        Self {
            record,
            result: AuditResult::Success,
            status: None,
            operation: String::new(),
            project_id: None,
            project: String::new(),
            original_id: None,
        }
    }
}

/// All filters for the audit log. A record must match each one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AuditFilter {
    /// A project's name or ID. A deleted project is found only by its ID. Project administrators must set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// A resource, such as `vm/web`, which includes its parts; or only its kind or name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// How the request ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(inline)]
    pub result: Option<AuditResult>,
    /// The actor's name, or a subject by ID (`user/ID`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// A permission or event. A trailing `*` matches a prefix: `iam.binding.*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// Text that the target or the detail must contain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub about: Option<String>,
    /// ID of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Earliest time, inclusive, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_s: Option<u64>,
    /// Latest time, exclusive, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_s: Option<u64>,
    /// Maximum number of items, 1 to 1000. A page can be shorter although more follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
}
