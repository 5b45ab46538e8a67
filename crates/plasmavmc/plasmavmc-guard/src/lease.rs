//! Acquires and renews the lease of the guard (the node's fencing agent) in Chainfire, the cluster's store.
//!
//! The guard writes two keys. Its *record* is permanent. The *lease key* is a copy of the record that
//! disappears when the lease expires. After that, the control plane may *fence* the node by marking the
//! record, and then restart the node's highly available (HA) guests elsewhere.
//!
//! When Chainfire is out of space, it still renews leases, but it grants no new ones and accepts no writes. A
//! restarted guard therefore resumes its predecessor's lease. This is safe even before the guard has written
//! its own record, because no fence can be written while the lease key exists.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chainfire_client::{Client, Compare, Error, Op, Txn};
use hearth_service::clock::{since_epoch, until_tick};
use hearth_service::tasks::chain;
use hearth_types::ErrorKind;
use plasmavmc_client::guard::{self, GuardRecord};
use plasmavmc_core::fence::{DEFAULT_TIMINGS, GuardInput};
use plasmavmc_hypervisor::host_boot_id;

use crate::clock::now_ms;
use crate::config::GuardConfig;
use crate::enforcer::count_live_movable_guests;
use crate::shared::Shared;

/// Timeout of one renewal attempt. The client then tries another member.
const RENEW_TIMEOUT: Duration = Duration::from_millis(2_500);
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// The revision that Chainfire gives a key that does not exist.
const NO_RECORD_REVISION: i64 = 0;
/// The number of live HA guests to assume if they cannot be counted.
const ASSUMED_LIVE_GUESTS: usize = 1;

/// The lease that the guard believes it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    /// This guard has written its record and attached the lease key to the lease with this id.
    Recorded(i64),
    /// This guard has resumed its predecessor's lease, but could not write the record because Chainfire is
    /// out of space.
    ///
    /// The lease's id is not kept, because a delayed write by the predecessor could still attach the lease
    /// key to another lease. The guard renews by repeating the acquisition, which looks the id up each time.
    Unrecorded,
}

enum AcquireOutcome {
    Acquired(Lease),
    /// Nothing was written, because the record has changed since it was last read.
    RecordChanged,
}

/// Returns whether a serialized guard record marks the node as fenced. A record that cannot be read counts as
/// a fence, so that no HA guest runs until the record is replaced.
fn is_fence(record: &[u8]) -> bool {
    match serde_json::from_slice::<GuardRecord>(record) {
        Ok(record) => record.version > guard::FORMAT || record.fenced_at_ms.is_some(),
        Err(_) => true,
    }
}

/// The task that acquires the node's lease and keeps it alive.
#[derive(Debug)]
pub(crate) struct LeaseHolder {
    chainfire: Client,
    shared: Arc<Shared>,
    node: String,
    agent_data_dir: PathBuf,
    /// The record that this guard writes. It never contains a fence.
    record: GuardRecord,
    lease: Option<Lease>,
    /// The last known revision of this node's record.
    record_revision: i64,
    /// Whether the record contained a fence when it was last read.
    fenced: bool,
}

impl LeaseHolder {
    pub(crate) fn new(chainfire: Client, shared: Arc<Shared>, config: &GuardConfig) -> Self {
        let node = config.node.to_string();
        let record = GuardRecord {
            version: guard::FORMAT,
            node: node.clone(),
            boot_id: host_boot_id(),
            incarnation: uuid::Uuid::now_v7().to_string(),
            fenced_at_ms: None,
        };
        Self {
            chainfire,
            shared,
            node,
            agent_data_dir: config.agent_data_dir.clone(),
            record,
            lease: None,
            record_revision: NO_RECORD_REVISION,
            fenced: false,
        }
    }

