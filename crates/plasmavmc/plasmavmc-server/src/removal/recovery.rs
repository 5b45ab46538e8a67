//! Brings the VMs of a removed node back on other nodes.
//!
//! A VM's move and its entry in the removal's record are written in one transaction.

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::truncate;
use plasmavmc_backups::Backups;
use plasmavmc_backups::restore::lost_disks::{self, NewestBackups, VmBackup};
use plasmavmc_client::trash::TrashReason;
use plasmavmc_core::Desired;
use plasmavmc_store::node::removal::{RecoveryEntry, RecoveryStage, RemovalRecord};
use plasmavmc_store::records::{Replication, VmRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, WriteSet};
use plasmavmc_vms::error::{contended, describe_error, precondition};
use plasmavmc_vms::node::lost;
use plasmavmc_vms::vm::replication::promote_replica;

/// Maximum number of restores that one removal has queued at a time.
const MAX_QUEUED_RESTORES: usize = 8;
/// Keeps the record of a node with a thousand VMs within Chainfire's limit for a value.
const MAX_DETAIL_CHARS: usize = 400;

/// How long the search of a backup target may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(900);

/// Where a VM gets its disks from.
pub(super) enum Source<'a> {
    Replica(&'a Replication),
    SharedStorage,
    Backup(&'a VmBackup),
    /// Holds the reason.
    None(&'static str),
}

/// Whether the VM may have data on its node. The node may have been lost before it reported a new root disk.
fn may_have_local_data(vm: &VmRecord) -> bool {
    vm.has_local_data() || vm.boot_volume().is_none()
}

/// Whether the VM may have data on its node, and has no replica to start from.
pub(super) fn needs_backup(vm: &VmRecord) -> bool {
    vm.desired != Desired::Deleted && may_have_local_data(vm) && vm.bootable_replica().is_none()
}

impl<'a> Source<'a> {
    pub(super) fn choose(vm: &'a VmRecord, backups: &'a NewestBackups) -> Self {
        match vm.bootable_replica() {
            Some(replica) if replica.is_undamaged() => Self::Replica(replica),
            // A restore would overwrite the replica, and only the owner knows which is worth more.
            Some(_) => {
                Self::None("its replica is damaged; `hearth vm replication failover` starts it anyway")
            }
            None => match backups.by_vm.get(&vm.id) {
                Some(backup) if may_have_local_data(vm) => Self::Backup(backup),
                _ if vm.has_local_data() => Self::None("it has no replica, and no backup was found"),
                _ => Self::SharedStorage,
            },
        }
    }
}

/// What is to happen to a VM next.
struct Step {
    stage: RecoveryStage,
    detail: String,
    writes: WriteSet,
}

impl Step {
    fn without_writes(stage: RecoveryStage, detail: impl Into<String>) -> Self {
        Self {
            stage,
            detail: detail.into(),
            writes: WriteSet::default(),
        }
    }
}

/// Lists the VMs to bring back.
pub(super) async fn entries(store: &Store, removal: &RemovalRecord) -> Result<Vec<RecoveryEntry>, ApiError> {
    let views = store.vms_on(&removal.node).await?;
    let vms = views.iter().map(|view| &view.record.value);
    let entries = vms
        .filter(|vm| vm.desired != Desired::Deleted)
        .map(|vm| RecoveryEntry {
            project: vm.project_id,
            vm: vm.id,
            name: format!("{}/{}", vm.project, vm.name),
            stage: RecoveryStage::Pending,
            detail: String::new(),
        });
    Ok(entries.collect())
}

/// Returns a warning for each VM that HA has restarted without its local disks. The trash items that tell so go
/// with the node.
pub(super) async fn ha_restart_warnings(
    store: &Store,
    removal: &RemovalRecord,
) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    for Stored { value: item, .. } in store.trash(None).await? {
        let is_superseded = item.node() == Some(&removal.node) && item.reason == TrashReason::Superseded;
        let Some(vm) = item
            .vm
            .filter(|vm| is_superseded && vm.ha && vm.bootable_replica().is_none())
        else {
            continue;
        };
        let mut entries = removal.recoveries.iter().flatten();
        let is_being_restored =
            entries.any(|entry| entry.vm == vm.id && matches!(entry.stage, RecoveryStage::Restoring(_)));
        if !is_being_restored {
            warnings.push(format!(
                "HA has restarted {}/{} without its local disks; `hearth vm restore BACKUP --overwrite` brings their data back",
                vm.project, vm.name
            ));
        }
    }
    Ok(warnings)
}

/// Searches the backups of the node's VMs.
pub(super) async fn find_backups(app: &Backups, removal: &RemovalRecord) -> Result<NewestBackups, ApiError> {
    let views = app.store().vms_on(&removal.node).await?;
    // A VM with a replica is included, because the replica's node may be lost too.
    let vms = views.iter().map(|view| &view.record.value);
    let with_data: Vec<&VmRecord> = vms.filter(|vm| may_have_local_data(vm)).collect();
    NewestBackups::find(app, &with_data, SEARCH_TIMEOUT).await
}

/// Takes the next step for each VM. Returns whether all have reached their end.
pub(super) async fn advance(
    app: &Backups,
    removal: &mut Stored<RemovalRecord>,
    backups: &NewestBackups,
) -> Result<bool, ApiError> {
    let store = app.store();
    let entries = removal.value.recoveries.clone().unwrap_or_default();
    let is_restoring = |entry: &&RecoveryEntry| matches!(entry.stage, RecoveryStage::Restoring(_));
    let mut queued_restores = entries.iter().filter(is_restoring).count();
    let mut is_finished = true;
    for (index, entry) in entries.iter().enumerate() {
        let step = match entry.stage {
            RecoveryStage::Recovered | RecoveryStage::Failed => continue,
            RecoveryStage::Restoring(operation) => restore_result(store, entry, operation).await?,
            RecoveryStage::Pending => {
                let may_restore = queued_restores < MAX_QUEUED_RESTORES;
                first_step(app, &removal.value, entry, backups, may_restore).await?
            }
        };
        is_finished &= matches!(step.stage, RecoveryStage::Recovered | RecoveryStage::Failed);
        if step.stage == entry.stage {
            continue;
        }
        if matches!(step.stage, RecoveryStage::Restoring(_)) {
            queued_restores += 1;
        }

        let mut after = removal.value.clone();
        if let Some(entry) = after
            .recoveries
            .as_mut()
            .and_then(|entries| entries.get_mut(index))
        {
            entry.stage = step.stage;
            entry.detail = truncate(&step.detail, MAX_DETAIL_CHARS);
        }
        let change = step.writes.and(after.write(removal.revision)?);
        is_finished &= store.commit("recovering a VM", change).await?;
        *removal = store.removal(&after.node).await?.ok_or_else(contended)?;
    }
    Ok(is_finished)
}

async fn restore_result(store: &Store, entry: &RecoveryEntry, id: uuid::Uuid) -> Result<Step, ApiError> {
    let Some(Stored { value: operation, .. }) = store.operation(entry.project, id).await? else {
        return Ok(Step::without_writes(
            RecoveryStage::Failed,
            "the record of its restore is gone",
        ));
    };
    let stage = if operation.is_open() {
        entry.stage
    } else {
        RecoveryStage::Recovered
    };
    Ok(match operation.error {
        Some(error) => Step::without_writes(
            RecoveryStage::Failed,
            format!(
                "its restore failed, and only `hearth vm restore BACKUP --overwrite` repeats it: {error}"
            ),
        ),
        None => Step::without_writes(stage, entry.detail.clone()),
    })
}

async fn first_step(
    app: &Backups,
    removal: &RemovalRecord,
    entry: &RecoveryEntry,
    backups: &NewestBackups,
    may_restore: bool,
) -> Result<Step, ApiError> {
    let view = app.store().vm(entry.project, entry.vm).await?;
    let Some(view) = view.filter(|view| view.record.value.desired != Desired::Deleted) else {
        return Ok(Step::without_writes(
            RecoveryStage::Recovered,
            "it was deleted meanwhile",
        ));
    };
    let node = &view.record.value.placement.node;
    if *node != removal.node {
        // HA or a user has moved it.
        return Ok(Step::without_writes(
            RecoveryStage::Recovered,
            format!("on {node}"),
        ));
    }
    match plan_move(app, &view, backups, may_restore, &removal.requested_by).await {
        Ok(Some(step)) => Ok(step),
        Ok(None) => Ok(Step::without_writes(RecoveryStage::Pending, "")),
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::Unavailable | ErrorKind::DeadlineExceeded | ErrorKind::Conflict
            ) =>
        {
            Err(error)
        }
        // One VM must not keep the others waiting.
        Err(error) => Ok(Step::without_writes(
            RecoveryStage::Failed,
            describe_error(&error),
        )),
    }
}

