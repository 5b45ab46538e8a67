//! Passes first-boot settings to the guest: cloud-init's NoCloud drive (the *seed*), and Ignition's
//! configuration.

use std::fs::File;
use std::io::{self, Write};

use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::json;

use super::builder::{Board, Launch, SEED_PORT};
use crate::HypervisorError;
use crate::files::utf8;

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let spec = launch.spec;
    let board = launch.board;
    let Some(seed) = &spec.seed else { return Ok(()) };
    let path = utf8(seed)?;
    launch.blockdev(&json!({
        "driver": "raw", "node-name": "seed", "read-only": true,
        "file": { "driver": "file", "filename": path },
    }));
    if spec.hardware.sata {
        let location = launch.locate(super::hardware::SEED_SATA_PORT);
        launch.add(&["-device", &format!("ide-cd,{location},drive=seed")]);
    } else if spec.has_seed_cdrom() && matches!(board, Board::Pc(_)) {
        // Use SCSI, because Debian's cloud kernel has no driver for the board's SATA controller.
        launch.add(&[
            "-device",
            &format!("virtio-scsi-pci,id=seed-scsi,{}", launch.locate_number(SEED_PORT)),
            "-device",
            "scsi-cd,bus=seed-scsi.0,drive=seed",
        ]);
    } else {
        // This device must be created after the root disk. The root disk is given as JSON, and QEMU creates
        // JSON devices after all others, so this one is given as JSON too.
        let disk = json!({ "driver": "virtio-blk-pci", "drive": "seed", "bus": board.port(SEED_PORT) });
        launch.untuned_device(disk);
    }
    Ok(())
}

/// Passes the Ignition configuration through QEMU's `fw_cfg`. Flatcar reads it under a different key than
/// other distributions, so both keys are set.
pub(super) fn add_ignition(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let Some(config) = &launch.spec.hardware.ignition else {
        return Ok(());
    };
    // The configuration may contain secrets, so it goes into a file that exists only in memory.
    let write_memfd = || -> io::Result<File> {
        let mut file = File::from(memfd_create(c"ignition", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(config.as_bytes())?;
        Ok(file)
    };
    let file = write_memfd().map_err(HypervisorError::io(
        "write the Ignition configuration of",
        launch.vm_dir,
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
