//! Reads the `metadata.json` of a Vagrant box for libvirt that lists its disks (box format 2).

use serde::Deserialize;

use super::definition::UNKNOWN_SIZE;
use super::{Bus, Definition, DiskOptions};

pub(crate) const METADATA_FILE: &str = "metadata.json";

#[derive(Deserialize)]
struct Metadata {
    disks: Vec<BoxDisk>,
}

#[derive(Deserialize)]
struct BoxDisk {
    path: String,
}

/// Returns `None` if `text` lists no disks, as in a box of format 1, which has one.
pub(crate) fn parse(text: &str) -> Option<Result<Definition, String>> {
    let metadata: Metadata = serde_json::from_str(text).ok()?;
    (!metadata.disks.is_empty()).then(|| definition(&metadata))
}

fn definition(metadata: &Metadata) -> Result<Definition, String> {
    let mut definition = Definition::default();
    for (number, disk) in (1..).zip(&metadata.disks) {
        let name = format!("disk{number}");
        let serial = None;
        definition.add_file(&name, &disk.path, None);
        definition.add_disk(&name, Bus::Virtio, serial, UNKNOWN_SIZE, DiskOptions::default())?;
    }
    definition.apply_boot_order([]);
    Ok(definition)
}
