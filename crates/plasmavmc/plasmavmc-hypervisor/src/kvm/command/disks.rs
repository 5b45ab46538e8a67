//! The root disk, the rescue disk and volumes.

use std::path::Path;

use serde_json::{Value, json};

use super::builder::{BOOT_DISK_PORT, Board, Launch};
use crate::files::utf8;
use crate::kvm::names::{DISK, RESCUE_DISK, ROOT};
use crate::kvm::pci_layout::ROOT_PORTS;
use crate::kvm::ports::EXTRA_PORTS;
use crate::kvm::profile::BASIC_VOLUME_PORTS;
use crate::kvm::{buses, layers, volumes};
use crate::microvm::EXCHANGE_FILE;
use crate::{BootEntry, DiskSpec, HypervisorError};

/// The first root port for volumes. Ports 0 to 3 hold the root disk, the seed disk, the NIC and the RNG.
pub(super) const FIRST_VOLUME_PORT: usize = 4;
/// The root disk's port in rescue mode. The board adds it after the usual ports.
const RESCUED_ROOT_PORT: usize = ROOT_PORTS;

/// Adds the root disk, which is a volume or else an overlay over an image. In rescue mode, a rescue disk
/// boots from port 0 and the root disk moves to an extra port.
pub(super) fn add_root(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let spec = launch.spec;
    let board = launch.board;
    let port_number = if spec.rescue.is_some() {
        RESCUED_ROOT_PORT
    } else {
        BOOT_DISK_PORT
    };
    let port = board.port(port_number);
    let (node, mut device) = match &spec.boot_volume {
        Some(volume) => (
            volumes::blockdev(volume, launch.vm_dir)?,
            volumes::device(volume, &port),
        ),
        None => (
            overlay(ROOT, &launch.vm_dir.join(DISK), &spec.disk)?,
            json!({ "driver": "virtio-blk-pci", "drive": ROOT, "bus": port }),
        ),
    };
    if let Some(serial) = &spec.root_serial {
        device["serial"] = serial.as_str().into();
    }
    if let Some(rescue) = &spec.rescue {
        launch.blockdev(&overlay("rescue", &launch.vm_dir.join(RESCUE_DISK), rescue)?);
        let location = launch.locate_number(BOOT_DISK_PORT);
        launch.add(&[
            "-device",
            &format!("virtio-blk-pci,drive=rescue,{location},bootindex=0"),
        ]);
        device["serial"] = "rescued".into();
    } else if matches!(board, Board::Pc(_)) {
        // A microvm boots its kernel directly, so it needs no boot disk.
        device = super::hardware::boot_disk(&spec.hardware, device);
    }
    launch.blockdev(&node);
    launch.device(device);
    Ok(())
}

/// Adds a container's image and exchange disk, which the init expects right after the root disk.
pub(super) fn add_container(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let Some(container) = &launch.spec.microvm.container else {
        return Ok(());
    };
    let exchange = launch.vm_dir.join(EXCHANGE_FILE);
    for (name, path, is_read_only) in [("image", &container.image, true), ("exchange", &exchange, false)] {
        // The host reads the exchange disk through its page cache, so the guest's flushes need not reach the disk.
        launch.blockdev(&json!({
            "driver": "raw", "node-name": name, "read-only": is_read_only, "cache": { "no-flush": true },
            "file": { "driver": "file", "filename": utf8(path)? },
        }));
        launch.device(json!({ "driver": "virtio-blk-pci", "drive": name, "bus": "pcie.0" }));
    }
    Ok(())
}

pub(super) fn add_volumes(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let mut all_volumes = launch.spec.boot_volume.iter().chain(&launch.spec.volumes);
    if all_volumes.any(|volume| volume.rbd.is_some()) {
        // Start paused. Another node may have claimed an RBD image while QEMU was starting. The agent checks
        // that, and only then resumes the guest.
        launch.start_paused();
    }
    for (index, volume) in launch.spec.volumes.iter().enumerate() {
        launch.blockdev(&volumes::blockdev(volume, launch.vm_dir)?);
        let port = match launch.board {
            // In an incoming migration, the volume keeps the port that it has on the source.
            Board::Pc(Some(source)) => source.port_of(&volume.id)?.to_owned(),
            board => {
                let bus = launch.spec.hardware.volume_bus(index);
                // On SATA and SCSI, disk 0 is the root disk.
                let sata_or_scsi_port = buses::port(bus, index + 1);
                // A virtio disk gets a PCIe port instead.
                sata_or_scsi_port.unwrap_or_else(|| board.port(volume_port(index)))
            }
        };
        let mut device = volumes::device(volume, &port);
        let boot_entry = BootEntry::Volume(volume.id.clone());
        if let Some(boot_index) = launch.spec.hardware.entry_boot_index(&boot_entry) {
            device["bootindex"] = boot_index.into();
        }
        launch.device(device);
    }
    Ok(())
}

const fn volume_port(index: usize) -> usize {
    match index.checked_sub(BASIC_VOLUME_PORTS) {
        None => FIRST_VOLUME_PORT + index,
        Some(extra_index) => EXTRA_PORTS.start + extra_index,
    }
}

fn overlay(name: &str, path: &Path, disk: &DiskSpec) -> Result<Value, HypervisorError> {
    layers::blockdev(name, path, disk.base().map(|image| (image, disk.format)))
}
