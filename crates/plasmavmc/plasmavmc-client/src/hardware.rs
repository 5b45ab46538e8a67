//! A VM's firmware, emulated devices and CD-ROM drives, and the defaults that an image provides for them.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::container::{ContainerImage, KernelImage};
pub use crate::disks::DiskBus;
use crate::nic_device::NicDevice;
pub use crate::nic_device::NicModel;
use crate::settings::{VmDetails, VmSettings, is_default};
use crate::{ClientError, PlasmaClient};

/// The agent feature that is required for [`VmSettings::has_extended_hardware`] and for more than 64 KiB of
/// user data.
pub const EXTENDED_FEATURE: &str = "extended_hardware";
/// The feature of a node that has CPUs for pinned vCPUs.
pub const PINNED_CPUS_FEATURE: &str = "pinned-cpus";
/// Maximum number of CD-ROM drives of a VM.
pub const MAX_CDROM_DRIVES: u8 = 2;
/// Maximum number of data disks that a VM can be created with.
pub const MAX_DATA_DISKS: usize = 24;

/// A VM's firmware.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Firmware {
    /// SeaBIOS.
    Bios,
    /// OVMF.
    Uefi,
}

/// The size of the host's pages that hold a guest's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub enum HugePages {
    /// Pages of 2 MiB.
    #[serde(rename = "2MiB")]
    TwoMib,
    /// Pages of 1 GiB.
    #[serde(rename = "1GiB")]
    OneGib,
}

impl HugePages {
    /// All sizes.
    pub const ALL: [Self; 2] = [Self::TwoMib, Self::OneGib];

    /// Returns the size of a page.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        match self {
            Self::TwoMib => 2 << 20,
            Self::OneGib => 1 << 30,
        }
    }

    /// Returns the feature of a node that has pages of this size.
    #[must_use]
    pub const fn feature(self) -> &'static str {
        match self {
            Self::TwoMib => "huge-pages-2m",
            Self::OneGib => "huge-pages-1g",
        }
    }
}

/// A VM's chipset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Chipset {
    /// Intel Q35, with PCI Express.
    Q35,
    /// Intel 440FX, with conventional PCI. It has no Secure Boot and no passthrough devices.
    I440fx,
}

/// The kind of a guest's operating system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GuestOs {
    /// Linux.
    Linux,
    /// Windows. The guest gets a USB tablet, a clock in local time and, under KVM, Hyper-V enlightenments.
    Windows,
    /// Any other operating system; treated like Linux.
    Other,
}

/// A kind of device to boot from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BootDevice {
    /// The root disk.
    Disk,
    /// The CD-ROM drives, in order.
    Cdrom,
}

/// The kind of medium that an image contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ImageKind {
    /// A disk, or a container or kernel image, which the image's `defaults` describe.
    #[default]
    Disk,
    /// A CD or DVD.
    Iso,
    /// A CD or DVD that also boots as a disk.
    HybridIso,
}

/// Default settings for VMs that are created from an image. The create request can override them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ImageDefaults {
    /// Virtual CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Memory in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Firmware and devices.
    #[serde(skip_serializing_if = "is_default")]
    pub settings: VmSettings,
    /// The additional disks of an appliance.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data_disks: Vec<DataDisk>,
    /// Name of the kernel image with which this one boots under `microvm` and `firecracker`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Set for a container image.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub container: Option<ContainerImage>,
    /// Set for a kernel image.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub kernel_image: Option<KernelImage>,
}

impl ImageDefaults {
    /// Returns `container` or `kernel` for an image that is no disk. [`ImageKind`] has no such values, because
    /// released clients could not list images any more.
    #[must_use]
    pub const fn special_kind(&self) -> Option<&'static str> {
        match (&self.container, &self.kernel_image) {
            (Some(_), _) => Some("container"),
            (None, Some(_)) => Some("kernel"),
            (None, None) => None,
        }
    }

    /// Returns whether the image specifies no defaults.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}

