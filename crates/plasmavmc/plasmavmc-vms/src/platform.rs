//! CPU models and machine types: validates a VM's settings and matches them against what the nodes support.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::host::{HostFeature, NodeHost, VmPlatform};
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_core::Hypervisor;
use plasmavmc_core::platform::{self, Host, Requirement, Running};
use plasmavmc_store::Store;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::VmView;

use crate::vm::invalid;
use crate::{App, node};

/// Aliases for a CPU model and a machine type. When set, each is replaced with a concrete name that all nodes
/// support.
const BASELINE: &str = "baseline";
const LATEST: &str = "latest";
const MAX_NAME_BYTES: usize = 64;

/// Returns the host capabilities of the nodes that have reported a QEMU version. Nodes that are down are
/// included, because they may come back.
fn hosts(nodes: &[NodeSnapshot]) -> Vec<&Host> {
    let reported = nodes.iter().filter_map(|node| node.info.value.host.as_ref());
    reported.filter(|host| !host.qemu_version.is_empty()).collect()
}

/// Checks the syntax of the CPU model and machine type. The scheduler checks whether a node supports them.
pub(crate) fn validate(settings: &VmSettings, hypervisor: &Hypervisor) -> Result<(), ApiError> {
    let kind = hypervisor.as_str();
    let names = [
        (
            "CPU model",
            &settings.cpu_model,
            matches!(kind, "kvm" | "microvm"),
        ),
        ("machine type", &settings.machine_type, kind == "kvm"),
    ];
    for (what, name, supported) in names {
        let Some(name) = name else { continue };
        let is_plain = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            let message =
                format!("invalid {what}: a name has 1 to {MAX_NAME_BYTES} letters, digits, `-`, `_` and `.`");
            return Err(invalid(message).hint("`hearth node show` lists the names that a node has"));
        }
        if !supported {
            return Err(
                invalid(format!("the hypervisor `{kind}` has no choice of {what}"))
                    .hint("use the hypervisor `kvm`"),
            );
        }
    }
    Ok(())
}

/// Returns the creation request with the cluster's default CPU model applied and the `baseline` and `latest`
/// aliases resolved.
pub async fn resolved(app: &App, store: &Store, request: &VmConfig) -> Result<VmConfig, ApiError> {
    let mut request = request.clone();
    if request.settings.cpu_model.is_none() && matches!(request.hypervisor.as_str(), "" | "kvm") {
        request
            .settings
            .cpu_model
            .clone_from(&app.config().default_cpu_model);
    }
    resolve(store, &mut request.settings).await?;
    Ok(request)
}

/// Replaces the `baseline` and `latest` aliases with concrete names, so that the VM's hardware does not
/// change when nodes are added or removed.
pub async fn resolve(store: &Store, settings: &mut VmSettings) -> Result<(), ApiError> {
    let wants_baseline = settings.cpu_model.as_deref() == Some(BASELINE);
    let wants_latest = settings.machine_type.as_deref() == Some(LATEST);
    if !wants_baseline && !wants_latest {
        return Ok(());
    }
    let nodes = store.nodes().await?;
    let hosts = hosts(&nodes);
    let none = |what: &str| {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("the nodes have no {what} in common"),
        )
        .hint("name one that `hearth node show` lists; if it lists none, upgrade the agents")
    };
    if wants_baseline {
        let model = platform::cpu_baseline(&hosts).ok_or_else(|| none("CPU model"))?;
        settings.cpu_model = Some(model.to_owned());
    }
    if wants_latest {
        let name = platform::latest_machine_type(&hosts).ok_or_else(|| none("machine type"))?;
        settings.machine_type = Some(name.to_owned());
    }
    Ok(())
}

/// Returns what a node must support to boot a new VM with these settings.
pub(crate) fn to_create(settings: &VmSettings) -> Requirement {
    Requirement::to_boot(settings.cpu_model.as_deref(), settings.machine_type.as_deref())
}

/// Returns what a node must support to boot the VM.
pub(crate) fn to_boot(vm: &VmRecord) -> Requirement {
    Requirement::to_boot(vm.settings.cpu_model.as_deref(), machine_type(vm))
}

/// Returns what a node must support to receive the running VM in a live migration.
pub(crate) fn to_migrate(view: &VmView, source: &NodeSnapshot) -> Requirement {
    let node = &source.info.value;
    // A guest that started before its node's KVM probe succeeded is emulated, and does not depend on the
    // node's CPU.
    let sees_cpu = view
        .seen()
        .is_none_or(|seen| seen.accelerator.is_empty() || seen.accelerator == node.accelerator);
    let host = node.host.as_ref().filter(|_| sees_cpu);
    match running(view) {
        Some(guest) => Requirement::to_migrate(guest, host),
        None => to_boot(&view.record.value).running_on(host),
    }
}

/// Rejects a change of the CPU model or machine type if the VM could no longer start on its node.
pub(crate) fn check_change(before: &VmRecord, after: &VmRecord, node: &NodeSnapshot) -> Result<(), ApiError> {
    let needed = to_boot(after);
    let mismatches = needed.mismatches(node.info.value.host.as_ref());
    match mismatches.first().filter(|_| needed != to_boot(before)) {
        None => Ok(()),
        Some(why) => {
            let message = format!("node {} cannot run the changed VM: {why}", node.name);
            Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint(format!("`hearth node show {}` lists what it has", node.name)))
        }
    }
}

fn machine_type(vm: &VmRecord) -> Option<&str> {
    vm.settings
        .machine_type
        .as_ref()
        .or(vm.pinned_machine_type.as_ref())
        .map(String::as_str)
}

fn running(view: &VmView) -> Option<&Running> {
    view.seen()?.platform.as_ref()
}

/// Returns the VM's platform for the API response.
pub fn of_vm(view: &VmView) -> VmPlatform {
    let mut shown = VmPlatform::default();
    shown.machine_type = machine_type(&view.record.value).unwrap_or_default().to_owned();
    if let Some(guest) = running(view).cloned() {
        shown.machine_type = guest.machine_type;
        shown.cpu_model = guest.cpu_model;
        shown.qemu_version = guest.qemu_version;
        shown.confined = guest.confined;
    }
    shown
}

/// Returns a node's host capabilities, and the CPU models that all nodes support.
pub async fn of_node(app: &App, ctx: &OpContext, name: &str) -> Result<NodeHost, ApiError> {
    let store = app.in_cluster(ctx, "vmc.node.list")?;
    let info = node::find(store, name).await?.info.value;
    let host = info.host.unwrap_or_default();
    let nodes = store.nodes().await?;
    let hosts = hosts(&nodes);
    let mut shown = NodeHost::default();
    shown.qemu_version = host.qemu_version;
    shown.machine_types = host.machine_types;
    shown.cpu_models = host.cpu_models.into_iter().collect();
    shown.devices = host
        .devices
        .into_iter()
        .map(crate::device_mappings::node_device)
        .collect();
    shown.cpu_vendor = host.cpu_vendor;
    shown.cpu_flags = host.cpu_flags.into_iter().collect();
    shown.features = host
        .features
        .into_iter()
        .map(|(name, missing)| HostFeature::new(name, missing))
        .collect();
    shown.agent_features = info.features.into_iter().collect();
    shown.cluster_cpu_models = platform::common_cpu_models(&hosts)
        .into_iter()
        .map(str::to_owned)
        .collect();
    shown.cluster_cpu_baseline = platform::cpu_baseline(&hosts).unwrap_or_default().to_owned();
    Ok(shown)
}
