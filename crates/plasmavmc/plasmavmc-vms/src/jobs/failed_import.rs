//! Deletes the VM that a failed import has left behind.

use hearth_service::error::ApiError;
use plasmavmc_core::{Desired, OperationKind};
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::operation::create_operation_writes;
use plasmavmc_store::records::vm_rewrite;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{WriteSet, keys, unchanged};

use super::Job;
use crate::change::operation;

/// Returns the writes that delete the VM of an unfinished import. They must be committed together with the
/// end of the job. Empty for other kinds of job.
pub(crate) async fn discard_unfinished(job: &Job) -> Result<WriteSet, ApiError> {
    let store = job.store();
    let record = &job.record;
    if record.task != Task::Transfer(TransferKind::ImportVm) {
        return Ok(WriteSet::default());
    }

    // A VM creation may still be in flight, and every creation writes the project's quota record. If the
    // search below finds no VM, a guard on that record ensures that no VM has been created since.
    let placement_groups = [];
    let quota = store
        .placement_inputs(record.project_id, placement_groups)
        .await?
        .quota;
    let quota_guard = unchanged(&keys::quota(record.project_id), quota.revision);
    // An import creates its VM with a hold, which keeps the VM stopped while its disks are being filled.
    let Some(before) = job.held_vm().await? else {
        return Ok(WriteSet::from_guards(vec![quota_guard]));
    };

    let forced = true;
    let mut vm = DesiredState::power_change(&before.value, Desired::Deleted, forced).apply_to(&before.value);
    let requested_by = format!("operation/{}", record.id);
    let deletion = operation::begin(&requested_by, OperationKind::Delete, &mut vm, now_ms());
    Ok(create_operation_writes(&deletion)?.and(vm_rewrite(&before, &vm)?))
}
