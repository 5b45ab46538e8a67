//! Decides when a group drops old entries from its log.
//!
//! The log is compacted whenever it holds too many entries. The service can also request a periodic *trim*
//! ([`crate::Input::TrimLog`]), which drops old entries however few they are. Either way, a worker thread
//! first makes the state machine durable.

use raft_engine::env::FileSystem;

use super::Group;
use crate::log::Log;
use crate::snapshot::OutgoingSnapshot;
use crate::{Checkpoint, Fatal, GroupId};

/// Ticks without progress after which the leader stops retaining entries for a member that received a
/// snapshot.
const CATCH_UP_TIMEOUT_TICKS: u64 = 600;
/// Number of consecutive log trims that retain the entries which an unresponsive follower lacks. This is long
/// enough for a reboot.
const LAGGING_GRACE_TRIMS: u32 = 6;

/// A compaction that waits for its state machine to be durable.
pub(crate) struct Compaction {
    pub(crate) group: GroupId,
    /// The last entry to drop.
    pub(crate) index: u64,
    pub(crate) checkpoint: Checkpoint,
}

impl<F: FileSystem> Group<F> {
    /// Returns the index up to which to compact, once at least `compact_entries` entries can be dropped.
    pub(crate) fn due_compaction_index(&mut self, log: &Log<F>, now: u64) -> Option<u64> {
        let truncated = self.node.store().truncated_index();
        let min_entries = self.config.compact_entries;
        let is_due = |index: u64| index.saturating_sub(truncated) >= min_entries;
        let index = self.applied.saturating_sub(self.config.keep_entries);
        if self.compaction_job.is_some() || !is_due(index) {
            return None;
        }
        // Members that are catching up may lower the index.
        let index = self.limit_for_catching_up(index, log.used_bytes(), now);
        is_due(index).then_some(index)
    }

    /// Begins to drop the entries up to `index`, as a part of the job with the number `job`. Returns `None` if
    /// none can be dropped now.
    pub(crate) fn begin_compaction(&mut self, job: u64, index: u64) -> Option<Compaction> {
        // `raft` still reads the entries that it does not know to be applied.
        let index = index.min(self.node.raft.raft_log.applied);
        if index <= self.node.store().truncated_index() {
            return None;
        }
        let checkpoint = self.machine.as_mut()?.checkpoint();
        self.compaction_job = Some(job);
        Some(Compaction {
            group: self.id,
            index,
            checkpoint,
        })
    }

    /// Drops the entries up to `index`, which `job` has made durable in the state machine.
    pub(crate) fn finish_compaction(&mut self, log: &mut Log<F>, job: u64, index: u64) -> Result<(), Fatal> {
        // The job may have been superseded, or may belong to an earlier replica of the group.
        let is_current = self.compaction_job.take_if(|current| *current == job).is_some();
        if !is_current || index <= self.node.store().truncated_index() {
            return Ok(());
        }
        let mut batch = log.new_batch();
        let compacted = self.node.mut_store().compact(&mut batch, index);
        compacted.map_err(|e| self.fatal("compacting the log", &e))?;
        log.enqueue(batch).map(drop)
    }

    /// Records a trim, and returns the index up to which it may compact.
    ///
    /// A trim drops the entries that were already applied at the previous trim, except those that a follower
    /// still lacks. For an unresponsive follower, they are retained only for `LAGGING_GRACE_TRIMS` trims, and
    /// only while the log is within `hold_log_bytes`.
    pub(crate) fn next_trim_index(&mut self, log_bytes: u64, now: u64) -> u64 {
        let applied_at_last_trim = std::mem::replace(&mut self.applied_at_last_trim, self.applied);
        let mut trim_index = self.limit_for_catching_up(applied_at_last_trim, log_bytes, now);

        let mut lagging = self.follower_progress(now);
        lagging.retain(|follower| follower.matched < trim_index);
        self.lagging_trims = if lagging.is_empty() {
            0
        } else {
            self.lagging_trims.saturating_add(1)
        };

        let in_grace_period =
            self.lagging_trims <= LAGGING_GRACE_TRIMS && log_bytes <= self.config.hold_log_bytes;
        for follower in lagging {
            if follower.active || in_grace_period {
                trim_index = trim_index.min(follower.matched);
            }
        }
        trim_index
    }

    /// Lowers `compact_index`, so that the log keeps the entries that members need after a snapshot. Only a
    /// leader does so, and only while the log is within `hold_log_bytes`.
    ///
    /// Without this limit, the log could be compacted past a large snapshot while it is being sent. The
    /// member would then need another snapshot, and might never catch up.
    fn limit_for_catching_up(&mut self, compact_index: u64, log_bytes: u64, now: u64) -> u64 {
        if !self.is_leader() || log_bytes > self.config.hold_log_bytes {
            self.catching_up.clear();
            return compact_index;
        }
        self.update_catching_up(now);
        let snapshot_indices = self.outgoing_snapshots.values().map(OutgoingSnapshot::index);
        let matched_indices = self.catching_up.values().map(|member| member.matched);
        snapshot_indices
            .chain(matched_indices)
            .fold(compact_index, u64::min)
    }

    /// Records the progress of the members in `catching_up`, and stops tracking those that were removed, have
    /// caught up, or have stalled.
    fn update_catching_up(&mut self, now: u64) {
        // A member has caught up when it needs only entries that every compaction keeps.
        let caught_up_index = self.applied.saturating_sub(self.config.keep_entries);
        let members = self.node.raft.prs();
        self.catching_up.retain(|id, member| {
            let Some(progress) = members.get(*id) else {
                return false;
            };
            if progress.matched > member.matched {
                member.matched = progress.matched;
                member.last_progress_at = now;
            }
            let is_behind = member.matched < caught_up_index;
            let is_advancing = now.saturating_sub(member.last_progress_at) < CATCH_UP_TIMEOUT_TICKS;
            is_behind && is_advancing
        });
    }
}
