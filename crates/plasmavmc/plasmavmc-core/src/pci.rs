//! A guest's chipset, and the PCI addresses that its NICs can have.
//!
//! Linux names an interface after its PCI address: `ens18` is in slot 18 of i440fx, and `enp1s0` is on bus 1 of q35.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The slots of i440fx's root bus that NICs may use. The board, the display and two bridges have the others.
pub const I440FX_NIC_SLOTS: RangeInclusive<u8> = 0x02..=0x1c;
/// The slot of NIC 0 on i440fx unless it has an address, as on Proxmox VE. The other NICs follow.
pub const I440FX_FIRST_NIC_SLOT: u8 = 18;
/// The buses of q35 that NICs may use. Every guest has enough root ports to fill the numbers in between.
const Q35_NIC_BUSES: RangeInclusive<u8> = 0x01..=0x11;
const SLOTS_PER_BUS: u8 = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Chipset {
    #[default]
    Q35,
    I440fx,
}

impl Chipset {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Q35 => "q35",
            Self::I440fx => "i440fx",
        }
    }

    #[must_use]
    pub const fn is_default(&self) -> bool {
        matches!(self, Self::Q35)
    }

    /// Returns the start of the names of the chipset's versioned machine types.
    #[must_use]
    pub const fn machine_type_prefix(self) -> &'static str {
        match self {
            Self::Q35 => "pc-q35-",
            Self::I440fx => "pc-i440fx-",
        }
    }

    /// Returns the chipset of a machine type that a node has reported. Released agents report only q35.
    #[must_use]
    pub fn of_machine_type(name: &str) -> Self {
        if name.starts_with(Self::I440fx.machine_type_prefix()) {
            Self::I440fx
        } else {
            Self::Q35
        }
    }

    #[must_use]
    pub fn has_machine_type(self, name: &str) -> bool {
        Self::of_machine_type(name) == self
    }

    /// Checks that a NIC can have `address` while the guest's other NICs have `others`.
    ///
    /// # Errors
    /// Fails if the chipset has no such place for a NIC, or if another NIC is in the way.
    pub fn check_nic_address(
        self,
        address: PciAddress,
        others: &[PciAddress],
    ) -> Result<(), PciAddressError> {
        let exists = match self {
            Self::I440fx => address.bus == 0 && I440FX_NIC_SLOTS.contains(&address.slot),
            Self::Q35 => Q35_NIC_BUSES.contains(&address.bus),
        };
        if !exists {
            return Err(match self {
                Self::I440fx => PciAddressError::NotOnI440fx(address),
                Self::Q35 => PciAddressError::NotOnQ35(address),
            });
        }
        let is_in_the_way = |other: &&PciAddress| {
            // Slot 0 is the only slot of a PCIe port, so that bus holds nothing else.
            let needs_same_slot = other.slot == address.slot || other.slot == 0 || address.slot == 0;
            (other.bus == address.bus && needs_same_slot)
                || other.parent_bus() == Some(address.bus)
                || address.parent_bus() == Some(other.bus)
        };
        match others.iter().find(is_in_the_way) {
            Some(&other) => Err(PciAddressError::Conflict { address, other }),
            None => Ok(()),
        }
    }
}

/// The address of a single-function PCI device as the guest sees it. Its text is that of `lspci`: `00:12.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PciAddress {
    pub bus: u8,
    pub slot: u8,
}

impl PciAddress {
    /// Returns the bus of q35 that leads to this address and holds no NIC.
    ///
    /// Proxmox VE has its NICs behind two bridges. The first takes the names of the slots, so Linux calls a NIC at
    /// `06:12.0` `enp6s18`. Bus 1 has a single bridge, and a NIC at `01:12.0` is `ens18`.
    #[must_use]
    pub fn parent_bus(self) -> Option<u8> {
        (self.slot != 0 && self.bus > 1).then(|| self.bus - 1)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PciAddressError {
    #[error("`{0:.40}` is not a PCI address with function 0 in hexadecimal, such as `00:12.0`")]
    Syntax(String),
    #[error("the chipset i440fx has NICs at 00:02.0 to 00:1c.0, not at {0}")]
    NotOnI440fx(PciAddress),
    #[error("the chipset q35 has NICs on the buses 01 to 11, not at {0}")]
    NotOnQ35(PciAddress),
    #[error("{address} conflicts with another NIC at {other}")]
    Conflict { address: PciAddress, other: PciAddress },
}

impl FromStr for PciAddress {
    type Err = PciAddressError;

    fn from_str(text: &str) -> Result<Self, PciAddressError> {
        let parse_byte = |digits: &str| {
            let is_hex_pair = digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
            u8::from_str_radix(digits, 16).ok().filter(|_| is_hex_pair)
        };
        let parse = || {
            let (bus, slot) = text.strip_suffix(".0")?.split_once(':')?;
            Some(Self {
                bus: parse_byte(bus)?,
                slot: parse_byte(slot).filter(|slot| *slot < SLOTS_PER_BUS)?,
            })
        };
        parse().ok_or_else(|| PciAddressError::Syntax(text.escape_debug().to_string()))
    }
}

impl fmt::Display for PciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}:{:02x}.0", self.bus, self.slot)
    }
}

impl TryFrom<String> for PciAddress {
    type Error = PciAddressError;

    fn try_from(text: String) -> Result<Self, PciAddressError> {
        text.parse()
    }
}

impl From<PciAddress> for String {
    fn from(address: PciAddress) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_written_as_by_lspci() {
        let address = PciAddress { bus: 6, slot: 18 };
        assert_eq!("06:12.0".parse(), Ok(address));
        assert_eq!(address.to_string(), "06:12.0");
        for bad in [
            "",
            "18",
            "00:12",
            "0:12.0",
            "00:12.1",
            "00:20.0",
            "+0:12.0",
            "0000:00:12.0",
        ] {
            assert!(bad.parse::<PciAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_nic_needs_a_free_place_on_its_chipset() {
        use Chipset::{I440fx, Q35};
        for (chipset, address, other, fits) in [
            (I440fx, "00:03.0", "00:12.0", true),
            (I440fx, "00:12.0", "00:12.0", false),
            (I440fx, "00:01.0", "00:12.0", false),
            (I440fx, "00:1d.0", "00:12.0", false),
            (I440fx, "01:03.0", "00:12.0", false),
            (Q35, "01:00.0", "06:12.0", true),
            (Q35, "06:13.0", "06:12.0", true),
            (Q35, "06:00.0", "06:12.0", false),
            (Q35, "05:00.0", "06:12.0", false),
            (Q35, "07:01.0", "06:12.0", false),
            (Q35, "01:01.0", "01:00.0", false),
            (Q35, "00:03.0", "01:00.0", false),
            (Q35, "12:00.0", "01:00.0", false),
        ] {
            let checked = chipset.check_nic_address(address.parse().unwrap(), &[other.parse().unwrap()]);
            assert_eq!(checked.is_ok(), fits, "{address} beside {other}");
        }
    }
}
