//! Matches a VM's CPU model and machine type against what the nodes support.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_core::platform::{self, GuestPlatform, Host, Requirement};
use plasmavmc_store::Store;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::config::chipset;

use crate::App;

/// The alias for a CPU model that all nodes support.
const BASELINE: &str = "baseline";
/// The alias for the newest machine type that all nodes support.
const LATEST: &str = "latest";

/// Returns the host capabilities of the nodes that have reported a QEMU version. Nodes that are down are
/// included, because they may come back.
pub(crate) fn hosts(nodes: &[NodeSnapshot]) -> Vec<&Host> {
    let reported = nodes.iter().filter_map(|node| node.info.value.host.as_ref());
    reported.filter(|host| !host.qemu_version.is_empty()).collect()
}

/// Returns the creation request with the cluster's default CPU model applied and the `baseline` and `latest`
/// aliases resolved.
pub async fn resolve_request(app: &App, store: &Store, request: &VmConfig) -> Result<VmConfig, ApiError> {
    let mut request = request.clone();
    // An empty name also means KVM.
    let is_kvm = matches!(request.hypervisor.as_str(), "" | "kvm");
    if is_kvm && request.settings.cpu_model.is_none() {
        request
            .settings
            .cpu_model
            .clone_from(&app.config().default_cpu_model);
    }
    resolve_aliases(store, &mut request.settings).await?;
    Ok(request)
}

/// Replaces the `baseline` and `latest` aliases with concrete names, so that the VM's hardware does not
/// change when nodes are added or removed.
pub async fn resolve_aliases(store: &Store, settings: &mut VmSettings) -> Result<(), ApiError> {
    let wants_baseline = settings.cpu_model.as_deref() == Some(BASELINE);
    let wants_latest = settings.machine_type.as_deref() == Some(LATEST);
    if !wants_baseline && !wants_latest {
        return Ok(());
    }
    let nodes = store.nodes().await?;
    let hosts = hosts(&nodes);
    let none_in_common = |label: &str| {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("the nodes have no {label} in common"),
        )
        .hint("name one that `hearth node show` lists; if it lists none, upgrade the agents")
    };
    if wants_baseline {
        let model = platform::cpu_baseline(&hosts).ok_or_else(|| none_in_common("CPU model"))?;
        settings.cpu_model = Some(model.to_owned());
    }
    if wants_latest {
        let name = platform::latest_machine_type(&hosts, chipset(settings))
            .ok_or_else(|| none_in_common("machine type"))?;
        settings.machine_type = Some(name.to_owned());
    }
    Ok(())
}

/// Returns what a node must support to boot a new VM with these settings.
pub(crate) fn creation_requirement(settings: &VmSettings) -> Requirement {
    Requirement::to_boot(settings.cpu_model.as_deref(), settings.machine_type.as_deref())
}

/// Returns what a node must support to boot the VM.
pub(crate) fn boot_requirement(vm: &VmRecord) -> Requirement {
    Requirement::to_boot(vm.settings.cpu_model.as_deref(), machine_type(vm))
}

/// Returns what a node must support to receive the running VM in a live migration.
pub(crate) fn migration_requirement(view: &VmView, source: &NodeSnapshot) -> Requirement {
    let node = &source.info.value;
    // A guest that started before its node's KVM probe succeeded is emulated, and does not depend on the
    // node's CPU. It reports another accelerator than the node. If the guest's accelerator is unknown, assume
    // that it uses the node's CPU.
    let uses_host_cpu = view
        .current_observation()
        .is_none_or(|observed| observed.accelerator.is_empty() || observed.accelerator == node.accelerator);
    let host = if uses_host_cpu { node.host.as_ref() } else { None };
    match running_platform(view) {
        Some(guest) => Requirement::to_migrate(guest, host),
        None => boot_requirement(&view.record.value).running_on(host),
    }
}

/// Rejects a change of the CPU model or machine type if the VM could no longer start on its node.
pub(crate) fn check_change(before: &VmRecord, after: &VmRecord, node: &NodeSnapshot) -> Result<(), ApiError> {
    let requirement = boot_requirement(after);
    if requirement == boot_requirement(before) {
        return Ok(());
    }
    let mismatches = requirement.mismatches(node.info.value.host.as_ref());
    match mismatches.first() {
        None => Ok(()),
        Some(reason) => {
            let message = format!("node {} cannot run the changed VM: {reason}", node.name);
            Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint(format!("`hearth node show {}` lists what it has", node.name)))
        }
    }
}

/// Returns the machine type that the user has set, or else the one that the guest last ran with.
pub(crate) fn machine_type(vm: &VmRecord) -> Option<&str> {
    vm.settings.machine_type.as_deref().or(vm.last_machine_type())
}

pub(crate) fn running_platform(view: &VmView) -> Option<&GuestPlatform> {
    view.current_observation()?.platform.as_ref()
}
