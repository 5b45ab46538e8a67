//! Detects directories whose contents the operating system deletes automatically.

use std::fmt;
use std::path::{Component, Path, PathBuf};

/// The reason why a directory loses its contents, ordered from the longest-lived to the shortest-lived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Volatility {
    /// `/var/tmp`, where systemd-tmpfiles deletes old files unless they have the sticky bit.
    VarTmp,
    /// `/tmp`.
    Tmp,
    /// A tmpfs or ramfs.
    Memory,
    /// A unit's own `/tmp` or `/var/tmp` (`PrivateTmp=`).
    Private,
}

/// Completes "the directory is ...".
impl fmt::Display for Volatility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::VarTmp => "below /var/tmp, where the system deletes old files",
            Self::Tmp => "below /tmp, which the system empties at boot",
            Self::Memory => "on a file system in memory (tmpfs), which is lost at shutdown",
            Self::Private => "private to a systemd unit (PrivateTmp), and deleted when the unit stops",
        })
    }
}

impl Volatility {
    /// Returns why `directory` loses its contents, or `None` if it keeps them. The directory need not exist.
    /// This follows symbolic links, so it blocks while a network file system hangs.
    #[must_use]
    pub fn of(directory: &Path) -> Option<Self> {
        classify(&resolve(directory), &mount_table()).map(|(volatility, _)| volatility)
    }

    /// Like [`Self::of`], but returns `None` if the cluster's `data_dir` is on the same device and at least
    /// as volatile. A throwaway cluster in `/tmp` may store everything there.
    #[must_use]
    pub fn relative_to(directory: &Path, data_dir: &Path) -> Option<Self> {
        relative_volatility(&resolve(directory), &resolve(data_dir), &mount_table())
    }
}

/// Makes a path absolute and resolves its symbolic links. The path need not exist.
#[must_use]
pub fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    for part in absolute.components() {
        if part == Component::ParentDir {
            resolved.pop();
            continue;
        }
        let next = resolved.join(part);
        resolved = if let Ok(canonical) = next.canonicalize() {
            canonical
        } else if let Ok(target) = next.read_link() {
            // A link whose target does not exist yet.
            resolved.join(target)
        } else {
            next
        };
    }
    resolved
}

/// Reads the mount table. Without `/proc` it is empty, and directories are classified by their path alone.
fn mount_table() -> String {
    String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()).into_owned()
}

/// A line of `proc_pid_mountinfo(5)`.
#[derive(Default)]
struct Mount<'a> {
    device: &'a str,
    /// The directory of the file system that is mounted. For a bind mount, this is its source.
    root: &'a str,
    point: PathBuf,
    file_system: &'a str,
}

fn parse_mount(line: &str) -> Option<Mount<'_>> {
    // The fields are `ID PARENT DEVICE ROOT POINT OPTIONS.. - TYPE ..`. A space in a path is written as
    // `\040`.
    let mut fields = line.split(' ').skip(2);
    Some(Mount {
        device: fields.next()?,
        root: fields.next()?,
        point: fields.next()?.replace("\\040", " ").into(),
        file_system: fields.skip_while(|field| *field != "-").nth(1)?,
    })
}

/// Returns the volatility of a resolved path and the device that holds it, or `None` if the path is durable.
fn classify<'a>(path: &Path, mounts: &'a str) -> Option<(Volatility, &'a str)> {
    let enclosing_mounts = mounts
        .lines()
        .filter_map(parse_mount)
        .filter(|mount| path.starts_with(&mount.point));
    // The innermost mount holds the path. If several share that mount point, the last one is visible, and
    // `max_by_key` returns the last maximum.
    let mount = enclosing_mounts
        .max_by_key(|mount| mount.point.as_os_str().len())
        .unwrap_or_default();
    // The cleanup of a temporary directory does not descend into file systems mounted below it. So it reaches
    // the path only if the path's mount point is that directory or one of its ancestors.
    let is_cleaned_with =
        |temp_dir: &str| path.starts_with(temp_dir) && Path::new(temp_dir).starts_with(&mount.point);
    let volatility = if mount.root.contains("/systemd-private-") {
        Volatility::Private
    } else if matches!(mount.file_system, "tmpfs" | "ramfs" | "devtmpfs" | "rootfs") {
        Volatility::Memory
    } else if is_cleaned_with("/tmp") {
        Volatility::Tmp
    } else if is_cleaned_with("/var/tmp") {
        Volatility::VarTmp
    } else {
        return None;
    };
    Some((volatility, mount.device))
}

fn relative_volatility(directory: &Path, data_dir: &Path, mounts: &str) -> Option<Volatility> {
    let (volatility, device) = classify(directory, mounts)?;
    let is_throwaway = classify(data_dir, mounts)
        .is_some_and(|(data_volatility, data_device)| data_volatility >= volatility && data_device == device);
    if is_throwaway { None } else { Some(volatility) }
}

#[cfg(test)]
mod tests {
    use super::Volatility::{Memory, Private, Tmp, VarTmp};
    use super::*;

    /// A disk at `/`, a tmpfs at `/mnt/ram disk`, and an NFS share below `/tmp`.
    const HOST_MOUNTS: &str = "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
2 1 0:20 / /mnt/ram\\040disk rw - tmpfs none rw
3 1 0:21 / /tmp/nas rw - nfs4 nas:/ rw
";

    #[test]
    fn directory_is_classified_by_mount_and_path() {
        // Inside a unit with `PrivateTmp=`, a private directory is mounted over `/var/tmp`.
        let unit_mounts = format!(
            "{HOST_MOUNTS}4 1 8:1 /var/tmp/systemd-private-1-hearth.service-a/tmp /var/tmp rw - ext4 /dev/sda1 rw"
        );
        for (directory, data_dir, mounts, expected) in [
            ("/srv/backups", "/data", HOST_MOUNTS, None),
            ("/tmpfiles", "/data", HOST_MOUNTS, None),
            // Another file system is mounted there.
            ("/tmp/nas/backups", "/data", HOST_MOUNTS, None),
            ("/tmp/backups", "/data", HOST_MOUNTS, Some(Tmp)),
            // Without a mount table, the path decides.
            ("/tmp/backups", "/data", "", Some(Tmp)),
            ("/tmp/backups", "/var/tmp/data", HOST_MOUNTS, Some(Tmp)),
            // The cluster's own data is just as volatile.
            ("/tmp/backups", "/tmp/data", HOST_MOUNTS, None),
            ("/mnt/ram disk/backups", "/tmp/data", HOST_MOUNTS, Some(Memory)),
            ("/var/tmp/backups", "/data", HOST_MOUNTS, Some(VarTmp)),
            ("/var/tmp/backups", "/data", unit_mounts.as_str(), Some(Private)),
        ] {
            assert_eq!(
                relative_volatility(Path::new(directory), Path::new(data_dir), mounts),
                expected,
                "{directory} {data_dir}"
            );
        }
    }

    #[test]
    fn links_are_followed_in_paths_that_do_not_exist_yet() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("target", root.join("link")).unwrap();
        assert_eq!(
            resolve(&root.join("new/../link/backups")),
            root.join("target/backups")
        );
    }
}
