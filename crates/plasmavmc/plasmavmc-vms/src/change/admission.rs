//! Decides whether a request runs, is queued or is refused. It collects the current activities of a VM and
//! its volumes from their records, operations and jobs, and applies the admission table to them.
//!
//! An *activity* is a kind of work, such as a migration or a snapshot. For each current activity, the table
//! in `plasmavmc_core::admission` gives a *verdict* on the request: run, supersede, queue or refuse.
//!
//! The *subject* is the VM or volume that the request acts on. A *hold* keeps a VM stopped while a job fills
//! its disks.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use plasmavmc_core::admission::{Activity, Verdict, admit, admit_behind};
use plasmavmc_core::{Desired, Holder, Phase};
use plasmavmc_store::jobs::backup::Purpose;
use plasmavmc_store::jobs::{JobRecord, Jobs, Task, TransferKind, stop_job_writes};
use plasmavmc_store::records::{OperationRecord, OperationRef, VmRecord, VolumeRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::activity::OngoingActivity;
use plasmavmc_store::{Store, WriteSet, keys};
use uuid::Uuid;

use super::Subject;
use super::queued::QueuedRequest;
use super::subject::{required_destination, volume_guard};

/// A requested activity, together with the activities already in progress on its subject.
pub struct Admission {
    pub(crate) requested: Activity,
    pub(crate) current: Vec<OngoingActivity>,
    /// An operation on the subject that the node has not finished yet.
    pub(crate) open_operation: Option<Uuid>,
    /// Guards that fail if a record behind this decision has changed.
    pub guards: Vec<Compare>,
}

/// Returns what a job does to its VM or volumes, or `None` if it cannot conflict with a request.
pub(crate) fn activity_of(job: &JobRecord) -> Option<Activity> {
    match &job.task {
        Task::Backup(_)
        | Task::CreateImage { .. }
        | Task::Transfer(TransferKind::DownloadVolume | TransferKind::DownloadDisk) => Some(Activity::Export),
        Task::Transfer(TransferKind::ExportVm) => Some(Activity::Export),
        Task::Transfer(TransferKind::ImportVm) => Some(Activity::Provision),
        Task::Transfer(TransferKind::SyncImport | TransferKind::CutOverImport) => Some(Activity::Sync),
        Task::Transfer(TransferKind::UploadVolume) => Some(Activity::Import),
        Task::Restore(task) if matches!(task.purpose, Purpose::InPlace { .. }) => Some(Activity::Restore),
        Task::Restore(_) | Task::ClusterRestore { .. } => Some(Activity::Provision),
        Task::Request { .. } => QueuedRequest::from_job(job).map(|request| request.activity),
        Task::Verify
        | Task::DownloadImage { .. }
        | Task::Transfer(TransferKind::UploadImage)
        | Task::Drain { .. }
        | Task::ClusterBackup { .. } => None,
    }
}

/// Returns whether `job` has a hold on the subject's VM and has already asked the VM to stop.
fn has_requested_shutdown(job: &JobRecord, subject: &Subject) -> bool {
    subject.vm.as_ref().is_some_and(|view| {
        let vm = &view.record.value;
        vm.desired == Desired::Stopped && vm.hold.as_ref().is_some_and(|hold| hold.id == job.id)
    })
}

/// Fails if the VM's disks do not have their data yet. A queued in-place restore also has a hold on the VM,
/// but is no obstacle because it has not touched the disks.
pub async fn check_transferable(store: &Store, vm: &VmRecord) -> Result<(), ApiError> {
    let Some(hold) = &vm.hold else { return Ok(()) };
    let is_waiting_restore = |job: &JobRecord| {
        job.id == hold.id && !job.has_started() && activity_of(job) == Some(Activity::Restore)
    };
    let jobs = store.jobs(Some(vm.project_id)).await?;
    if jobs.records().any(is_waiting_restore) {
        return Ok(());
    }
    vm.check_has_data()
}

impl Admission {
    /// Collects the subject's current activities. `earlier_jobs` are the project's jobs that were accepted
    /// before the request.
    #[hearth_service::boxed]
    pub async fn decide(
        store: &Store,
        subject: &Subject,
        earlier_jobs: &[&JobRecord],
        requested: Activity,
    ) -> Result<Self, ApiError> {
        let mut admission = Self {
            requested,
            current: Vec::new(),
            open_operation: None,
            guards: subject.guards(),
        };
        // `label` names the subject in messages, for example "VM `web`".
        let (project, label) = if let Some(view) = &subject.vm {
            let vm = &view.record.value;
            (vm.project_id, format!("VM `{}`", vm.name))
        } else if let Some(volume) = &subject.volume {
            (volume.value.project_id, format!("volume `{}`", volume.value.name))
        } else {
            return Ok(admission);
        };
        if let Some(view) = &subject.vm {
            admission.add_vm(store, view, &label).await?;
        }
        // Listing the volumes is expensive, so it is done only for a request that uses disks.
        if requested.uses_disks() {
            admission.add_volumes(store, project, subject).await?;
        }

        for job in earlier_jobs.iter().filter(|job| subject.is_used_by(job)) {
            let Some(activity) = activity_of(job) else {
                continue;
            };
            // Once a restore has asked the VM to shut down, a stop need not wait for the restore: the stop
            // only cancels the restart afterwards. An earlier stop must wait, because it would interrupt an
            // export of the old disks.
            if requested == Activity::Stop && has_requested_shutdown(job, subject) {
                continue;
            }
            let mut ongoing = OngoingActivity::new(&label, activity, Some(job.id));
            if let Task::Request { kind, .. } = &job.task {
                ongoing.is_queued = true;
                ongoing.message = format!("{label} has a queued `{kind}`");
            }
            admission.current.push(ongoing);
        }
        Ok(admission)
    }

    async fn add_vm(&mut self, store: &Store, view: &VmView, label: &str) -> Result<(), ApiError> {
        let vm = &view.record.value;
        for mut ongoing in vm.activities() {
            // A snapshot or rollback that its node cannot finish counts as stalled.
            if matches!(ongoing.activity, Activity::Snapshot | Activity::Rollback)
                && let Some(operation_id) = ongoing.operation
            {
                let operation = store.operation(vm.project_id, operation_id).await?;
                let is_operation_gone_or_failing =
                    operation.is_none_or(|operation| operation.value.error.is_some());
                let is_snapshot_of_failed_vm =
                    ongoing.activity == Activity::Snapshot && view.phase() == Phase::Failed;
                if !view.node_alive || is_snapshot_of_failed_vm || is_operation_gone_or_failing {
                    ongoing.activity = Activity::Stalled;
                }
            }
            // So does a rebuild, which is the only restore that a VM's record shows.
            if ongoing.activity == Activity::Restore && (!view.node_alive || view.phase() == Phase::Failed) {
                ongoing.activity = Activity::Stalled;
            }
            self.current.push(ongoing);
        }
        // The operations of an unreachable node cannot finish, so they block nothing.
        if view.node_alive {
            self.add_operations(store, vm.project_id, vm.operation, label)
                .await?;
        }
        Ok(())
    }

    /// Adds the activities of the subject's volumes, and of the volumes that are being copied from them.
    async fn add_volumes(
        &mut self,
        store: &Store,
        project: ProjectId,
        subject: &Subject,
    ) -> Result<(), ApiError> {
        let ids = subject.volume_ids();
        if ids.is_empty() {
            return Ok(());
        }
        for stored in store.list_all::<VolumeRecord>(&keys::volumes_of(project)).await? {
            let record = &stored.value;
            let label = format!("volume `{}`", record.name);
            if ids.contains(&record.id) {
                // Creating a copy rewrites the source's record, so this guard also detects new copies.
                self.guards.push(volume_guard(&stored));
                self.add_volume_state(record, &label);
                self.add_operations(store, project, record.operation, &label)
                    .await?;
            } else if let Some(source) = &record.source
                && ids.contains(&source.id)
            {
                self.add_unfinished_copy(record, &label);
            }
        }
        Ok(())
    }

    /// Adds the activities that the record of one of the subject's volumes shows.
    fn add_volume_state(&mut self, record: &VolumeRecord, label: &str) {
        let volume = &record.volume;
        let operation = record.operation.map(|last| last.id);
        if let Some(moving) = &volume.moving {
            // A move has the ID of its operation.
            let move_operation = moving.id.parse().ok();
            self.current
                .push(OngoingActivity::new(label, Activity::Move, move_operation));
        }

        // A volume is in transition while a node (its reconciler) is creating or restoring it, or while a
        // guest has not released it yet. That blocks only a move.
        let is_in_transition =
            volume.reconciler().is_some() || matches!(volume.holder, Holder::Vm { leaving: true, .. });
        if volume.deleting {
            self.current
                .push(OngoingActivity::new(label, Activity::DeleteVolume, operation));
        } else if self.requested == Activity::Move && is_in_transition {
            self.current.push(match &volume.last_error {
                None => OngoingActivity::new(label, Activity::Update, operation),
                Some(error) => OngoingActivity {
                    message: format!("{label} is not ready: {error}"),
                    ..OngoingActivity::new(label, Activity::Stalled, operation)
                },
            });
        }
    }

    /// Adds a copy of one of the subject's volumes, if the copy still reads from that volume.
    fn add_unfinished_copy(&mut self, copy: &VolumeRecord, label: &str) {
        if copy.volume.provisioned || copy.volume.deleting {
            return;
        }
        let mut message = format!("{label} is still being copied from it");
        let mut activity = Activity::Copy;
        if let Some(error) = &copy.volume.last_error {
            message += &format!(" (retrying after: {error}; delete that volume to give up)");
            activity = Activity::FailingCopy;
        }
        let operation = copy.operation.map(|last| last.id);
        self.current.push(OngoingActivity {
            message,
            ..OngoingActivity::new(label, activity, operation)
        });
    }

    /// Adds the activities of the open operations. An operation that reports an error blocks nothing, because
    /// the next request may be the one that fixes it.
    async fn add_operations(
        &mut self,
        store: &Store,
        project: ProjectId,
        last: Option<OperationRef>,
        label: &str,
    ) -> Result<(), ApiError> {
        for stored in store.open_operations(project, last).await? {
            let operation = stored.value;
            if operation.error.is_some() {
                continue;
            }
            self.open_operation = Some(operation.id);
            if let Some(activity) = operation.activity() {
                self.current
                    .push(OngoingActivity::new(label, activity, Some(operation.id)));
            }
        }
        Ok(())
    }

    /// Returns the current activities for which the admission table gives `verdict`.
    pub(crate) fn with_verdict(&self, verdict: Verdict) -> impl Iterator<Item = &OngoingActivity> {
        self.current.iter().filter(move |ongoing| {
            // A request that is still queued has other rules than work that has started.
            let table_verdict = if ongoing.is_queued {
                admit_behind(ongoing.activity, self.requested)
            } else {
                admit(ongoing.activity, self.requested)
            };
            table_verdict == verdict
        })
    }

    /// Makes an attach request wait in the queue if its volume must first move to the VM's node.
    pub(crate) fn wait_for_move(&mut self, subject: &Subject) {
        if self.requested == Activity::Attach
            && let Some(node) = required_destination(subject)
        {
            self.current.push(OngoingActivity {
                activity: Activity::Move,
                is_queued: false,
                operation: None,
                advice: None,
                message: format!("the volume must first move to node {node}"),
            });
        }
    }

    /// Makes a rebuild wait in the queue in any case, because its job first brings the new disk's contents to
    /// the VM's node.
    pub(crate) fn wait_for_preparation(&mut self) {
        self.current.push(OngoingActivity {
            activity: Activity::Move,
            is_queued: false,
            operation: None,
            advice: None,
            message: "the new root disk must first be prepared".to_owned(),
        });
    }

    /// Returns the first current activity that results in `verdict`.
    pub fn first_with_verdict(&self, verdict: Verdict) -> Option<&OngoingActivity> {
        self.with_verdict(verdict).next()
    }

    /// Fails with `kind` if any current activity results in `verdict`.
    pub fn check(&self, verdict: Verdict, kind: ErrorKind) -> Result<(), ApiError> {
        match self.first_with_verdict(verdict) {
            Some(ongoing) => Err(ongoing.error(kind)),
            None => Ok(()),
        }
    }

    /// Returns whether the request would be queued behind `activity`.
    pub fn waits_for(&self, activity: Activity) -> bool {
        self.with_verdict(Verdict::Queue)
            .any(|ongoing| ongoing.activity == activity)
    }

    pub(crate) fn supersedes(&self, activity: Activity) -> bool {
        self.with_verdict(Verdict::Supersede)
            .any(|ongoing| ongoing.activity == activity)
    }

    /// Returns the writes that cancel the queued requests that the operation `operation` supersedes.
    pub fn cancel_superseded(&self, jobs: &Jobs, operation: &OperationRecord) -> Result<WriteSet, ApiError> {
        let mut write_set = WriteSet::default();
        for job in &jobs.all {
            let is_queued_request = matches!(job.value.task, Task::Request { .. });
            let is_superseded = self.current.iter().any(|ongoing| {
                ongoing.operation == Some(job.value.id)
                    && admit(ongoing.activity, self.requested) == Verdict::Supersede
            });
            if is_queued_request && is_superseded {
                let outcome = Err(operation.superseded_message());
                write_set = write_set.and(stop_job_writes(job, outcome)?);
            }
        }
        Ok(write_set)
    }
}
