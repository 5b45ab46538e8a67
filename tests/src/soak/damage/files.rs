//! Finds and damages the files of stored copies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::Cmd;
use crate::machines::Machine;
use crate::soak::script::Fault;

/// A place in a file where a change loses data.
pub(super) struct Target {
    pub(super) path: PathBuf,
    offset: u64,
}

impl Target {
    /// The middle of a file that has nothing but data.
    pub(super) fn middle_of(path: PathBuf) -> Result<Target> {
        let metadata = fs::metadata(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let offset = metadata.len() / 2;
        Ok(Target { path, offset })
    }

    /// The first data cluster in the active layer of the disk in `directory`.
    pub(super) fn in_disk(directory: &Path) -> Result<Target> {
        let path = directory.join("disk.qcow2");
        let map = Cmd::new("qemu-img")
            .words("map -U --output=json -f qcow2")
            .arg(&path);
        let ranges = map.ok()?.json()?;
        let ranges = ranges.as_array().into_iter().flatten();
        let own_data = ranges.filter(|range| range["depth"] == 0 && range["data"] == true);
        let offset = own_data.filter_map(|range| range["offset"].as_u64()).min();
        let offset = offset.context("the disk's active layer has no data")?;
        Ok(Target { path, offset })
    }

    /// The largest chunk below `directory`, which belongs to a disk rather than to an index.
    pub(super) fn largest_chunk(directory: &Path) -> Result<Target> {
        let mut chunks = vec![];
        for group in fs::read_dir(directory)? {
            for chunk in fs::read_dir(group?.path())? {
                let chunk = chunk?;
                chunks.push((chunk.metadata()?.len(), chunk.path()));
            }
        }
        let (_, path) = chunks.into_iter().max().context("the backup has no chunks")?;
        Target::middle_of(path)
    }

    pub(super) fn damage(&self, fault: Fault) -> Result<()> {
        let file = File::options().read(true).write(true).open(&self.path)?;
        if fault == Fault::Truncate {
            return Ok(file.set_len(self.offset)?);
        }
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset)?;
        Ok(file.write_all_at(&[byte[0] ^ 1], self.offset)?)
    }
}

/// Runs `work` while `directory` is read-only for `machines`, as a file system is after an I/O error. The soak
/// itself can still write there, and so can a process that has a file open.
pub(super) fn with_failed_pool(
    machines: &[&Machine],
    directory: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    for machine in machines {
        machine
            .run("mount")
            .words("--bind -o ro")
            .arg(directory)
            .arg(directory)
            .ok()?;
    }
    let result = work();
    for machine in machines {
        machine.run("umount").arg("--lazy").arg(directory).ok()?;
    }
    result
}
