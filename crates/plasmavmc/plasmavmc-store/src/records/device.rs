//! Host devices that are passed through to guests, and the claims that VMs hold on them.

use hearth_types::Name;
use plasmavmc_core::device::Functions;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub node: Name,
    /// The host addresses that make up the device, each with its vendor and product ID.
    pub functions: Functions,
    /// For a USB device, the address of its controller. Passing that controller through to a guest also takes
    /// this device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controller: Option<String>,
}

impl Device {
    /// Whether the two devices share a function or one is the other's controller, so that they cannot be
    /// claimed separately.
    pub fn overlaps(&self, other: &Self) -> bool {
        let needs = |device: &Self, other: &Self| {
            device
                .functions
                .keys()
                .chain(&device.controller)
                .any(|address| other.functions.contains_key(address))
        };
        self.node == other.node && (needs(self, other) || needs(other, self))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceClaim {
    /// The name of the set of devices from which the VM requested one.
    pub mapping: String,
    pub device: Device,
    /// The last VM generation that requested the device, or `None` if it is still requested. A released claim
    /// stays in force until the guest has restarted.
    pub released_after: Option<u64>,
}
