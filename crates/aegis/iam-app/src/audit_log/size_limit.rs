//! Keeps the audit log within its size limit.
//!
//! Each tenant (a user or a project) has a *share*, a daily allowance of records. Records beyond the share
//! are marked `excess`, and their presence is a *flood*.
//!
//! A Merkle log can be truncated only at its start, so a flood from one tenant would push out the records of
//! all others. To prevent that, records within their tenant's share are appended again ("carried forward")
//! before their block of 256 expires.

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
    /// The log's size when the limit was first enforced. Earlier records do not count towards the limit, so
    /// that upgrading to a release with a limit deletes nothing.
    counted_from: u64,
    /// The number of the next record to examine. Earlier records have been carried forward or may be dropped.
    next: u64,
    /// Grows by one for each record that is carried forward, and shrinks by one for each that is dropped.
    /// Carrying does not make the log smaller, so it stops once this reaches half the size limit.
    debt: u64,
    /// The time of the newest `excess` record seen so far, in Unix milliseconds.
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
        let commit = Commit::default()
            .guard_absent(PROGRESS_KEY)
            .put(PROGRESS_KEY, &initial);
        let revision = self.store.commit(commit).await?;
        Ok((initial, revision))
    }

    /// Returns whether the log has more than `total_limit` records. If it is far over either limit, also
    /// turns on throttling, which rejects the changes of tenants that have used their share.
    async fn check_size_and_throttle(
        &self,
        total_limit: u64,
        chainfire_limit: u64,
    ) -> Result<bool, StoreError> {
        let (progress, _) = self.load_progress().await?;
        let counted_from = progress.counted_from;
        let log_size = self.read_head().await?.record.tree.size();

        // Count the records that have not expired.
        let (start, _) = self.read_start().await?;
        let first_retained = start.tree.size();
        let retained = log_size.saturating_sub(first_retained.max(counted_from));

        // Count the records that are still in Chainfire.
        let oldest = self.store.list_from(AUDIT_RECORDS, AUDIT_RECORDS, 1).await?;
        let first_unarchived = match oldest.first() {
            Some(stored) => stored.read::<AuditRecord>()?.n,
            None => log_size,
        };
        let unarchived = log_size.saturating_sub(first_unarchived.max(counted_from));

        // Being slightly over a limit is normal, because the log grows between two runs of maintenance.
        let is_far_over =
            |count: u64, limit: u64| count.saturating_sub(limit) > (limit / 4).max(2 * MIN_RECORDS);
        let should_throttle = is_far_over(retained, total_limit) || is_far_over(unarchived, chainfire_limit);
        self.shares.update_limit(Some(total_limit), should_throttle);
        Ok(retained > total_limit)
    }

    /// Expires the oldest blocks, at most `MAX_EXPIRED_BLOCKS_PER_SWEEP`, while the log is over its limit.
    /// Returns the number of records expired.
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
        let now = now_ms();

        // Look for a flood among the newest records.
        let newest = self
            .store
            .list_descending(AUDIT_RECORDS, None, block.len())
            .await?;
        for stored in newest {
            let record: AuditRecord = stored.read()?;
            if record.excess {
                progress.flooded_ms = progress.flooded_ms.max(record.time_ms);
            }
        }
        let is_flooded = now.saturating_sub(progress.flooded_ms) < RECENT_WINDOW_MS;

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (index, stored) in block.iter().enumerate() {
            let mut record: AuditRecord = stored.read()?;
            // Skip the records that an earlier, interrupted run has already handled.
            if record.n < progress.next {
                continue;
            }
            progress.next = record.n + 1;
            let is_recent = now.saturating_sub(record.time_ms) < RECENT_WINDOW_MS;
            // Recent records may fill half of the log. Older records may fill a quarter, and only during a
            // flood; otherwise they simply expire.
            let max_debt = if is_recent {
                limit / 2
            } else if is_flooded {
                limit / 4
            } else {
                0
            };
            let is_log_maintenance = record.action.starts_with("audit.");
            if !record.excess && !is_log_maintenance && progress.debt < max_debt {
                // The copy gets a new number. It keeps the original number, however often it is carried.
                record.original_n = record.original_n.or(Some(record.n));
                record.logged_ms = Some(now);
                batch.push(record);
                batch_bytes += stored.value.len();
                progress.debt += 1;
            } else {
                progress.debt = progress.debt.saturating_sub(1);
            }

            let is_batch_full = batch.len() == MAX_BATCH_OPS || batch_bytes > MAX_CARRIED_BYTES;
            let is_last_record = index + 1 == block.len();
            if is_batch_full || is_last_record {
                let commit = Commit::default()
                    .guard(PROGRESS_KEY, revision)
                    .put(PROGRESS_KEY, &progress);
                revision = self
                    .commit(Audited::new(commit, std::mem::take(&mut batch)))
                    .await?;
                batch_bytes = 0;
            }
        }
        Ok(())
    }
}
