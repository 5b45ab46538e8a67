//! Moves records from the services' outboxes to the audit log. One transaction deletes the outbox entry and
//! appends its records, so each record is logged exactly once.
//!
//! An outbox is a key prefix in Chainfire under which a service leaves its audit events for Aegis. An entry
//! has the key `OUTBOX/TENANT/ID`, where the tenant is the user or project that caused the events. While the
//! log is far over its size limit, a tenant that has used its daily allowance of records is *throttled*.

use hearth_api::audit::{Entry, Event, MAX_ENTRY_EVENTS, OUTBOXES};
use hearth_service::clock::now_ms;
use hearth_service::tasks::chain;

use crate::aegis::Aegis;
use crate::audit_log::{Audited, MAX_BATCH_OPS};
use crate::store::records::{AuditRecord, RequestFields, VERSION};
use crate::store::{Commit, StoreError, StoredEntry};

/// Maximum number of attempts after conflicts. A conflict means that another server has made progress.
const MAX_ATTEMPTS: usize = 8;

fn to_audit_record(event: Event, tenant: &str) -> AuditRecord {
    AuditRecord {
        v: VERSION,
        time_ms: event.time_ms,
        actor: event.actor,
        actor_name: event.actor_name,
        credential: event.credential,
        address: event.address,
        action: event.action,
        target: event.target,
        request_id: event.request_id,
        detail: event.detail,
        tenant: Some(tenant.to_owned()),
        logged_ms: Some(now_ms()),
        request: Some(RequestFields {
            operation: event.operation,
            resource: String::new(),
            project_id: event.project_id,
            project: event.project,
            result: event.result,
            status: event.status,
        }),
        ..AuditRecord::default()
    }
}

/// Parses an outbox entry; returns `None` if it is invalid.
fn parse_events(stored: &StoredEntry) -> Option<Vec<Event>> {
    let entry: Entry = stored.read().ok()?;
    if entry.v != VERSION || entry.events.len() > MAX_ENTRY_EVENTS {
        return None;
    }
    // Verifiers of the log trust `audit.*` actions, so only Aegis itself may write them.
    if entry
        .events
        .iter()
        .any(|event| event.action.starts_with("audit."))
    {
        return None;
    }
    Some(entry.events)
}

impl Aegis {
    /// Appends the pending outbox entries to the log. Returns false if some had to be left for later.
    #[hearth_service::boxed]
    pub async fn collect_audit_records(&self) -> bool {
        let _guard = self.inner.audit_log.collecting.lock().await;
        for _ in 0..MAX_ATTEMPTS {
            match self.collect_once().await {
                Ok(is_complete) => return is_complete,
                Err(StoreError::Conflict) => {}
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot collect the services' audit records; retrying later");
                    break;
                }
            }
        }
        false
    }

    /// Makes one pass over all outboxes. Returns false if an outbox or a throttled tenant's entry was
    /// skipped.
    async fn collect_once(&self) -> Result<bool, StoreError> {
        let mut pending = Vec::new();
        let mut is_complete = true;
        for outbox in OUTBOXES {
            match self.store().list(outbox).await {
                Ok(entries) => pending.extend(entries),
                // A Chainfire member of an older release does not yet let Aegis read other services'
                // outboxes.
                Err(StoreError::Chainfire(error))
                    if error.kind() == hearth_types::ErrorKind::PermissionDenied =>
                {
                    is_complete = false;
                }
                Err(error) => return Err(error),
            }
        }

        // Log the entries of all services in the order in which they were written.
        pending.sort_by_key(|stored| stored.mod_revision);
        let mut commit = Commit::default();
        let mut records = Vec::new();
        for stored in pending {
            let Some(events) = parse_events(&stored) else {
                tracing::warn!(key = stored.key, "an audit record cannot be read");
                continue;
            };
            // The key ends in `TENANT/ID`.
            let tenant = stored.key.rsplit('/').nth(1).unwrap_or_default();
            if self.inner.audit_log.shares.is_throttled(tenant) {
                is_complete = false;
                continue;
            }

            // Commit the batch so far if this entry would make the transaction too large.
            let ops_with_entry = commit.deletes.len() + records.len() + events.len();
            if ops_with_entry > MAX_BATCH_OPS {
                let full_batch = Audited::new(std::mem::take(&mut commit), std::mem::take(&mut records));
                self.commit(full_batch).await?;
            }
            // The guard makes the transaction fail if another server has already collected the entry.
            commit = commit.guard(&stored.key, stored.mod_revision).delete(&stored.key);
            records.extend(events.into_iter().map(|event| to_audit_record(event, tenant)));
        }
        if !commit.deletes.is_empty() {
            self.commit(Audited::new(commit, records)).await?;
        }
        Ok(is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(v: u32, actions: &[&str]) -> bool {
        let event = |action: &&str| Event {
            action: (*action).to_owned(),
            ..Event::default()
        };
        let entry = Entry {
            v,
            events: actions.iter().map(event).collect(),
        };
        let stored = StoredEntry {
            key: "/k".to_owned(),
            value: serde_json::to_vec(&entry).unwrap(),
            mod_revision: 1,
        };
        parse_events(&stored).is_some()
    }

    #[test]
    fn an_entry_has_the_known_version_few_events_and_no_audit_action() {
        assert!(is_accepted(VERSION, &["vmc.vm.start"; MAX_ENTRY_EVENTS]));
        assert!(!is_accepted(VERSION, &["vmc.vm.start"; MAX_ENTRY_EVENTS + 1]));
        assert!(!is_accepted(VERSION + 1, &["vmc.vm.start"]));
        assert!(!is_accepted(VERSION, &["vmc.vm.start", "audit.forget"]));
    }
}
