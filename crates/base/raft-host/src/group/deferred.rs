//! A leader applies the removal of a voter only once enough of the remaining voters know that it is
//! committed.
//!
//! A membership change takes effect on each member when that member applies it. Suppose that only the leader
//! knows that a removal is committed. It reports success, and the removed member is stopped, but the
//! followers still count that member. If the leader now fails, they have no quorum.
//!
//! The leader therefore waits before it applies the removal and all later entries. The wait
//! costs one round trip, and needs no members other than those that the commit needed.

use raft::eraftpb::Entry;
use raft_engine::env::FileSystem;

use super::Group;
use crate::log::Log;
use crate::round::{Output, Reply};
use crate::{ConfChangeError, Fatal};

impl<F: FileSystem> Group<F> {
    /// Whether a committed membership change has to wait.
    fn must_defer(&self, change: &Entry) -> bool {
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

    /// Whether the next entry to apply is a removal that still has to wait.
    pub(super) fn is_removal_deferred(&self) -> bool {
        self.deferred_removal
            .as_ref()
            .is_some_and(|removal| removal.index == self.applied + 1 && self.must_defer(removal))
    }

    /// Applies the membership change that is the next entry, unless it has to wait.
    pub(super) fn apply_or_defer_conf_change(
        &mut self,
        log: &mut Log<F>,
        change: Entry,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        if self.must_defer(&change) {
            self.deferred_removal = Some(change);
            return Ok(());
        }
        self.deferred_removal = None;
        if !self.is_leader() && !self.removed_voters(&change).is_empty() {
            // This node is no longer the leader. The change is committed, but a quorum may not know that, so
            // the requester must not be told that it succeeded.
            for change in std::mem::take(&mut self.conf_changes).into_values() {
                out.replies
                    .push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
            }
        }
        self.apply_conf_change(log, &change, out)
    }
}
