//! The NoCloud drive and the Ignition configuration.

use std::fs::File;
use std::io::{self, Write};

use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::json;

use super::{Board, Launch, utf8};
use crate::HypervisorError;

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let spec = launch.spec;
    let board = launch.board;
    let Some(seed) = &spec.seed else { return Ok(()) };
    launch.blockdev(&json!({
        "driver": "raw", "node-name": "seed", "read-only": true,
        "file": { "driver": "file", "filename": utf8(seed)? },
    }));
    if spec.hardware.sata {
        launch.add(&["-device", super::hardware::SEED_DEVICE]);
    } else if spec.has_seed_cdrom() && matches!(board, Board::Q35(_)) {
        // SCSI and not the board's SATA controller, for which Debian's cloud kernel has no driver.
        launch.add(&[
            "-device",
            &format!("virtio-scsi-pci,id=seed-scsi,bus={}", board.bus(1)),
            "-device",
            "scsi-cd,bus=seed-scsi.0,drive=seed",
        ]);
    } else {
        // As JSON like the root disk, which it must follow: QEMU makes such devices after all others.
        let disk = json!({ "driver": "virtio-blk-pci", "drive": "seed", "bus": board.bus(1) });
        launch.add(&["-device", &disk.to_string()]);
    }
    Ok(())
}

/// Ignition reads QEMU's firmware configuration, under one name on Flatcar and another elsewhere.
pub(super) fn add_ignition(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let Some(config) = &launch.spec.hardware.ignition else {
        return Ok(());
    };
    let in_memory = || -> io::Result<File> {
        let mut file = File::from(memfd_create(c"ignition", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(config.as_bytes()).map(|()| file)
    };
    let file = in_memory().map_err(HypervisorError::io(
        "write the Ignition configuration of",
        launch.folder,
    ))?;
    let descriptor = launch.inherit(vec![file]);
    for name in ["com.coreos", "org.flatcar-linux"] {
        launch.add(&[
            "-fw_cfg",
            &format!("name=opt/{name}/config,file=/proc/self/fd/{descriptor}"),
        ]);
    }
    Ok(())
}
