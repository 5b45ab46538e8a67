//! Root disks for Firecracker: raw files that are full copies of an image.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::path::Path;
use std::time::Duration;

use hearth_disk::durable;
use plasmavmc_core::MAX_DISK_BYTES;

use crate::kvm::disk::{initial_size, qemu_img};
use crate::{DiskSpec, HypervisorError};

/// The timeout for copying an image.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// Atomically creates `target` as a sparse copy of the image. If `target` already exists, it is grown to the
/// size of `disk` instead.
pub(super) async fn ensure(disk: &DiskSpec, target: &Path) -> Result<(), HypervisorError> {
    if target.exists() {
        return grow(target, disk.size_bytes).map_err(HypervisorError::io("resize", target));
    }
    let size = initial_size(disk).await?;
    if size > MAX_DISK_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "disk size {size} is above 16 TiB"
        )));
    }
    let temp_path = target.with_extension("part");
    let mut result = copy_image(disk, &temp_path).await;
    if result.is_ok() {
        result = resize_and_commit(&temp_path, size, target).map_err(HypervisorError::io("make", target));
    }
    if result.is_err() {
        // Do not leave a partial file behind, especially if the disk is full.
        let _ = fs::remove_file(&temp_path);
    }
    result
}

/// Writes the disk's base image to `path` in raw format. A disk without a base image gets an empty file.
async fn copy_image(disk: &DiskSpec, path: &Path) -> Result<(), HypervisorError> {
    let Some(image) = disk.base() else {
        return fs::write(path, []).map_err(HypervisorError::io("make", path));
    };
    let options = ["convert", "-q", "-O", "raw", "-f", disk.format.as_str(), "--"];
    let mut args = options.map(OsStr::new).to_vec();
    args.extend([image.as_os_str(), path.as_os_str()]);
    qemu_img(&args, COPY_TIMEOUT).await.map(drop)
}

/// Sets the length of the file at `temp_path`, syncs it, and renames it to `target`.
fn resize_and_commit(temp_path: &Path, size_bytes: u64, target: &Path) -> std::io::Result<()> {
    let file = OpenOptions::new().write(true).open(temp_path)?;
    file.set_len(size_bytes)?;
    durable::commit(&file, temp_path, target)
}

fn grow(path: &Path, size_bytes: u64) -> std::io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    if file.metadata()?.len() < size_bytes {
        file.set_len(size_bytes)?;
        durable::sync_file(&file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_or_grown_disk_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let target = scenario.dir().join("disk.raw");
        ensure(&DiskSpec::empty(1 << 20), &target).await.unwrap();
        scenario.acknowledge("create");
        ensure(&DiskSpec::empty(2 << 20), &target).await.unwrap();
        scenario.acknowledge("grow");
    }
}
