//! Checks an exported VM, and a VM that is imported from it.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::disk::Disk;
use super::model::Vm;
use super::project::Project;

/// Offset of the JSON metadata in the expanded stream.
const METADATA_OFFSET: usize = 8;
/// Each disk starts at a multiple of this many bytes. The metadata has the first such section to itself.
const ALIGNMENT: usize = 1 << 20;

/// Removes the first `length` bytes from `input`, and returns them.
fn take<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8]> {
    input.split_off(..length).context("the export is truncated")
}

fn take_u64(input: &mut &[u8]) -> Result<u64> {
    Ok(u64::from_be_bytes(take(input, 8)?.try_into()?))
}

fn take_u32(input: &mut &[u8]) -> Result<u32> {
    Ok(u32::from_be_bytes(take(input, 4)?.try_into()?))
}

/// Expands a sparse stream, which omits runs of zeros. Its header has a magic number and the expanded length.
/// Each extent then has an offset, a length and the data. An extent of length zero ends the list.
fn expand_sparse(mut body: &[u8]) -> Result<Vec<u8>> {
    let _magic = take_u64(&mut body)?;
    let mut stream = vec![0; take_u64(&mut body)? as usize];
    loop {
        let offset = take_u64(&mut body)? as usize;
        let length = take_u32(&mut body)? as usize;
        if length == 0 {
            return Ok(stream);
        }
        stream[offset..offset + length].copy_from_slice(take(&mut body, length)?);
    }
}

/// Returns the disks of a sparse VM export. The expanded stream has NUL-terminated JSON metadata, and then
/// the disks, each aligned to `ALIGNMENT`.
fn disk_contents(body: &[u8]) -> Result<Vec<Vec<u8>>> {
    let stream = expand_sparse(body)?;
    let metadata = stream[METADATA_OFFSET..].split(|byte| *byte == 0).next();
    let vm: Value = serde_json::from_slice(metadata.unwrap_or_default())?;
    let mut disks = vec![];
    let mut start = ALIGNMENT;
    for disk in vm["disks"].as_array().context("the export has no disks")? {
        let size = disk["size_bytes"].as_u64().context("a disk has no size")? as usize;
        disks.push(stream[start..start + size].to_vec());
        start += size.next_multiple_of(ALIGNMENT);
    }
    Ok(disks)
}

fn decode_disks(body: &[u8]) -> Result<Vec<Disk>> {
    Ok(disk_contents(body)?
        .iter()
        .map(|bytes| Disk::from_bytes(bytes))
        .collect())
}

/// Checks that the export holds the VM's root disk, followed by exactly its attached volumes in any order.
pub(super) fn check(vm: &Vm, body: &[u8]) -> Result<()> {
    let mut disks = decode_disks(body)?;
    vm.root.check(&disks.remove(0), "an exported root disk")?;
    for volume in vm.attached() {
        let is_this_volume = |disk: &Disk| volume.disk.check(disk, "an exported volume").is_ok();
        let index = disks
            .iter()
            .position(is_this_volume)
            .with_context(|| format!("wrong bytes in an export: no disk is {}", volume.name))?;
        disks.remove(index);
    }
    ensure!(disks.is_empty(), "an export has a detached volume");
    Ok(())
}

impl Project<'_> {
    /// Imports an export as the VM `name`, first at once and then warm.
    pub(super) fn check_import(&self, name: &str, body: &[u8]) -> Result<()> {
        self.api.send_bytes(
            "POST",
            &format!("vm-imports?sparse=true&new_identity=true&name={name}"),
            body,
        )?;
        self.check_and_purge_import(name, body)?;
        let warm_name = format!("{name}-warm");
        self.import_warm(&warm_name, body)?;
        self.check_and_purge_import(&warm_name, body)
    }

    /// Syncs a source that has other contents, and cuts over when it has those of the export.
    fn import_warm(&self, name: &str, body: &[u8]) -> Result<()> {
        let directory = tempfile::tempdir_in(self.cluster.machines.path())?;
        let mut disks = disk_contents(body)?;
        let mut configuration = format!("name: {name}\nmemory: 64\nboot: order=virtio0\n");
        for (index, disk) in disks.iter_mut().enumerate() {
            configuration += &format!("virtio{index}: local:{index}.raw,size={}\n", disk.len());
            disk.reverse();
        }
        let source = directory.path().join("vm.conf");
        fs::write(&source, configuration)?;
        for (mode, disks) in [("--sync", disks), ("--cutover --no-start", disk_contents(body)?)] {
            for (index, disk) in disks.iter().enumerate() {
                fs::write(directory.path().join(format!("{index}.raw")), disk)?;
            }
            let command = format!("--project p{} vm import {mode}", self.number);
            self.cluster
                .server(self.number)?
                .hearth(&command)
                .arg(&source)
                .ok()?;
        }
        Ok(())
    }

    /// Checks that exporting the VM `name` gives the disks of the export `body`.
    fn check_and_purge_import(&self, name: &str, body: &[u8]) -> Result<()> {
        let path = format!("vms/{name}/export?sparse=true");
        let second_export = self.api.call("GET", &path, &Value::Null)?.bytes()?;
        ensure!(
            decode_disks(&second_export)? == decode_disks(body)?,
            "wrong bytes in an imported VM"
        );
        self.purge("vms", name)
    }
}
