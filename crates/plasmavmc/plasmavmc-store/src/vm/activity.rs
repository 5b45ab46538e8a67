//! The unfinished activities of a VM, as derived from its record.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_core::Desired;
use plasmavmc_core::admission::Activity;
use uuid::Uuid;

use crate::records::VmRecord;

/// An unfinished activity that may block other requests.
#[derive(Clone, Debug)]
pub struct OngoingActivity {
    pub activity: Activity,
    /// Whether this is a queued request that has not started yet.
    pub is_queued: bool,
    pub operation: Option<Uuid>,
    /// A description for users, such as "VM `web` is migrating".
    pub message: String,
}

impl OngoingActivity {
    pub fn new(subject: &str, activity: Activity, operation: Option<Uuid>) -> Self {
        Self {
            activity,
            is_queued: false,
            operation,
            message: format!("{subject} is {}", activity.describe()),
        }
    }

    /// Returns the error for a request that this activity blocks.
    pub fn error(&self, kind: ErrorKind) -> ApiError {
        let advice = match self.activity {
            Activity::Delete | Activity::DeleteVolume => "create a new one after the deletion has finished",
            _ => "try again when that has finished",
        };
        let command = self
            .operation
            .map_or_else(|| "list".to_owned(), |id| format!("show {id}"));
        ApiError::new(kind, &self.message).hint(format!("{advice}; `hearth op {command}` shows its progress"))
    }
}

impl VmRecord {
    pub fn activities(&self) -> Vec<OngoingActivity> {
        let subject = format!("VM `{}`", self.name);
        let busy = |activity, operation| OngoingActivity::new(&subject, activity, operation);
        if self.desired == Desired::Deleted {
            return vec![busy(Activity::Delete, self.operation.map(|last| last.id))];
        }
        let snapshots = &self.snapshots;
        let mut activities = Vec::new();
        activities.extend(self.hold.iter().map(|hold| OngoingActivity {
            message: format!("{subject} is {}", hold.reason),
            ..busy(Activity::Hold, None)
        }));
        activities.extend(self.migration.iter().map(|migration| OngoingActivity {
            message: format!("{subject} is migrating to node {}", migration.to),
            ..busy(Activity::Migrate, Some(migration.operation))
        }));
        activities.extend(
            snapshots
                .clone_source
                .iter()
                .map(|_| busy(Activity::Provision, None)),
        );
        activities.extend(
            snapshots
                .rollback
                .map(|rollback| busy(Activity::Rollback, Some(rollback.operation))),
        );
        activities.extend(self.disks.current_move.iter().map(|disk_move| OngoingActivity {
            message: format!("{subject} is moving a disk to {}", disk_move.to.location),
            ..busy(Activity::Move, disk_move.id.parse().ok())
        }));
        activities.extend(snapshots.clones.first().map(|_| busy(Activity::Clone, None)));
        activities.extend(snapshots.entries.iter().filter_map(|entry| match entry.state {
            VmSnapshotState::Creating => Some(busy(Activity::Snapshot, entry.operation)),
            VmSnapshotState::Deleting => Some(busy(Activity::DeleteSnapshot, entry.operation)),
            _ => None,
        }));
        activities
    }

    /// Tells the job that holds the VM not to start it afterwards.
    pub const fn cancel_pending_start(&mut self) {
        if let Some(hold) = &mut self.hold {
            hold.keep_stopped = true;
        }
    }

    pub fn is_start_cancelled(&self) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.keep_stopped)
    }

    /// Fails while the VM is on hold, because its disks do not contain its data yet.
    pub fn check_has_data(&self) -> Result<(), ApiError> {
        let hold = self
            .activities()
            .into_iter()
            .find(|busy| busy.activity == Activity::Hold);
        hold.map_or(Ok(()), |hold| Err(hold.error(ErrorKind::FailedPrecondition)))
    }
}
