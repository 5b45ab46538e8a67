//! SATA and SCSI controllers, and the ports of disks on them.
//!
//! A port is a PCIe root port (`rp4`), a SATA bus (`ide.0`, `sata0.1`), or a SCSI controller and target (`scsi.1`).

use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::volumes::device_name;
use crate::{DiskBus, DiskId, Hardware, HypervisorError};

struct ScsiController {
    bus: DiskBus,
    id: &'static str,
    driver: &'static str,
    pci_address: &'static str,
}

const SCSI_CONTROLLERS: [ScsiController; 2] = [
    ScsiController {
        bus: DiskBus::Scsi,
        id: "scsi",
        driver: "virtio-scsi-pci",
        pci_address: "0x15",
    },
    ScsiController {
        bus: DiskBus::Pvscsi,
        id: "pvscsi",
        driver: "pvscsi",
        pci_address: "0x16",
    },
];
const AHCI_PORTS: usize = 6;

/// Returns the `-device` values for the controllers that a guest needs in addition to the board's own.
pub(super) fn controllers(hardware: &Hardware) -> Vec<String> {
    let mut devices = Vec::new();
    for scsi in SCSI_CONTROLLERS {
        if hardware.root_bus == scsi.bus || hardware.volume_buses.contains(&scsi.bus) {
            devices.push(format!(
                "{},id={},bus=pcie.0,addr={}",
                scsi.driver, scsi.id, scsi.pci_address
            ));
        }
    }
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
    if bus != DiskBus::Sata {
        let scsi = SCSI_CONTROLLERS.iter().find(|scsi| scsi.bus == bus)?;
        return Some(format!("{}.{number}", scsi.id));
    }
    if number == 0 {
        return Some("ide.0".to_owned());
    }
    let index = number - 1;
    Some(format!("sata{}.{}", index / AHCI_PORTS, index % AHCI_PORTS))
}

/// Splits a SCSI port into its controller and target. Returns `None` for any other port.
fn scsi_target(port: &str) -> Option<(&str, u8)> {
    let (controller, target) = port.split_once('.')?;
    if !SCSI_CONTROLLERS.iter().any(|scsi| scsi.id == controller) {
        return None;
    }
    Some((controller, target.parse().ok()?))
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
        if controllers(&self.spec().hardware).is_empty() {
            return Ok(false);
        }
        let status = self.qmp_command("query-status", json!({})).await?;
        if status["running"] == true {
            return Ok(false);
        }
        let port = self.port_of_volume(id).await?;
        Ok(scsi_target(&port).is_some())
    }

    /// Returns a free SCSI target if the next volume is configured for SCSI. QEMU cannot hot-plug SATA, so a
    /// SATA volume is attached as virtio until the next start.
    pub(super) async fn free_scsi_port(
        &mut self,
        plugged: &[DiskId],
    ) -> Result<Option<String>, HypervisorError> {
        // The list of volume buses has no entry for the boot volume.
        let index = match self.spec().boot_volume {
            Some(_) => plugged.len().saturating_sub(1),
            None => plugged.len(),
        };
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
