//! The secondary NICs of a QEMU guest. On q35, they share the hot-plug ports with its volumes.
//!
//! QEMU is the only record of which NICs a running guest has, so every step can be repeated after a crash.

use std::fs::File;

use plasmavmc_core::pci::Chipset;
use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::pci_layout::{self, ROOT_PORTS};
use super::ports;
use crate::{HypervisorError, NicId, NicModel, QmpErrorKind, SecondaryNic, tap};

pub(super) const VHOST_NET: &str = "/dev/vhost-net";
/// The names under which QEMU receives the descriptors of the tap and vhost devices.
const TAP_FD_NAME: &str = "nic-tap";
const VHOST_FD_NAME: &str = "nic-vhost";

fn device_id(id: NicId) -> String {
    format!("nic{}-{}", id.index, id.serial)
}

fn parse_device_id(device_id: &str) -> Option<NicId> {
    let (index, serial) = device_id.strip_prefix("nic")?.split_once('-')?;
    Some(NicId {
        index: index.parse().ok()?,
        serial: serial.parse().ok()?,
    })
}

pub(super) fn netdev_id(id: NicId) -> String {
    format!("net{}", id.index)
}

/// Returns the port that a NIC uses if that port is free, counting down from the last port. Guests name
/// interfaces after their port, so the choice depends only on the index.
pub(super) fn preferred_port(id: NicId) -> String {
    format!("rp{}", ROOT_PORTS.saturating_sub(id.index.into()))
}

pub(super) fn no_free_port_error() -> HypervisorError {
    HypervisorError::Invalid("the guest has no free port for another NIC".to_owned())
}

/// Returns the `device_add` arguments for a NIC. The empty `romfile` disables the network boot ROM.
pub(super) fn device(nic: &SecondaryNic, port: &str, model: NicModel) -> Value {
    json!({
        "driver": model.driver(),
        "id": device_id(nic.id), "netdev": netdev_id(nic.id), "mac": nic.mac, "bus": port, "romfile": "",
    })
}

impl KvmMachine {
    pub(super) async fn plugged_nics(&mut self) -> Result<Vec<NicId>, HypervisorError> {
        let devices = self.device_ids().await?;
        Ok(devices
            .iter()
            .filter_map(|device| parse_device_id(device))
            .collect())
    }

    /// Returns each secondary NIC with its port.
    pub(super) async fn nic_ports(&mut self) -> Result<Vec<(NicId, String)>, HypervisorError> {
        let mut ports = Vec::new();
        for id in self.plugged_nics().await? {
            ports.push((id, self.port_of_device(&device_id(id)).await?));
        }
        Ok(ports)
    }

    /// Returns the NIC's preferred port if it is free, and otherwise the highest free port. A running q35 cannot
    /// get another bus, so the NIC's own address is used only on i440fx.
    async fn port_for(&mut self, nic: &SecondaryNic) -> Result<String, HypervisorError> {
        let ports = match self.profile().guest.chipset() {
            Chipset::Q35 => std::iter::once(preferred_port(nic.id))
                .chain(ports::all().rev())
                .collect(),
            Chipset::I440fx => match nic.device.pci_address {
                Some(address) => vec![pci_layout::port_at_address(address)],
                None => pci_layout::default_i440fx_addresses(nic.id.index)
                    .map(pci_layout::port_at_address)
                    .collect(),
            },
        };
        self.first_free_port(ports).await?.ok_or_else(no_free_port_error)
    }

    pub(super) async fn add_nic(&mut self, nic: &SecondaryNic) -> Result<(), HypervisorError> {
        nic.validate()?;
        self.require_guest("get a NIC").await?;
        let plugged = self.plugged_nics().await?;
        if plugged.iter().any(|id| id.index == nic.id.index) {
            return Err(HypervisorError::Invalid(format!(
                "the guest already has a NIC {}",
                nic.id.index
            )));
        }
        let port = self.port_for(nic).await?;

        // A netdev, the host's side of the NIC, exists only if an earlier attempt was interrupted. So this
        // normally fails.
        let delete_arguments = json!({ "id": netdev_id(nic.id) });
        let _ = self.qmp_command("netdev_del", delete_arguments.clone()).await;

        // Create the netdev from descriptors, because a sandboxed QEMU cannot open the devices.
        let queue_count = 1;
        let queues = tap::open_queues(&nic.tap, queue_count)
            .map_err(HypervisorError::io("open the tap device", &nic.tap))?;
        let mut netdev = json!({ "type": "tap", "id": netdev_id(nic.id), "fd": TAP_FD_NAME });
        for queue in queues {
            self.pass_file(TAP_FD_NAME, &queue).await?;
        }
        let chipset = self.profile().guest.chipset();
        let model = self.spec().hardware.nic_model(chipset, nic.id.index, nic.device);
        if self.profile().guest.vhost_net && model == NicModel::Virtio {
            let vhost = File::options().read(true).write(true).open(VHOST_NET);
            let vhost = vhost.map_err(HypervisorError::io("open", VHOST_NET))?;
            self.pass_file(VHOST_FD_NAME, &vhost).await?;
            netdev["vhost"] = true.into();
            netdev["vhostfd"] = VHOST_FD_NAME.into();
        }
        self.qmp_command("netdev_add", netdev).await?;

        let added = self.qmp_command("device_add", device(nic, &port, model)).await;
        if added.is_err() {
            // Ignore a failure of the cleanup, and report the `device_add` error.
            let _ = self.qmp_command("netdev_del", delete_arguments).await;
        }
        added.map(drop)
    }

    pub(super) async fn remove_nic(&mut self, id: NicId) -> Result<(), HypervisorError> {
        // Remove the netdev first, so that the link goes down even if the guest ignores the unplug request.
        match self
            .qmp_command("netdev_del", json!({ "id": netdev_id(id) }))
            .await
        {
            Ok(_) => {}
            Err(error) if error.is_qmp(QmpErrorKind::NotFound) => {}
            Err(error) => return Err(error),
        }
        match self
            .qmp_command("device_del", json!({ "id": device_id(id) }))
            .await
        {
            Err(error) if error.is_qmp(QmpErrorKind::UnplugPending) => Ok(()),
            Err(error) if error.is_qmp(QmpErrorKind::NotFound) => Ok(()),
            unplug_result => unplug_result.map(drop),
        }
    }
}
