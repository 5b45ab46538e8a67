//! Keeps a member writable on a full disk. Signing in and deleting are writes too, so without this an
//! operator could not free any space.
//!
//! Any process can take free space, so the member does not rely on it. It preallocates blocks in the two
//! files that it appends to: the Raft log and the storage engine's journal. It also holds a ballast file,
//! `reserve`, which it shrinks to preallocate more blocks and to give a little space to the *services*,
//! Hearth's other processes on this node. Each purpose may shrink the 64 MiB reserve to a different size:
//!
//! | Purpose                                      | Smallest reserve |
//! |----------------------------------------------|------------------|
//! | keep some space free as the disk fills up    | 48 MiB           |
//! | a service writes (in small steps)            | 32 MiB           |
//! | the member's own files, and a process start  | 12 MiB           |
//! | a start of the whole node                    | 0                |

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Whence, lseek};

use crate::data_dir::{LOG_DIR, STATE_DIR};

const RESERVE_FILE: &str = "reserve";
const FULL_SIZE_BYTES: u64 = 64 << 20;
/// The reserve grows only with free space in excess of this.
const GROW_THRESHOLD_BYTES: u64 = 2 * FULL_SIZE_BYTES;
/// The part of the reserve that only a start of the whole node may release, so that a crash-looping process
/// cannot use it up.
const LAST_RESORT_BYTES: u64 = 12 << 20;
/// Largest write that may rely on preallocated space. Larger writes soon make the engine create new files,
/// and a new file has no preallocated space.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// The unit in which `stat` counts a file's blocks.
const STAT_BLOCK_BYTES: u64 = 512;
/// The Raft log grows in steps of this size.
const LOG_GROWTH_BYTES: u64 = 2 << 20;
/// Minimum preallocated space in each file.
const MIN_PREALLOCATED_BYTES: u64 = 2 * LOG_GROWTH_BYTES;
/// A file that falls below the minimum is topped up to this much.
const TARGET_PREALLOCATED_BYTES: u64 = MIN_PREALLOCATED_BYTES + LOG_GROWTH_BYTES;
/// The directory and extension of each kind of file that is appended to. The file with the highest number is
/// the active one.
const APPENDED_FILES: [(&str, &str); 2] = [(LOG_DIR, "raftlog"), (STATE_DIR, "jnl")];
/// Minimum interval between two releases for services, which limits how much a runaway writer can consume.
const SERVICE_RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Shrinks the reserve until the disk has `target_free_bytes` free, but not below `min_reserve_bytes`.
#[derive(Clone, Copy)]
struct ReleasePolicy {
    target_free_bytes: u64,
    min_reserve_bytes: u64,
}

/// Applied periodically, to keep some space free as the disk fills up.
const WHEN_FULL: ReleasePolicy = ReleasePolicy {
    target_free_bytes: 8 << 20,
    min_reserve_bytes: 48 << 20,
};
/// Applied when a service writes on a full disk, so that it can also write its own files.
const FOR_SERVICES: ReleasePolicy = ReleasePolicy {
    target_free_bytes: 256 << 10,
    min_reserve_bytes: 32 << 20,
};
/// Frees just enough to write the PID file of another process of the node.
const FOR_PID_FILE: ReleasePolicy = ReleasePolicy {
    target_free_bytes: 64 << 10,
    min_reserve_bytes: LAST_RESORT_BYTES,
};
/// Frees what the member needs to open its data.
const FOR_MEMBER_START: ReleasePolicy = ReleasePolicy {
    target_free_bytes: MIN_PREALLOCATED_BYTES + LOG_GROWTH_BYTES,
    min_reserve_bytes: LAST_RESORT_BYTES,
};
/// Frees what all processes of the node need to start. Only this policy may use up the reserve.
const FOR_NODE_START: ReleasePolicy = ReleasePolicy {
    target_free_bytes: 2 * LAST_RESORT_BYTES,
    min_reserve_bytes: 0,
};