/// A volume that is created with a VM, and deleted with it unless it was detached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DataDisk {
    /// Name of the image to copy into the disk. Default: the disk is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Size in bytes, rounded up to whole MiB. The disk is at least as large as its image.
    pub size_bytes: u64,
}

impl DataDisk {
    /// Describes a copy of `image`, or an empty disk if it is `None`.
    #[must_use]
    pub const fn new(image: Option<String>, size_bytes: u64) -> Self {
        Self { image, size_bytes }
    }
}

/// One of a VM's data disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmDataDisk {
    /// Name of the volume.
    pub volume: String,
    /// Size in bytes.
    pub size_bytes: u64,
}

impl VmDataDisk {
    /// Describes the data disk that is the volume `volume`.
    #[must_use]
    pub const fn new(volume: String, size_bytes: u64) -> Self {
        Self { volume, size_bytes }
    }
}

/// A CD-ROM drive that holds an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Cdrom {
    /// Number of the drive, from 1.
    pub drive: u8,
    /// Name of the image.
    pub image: String,
}

impl Cdrom {
    #[must_use]
    pub const fn new(drive: u8, image: String) -> Self {
        Self { drive, image }
    }
}

/// Parameters for inserting a CD.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CdromInsert {
    /// Name of an ISO image.
    #[schema(example = "debian-13-netinst")]
    pub image: String,
}

impl VmSettings {
    /// Returns the bus of the disk at `position` in the VM's list of disks.
    #[must_use]
    pub fn bus_of_disk(&self, position: usize) -> DiskBus {
        let bus = match position.checked_sub(1) {
            None => self.disk_bus,
            Some(index) => self.volume_buses.get(index).or(self.volume_buses.last()).copied(),
        };
        bus.unwrap_or(DiskBus::Virtio)
    }

    /// Sets the bus of the disk at `position` in the VM's list of disks. All other disks keep theirs.
    pub fn set_bus_of_disk(&mut self, position: usize, bus: DiskBus) {
        if self.bus_of_disk(position) == bus {
            return;
        }
        let Some(index) = position.checked_sub(1) else {
            self.disk_bus = Some(bus);
            return;
        };
        // The last entry applies to all further volumes, so the list must reach beyond this one.
        let length = self.volume_buses.len().max(index + 2);
        self.volume_buses = (1..=length).map(|other| self.bus_of_disk(other)).collect();
        self.volume_buses[index] = bus;
    }

    /// Updates `volume_buses` when the volume at `index` is detached, so that the later volumes stay on their
    /// buses. Returns whether the list changed.
    pub fn remove_volume_bus(&mut self, index: usize) -> bool {
        // The list has one bus per volume, and its last entry applies to all further volumes. So nothing
        // needs to change if all entries from `index` on are equal.
        let tail = self.volume_buses.get(index..).unwrap_or_default();
        let tail_has_different_buses = tail.iter().any(|bus| Some(bus) != tail.first());
        if tail_has_different_buses {
            self.volume_buses.remove(index);
        }
        tail_has_different_buses
    }

    /// Returns the card of the NIC at `index`.
    #[must_use]
    pub fn nic_device(&self, index: u8) -> NicDevice {
        let device = self.nic_devices.iter().find(|device| device.index == index);
        device.cloned().unwrap_or_else(|| NicDevice::new(index))
    }

    /// Replaces the card of one NIC.
    pub fn set_nic_device(&mut self, device: NicDevice) {
        self.nic_devices.retain(|other| other.index != device.index);
        if !device.is_default() {
            self.nic_devices.push(device);
            self.nic_devices.sort_by_key(|device| device.index);
        }
    }

    /// Returns the model that the guest sees for the NIC at `index`.
    #[must_use]
    pub fn model_of_nic(&self, index: u8) -> NicModel {
        let default = match self.nic_model {
            // The secondary NICs of q35 are on PCIe ports, so they are the related PCIe card.
            Some(NicModel::E1000) if index > 0 && !self.is_i440fx() => NicModel::E1000e,
            model => model.unwrap_or(NicModel::Virtio),
        };
        self.nic_device(index).model.unwrap_or(default)
    }

