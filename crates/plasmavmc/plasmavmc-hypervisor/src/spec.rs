//! What a machine is made of.

use std::fmt;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{Hardware, HypervisorError};

/// Smallest memory that a guest is started with: below it kernels do not come up.
const MIN_MEMORY_MIB: u64 = 32;
/// Largest number of virtual CPUs that q35 takes without an IOMMU.
pub(crate) const MAX_VCPUS: u32 = 255;

/// Name of a machine on this host; also the name of its folder.
///
/// 1 to 64 characters out of `0-9`, `a-z` and `-`, not starting with `-`: it can never leave its folder.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MachineId(String);

impl MachineId {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for MachineId {
    type Error = HypervisorError;

    fn try_from(text: String) -> Result<Self, HypervisorError> {
        let fits = (1..=64).contains(&text.len())
            && !text.starts_with('-')
            && text
                .bytes()
                .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase() || b == b'-');
        if fits {
            Ok(Self(text))
        } else {
            Err(HypervisorError::Invalid(format!("machine id `{text}`")))
        }
    }
}

impl From<MachineId> for String {
    fn from(id: MachineId) -> Self {
        id.0
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Format of a base image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageFormat {
    /// QEMU's copy-on-write format.
    Qcow2,
    /// Plain bytes.
    Raw,
}

impl ImageFormat {
    /// The name that QEMU knows it by.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
        }
    }
}

/// The root disk: an overlay over a base image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpec {
    /// The base image; absolute, only read. Empty for a disk without one.
    pub image: PathBuf,
    /// Its format.
    pub format: ImageFormat,
    /// Size of the overlay in bytes; 0 takes the image's virtual size.
    pub size_bytes: u64,
}

impl DiskSpec {
    /// A disk of zeros, without a base image.
    #[must_use]
    pub fn empty(size_bytes: u64) -> Self {
        Self {
            image: PathBuf::new(),
            format: ImageFormat::Raw,
            size_bytes,
        }
    }

    /// The base image, if the disk has one.
    #[must_use]
    pub fn base(&self) -> Option<&Path> {
        Some(self.image.as_path()).filter(|image| !image.as_os_str().is_empty())
    }
}

/// Name of a volume: a UUID in its usual form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DiskId(String);

/// What the guest sees of a volume's name: virtio has room for so many bytes.
const SERIAL_BYTES: usize = 20;

impl DiskId {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The serial number that the guest sees: the last 20 characters (the first ones tell the time, and may be alike).
    #[must_use]
    pub fn serial(&self) -> &str {
        self.0
            .get(self.0.len().saturating_sub(SERIAL_BYTES)..)
            .unwrap_or(&self.0)
    }

    pub(crate) fn number(&self) -> u128 {
        let hex: String = self.0.chars().filter(|c| *c != '-').collect();
        u128::from_str_radix(&hex, 16).unwrap_or_default()
    }

    pub(crate) fn of_number(number: u128) -> Self {
        let hex = format!("{number:032x}");
        let part = |from: usize, to: usize| hex.get(from..to).unwrap_or_default();
        Self(format!(
            "{}-{}-{}-{}-{}",
            part(0, 8),
            part(8, 12),
            part(12, 16),
            part(16, 20),
            part(20, 32)
        ))
    }
}

impl TryFrom<String> for DiskId {
    type Error = HypervisorError;

    fn try_from(text: String) -> Result<Self, HypervisorError> {
        let fits = text.len() == 36
            && text.bytes().enumerate().all(|(at, byte)| match at {
                8 | 13 | 18 | 23 => byte == b'-',
                _ => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
            });
        if fits {
            Ok(Self(text))
        } else {
            Err(HypervisorError::Invalid(format!("volume id `{text}`")))
        }
    }
}

impl From<DiskId> for String {
    fn from(id: DiskId) -> Self {
        id.0
    }
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A volume of a machine: an existing qcow2 file or RBD image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDisk {
    /// Which.
    pub id: DiskId,
    /// Its file; absolute.
    pub path: PathBuf,
    /// The image that has the data. `path` then names no file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rbd: Option<crate::rbd::RbdImage>,
    /// Replaces [`DiskId::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
}

/// A volume that a running machine has open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluggedDisk {
    /// Which.
    pub id: DiskId,
    /// The guest has it; else only the process has its file open.
    pub in_guest: bool,
    /// Its size in bytes.
    pub size_bytes: u64,
}