impl ReleasePolicy {
    /// Returns the size that the reserve should have, given its current size and the free space.
    fn target_size(self, size: u64, free: u64) -> u64 {
        let shortfall = self.target_free_bytes.saturating_sub(free);
        let releasable = size.saturating_sub(self.min_reserve_bytes);
        let released = shortfall.min(releasable);
        let growth = free.saturating_sub(GROW_THRESHOLD_BYTES);
        (size - released + growth).min(FULL_SIZE_BYTES)
    }

    /// Resizes the reserve in `dir`. Errors are only logged, because not every file system supports
    /// preallocation.
    fn apply(self, dir: &Path) {
        if let Err(error) = self.resize(dir) {
            tracing::debug!(%error, "cannot adjust the disk reserve");
        }
    }

    fn resize(self, dir: &Path) -> io::Result<()> {
        let path = dir.join(RESERVE_FILE);
        let size = path.metadata().map_or(0, |file| file.len());
        let new_size = self.target_size(size, free_bytes(dir)?);
        if new_size == size {
            return Ok(());
        }
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)?;
        if new_size < size {
            return file.set_len(new_size);
        }
        fallocate(&file, FallocateFlags::empty(), 0, new_size.cast_signed())?;
        Ok(())
    }
}

/// Serializes changes to the reserve. The guarded value is the time of the last release for services.
fn lock() -> MutexGuard<'static, Option<Instant>> {
    static LAST_RELEASE: Mutex<Option<Instant>> = Mutex::new(None);
    LAST_RELEASE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the free space that this process can use. For root, that includes the file system's reserved
/// blocks.
fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = statvfs(dir)?;
    let blocks = if nix::unistd::geteuid().is_root() {
        stat.blocks_free()
    } else {
        stat.blocks_available()
    };
    Ok(blocks * stat.fragment_size())
}

/// Returns the number in a file name of the form `NUMBER.EXTENSION`.
fn file_number(name: &str, extension: &str) -> Option<u64> {
    let number = name.strip_suffix(extension)?.strip_suffix('.')?;
    number.parse().ok()
}

/// Opens the file `NUMBER.EXTENSION` that has the highest number.
fn open_newest(dir: &Path, extension: &str) -> io::Result<File> {
    let numbered = fs::read_dir(dir)?.flatten().filter_map(|entry| {
        let number = file_number(entry.file_name().to_str()?, extension)?;
        Some((number, entry.path()))
    });
    let (_, path) = numbered.max().ok_or(io::ErrorKind::NotFound)?;
    File::options().write(true).open(path)
}

/// Preallocates blocks after the data in each appended file, without changing its length or contents.
fn preallocate(dir: &Path) -> io::Result<()> {
    for (subdirectory, extension) in APPENDED_FILES {
        let file = open_newest(&dir.join(subdirectory), extension)?;
        // The file is longer than its data, which ends at the first hole. `lseek` fails for an empty file.
        let data_end = lseek(&file, 0, Whence::SeekHole).unwrap_or(0);
        let allocated = file.metadata()?.blocks() * STAT_BLOCK_BYTES;
        let preallocated = allocated.saturating_sub(data_end.cast_unsigned());
        if preallocated >= MIN_PREALLOCATED_BYTES {
            continue;
        }

        // On a full disk, take the space from the reserve, because other processes need what is still free.
        // The release covers the missing bytes on top of the present free space, kept within these bounds.
        let missing_bytes = TARGET_PREALLOCATED_BYTES - preallocated;
        let bytes_to_leave_free =
            free_bytes(dir)?.clamp(FOR_SERVICES.target_free_bytes, MIN_PREALLOCATED_BYTES);
        let for_preallocation = ReleasePolicy {
            target_free_bytes: bytes_to_leave_free + missing_bytes,
            min_reserve_bytes: LAST_RESORT_BYTES,
        };
        for_preallocation.apply(dir);

        // Never take the last bytes, which a starting process needs for its PID file.
        if free_bytes(dir)? < missing_bytes + FOR_PID_FILE.target_free_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fallocate(
            &file,
            FallocateFlags::FALLOC_FL_KEEP_SIZE,
            data_end,
            TARGET_PREALLOCATED_BYTES.cast_signed(),
        )?;
    }
    Ok(())
}

