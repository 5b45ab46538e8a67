//! A leader applies the removal of a voter only once enough of the remaining voters know that it is committed.
//!
//! A change takes effect on each member when that member applies it. If only the leader knew that a removal
//! was committed, the removed member could be stopped while the followers still count it, and a failure of
//! the leader would then leave them without a quorum. The wait costs one round trip and needs only the
//! members that the commit needed.

use raft::eraftpb::Entry;
use raft_engine::env::FileSystem;

use super::Group;
use crate::log::Log;
use crate::round::{Output, Reply};
use crate::{ConfChangeError, Fatal};

impl<F: FileSystem> Group<F> {
    /// Whether a committed membership change has to wait.
    pub(super) fn must_defer(&self, change: &Entry) -> bool {
        let removed = self.removed_voters(change);
        if removed.is_empty() || !self.is_leader() {
            return false;
        }
        let members = self.node.raft.prs();
        let informed = members
            .iter()
            .filter(|(_, progress)| progress.committed_index >= change.index);
        // Count the members that know of the commit, this leader, and the removed voters. Once they form a quorum,
        // every majority of the remaining voters includes one that knows of the commit. The others then learn of
        // it from that voter's vote messages.
        let counted = informed
            .map(|(id, _)| *id)
            .chain(removed)
            .chain([self.config.node]);
        !members.has_quorum(&counted.collect())
    }

    /// Defers `change`, and persists the commit index before any member learns of it. After a restart, the
    /// removed member may no longer be there to help commit it again.
    pub(super) fn defer(&mut self, log: &mut Log<F>, change: Entry) -> Result<(), Fatal> {
        let mut batch = log.new_batch();
        let stored = self.node.mut_store().set_committed(&mut batch, change.index);
        stored.map_err(|e| self.fatal("storing the commit index", &e))?;
        log.commit(batch)?;
        self.deferred.push(change);
        Ok(())
    }

    /// Applies the deferred entries once they no longer have to wait. `raft` does not signal that, so every
    /// pass checks.
    pub(super) fn apply_deferred(&mut self, log: &mut Log<F>, out: &mut Output) -> Result<(), Fatal> {
        if self.deferred.first().is_none_or(|change| self.must_defer(change)) {
            return Ok(());
        }
        if !self.is_leader() {
            // The change is committed, but its caller must not rely on a quorum knowing that.
            for change in std::mem::take(&mut self.conf_changes).into_values() {
                out.replies
                    .push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
            }
        }
        let entries = std::mem::take(&mut self.deferred);
        // A pending snapshot already contains these entries, and `raft` already uses its membership.
        if self.pending_snapshot.is_none() {
            self.apply(log, entries, out)?;
            self.node.advance_apply_to(self.applied);
        }
        Ok(())
    }
}
