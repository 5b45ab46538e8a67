//! Handles restore and import jobs that reappear when Chainfire is restored from a backup.
//!
//! Such a job may have finished after the backup was taken, and its VM may have been in use since. Running
//! the job again would overwrite the disks, and its clean-up would delete the VM. The job is therefore failed
//! without clean-up, and only its hold on the VM is released.
//!
//! A hold keeps a VM stopped while a job fills its disks.

use hearth_service::error::ApiError;
use plasmavmc_store::WriteSet;
use plasmavmc_store::jobs::backup::Purpose;
use plasmavmc_store::jobs::{JobRecord, Task, TransferKind};
use plasmavmc_store::records::vm_rewrite;

use super::Job;

const STALE_JOB_ERROR: &str = "interrupted by a restore of Chainfire, so its result is unknown; \
    the VM and its disks are kept as they are: \
    check its data, and repeat the request if necessary";

/// Returns whether continuing the job could overwrite or delete a user's disks.
pub(super) fn is_destructive(job: &JobRecord) -> bool {
    if matches!(job.outcome, Some(Ok(_))) {
        return false;
    }
    match &job.task {
        Task::Restore(task) => !matches!(task.purpose, Purpose::BootTest { .. }),
        task => *task == Task::Transfer(TransferKind::ImportVm),
    }
}

/// Fails the job and releases its hold on the VM, leaving the disks untouched.
pub(super) async fn abandon(job: &Job) -> Result<(), ApiError> {
    let mut release = WriteSet::default();
    if let Some(before) = job.held_vm().await? {
        // The node may know a newer generation of the VM than the restored record has. The generation is not
        // raised here, so that the record can still catch up with the node's.
        let mut vm = before.value.clone();
        vm.hold = None;
        release = vm_rewrite(&before, &vm)?;
    }
    let no_failure_detail = |_: &JobRecord| None;
    job.end(Err(STALE_JOB_ERROR.to_owned()), no_failure_detail, release)
        .await
}
