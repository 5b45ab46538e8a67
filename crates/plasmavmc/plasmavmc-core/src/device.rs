//! PCI and USB devices of nodes, and which sets of them can be passed through to a guest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Most passthrough devices of a VM, and most PCI functions of one device.
pub const MAX_DEVICES: usize = 8;

/// A PCI function or USB device, as its node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostDevice {
    /// `0000:01:00.0`, or the USB port `1-2.3`.
    pub address: String,
    /// Vendor and product, such as `10de:2684`.
    pub id: String,
    /// Its name or class.
    pub description: String,
    /// The host's driver for it.
    pub driver: String,
    /// The IOMMU isolates only whole groups.
    pub iommu_group: Option<u32>,
    /// The PCI address of a USB device's controller.
    pub controller: Option<String>,
    /// Why it cannot be passed through.
    pub unavailable: Option<String>,
}

impl HostDevice {
    /// Whether it is a USB device.
    #[must_use]
    pub fn is_usb(&self) -> bool {
        !self.address.contains(':')
    }
}

/// What a guest gets as one device: ids by address. Addresses shift when cards are added, so the ids are compared too.
pub type Functions = BTreeMap<String, String>;

/// Checks that these addresses can go to a guest together.
///
/// # Errors
/// The reason why they cannot.
pub fn select(host: &[HostDevice], addresses: &[String]) -> Result<Functions, String> {
    if !(1..=MAX_DEVICES).contains(&addresses.len()) {
        return Err(format!("a device has 1 to {MAX_DEVICES} addresses"));
    }
    let mut functions = Functions::new();
    for address in addresses {
        let device = host.iter().find(|device| device.address == *address);
        let device = device.ok_or_else(|| format!("there is no device at `{address:.40}`"))?;
        if let Some(why) = &device.unavailable {
            return Err(format!("{address} cannot be passed through: {why}"));
        }
        if device.is_usb() && addresses.len() > 1 {
            return Err(format!(
                "the USB device {address} cannot be combined with other addresses"
            ));
        }
        let mut group = host
            .iter()
            .filter(|other| other.iommu_group.is_some() && other.iommu_group == device.iommu_group);
        if let Some(other) = group.find(|other| !addresses.contains(&other.address)) {
            let problem = match &other.unavailable {
                Some(why) => format!("cannot be passed through: {why}"),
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

/// Checks that a device that was selected earlier is still the same, and available.
///
/// # Errors
/// What has changed.
pub fn verify(host: &[HostDevice], functions: &Functions) -> Result<(), String> {
    let now = select(host, &Vec::from_iter(functions.keys().cloned()))?;
    match now
        .iter()
        .zip(functions.values())
        .find(|((_, id), expected)| id != expected)
    {
        Some(((address, id), expected)) => {
            Err(format!("the device at {address} is now {id}, not {expected}"))
        }
        None => Ok(()),
    }
}
