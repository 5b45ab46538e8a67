//! Translates a VM's settings into the hypervisor's firmware and devices, and fetches its CDs.

use plasmavmc_client::agent::{ImageRef, VmSpec};
use plasmavmc_client::hardware::{self as wire, DiskBus, GuestOs, NicModel};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_hypervisor::{
    BootDevice, BootEntry, DiskBus as Bus, DiskId, Firmware, Hardware, MAX_CDROMS, Medium, NicDevice,
    NicModel as Model, PcieNic, SecondaryNic,
};

use crate::disks::image_format;
use crate::error::VmError;
use crate::node::Node;

/// Returns the hardware that a guest starts with. `media` is the result of [`fetch_media`].
pub(crate) fn from_spec(
    spec: &VmSpec,
    media: &[Option<Medium>],
    mut nics: Vec<SecondaryNic>,
) -> Result<Hardware, VmError> {
    // A rescue image boots on default hardware: it is independent of the VM's settings, and must not see the
    // VM's TPM.
    if spec.rescue.is_some() {
        return Ok(Hardware {
            nics,
            ..Hardware::default()
        });
    }
    let settings = spec
        .settings()
        .map_err(|error| VmError::Spec(error.to_string()))?;
    let boot_device = |device: &wire::BootDevice| match device {
        wire::BootDevice::Cdrom => BootDevice::Cdrom,
        _ => BootDevice::Disk,
    };
    // `settings.devices` lists the passthrough devices that the user asked for, and `spec.devices` lists the
    // host devices that the control plane has assigned for them.
    if spec.devices.len() != settings.devices.len() {
        return Err(VmError::Spec(
            "the VM has no passthrough devices on this node; set them again with `hearth vm update --device`"
                .into(),
        ));
    }
    // An empty name selects the default hypervisor, which is QEMU with KVM.
    let is_kvm = matches!(spec.hypervisor.as_str(), "" | "kvm");
    let has_ignition = is_kvm && plasmavmc_core::is_ignition(&spec.user_data);
    let firmware = if settings.has_secure_boot() {
        Firmware::SecureBoot
    } else if settings.has_uefi() {
        Firmware::Uefi
    } else {
        Firmware::Bios
    };
    let drive_count: usize = settings.cdrom_drives.unwrap_or(0).into();
    for nic in &mut nics {
        nic.device = nic_device(&settings, nic.id.index)?;
    }
    Ok(Hardware {
        root_bus: settings.disk_bus.map(hypervisor_bus).unwrap_or_default(),
        volume_buses: settings
            .volume_buses
            .iter()
            .copied()
            .map(hypervisor_bus)
            .collect(),
        pcie_nic: match settings.nic_model {
            Some(NicModel::E1000e) => Some(PcieNic::E1000e),
            Some(NicModel::Vmxnet3) => Some(PcieNic::Vmxnet3),
            _ => None,
        },
        devices: spec
            .devices
            .iter()
            .map(|device| device.functions.clone().into_iter().collect())
            .collect(),
        ignition: has_ignition.then(|| spec.user_data.clone()),
        primary_nic: nic_device(&settings, 0)?,
        nics,
        firmware,
        tpm: settings.tpm == Some(true),
        // This repeats `root_bus` for older releases, which read only `sata`.
        sata: settings.disk_bus == Some(DiskBus::Sata),
        e1000: settings.nic_model == Some(NicModel::E1000),
        windows: settings.os == Some(GuestOs::Windows),
        boot_order: settings.boot_order.iter().map(boot_device).collect(),
        cdroms: media.iter().take(drive_count).cloned().collect(),
        boot_entries: boot_entries(spec, &settings)?,
        huge_page_bytes: settings.huge_pages.map(wire::HugePages::bytes),
        pinned_cpus: settings.pinned_cpus,
        generation_id: spec.generation_id.clone(),
    })
}

pub(crate) fn nic_device(settings: &VmSettings, index: u8) -> Result<NicDevice, VmError> {
    let device = settings.nic_device(index);
    let pci_address = device.pci_address.map(TryInto::try_into).transpose();
    Ok(NicDevice {
        model: device.model.map(|model| match model {
            NicModel::E1000 => Model::E1000,
            NicModel::E1000e => Model::E1000e,
            NicModel::Vmxnet3 => Model::Vmxnet3,
            _ => Model::Virtio,
        }),
        pci_address: pci_address.map_err(|error| VmError::Spec(format!("NIC {index}: {error}")))?,
    })
}

/// Returns the disks and NICs that the firmware sees, in boot order, or none if it sees only the first disk.
fn boot_entries(spec: &VmSpec, settings: &VmSettings) -> Result<Vec<BootEntry>, VmError> {
    let mut entries = vec![(
        spec.root_options.unwrap_or_default().boot_index,
        BootEntry::FirstDisk,
    )];
    for volume in &spec.volumes {
        let options = spec.volume_options.get(&volume.volume_id);
        if let Some(options) = options.filter(|options| options.boot_index > 0) {
            let id = DiskId::try_from(volume.volume_id.clone())?;
            entries.push((options.boot_index, BootEntry::Volume(id)));
        }
    }
    for nic in &settings.nic_devices {
        entries.extend(
            nic.boot_index
                .map(|boot_index| (boot_index.into(), BootEntry::Nic(nic.index))),
        );
    }
    if entries.len() == 1 {
        return Ok(Vec::new());
    }
    entries.sort_by_key(|(boot_index, _)| *boot_index);
    Ok(entries.into_iter().map(|(_, entry)| entry).collect())
}

/// Returns the medium in each CD-ROM drive, or `None` for an empty drive. In rescue mode, all drives are
/// empty. Downloading the media may take minutes.
pub(crate) async fn fetch_media(node: &Node, spec: &VmSpec) -> Result<Vec<Option<Medium>>, VmError> {
    let mut media = Vec::new();
    for drive in 0..MAX_CDROMS {
        let image = if spec.rescue.is_some() {
            None
        } else {
            desired_image(spec, drive)
        };
        media.push(fetch_medium(node, image).await?);
    }
    Ok(media)
}

/// Returns the image that the spec assigns to a drive. `drive` is zero-based, while the spec counts from 1.
pub(crate) fn desired_image(spec: &VmSpec, drive: usize) -> Option<&ImageRef> {
    spec.cdroms.get(&(u32::try_from(drive).ok()? + 1))
}

/// Returns the medium for an image, downloading it into the node's cache if necessary.
pub(crate) async fn fetch_medium(node: &Node, image: Option<&ImageRef>) -> Result<Option<Medium>, VmError> {
    let Some(image) = image else { return Ok(None) };
    Ok(Some(Medium {
        path: crate::disks::cached_image(node, image).await?,
        format: image_format(&image.format)?,
    }))
}

const fn hypervisor_bus(bus: DiskBus) -> Bus {
    match bus {
        DiskBus::Sata => Bus::Sata,
        DiskBus::Scsi => Bus::Scsi,
        DiskBus::Pvscsi => Bus::Pvscsi,
        _ => Bus::Virtio,
    }
}

/// Whether the guest gets cloud-init data. A container never does. A rescue image does even if that is turned off,
/// because it needs the SSH keys.
pub(crate) fn has_cloud_init(spec: &VmSpec) -> bool {
    let is_disabled = spec.settings().is_ok_and(|settings| settings.no_cloud_init);
    spec.container_image.is_none() && (spec.rescue.is_some() || !is_disabled)
}
