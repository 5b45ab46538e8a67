//! Converts agents' reports of their QEMU, CPU and host devices into records.

use plasmavmc_client::agent::{HostInfo, RunningPlatform};
use plasmavmc_core::device::HostDevice;
use plasmavmc_core::platform::{GuestPlatform, Host};

/// Maximum number of entries stored per list. QEMU 10 has about 200 CPU models and 400 flags.
const MAX_LIST_ENTRIES: usize = 1024;
const MAX_DESCRIPTION_CHARS: usize = 100;

pub(super) fn host_record(info: &HostInfo) -> Host {
    let features = info.features.iter().take(MAX_LIST_ENTRIES);
    let devices = info
        .devices
        .iter()
        .take(MAX_LIST_ENTRIES)
        .cloned()
        .map(|device| HostDevice {
            address: device.address,
            id: device.id,
            description: device.description.chars().take(MAX_DESCRIPTION_CHARS).collect(),
            driver: device.driver,
            iommu_group: device.iommu_group,
            controller: device.controller,
            unavailable: device.unavailable,
        });
    Host {
        devices: devices.collect(),
        qemu_version: info.qemu_version.clone(),
        machine_types: info
            .machine_types
            .iter()
            .take(MAX_LIST_ENTRIES)
            .cloned()
            .collect(),
        cpu_models: info.cpu_models.iter().take(MAX_LIST_ENTRIES).cloned().collect(),
        cpu_vendor: info.cpu_vendor.clone(),
        cpu_flags: info.cpu_flags.iter().take(MAX_LIST_ENTRIES).cloned().collect(),
        address_bits: info.address_bits,
        // Each feature has the reason why new guests do not get it, or `None` if they do.
        features: features
            .map(|feature| (feature.name.clone(), feature.missing.clone()))
            .collect(),
    }
}

pub(super) fn running_record(guest: &RunningPlatform) -> GuestPlatform {
    GuestPlatform {
        cpu_model: guest.cpu_model.clone(),
        machine_type: guest.machine_type.clone(),
        qemu_version: guest.qemu_version.clone(),
        confined: guest.confined,
        cpu_vendor: guest.cpu_vendor.clone(),
        address_bits: guest.address_bits,
        hyper_v: guest.hyper_v,
    }
}
