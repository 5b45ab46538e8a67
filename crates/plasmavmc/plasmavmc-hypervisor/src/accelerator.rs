//! How guest code is executed: by KVM, or by TCG, which is QEMU's emulator.

use serde::{Deserialize, Serialize};

/// The accelerator that the operator has configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceleratorPreference {
    /// KVM if the probe succeeds, and TCG otherwise.
    #[default]
    Auto,
    /// Always KVM, without a probe.
    Kvm,
    /// Always TCG.
    Tcg,
}

/// The accelerator that guests run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceleratorKind {
    /// Hardware virtualisation.
    Kvm,
    /// QEMU's emulator. It runs on any host, at about a tenth of the speed.
    Tcg,
}

impl AcceleratorKind {
    /// `kvm` or `tcg`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }
}

/// The chosen accelerator, with a human-readable reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accelerator {
    pub kind: AcceleratorKind,
    pub reason: String,
}