/// Preallocates blocks, and grows or shrinks the reserve to suit the free space. Called periodically.
pub(crate) fn adjust(dir: &Path) {
    let _lock = lock();
    if let Err(error) = preallocate(dir) {
        tracing::debug!(%error, "cannot allocate disk space ahead");
    }
    WHEN_FULL.apply(dir);
}

/// Returns whether a service's write of `bytes` fits on a full disk. Also releases a little space for the
/// service's own files.
pub(crate) fn make_room(dir: &Path, bytes: usize) -> bool {
    if bytes > SMALL_WRITE_BYTES {
        // A large write cannot rely on preallocated space, so it needs plenty of free space.
        return free_bytes(dir).is_ok_and(|free| free >= 2 * WHEN_FULL.target_free_bytes);
    }
    let mut last_release = lock();
    let is_allocated = preallocate(dir).is_ok();
    if last_release.is_none_or(|at| at.elapsed() >= SERVICE_RELEASE_INTERVAL) {
        FOR_SERVICES.apply(dir);
        *last_release = Some(Instant::now());
    }
    // Not every file system can preallocate. On those, the same amount of free space is enough.
    is_allocated || free_bytes(dir).is_ok_and(|free| free >= MIN_PREALLOCATED_BYTES)
}

/// On a full disk, releases the space that the member needs to open its data. Does not create a reserve, so
/// an empty directory stays empty.
pub fn release_for_start(dir: &Path) {
    release_existing(dir, FOR_MEMBER_START);
}

/// On a full disk, releases enough of the reserve of the member in `dir` to start another process of the node.
pub fn release_for_pid_file(dir: &Path) {
    release_existing(dir, FOR_PID_FILE);
}

/// On a full disk, releases the last-resort part of the reserve in `dir`. It does so only if the part above
/// that is too small to start the node.
pub fn release_for_node_start(dir: &Path) {
    let reserve = dir.join(RESERVE_FILE).metadata();
    let is_nearly_spent = reserve.is_ok_and(|file| file.len() < 2 * LAST_RESORT_BYTES);
    if is_nearly_spent {
        release_existing(dir, FOR_NODE_START);
    }
}

/// Applies `release` if the reserve exists and space is short. It never creates or grows the reserve.
fn release_existing(dir: &Path, release: ReleasePolicy) {
    if dir.join(RESERVE_FILE).exists() && free_bytes(dir).is_ok_and(|free| free < release.target_free_bytes) {
        let _lock = lock();
        release.apply(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_shrinks_as_needed_and_grows_only_above_the_threshold() {
        // The arguments are the reserve's present size and the free space.
        assert_eq!(
            WHEN_FULL.target_size(0, GROW_THRESHOLD_BYTES + 2 * FULL_SIZE_BYTES),
            FULL_SIZE_BYTES
        );
        assert_eq!(WHEN_FULL.target_size(0, GROW_THRESHOLD_BYTES), 0);
        assert_eq!(
            WHEN_FULL.target_size(FULL_SIZE_BYTES, WHEN_FULL.target_free_bytes),
            FULL_SIZE_BYTES
        );
        assert_eq!(
            WHEN_FULL.target_size(FULL_SIZE_BYTES, 0),
            FULL_SIZE_BYTES - WHEN_FULL.target_free_bytes
        );
        assert_eq!(
            FOR_MEMBER_START.target_size(LAST_RESORT_BYTES + 1, 0),
            LAST_RESORT_BYTES
        );
    }

    #[test]
    fn a_runaway_writer_cannot_consume_the_members_share() {
        // The disk stays full (0 bytes free) however often the two policies release space.
        let remaining = (0..1000).fold(FULL_SIZE_BYTES, |size, _| {
            FOR_SERVICES.target_size(WHEN_FULL.target_size(size, 0), 0)
        });
        assert_eq!(remaining, FOR_SERVICES.min_reserve_bytes);
    }
}
