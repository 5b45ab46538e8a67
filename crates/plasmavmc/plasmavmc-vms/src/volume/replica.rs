//! Checks that keep a change of disks from destroying or breaking a VM's replica on another node.

use hearth_service::error::ApiError;
use hearth_types::VolumeId;
use plasmavmc_store::Store;
use plasmavmc_store::records::{Disk, VmRecord};
use plasmavmc_store::vm::VmView;

use crate::error::precondition;

/// Fails if the VM's replica may be the only copy of its disks. Call this before a change that overwrites or
/// deletes the replica. The trash is no safeguard here, because it cannot keep disks that the VM's own node
/// has lost.
pub fn check_replica_not_last_copy(view: &VmView) -> Result<(), ApiError> {
    let vm = &view.record.value;
    let Some(replica) = vm.bootable_replica() else {
        return Ok(());
    };
    let is_unreplicated = |disk: &Disk| {
        let mut unreplicated = vm
            .volumes
            .iter()
            .filter(|volume| !replica.contains_volume(volume));
        unreplicated.any(|volume| *disk == Disk::Volume(volume.id))
    };
    // The replica is expendable if the VM's node is up and still has every disk that the replica holds.
    if view.node_alive && view.lost_disks().iter().all(is_unreplicated) {
        return Ok(());
    }
    let name = &vm.name;
    let node = &vm.placement.node;
    Err(precondition(format!(
        "the replica on node {} may be the only copy of the disks of VM `{name}`",
        replica.node
    ))
    .hint(format!(
        "repair node {node}, or run `hearth vm replication failover {name}` while it is down; \
         `hearth vm delete {name} --purge` discards the VM and its replica"
    )))
}

/// Applies [`check_replica_not_last_copy`] if the replica includes this volume.
pub(crate) fn check_volume_replica_not_last_copy(view: &VmView, id: VolumeId) -> Result<(), ApiError> {
    let vm = &view.record.value;
    let volume = vm.local_volumes().find(|volume| volume.id == id);
    match vm.bootable_replica().zip(volume) {
        Some((replica, volume)) if replica.contains_volume(volume) => check_replica_not_last_copy(view),
        _ => Ok(()),
    }
}

/// Rejects a disk in a pool that the replica's node does not have, because every replication run would then
/// fail.
pub(crate) async fn check_pool(store: &Store, vm: &VmRecord, pool: Option<&str>) -> Result<(), ApiError> {
    if let Some((replication, pool)) = vm.disks.replication.as_ref().zip(pool)
        && let Some(node) = store.node(&replication.node).await?
        && let Some(problem) = node.info.value.pool_problem(pool)
    {
        return Err(precondition(format!(
            "node {}, which keeps the VM's replica, {problem}",
            node.name
        ))
        .hint("add the pool there, or choose another node with `hearth vm replication set --to`"));
    }
    Ok(())
}
