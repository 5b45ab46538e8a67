//! Keeps the audit log within its size limit.
//!
//! A Merkle log can only lose its beginning. So that one tenant's flood does not push out everybody else's records, those
//! that are within their tenant's share are appended again before their block expires.

use serde::{Deserialize, Serialize};

use super::{Audited, BLOCK, DAY_MS, Expiry, MAX_BATCH_OPS, MAX_BLOCKS, Trail};
use crate::app::now_ms;
use crate::archive::Archive;
use crate::store::records::{AuditRecord, TRAIL, VERSION};
use crate::store::{Commit, StoreError, Stored};

const PROGRESS: &str = "/aegis/v1/trail/size-limit";
const RECENT_MS: u64 = 7 * DAY_MS;
const MIN_RECORDS: u64 = 4 * BLOCK;
/// Of one transaction, apart from its last record.
const MAX_CARRIED_BYTES: usize = 256 << 10;

/// How many records the log may have.
#[derive(Clone, Copy, Debug)]
pub struct AuditLimits {
    pub total: u64,
    /// Before they are archived.
    pub in_chainfire: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Progress {
    v: u32,
    /// Earlier records predate the limit and do not count, so an upgrade deletes nothing.
    counted_from: u64,
    /// Earlier records have been appended again, or may go.
    next: u64,
    /// Records appended again, less those dropped since. At half the limit nothing more is kept, so the log does shrink.
    debt: u64,
    /// When a tenant was last seen to exceed its share. Without a flood, old records simply expire.
    flooded_ms: u64,
}

impl Trail {
    async fn progress(&self) -> Result<(Progress, i64), StoreError> {
        if let Some(stored) = self.store.get(PROGRESS).await? {
            return Ok((stored.read()?, stored.mod_revision));
        }
        let first = Progress {
            v: VERSION,
            counted_from: self.read_head().await?.record.tree.size(),
            next: 0,
            debt: 0,
            flooded_ms: 0,
        };
        let at = self
            .store
            .commit(Commit::default().guard(PROGRESS, 0).put(PROGRESS, &first))
            .await?;
        Ok((first, at))
    }

    /// Whether the log is over its limit. If it is far over, tenants that have used their share must wait.
    async fn measure(&self, total: u64, in_chainfire: u64) -> Result<bool, StoreError> {
        let from = self.progress().await?.0.counted_from;
        let size = self.read_head().await?.record.tree.size();
        let kept = size.saturating_sub(self.read_start().await?.0.tree.size().max(from));
        let oldest = self.store.list_on(TRAIL, TRAIL, 1).await?;
        let oldest = oldest.first().map(Stored::read::<AuditRecord>).transpose()?;
        let unarchived = size.saturating_sub(oldest.map_or(size, |record| record.n).max(from));
        let is_far_over =
            |count: u64, limit: u64| count.saturating_sub(limit) > (limit / 4).max(2 * MIN_RECORDS);
        self.shares.set(
            Some(total),
            is_far_over(kept, total) || is_far_over(unarchived, in_chainfire),
        );
        Ok(kept > total)
    }

    /// Expires some of the oldest blocks if the log is over its limit, and returns how many records they had.
    pub(crate) async fn trim(&self, archive: &Archive, limits: AuditLimits) -> Result<u64, StoreError> {
        let total = limits.total.max(MIN_RECORDS);
        let mut gone = 0;
        while self.measure(total, limits.in_chainfire).await? && gone < MAX_BLOCKS as u64 * BLOCK {
            if !self.forget_block(archive, Expiry::Size(total)).await? {
                break;
            }
            gone += BLOCK;
        }
        Ok(gone)
    }

    /// Appends again what must outlast this block. Safe to repeat, and on several servers at once.
    pub(super) async fn carry_forward(&self, block: &[Stored], limit: u64) -> Result<(), StoreError> {
        let (mut progress, mut at) = self.progress().await?;
        let mut records = Vec::new();
        let mut bytes = 0;
        let now = now_ms();
        for stored in self.store.list_back(TRAIL, None, block.len()).await? {
            let record: AuditRecord = stored.read()?;
            if record.excess {
                progress.flooded_ms = progress.flooded_ms.max(record.time_ms);
            }
        }
        let is_flooded = now.saturating_sub(progress.flooded_ms) < RECENT_MS;
        for (index, stored) in block.iter().enumerate() {
            let mut record: AuditRecord = stored.read()?;
            if record.n < progress.next {
                continue;
            }
            progress.next = record.n + 1;
            let is_recent = now.saturating_sub(record.time_ms) < RECENT_MS;
            let room = match (is_recent, is_flooded) {
                (true, _) => limit / 2,
                (false, true) => limit / 4,
                (false, false) => 0,
            };
            if !record.excess && !record.action.starts_with("audit.") && progress.debt < room {
                record.original_n = record.original_n.or(Some(record.n));
                record.logged_ms = Some(now);
                records.push(record);
                bytes += stored.value.len();
                progress.debt += 1;
            } else {
                progress.debt = progress.debt.saturating_sub(1);
            }
            if records.len() == MAX_BATCH_OPS || bytes > MAX_CARRIED_BYTES || index + 1 == block.len() {
                let commit = Commit::default().guard(PROGRESS, at).put(PROGRESS, &progress);
                at = self
                    .commit(Audited::new(commit, std::mem::take(&mut records)))
                    .await?;
                bytes = 0;
            }
        }
        Ok(())
    }
}
