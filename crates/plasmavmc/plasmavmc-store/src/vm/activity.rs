//! The unfinished activities of a VM, as derived from its record.
//!
//! An activity is work in progress, such as a migration or a snapshot, that later requests may have to wait
//! for. A *hold* is the activity of a job that replaces the VM's disks, such as a restore. The VM must not
//! start until the job is done.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_core::Desired;
use plasmavmc_core::admission::Activity;
use uuid::Uuid;

use crate::records::{VmRecord, WarmImport};

/// An unfinished activity that may block other requests.
#[derive(Clone, Debug)]
pub struct OngoingActivity {
    pub activity: Activity,
    /// Whether this is a queued request that has not started yet.
    pub is_queued: bool,
    pub operation: Option<Uuid>,
    /// A description for users, such as "VM `web` is migrating".
    pub message: String,
    /// What the user can do, if waiting does not end the activity.
    pub advice: Option<&'static str>,
}

/// How a user ends a warm import.
pub const WARM_IMPORT_ADVICE: &str =
    "shut its source down and run `hearth vm import --cutover`, or delete the VM";

impl OngoingActivity {
    pub fn new(subject: &str, activity: Activity, operation: Option<Uuid>) -> Self {
        Self {
            activity,
            is_queued: false,
            operation,
            message: format!("{subject} is {}", activity.describe()),
            advice: None,
        }
    }

    /// Returns the error for a request that this activity blocks.
    pub fn error(&self, kind: ErrorKind) -> ApiError {
        if let Some(advice) = self.advice {
            return ApiError::new(kind, &self.message).hint(advice);
        }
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
        let ongoing = |activity, operation| OngoingActivity::new(&subject, activity, operation);
        if self.desired == Desired::Deleted {
            return vec![ongoing(Activity::Delete, self.operation.map(|last| last.id))];
        }

        let snapshots = &self.snapshots;
        let mut activities = Vec::new();
        if let Some(hold) = &self.hold {
            activities.push(OngoingActivity {
                message: format!("{subject} is {}", hold.reason),
                advice: hold.warm_import.is_some().then_some(WARM_IMPORT_ADVICE),
                ..ongoing(Activity::Hold, None)
            });
        }
        if self.disks.rebuild.is_some() {
            activities.push(OngoingActivity {
                message: format!("{subject} is being rebuilt"),
                ..ongoing(Activity::Restore, self.operation.map(|last| last.id))
            });
        }
        if let Some(migration) = &self.migration {
            activities.push(OngoingActivity {
                message: format!("{subject} is migrating to node {}", migration.to),
                ..ongoing(Activity::Migrate, Some(migration.operation))
            });
        }
        if snapshots.clone_source.is_some() {
            // This VM is a clone whose disks do not exist yet.
            activities.push(ongoing(Activity::Provision, None));
        }
        if let Some(rollback) = snapshots.rollback {
            activities.push(ongoing(Activity::Rollback, Some(rollback.operation)));
        }
        if let Some(disk_move) = &self.disks.current_move {
            activities.push(OngoingActivity {
                message: format!("{subject} is moving a disk to {}", disk_move.to.location),
                // A move has the ID of its operation.
                ..ongoing(Activity::Move, disk_move.id.parse().ok())
            });
        }
        if !snapshots.clones.is_empty() {
            // Clones of this VM are waiting for their disks.
            activities.push(ongoing(Activity::Clone, None));
        }
        for entry in &snapshots.entries {
            match entry.state {
                VmSnapshotState::Creating => activities.push(ongoing(Activity::Snapshot, entry.operation)),
                VmSnapshotState::Deleting => {
                    activities.push(ongoing(Activity::DeleteSnapshot, entry.operation))
                }
                _ => {}
            }
        }
        activities
    }

    /// Returns the VM's unfinished warm import.
    pub fn warm_import(&self) -> Option<&WarmImport> {
        self.hold.as_ref()?.warm_import.as_deref()
    }

    /// Releases a hold whose job is gone. A warm import keeps its hold, because its disks are incomplete.
    pub fn release_hold_of_job(&mut self) {
        self.hold.take_if(|hold| hold.warm_import.is_none());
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
        for ongoing in self.activities() {
            if ongoing.activity == Activity::Hold {
                return Err(ongoing.error(ErrorKind::FailedPrecondition));
            }
        }
        Ok(())
    }
}