    /// Acquires and renews the lease in a loop. Never returns.
    pub(crate) async fn run(mut self) {
        loop {
            let delay = match self.lease {
                Some(Lease::Recorded(lease_id)) => self.renew(lease_id).await,
                Some(Lease::Unrecorded) | None => self.acquire().await,
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns what remains of the *grace period*: the extra time before guests are paused, if the operator
    /// has configured a fence timeout above the default.
    fn grace_left_ms(&self) -> u64 {
        let grace_ms = self.shared.timings.grace_ms;
        if !self.shared.has_guests() {
            // No guest would be paused, so the whole grace period is always available.
            return grace_ms;
        }
        let Some(without_renewal_ms) = self.shared.without_renewal_ms() else {
            // Without a lease, no grace is left.
            return 0;
        };
        grace_ms.saturating_sub(without_renewal_ms)
    }

    /// Returns a client whose requests time out after `base_timeout` plus a share of the grace period.
    fn client_with_timeout(&self, base_timeout: Duration) -> Client {
        // One attempt gets only a third, which leaves time to try the other members of Chainfire.
        let grace_share = Duration::from_millis(self.grace_left_ms() / 3);
        // The client turns to the next member only if an attempt ends before the overall deadline. Adding
        // `RETRY_INTERVAL` makes sure that the deadline is the later of the two.
        self.chainfire
            .with_deadline(base_timeout + grace_share + RETRY_INTERVAL)
            .with_attempt_timeout(RENEW_TIMEOUT + grace_share)
    }

    /// Renews the lease once, and returns the delay until the next request.
    async fn renew(&mut self, lease_id: i64) -> Duration {
        let sent_ms = now_ms();
        let client = self.client_with_timeout(RENEW_TIMEOUT);
        match client.lease_keep_alive_once(lease_id).await {
            Ok(_) => {
                self.shared.handle_input(GuardInput::Held { sent_ms });
                let next_renewal_ms = sent_ms + DEFAULT_TIMINGS.renew_ms;
                // Another task of the guard wakes whenever the wall clock reaches a multiple of the renewal
                // period. Renewing at the same moment saves a wake-up, so renew early if it comes first.
                let until_next_tick =
                    until_tick(since_epoch(), Duration::from_millis(DEFAULT_TIMINGS.renew_ms));
                let until_due = Duration::from_millis(next_renewal_ms.saturating_sub(now_ms()));
                until_due.min(until_next_tick)
            }
            Err(Error::LeaseNotFound) => {
                self.lose_lease();
                Duration::ZERO
            }
            Err(error) => self.report_failure("the lease was not renewed", &error),
        }
    }

    fn lose_lease(&mut self) {
        if self.lease.take().is_some() {
            tracing::warn!(node = self.node, "the lease expired; requesting a new one");
            self.shared.handle_input(GuardInput::Gone);
        }
    }

    /// Tries to acquire the lease, and returns the delay until the next request.
    ///
    /// The write succeeds only if the record is unchanged since it was last read, so the guard cannot
    /// overwrite a fence that it has not seen. It clears a known fence only when no HA guest is alive.
    async fn acquire(&mut self) -> Duration {
        let agent_data_dir = self.agent_data_dir.clone();
        let live_guests = tokio::task::spawn_blocking(move || count_live_movable_guests(&agent_data_dir))
            .await
            .unwrap_or(ASSUMED_LIVE_GUESTS);
        if !self.shared.may_acquire(self.fenced, live_guests) {
            return RETRY_INTERVAL;
        }
        let sent_ms = now_ms();
        match self.try_acquire().await {
            Ok(AcquireOutcome::Acquired(lease)) => {
                if self.fenced {
                    self.fenced = false;
                    tracing::warn!(
                        node = self.node,
                        "no highly available guest is left; clearing the fence"
                    );
                }
                let previous = self.lease.replace(lease);
                if previous != Some(lease) {
                    tracing::info!(node = self.node, ?lease, "the guard holds its lease");
                }
                self.shared.handle_input(GuardInput::Held { sent_ms });
                Duration::from_millis(DEFAULT_TIMINGS.renew_ms)
            }
            // The next attempt uses the record's new revision.
            Ok(AcquireOutcome::RecordChanged) => {
                if self.fenced {
                    tracing::warn!(
                        node = self.node,
                        "this node was fenced; its highly available guests may be running elsewhere"
                    );
                    self.shared.handle_input(GuardInput::Fenced);
                }
                RETRY_INTERVAL
            }
            Err(error) => self.report_failure("cannot acquire the guard's lease", &error),
        }
    }

    /// Renews the lease that is attached to this node's lease key, and returns its id.
    ///
    /// Returns `None` if there is no such lease, if the key holds a fence, or if the TTL is not `ttl_s`.
    async fn resume(&mut self, client: &Client, ttl_s: i64) -> Result<Option<i64>, Error> {
        let Some(lease_entry) = client.get(guard::lease_key(&self.node)).await? else {
            return Ok(None);
        };
        if is_fence(&lease_entry.value) {
            return Ok(None);
        }
        match client.lease_keep_alive_once(lease_entry.lease).await {
            Ok(renewed_ttl_s) if renewed_ttl_s == ttl_s => {
                // The record and the lease key are written in one transaction, so they share this revision.
                self.record_revision = self.record_revision.max(lease_entry.mod_revision);
                Ok(Some(lease_entry.lease))
            }
            Ok(_) | Err(Error::LeaseNotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Resumes or requests a lease, then writes the record and the lease key in one transaction.
    ///
    /// If the record has changed, `record_revision` and `fenced` are updated from the current record.
    async fn try_acquire(&mut self) -> Result<AcquireOutcome, Error> {
        let client = self.client_with_timeout(ACQUIRE_TIMEOUT);
        let ttl_s = i64::try_from(self.shared.timings.lease_ms / 1000).unwrap_or(i64::MAX);
        let resumed_id = self.resume(&client, ttl_s).await?;
        let is_resumed = resumed_id.is_some();
        let lease_id = match resumed_id {
            Some(lease_id) => lease_id,
            None => {
                // The lease that this guard held so far, if any, is no longer usable.
                self.lose_lease();
                client.lease_grant(ttl_s).await?.id()
            }
        };

        let value = serde_json::to_vec(&self.record).unwrap_or_default();
        let record_key = guard::record_key(&self.node);
        let lease_key = guard::lease_key(&self.node);
        let txn = Txn::new()
            .when([Compare::mod_revision(&record_key).equal(self.record_revision)])
            .then([
                Op::put(&record_key, &value),
                Op::put_with_lease(&lease_key, &value, lease_id),
            ])
            .otherwise([Op::get(&record_key)]);
        let outcome = match client.txn(txn).await {
            // Chainfire is out of space. The resumed lease is enough; see the module's header.
            Err(error) if is_resumed && error.kind() == ErrorKind::ResourceExhausted => {
                return Ok(AcquireOutcome::Acquired(Lease::Unrecorded));
            }
            outcome => outcome?,
        };
        if outcome.succeeded {
            self.record_revision = outcome.revision;
            return Ok(AcquireOutcome::Acquired(Lease::Recorded(lease_id)));
        }

        // The record has changed, possibly because the node was fenced. The transaction's `otherwise` branch
        // has read it.
        let current_record = outcome.get(0);
        self.record_revision = current_record.map_or(NO_RECORD_REVISION, |kv| kv.mod_revision);
        self.fenced = current_record.is_some_and(|kv| is_fence(&kv.value));
        if !is_resumed {
            // No key is attached to the new lease. If the revocation fails, the lease simply expires.
            let _ = client.lease_revoke(lease_id).await;
        }
        Ok(AcquireOutcome::RecordChanged)
    }

    /// Logs a failed request, stores the error for `GET /status`, and returns the retry delay.
    fn report_failure(&self, context: &str, error: &Error) -> Duration {
        let cause = chain(error);
        tracing::warn!(node = self.node, error = cause, "{context}; retrying");
        self.shared.set_lease_error(format!("{context}: {cause}"));
        RETRY_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_cannot_be_understood_counts_as_a_fence() {
        for (version, fenced_at_ms, expected) in [
            (guard::FORMAT, None, false),
            (guard::FORMAT, Some(0), true),
            (guard::FORMAT + 1, None, true),
        ] {
            let record = GuardRecord {
                version,
                node: "node01".to_owned(),
                boot_id: "boot".to_owned(),
                incarnation: "run".to_owned(),
                fenced_at_ms,
            };
            assert_eq!(
                is_fence(&serde_json::to_vec(&record).unwrap()),
                expected,
                "{record:?}"
            );
        }
        assert!(is_fence(b"{"));
    }
}
