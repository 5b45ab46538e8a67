//! SATA and SCSI controllers, and the ports of disks on them.
//!
//! A port is the name of the place where a disk is attached: a PCIe root port (`rp4`), a SATA bus (`ide.0`,
//! `sata0.1`), or a SCSI controller and target (`scsi.1`). `ide` is QEMU's name for the board's own SATA
//! controller.

use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::pci_layout;
use super::profile::{IOTHREAD, Profile};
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
pub(super) fn controllers(hardware: &Hardware, profile: &Profile) -> Vec<String> {
    let bus = pci_layout::fixed_bus(profile.guest.chipset());
    let mut devices = Vec::new();
    for scsi in SCSI_CONTROLLERS {
        if hardware.root_bus != scsi.bus && !hardware.volume_buses.contains(&scsi.bus) {
            continue;
        }
        let mut device = format!(
            "{},id={},bus={bus},addr={}",
            scsi.driver, scsi.id, scsi.pci_address
        );
        // QEMU has I/O threads only for virtio devices.
        if scsi.bus == DiskBus::Scsi && profile.iothread {
            device += &format!(",iothread={IOTHREAD}");
        }
        devices.push(device);
    }
    if hardware.volume_buses.contains(&DiskBus::Sata) {
        // The controllers for volumes start at 0x1f.4. They come after the board's controller at 0x1f.2, so
        // that the root disk stays the guest's first disk.
        let count = if profile.guest.extra_ports { 4 } else { 2 };
        for number in 0..count {
            let function = 4 + number;
            devices.push(format!(
                "ich9-ahci,id=sata{number},bus={bus},addr=0x1f.{function}"
            ));
        }
    }
    devices
}

/// Returns the port of disk `number`, where 0 is the root disk. Returns `None` for virtio.
pub(super) fn port(bus: DiskBus, number: usize) -> Option<String> {
    match bus {
        DiskBus::Virtio => None,
        DiskBus::Scsi | DiskBus::Pvscsi => {
            let scsi = SCSI_CONTROLLERS.iter().find(|scsi| scsi.bus == bus)?;
            Some(format!("{}.{number}", scsi.id))
        }
        DiskBus::Sata if number == 0 => Some("ide.0".to_owned()),
        DiskBus::Sata => {
            let volume_index = number - 1;
            Some(format!(
                "sata{}.{}",
                volume_index / AHCI_PORTS,
                volume_index % AHCI_PORTS
            ))
        }
    }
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
        // All disks of a SCSI controller are on its bus 0, so the target must be queried separately.
        let property =
            json!({ "path": format!("/machine/peripheral/{}", device_name(id)), "property": "scsi-id" });
        let target = self.qmp_command("qom-get", property).await?;
        Ok(format!("{controller}.{target}"))
    }

    /// Whether the volume is a SCSI disk of a paused guest, and so must not be unplugged yet. QEMU removes a
    /// SCSI disk without asking the guest, and a paused guest cannot have unmounted it.
    pub(super) async fn must_keep_scsi_disk(&mut self, id: &DiskId) -> Result<bool, HypervisorError> {
        if controllers(&self.spec().hardware, self.profile()).is_empty() {
            return Ok(false);
        }
        let status = self.qmp_command("query-status", json!({})).await?;
        if status["running"] == true {
            return Ok(false);
        }
        let port = self.port_of_volume(id).await?;
        Ok(scsi_target(&port).is_some())
    }

    /// Returns a free SCSI port for the volume that is plugged in after those in `plugged`, or `None` if that
    /// volume is to be attached as virtio. QEMU cannot hot-plug SATA, so a SATA volume is attached as virtio
    /// until the next start.
    pub(super) async fn free_scsi_port(
        &mut self,
        plugged: &[DiskId],
    ) -> Result<Option<String>, HypervisorError> {
        // `plugged` includes the boot volume, but the list of volume buses has no entry for it.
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
        // Number 0 is the root disk. With one candidate more than there are volumes, at least one is free.
        Ok((1..=plugged.len() + 1)
            .filter_map(|number| port(bus, number))
            .find(|port| !used_ports.contains(port)))
    }
}
