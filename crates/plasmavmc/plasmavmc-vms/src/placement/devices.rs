//! Checks a VM's request for passthrough devices against its project's access and quota, and claims the
//! devices.
//!
//! A *mapping* is a named set of host devices that a VM can request. The *inventory* holds all mappings and
//! the VMs' stored claims.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::projects::ResourceKind;
use plasmavmc_store::WriteSet;
use plasmavmc_store::node::devices::Inventory;
use plasmavmc_store::records::VmRecord;

use crate::Scope;
use crate::error::invalid;

/// Checks that all mappings named in `after` are offered to the project. `before` names those that the VM had
/// until now. Returns the inventory for both.
pub(crate) async fn admit(
    scope: &Scope<'_>,
    before: &[String],
    after: &[String],
) -> Result<Inventory, ApiError> {
    let project = &scope.project;
    let inventory = scope
        .store
        .device_inventory_for(&[before, after].concat())
        .await?;
    let is_offered = |name: &String| {
        inventory
            .mappings
            .get(name)
            .is_some_and(|mapping| mapping.is_offered_to(project.id))
    };
    if let Some(name) = after.iter().find(|name| !is_offered(name)) {
        return Err(invalid(format!(
            "no device `{name:.63}` is offered to project `{}`",
            project.name
        ))
        .hint("`hearth device list` shows those that are"));
    }
    Ok(inventory)
}

/// Claims the VM's devices on its current node, and checks the project's quota for the additional ones. A
/// device that was removed from a VM counts against the quota until the guest has released it.
pub(crate) async fn claim_on_current_node(
    scope: &Scope<'_>,
    inventory: &Inventory,
    vm: &mut VmRecord,
) -> Result<WriteSet, ApiError> {
    let node = vm.placement.node.clone();
    let write_set = claim(inventory, vm, &node)?;

    // A migrating VM has claims on two nodes, but is charged only for those on its own.
    let claimed_count = |vm: &VmRecord| {
        vm.device_claims
            .iter()
            .filter(|claim| claim.device.node == vm.placement.node)
            .count() as u64
    };
    let stored_vm = inventory.vms.iter().find(|stored| stored.id == vm.id);
    let already_claimed = stored_vm.map_or(0, claimed_count);
    let additional = claimed_count(vm).saturating_sub(already_claimed);
    if additional > 0 {
        let used = inventory
            .vms
            .iter()
            .filter(|other| other.project_id == vm.project_id)
            .map(claimed_count)
            .sum();
        let limits = scope.store.limits(vm.project_id).await?;
        limits.admit(ResourceKind::Devices, used, additional)?;
    }
    Ok(write_set)
}

pub(crate) fn claim(inventory: &Inventory, vm: &mut VmRecord, node: &Name) -> Result<WriteSet, ApiError> {
    inventory.claim(vm, node).map_err(|reason| {
        ApiError::new(
            ErrorKind::ResourceExhausted,
            format!("node {node} cannot run the VM: {reason}"),
        )
        .hint(
            "take it from another VM, or first move this one with `hearth vm migrate`; \
             see `hearth device list`",
        )
    })
}

/// Updates the device claims of a changed VM. Missing claims are renewed too, for example after a restore
/// onto other nodes.
#[hearth_service::boxed]
pub(crate) async fn update(
    scope: &Scope<'_>,
    before: &VmRecord,
    after: &mut VmRecord,
) -> Result<WriteSet, ApiError> {
    let old_devices = &before.settings.devices;
    let new_devices = &after.settings.devices;
    let has_all_claims = after.devices_on(&after.placement.node).len() == new_devices.len();
    if old_devices == new_devices && has_all_claims {
        return Ok(WriteSet::default());
    }
    let inventory = admit(scope, old_devices, new_devices).await?;
    claim_on_current_node(scope, &inventory, after).await
}
