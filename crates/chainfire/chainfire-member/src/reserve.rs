//! Keeps a member writable on a full disk. Signing in and deleting are writes too, so without this an
//! operator could not free any space.
//!
//! Any process can take free space, so the member does not rely on it. It preallocates blocks in the two
//! files that it appends to: the Raft log and the storage engine's journal.
//!
//! The member also holds the *reserve*, a ballast file of 64 MiB. To *release* space is to shrink that file.
//! The member releases space to preallocate more blocks, and to give a little to the *services*, Hearth's
//! other processes on this node. Each purpose must leave a different part of the reserve:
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
use crate::state::machine::ENGINE_CONFIG;

const RESERVE_FILE: &str = "reserve";
const MAX_RESERVE_BYTES: u64 = 64 << 20;
/// The reserve grows only with free space in excess of this.
const GROW_THRESHOLD_BYTES: u64 = 2 * MAX_RESERVE_BYTES;
/// The part of the reserve that only a start of the whole node may release, so that a crash-looping process
/// cannot use it up.
const LAST_RESORT_BYTES: u64 = 12 << 20;
/// Largest write that may rely on preallocated space. Larger writes soon make the engine create new files,
/// and a new file has no preallocated space.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// The free space that a larger write needs instead.
const FREE_BYTES_FOR_LARGE_WRITE: u64 = 2 * FOR_HEADROOM.target_free_bytes;
/// The free space that all processes of the node need to start.
const NODE_START_BYTES: u64 = 2 * LAST_RESORT_BYTES;
/// The unit in which `stat` counts a file's blocks.
const STAT_BLOCK_BYTES: u64 = 512;
/// The Raft log grows in steps of this size.
const LOG_GROWTH_BYTES: u64 = 2 << 20;
/// Minimum preallocated space in each file.
const MIN_PREALLOCATED_BYTES: u64 = 2 * LOG_GROWTH_BYTES;
/// A file that falls below the minimum is topped up to this much.
const TARGET_PREALLOCATED_BYTES: u64 = MIN_PREALLOCATED_BYTES + LOG_GROWTH_BYTES;
/// Minimum interval between two releases for services, which limits how much a runaway writer can consume.
const SERVICE_RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Shrinks the reserve until the disk has `target_free_bytes` free, but not below `min_reserve_bytes`.
#[derive(Clone, Copy)]
struct ReleasePolicy {
    target_free_bytes: u64,
    min_reserve_bytes: u64,
}

