//! SATA and SCSI controllers, and the ports of disks on them.
//!
//! A port is a PCIe root port (`rp4`), a SATA bus (`ide.0`, `sata0.1`), or a SCSI controller and target (`scsi.1`).

use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::volumes::device_name;
use crate::{DiskBus, DiskId, Hardware, HypervisorError};

/// The SCSI controllers, each as its bus type, device ID, driver and PCI address.
const SCSI_CONTROLLERS: [(DiskBus, &str, &str, &str); 2] = [
    (DiskBus::Scsi, "scsi", "virtio-scsi-pci", "0x15"),
    (DiskBus::Pvscsi, "pvscsi", "pvscsi", "0x16"),
];
const AHCI_PORTS: usize = 6;

/// Returns the `-device` values for the controllers that a guest needs in addition to the board's own.
pub(super) fn controllers(hardware: &Hardware) -> Vec<String> {
    let scsi = SCSI_CONTROLLERS
        .iter()
        .filter(|(bus, ..)| hardware.root_bus == *bus || hardware.volume_buses.contains(bus));
    let mut devices: Vec<_> = scsi
        .map(|(_, id, driver, address)| format!("{driver},id={id},bus=pcie.0,addr={address}"))
        .collect();
    if hardware.volume_buses.contains(&DiskBus::Sata) {
        // Place them after the board's controller at 0x1f.2, so that the root disk stays the guest's first
        // disk.
        devices.extend(
            [0, 1].map(|number| format!("ich9-ahci,id=sata{number},bus=pcie.0,addr=0x1f.{}", 4 + number)),
        );
    }
    devices
}

/// Returns the port of disk `number`, where 0 is the root disk. Returns `None` for virtio.
pub(super) fn port(bus: DiskBus, number: usize) -> Option<String> {
    match (bus, number.checked_sub(1)) {
        (DiskBus::Sata, None) => Some("ide.0".to_owned()),
        (DiskBus::Sata, Some(index)) => Some(format!("sata{}.{}", index / AHCI_PORTS, index % AHCI_PORTS)),
        _ => SCSI_CONTROLLERS
            .iter()
            .find(|(controller_bus, ..)| *controller_bus == bus)
            .map(|(_, id, ..)| format!("{id}.{number}")),
    }
}

fn scsi_target(port: &str) -> Option<(&str, u8)> {
    let (controller, target) = port.split_once('.')?;
    SCSI_CONTROLLERS
        .iter()
        .any(|(_, id, ..)| *id == controller)
        .then_some((controller, target.parse().ok()?))
}

fn is_sata(port: &str) -> bool {
    port.starts_with("ide.") || port.starts_with("sata")
}

/// Sets the driver and address of a disk's device so that it attaches to `port`.
pub(super) fn attach_to_port(mut device: Value, port: &str) -> Value {
    let (driver, bus) = match scsi_target(port) {
        Some((controller, target)) => {
            device["scsi-id"] = target.into();
            device["lun"] = 0.into();
            ("scsi-hd", format!("{controller}.0"))
        }
        None if is_sata(port) => ("ide-hd", port.to_owned()),
        None => ("virtio-blk-pci", port.to_owned()),
    };
    device["driver"] = driver.into();
    device["bus"] = bus.into();
    device
}

impl KvmMachine {
    pub(super) async fn port_of_volume(&mut self, id: &DiskId) -> Result<String, HypervisorError> {
        let bus = self.port_of_device(&device_name(id)).await?;
        let Some((controller, _)) = scsi_target(&bus) else {
            return Ok(bus);
        };
        let property =
            json!({ "path": format!("/machine/peripheral/{}", device_name(id)), "property": "scsi-id" });
        Ok(format!(
            "{controller}.{}",
            self.qmp_command("qom-get", property).await?
        ))
    }

    /// Whether the volume is a SCSI disk of a paused guest, and so must not be unplugged yet. QEMU removes a
    /// SCSI disk without asking the guest, and a paused guest cannot have unmounted it.
    pub(super) async fn must_keep_scsi_disk(&mut self, id: &DiskId) -> Result<bool, HypervisorError> {
        Ok(!controllers(&self.spec().hardware).is_empty()
            && self.qmp_command("query-status", json!({})).await?["running"] != true
            && scsi_target(&self.port_of_volume(id).await?).is_some())
    }

    /// Returns a free SCSI target if the next volume is configured for SCSI. QEMU cannot hot-plug SATA, so a
    /// SATA volume is attached as virtio until the next start.
    pub(super) async fn free_scsi_port(
        &mut self,
        plugged: &[DiskId],
    ) -> Result<Option<String>, HypervisorError> {
        let index = plugged.len().saturating_sub(self.spec().boot_volume.iter().len());
        let bus = self.spec().hardware.volume_bus(index);
        if matches!(bus, DiskBus::Virtio | DiskBus::Sata) {
            return Ok(None);
        }
        let mut used_ports = Vec::new();
        for id in plugged {
            used_ports.push(self.port_of_volume(id).await?);
        }
        Ok((1..=plugged.len() + 1)
            .filter_map(|number| port(bus, number))
            .find(|port| !used_ports.contains(port)))
    }
}
