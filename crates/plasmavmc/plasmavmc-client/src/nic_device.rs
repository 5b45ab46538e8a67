//! The cards that a guest sees for its NICs: their models, PCI addresses and places in the boot order.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The model of a network card.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NicModel {
    /// virtio-net.
    Virtio,
    /// Intel 82540EM, for guests without virtio drivers.
    E1000,
    /// Intel 82574L.
    E1000e,
    /// VMware's paravirtual card.
    Vmxnet3,
}

/// The card of one NIC. The fields of the same names in requests for a NIC set these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NicDevice {
    /// Index of the NIC.
    #[schema(maximum = 7)]
    pub index: u8,
    /// The card's model. Default: the VM's `nic_model`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// The card's PCI address, after which Linux names the interface. Default: chosen by the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "00:12.0")]
    pub pci_address: Option<String>,
    /// The card's place among the boot indexes of the disks. Default: the guest does not boot from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 255)]
    pub boot_index: Option<u8>,
}

impl NicDevice {
    /// Returns the card of a NIC that has no options of its own.
    #[must_use]
    pub fn new(index: u8) -> Self {
        Self {
            index,
            ..Self::default()
        }
    }

    /// Whether the NIC has no options of its own.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::new(self.index)
    }
}
