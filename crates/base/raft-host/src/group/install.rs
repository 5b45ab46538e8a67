//! Replaces a group's state machine and log with a snapshot that `raft` has accepted.
//!
//! 1. The log records the intent.
//! 2. A worker thread syncs the log and restores the state machine. Other groups go on meanwhile. This group
//!    drops its peers' messages, and takes nothing from `raft`.
//! 3. The log is reset to begin after the snapshot.
//!
//! If a crash interrupts this, `Group::open` finishes or aborts the installation.

use std::sync::Arc;

use raft_engine::env::FileSystem;

use super::Group;
use super::conf_change::publish_membership;
use crate::log::{Log, LogWriter, SnapshotPosition};
use crate::round::{Output, Reply};
use crate::{Fatal, MachineError, Membership, ProposeError, SnapshotSink, StateMachine, convert};

/// A received snapshot that `raft` has accepted.
pub(super) struct PendingSnapshot {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) membership: Membership,
    pub(super) sink: Box<dyn SnapshotSink>,
}

/// The worker's part of an installation.
pub(crate) struct Restore {
    machine: Box<dyn StateMachine>,
    index: u64,
    sink: Box<dyn SnapshotSink>,
    log: Arc<LogWriter>,
}

/// The state machine after [`Restore::run`].
pub(crate) type Restored = Result<Box<dyn StateMachine>, MachineError>;

impl Restore {
    pub(crate) fn run(mut self) -> Restored {
        self.log.sync()?;
        self.machine.restore(self.index, self.sink)?;
        Ok(self.machine)
    }
}

impl<F: FileSystem> Group<F> {
    pub(super) fn is_installing(&self) -> bool {
        self.node.store().installing().is_some()
    }

    /// Begins to install `pending_snapshot`, if there is one.
    pub(super) fn begin_install(&mut self, log: &mut Log<F>, out: &mut Output) -> Result<(), Fatal> {
        let Some(snapshot) = self.pending_snapshot.take() else {
            return Ok(());
        };
        let Some(machine) = self.machine.take() else {
            return Err(self.fatal("installing a snapshot", &"a worker has the state machine"));
        };
        let position = SnapshotPosition {
            index: snapshot.index,
            term: snapshot.term,
            membership: Some(convert::membership_to_record(&snapshot.membership)),
        };
        let mut batch = log.new_batch();
        let begun = self.node.mut_store().begin_install(&mut batch, position);
        begun.map_err(|e| self.fatal("installing a snapshot", &e))?;
        log.enqueue(batch)?;

        // The snapshot may or may not contain this node's pending proposals from earlier terms.
        for id in self.proposals.on_snapshot_accepted(snapshot.term) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Unknown)));
        }

        let restore = Restore {
            machine,
            index: snapshot.index,
            sink: snapshot.sink,
            log: log.writer().clone(),
        };
        if restore.sink.ends_other_groups() {
            return self.finish_install(log, restore.run(), out);
        }
        self.restore = Some(restore);
        Ok(())
    }

    /// Returns the work that the caller must run on a worker thread, if there is any.
    pub(crate) fn take_restore(&mut self) -> Option<Restore> {
        self.restore.take()
    }

    /// Takes the state machine back, and resets the log.
    pub(crate) fn finish_install(
        &mut self,
        log: &mut Log<F>,
        restored: Restored,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        self.machine = Some(restored.map_err(|e| self.fatal("restoring a snapshot", &e))?);
        self.slow_apply_ticks = 0;

        let before = self.membership().clone();
        let mut batch = log.new_batch();
        let finished = self.node.mut_store().finish_install(&mut batch);
        finished.map_err(|e| self.fatal("installing a snapshot", &e))?;
        log.commit(batch)?;

        let position = self.log_summary();
        self.applied = position.last_index;
        publish_membership(self.id, &before, position.membership, out);
        Ok(())
    }
}
