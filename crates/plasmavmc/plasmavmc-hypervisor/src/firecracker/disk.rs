//! Root disks for Firecracker: raw files that are full copies of an image.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::time::Duration;

use hearth_disk::durable;

use crate::kvm::disk::{MAX_VIRTUAL_BYTES, initial_size, qemu_img};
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
    if size > MAX_VIRTUAL_BYTES {
        return Err(HypervisorError::Invalid(format!(
            "disk size {size} is above 16 TiB"
        )));
    }
    let temp_path = target.with_extension("part");
    let options = ["convert", "-q", "-O", "raw", "-f", disk.format.as_str(), "--"];
    let mut args: Vec<&std::ffi::OsStr> = options.iter().map(|w| w.as_ref()).collect();
    args.extend([disk.image.as_os_str(), temp_path.as_os_str()]);
    let copy_result = match disk.base() {
        Some(_) => qemu_img(&args, COPY_TIMEOUT).await.map(drop),
        None => fs::write(&temp_path, []).map_err(HypervisorError::io("make", &temp_path)),
    };
    let result = match copy_result {
        Ok(()) => OpenOptions::new()
            .write(true)
            .open(&temp_path)
            .and_then(|file| {
                file.set_len(size)?;
                durable::commit(&file, &temp_path, target)
            })
            .map_err(HypervisorError::io("make", target)),
        Err(error) => Err(error),
    };
    if result.is_err() {
        // Do not leave a partial file behind, especially if the disk is full.
        let _ = fs::remove_file(&temp_path);
    }
    result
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
