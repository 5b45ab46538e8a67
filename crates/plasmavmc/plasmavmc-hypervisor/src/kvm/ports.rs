//! The hot-plug ports of a QEMU guest, which its volumes and secondary NICs share.
//!
//! The ports are read from QEMU's object tree, because `query-pci` shows nothing behind a port until the
//! firmware has numbered its bus.

use std::ops::Range;

use serde_json::json;

use super::machine::KvmMachine;
use crate::HypervisorError;

/// Number of PCIe root ports. Those that are unused at start are available for hot-plug.
pub(super) const ROOT_PORTS: usize = 16;

/// The numbers of the extra ports, which only volumes use. The number before them is for rescue mode.
pub(super) const EXTRA_PORTS: Range<usize> = ROOT_PORTS + 1..ROOT_PORTS + 17;

const DEVICES_QOM_PATH: &str = "/machine/peripheral";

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

    /// Returns the bus that a device is plugged into.
    pub(super) async fn port_of_device(&mut self, id: &str) -> Result<String, HypervisorError> {
        let property = json!({ "path": format!("{DEVICES_QOM_PATH}/{id}"), "property": "parent_bus" });
        let bus = self.qmp_command("qom-get", property).await?;
        let port = bus.as_str().and_then(|path| path.rsplit('/').next());
        port.map(str::to_owned)
            .ok_or_else(|| HypervisorError::Monitor(format!("the device `{id}` is on no bus")))
    }

    /// Returns the first of these ports that has no device.
    pub(super) async fn first_free_port(
        &mut self,
        ports: Vec<String>,
    ) -> Result<Option<String>, HypervisorError> {
        for port in ports {
            let bus = self
                .object_names(&format!("{DEVICES_QOM_PATH}/{port}/{port}"))
                .await?;
            if !bus.iter().any(|name| name.starts_with("child[")) {
                return Ok(Some(port));
            }
        }
        Ok(None)
    }
}
