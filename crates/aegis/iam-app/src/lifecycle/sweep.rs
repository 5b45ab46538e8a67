//! Deletes expired records: sessions, device requests, authorization codes, refresh tokens, revocation lists,
//! pending registrations, long links, the grants behind database certificates, and the markers of used client
//! assertions. The sweep is level-triggered and idempotent, and every replica runs it.

use hearth_service::clock::now_ms;
use iam_client::{REVOCATIONS, RevocationList};
use serde::de::DeserializeOwned;

use crate::aegis::Aegis;
use crate::store::openid_records::{
    BROWSERS, BrowserRecord, CHAINS, CLIENT_DEVICES, CODES, ChainRecord, ClientDeviceRecord, CodeRecord,
    LONG_LINKS, LongLinkRecord, PENDING_MFA_BROWSERS,
};
use crate::store::records::{
    ASSERTIONS, AssertionRecord, DEVICES, DeviceRecord, SESSIONS, SessionRecord, user_code_key,
};
use crate::store::user_records::{PendingRegistrationRecord, REGISTRATIONS};
use crate::store::{Commit, StoreError, StoredEntry};
use crate::trust::certificate_grants::{GRANTS, GrantRecord};

/// Maximum number of transactions in one sweep, counted separately for assertions. The next sweep handles the
/// rest.
const MAX_SWEEP_TXNS: usize = 500;
/// How long an authorization code is retained after it expires, so that a replay can be recognised as theft.
const CODE_RETENTION_MS: u64 = 600_000;
/// How long used assertions and grants are retained after they expire, because a server whose clock is behind
/// still accepts them.
const MAX_CLOCK_SKEW_MS: u64 = 600_000;
/// Number of used assertions deleted per transaction. They are batched because every sign-in of a service
/// account can leave one.
const ASSERTIONS_PER_TXN: usize = 100;

impl Aegis {
    /// Runs one sweep, and returns the number of records deleted.
    pub async fn sweep(&self) -> Result<usize, StoreError> {
        let now = now_ms();

        // Collect one commit per expired record. Each commit fails if its record has changed in the meantime.
        let mut commits = Vec::new();
        let mut queue_deletion = |stored: &StoredEntry| {
            let commit = Commit::default().guard(&stored.key, stored.mod_revision);
            commits.push(commit.delete(&stored.key));
        };
        // Sessions of the cluster's own API, refresh-token chains of OAuth clients, and browser sessions.
        for (stored, record) in self.readable_records::<SessionRecord>(SESSIONS).await? {
            if now >= record.end_ms || now >= record.idle_end_ms {
                queue_deletion(&stored);
            }
        }
        for (stored, record) in self.readable_records::<ChainRecord>(CHAINS).await? {
            if now >= record.end_ms || now >= record.idle_end_ms {
                queue_deletion(&stored);
            }
        }
        for (stored, record) in self.readable_records::<BrowserRecord>(BROWSERS).await? {
            if now >= record.end_ms {
                queue_deletion(&stored);
            }
        }
        for (stored, record) in self
            .readable_records::<BrowserRecord>(PENDING_MFA_BROWSERS)
            .await?
        {
            if now >= record.end_ms {
                queue_deletion(&stored);
            }
        }

        for (stored, record) in self.readable_records::<CodeRecord>(CODES).await? {
            if now >= record.end_ms + CODE_RETENTION_MS {
                queue_deletion(&stored);
            }
        }

        for (stored, record) in self
            .readable_records::<PendingRegistrationRecord>(REGISTRATIONS)
            .await?
        {
            if now >= record.end_ms {
                queue_deletion(&stored);
            }
        }
        for (stored, record) in self.readable_records::<LongLinkRecord>(LONG_LINKS).await? {
            if now >= record.end_ms {
                queue_deletion(&stored);
            }
        }

        // Revocation lists are part of the authorization policy. An expired one affects no decision, so it can
        // be deleted without the audited write path of policy changes.
        for (stored, record) in self.readable_records::<RevocationList>(REVOCATIONS).await? {
            if record.is_expired(now / 1000) {
                queue_deletion(&stored);
            }
        }

        for (stored, record) in self.readable_records::<GrantRecord>(GRANTS).await? {
            if now >= record.end_ms + MAX_CLOCK_SKEW_MS {
                queue_deletion(&stored);
            }
        }

        // A device request is deleted together with the record that maps its user code to it.
        let mut queue_device_if_expired = |stored: &StoredEntry, user_code: &str, end_ms: u64| {
            if now >= end_ms {
                let commit = Commit::default().guard(&stored.key, stored.mod_revision);
                commits.push(commit.delete(&stored.key).delete(user_code_key(user_code)));
            }
        };
        for (stored, record) in self.readable_records::<DeviceRecord>(DEVICES).await? {
            queue_device_if_expired(&stored, &record.user_code, record.end_ms);
        }
        for (stored, record) in self
            .readable_records::<ClientDeviceRecord>(CLIENT_DEVICES)
            .await?
        {
            queue_device_if_expired(&stored, &record.user_code, record.end_ms);
        }

        let mut swept = self.sweep_assertions(now).await?;
        for commit in commits.into_iter().take(MAX_SWEEP_TXNS) {
            match self.store().commit(commit).await {
                Ok(_) => swept += 1,
                // The record has just been updated, or another replica has deleted it.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other),
            }
        }
        Ok(swept)
    }

    /// Lists the readable records under `prefix`. An unreadable record may still be in force, so it is
    /// skipped: it must neither be deleted nor stop the sweep.
    async fn readable_records<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<Vec<(StoredEntry, T)>, StoreError> {
        let listed = self.store().list(prefix).await?;
        let mut records = Vec::new();
        let mut unreadable = 0_usize;
        for stored in listed {
            match stored.read::<T>() {
                Ok(record) => records.push((stored, record)),
                Err(_) => unreadable += 1,
            }
        }
        if unreadable > 0 {
            tracing::warn!(prefix, unreadable, "the sweep keeps records that it cannot read");
        }
        Ok(records)
    }

    async fn sweep_assertions(&self, now: u64) -> Result<usize, StoreError> {
        let mut expired = self.store().list(ASSERTIONS).await?;
        // Unreadable records are kept.
        let is_expired = |record: AssertionRecord| now >= record.end_ms.saturating_add(MAX_CLOCK_SKEW_MS);
        expired.retain(|stored| stored.read::<AssertionRecord>().is_ok_and(is_expired));
        let mut swept = 0;
        for batch in expired.chunks(ASSERTIONS_PER_TXN).take(MAX_SWEEP_TXNS) {
            let mut commit = Commit::default();
            for stored in batch {
                commit = commit.guard(&stored.key, stored.mod_revision).delete(&stored.key);
            }
            match self.store().commit(commit).await {
                Ok(_) => swept += batch.len(),
                // Another replica is deleting the same records.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other),
            }
        }
        Ok(swept)
    }
}
