//! The capabilities of this node's QEMU and CPU: refreshes them periodically, and converts them to and from
//! the agent protocol.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_client::agent::{HostDevice, HostFeature, HostInfo, RunningPlatform, VmSpec};
use plasmavmc_client::container;
use plasmavmc_client::hardware::HugePages;
use plasmavmc_core::pci::Chipset;
use plasmavmc_hypervisor::kvm::huge_pages;
use plasmavmc_hypervisor::{Hypervisor, Machine, Platform};

use crate::node::{DEFAULT_HYPERVISOR, Node};

/// Interval between refreshes, which detect an upgraded QEMU. The KVM probe has its own, longer back-off.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Refreshes the capabilities of each hypervisor until the agent stops.
pub(crate) async fn refresh_periodically(node: Arc<Node>) {
    let refresh = async {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            for hypervisor in node.registry.iter() {
                hypervisor.refresh().await;
                hypervisor.probe().await;
            }
        }
    };
    tokio::select! {
        () = refresh => {}
        () = node.tasks.stopping() => {}
    }
}

/// Returns why this node does not offer a hypervisor to new VMs.
pub(crate) fn unavailable_reason(node: &Node, hypervisor: &dyn Hypervisor) -> Option<String> {
    let is_routed = node.network.has_firewall();
    if !is_routed && !hypervisor.capabilities().user_network {
        return Some("it needs the routed network, but this node uses user-mode networking".to_owned());
    }
    hypervisor.unavailable_reason()
}

/// Lists the hypervisors besides the default one, and containers, as features of the host.
fn microvm_features(node: &Node) -> impl Iterator<Item = HostFeature> {
    let others = node
        .registry
        .iter()
        .filter(|hypervisor| hypervisor.name() != DEFAULT_HYPERVISOR);
    let hypervisors = others.map(|hypervisor| HostFeature {
        name: hypervisor.name().to_owned(),
        missing: unavailable_reason(node, &**hypervisor),
    });
    let no_init = "this build has no `hearth-init`, which needs the static C library for x86-64";
    hypervisors.chain([HostFeature {
        name: container::FEATURE.to_owned(),
        missing: (!plasmavmc_hypervisor::has_init()).then(|| no_init.to_owned()),
    }])
}

/// Lists the sizes of which the host has huge pages. Most hosts have none, so those are not reported as missing.
fn huge_page_features() -> impl Iterator<Item = HostFeature> {
    let sizes = HugePages::ALL
        .into_iter()
        .filter(|size| huge_pages::has_pool(size.bytes()));
    sizes.map(|size| HostFeature {
        name: size.feature().to_owned(),
        missing: None,
    })
}

pub(crate) fn info(node: &Node, hypervisor: &dyn Hypervisor) -> Option<HostInfo> {
    let host = hypervisor.host_info()?;
    let features = host.features.iter().map(|feature| HostFeature {
        name: feature.name.to_owned(),
        missing: feature.missing.clone(),
    });
    let devices = hypervisor.host_devices().into_iter().map(|device| HostDevice {
        address: device.address,
        id: device.id,
        description: device.description,
        driver: device.driver,
        iommu_group: device.iommu_group,
        controller: device.controller,
        unavailable: device.unavailable,
    });
    Some(HostInfo {
        qemu_version: host.qemu_version.clone(),
        machine_types: host.machine_types.clone(),
        cpu_models: host.cpu_models.clone(),
        cpu_vendor: host.cpu_vendor.clone(),
        cpu_flags: host.cpu_flags.clone(),
        address_bits: host.address_bits,
        features: features
            .chain(microvm_features(node))
            .chain(huge_page_features())
            .collect(),
        devices: devices.collect(),
    })
}

pub(crate) fn running_platform(machine: &dyn Machine) -> Option<RunningPlatform> {
    let guest = machine.platform()?.clone();
    Some(RunningPlatform {
        cpu_model: guest.cpu_model,
        machine_type: guest.machine_type,
        qemu_version: guest.qemu_version,
        confined: guest.confined,
        cpu_vendor: guest.cpu_vendor,
        address_bits: guest.address_bits,
        hyper_v: guest.hyper_v,
    })
}

/// Returns the platform to start a guest on. Unless the user has set a machine type, the guest keeps the one
/// that it last ran with (the pinned one).
pub(crate) fn platform(spec: &VmSpec) -> Platform {
    let settings = spec.settings().unwrap_or_default();
    Platform {
        chipset: if settings.is_i440fx() {
            Chipset::I440fx
        } else {
            Chipset::Q35
        },
        cpu_model: settings.cpu_model,
        machine_type: settings.machine_type.or_else(|| spec.pinned_machine_type.clone()),
    }
}
