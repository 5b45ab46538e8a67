//! The capabilities of a host, and the platform properties that a running guest depends on.

use plasmavmc_core::pci::Chipset;
use serde::{Deserialize, Serialize};

/// The CPU model, chipset and machine type that a VM requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// One of [`HostInfo::cpu_models`]. Default: `host`.
    pub cpu_model: Option<String>,
    /// One of [`HostInfo::machine_types`]. Defaults to the type of the VM's last start on this host, or else
    /// the newest.
    pub machine_type: Option<String>,
    #[serde(skip_serializing_if = "Chipset::is_default")]
    pub chipset: Chipset,
}

/// The properties that another host must match to take over a running guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningPlatform {
    pub cpu_model: String,
    /// The versioned machine type.
    pub machine_type: String,
    /// The version of the running QEMU process, which may be older than the installed one.
    pub qemu_version: String,
    /// Whether the QEMU process runs as a user of its own.
    pub confined: bool,
    /// The CPU vendor that the guest sees under KVM.
    pub cpu_vendor: Option<String>,
    /// The number of physical address bits that the guest sees under KVM.
    pub address_bits: Option<u32>,
    /// Whether the guest has Hyper-V enlightenments.
    pub hyper_v: bool,
}

/// The capabilities that a host offers to guests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostInfo {
    /// For example `7.2.22`. Empty if QEMU cannot be run.
    pub qemu_version: String,
    /// The versioned machine types of i440fx, then those of q35; each oldest first.
    pub machine_types: Vec<String>,
    /// The CPU models whose flags this host supports completely.
    pub cpu_models: Vec<String>,
    /// The vendor of the CPU model `host`.
    pub cpu_vendor: String,
    /// The flags of the CPU model `host`. Empty under TCG, where that model is the same on every host.
    pub cpu_flags: Vec<String>,
    /// The maximum number of physical address bits that a guest can use; `None` if the probe failed.
    pub address_bits: Option<u32>,
    pub features: Vec<HostFeature>,
    /// A QEMU probe failed for a reason unrelated to the host's capabilities, so a feature may be missing
    /// only temporarily.
    pub inconclusive: bool,
    /// A QEMU probe got no response in time. No guest starts until the repeated probe has a result.
    pub timed_out: bool,
}

/// An optional host feature, which guests use if it is available.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFeature {
    /// For example `vhost-net`.
    pub name: &'static str,
    /// The reason why new guests do not get the feature; `None` if they do.
    pub missing: Option<String>,
}

impl HostInfo {
    /// Whether new guests get the feature.
    #[must_use]
    pub fn has_feature(&self, name: &str) -> bool {
        let mut features = self.features.iter();
        features.any(|feature| feature.name == name && feature.missing.is_none())
    }

    /// Returns the reason why new guests do not get the feature.
    #[must_use]
    pub fn missing_reason(&self, name: &str) -> Option<&str> {
        self.features
            .iter()
            .find(|feature| feature.name == name)?
            .missing
            .as_deref()
    }
}
