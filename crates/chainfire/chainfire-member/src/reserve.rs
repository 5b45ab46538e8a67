//! Keeps a member writable on a full disk. Signing in and deleting are writes too, so without this an
//! operator could not free any space.
//!
//! Any process can take free space, so the member does not rely on it. It preallocates blocks in the two
//! files that it appends to. It also holds a ballast file, `reserve`, which it shrinks to preallocate more
//! blocks and to give a little space to Hearth's other processes:
//!
//! ```text
//!   64 MiB ── released when the disk fills up ──> 48 MiB ── in small steps, when a service writes ──> 32 MiB
//!          ── only for the member's own files, and to start processes ──> 12 MiB ── when the whole node starts ──> 0
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Whence, lseek};

use crate::members::begin::{LOG_DIR, STATE_DIR};

const FILE: &str = "reserve";
const SIZE_BYTES: u64 = 64 << 20;
/// The reserve grows only with free space in excess of this.
const PLENTY_BYTES: u64 = 2 * SIZE_BYTES;
/// The part of the reserve that only a start of the whole node may release, so that a crash-looping process
/// cannot use it up.
const LAST_BYTES: u64 = 12 << 20;
/// Largest write that may rely on preallocated space. Larger writes soon make the engine create new files,
/// which have none.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// The Raft log grows in steps of this size.
const STEP_BYTES: u64 = 2 << 20;
/// Minimum preallocated space in each file.
const AHEAD_BYTES: u64 = 2 * STEP_BYTES;
/// The directory and extension of each kind of file that is appended to. The file with the highest number is
/// the active one.
const APPENDED: [(&str, &str); 2] = [(LOG_DIR, "raftlog"), (STATE_DIR, "jnl")];
/// Minimum interval between two releases for services, which limits how much a runaway writer can consume.
const SERVICE_PAUSE: Duration = Duration::from_secs(1);

/// Shrinks the reserve until the disk has `target_free_bytes` free, but not below `min_reserve_bytes`.
#[derive(Clone, Copy)]
struct Release {
    free: u64,
    keep: u64,
}

const WHEN_FULL: Release = Release {
    free: 8 << 20,
    keep: 48 << 20,
};
const FOR_SERVICES: Release = Release {
    free: 256 << 10,
    keep: 32 << 20,
};
const FOR_PID_FILE: Release = Release {
    free: 64 << 10,
    keep: LAST_BYTES,
};
const FOR_START: Release = Release {
    free: AHEAD_BYTES + STEP_BYTES,
    keep: LAST_BYTES,
};

impl Release {
    /// Returns the size that the reserve should have, given its current size and the free space.
    fn wanted(self, size: u64, free: u64) -> u64 {
        let released = self.free.saturating_sub(free).min(size.saturating_sub(self.keep));
        (size - released + free.saturating_sub(PLENTY_BYTES)).min(SIZE_BYTES)
    }

    /// Resizes the reserve in `dir`. Errors are only logged, because not every file system supports
    /// preallocation.
    fn apply(self, dir: &Path) {
        if let Err(error) = self.resize(dir) {
            tracing::debug!(%error, "cannot adjust the disk reserve");
        }
    }

    fn resize(self, dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE);
        let size = path.metadata().map_or(0, |file| file.len());
        let wanted = self.wanted(size, free_bytes(dir)?);
        if wanted == size {
            return Ok(());
        }
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)?;
        if wanted < size {
            return file.set_len(wanted);
        }
        Ok(fallocate(
            &file,
            FallocateFlags::empty(),
            0,
            wanted.cast_signed(),
        )?)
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

fn open_newest(dir: &Path, extension: &str) -> io::Result<File> {
    let numbered = fs::read_dir(dir)?.flatten().filter_map(|entry| {
        let name = entry.file_name();
        let number: u64 = name
            .to_str()?
            .strip_suffix(extension)?
            .strip_suffix('.')?
            .parse()
            .ok()?;
        Some((number, entry.path()))
    });
    let (_, path) = numbered.max().ok_or(io::ErrorKind::NotFound)?;
    File::options().write(true).open(path)
}