/// One TCP port of the host that leads to a port of the guest (user network).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// Where the host listens.
    pub host: SocketAddrV4,
    /// The guest's port.
    pub guest_port: u16,
}

/// How the guest's network card reaches the world.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetBackend {
    /// A tap device that exists already.
    Tap {
        /// Its name.
        ifname: String,
    },
    /// QEMU's user-mode network: no privilege, only the given forwards.
    User {
        /// Ports of the host that lead to the guest.
        forwards: Vec<Forward>,
        /// Whether the guest may open connections of its own. It then also reaches the host's
        /// loopback services (by 10.0.2.2), which is why the default of the agent is no.
        outbound: bool,
    },
}

/// The network card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSpec {
    /// MAC address, six hexadecimal pairs.
    pub mac: String,
    /// What is behind it.
    pub backend: NetBackend,
}

/// Identifies a secondary NIC of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicId {
    /// Its number, from 1.
    pub index: u8,
    /// Tells apart NICs that had the same index.
    pub serial: u64,
}

/// A further network card, which can be hot-plugged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondaryNic {
    /// Its identity.
    pub id: NicId,
    /// MAC address, six hexadecimal pairs.
    pub mac: String,
    /// The name of an existing single-queue tap device.
    pub tap: String,
}

impl SecondaryNic {
    pub(crate) fn validate(&self) -> Result<(), HypervisorError> {
        if self.id.index == 0 {
            return Err(HypervisorError::Invalid(
                "a secondary NIC with index 0".to_owned(),
            ));
        }
        validate_nic(&self.mac, Some(&self.tap))
    }
}

fn validate_nic(mac: &str, tap: Option<&str>) -> Result<(), HypervisorError> {
    let pairs: Vec<&str> = mac.split(':').collect();
    let hex = |p: &&str| p.len() == 2 && p.bytes().all(|b| b.is_ascii_hexdigit());
    if pairs.len() != 6 || !pairs.iter().all(hex) {
        return Err(HypervisorError::Invalid(format!("MAC address `{mac}`")));
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    match tap {
        Some(tap) if tap.is_empty() || tap.len() > 15 || !tap.bytes().all(plain) => {
            Err(HypervisorError::Invalid(format!("tap device `{tap}`")))
        }
        _ => Ok(()),
    }
}

/// Everything that a backend needs to start a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSpec {
    /// Which machine.
    pub id: MachineId,
    /// Incarnation, stored and returned.
    pub epoch: u64,
    /// Version of the specification, stored and returned.
    pub generation: u64,
    /// Name for people; shown in process lists.
    pub name: String,
    /// Virtual CPUs, 1 to 255.
    pub vcpus: u32,
    /// Memory in MiB, at least 32.
    pub memory_mib: u64,
    /// How far it can grow while it runs.
    #[serde(default)]
    pub hotplug: crate::HotplugLimits,
    /// Root disk.
    pub disk: DiskSpec,
    /// Read-only drive with a NoCloud seed, if any.
    pub seed: Option<PathBuf>,
    /// The URL at which a guest finds the files of a NoCloud seed, with a `/` at its end.
    #[serde(default)]
    pub seed_url: Option<String>,
    /// Network card, if any.
    pub nic: Option<NicSpec>,
    /// It could be started on another host: the guard of this one stops it when it loses its lease.
    #[serde(default)]
    pub movable: bool,
    /// A volume in the place of the overlay: it boots from it.
    #[serde(default)]
    pub boot_volume: Option<VolumeDisk>,
    /// Volumes that it has from the start on.
    #[serde(default)]
    pub volumes: Vec<VolumeDisk>,
    /// It boots from a new overlay over this image, for this run only; the disk that it would boot from is its last one.
    #[serde(default)]
    pub rescue: Option<DiskSpec>,
    /// Its CPU model and machine type.
    #[serde(default)]
    pub platform: crate::Platform,
    /// Its firmware and emulated devices.
    #[serde(default, skip_serializing_if = "Hardware::is_default")]
    pub hardware: Hardware,
    /// The SMBIOS UUID. Default: `id`.
    #[serde(default)]
    pub uuid: Option<String>,
    /// Replaces the serial number of the boot disk.
    #[serde(default)]
    pub root_serial: Option<String>,
}

