//! Translates a VM's assignment into the specification from which the hypervisor starts a machine.

use plasmavmc_client::agent::{Assignment, VmSpec};
use plasmavmc_hypervisor::{AcceleratorKind, DiskSpec, HotplugLimits, MachineId, MachineSpec, VolumeDisk};

use crate::hardware;
use crate::net::Attachment;

/// The disks that a machine starts with.
pub(super) struct MachineDisks {
    pub(super) root: DiskSpec,
    /// The volume that backs the root disk, if any.
    pub(super) boot_volume: Option<VolumeDisk>,
    /// The volumes other than the boot volume.
    pub(super) volumes: Vec<VolumeDisk>,
}

/// Builds the hypervisor's specification of a VM.
pub(super) fn machine_spec(
    id: &MachineId,
    assignment: &Assignment,
    spec: &VmSpec,
    disks: MachineDisks,
    mut attachment: Attachment,
    accelerator: AcceleratorKind,
) -> MachineSpec {
    if !hardware::has_cloud_init(spec) {
        attachment.seed = None;
        attachment.seed_url = None;
    }
    MachineSpec {
        id: id.clone(),
        epoch: assignment.epoch,
        generation: assignment.generation,
        name: spec.name.clone(),
        vcpus: spec.vcpus,
        memory_mib: spec.memory_bytes >> 20,
        hotplug: hotplug_limits(spec, accelerator),
        disk: disks.root,
        seed: attachment.seed,
        seed_url: attachment.seed_url,
        nic: Some(attachment.nic),
        movable: spec.movable,
        boot_volume: disks.boot_volume,
        volumes: disks.volumes,
        rescue: None,
        platform: crate::host::platform(spec),
        hardware: Default::default(),
        uuid: spec.guest_uuid.clone(),
        root_serial: spec.root_serial.clone(),
        microvm: Default::default(),
    }
}

fn hotplug_limits(spec: &VmSpec, accelerator: AcceleratorKind) -> HotplugLimits {
    // Only QEMU's q35 and i440fx machines support hotplug. That hypervisor is called `kvm`, and is the default.
    let is_qemu = matches!(spec.hypervisor.as_str(), "" | "kvm");
    if !is_qemu {
        return HotplugLimits::default();
    }
    let settings = spec.settings().unwrap_or_default();
    // Huge pages and host CPUs are claimed at the start, so such a guest cannot grow.
    let fixed_memory_bytes = settings.huge_pages.map(|_| spec.memory_bytes);
    let fixed_vcpus = settings.pinned_cpus.then_some(spec.vcpus);
    let max_memory_mib = fixed_memory_bytes
        .or(settings.max_memory_bytes)
        .map(|bytes| bytes >> 20);
    // Reserving slots for more vCPUs slows an emulated guest down, so under TCG that is done only on request.
    let default_max_vcpus = (accelerator == AcceleratorKind::Tcg).then_some(spec.vcpus);
    HotplugLimits::new(
        spec.vcpus,
        spec.memory_bytes >> 20,
        fixed_vcpus.or(settings.max_vcpus).or(default_max_vcpus),
        max_memory_mib,
    )
}