/// Preallocates blocks after the data in each appended file, without changing its length or contents.
fn allocate_ahead(dir: &Path) -> io::Result<()> {
    for (subdirectory, extension) in APPENDED {
        let file = open_newest(&dir.join(subdirectory), extension)?;
        // The file is longer than its data, so find the first hole. The call fails for an empty file.
        let end = lseek(&file, 0, Whence::SeekHole).unwrap_or(0);
        let ahead = (file.metadata()?.blocks() * 512).saturating_sub(end.cast_unsigned());
        if ahead >= AHEAD_BYTES {
            continue;
        }
        // On a full disk, take the space from the reserve, because other processes need what is still free.
        let wanted = AHEAD_BYTES + STEP_BYTES;
        let free = free_bytes(dir)?.clamp(FOR_SERVICES.free, AHEAD_BYTES) + wanted - ahead;
        Release {
            free,
            keep: LAST_BYTES,
        }
        .apply(dir);
        if free_bytes(dir)? < wanted - ahead + FOR_PID_FILE.free {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fallocate(
            &file,
            FallocateFlags::FALLOC_FL_KEEP_SIZE,
            end,
            wanted.cast_signed(),
        )?;
    }
    Ok(())
}

/// Preallocates blocks, and grows or shrinks the reserve to suit the free space. Called periodically.
pub(crate) fn adjust(dir: &Path) {
    let _lock = lock();
    if let Err(error) = allocate_ahead(dir) {
        tracing::debug!(%error, "cannot allocate disk space ahead");
    }
    WHEN_FULL.apply(dir);
}

/// Returns whether a service's write of `bytes` fits on a full disk. Also releases a little space for the
/// service's own files.
pub(crate) fn make_room(dir: &Path, bytes: usize) -> bool {
    if bytes > SMALL_WRITE_BYTES {
        return free_bytes(dir).is_ok_and(|free| free >= 2 * WHEN_FULL.free);
    }
    let mut last_release = lock();
    let is_allocated = allocate_ahead(dir).is_ok();
    if last_release.is_none_or(|at| at.elapsed() >= SERVICE_PAUSE) {
        FOR_SERVICES.apply(dir);
        *last_release = Some(Instant::now());
    }
    is_allocated || free_bytes(dir).is_ok_and(|free| free >= AHEAD_BYTES)
}

/// On a full disk, releases the space that the member needs to open its data. Does not create a reserve, so
/// an empty directory stays empty.
pub fn release_for_start(dir: &Path) {
    release_existing(dir, FOR_START);
}

/// On a full disk, releases enough of the reserve of the member in `dir` to start another process of the node.
pub fn release_for_pid_file(dir: &Path) {
    release_existing(dir, FOR_PID_FILE);
}

/// On a full disk, releases the last-resort part of the reserve in `dir`, if the rest is too small to start
/// the node.
pub fn release_for_node_start(dir: &Path) {
    if dir
        .join(FILE)
        .metadata()
        .is_ok_and(|file| file.len() < 2 * LAST_BYTES)
    {
        release_existing(
            dir,
            Release {
                free: 2 * LAST_BYTES,
                keep: 0,
            },
        );
    }
}

fn release_existing(dir: &Path, release: Release) {
    if dir.join(FILE).exists() && free_bytes(dir).is_ok_and(|free| free < release.free) {
        let _lock = lock();
        release.apply(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_released_as_needed_and_taken_only_from_plenty() {
        assert_eq!(WHEN_FULL.wanted(0, PLENTY_BYTES + 2 * SIZE_BYTES), SIZE_BYTES);
        assert_eq!(WHEN_FULL.wanted(0, PLENTY_BYTES), 0);
        assert_eq!(WHEN_FULL.wanted(SIZE_BYTES, WHEN_FULL.free), SIZE_BYTES);
        assert_eq!(WHEN_FULL.wanted(SIZE_BYTES, 0), SIZE_BYTES - WHEN_FULL.free);
        assert_eq!(FOR_START.wanted(LAST_BYTES + 1, 0), LAST_BYTES);
    }

    #[test]
    fn a_program_that_takes_all_free_space_never_gets_the_members_share() {
        let left = (0..1000).fold(SIZE_BYTES, |size, _| {
            FOR_SERVICES.wanted(WHEN_FULL.wanted(size, 0), 0)
        });
        assert_eq!(left, FOR_SERVICES.keep);
    }
}
