//! Checks an exported VM, and a VM that is imported from it.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::disk::Disk;
use super::model::Vm;
use super::project::Project;

const ALIGNMENT: usize = 1 << 20;

/// Decodes a sparse VM export and returns its disks.
///
/// The body has a 16-byte header that ends with the stream's length, followed by extents: an 8-byte offset, a
/// 4-byte length, and the data. An extent of length zero ends the list. The decoded stream has NUL-terminated
/// JSON metadata at offset 8, and then the disks, each aligned to `ALIGNMENT`.
fn decode_disks(body: &[u8]) -> Result<Vec<Disk>> {
    let bytes = |position: usize, length: usize| {
        body.get(position..position + length)
            .context("the export is truncated")
    };
    let read_be_int = |position, length| {
        anyhow::Ok(
            bytes(position, length)?
                .iter()
                .fold(0, |sum, byte| (sum << 8) | usize::from(*byte)),
        )
    };
    let mut stream = vec![0; read_be_int(8, 8)?];
    let mut position = 16;
    while let (offset, length @ 1..) = (read_be_int(position, 8)?, read_be_int(position + 8, 4)?) {
        stream[offset..offset + length].copy_from_slice(bytes(position + 12, length)?);
        position += 12 + length;
    }
    let vm: Value = serde_json::from_slice(stream[8..].split(|byte| *byte == 0).next().unwrap_or_default())?;
    let mut disks = vec![];
    let mut start = ALIGNMENT;
    for disk in vm["disks"].as_array().context("the export has no disks")? {
        let size = disk["size_bytes"].as_u64().context("a disk has no size")? as usize;
        disks.push(Disk::from_bytes(&stream[start..start + size]));
        start += size.next_multiple_of(ALIGNMENT);
    }
    Ok(disks)
}

pub(super) fn check(vm: &Vm, body: &[u8]) -> Result<()> {
    let mut disks = decode_disks(body)?;
    vm.root.check(&disks.remove(0), "an exported root disk")?;
    for volume in vm.attached() {
        let index = disks.iter().position(|disk| volume.disk.check(disk, "").is_ok());
        disks.remove(index.with_context(|| format!("wrong bytes in an export: no disk is {}", volume.name))?);
    }
    ensure!(disks.is_empty(), "an export has a detached volume");
    Ok(())
}

impl Project<'_> {
    pub(super) fn check_import(&self, name: &str, body: &[u8]) -> Result<()> {
        self.api.send_bytes(
            "POST",
            &format!("vm-imports?sparse=true&new_identity=true&name={name}"),
            body,
        )?;
        let re_export = self
            .api
            .call("GET", &format!("vms/{name}/export?sparse=true"), &Value::Null)?;
        ensure!(
            decode_disks(&re_export.bytes()?)? == decode_disks(body)?,
            "wrong bytes in an imported VM"
        );
        self.purge("vms", name)
    }
}
