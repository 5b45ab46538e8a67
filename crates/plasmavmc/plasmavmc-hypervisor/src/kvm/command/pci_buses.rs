//! The root ports and bridges of a guest, as `pci_layout` describes them.

use std::collections::BTreeMap;

use plasmavmc_core::pci::Chipset;

use super::builder::Launch;
use crate::DiskBus;
use crate::kvm::pci_layout::{self, EXTRA_BRIDGE, I440FX_ROOT_BUS, I440FX_SATA, MAIN_BRIDGE, ROOT_PORTS};
use crate::kvm::ports::EXTRA_PORTS;

const FUNCTIONS_PER_SLOT: usize = 8;
/// The chassis number of a NIC's bus is its bus number plus this, which is above those of all other ports.
const NIC_BUS_CHASSIS: u8 = 64;

/// Adds the buses. Returns the options that put the display into a slot that they leave free.
pub(super) fn add(launch: &mut Launch<'_>) -> &'static str {
    if launch.profile.guest.chipset() == Chipset::I440fx {
        add_i440fx_bridges(launch);
        add_i440fx_sata(launch);
        return ",addr=0x1d";
    }
    // In rescue mode, a rescue image boots from the first port, and the root disk moves to an extra port.
    let port_count = ROOT_PORTS + usize::from(launch.spec.rescue.is_some());
    let root_ports = Vec::from_iter((0..port_count).map(root_port));
    let display_options = if launch.profile.guest.nic_addresses.is_empty() {
        // QEMU gives each of these, and then the display, the next free slot.
        for device in &root_ports {
            launch.add(&["-device", device]);
        }
        ""
    } else {
        add_with_nic_buses(launch, root_ports);
        ",addr=0x11"
    };
    if launch.profile.guest.extra_ports {
        add_extra_ports(launch);
    }
    display_options
}

fn root_port(number: usize) -> String {
    format!(
        "pcie-root-port,id=rp{number},bus=pcie.0,chassis={},slot={number}",
        number + 1
    )
}

fn add_i440fx_bridges(launch: &mut Launch<'_>) {
    let count = 1 + usize::from(launch.profile.guest.extra_ports);
    for (chassis, (id, slot)) in (1..=count).zip([(MAIN_BRIDGE, "0x1e"), (EXTRA_BRIDGE, "0x1f")]) {
        let bridge = format!("pci-bridge,id={id},bus={I440FX_ROOT_BUS},addr={slot},chassis_nr={chassis}");
        launch.add(&["-device", &bridge]);
    }
}

/// Adds the controller that q35 has on its board, if the guest uses it or the functions after it.
fn add_i440fx_sata(launch: &mut Launch<'_>) {
    let hardware = &launch.spec.hardware;
    let has_sata_root = hardware.sata || hardware.root_bus == DiskBus::Sata;
    if has_sata_root || hardware.volume_buses.contains(&DiskBus::Sata) || !hardware.cdroms.is_empty() {
        let controller = format!("ich9-ahci,id={I440FX_SATA},bus={MAIN_BRIDGE},addr=0x1f.0,multifunction=on");
        launch.add(&["-device", &controller]);
    }
}

/// Adds `devices`, which are the usual root ports, and the buses of the NICs that have an address. The firmware
/// numbers buses from 1 in the order of their addresses, so each NIC's bus is inserted at the position of its number.
fn add_with_nic_buses(launch: &mut Launch<'_>, mut devices: Vec<String>) {
    let addresses = launch.profile.guest.nic_addresses.iter();
    let addresses = BTreeMap::from_iter(addresses.map(|(_, address)| (address.bus, *address)));
    // Each of these has a bus number, but no place on the root bus.
    let mut nested_bridges = Vec::new();
    for (bus, address) in addresses {
        let id = pci_layout::nic_bus(bus);
        let chassis = bus.saturating_add(NIC_BUS_CHASSIS);
        let first_bus = address.parent_bus().unwrap_or(bus);
        let position = usize::from(first_bus).saturating_sub(1 + nested_bridges.len());
        let device = if address.slot == 0 {
            format!("pcie-root-port,id={id},bus=pcie.0,chassis={chassis}")
        } else if first_bus == bus {
            format!("pci-bridge,id={id},bus=pcie.0,chassis_nr={chassis}")
        } else {
            nested_bridges.push(format!(
                "pci-bridge,id={id},bus=dmi{bus},addr=0x1,chassis_nr={chassis}"
            ));
            format!("i82801b11-bridge,id=dmi{bus},bus=pcie.0")
        };
        devices.insert(position.min(devices.len()), device);
    }
    // With a slot each, so many buses would reach the fixed devices.
    for (position, device) in devices.iter().enumerate() {
        let slot = 1 + position / FUNCTIONS_PER_SLOT;
        let function = position % FUNCTIONS_PER_SLOT;
        launch.add(&[
            "-device",
            &format!("{device},addr={slot:#x}.{function},multifunction=on"),
        ]);
    }
    for bridge in &nested_bridges {
        launch.add(&["-device", bridge]);
    }
}

fn add_extra_ports(launch: &mut Launch<'_>) {
    let addresses = ["0x14", "0x1e"]
        .into_iter()
        .flat_map(|slot| (0..FUNCTIONS_PER_SLOT).map(move |function| format!("{slot}.{function}")));
    for (port, address) in EXTRA_PORTS.zip(addresses) {
        // The I/O space has no room for so many ports, and a virtio disk on PCIe needs none of it.
        let device = format!("{},addr={address},multifunction=on,io-reserve=0", root_port(port));
        launch.add(&["-device", &device]);
    }
}
