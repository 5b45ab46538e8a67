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
}

impl Hardware {
    /// Whether it is a BIOS with virtio devices and no CD-ROM drive.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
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
