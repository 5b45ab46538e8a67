//! Translates the names of ports into places on a guest's PCI buses, and back.
//!
//! | device | port | q35 | i440fx |
//! |---|---|---|---|
//! | virtio disk; NIC without an address | `rp4` | a root port of that name | a slot behind a bridge |
//! | NIC with an address | `pci-6-18` | a root port or bridge with that bus number | a slot of the root bus |
//! | the board's SATA ports | `ide.1` | the board's controller | a controller behind the first bridge |
//! | controllers and other fixed devices | | the root bus | the same slots behind the first bridge |
//!
//! The root bus of i440fx is left to NICs, so that they can have the slots that they had under another
//! hypervisor.

use std::fmt;

use plasmavmc_core::pci::{Chipset, I440FX_FIRST_NIC_SLOT, I440FX_NIC_SLOTS, PciAddress};
use serde_json::Value;

use crate::{Hardware, NicId};

/// Number of ports that every guest has. Those that are unused at start are available for hot-plug.
pub(super) const ROOT_PORTS: usize = 16;

pub(super) const I440FX_ROOT_BUS: &str = "pci.0";
/// The bridge of i440fx that holds the fixed devices, and the ports up to that for rescue mode.
pub(super) const MAIN_BRIDGE: &str = "bridge1";
/// The bridge of i440fx that holds the extra ports.
pub(super) const EXTRA_BRIDGE: &str = "bridge2";
/// The ID of the controller that stands in for q35's own SATA controller on i440fx.
pub(super) const I440FX_SATA: &str = "sata";
const NIC_BUS_PREFIX: &str = "nicbus";

/// The bus of a device, and its slot unless the bus determines that. Its text is a part of a `-device` value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) bus: String,
    pub(super) slot: Option<usize>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bus={}", self.bus)?;
        self.slot.map_or(Ok(()), |slot| write!(f, ",addr={slot:#x}"))
    }
}

/// Returns the bus of the devices that have fixed slots.
pub(super) const fn fixed_bus(chipset: Chipset) -> &'static str {
    match chipset {
        Chipset::Q35 => "pcie.0",
        Chipset::I440fx => MAIN_BRIDGE,
    }
}

/// Returns the ID of the root port or bridge that gives NICs on q35 the bus `number`.
pub(super) fn nic_bus(number: u8) -> String {
    format!("{NIC_BUS_PREFIX}{number}")
}

pub(super) fn port_at_address(address: PciAddress) -> String {
    format!("pci-{}-{}", address.bus, address.slot)
}

fn address_of_port(port: &str) -> Option<PciAddress> {
    let (bus, slot) = port.strip_prefix("pci-")?.split_once('-')?;
    Some(PciAddress {
        bus: bus.parse().ok()?,
        slot: slot.parse().ok()?,
    })
}

pub(super) fn locate(chipset: Chipset, port: &str) -> Location {
    let in_slot = |bus: &str, slot| Location {
        bus: bus.to_owned(),
        slot: Some(slot),
    };
    if let Some(address) = address_of_port(port) {
        return match chipset {
            Chipset::Q35 => in_slot(&nic_bus(address.bus), address.slot.into()),
            Chipset::I440fx => in_slot(I440FX_ROOT_BUS, address.slot.into()),
        };
    }
    let mut bus = port.to_owned();
    if chipset == Chipset::I440fx {
        // A bridge's hot-plug controller takes its slot 0.
        match port.strip_prefix("rp").and_then(|number| number.parse().ok()) {
            Some(number @ 0..=ROOT_PORTS) => return in_slot(MAIN_BRIDGE, number + 1),
            Some(number) => return in_slot(EXTRA_BRIDGE, number - ROOT_PORTS),
            None => {}
        }
        if let Some(number) = port.strip_prefix("ide.") {
            bus = format!("{I440FX_SATA}.{number}");
        }
    }
    Location { bus, slot: None }
}

