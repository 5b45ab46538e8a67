//! What a VM or a disk needs from a node, in the form that the scheduler takes.

pub(crate) mod devices;
pub mod platform;
pub mod pools;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::{Placement, PlacementError};
use plasmavmc_store::node::volume_feature;
use plasmavmc_store::records::{Port, VmRecord};
use plasmavmc_store::vm::config::required_features;

/// Builds the scheduler's placement request for an existing VM, without placement groups or device
/// exclusions.
pub(crate) fn placement_of(record: &VmRecord) -> Placement {
    let requirements = &record.node_requirements;
    Placement {
        resources: record.claim(),
        one_cell: requirements.one_cell,
        excluded: Default::default(),
        node_selector: requirements.node_selector.clone(),
        network_mode: requirements.network_mode,
        hypervisor: record.hypervisor.clone(),
        architecture: requirements.architecture.clone(),
        features: record
            .volumes
            .iter()
            .map(|volume| volume_feature(volume.class))
            .chain(
                record
                    .ports()
                    .iter()
                    .chain(&record.nics.pending)
                    .flat_map(Port::features),
            )
            .chain(required_features(&record.settings))
            .chain(record.microvm.required_feature(&record.hypervisor))
            .chain(requirements.features.iter().cloned())
            .collect(),
        image: record.image.as_ref().map(|image| image.sha256.clone()),
        node: None,
        // Each pool has the size 0, which only requires that the node has it. A caller that copies the
        // volumes adds their sizes.
        pools: record
            .volumes
            .iter()
            .filter_map(|volume| volume.pool.clone())
            .map(|pool| (pool, 0))
            .collect(),
        groups: Vec::new(),
        platform: platform::boot_requirement(record),
    }
}

/// Returns the error for a move that has no target node.
pub(crate) fn no_target_error(error: &PlacementError, requested_node: Option<&Name>) -> ApiError {
    let had_candidates = !error.rejected.is_empty();
    let message = if had_candidates {
        error.to_string()
    } else if let Some(requested_node) = requested_node {
        format!("node `{requested_node}` not found")
    } else {
        "there is no other node".to_owned()
    };
    ApiError::new(ErrorKind::ResourceExhausted, message)
        .hint("`hearth node list` shows the nodes and their free capacity")
}
