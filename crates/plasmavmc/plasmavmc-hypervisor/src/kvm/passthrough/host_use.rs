//! The disks and network interfaces that the host itself depends on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{list_dir, read_text};

const BLOCK: &str = "sys/class/block";
const NET: &str = "sys/class/net";
const IFF_UP: u32 = 1;

/// A snapshot of the disks and interfaces that the host uses.
///
/// Paths are canonical paths below `/sys/devices`, where a disk or interface is nested in the directories of
/// all its controllers. A prefix test therefore shows whether it depends on a device.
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
        let canonical_path = |class, name: &str| root.join(class).join(name).canonicalize().ok();
        let mounted = mounted_devices(root);
        let disks = list_dir(root.join(BLOCK));
        for name in disks.iter().filter(|name| is_disk_used(root, name, &mounted)) {
            // A multipath NVMe disk reaches its controllers through other block devices, which count too.
            for other in &disks {
                let is_same_disk = other == name || is_nvme_path(other, name);
                if is_same_disk && let Some(path) = canonical_path(BLOCK, other) {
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
            let flags = u32::from_str_radix(read_text(path.join("flags")).trim_start_matches("0x"), 16)
                .unwrap_or(IFF_UP);
            // An upper device is a bridge, bond or VLAN.
            let has_upper_device = || {
                list_dir(path.clone())
                    .iter()
                    .any(|entry| entry.starts_with("upper_"))
            };
            if flags & IFF_UP != 0 || has_upper_device() {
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

/// Returns the names and device numbers of the block devices that hold a mounted file system or swap.
/// `/sys/fs` is read too, because it covers all mount namespaces.
fn mounted_devices(root: &Path) -> BTreeSet<String> {
    let tables =
        ["proc/self/mountinfo", "proc/1/mountinfo", "proc/swaps"].map(|path| read_text(root.join(path)));
    // All words of the tables are kept, because the set is only searched for device names and numbers.
    // bcachefs separates its devices with colons.
    let words = tables
        .iter()
        .flat_map(|table| table.split_whitespace())
        .flat_map(|word| word.split(":/dev/"));
    let mut devices: BTreeSet<_> = words
        .map(|word| word.trim_start_matches("/dev/").to_owned())
        .collect();
    devices.extend(
        ["ext4", "xfs", "f2fs"]
            .iter()
            .flat_map(|kind| list_dir(root.join("sys/fs").join(kind))),
    );
    let btrfs = root.join("sys/fs/btrfs");
    devices.extend(
        list_dir(btrfs.clone())
            .iter()
            .flat_map(|id| list_dir(btrfs.join(id).join("devices"))),
    );
    devices
}

fn is_disk_used(root: &Path, name: &str, mounted: &BTreeSet<String>) -> bool {
    let path = root.join(BLOCK).join(name);
    let number = read_text(path.join("dev"));
    // Holders are LVM, RAID, dm-crypt and the like.
    if mounted.contains(name) || mounted.contains(&number) || !list_dir(path.join("holders")).is_empty() {
        return true;
    }
    // ZFS and Ceph leave no trace in sysfs. Without udev, any disk may belong to an imported pool.
    let udev = read_text(root.join(format!("run/udev/data/b{number}")));
    let property = |prefix| udev.lines().find_map(|line| line.strip_prefix(prefix));
    let pools = root.join("proc/spl/kstat/zfs");
    let has_pools = || {
        list_dir(pools.clone())
            .iter()
            .any(|name| pools.join(name).is_dir())
    };
    match (property("E:ID_FS_TYPE="), property("E:ID_FS_LABEL=")) {
        (Some("ceph_bluestore"), _) => true,
        (Some("zfs_member"), Some(pool)) => pools.join(pool).is_dir(),
        (Some("zfs_member"), None) => has_pools(),
        _ => !root.join("run/udev/data").exists() && has_pools(),
    }
}

/// Returns whether `hidden` is a path to the multipath NVMe device `disk`. With multipath, `nvme0n1p2` is a
/// virtual device, and each controller has a hidden device such as `nvme0c1n1`.
fn is_nvme_path(hidden: &str, disk: &str) -> bool {
    hidden.starts_with("nvme")
        && hidden
            .split_once('c')
            .is_some_and(|(subsystem, _)| disk.starts_with(&format!("{subsystem}n")))
}
