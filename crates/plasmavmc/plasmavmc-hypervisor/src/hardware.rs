//! The firmware and emulated devices that a guest asks for. The default is a BIOS with virtio devices.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ImageFormat;

/// Most CD-ROM drives of a guest.
pub const MAX_CDROMS: usize = 2;

/// What starts the guest.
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
    /// The root disk.
    Disk,
    /// The CD-ROM drives, in order.
    Cdrom,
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
    /// The file; absolute, only read. Its name identifies its content on every host.
    pub path: PathBuf,
    /// Its format.
    pub format: ImageFormat,
}

impl Medium {
    pub(crate) fn name(&self) -> &str {
        let name = self.path.file_name().and_then(|name| name.to_str());
        name.unwrap_or_default()
    }
}

/// Firmware and devices of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hardware {
    /// Its firmware.
    pub firmware: Firmware,
    /// It has a TPM 2.0.
    pub tpm: bool,
    /// The root disk and the NoCloud drive are on SATA.
    pub sata: bool,
    /// The network card is an Intel 82540EM.
    pub e1000: bool,
    /// It has a USB tablet, a clock in local time and, where KVM has them, Hyper-V enlightenments.
    pub windows: bool,
    /// What it may boot from, in order. Empty: the disk, then the CD-ROM drives.
    pub boot_order: Vec<BootDevice>,
    /// Its CD-ROM drives, and what they hold at its start.
    pub cdroms: Vec<Option<Medium>>,
    /// The secondary NICs that it starts with.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<crate::SecondaryNic>,
    /// The bus of the root disk, unless `sata` is set, which older builds read.
    pub root_bus: DiskBus,
    /// The buses of the volumes, in order; the last applies to all further ones.
    pub volume_buses: Vec<DiskBus>,
    /// The model of all network cards, unless they are virtio or `e1000`.
    pub pcie_nic: Option<PcieNic>,
    /// The host's devices that it gets.
    pub devices: Vec<plasmavmc_core::device::Functions>,
    /// Its Ignition configuration. It may hold secrets, and is not recorded.
    #[serde(skip)]
    pub ignition: Option<String>,
}

impl Hardware {
    /// Whether it is a BIOS with virtio devices and no CD-ROM drive.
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

    /// QEMU's device for a NIC on a PCIe port, unless that is virtio. The 82574L stands in for the e1000, which is not PCIe.
    pub(crate) fn emulated_nic(&self) -> Option<&'static str> {
        match self.pcie_nic {
            Some(PcieNic::Vmxnet3) => Some("vmxnet3"),
            Some(PcieNic::E1000e) => Some("e1000e"),
            None => self.e1000.then_some("e1000e"),
        }
    }

    /// QEMU's `bootindex` of the first device of a kind, if the guest may boot from it.
    pub(crate) fn boot_index(&self, device: BootDevice) -> Option<usize> {
        let order = match self.boot_order.as_slice() {
            [] => &[BootDevice::Disk, BootDevice::Cdrom],
            order => order,
        };
        let position = order.iter().position(|listed| *listed == device)?;
        Some(position * MAX_CDROMS)
    }
}
