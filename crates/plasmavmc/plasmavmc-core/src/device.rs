//! PCI and USB devices of nodes, and which sets of them can be passed through to a guest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of passthrough devices of a VM, and also of PCI functions in one device.
pub const MAX_DEVICES: usize = 8;

/// A PCI function or USB device, as its node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostDevice {
    /// A PCI address such as `0000:01:00.0`, or a USB port such as `1-2.3`.
    pub address: String,
    /// Vendor and product id, such as `10de:2684`.
    pub id: String,
    /// The device's name or class.
    pub description: String,
    /// The host driver that is bound to the device.
    pub driver: String,
    /// The device's IOMMU group. The IOMMU isolates only whole groups, so a group must be passed through
    /// together.
    pub iommu_group: Option<u32>,
    /// The PCI address of a USB device's controller.
    pub controller: Option<String>,
    /// Why the device cannot be passed through. `None` if it can.
    pub unavailable: Option<String>,
}

impl HostDevice {
    /// A PCI address always has a colon, and a USB port never does.
    #[must_use]
    pub fn is_usb(&self) -> bool {
        !self.address.contains(':')
    }
}

/// The host functions that a guest gets as one device, as a map from address to vendor and product id.
/// Addresses can shift when cards are added, so [`verify`] compares the ids too.
pub type Functions = BTreeMap<String, String>;

/// Checks that the devices at `addresses` can be passed through to a guest together. The error is a message
/// for the user.
pub fn select(host: &[HostDevice], addresses: &[String]) -> Result<Functions, String> {
    if !(1..=MAX_DEVICES).contains(&addresses.len()) {
        return Err(format!("a device has 1 to {MAX_DEVICES} addresses"));
    }
    let mut functions = Functions::new();
    for address in addresses {
        let device = host.iter().find(|device| device.address == *address);
        let device = device.ok_or_else(|| format!("there is no device at `{address:.40}`"))?;
        if let Some(reason) = &device.unavailable {
            return Err(format!("{address} cannot be passed through: {reason}"));
        }
        if device.is_usb() && addresses.len() > 1 {
            return Err(format!(
                "the USB device {address} cannot be combined with other addresses"
            ));
        }
        // Every other member of the device's IOMMU group must be passed through with it.
        let mut group = host
            .iter()
            .filter(|other| other.iommu_group.is_some() && other.iommu_group == device.iommu_group);
        if let Some(other) = group.find(|other| !addresses.contains(&other.address)) {
            let problem = match &other.unavailable {
                Some(reason) => format!("cannot be passed through: {reason}"),
                None => "must be listed with it".to_owned(),
            };
            return Err(format!(
                "{address} shares its IOMMU group with {}, which {problem}",
                other.address
            ));
        }
        if functions.insert(address.clone(), device.id.clone()).is_some() {
            return Err(format!("{address} is listed twice"));
        }
    }
    Ok(functions)
}

/// Checks that previously selected functions are still available and have the same ids. The error says what
/// has changed.
pub fn verify(host: &[HostDevice], functions: &Functions) -> Result<(), String> {
    let addresses: Vec<String> = functions.keys().cloned().collect();
    let current = select(host, &addresses)?;
    // Both maps have the same keys, so their entries line up.
    for ((address, id), expected) in current.iter().zip(functions.values()) {
        if id != expected {
            return Err(format!("the device at {address} is now {id}, not {expected}"));
        }
    }
    Ok(())
}
