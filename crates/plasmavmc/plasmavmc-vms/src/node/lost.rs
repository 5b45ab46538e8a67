//! Moves the VMs and replicas of a node that was removed for good to other nodes.

use hearth_service::error::ApiError;
use hearth_types::VolumeId;
use plasmavmc_core::Placement;
use plasmavmc_store::failover::LocalDisks;
use plasmavmc_store::records::{VmRecord, vm_rewrite};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Stored, WriteSet};

use crate::App;
use crate::error::contended;
use crate::placement::{devices, no_target_error, placement_of, pools};
use crate::vm::replication::{Relocation, place_replica};

/// Plans the move of a VM to a node that the scheduler chooses. The VM's local data counts as missing there
/// until a backup is restored. Of its local volumes, it keeps `volumes`.
#[hearth_service::boxed]
pub async fn relocate(
    app: &App,
    vm: &Stored<VmRecord>,
    volumes: &[VolumeId],
) -> Result<Relocation, ApiError> {
    let store = app.store();
    let mut record = vm.clone();
    let inventory = store.device_inventory_for(&vm.value.settings.devices).await?;
    let kept_volumes = || {
        vm.value
            .local_volumes()
            .filter(|volume| volumes.contains(&volume.id))
    };
    let mut placement = Placement {
        // The VM keeps its address, which belongs to a network mode.
        network_mode: Some(vm.value.placement.network_mode),
        excluded: inventory.excluded_nodes(&vm.value.settings.devices),
        ..placement_of(&vm.value)
    };
    for volume in kept_volumes() {
        pools::require(&mut placement, volume.pool.as_deref(), volume.size_bytes);
    }

    app.nodes().refresh(store).await?;
    let requested_node = None;
    let choice = app.nodes().decide_other_node(
        &placement,
        &vm.value.placement.node,
        requested_node,
        rand::random(),
    );
    let (decision, node) = choice.map_err(|error| no_target_error(&error, requested_node))?;
    let mut claims = node.alloc.value.clone();
    let claimed = claims.alloc.claim(vm.value.id, vm.value.claim(), decision.limits);
    claimed.map_err(|_| contended())?;
    for volume in kept_volumes() {
        claims
            .alloc
            .set_volume(volume.pool.as_deref(), volume.id, volume.size_bytes);
    }

    let device_writes = devices::claim(&inventory, &mut record.value, &node.name)?;
    let prepared = store.prepare_failover(&record, &node, &claims, LocalDisks::Missing { volumes });
    let (after, writes) = prepared.await?.ok_or_else(contended)?;
    Ok(Relocation {
        vm: after,
        writes: writes.and(device_writes),
    })
}

/// Replaces a VM's replica, which was on the removed node, by a new one. If no node can take it yet, only
/// records that the replica is gone.
#[hearth_service::boxed]
pub async fn replace_lost_replica(app: &App, view: &VmView) -> Result<(), ApiError> {
    let mut after = view.record.value.clone();
    let Some(replication) = &mut after.disks.replication else {
        return Ok(());
    };
    replication.last = None;
    replication.error = Some(format!(
        "node {} was removed, and no other can take the replica",
        replication.node
    ));
    let interval_s = replication.interval_s;

    let mut writes = WriteSet::default();
    if view.node_alive {
        let requested_node = None;
        if let Ok(placement_writes) = place_replica(app, &mut after, requested_node, interval_s).await {
            writes = placement_writes;
        }
    }
    if after != view.record.value {
        let change = writes.and(vm_rewrite(&view.record, &after)?);
        app.store().commit("replacing a lost replica", change).await?;
    }
    Ok(())
}
