//! Audit records of TSIG keys. Each is queued in the transaction of its change and then handed to Aegis, so none is lost while
//! Aegis is down. A crash in between can record a change twice.
//!
//! ```text
//! /flashdns/audit/v1/MILLISECONDS-ACTION-KEY_ID   JSON (ServiceAuditEvent); not watched
//! ```

use std::time::Duration;

use chainfire_client::Op;
use flashdns_core::DnsName;
use hearth_service::{
    clock::now_ms,
    error::ApiError,
    tasks::{TaskError, Tasks},
};
use iam_client::{AegisClient, OpContext, wire::ServiceAuditEvent};

use super::app::App;

const PREFIX: &str = "/flashdns/audit/v1/";
/// How long a request waits for Aegis.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often, and from which age, queued records are delivered again.
const RETRY_MS: u64 = 60_000;

/// A queued record.
pub(super) struct AuditEntry {
    key: String,
    value: Vec<u8>,
}

impl AuditEntry {
    pub(super) fn new(
        ctx: &OpContext,
        action: &str,
        (name, id): (&DnsName, &str),
        detail: String,
    ) -> Result<Self, ApiError> {
        let actor = ctx.actor();
        let event = ServiceAuditEvent {
            actor: actor.subject().to_string(),
            actor_name: actor.name().to_owned(),
            credential: match (actor.workload(), actor.expires_s(), actor.api_key()) {
                (Some(_), ..) => "certificate".to_owned(),
                (None, None, _) => "tsig-key".to_owned(),
                (None, _, Some(key)) => format!("key/{key}"),
                (None, _, None) => "token".to_owned(),
            },
            address: actor
                .source()
                .map(|address| address.to_string())
                .unwrap_or_default(),
            request_id: ctx.request_id().to_owned(),
            action: action.to_owned(),
            target: format!("tsig-key/{name}"),
            detail,
        };
        Ok(Self {
            key: format!("{PREFIX}{:015}-{action}-{id}", now_ms()),
            value: serde_json::to_vec(&event)
                .map_err(|error| ApiError::internal("writing the audit record", error))?,
        })
    }

    pub(super) fn enqueue(&self) -> Op {
        Op::put(&self.key, self.value.clone())
    }
}

impl App {
    /// Hands a queued record to Aegis, and says whether that worked.
    pub(super) async fn deliver(&self, entry: &AuditEntry) -> bool {
        let Some((url, identity)) = &self.aegis else {
            return false;
        };
        let send = async {
            let (aegis, event) = (
                AegisClient::with_identity(url, identity)?,
                serde_json::from_slice(&entry.value)?,
            );
            tokio::time::timeout(TIMEOUT, aegis.report_audit_event(&event)).await??;
            self.store.delete(entry.key.clone()).await?;
            Ok::<(), TaskError>(())
        };
        send.await
            .inspect_err(|error| tracing::warn!(%error, "cannot write to the audit log yet"))
            .is_ok()
    }

    async fn deliver_queued(&self) {
        let Ok(queued) = self.store.list(PREFIX).await else {
            return;
        };
        let recent = format!("{PREFIX}{:015}", now_ms().saturating_sub(RETRY_MS));
        for stored in queued.kvs {
            let entry = AuditEntry {
                key: String::from_utf8_lossy(&stored.key).into_owned(),
                value: stored.value.to_vec(),
            };
            if entry.key > recent || !self.deliver(&entry).await {
                return;
            }
        }
    }
}

/// Delivers what requests have left in the queue, until the stop.
pub(crate) async fn run(app: App, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let round = async {
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            app.deliver_queued().await;
        };
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = round => {}
        }
    }
}
