//! Builds the scheduler's request for a new VM, and interprets its rejections.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{Placement, RejectionReason, VmRequest};
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{GroupRecord, ImageReference};
use plasmavmc_store::vm::config::required_features;

use crate::Scope;
use crate::placement::platform;
use crate::vm::group::group_not_found as missing_group;

/// Maximum size of a placement group. Its record lists every member and is rewritten for each new one.
const MAX_GROUP_MEMBERS: usize = 1000;

/// Builds the scheduler's placement request, including the VM's placement groups.
pub(crate) fn placement_request(
    scope: &Scope<'_>,
    request: &VmConfig,
    valid: &VmRequest,
    image: Option<&ImageReference>,
    inputs: &PlacementInputs,
) -> Result<Placement, ApiError> {
    let groups = joinable_groups(scope, inputs)?;
    Ok(Placement {
        groups: groups.into_iter().map(GroupRecord::scheduler_view).collect(),
        ..placement_without_groups(request, valid, image)
    })
}

/// Returns the groups of `inputs`. Fails if one does not exist, or has no room for another VM.
pub(crate) fn joinable_groups<'a>(
    scope: &Scope<'_>,
    inputs: &'a PlacementInputs,
) -> Result<Vec<&'a GroupRecord>, ApiError> {
    let mut groups = Vec::with_capacity(inputs.groups.len());
    for (name, group) in &inputs.groups {
        match group {
            Some(group) if group.value.members.len() < MAX_GROUP_MEMBERS => groups.push(&group.value),
            Some(_) => {
                let message =
                    format!("placement group `{name}` has reached its limit of {MAX_GROUP_MEMBERS} VMs");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("create another placement group"));
            }
            None => return Err(missing_group(name.as_str(), &scope.project.name)),
        }
    }
    Ok(groups)
}

pub(crate) fn placement_without_groups(
    request: &VmConfig,
    valid: &VmRequest,
    image: Option<&ImageReference>,
) -> Placement {
    let mut placement = Placement {
        image: image.map(|image| image.sha256.clone()),
        platform: platform::creation_requirement(&request.settings),
        ..Placement::from(valid)
    };
    placement.features.extend(required_features(&request.settings));
    placement
}

/// Whether a node would be rejected for this reason even if it had no other VMs or volumes.
pub(crate) fn applies_to_empty_node(reason: &RejectionReason) -> bool {
    match reason {
        RejectionReason::Vcpus {
            need, allocatable, ..
        } => need > allocatable,
        RejectionReason::Memory {
            need, allocatable, ..
        }
        | RejectionReason::Disk {
            need, allocatable, ..
        } => need > allocatable,
        RejectionReason::Device(_)
        | RejectionReason::Volume(_)
        | RejectionReason::Pool(..)
        | RejectionReason::AntiAffinity(_)
        | RejectionReason::Affinity(_)
        | RejectionReason::Cell => false,
        RejectionReason::NotAlive
        | RejectionReason::NotSchedulable
        | RejectionReason::Label(_)
        | RejectionReason::NetworkMode(_)
        | RejectionReason::Hypervisor(_)
        | RejectionReason::Architecture(_)
        | RejectionReason::Feature(_)
        | RejectionReason::Platform(_)
        | RejectionReason::NoPool(_)
        | RejectionReason::UnusablePool { .. } => true,
    }
}