    /// Whether the VM has the chipset i440fx instead of q35.
    #[must_use]
    pub fn is_i440fx(&self) -> bool {
        self.chipset == Some(Chipset::I440fx)
    }

    /// Whether the VM starts with UEFI, which Secure Boot implies.
    #[must_use]
    pub fn has_uefi(&self) -> bool {
        self.firmware == Some(Firmware::Uefi) || self.has_secure_boot()
    }

    /// Whether Secure Boot is on.
    #[must_use]
    pub fn has_secure_boot(&self) -> bool {
        self.secure_boot == Some(true)
    }

    /// Whether the VM has anything but a BIOS and virtio devices.
    #[must_use]
    pub fn has_custom_hardware(&self) -> bool {
        self.has_uefi()
            || self.tpm == Some(true)
            || self.disk_bus == Some(DiskBus::Sata)
            || self.nic_model == Some(NicModel::E1000)
            || self.os == Some(GuestOs::Windows)
            || self.cdrom_drives.is_some_and(|drives| drives > 0)
            || !self.boot_order.is_empty()
            || self.has_extended_hardware()
            || !self.devices.is_empty()
    }

    /// Whether the VM uses SCSI, e1000e, vmxnet3 or per-volume buses, or has its cloud-init drive disabled.
    #[must_use]
    pub fn has_extended_hardware(&self) -> bool {
        matches!(self.disk_bus, Some(DiskBus::Scsi | DiskBus::Pvscsi))
            || matches!(self.nic_model, Some(NicModel::E1000e | NicModel::Vmxnet3))
            || !self.volume_buses.is_empty()
            || self.no_cloud_init
    }

    /// Fills the unset firmware and device models from `defaults`, except where they would contradict an
    /// explicit setting.
    pub fn inherit_hardware(&mut self, defaults: &Self) {
        // Secure Boot needs UEFI. So it must not inherit a BIOS, and a BIOS must not inherit Secure Boot.
        if self.has_secure_boot() {
            self.firmware.get_or_insert(Firmware::Uefi);
        }
        self.firmware = self.firmware.or(defaults.firmware);
        if self.firmware != Some(Firmware::Bios) {
            self.secure_boot = self.secure_boot.or(defaults.secure_boot);
        }
        self.tpm = self.tpm.or(defaults.tpm);
        self.disk_bus = self.disk_bus.or(defaults.disk_bus);
        self.nic_model = self.nic_model.or(defaults.nic_model);
        self.os = self.os.or(defaults.os);
    }
}

impl PlasmaClient {
    /// Inserts an ISO image into a CD-ROM drive, replacing its current medium. Drives are numbered from 1.
    pub async fn insert_cdrom(
        &self,
        project: &Name,
        vm: &Name,
        drive: u8,
        image: &str,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/cdroms/{drive}");
        let image = image.to_owned();
        let request = self.rest.request(Method::PUT, &path).json(&CdromInsert { image });
        self.mutate("inserting a CD", request).await
    }

    /// Ejects the medium from a CD-ROM drive. Drives are numbered from 1.
    pub async fn eject_cdrom(&self, project: &Name, vm: &Name, drive: u8) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/cdroms/{drive}");
        self.mutate("ejecting a CD", self.rest.request(Method::DELETE, &path))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_one_disks_bus_changes_no_other() {
        use DiskBus::{Sata, Scsi, Virtio};
        let mut settings = VmSettings::default();
        let buses = |settings: &VmSettings| [0, 1, 2, 3, 4].map(|position| settings.bus_of_disk(position));
        settings.set_bus_of_disk(1, Virtio);
        assert!(settings.is_default());
        settings.set_bus_of_disk(2, Sata);
        assert_eq!(buses(&settings), [Virtio, Virtio, Sata, Virtio, Virtio]);

        settings.volume_buses = vec![Scsi];
        settings.set_bus_of_disk(0, Sata);
        settings.set_bus_of_disk(1, Virtio);
        assert_eq!(buses(&settings), [Sata, Virtio, Scsi, Scsi, Scsi]);
    }
}
