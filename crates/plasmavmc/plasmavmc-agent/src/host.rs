//! The capabilities of this node's QEMU and CPU: refreshes them periodically, and converts them to and from
//! the agent protocol.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_client::agent::{HostDevice, HostFeature, HostInfo, RunningPlatform, VmSpec};
use plasmavmc_hypervisor::{Hypervisor, Machine, Platform};

use crate::node::Node;

/// Interval between refreshes, which detect an upgraded QEMU. The KVM probe has its own, longer back-off.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Refreshes the capabilities of each hypervisor until the agent stops.
pub(crate) async fn refresh_periodically(node: Arc<Node>) {
    let refresh = async {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            for hypervisor in node.registry.iter() {
                hypervisor.refresh().await;
            }
        }
    };
    tokio::select! {
        () = refresh => {}
        () = node.tasks.stopping() => {}
    }
}

pub(crate) fn info(hypervisor: &dyn Hypervisor) -> Option<HostInfo> {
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
        features: features.collect(),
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
        cpu_model: settings.cpu_model,
        machine_type: settings.machine_type.or_else(|| spec.pinned_machine_type.clone()),
    }
}
