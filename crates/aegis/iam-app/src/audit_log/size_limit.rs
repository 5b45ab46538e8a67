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
    /// Carrying does not make the log smaller, so it stops while this is at or above [`max_debt`].
    debt: u64,
    /// The time of the newest `excess` record seen so far, in Unix milliseconds.
    flooded_ms: u64,
}

/// Returns the [`TrimProgress::debt`] at which a record is dropped instead of being carried forward. Recent
/// records may fill half of the log. Older records may fill a quarter, and only during a flood.
const fn max_debt(max_records: u64, is_recent: bool, is_flooded: bool) -> u64 {
    if is_recent {
        max_records / 2
    } else if is_flooded {
        max_records / 4
    } else {
        0
    }
}

/// Returns whether `count` exceeds `limit` by more than a margin. Being slightly over a limit is normal,
/// because the log grows between two runs of maintenance.
fn is_far_over(count: u64, limit: u64) -> bool {
    let margin = (limit / 4).max(2 * MIN_RECORDS);
    count.saturating_sub(limit) > margin
}

/// The numbers of records that count towards the two [`AuditLimits`].
struct RecordCounts {
    total: u64,
    in_chainfire: u64,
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

    async fn count_records(&self) -> Result<RecordCounts, StoreError> {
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

        Ok(RecordCounts {
            total: retained,
            in_chainfire: unarchived,
        })
    }

    /// Expires the oldest blocks, at most `MAX_EXPIRED_BLOCKS_PER_SWEEP`, while the log is over its limit.
    /// Returns the number of records expired.
    ///
    /// While the log is far over either limit, this also turns on throttling, which rejects the changes of
    /// tenants that have used their share.
    pub(crate) async fn trim(&self, archive: &Archive, limits: AuditLimits) -> Result<u64, StoreError> {
        let max_records = limits.total.max(MIN_RECORDS);
        let mut expired = 0;
        let max_expired = MAX_EXPIRED_BLOCKS_PER_SWEEP as u64 * RECORDS_PER_BLOCK;
        loop {
            // Throttling is updated first, so that it also reflects the expiry of the last block.
            let counts = self.count_records().await?;
            let should_throttle = is_far_over(counts.total, max_records)
                || is_far_over(counts.in_chainfire, limits.in_chainfire);
            self.shares.update_limit(Some(max_records), should_throttle);

            if counts.total <= max_records || expired >= max_expired {
                break;
            }
            let has_expired = self
                .expire_oldest_block(archive, Expiry::Size { max_records })
                .await?;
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
    pub(super) async fn carry_forward(
        &self,
        block: &[StoredEntry],
        max_records: u64,
    ) -> Result<(), StoreError> {
        let (mut progress, mut revision) = self.load_progress().await?;
        let now = now_ms();

        // Look for a flood in the newest block's worth of records.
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
            let has_room = progress.debt < max_debt(max_records, is_recent, is_flooded);
            let is_log_maintenance = record.action.starts_with("audit.");
            let should_carry = has_room && !record.excess && !is_log_maintenance;
            if should_carry {
                // The copy gets a new number. It remembers its first number, however often it is carried.
                if record.original_n.is_none() {
                    record.original_n = Some(record.n);
                }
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
