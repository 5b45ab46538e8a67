//! Finds the disks and network interfaces that the host itself depends on. Their controllers must not be
//! passed through to a guest.
//!
//! The parameter `root` is `/`, except in tests.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{list_dir, read_text};

const BLOCK: &str = "sys/class/block";
const NET: &str = "sys/class/net";
const IFF_UP: u32 = 1;

/// A snapshot of the disks and interfaces that the host uses.
///
/// Paths are canonical paths below `/sys/devices`, where a disk or interface is nested in the directories of
/// all its controllers. A disk or interface therefore depends on a device if its path starts with the
/// device's.
pub(super) struct HostUse {
    /// Each disk or interface in use, with the reason to report.
    used: Vec<(PathBuf, String)>,
    /// All physical network interfaces, whether in use or not.
    interfaces: Vec<PathBuf>,
}

impl HostUse {
    pub(super) fn read(root: &Path) -> Self {
        let mut used = Vec::new();
        let mut interfaces = Vec::new();
        let canonical_path = |class_dir, name: &str| root.join(class_dir).join(name).canonicalize().ok();
        let mounted = mounted_devices(root);
        let disks = list_dir(root.join(BLOCK));
        for name in disks.iter().filter(|name| is_disk_used(root, name, &mounted)) {
            // Record the disk itself. A multipath NVMe disk is not nested in its controllers, so also record
            // the hidden block devices through which it reaches them.
            for candidate in &disks {
                let is_same_disk = candidate == name || is_nvme_path(candidate, name);
                if is_same_disk && let Some(path) = canonical_path(BLOCK, candidate) {
                    used.push((path, format!("the host uses its disk {name}")));
                }
            }
        }

        for name in list_dir(root.join(NET)) {
            // Virtual interfaces have no `device`.
            let Some(path) = canonical_path(NET, &name).filter(|path| path.join("device").exists()) else {
                continue;
            };
            // To be safe, an interface with unreadable flags counts as up.
            let hex_flags = read_text(path.join("flags"));
            let flags = u32::from_str_radix(hex_flags.trim_start_matches("0x"), 16).unwrap_or(IFF_UP);
            let is_up = flags & IFF_UP != 0;
            // An upper device is a bridge, bond or VLAN.
            let has_upper_device = || {
                list_dir(path.clone())
                    .iter()
                    .any(|entry| entry.starts_with("upper_"))
            };
            if is_up || has_upper_device() {
                used.push((path.clone(), format!("the host uses its interface {name}")));
            }
            interfaces.push(path);
        }
        Self { used, interfaces }
    }

    /// Returns the reason if the host uses a disk or interface behind this device.
    pub(super) fn in_use_reason(&self, device: &Path) -> Option<String> {
        let device = device.canonicalize().ok()?;
        self.used
            .iter()
            .find(|(path, _)| path.starts_with(&device))
            .map(|(_, reason)| reason.clone())
    }

    pub(super) fn has_interface(&self, device: &Path) -> bool {
        device
            .canonicalize()
            .is_ok_and(|device| self.interfaces.iter().any(|path| path.starts_with(&device)))
    }
}

/// Returns a set that contains the name or the device number of each block device that holds a mounted file
/// system or swap. The set also contains unrelated words, which is harmless because it is only searched.
fn mounted_devices(root: &Path) -> BTreeSet<String> {
    let tables =
        ["proc/self/mountinfo", "proc/1/mountinfo", "proc/swaps"].map(|path| read_text(root.join(path)));
    // Keep all words of the tables instead of parsing them.
    let words = tables.iter().flat_map(|table| table.split_whitespace());
    // A bcachefs mount lists its devices in one word: `/dev/sda:/dev/sdb`.
    let mut devices: BTreeSet<_> = words
        .flat_map(|word| word.split(":/dev/"))
        .map(|word| word.trim_start_matches("/dev/").to_owned())
        .collect();

    // The tables cover only two mount namespaces. `/sys/fs` lists the devices that are mounted in any.
    for file_system in ["ext4", "xfs", "f2fs"] {
        devices.extend(list_dir(root.join("sys/fs").join(file_system)));
    }
    let btrfs = root.join("sys/fs/btrfs");
    for id in list_dir(btrfs.clone()) {
        devices.extend(list_dir(btrfs.join(id).join("devices")));
    }
    devices
}

fn is_disk_used(root: &Path, name: &str, mounted: &BTreeSet<String>) -> bool {
    let path = root.join(BLOCK).join(name);
    let number = read_text(path.join("dev"));
    // Holders are LVM, RAID, dm-crypt and the like.
    if mounted.contains(name) || mounted.contains(&number) || !list_dir(path.join("holders")).is_empty() {
        return true;
    }

    // ZFS and Ceph leave no trace in sysfs, so use the file system type and label that udev has recorded.
    let udev_record = read_text(root.join(format!("run/udev/data/b{number}")));
    let property = |prefix| udev_record.lines().find_map(|line| line.strip_prefix(prefix));
    // Each imported ZFS pool has a directory here.
    let pools_dir = root.join("proc/spl/kstat/zfs");
    let is_imported = |pool: &str| pools_dir.join(pool).is_dir();
    let has_imported_pool = || list_dir(pools_dir.clone()).iter().any(|pool| is_imported(pool));
    match property("E:ID_FS_TYPE=") {
        Some("ceph_bluestore") => true,
        // The label of a ZFS member is the name of its pool.
        Some("zfs_member") => match property("E:ID_FS_LABEL=") {
            Some(pool) => is_imported(pool),
            None => has_imported_pool(),
        },
        _ => {
            // Without udev, any disk may belong to an imported pool.
            let has_udev = root.join("run/udev/data").exists();
            !has_udev && has_imported_pool()
        }
    }
}

/// Returns whether `hidden` is a path to the multipath NVMe device `disk`. With multipath, `nvme0n1p2` is a
/// virtual device, and each controller has a hidden device such as `nvme0c1n1`.
fn is_nvme_path(hidden: &str, disk: &str) -> bool {
    // The part before the `c`, such as `nvme0`, names the subsystem that both devices belong to.
    let Some((subsystem, _)) = hidden.split_once('c') else {
        return false;
    };
    hidden.starts_with("nvme") && disk.starts_with(&format!("{subsystem}n"))
}
