//! Audit records of requests.
//!
//! ```text
//! request ── handler ──> record ── group commit ──> PREFIX/audit/TENANT/ID ──> response
//!                                                          └── Aegis moves it to the signed log
//! ```
//!
//! Every mutation, WebSocket and download is recorded, unless [`crate::Api::unaudited`] exempts it.

mod call;
mod outbox;
pub(crate) mod target;

use hearth_types::ProjectId;
use iam_client::wire::AuditResult;
use serde::{Deserialize, Serialize};

pub(crate) use call::RecordOnDrop;
pub use call::{AuditedCall, PendingRecord, RequestMetadata, admit, claim_success_record, current};
pub use outbox::Outbox;

/// The key prefix of each service's outbox. The role table gives Aegis access to them.
pub const OUTBOXES: [&str; 6] = [
    "/aegis/monitor/v1/requests/audit/",
    "/aegis/v1/requests/audit/",
    "/flaredb/v1/requests/audit/",
    "/flashdns/requests/v1/audit/",
    "/kindling/v1/requests/audit/",
    "/plasmavmc/v1/api/audit/",
];
/// Maximum number of events in one [`Entry`].
pub const MAX_ENTRY_EVENTS: usize = 32;

/// The value stored under one outbox key: a batch of events of a single tenant.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The format version.
    pub v: u32,
    /// The events, oldest first.
    pub events: Vec<Event>,
}

/// The audit record of one request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    pub time_ms: u64,
    pub actor: String,
    pub actor_name: String,
    pub credential: String,
    pub address: String,
    pub request_id: String,
    pub action: String,
    pub operation: String,
    pub target: String,
    pub project_id: Option<ProjectId>,
    pub project: String,
    pub result: AuditResult,
    pub status: Option<u16>,
    pub detail: String,
}
