//! UEFI, the TPM, CD-ROM drives, and the devices of guests without virtio drivers.
//!
//! The board's SATA controller, which QEMU calls `ide`, has the root disk on port 0, CD-ROM drives on ports 1
//! and 2, and cloud-init's NoCloud drive (the *seed*) on port 3.

use std::path::Path;

use serde_json::{Value, json};

use super::builder::{Launch, escape};
use crate::files::utf8;
use crate::kvm::host::hyper_v;
use crate::kvm::{buses, cdrom, firmware, tpm};
use crate::{AcceleratorKind, BootDevice, BootEntry, DiskBus, Firmware, Hardware, HypervisorError};

pub(super) const SEED_SATA_PORT: &str = "ide.3";

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let hardware = &launch.spec.hardware;
    add_firmware(launch)?;
    for controller in buses::controllers(hardware, &launch.profile) {
        launch.add(&["-device", &controller]);
    }
    if let Some(id) = launch.profile.guest.generation_id.clone() {
        launch.add(&["-device", &format!("vmgenid,guid={}", escape(&id))]);
    }
    if hardware.tpm {
        launch.add(&["-chardev", &format!("socket,id=swtpm,path={}", tpm::SOCKET)]);
        launch.add(&["-tpmdev", "emulator,id=tpm0,chardev=swtpm"]);
        launch.add(&["-device", "tpm-tis,tpmdev=tpm0"]);
    }
    if hardware.windows {
        add_windows(launch);
    }
    add_cdroms(launch)
}

/// How QEMU opens a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMode {
    ReadOnly,
    ReadWrite,
}

fn file_node(name: &str, path: &Path, format: &str, mode: OpenMode) -> Result<Value, HypervisorError> {
    let path = utf8(path)?;
    let read_only = mode == OpenMode::ReadOnly;
    Ok(json!({
        "driver": format, "node-name": name, "read-only": read_only,
        "file": { "driver": "file", "filename": path },
    }))
}

fn add_firmware(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let kind = launch.spec.hardware.firmware;
    let Some(flash) = firmware::prepare(kind, launch.vm_dir)? else {
        // A BIOS needs no flash files.
        return Ok(());
    };
    launch.blockdev(&file_node("uefi-code", &flash.code, "raw", OpenMode::ReadOnly)?);
    launch.blockdev(&file_node(
        "uefi-vars",
        &flash.variables,
        "raw",
        OpenMode::ReadWrite,
    )?);
    launch.add(&["-machine", "pflash0=uefi-code,pflash1=uefi-vars"]);
    if kind == Firmware::SecureBoot {
        // Only code in System Management Mode may write the flash, so the guest cannot replace the keys.
        launch.add(&["-machine", "smm=on"]);
        launch.add(&["-global", "driver=cfi.pflash01,property=secure,value=on"]);
    }
    Ok(())
}

fn add_windows(launch: &mut Launch<'_>) {
    launch.add(&["-rtc", "base=localtime,driftfix=slew"]);
    let bus = launch.fixed_bus();
    launch.add(&["-device", &format!("qemu-xhci,id=usb,bus={bus},addr=0x1d")]);
    launch.add(&["-device", "usb-tablet,bus=usb.0"]);
    if launch.accelerator == AcceleratorKind::Kvm && !launch.profile.guest.no_hyper_v {
        launch.args.extend(hyper_v::arguments());
    }
}

fn add_cdroms(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let hardware = &launch.spec.hardware;
    for (drive, medium) in hardware.cdroms.iter().enumerate() {
        let bus = format!("ide.{}", drive + 1);
        let mut device = json!({ "driver": "ide-cd", "id": cdrom::device_id(drive), "bus": bus });
        if let Some(medium) = medium {
            let node = cdrom::node_name(drive);
            let format = medium.format.as_str();
            launch.blockdev(&file_node(&node, &medium.path, format, OpenMode::ReadOnly)?);
            device["drive"] = node.into();
        }
        if let Some(first_index) = hardware.boot_index(BootDevice::Cdrom) {
            device["bootindex"] = (first_index + drive).into();
        }
        launch.device(device);
    }
    Ok(())
}

/// Applies the configured bus and boot index to the root disk's virtio device.
pub(super) fn boot_disk(hardware: &Hardware, mut device: Value) -> Value {
    let bus = if hardware.sata {
        DiskBus::Sata
    } else {
        hardware.root_bus
    };
    let root_disk_number = 0;
    if let Some(port) = buses::port(bus, root_disk_number) {
        device = buses::attach_to_port(device, &port);
    }
    if let Some(index) = hardware.entry_boot_index(&BootEntry::FirstDisk) {
        device["bootindex"] = index.into();
    }
    device
}
