//! Tells the monitor of unfinished removals, and of the VMs and volumes that removed nodes have left behind.

use hearth_service::error::ApiError;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::VolumeRecord;
use plasmavmc_store::{Store, Stored};
use serde_json::{Value, json};

/// Lists the cordoned nodes that are down and have VMs or detached volumes. An earlier release kept no record of a
/// removal, so the monitor also compares these nodes with the cluster's machines.
pub(crate) async fn abandoned_nodes(
    store: &Store,
    nodes: &[NodeSnapshot],
    volumes: &[Stored<VolumeRecord>],
) -> Result<Vec<Value>, ApiError> {
    let mut reports = Vec::new();
    for node in nodes
        .iter()
        .filter(|node| !node.alive && !node.info.value.schedulable)
    {
        let views = store.vms_on(&node.name).await?;
        let vms = views.iter().map(|view| &view.record.value);
        let vm_names: Vec<String> = vms.map(|vm| format!("{}/{}", vm.project, vm.name)).collect();
        let volume_names: Vec<String> = volumes
            .iter()
            .map(|stored| &stored.value)
            .filter(|record| record.local_node() == Some(node.name.as_str()) && record.volume.vm().is_none())
            .map(|record| format!("{}/{}", record.project, record.name))
            .collect();
        if !vm_names.is_empty() || !volume_names.is_empty() {
            let removed = store.is_node_gone(&node.name).await?;
            reports.push(
                json!({ "node": node.name, "removed": removed, "vms": vm_names, "volumes": volume_names }),
            );
        }
    }
    Ok(reports)
}

/// Lists the removals in progress, and those that have failed and left their node cordoned.
pub(crate) async fn unfinished(store: &Store, nodes: &[NodeSnapshot]) -> Result<Vec<Value>, ApiError> {
    let mut reports = Vec::new();
    for Stored { value: removal, .. } in store.removals().await? {
        let is_cordoned = nodes
            .iter()
            .any(|node| node.name == removal.node && !node.info.value.schedulable);
        match &removal.error {
            Some((_, message, _)) if is_cordoned => {
                reports.push(json!({ "node": removal.node, "failed": true, "detail": message }));
            }
            None if !removal.has_ended() => {
                reports.push(json!({ "node": removal.node, "failed": false, "detail": removal.detail }));
            }
            _ => {}
        }
    }
    Ok(reports)
}
