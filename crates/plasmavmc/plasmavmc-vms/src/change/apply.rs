//! Commits a change that has passed admission, the check against the work in progress on its VM or volume.

use hearth_service::error::ApiError;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;

use super::admission::Admission;
use super::{PlannedChange, Subject};
use crate::App;

/// Commits an admitted change together with `extra`. Returns `false` if the caller must plan again, because a
/// record has changed or because a superseded migration or disk move had to be aborted first.
pub(crate) async fn apply(
    app: &App,
    subject: &Subject,
    planned: PlannedChange,
    admission: Admission,
    mut extra: WriteSet,
) -> Result<bool, ApiError> {
    if let Some(vm) = &subject.vm
        && let Some(operation) = &planned.operation
        && supersedes_move(&admission, &vm.record.value)
    {
        let reason = format!("superseded by `{}`", operation.kind.as_str());
        let leader_guard = None;
        app.store()
            .abort_migration(&vm.record, &reason, leader_guard, now_ms())
            .await?;
        app.store().abort_move_of(&vm.record.value, &reason).await?;
        return Ok(false);
    }

    extra.guards.extend(admission.guards);
    let creates_vm = planned.activity == Activity::Clone;
    let committed = planned.commit(app.store(), subject, extra).await?;
    if committed && creates_vm {
        app.metrics().vms_created.inc();
    }
    Ok(committed)
}

/// Whether the request replaces a migration or disk move that the VM has in progress.
fn supersedes_move(admission: &Admission, vm: &VmRecord) -> bool {
    let replaces_migration = vm.migration.is_some() && admission.supersedes(Activity::Migrate);
    let replaces_disk_move = vm.disks.current_move.is_some() && admission.supersedes(Activity::Move);
    replaces_migration || replaces_disk_move
}
