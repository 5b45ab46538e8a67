//! The root disk, the rescue disk and volumes.

use std::path::Path;

use serde_json::{Value, json};

use super::board::ROOT_PORTS;
use super::{Board, DISK, Launch, RESCUE_DISK, ROOT, utf8};
use crate::HypervisorError;
use crate::kvm::volumes;

/// The first root port that is free for volumes: those before it are the root disk's, the seed's, the network card's and
/// the random numbers'.
const VOLUME_PORT: usize = 4;

/// The guest's own root disk, and in a rescue the one that takes its place.
pub(super) fn add_root(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let (spec, board) = (launch.spec, launch.board);
    let port = board.bus(if spec.rescue.is_some() { ROOT_PORTS } else { 0 });
    let (node, mut device) = match &spec.boot_volume {
        Some(volume) => (
            volumes::blockdev(&volumes::node_name(&volume.id), utf8(&volume.path)?),
            volumes::device(&volume.id, &port),
        ),
        None => (
            overlay(ROOT, &launch.folder.join(DISK))?,
            json!({ "driver": "virtio-blk-pci", "drive": ROOT, "bus": port }),
        ),
    };
    if spec.rescue.is_some() {
        launch.blockdev(&overlay("rescue", &launch.folder.join(RESCUE_DISK))?);
        launch.add(&["-device", "virtio-blk-pci,drive=rescue,bus=rp0,bootindex=0"]);
        device["serial"] = "rescued".into();
    } else if matches!(board, Board::Q35(_)) {
        // In a microvm the kernel has that place.
        device["bootindex"] = 0.into();
    }
    launch.blockdev(&node);
    launch.add(&["-device", &device.to_string()]);
    Ok(())
}

pub(super) fn add_volumes(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    for (index, volume) in launch.spec.volumes.iter().enumerate() {
        let name = volumes::node_name(&volume.id);
        launch.blockdev(&volumes::blockdev(&name, utf8(&volume.path)?));
        let port = match launch.board {
            Board::Q35(Some(source)) => source.port_of(&volume.id)?.to_owned(),
            board => board.bus(VOLUME_PORT + index),
        };
        launch.add(&["-device", &volumes::device(&volume.id, &port).to_string()]);
    }
    Ok(())
}

fn overlay(name: &str, path: &Path) -> Result<Value, HypervisorError> {
    Ok(json!({
        "driver": "qcow2", "node-name": name,
        "file": { "driver": "file", "filename": utf8(path)? },
    }))
}
