//! The specification of a VM's network cards, and its validation.

use std::net::SocketAddrV4;

use plasmavmc_core::pci::PciAddress;
use serde::{Deserialize, Serialize};

use crate::HypervisorError;

/// A TCP port of the host that is forwarded to a port of the guest in the user-mode network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The address that the host listens on.
    pub host: SocketAddrV4,
    pub guest_port: u16,
}

/// The host side of a guest's network card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetBackend {
    /// An existing tap device.
    Tap { ifname: String },
    /// QEMU's user-mode network. It needs no privileges, and the guest is reachable only through the given
    /// forwards.
    User {
        forwards: Vec<Forward>,
        /// Whether the guest may open outbound connections. It can then also reach the host's loopback
        /// services (at 10.0.2.2), so the agent disables this by default.
        outbound: bool,
    },
}

/// The model of a network card.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NicModel {
    Virtio,
    E1000,
    E1000e,
    Vmxnet3,
}

impl NicModel {
    /// Returns the name of QEMU's device.
    pub(crate) const fn driver(self) -> &'static str {
        match self {
            Self::Virtio => "virtio-net-pci",
            Self::E1000 => "e1000",
            Self::E1000e => "e1000e",
            Self::Vmxnet3 => "vmxnet3",
        }
    }
}

/// The options of one card. Without them, it has the model of the guest's [`crate::Hardware`], and an address that
/// follows from its index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NicDevice {
    pub model: Option<NicModel>,
    pub pci_address: Option<PciAddress>,
}

impl NicDevice {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The primary network card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSpec {
    /// MAC address, six hexadecimal pairs.
    pub mac: String,
    pub backend: NetBackend,
}

/// Identifies a secondary NIC of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicId {
    /// The NIC's position, starting at 1.
    pub index: u8,
    /// Distinguishes NICs that had the same index at different times.
    pub serial: u64,
}

/// An additional network card, which can be hot-plugged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondaryNic {
    pub id: NicId,
    /// MAC address, six hexadecimal pairs.
    pub mac: String,
    /// The name of an existing single-queue tap device.
    pub tap: String,
    #[serde(default, skip_serializing_if = "NicDevice::is_default")]
    pub device: NicDevice,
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

pub(crate) fn validate_nic(mac: &str, tap: Option<&str>) -> Result<(), HypervisorError> {
    let pairs: Vec<&str> = mac.split(':').collect();
    let is_hex_pair = |p: &&str| p.len() == 2 && p.bytes().all(|b| b.is_ascii_hexdigit());
    if pairs.len() != 6 || !pairs.iter().all(is_hex_pair) {
        return Err(HypervisorError::Invalid(format!("MAC address `{mac}`")));
    }
    let is_name_char = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    match tap {
        Some(tap) if tap.is_empty() || tap.len() > 15 || !tap.bytes().all(is_name_char) => {
            Err(HypervisorError::Invalid(format!("tap device `{tap}`")))
        }
        _ => Ok(()),
    }
}
