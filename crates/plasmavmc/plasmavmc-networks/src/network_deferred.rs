//! Deferred deletion of private networks. A marked network stays until no VM is in it.
//!
//! A network that replaces it may have the same subnet. VMs move from one to the other, and the nodes keep
//! networks apart by their number.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId};
use plasmavmc_store::db::deferred::{self, DeferredDeletion, NETWORKS};
use plasmavmc_store::network::NetworkNumberChange;
use plasmavmc_store::records::NetworkRecord;
use plasmavmc_store::{Store, Stored, keys, unchanged};

pub(crate) fn deletion_marker(project: ProjectId, name: &Name, network: &NetworkRecord) -> DeferredDeletion {
    DeferredDeletion::new(Some(project), name, network.created_at_ms)
}

/// Returns those of a project's networks that are not marked for deletion.
pub(crate) async fn unmarked(
    store: &Store,
    project: ProjectId,
    networks: &BTreeMap<Name, NetworkRecord>,
) -> Result<BTreeMap<Name, NetworkRecord>, ApiError> {
    let markers = store.deferred_deletions(NETWORKS, Some(project)).await?;
    let mut unmarked = networks.clone();
    unmarked.retain(|name, network| {
        let own_marker = deletion_marker(project, name, network);
        !markers.iter().any(|marker| marker.value == own_marker)
    });
    Ok(unmarked)
}

/// Deletes the marked networks that have no VMs, in one project or, with `None`, in all projects.
#[hearth_service::boxed]
pub async fn delete_unused(store: &Store, project: Option<ProjectId>) -> Result<(), ApiError> {
    // A failure does not stop the others. The first error is returned.
    let mut outcome = Ok(());
    for marker in store.deferred_deletions(NETWORKS, project).await? {
        outcome = outcome.and(delete_if_unused(store, &marker).await);
    }
    outcome
}

async fn delete_if_unused(store: &Store, marker: &Stored<DeferredDeletion>) -> Result<(), ApiError> {
    let Some(project) = marker.value.project else {
        return Ok(());
    };
    let name = &marker.value.name;
    let mut networks = store.networks(project).await?;
    let network = networks.value.networks.remove(name);
    let Some(network) = network.filter(|network| deletion_marker(project, name, network) == marker.value)
    else {
        // The network was already deleted or has been replaced.
        return Ok(store.remove_deferred(NETWORKS, marker).await?);
    };
    let (quota_revision, vms) = store.vms_of(project).await?;
    if vms.iter().any(|vm| vm.is_in_network(network.number)) {
        return Ok(());
    }
    // The commit fails if a VM has joined the network, or a creation has taken the marker away.
    let mut write_set = deferred::completion(NETWORKS, marker);
    write_set
        .guards
        .push(unchanged(&keys::quota(project), quota_revision));
    let release = NetworkNumberChange::Release(network.number);
    store
        .write_networks(project, &networks, release, write_set)
        .await?;
    Ok(())
}
