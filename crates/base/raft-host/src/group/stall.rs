//! A leader whose disk hangs hands over to a follower. It keeps sending heartbeats, so no follower would
//! start an election, but sooner or later it can apply no more entries.

use raft_engine::env::FileSystem;

use super::Group;
use crate::successors::rank_successors;

/// A sync of the log hangs if it takes this many election timeouts.
const HUNG_SYNC_TIMEOUTS: u64 = 2;
/// A worker hangs if one entry takes it this many election timeouts. A large entry may take several.
const HUNG_APPLY_TIMEOUTS: u64 = 10;

impl<F: FileSystem> Group<F> {
    /// Called at each tick. A transfer that fails is repeated after `raft` has abandoned it.
    pub(super) fn hand_over_if_stalled(&mut self, now: u64) {
        if self.machine.is_none() {
            self.slow_apply_ticks += 1;
        }
        let election_ticks = self.config.election_ticks as u64;
        let sync_ticks = self
            .unsynced
            .queue
            .front()
            .map_or(0, |oldest| now - oldest.queued_at);
        let is_stalled = sync_ticks > HUNG_SYNC_TIMEOUTS * election_ticks
            || self.slow_apply_ticks > HUNG_APPLY_TIMEOUTS * election_ticks;
        if !is_stalled || self.node.raft.lead_transferee.is_some() {
            return;
        }

        // A follower that lacks committed entries may have a slow disk itself.
        let committed = self.node.raft.raft_log.committed;
        let followers = self.follower_progress(now);
        let successor = rank_successors(self.id, self.membership(), &followers)
            .into_iter()
            .find(|follower| !follower.is_disconnected && follower.matched >= committed);
        if let Some(successor) = successor {
            tracing::warn!(
                group = self.id,
                to = successor.id,
                "transferring leadership: this node's disk hangs"
            );
            self.node.transfer_leader(successor.id);
        }
    }
}
