//! Keeps a member writable on a full disk. Signing in and deleting are writes too, so without this nobody could make room.
//!
//! Free space goes to whoever writes first, so the member does not rely on it: it allocates blocks ahead in the two files that
//! it appends to. The file `reserve` pays for more of them, and lends some space to Hearth's other processes:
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
/// The reserve grows only from free space above this.
const PLENTY_BYTES: u64 = 2 * SIZE_BYTES;
/// What a process that keeps failing cannot use up.
const LAST_BYTES: u64 = 12 << 20;
/// Larger writes soon make the engine create files, for which nothing is allocated ahead.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// The Raft log grows in steps of this size.
const STEP_BYTES: u64 = 2 << 20;
/// What is allocated ahead in each file, at least.
const AHEAD_BYTES: u64 = 2 * STEP_BYTES;
/// The directories and extensions of the files that are appended to. The one with the highest number is in use.
const APPENDED: [(&str, &str); 2] = [(LOG_DIR, "raftlog"), (STATE_DIR, "jnl")];
/// The least time between two releases for services, so that a program that keeps writing gets little.
const SERVICE_PAUSE: Duration = Duration::from_secs(1);

/// An occasion to release space: until `free` bytes are free, or only `keep` bytes are left.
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
    /// The size that the reserve should have.
    fn wanted(self, size: u64, free: u64) -> u64 {
        let released = self.free.saturating_sub(free).min(size.saturating_sub(self.keep));
        (size - released + free.saturating_sub(PLENTY_BYTES)).min(SIZE_BYTES)
    }

    /// Resizes the reserve in `dir`. Not every file system can set space aside.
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

/// Serializes changes of the reserve. Holds the time of the last release for services.
fn lock() -> MutexGuard<'static, Option<Instant>> {
    static LAST_RELEASE: Mutex<Option<Instant>> = Mutex::new(None);
    LAST_RELEASE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The space that this process can write to; root also has the file system's own reserve.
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

/// Allocates blocks behind the data of the files that are appended to. Their lengths and contents stay the same.
fn allocate_ahead(dir: &Path) -> io::Result<()> {
    for (subdirectory, extension) in APPENDED {
        let file = open_newest(&dir.join(subdirectory), extension)?;
        // The files are longer than their data. In an empty one, the call fails.
        let end = lseek(&file, 0, Whence::SeekHole).unwrap_or(0);
        let ahead = (file.metadata()?.blocks() * 512).saturating_sub(end.cast_unsigned());
        if ahead >= AHEAD_BYTES {
            continue;
        }
        // On a full disk the reserve pays, because other processes need what is free.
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

/// Allocates ahead, and takes or releases the reserve. Called periodically.
pub(crate) fn adjust(dir: &Path) {
    let _lock = lock();
    if let Err(error) = allocate_ahead(dir) {
        tracing::debug!(%error, "cannot allocate disk space ahead");
    }
    WHEN_FULL.apply(dir);
}

/// Says whether there is room for a service's write on a full disk, and leaves the service a little for its own files.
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

/// Releases what opening the data needs on a full disk. Leaves an empty directory empty.
pub fn release_for_start(dir: &Path) {
    release_existing(dir, FOR_START);
}

/// On a full disk, releases enough of the reserve of the member in `dir` to start another process of the node.
pub fn release_for_pid_file(dir: &Path) {
    release_existing(dir, FOR_PID_FILE);
}

/// On a full disk, releases the last of the reserve of the member in `dir` if the rest is too little for a start.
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
