//! What a host offers to guests, and what a running guest depends on.

use serde::{Deserialize, Serialize};

/// The CPU model and machine type that a VM asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// One of [`HostInfo::cpu_models`]. Default: `host`.
    pub cpu_model: Option<String>,
    /// One of [`HostInfo::machine_types`]. Default: that of the VM's last start on this host, else the newest.
    pub machine_type: Option<String>,
}

/// What another host needs to take over a running guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningPlatform {
    /// Its CPU model.
    pub cpu_model: String,
    /// Its versioned machine type.
    pub machine_type: String,
    /// The version of its QEMU process, which may be older than the installed one.
    pub qemu_version: String,
    /// It runs as its own user.
    pub confined: bool,
    /// The CPU vendor that it sees under KVM.
    pub cpu_vendor: Option<String>,
    /// The physical address bits that it sees under KVM.
    pub address_bits: Option<u32>,
    /// It has Hyper-V enlightenments.
    pub hyper_v: bool,
}

/// What a host offers to guests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostInfo {
    /// Such as `7.2.22`; empty if QEMU cannot be run.
    pub qemu_version: String,
    /// The versioned q35 machine types, oldest first.
    pub machine_types: Vec<String>,
    /// The CPU models that it can run without leaving out a flag.
    pub cpu_models: Vec<String>,
    /// The vendor of the model `host`.
    pub cpu_vendor: String,
    /// The flags of the model `host`. Empty under TCG, where that model is the same on every host.
    pub cpu_flags: Vec<String>,
    /// The most physical address bits that a guest can use; `None` if the probe failed.
    pub address_bits: Option<u32>,
    /// The optional features.
    pub features: Vec<HostFeature>,
    /// A run of QEMU failed in a way that says nothing about the host, so a feature may be missing only for now.
    pub inconclusive: bool,
}

/// An optional feature, which is used where it is available.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFeature {
    /// Such as `vhost-net`.
    pub name: &'static str,
    /// Why new guests do not get it; `None` if they do.
    pub missing: Option<String>,
}

impl HostInfo {
    /// Whether new guests get the feature.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        let mut features = self.features.iter();
        features.any(|feature| feature.name == name && feature.missing.is_none())
    }

    /// Why new guests do not get the feature.
    #[must_use]
    pub fn missing(&self, name: &str) -> Option<&str> {
        self.features
            .iter()
            .find(|feature| feature.name == name)?
            .missing
            .as_deref()
    }
}
