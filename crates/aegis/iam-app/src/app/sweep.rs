//! Deletes expired records: sessions, device requests, authorization codes, refresh tokens, revocation lists,
//! grants and used assertions. The sweep is level-triggered and idempotent, and every replica runs it.

use iam_client::{REVOCATIONS, RevocationList};
use serde::de::DeserializeOwned;

use super::grants::{GRANTS, GrantRecord};
use super::{Aegis, now_ms};
use crate::store::openid_records::{
    BROWSERS, BrowserRecord, CHAINS, CLIENT_DEVICES, CODES, ChainRecord, ClientDeviceRecord, CodeRecord,
    HALF_BROWSERS,
};
use crate::store::records::{
    ASSERTIONS, AssertionRecord, DEVICES, DeviceRecord, SESSIONS, SessionRecord, user_code_key,
};
use crate::store::{Commit, StoreError, Stored};

/// Maximum number of transactions in one sweep, counted separately for assertions. The next sweep handles the
/// rest.
const MAX_SWEPT: usize = 500;
/// How long an authorization code is retained after it expires, so that a replay can be recognised as theft.
const CODE_MEMORY_MS: u64 = 600_000;
/// How long used assertions and grants are retained after they expire, because a server whose clock is behind
/// still accepts them.
const CLOCKS_MS: u64 = 600_000;
/// Number of used assertions deleted per transaction. They are batched because every sign-in of a service
/// account can leave one.
const TOGETHER: usize = 100;

impl Aegis {
    /// Runs one sweep, and returns the number of records deleted.
    pub async fn sweep(&self) -> Result<usize, StoreError> {
        let now = now_ms();
        let mut commits = Vec::new();
        let mut ended = |stored: &Stored| {
            let commit = Commit::default().guard(&stored.key, stored.mod_revision);
            commits.push(commit.delete(&stored.key));
        };
        for (stored, record) in self.readable_records::<SessionRecord>(SESSIONS).await? {
            if now >= record.end_ms || now >= record.idle_end_ms {
                ended(&stored);
            }
        }
        for (stored, record) in self.readable_records::<ChainRecord>(CHAINS).await? {
            if now >= record.end_ms || now >= record.idle_end_ms {
                ended(&stored);
            }
        }
        for (stored, record) in self.readable_records::<BrowserRecord>(BROWSERS).await? {
            if now >= record.end_ms {
                ended(&stored);
            }
        }
        for (stored, record) in self.readable_records::<BrowserRecord>(HALF_BROWSERS).await? {
            if now >= record.end_ms {
                ended(&stored);
            }
        }
        for (stored, record) in self.readable_records::<CodeRecord>(CODES).await? {
            if now >= record.end_ms + CODE_MEMORY_MS {
                ended(&stored);
            }
        }
        // No decision depends on an expired list, so deleting it need not be a policy change.
        for (stored, record) in self.readable_records::<RevocationList>(REVOCATIONS).await? {
            if record.is_expired(now / 1000) {
                ended(&stored);
            }
        }
        for (stored, record) in self.readable_records::<GrantRecord>(GRANTS).await? {
            if now >= record.end_ms + CLOCKS_MS {
                ended(&stored);
            }
        }
        let mut device_ended = |stored: &Stored, user_code: &str, end_ms: u64| {
            if now >= end_ms {
                let commit = Commit::default().guard(&stored.key, stored.mod_revision);
                commits.push(commit.delete(&stored.key).delete(user_code_key(user_code)));
            }
        };
        for (stored, record) in self.readable_records::<DeviceRecord>(DEVICES).await? {
            device_ended(&stored, &record.user_code, record.end_ms);
        }
        for (stored, record) in self
            .readable_records::<ClientDeviceRecord>(CLIENT_DEVICES)
            .await?
        {
            device_ended(&stored, &record.user_code, record.end_ms);
        }
        let mut swept = self.sweep_assertions(now).await?;
        for commit in commits.into_iter().take(MAX_SWEPT) {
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
    ) -> Result<Vec<(Stored, T)>, StoreError> {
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
        let mut over = self.store().list(ASSERTIONS).await?;
        // Unreadable records are kept.
        let is_over = |record: AssertionRecord| now >= record.end_ms.saturating_add(CLOCKS_MS);
        over.retain(|one| one.read::<AssertionRecord>().is_ok_and(is_over));
        let mut swept = 0;
        for some in over.chunks(TOGETHER).take(MAX_SWEPT) {
            let mut commit = Commit::default();
            for one in some {
                commit = commit.guard(&one.key, one.mod_revision).delete(&one.key);
            }
            match self.store().commit(commit).await {
                Ok(_) => swept += some.len(),
                // Another replica is deleting the same records.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other),
            }
        }
        Ok(swept)
    }
}
