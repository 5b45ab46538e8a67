//! The specification of a machine, and its validation.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::disk_spec::{DiskId, DiskSpec};
use crate::nic_spec::{NetBackend, NicSpec, SecondaryNic, validate_nic};
use crate::{Hardware, HypervisorError, MicroVmSpec};

/// The minimum memory of a guest. Kernels do not boot with less.
const MIN_MEMORY_MIB: u64 = 32;
/// The maximum number of vCPUs that q35 supports without an IOMMU.
pub(crate) const MAX_VCPUS: u32 = 255;

/// The ID of a machine on this host, which is also the name of its directory.
///
/// It has 1 to 64 characters from `0-9`, `a-z` and `-`, and does not start with `-`, so it is safe as a path
/// component.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MachineId(String);

impl MachineId {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for MachineId {
    type Error = HypervisorError;

    fn try_from(text: String) -> Result<Self, HypervisorError> {
        let is_valid = (1..=64).contains(&text.len())
            && !text.starts_with('-')
            && text
                .bytes()
                .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase() || b == b'-');
        if is_valid {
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

/// A volume of a machine: an existing qcow2 file or RBD image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDisk {
    pub id: DiskId,
    /// The absolute path of the volume's file.
    pub path: PathBuf,
    /// The RBD image that holds the data. If it is set, there is no file at `path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rbd: Option<crate::rbd::RbdImage>,
    /// Overrides [`DiskId::serial`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
}

/// A volume that a running machine has open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluggedDisk {
    pub id: DiskId,
    /// Whether the volume is attached to the guest. If not, only the process has its file open.
    pub in_guest: bool,
    pub size_bytes: u64,
}

/// Everything that a backend needs to start a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSpec {
    pub id: MachineId,
    /// Counts the VM's placements on a node. This crate only stores and returns it.
    pub epoch: u64,
    /// The version of the specification. This crate only stores and returns it.
    pub generation: u64,
    /// A human-readable name, shown in process lists.
    pub name: String,
    /// Virtual CPUs, 1 to 255.
    pub vcpus: u32,
    /// Memory in MiB, at least 32.
    pub memory_mib: u64,
    /// How far the machine can grow while it runs.
    #[serde(default)]
    pub hotplug: crate::HotplugLimits,
    /// The root disk: a writable overlay, normally over a base image.
    pub disk: DiskSpec,
    /// Read-only drive with a NoCloud seed, if any.
    pub seed: Option<PathBuf>,
    /// The URL from which the guest can fetch its NoCloud seed. It ends with `/`.
    #[serde(default)]
    pub seed_url: Option<String>,
    /// The primary network card, if any.
    pub nic: Option<NicSpec>,
    /// Whether the machine may be restarted on another host. If so, this host's guard (fencing agent) stops
    /// it when the host loses its lease.
    #[serde(default)]
    pub movable: bool,
    /// A volume to boot from instead of the overlay.
    #[serde(default)]
    pub boot_volume: Option<VolumeDisk>,
    /// The volumes attached at startup.
    #[serde(default)]
    pub volumes: Vec<VolumeDisk>,
    /// A rescue image. For this run only, the machine boots from a new overlay over the image, and its usual
    /// boot disk is attached as the last disk.
    #[serde(default)]
    pub rescue: Option<DiskSpec>,
    /// The CPU model and machine type.
    #[serde(default)]
    pub platform: crate::Platform,
    /// The firmware and emulated devices.
    #[serde(default, skip_serializing_if = "Hardware::is_default")]
    pub hardware: Hardware,
    /// The SMBIOS UUID. Default: `id`.
    #[serde(default)]
    pub uuid: Option<String>,
    /// Overrides the serial number of the boot disk.
    #[serde(default)]
    pub root_serial: Option<String>,
    #[serde(default, skip_serializing_if = "MicroVmSpec::is_default")]
    pub microvm: MicroVmSpec,
}

impl MachineSpec {
    /// Returns the setting that points cloud-init to the seed's URL. It is passed as the machine's serial
    /// number or on the kernel command line.
    ///
    /// Without `dsmode=net`, cloud-init 22 fetches the seed and then skips keys and user data.
    /// `ds=nocloud-net` would also fix that, but is deprecated since 24.1. The URL is passed even if there is
    /// a seed drive, because an image that has no driver for the drive when `ds-identify` runs would
    /// otherwise disable cloud-init.
    pub(crate) fn seed_source(&self) -> Option<String> {
        self.seed_url
            .as_ref()
            .map(|url| format!("ds=nocloud;dsmode=net;s={url}"))
    }

    /// Whether the seed drive of a q35 machine is a CD-ROM, which does not take a `/dev/vdX` name away from
    /// volumes. If there is no seed URL, the drive is the guest's only source of settings and is attached as
    /// the second virtio disk, where guests already expect it.
    pub(crate) fn has_seed_cdrom(&self) -> bool {
        self.seed.is_some() && self.seed_url.is_some()
    }

    /// Rejects what a machine without firmware cannot have.
    pub(crate) fn check_microvm(&self, hypervisor: &'static str) -> Result<(), HypervisorError> {
        if !self.hardware.is_default() {
            return Err(HypervisorError::Unsupported {
                hypervisor,
                operation:
                    "emulate firmware, CD-ROM drives, several NICs or devices other than virtio; use `kvm`"
                        .to_owned(),
            });
        }
        if self.boot_volume.is_some() || self.rescue.is_some() {
            return Err(HypervisorError::Unsupported {
                hypervisor,
                operation: "boot from a volume or a rescue image; use `kvm`".to_owned(),
            });
        }
        Ok(())
    }

    /// Validates the specification. Backends call this before they change anything.
    ///
    /// # Errors
    /// Returns [`HypervisorError::Invalid`] for the first invalid value.
    pub fn validate(&self) -> Result<(), HypervisorError> {
        let invalid = |message: String| Err(HypervisorError::Invalid(message));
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
        for volume in self.volumes.iter().chain(&self.boot_volume) {
            if !volume.path.is_absolute() {
                return invalid(format!("path of volume {} is not absolute", volume.id));
            }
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
    fn disk_ids_must_be_uuids_and_round_trip_through_u128() {
        let text = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned();
        let id = DiskId::try_from(text.clone()).unwrap();
        assert_eq!(id.serial(), "53-9b7e-2f6f0a4b1c2d");
        assert_eq!(DiskId::from_u128(id.to_u128()), id);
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
    fn machine_ids_are_safe_path_components() {
        for bad in ["", "..", "a/b", "-x", "A", "a.b", &"a".repeat(65)] {
            assert!(MachineId::try_from(bad.to_owned()).is_err(), "{bad}");
        }
        for good in ["a", "0190a1b2-0000-7000-8000-000000000001"] {
            assert!(MachineId::try_from(good.to_owned()).is_ok(), "{good}");
        }
    }
}