impl MachineSpec {
    /// What leads cloud-init to the seed's URL: as the machine's serial number, or on its kernel's command line.
    ///
    /// Without `dsmode=net`, cloud-init 22 fetches the seed and then skips keys and user data. `ds=nocloud-net` would cure that
    /// too, but is deprecated since 24.1. The URL is named even when there is a drive: an image that has no driver for the drive
    /// when `ds-identify` runs would otherwise switch cloud-init off.
    pub(crate) fn seed_source(&self) -> Option<String> {
        self.seed_url
            .as_ref()
            .map(|url| format!("ds=nocloud;dsmode=net;s={url}"))
    }

    /// Whether the seed drive of a q35 machine is a CD-ROM, which takes none of the names `/dev/vdX` from volumes. A drive that
    /// is the guest's only source of settings is the second virtio disk, where guests already expect it.
    pub(crate) fn has_seed_cdrom(&self) -> bool {
        self.seed.is_some() && self.seed_url.is_some()
    }

    /// For backends whose machines have their root disk and no other.
    pub(crate) fn expect_one_disk(&self, hypervisor: &'static str) -> Result<(), HypervisorError> {
        if !self.hardware.is_default() {
            return Err(HypervisorError::Unsupported {
                hypervisor,
                what: "emulate firmware, CD-ROM drives, several NICs or devices other than virtio; use `kvm`"
                    .to_owned(),
            });
        }
        if self.volumes.is_empty() && self.boot_volume.is_none() && self.rescue.is_none() {
            return Ok(());
        }
        Err(HypervisorError::Unsupported {
            hypervisor,
            what: "use volumes or a rescue image; use `kvm`".to_owned(),
        })
    }

    /// Checks the ranges; backends call it before they touch anything.
    ///
    /// # Errors
    /// [`HypervisorError::Invalid`] with the first value that does not fit.
    pub fn validate(&self) -> Result<(), HypervisorError> {
        let invalid = |what: String| Err(HypervisorError::Invalid(what));
        if self.vcpus == 0 || self.vcpus > MAX_VCPUS {
            return invalid(format!("vcpus {} is not within 1 to {MAX_VCPUS}", self.vcpus));
        }
        if self.memory_mib < MIN_MEMORY_MIB {
            return invalid(format!(
                "memory {} MiB is below {MIN_MEMORY_MIB} MiB",
                self.memory_mib
            ));
        }
        if self.disk.base().is_some_and(|image| !image.is_absolute()) {
            return invalid(format!(
                "image path `{}` is not absolute",
                self.disk.image.display()
            ));
        }
        if let Some(volume) = self
            .volumes
            .iter()
            .chain(&self.boot_volume)
            .find(|volume| !volume.path.is_absolute())
        {
            return invalid(format!("path of volume {} is not absolute", volume.id));
        }
        if let Some(nic) = &self.nic {
            let tap = match &nic.backend {
                NetBackend::Tap { ifname } => Some(ifname.as_str()),
                NetBackend::User { .. } => None,
            };
            validate_nic(&nic.mac, tap)?;
        }
        self.hardware.nics.iter().try_for_each(SecondaryNic::validate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_ids_are_uuids_and_their_numbers() {
        let text = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned();
        let id = DiskId::try_from(text.clone()).unwrap();
        assert_eq!(id.serial(), "53-9b7e-2f6f0a4b1c2d");
        assert_eq!(DiskId::of_number(id.number()), id);
        for bad in [
            "",
            "../../../../../../../../../../../x",
            &text.replace('a', "/"),
            &text.to_uppercase(),
        ] {
            assert!(DiskId::try_from(bad.to_owned()).is_err(), "{bad}");
        }
    }

    #[test]
    fn machine_ids_cannot_leave_their_folder() {
        for bad in ["", "..", "a/b", "-x", "A", "a.b", &"a".repeat(65)] {
            assert!(MachineId::try_from(bad.to_owned()).is_err(), "{bad}");
        }
        for good in ["a", "0190a1b2-0000-7000-8000-000000000001"] {
            assert!(MachineId::try_from(good.to_owned()).is_ok(), "{good}");
        }
    }
}
