//! Keeps the audit log within its size limit.
//!
//! A Merkle log can be truncated only at its start, so a flood of records from one tenant would push out
//! those of all others. To prevent that, records within their tenant's share are appended again ("carried
//! forward") before their block of 256 expires. A tenant's share is its daily allowance of records; those
//! beyond it are marked `excess`.

use hearth_service::clock::now_ms;
use serde::{Deserialize, Serialize};

use super::archive::Archive;
use super::{AuditLog, Audited, Expiry, MAX_BATCH_OPS, MAX_EXPIRED_BLOCKS_PER_SWEEP, RECORDS_PER_BLOCK};
use crate::store::records::{AUDIT_RECORDS, AuditRecord, VERSION};
use crate::store::{Commit, StoreError, StoredEntry};
use crate::time::DAY_MS;

const PROGRESS_KEY: &str = "/aegis/v1/trail/size-limit";
/// How long a record or a flood counts as recent.
const RECENT_WINDOW_MS: u64 = 7 * DAY_MS;
/// The lowest size limit that takes effect.
const MIN_RECORDS: u64 = 4 * RECORDS_PER_BLOCK;
/// A transaction of carried records is committed as soon as it exceeds this size.
const MAX_CARRIED_BYTES: usize = 256 << 10;

/// Limits on the number of records in the audit log.
#[derive(Clone, Copy, Debug)]
pub struct AuditLimits {
    /// The limit for all records, including those archived in FlareDB.
    pub total: u64,
    /// The limit for records in Chainfire, which are not archived yet.
    pub in_chainfire: u64,
}

/// The trimming state, shared by all servers and stored at `PROGRESS_KEY`.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct TrimProgress {
    v: u32,
    /// Records below this number predate the limit and do not count, so an upgrade deletes nothing.
    counted_from: u64,
    /// Records below this number have been carried forward or may be dropped.
    next: u64,
    /// The number of records carried forward, minus those dropped since. Nothing more is carried once it
    /// reaches half the limit, which ensures that the log shrinks.
    debt: u64,
    /// When a tenant was last seen to exceed its share. Without a flood, old records simply expire.
    flooded_ms: u64,
}

impl AuditLog {
    /// Returns the trimming state and its revision. Creates the state on first use.
    async fn load_progress(&self) -> Result<(TrimProgress, i64), StoreError> {
        if let Some(stored) = self.store.get(PROGRESS_KEY).await? {
            return Ok((stored.read()?, stored.mod_revision));
        }
        let initial = TrimProgress {
            v: VERSION,
            counted_from: self.read_head().await?.record.tree.size(),
            next: 0,
            debt: 0,
            flooded_ms: 0,
        };
        let revision = self
            .store
            .commit(
                Commit::default()
                    .guard_absent(PROGRESS_KEY)
                    .put(PROGRESS_KEY, &initial),
            )
            .await?;
        Ok((initial, revision))
    }

    /// Returns whether the log is over its limit. If it is far over, also turns on throttling of tenants that
    /// have used their share.
    async fn check_size_and_throttle(&self, total: u64, in_chainfire: u64) -> Result<bool, StoreError> {
        let (progress, _) = self.load_progress().await?;
        let counted_from = progress.counted_from;
        let size = self.read_head().await?.record.tree.size();
        let (start, _) = self.read_start().await?;
        let retained = size.saturating_sub(start.tree.size().max(counted_from));

        let oldest = self.store.list_from(AUDIT_RECORDS, AUDIT_RECORDS, 1).await?;
        let oldest = oldest.first().map(StoredEntry::read::<AuditRecord>).transpose()?;
        let first_unarchived = oldest.map_or(size, |record| record.n);
        let unarchived = size.saturating_sub(first_unarchived.max(counted_from));

        // A small excess is normal, because the log grows between two runs of maintenance.
        let is_far_over =
            |count: u64, limit: u64| count.saturating_sub(limit) > (limit / 4).max(2 * MIN_RECORDS);
        let should_throttle = is_far_over(retained, total) || is_far_over(unarchived, in_chainfire);
        self.shares.update_limit(Some(total), should_throttle);
        Ok(retained > total)
    }

    /// Expires the oldest blocks, at most `MAX_EXPIRED_BLOCKS_PER_SWEEP`, while the log is over its limit. Returns the number
    /// of records expired.
    pub(crate) async fn trim(&self, archive: &Archive, limits: AuditLimits) -> Result<u64, StoreError> {
        let total = limits.total.max(MIN_RECORDS);
        let mut expired = 0;
        let max_expired = MAX_EXPIRED_BLOCKS_PER_SWEEP as u64 * RECORDS_PER_BLOCK;
        loop {
            // The check comes first, so that throttling is also updated after the last block.
            let is_over_limit = self.check_size_and_throttle(total, limits.in_chainfire).await?;
            if !is_over_limit || expired >= max_expired {
                break;
            }
            let has_expired = self.expire_oldest_block(archive, Expiry::Size(total)).await?;
            if !has_expired {
                break;
            }
            expired += RECORDS_PER_BLOCK;
        }
        Ok(expired)
    }

    /// Appends again those records of `block` that must survive its expiry.
    ///
    /// Each batch is committed together with the progress and guarded by its revision. A retry after a crash,
    /// or a concurrent run on another server, therefore never appends a record twice.
    pub(super) async fn carry_forward(&self, block: &[StoredEntry], limit: u64) -> Result<(), StoreError> {
        let (mut progress, mut revision) = self.load_progress().await?;
        let mut records = Vec::new();
        let mut bytes = 0;
        let now = now_ms();
        // Detect a flood from the newest records.
        for stored in self
            .store
            .list_descending(AUDIT_RECORDS, None, block.len())
            .await?
        {
            let record: AuditRecord = stored.read()?;
            if record.excess {
                progress.flooded_ms = progress.flooded_ms.max(record.time_ms);
            }
        }

        let is_flooded = now.saturating_sub(progress.flooded_ms) < RECENT_WINDOW_MS;
        for (index, stored) in block.iter().enumerate() {
            let mut record: AuditRecord = stored.read()?;
            if record.n < progress.next {
                continue;
            }
            progress.next = record.n + 1;
            let is_recent = now.saturating_sub(record.time_ms) < RECENT_WINDOW_MS;
            // Recent records may fill half of the log. Older ones are carried only during a flood, and up to
            // a quarter.
            let max_debt = match (is_recent, is_flooded) {
                (true, _) => limit / 2,
                (false, true) => limit / 4,
                (false, false) => 0,
            };
            let is_log_maintenance = record.action.starts_with("audit.");
            if !record.excess && !is_log_maintenance && progress.debt < max_debt {
                // The copy gets a new number. It remembers its first one, however often it is carried.
                record.original_n = record.original_n.or(Some(record.n));
                record.logged_ms = Some(now);
                records.push(record);
                bytes += stored.value.len();
                progress.debt += 1;
            } else {
                progress.debt = progress.debt.saturating_sub(1);
            }
            let is_batch_full = records.len() == MAX_BATCH_OPS || bytes > MAX_CARRIED_BYTES;
            let is_last_record = index + 1 == block.len();
            if is_batch_full || is_last_record {
                let commit = Commit::default()
                    .guard(PROGRESS_KEY, revision)
                    .put(PROGRESS_KEY, &progress);
                revision = self
                    .commit(Audited::new(commit, std::mem::take(&mut records)))
                    .await?;
                bytes = 0;
            }
        }
        Ok(())
    }
}
