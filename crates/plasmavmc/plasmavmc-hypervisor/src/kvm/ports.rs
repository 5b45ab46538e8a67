//! The hot-plug ports of a QEMU guest, which its volumes and secondary NICs share.
//!
//! The ports are read from QEMU's object tree, because `query-pci` shows nothing behind a port until the
//! firmware has numbered its bus.

use std::ops::Range;

use serde_json::json;

use super::machine::KvmMachine;
use super::pci_layout::{self, I440FX_ROOT_BUS, Location, ROOT_PORTS};
use crate::HypervisorError;

/// The numbers of the extra ports, which only volumes use. The number before them is for rescue mode.
pub(super) const EXTRA_PORTS: Range<usize> = ROOT_PORTS + 1..ROOT_PORTS + 17;

const DEVICES_QOM_PATH: &str = "/machine/peripheral";
const FUNCTIONS_PER_SLOT: u64 = 8;

/// Returns the names of the ports that every guest has, in ascending order.
pub(super) fn all() -> impl DoubleEndedIterator<Item = String> {
    (0..ROOT_PORTS).map(|port| format!("rp{port}"))
}

impl KvmMachine {
    async fn object_names(&mut self, path: &str) -> Result<Vec<String>, HypervisorError> {
        let listing = self.qmp_command("qom-list", json!({ "path": path })).await?;
        let entries = listing.as_array().into_iter().flatten();
        Ok(entries
            .filter_map(|entry| Some(entry["name"].as_str()?.to_owned()))
            .collect())
    }

    /// Returns the IDs of all devices that have one.
    pub(super) async fn device_ids(&mut self) -> Result<Vec<String>, HypervisorError> {
        self.object_names(DEVICES_QOM_PATH).await
    }

    /// Returns the port that a device is plugged into.
    pub(super) async fn port_of_device(&mut self, id: &str) -> Result<String, HypervisorError> {
        let path = format!("{DEVICES_QOM_PATH}/{id}");
        let property = json!({ "path": path, "property": "parent_bus" });
        let bus_path = self.qmp_command("qom-get", property).await?;
        let port = match bus_path.as_str().and_then(|path| path.rsplit('/').next()) {
            Some(bus) if pci_layout::has_several_ports(bus) => {
                pci_layout::port_in_slot(bus, self.pci_slot(&path).await?)
            }
            bus => bus.map(str::to_owned),
        };
        port.ok_or_else(|| HypervisorError::Monitor(format!("the device `{id}` is on no bus")))
    }

    /// Returns the slot of the PCI device at a path of the object tree.
    async fn pci_slot(&mut self, path: &str) -> Result<u8, HypervisorError> {
        let property = json!({ "path": path, "property": "addr" });
        let slot_and_function = self.qmp_command("qom-get", property).await?.as_u64();
        let slot = slot_and_function.and_then(|number| u8::try_from(number / FUNCTIONS_PER_SLOT).ok());
        slot.ok_or_else(|| HypervisorError::Monitor(format!("the device `{path}` has no PCI slot")))
    }

    /// Returns the first of these ports that has no device.
    pub(super) async fn first_free_port(
        &mut self,
        ports: Vec<String>,
    ) -> Result<Option<String>, HypervisorError> {
        for port in ports {
            let location = pci_layout::locate(self.profile().guest.chipset(), &port);
            if !self.is_occupied(&location).await? {
                return Ok(Some(port));
            }
        }
        Ok(None)
    }

    async fn is_occupied(&mut self, location: &Location) -> Result<bool, HypervisorError> {
        let bus_path = match location.bus.as_str() {
            I440FX_ROOT_BUS => format!("/machine/i440fx/{I440FX_ROOT_BUS}"),
            bus => format!("{DEVICES_QOM_PATH}/{bus}/{bus}"),
        };
        let mut devices = self.object_names(&bus_path).await?;
        devices.retain(|name| name.starts_with("child["));
        let Some(slot) = location.slot else {
            return Ok(!devices.is_empty());
        };
        for device in devices {
            if usize::from(self.pci_slot(&format!("{bus_path}/{device}")).await?) == slot {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
