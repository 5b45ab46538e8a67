//! Restores and imports that a restore of Chainfire has brought back.
//!
//! Such a job may have finished after the backup was taken, and its VM may have been in use since. Running it again would overwrite
//! the disks, and its clean-up would delete the VM. It therefore fails, and only releases the VM.

use hearth_service::error::ApiError;
use plasmavmc_store::backups::Purpose;
use plasmavmc_store::disks::rewriting;
use plasmavmc_store::jobs::{JobRecord, Task, TransferKind};
use plasmavmc_store::requests::WriteSet;

use super::Job;

const ERROR: &str = "interrupted by a restore of Chainfire, so its result is unknown; the VM and its disks are kept as they are: \
    check its data, and repeat the request if necessary";

/// Whether the rest of the job can overwrite or delete a user's disks.
pub(super) fn is_destructive(job: &JobRecord) -> bool {
    match &job.task {
        _ if matches!(job.outcome, Some(Ok(_))) => false,
        Task::Restore(task) => !matches!(task.purpose, Purpose::BootTest { .. }),
        task => *task == Task::Transfer(TransferKind::ImportVm),
    }
}

pub(super) async fn abandon(job: &Job) -> Result<(), ApiError> {
    let mut release = WriteSet::default();
    if let Some(before) = job.held_vm().await? {
        // The generation stays, so that the record still catches up with a node that is ahead of it.
        let mut vm = before.value.clone();
        vm.hold = None;
        release = rewriting(&before, &vm)?;
    }
    job.end(Err(ERROR.to_owned()), |_| None, release).await
}