/// Applied periodically, to keep some space free as the disk fills up.
const FOR_HEADROOM: ReleasePolicy = ReleasePolicy {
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
/// Frees what the member needs to open its data, and for a checkpoint of the entries that it replays.
const FOR_MEMBER_START: ReleasePolicy = ReleasePolicy {
    target_free_bytes: TARGET_PREALLOCATED_BYTES + ENGINE_CONFIG.buffer_bytes,
    min_reserve_bytes: LAST_RESORT_BYTES,
};
/// Frees what all processes of the node need to start. Only this policy may use up the reserve.
const FOR_NODE_START: ReleasePolicy = ReleasePolicy {
    target_free_bytes: NODE_START_BYTES,
    min_reserve_bytes: 0,
};

impl ReleasePolicy {
    /// Returns the size that the reserve should have, given its current size and the free space.
    fn reserve_size_for(self, size: u64, free: u64) -> u64 {
        let shortfall = self.target_free_bytes.saturating_sub(free);
        let releasable = size.saturating_sub(self.min_reserve_bytes);
        let released = shortfall.min(releasable);
        let growth = free.saturating_sub(GROW_THRESHOLD_BYTES);
        (size - released + growth).min(MAX_RESERVE_BYTES)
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
        let new_size = self.reserve_size_for(size, free_bytes(dir)?);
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

/// The state behind the lock that serializes changes to the reserve.
struct ReserveState {
    last_service_release: Option<Instant>,
}

fn lock_reserve() -> MutexGuard<'static, ReserveState> {
    static STATE: Mutex<ReserveState> = Mutex::new(ReserveState {
        last_service_release: None,
    });
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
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
    let mut numbered_files = Vec::new();
    for entry in fs::read_dir(dir)?.flatten() {
        let name = entry.file_name();
        if let Some(number) = name.to_str().and_then(|name| file_number(name, extension)) {
            numbered_files.push((number, entry.path()));
        }
    }
    let (_, path) = numbered_files.into_iter().max().ok_or(io::ErrorKind::NotFound)?;
    File::options().write(true).open(path)
}

/// Preallocates blocks after the data in each appended file, without changing its length or contents. The
/// journal also gets room for the `buffered_bytes` that the engine has yet to write.
fn preallocate(dir: &Path, buffered_bytes: u64) -> io::Result<()> {
    for (subdirectory, extension, pending_bytes) in
        [(LOG_DIR, "raftlog", 0), (STATE_DIR, "jnl", buffered_bytes)]
    {
        let file = open_newest(&dir.join(subdirectory), extension)?;
        // The file is longer than its data, which ends at the first hole. `lseek` fails for an empty file.
        let data_end = lseek(&file, 0, Whence::SeekHole).unwrap_or(0);
        let allocated = file.metadata()?.blocks() * STAT_BLOCK_BYTES;
        let preallocated = allocated.saturating_sub(data_end.cast_unsigned());
        if preallocated >= MIN_PREALLOCATED_BYTES + pending_bytes {
            continue;
        }

        let target_bytes = TARGET_PREALLOCATED_BYTES + pending_bytes;
        let missing_bytes = target_bytes - preallocated;
        release_for_preallocation(dir, missing_bytes)?;

        // Never take the last bytes, which a starting process needs for its PID file.
        if free_bytes(dir)? < missing_bytes + FOR_PID_FILE.target_free_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fallocate(
            &file,
            FallocateFlags::FALLOC_FL_KEEP_SIZE,
            data_end,
            target_bytes.cast_signed(),
        )?;
    }
    Ok(())
}

/// On a full disk, releases `missing_bytes` from the reserve, so that a preallocation does not take the
/// little free space that other processes need.
fn release_for_preallocation(dir: &Path, missing_bytes: u64) -> io::Result<()> {
    // What is free now should still be free after the preallocation. The lower bound gives the services
    // their minimum. The upper bound keeps a disk with plenty of free space from using the reserve.
    let min_left_free = FOR_SERVICES.target_free_bytes;
    let max_left_free = MIN_PREALLOCATED_BYTES;
    let left_free = free_bytes(dir)?.clamp(min_left_free, max_left_free);
    let policy = ReleasePolicy {
        target_free_bytes: left_free + missing_bytes,
        min_reserve_bytes: LAST_RESORT_BYTES,
    };
    policy.apply(dir);
    Ok(())
}

/// Preallocates blocks, and grows or shrinks the reserve to suit the free space. Called periodically.
pub(crate) fn adjust(dir: &Path, buffered_bytes: u64) {
    let _lock = lock_reserve();
    if let Err(error) = preallocate(dir, buffered_bytes) {
        tracing::debug!(%error, "cannot allocate disk space ahead");
    }
    FOR_HEADROOM.apply(dir);
}

/// Tries to make room on a full disk for a service's write of `bytes`, and returns whether the write fits.
/// For a small write, it also releases a little space for the service's own files.
pub(crate) fn make_room(dir: &Path, bytes: usize, buffered_bytes: u64) -> bool {
    if bytes > SMALL_WRITE_BYTES {
        return free_bytes(dir).is_ok_and(|free| free >= FREE_BYTES_FOR_LARGE_WRITE + buffered_bytes);
    }
    let mut state = lock_reserve();
    let is_preallocated = preallocate(dir, buffered_bytes).is_ok();
    let is_release_due = state
        .last_service_release
        .is_none_or(|at| at.elapsed() >= SERVICE_RELEASE_INTERVAL);
    if is_release_due {
        FOR_SERVICES.apply(dir);
        state.last_service_release = Some(Instant::now());
    }
    // Not every file system can preallocate. On those, the same amount of free space is enough.
    is_preallocated || free_bytes(dir).is_ok_and(|free| free >= MIN_PREALLOCATED_BYTES)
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

/// On a full disk, releases space to start the whole node, including the last-resort part of the reserve in
/// `dir`. Does nothing while the reserve is still large, because the other policies can then release space.
pub fn release_for_node_start(dir: &Path) {
    let reserve = dir.join(RESERVE_FILE).metadata();
    let is_nearly_spent = reserve.is_ok_and(|file| file.len() < 2 * LAST_RESORT_BYTES);
    if is_nearly_spent {
        release_existing(dir, FOR_NODE_START);
    }
}

/// Applies `policy` if the reserve exists and space is short. It never creates or grows the reserve.
fn release_existing(dir: &Path, policy: ReleasePolicy) {
    if dir.join(RESERVE_FILE).exists() && free_bytes(dir).is_ok_and(|free| free < policy.target_free_bytes) {
        let _lock = lock_reserve();
        policy.apply(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_shrinks_as_needed_and_grows_only_above_the_threshold() {
        // The arguments are the reserve's present size and the free space.
        assert_eq!(
            FOR_HEADROOM.reserve_size_for(0, GROW_THRESHOLD_BYTES + 2 * MAX_RESERVE_BYTES),
            MAX_RESERVE_BYTES
        );
        assert_eq!(FOR_HEADROOM.reserve_size_for(0, GROW_THRESHOLD_BYTES), 0);
        assert_eq!(
            FOR_HEADROOM.reserve_size_for(MAX_RESERVE_BYTES, FOR_HEADROOM.target_free_bytes),
            MAX_RESERVE_BYTES
        );
        assert_eq!(
            FOR_HEADROOM.reserve_size_for(MAX_RESERVE_BYTES, 0),
            MAX_RESERVE_BYTES - FOR_HEADROOM.target_free_bytes
        );
        assert_eq!(
            FOR_MEMBER_START.reserve_size_for(LAST_RESORT_BYTES + 1, 0),
            LAST_RESORT_BYTES
        );
    }

    #[test]
    fn a_runaway_writer_cannot_consume_the_members_share() {
        // The writer takes all that is released, so the disk stays full.
        let free = 0;
        let mut remaining = MAX_RESERVE_BYTES;
        for _ in 0..1000 {
            remaining = FOR_HEADROOM.reserve_size_for(remaining, free);
            remaining = FOR_SERVICES.reserve_size_for(remaining, free);
        }
        assert_eq!(remaining, FOR_SERVICES.min_reserve_bytes);
    }
}
