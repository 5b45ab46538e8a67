//! The audit trail.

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

/// A change of a credential that another service reports for the audit log. The fields are those of [`AuditView`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAuditEvent {
    /// Who made the change.
    pub actor: String,
    /// The actor's name.
    pub actor_name: String,
    /// How the actor authenticated.
    pub credential: String,
    /// Where the request came from.
    pub address: String,
    /// The request's ID.
    pub request_id: String,
    /// What was done, such as `dns.key.create`.
    pub action: String,
    /// What it was done to.
    pub target: String,
    /// A description for people.
    pub detail: String,
}
