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
    // A VM creation that is still in flight writes the quota record. Guarding that record ensures that no VM
    // was created after the search below.
    let quota = store.placement_inputs(record.project_id, []).await?.quota;
    let quota_guard = unchanged(&keys::quota(record.project_id), quota.revision);
    let Some(before) = job.held_vm().await? else {
        return Ok(WriteSet::from_guards(vec![quota_guard]));
    };

    let forced = true;
    let mut vm = DesiredState::power_change(&before.value, Desired::Deleted, forced).apply_to(&before.value);
    let deletion = operation::begin(
        &format!("operation/{}", record.id),
        OperationKind::Delete,
        &mut vm,
        now_ms(),
    );
    Ok(create_operation_writes(&deletion)?.and(vm_rewrite(&before, &vm)?))
}