/// Whether `bus` holds several ports, so that [`port_in_slot`] is needed to tell them apart.
pub(super) fn has_several_ports(bus: &str) -> bool {
    [I440FX_ROOT_BUS, MAIN_BRIDGE, EXTRA_BRIDGE].contains(&bus) || bus.starts_with(NIC_BUS_PREFIX)
}

/// The inverse of [`locate`] for a bus with several ports.
pub(super) fn port_in_slot(bus: &str, slot: u8) -> Option<String> {
    match bus {
        MAIN_BRIDGE => Some(format!("rp{}", slot.checked_sub(1)?)),
        EXTRA_BRIDGE => Some(format!("rp{}", usize::from(slot) + ROOT_PORTS)),
        I440FX_ROOT_BUS => Some(port_at_address(PciAddress { bus: 0, slot })),
        _ => {
            let bus = bus.strip_prefix(NIC_BUS_PREFIX)?.parse().ok()?;
            Some(port_at_address(PciAddress { bus, slot }))
        }
    }
}

/// Replaces the port in a device's `bus` with its location.
pub(super) fn place(chipset: Chipset, device: &mut Value) {
    let Some(port) = device["bus"].as_str() else {
        return;
    };
    let Location { bus, slot } = locate(chipset, port);
    device["bus"] = bus.into();
    if let Some(slot) = slot {
        device["addr"] = format!("{slot:#x}").into();
    }
}

/// Returns the addresses that a NIC on i440fx takes if it has none of its own, in order of preference. The first
/// depends only on the index, so that the interface keeps its name.
pub(super) fn default_i440fx_addresses(index: u8) -> impl Iterator<Item = PciAddress> {
    let slots = std::iter::once(I440FX_FIRST_NIC_SLOT.saturating_add(index)).chain(I440FX_NIC_SLOTS.rev());
    slots.map(|slot| PciAddress { bus: 0, slot })
}

/// Returns the index and address of each NIC of a booting guest that is not on one of the shared ports.
pub(super) fn nic_addresses(chipset: Chipset, hardware: &Hardware) -> Vec<(u8, PciAddress)> {
    let secondary = hardware.nics.iter().map(|nic| {
        let NicId { index, .. } = nic.id;
        (index, nic.device.pci_address)
    });
    let nics = Vec::from_iter(
        [(0, hardware.primary_nic.pci_address)]
            .into_iter()
            .chain(secondary),
    );
    let mut addresses = Vec::from_iter(
        nics.iter()
            .filter_map(|&(index, address)| Some((index, address?))),
    );
    if chipset == Chipset::I440fx {
        for &(index, _) in nics.iter().filter(|(_, address)| address.is_none()) {
            let is_free = |address: &PciAddress| addresses.iter().all(|(_, taken)| taken != address);
            let address = default_i440fx_addresses(index).find(is_free);
            addresses.extend(address.map(|address| (index, address)));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_recognized_by_its_location() {
        for (chipset, port, expected) in [
            (Chipset::Q35, "rp4", "bus=rp4"),
            (Chipset::Q35, "ide.1", "bus=ide.1"),
            (Chipset::Q35, "pci-6-18", "bus=nicbus6,addr=0x12"),
            (Chipset::I440fx, "rp0", "bus=bridge1,addr=0x1"),
            (Chipset::I440fx, "rp16", "bus=bridge1,addr=0x11"),
            (Chipset::I440fx, "rp17", "bus=bridge2,addr=0x1"),
            (Chipset::I440fx, "pci-0-3", "bus=pci.0,addr=0x3"),
            (Chipset::I440fx, "ide.1", "bus=sata.1"),
        ] {
            let location = locate(chipset, port);
            assert_eq!(location.to_string(), expected);
            assert_eq!(has_several_ports(&location.bus), location.slot.is_some());
            if let Some(slot) = location.slot {
                assert_eq!(port_in_slot(&location.bus, slot as u8).unwrap(), port);
            }
        }
    }
}