/// Returns `None` if the VM has to wait.
async fn plan_move(
    app: &Backups,
    view: &VmView,
    backups: &NewestBackups,
    may_restore: bool,
    actor: &str,
) -> Result<Option<Step>, ApiError> {
    let vm = &view.record.value;
    if view.node_alive {
        return Err(precondition(
            "another machine has taken the node's name; restore the VM there",
        ));
    }
    if vm.warm_import().is_some() {
        return Err(precondition("its import is unfinished").hint("delete the VM, and import it again"));
    }
    if let Some(hold) = &vm.hold {
        return Err(
            precondition(format!("it is {}", hold.reason)).hint("repeat the removal once that has ended")
        );
    }
    if vm.migration.is_some() || vm.disks.current_move.is_some() {
        return Ok(None);
    }
    let step = match Source::choose(vm, backups) {
        Source::None(reason) => return Err(precondition(reason)),
        Source::Replica(replica) => {
            // If the replica's node is being removed too, the replica is soon recorded as lost.
            let other_removal = app.store().removal(&replica.node).await?;
            if other_removal.is_some_and(|removal| !removal.value.settled) {
                return Ok(None);
            }
            let (relocation, detail) = promote_replica(app, &view.record, replica).await?;
            Step {
                stage: RecoveryStage::Recovered,
                detail,
                writes: relocation.writes,
            }
        }
        Source::SharedStorage => {
            let relocation = lost::relocate(app, &view.record, &[]).await?;
            Step {
                stage: RecoveryStage::Recovered,
                detail: format!(
                    "on {}; it had no data on the removed node",
                    relocation.vm.placement.node
                ),
                writes: relocation.writes,
            }
        }
        Source::Backup(_) if !may_restore => return Ok(None),
        Source::Backup(backup) => {
            let restore = lost_disks::plan(app, &view.record, backup, actor).await?;
            Step {
                stage: RecoveryStage::Restoring(restore.operation),
                detail: format!("on {}, {}", restore.node, backup.describe(vm)),
                writes: restore.writes,
            }
        }
    };
    Ok(Some(step))
}
