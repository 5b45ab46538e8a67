//! What a VM's task knows about the VM's snapshots and layer merges. The state is kept only in memory; after
//! a restart it is rebuilt from the disks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_client::agent::{Assignment, SnapshotReport, SnapshotSeen, SnapshotStatus};
use plasmavmc_hypervisor::HypervisorError;
use tokio::sync::oneshot;
use tokio::time::Instant;

const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) const MISSING_DATA_MESSAGE: &str =
    "its data is not on the VM's disks, which were recreated or restored since";

/// The outcome of a finished rollback.
#[derive(Debug, Default)]
pub(super) struct FinishedRollback {
    pub(super) id: String,
    /// The reason that the rollback was refused; empty if it succeeded.
    pub(super) error: String,
}

/// The state of the VM's snapshots in one epoch, that is, since the VM was last assigned to this node.
#[derive(Debug, Default)]
pub(in crate::vm) struct Snapshots {
    pub(super) epoch: u64,
    pub(super) observed: BTreeMap<String, SnapshotSeen>,
    /// The snapshots in `observed` that failed because their data is not on the disks.
    pub(super) lost: BTreeSet<String>,
    /// Snapshots whose layers have been released for merging. They are reported as deleted once their space
    /// has been reclaimed.
    pub(super) unpinned: Vec<String>,
    pub(super) last_rollback: FinishedRollback,
    /// Whether the disks have been created as clones of those of the source VM.
    pub(super) cloned: bool,
    pub(super) reclaim: ReclaimState,
}

impl Snapshots {
    /// Returns the report for the control plane, or `None` if the assignment has no snapshot plan.
    pub(in crate::vm) fn report(&self, assignment: &Assignment) -> Option<SnapshotReport> {
        let plan = assignment.snapshots.as_ref()?;
        if self.epoch != assignment.epoch {
            return Some(SnapshotReport::default());
        }
        let observations = plan
            .snapshots
            .iter()
            .filter_map(|spec| self.observed.get(&spec.id));
        Some(SnapshotReport {
            snapshots: observations.cloned().collect(),
            rollback_id: self.last_rollback.id.clone(),
            rollback_error: self.last_rollback.error.clone(),
            cloned: self.cloned,
        })
    }

    /// Returns whether an assigned clone or rollback has yet to replace the disks.
    pub(in crate::vm) fn replaces_disks(&self, assignment: &Assignment) -> bool {
        let Some(plan) = &assignment.snapshots else {
            return false;
        };
        let is_clone_pending = plan.clone_source.is_some() && !self.cloned;
        let is_rollback_pending = plan
            .rollback
            .as_ref()
            .is_some_and(|rollback| rollback.id != self.last_rollback.id);
        is_clone_pending || is_rollback_pending
    }

    /// Call this when the disks have been removed, so that they can be cloned again.
    pub(in crate::vm) const fn forget_clone(&mut self) {
        self.cloned = false;
    }

    /// Forgets the ready and lost snapshots, so that they are looked up again. Call this when the disks have
    /// changed.
    pub(in crate::vm) fn recheck(&mut self) {
        let lost = std::mem::take(&mut self.lost);
        self.observed
            .retain(|id, observation| observation.status() != SnapshotStatus::Ready && !lost.contains(id));
    }

    pub(super) fn status(&self, id: &str) -> SnapshotStatus {
        self.observed
            .get(id)
            .map(SnapshotSeen::status)
            .unwrap_or_default()
    }

    pub(super) fn record_lost(&mut self, id: &str) {
        let consistent = false;
        self.record_status(
            id,
            SnapshotStatus::Failed,
            MISSING_DATA_MESSAGE.to_owned(),
            consistent,
        );
        self.lost.insert(id.to_owned());
    }

    /// `consistent` says that the guest's file systems were at rest when the snapshot was taken.
    pub(super) fn record_status(
        &mut self,
        id: &str,
        status: SnapshotStatus,
        error: String,
        consistent: bool,
    ) {
        let observation = SnapshotSeen {
            id: id.to_owned(),
            status: status.into(),
            error,
            consistent,
        };
        self.lost.remove(id);
        self.observed.insert(id.to_owned(), observation);
    }

    pub(in crate::vm) const fn is_merging(&self) -> bool {
        self.reclaim.merge.is_some()
    }

    /// Returns when the VM's task must wake up: at `until`, or earlier if a merge needs polling.
    pub(in crate::vm) fn wake_at(&self, until: Instant) -> Instant {
        match self.reclaim.merge {
            Some(_) => until.min(Instant::now() + MERGE_POLL_INTERVAL),
            None => until,
        }
    }
}

/// The state of a VM's background layer merging.
#[derive(Debug, Default)]
pub(super) struct ReclaimState {
    pub(super) merge: Option<Merge>,
    /// Whether QEMU is known to have no unfinished snapshot, and no merge other than `merge`.
    pub(super) settled: bool,
    /// The epoch and generation of the last assignment.
    pub(super) assignment_version: (u64, u64),
    /// The earliest time at which the next merge may start.
    pub(super) not_before: Option<Instant>,
    /// The directory of the disk that is being reclaimed.
    pub(super) current_disk: Option<PathBuf>,
    /// The directories of the disks that failed in this round. They are skipped so that they do not block the
    /// others.
    pub(super) failed_disks: Vec<PathBuf>,
}

#[derive(Debug)]
pub(super) enum Merge {
    /// The running guest's QEMU process does the merge.
    InQemu,
    /// `qemu-img` runs in a task, which ends when `cancel` is dropped.
    Offline {
        cancel: oneshot::Sender<()>,
        result: oneshot::Receiver<Result<(), HypervisorError>>,
    },
}
