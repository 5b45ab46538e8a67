//! Looks up the VM, volume or node that a request names.

use hearth_api::references::is_meant;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::Phase;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::VolumeRecord;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored};

use crate::Scope;
use crate::references::{VM, VOLUME};

pub(crate) const DEFAULT_PAGE_SIZE: u32 = 100;

fn vm_not_found(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("VM `{name}` not found in project `{project}`"),
    )
    .hint("list VMs with `hearth vm list`")
}

/// Looks up a VM by name, whatever its state.
pub async fn find_vm(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let not_found = || vm_not_found(vm, &scope.project.name);
    let name: Name = vm.parse().map_err(|_| not_found())?;
    scope
        .store
        .vm_by_name(scope.project.id, &name)
        .await?
        .filter(|view| is_meant(VM, vm, view.record.value.id.as_uuid()))
        .ok_or_else(not_found)
}

/// Looks up a VM, and fails unless it is running on a reachable node.
pub async fn find_running_vm(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let view = find_vm(scope, vm).await?;
    check_running(&view, vm)?;
    Ok(view)
}

/// Fails unless the VM is running on a reachable node.
pub fn check_running(view: &VmView, vm: &str) -> Result<(), ApiError> {
    let node = &view.record.value.placement.node;
    if !view.node_alive {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("node {node} of VM `{vm}` is unreachable"),
        )
        .hint("check `hearth node list` and try again when the node is ready"));
    }
    if view.phase() != Phase::Running {
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, format!("VM `{vm}` is not running"))
                .hint(format!("start it with `hearth vm start {vm} --wait`")),
        );
    }
    Ok(())
}

fn volume_not_found(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("volume `{name}` not found in project `{project}`"),
    )
    .hint("list volumes with `hearth volume list`")
}

pub async fn find_volume(scope: &Scope<'_>, volume: &str) -> Result<Stored<VolumeRecord>, ApiError> {
    let not_found = || volume_not_found(volume, &scope.project.name);
    let name: Name = volume.parse().map_err(|_| not_found())?;
    let stored = scope.store.volume_by_name(scope.project.id, &name).await?;
    let stored = stored.filter(|stored| is_meant(VOLUME, volume, stored.value.id.as_uuid()));
    stored.ok_or_else(not_found)
}

pub async fn find_node(store: &Store, node: &str) -> Result<NodeSnapshot, ApiError> {
    let not_found = || {
        ApiError::new(ErrorKind::NotFound, format!("node `{node}` not found"))
            .hint("list nodes with `hearth node list`")
    };
    let name: Name = node.parse().map_err(|_| not_found())?;
    store.node(&name).await?.ok_or_else(not_found)
}
