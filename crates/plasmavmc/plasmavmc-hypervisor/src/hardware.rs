//! The firmware and emulated devices of a guest. The default is a BIOS with virtio devices.

use std::path::PathBuf;

use plasmavmc_core::pci::Chipset;
use serde::{Deserialize, Serialize};

use crate::{DiskId, ImageFormat, NicDevice, NicModel};

/// Maximum number of CD-ROM drives per guest.
pub const MAX_CDROMS: usize = 2;

/// The firmware that boots the guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    /// SeaBIOS.
    #[default]
    Bios,
    /// OVMF.
    Uefi,
    /// OVMF with the distribution's Secure Boot keys enrolled.
    SecureBoot,
}

/// A kind of device to boot from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootDevice {
    /// The disks and NICs in [`Hardware::boot_entries`].
    Disk,
    /// The CD-ROM drives, in order.
    Cdrom,
}

/// A disk or NIC that the firmware may boot from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootEntry {
    /// The root disk or boot volume.
    FirstDisk,
    Volume(DiskId),
    /// The NIC with this index.
    Nic(u8),
}

/// The bus of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskBus {
    /// virtio-blk.
    #[default]
    Virtio,
    /// AHCI.
    Sata,
    /// virtio-scsi.
    Scsi,
    /// VMware's paravirtual SCSI controller.
    Pvscsi,
}

/// An emulated network card for a PCIe port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PcieNic {
    /// Intel 82574L.
    E1000e,
    /// VMware's paravirtual card.
    Vmxnet3,
}

/// A CD image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Medium {
    /// The absolute path of the image, which is only read. The file name identifies the same content on every
    /// host.
    pub path: PathBuf,
    pub format: ImageFormat,
}

impl Medium {
    pub(crate) fn name(&self) -> &str {
        let name = self.path.file_name().and_then(|name| name.to_str());
        name.unwrap_or_default()
    }
}

/// Limits on a guest's reads and writes of one disk. 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskLimits {
    pub iops: u32,
    pub bytes_per_second: u64,
}

/// Firmware and devices of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hardware {
    pub firmware: Firmware,
    /// Whether the guest has a TPM 2.0.
    pub tpm: bool,
    /// Whether the root disk and cloud-init's NoCloud drive are on SATA.
    pub sata: bool,
    /// Whether the primary network card is an Intel 82540EM, which QEMU calls `e1000`.
    pub e1000: bool,
    /// Adds a USB tablet, a clock in local time and, if KVM supports them, Hyper-V enlightenments.
    pub windows: bool,
    /// The boot devices, in order. If empty, the guest tries the disk and then the CD-ROM drives.
    pub boot_order: Vec<BootDevice>,
    /// One entry per CD-ROM drive, with the medium that is inserted at startup.
    pub cdroms: Vec<Option<Medium>>,
    #[serde(skip_serializing_if = "NicDevice::is_default")]
    pub primary_nic: NicDevice,
    /// The secondary NICs present at startup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<crate::SecondaryNic>,
    /// The bus of the root disk, unless `sata` is set. `sata` remains because older builds know only that
    /// field.
    pub root_bus: DiskBus,
    /// The buses of the volumes, in order. The last entry applies to all remaining volumes.
    pub volume_buses: Vec<DiskBus>,
    /// The model of the network cards on PCIe ports. `None` means virtio, unless `e1000` is set.
    pub pcie_nic: Option<PcieNic>,
    /// The host devices passed through to the guest.
    pub devices: Vec<plasmavmc_core::device::Functions>,
    /// The disks and NICs that the firmware sees, in boot order. If the list is empty, it sees only the first disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub boot_entries: Vec<BootEntry>,
    /// The size of the huge pages that hold the guest's memory, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub huge_page_bytes: Option<u64>,
    /// Whether each vCPU runs on a host CPU of its own.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pinned_cpus: bool,
    /// The VM generation ID, a UUID. It tells the guest when its disks have gone back in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<String>,
    /// The guest's Ignition configuration. It may contain secrets, so it is left out when the specification
    /// is written to disk.
    #[serde(skip)]
    pub ignition: Option<String>,
}

impl Hardware {
    /// Whether this is the default hardware: a BIOS with virtio devices and no CD-ROM drive.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn volume_bus(&self, index: usize) -> DiskBus {
        self.volume_buses
            .get(index)
            .or(self.volume_buses.last())
            .copied()
            .unwrap_or_default()
    }

    /// Returns the model of the NIC at `index`, whose own options are `device`.
    pub(crate) fn nic_model(&self, chipset: Chipset, index: u8, device: NicDevice) -> NicModel {
        device.model.unwrap_or(match self.pcie_nic {
            Some(PcieNic::Vmxnet3) => NicModel::Vmxnet3,
            Some(PcieNic::E1000e) => NicModel::E1000e,
            // The secondary NICs of q35 are on PCIe ports, so they are the related PCIe card.
            None if self.e1000 && index > 0 && chipset == Chipset::Q35 => NicModel::E1000e,
            None if self.e1000 => NicModel::E1000,
            None => NicModel::Virtio,
        })
    }

    /// Returns QEMU's `bootindex` for the first device of a kind, or `None` if the guest may not boot from
    /// it.
    pub(crate) fn boot_index(&self, device: BootDevice) -> Option<usize> {
        let order = match self.boot_order.as_slice() {
            [] => &[BootDevice::Disk, BootDevice::Cdrom],
            order => order,
        };
        let position = order.iter().position(|listed| *listed == device)?;
        // Leave room after each kind for the indexes of its further devices.
        Some(position * MAX_CDROMS.max(self.boot_entries.len()))
    }

    /// Returns QEMU's `bootindex` for a disk or NIC.
    pub(crate) fn entry_boot_index(&self, entry: &BootEntry) -> Option<usize> {
        let entries = match self.boot_entries.as_slice() {
            [] => &[BootEntry::FirstDisk],
            entries => entries,
        };
        let position = entries.iter().position(|listed| listed == entry)?;
        Some(self.boot_index(BootDevice::Disk)? + position)
    }
}
