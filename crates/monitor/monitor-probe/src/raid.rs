//! Finds the machine's software RAID arrays that have lost a disk.

use std::fs;
use std::path::Path;

use monitor_core::facts::DegradedArray;

pub(crate) const BLOCK_DEVICES: &str = "/sys/block";

pub(crate) fn degraded_arrays(block_devices: &Path) -> Vec<DegradedArray> {
    let Ok(devices) = fs::read_dir(block_devices) else {
        return Vec::new();
    };
    let mut arrays: Vec<DegradedArray> = devices
        .flatten()
        .filter_map(|device| degraded_array(&device))
        .collect();
    arrays.sort_by(|a, b| a.device.cmp(&b.device));
    arrays
}

/// Returns `None` if the block device is not a RAID array or has all of its disks.
fn degraded_array(device: &fs::DirEntry) -> Option<DegradedArray> {
    let read = |name: &str| fs::read_to_string(device.path().join("md").join(name)).ok();
    // Only redundant arrays have this file.
    let missing_disks: u32 = read("degraded")?.trim().parse().ok()?;
    if missing_disks == 0 {
        return None;
    }
    Some(DegradedArray {
        device: format!("/dev/{}", device.file_name().display()),
        missing_disks,
        rebuilding: read("sync_action").is_some_and(|action| action.trim() == "recover"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arrays_that_lack_a_disk_are_reported() {
        let block = tempfile::tempdir().unwrap();
        fs::create_dir(block.path().join("sda")).unwrap();
        for (name, degraded, action) in [
            ("md0", "0", "resync"),
            ("md1", "1", "recover"),
            ("md2", "2", "idle"),
        ] {
            let md = block.path().join(name).join("md");
            fs::create_dir_all(&md).unwrap();
            fs::write(md.join("degraded"), format!("{degraded}\n")).unwrap();
            fs::write(md.join("sync_action"), format!("{action}\n")).unwrap();
        }
        let arrays = degraded_arrays(block.path());
        let arrays: Vec<_> = arrays
            .iter()
            .map(|array| (array.device.as_str(), array.missing_disks, array.rebuilding))
            .collect();
        assert_eq!(arrays, [("/dev/md1", 1, true), ("/dev/md2", 2, false)]);
    }
}
