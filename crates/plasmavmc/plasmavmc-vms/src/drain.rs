//! Drains nodes: on the replica that holds the election, the VMs of every node that is to be empty go to other nodes,
//! a few at a time. After a node's maintenance they come back the same way.
//!
//! It keeps nothing in memory. What cannot go now is looked at again, so room that comes later is used.

use std::time::Duration;

use chainfire_client::Leadership;
use hearth_service::clock::next_tick;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::Name;
use plasmavmc_core::{Desired, Phase};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::maintenance::{MaintenanceRecord, replacing};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::watch::Changes;
use plasmavmc_store::{Store, Stored, keys};

use crate::migrate::Migrator;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// VMs of one node that are on their way at once: they share its network.
const AT_ONCE: usize = 2;
/// Pause after a migration of a VM that has failed.
const PAUSE_MS: i64 = 30_000;

/// Drains as long as the term lasts.
pub async fn run(store: &Store, nodes: &NodeCache, leadership: &Leadership) {
    let mover = Migrator {
        store,
        nodes,
        who: "drain",
    };
    let mut node_changes = nodes.subscribe();
    let mut maintenance_changes = Changes::new(store.client(), keys::MAINTENANCE);
    loop {
        next_tick(LOOK_EVERY).await;
        node_changes.mark_unchanged();
        let draining = nodes.draining();
        for node in &draining {
            if let Err(error) = drain(&mover, node, leadership).await {
                tracing::warn!(node = %node.name, error = %chain(&error), "cannot drain the node; retrying");
            }
        }
        let maintenances = store.maintenances().await;
        let is_idle = draining.is_empty() && maintenances.as_ref().is_ok_and(Vec::is_empty);
        for (node, record) in maintenances.unwrap_or_default() {
            if let Err(error) = end_maintenance(&mover, &node, &record, leadership).await {
                tracing::warn!(%node, error = %chain(&error), "cannot return the node's VMs; retrying");
            }
        }
        if is_idle {
            tokio::select! {
                Ok(()) = node_changes.changed() => {}
                () = maintenance_changes.wait() => {}
            }
        } else {
            maintenance_changes.suspend();
        }
    }
}

async fn drain(mover: &Migrator<'_>, node: &NodeSnapshot, leadership: &Leadership) -> Result<(), ApiError> {
    let vms = mover.store.vms_on(&node.name).await?;
    let underway = vms
        .iter()
        .filter(|view| view.record.value.migration.is_some())
        .count();
    let mut free = AT_ONCE.saturating_sub(underway);
    for view in vms {
        if free == 0 {
            break;
        }
        if !is_settled(mover.store, &view).await?
            || mover.obstacle(&view, node).await?.is_some()
            || has_just_failed(mover.store, &view).await?
        {
            continue;
        }
        free -= usize::from(
            mover
                .begin(&view, node, None, as_leader(leadership))
                .await?
                .is_some(),
        );
    }
    Ok(())
}

/// Migrates VMs back to a node whose maintenance is over, and forgets those that are back or cannot return.
async fn end_maintenance(
    mover: &Migrator<'_>,
    name: &Name,
    record: &Stored<MaintenanceRecord>,
    leadership: &Leadership,
) -> Result<(), ApiError> {
    let (store, mut left) = (mover.store, record.value.clone());
    // An uncordon during maintenance cancels the return, and so does a cordon during the return.
    let node = store.node(name).await?;
    match node.filter(|node| node.info.value.schedulable == left.returning) {
        None => left.vms.clear(),
        Some(node) if !(left.returning && node.alive) => return Ok(()),
        Some(_) => {
            let mut free = AT_ONCE;
            for (vm, project) in &record.value.vms {
                if free == 0 {
                    break;
                }
                match store.vm(*project, *vm).await? {
                    Some(view) if bring_back(mover, &view, name, leadership).await? => free -= 1,
                    _ => drop(left.vms.remove(vm)),
                }
            }
        }
    }
    if left != record.value || left.vms.is_empty() {
        let change = replacing(
            name,
            record.revision,
            Some(&left).filter(|left| !left.vms.is_empty()),
        )?;
        store.advance_maintenance(change, leadership.guard()).await?;
    }
    Ok(())
}

/// Whether the VM is still on its way to `home`.
async fn bring_back(
    mover: &Migrator<'_>,
    view: &VmView,
    home: &Name,
    leadership: &Leadership,
) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    if vm.migration.is_some() {
        return Ok(true);
    }
    let source = mover.store.node(&vm.placed.node).await?;
    let Some(source) = source.filter(|source| source.name != *home) else {
        return Ok(false);
    };
    let why = match mover.obstacle(view, &source).await? {
        Some(obstacle) => obstacle,
        None if has_just_failed(mover.store, view).await? => "its migration failed".to_owned(),
        None if !is_settled(mover.store, view).await? => return Ok(true),
        None => match mover
            .begin(view, &source, Some(home), as_leader(leadership))
            .await
        {
            Err(error) if error.kind == ErrorKind::ResourceExhausted => error.message,
            begun => return begun.map(|_| true),
        },
    };
    tracing::warn!(vm = %vm.id, node = %home, why, "the VM does not return after maintenance");
    Ok(false)
}

/// A VM that is being started or stopped moves afterwards, so that nobody's request is cut short.
async fn is_settled(store: &Store, view: &VmView) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    let runs = view.phase() == Phase::Running && vm.desired == Desired::Running;
    Ok((runs || view.is_off()) && vm.migration.is_none() && store.open_operation(vm).await?.is_none())
}

fn as_leader(leadership: &Leadership) -> impl FnOnce(&VmView) -> Result<WriteSet, ApiError> + use<> {
    let guards = vec![leadership.guard()];
    |_| {
        Ok(WriteSet {
            guards,
            writes: Vec::new(),
        })
    }
}

async fn has_just_failed(store: &Store, view: &VmView) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    let Some(last) = vm.operation else {
        return Ok(false);
    };
    let last = store.operation(vm.project_id, last.id).await?;
    Ok(last.is_some_and(|last| {
        let failed = last.value.passage.is_some() && last.value.error.is_some();
        failed
            && last
                .value
                .ended_at_ms
                .is_some_and(|at_ms| now_ms() - at_ms < PAUSE_MS)
    }))
}
