//! A leader applies the removal of a voter only once enough of the remaining voters know that it is
//! committed.
//!
//! A membership change takes effect on each member when that member applies it. Suppose that only the leader
//! knows that a removal is committed. It reports success, and the removed member is stopped, but the
//! followers still count that member. If the leader now fails, they have no quorum.
//!
//! The leader therefore keeps the removal, and all later entries, in `Group::deferred` for a while. The wait
//! costs one round trip, and needs no members other than those that the commit needed.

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
            .filter(|(_, progress)| progress.committed_index >= change.index)
            .map(|(id, _)| *id);
        // A removed voter need not know of the commit, so it is counted like an informed one, as is this
        // leader. Once these form a quorum, every majority of the remaining voters includes an informed
        // voter. In an election, the others then learn of the commit from that voter's messages.
        let counted = informed.chain(removed).chain([self.config.node]);
        !members.has_quorum(&counted.collect())
    }

    /// Defers `change`, and persists the commit index before any member learns of it. Otherwise a restart
    /// would have to commit the change again, and the removed member may no longer be there to help.
    pub(super) fn defer(&mut self, log: &mut Log<F>, change: Entry) -> Result<(), Fatal> {
        let mut batch = log.new_batch();
        let stored = self.node.mut_store().set_committed(&mut batch, change.index);
        stored.map_err(|e| self.fatal("storing the commit index", &e))?;
        log.commit(batch)?;
        self.deferred.push(change);
        Ok(())
    }

    /// Applies the deferred entries once they no longer have to wait. `raft` does not signal that, so this is
    /// called before every check for a `Ready`.
    pub(super) fn apply_deferred(&mut self, log: &mut Log<F>, out: &mut Output) -> Result<(), Fatal> {
        let Some(removal) = self.deferred.first() else {
            return Ok(());
        };
        if self.must_defer(removal) {
            return Ok(());
        }
        if !self.is_leader() {
            // The wait ended only because this node is no longer the leader. The change is committed, but a
            // quorum may not know that, so the requester must not be told that it succeeded.
            for change in std::mem::take(&mut self.conf_changes).into_values() {
                out.replies
                    .push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
            }
        }
        let entries = std::mem::take(&mut self.deferred);
        // A snapshot that is waiting to be installed supersedes these entries: it contains them, and `raft`
        // already uses its membership.
        if self.pending_snapshot.is_none() {
            self.apply(log, entries, out)?;
            self.node.advance_apply_to(self.applied);
        }
        Ok(())
    }
}
