//! Disk space that a member sets aside in a file and gives back when the disk is full. Signing in and deleting are writes
//! too, so without it nobody could make room.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;

const FILE: &str = "reserve";
const SIZE_BYTES: u64 = 64 << 20;
/// What is kept free while the reserve lasts. It is released in steps, because other programs fill the disk too.
const HEADROOM_BYTES: u64 = 8 << 20;
/// Below this, not even Hearth's services may write: the Raft log grows in steps of 2 MiB.
const FLOOR_BYTES: u64 = 4 << 20;
/// The reserve is taken only from a disk with this much free space.
const PLENTY_BYTES: u64 = 4 * SIZE_BYTES;

/// The size that the reserve should have.
fn wanted(size: u64, free: u64) -> u64 {
    if free >= PLENTY_BYTES {
        SIZE_BYTES
    } else {
        size.saturating_sub(HEADROOM_BYTES.saturating_sub(free))
    }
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

/// Takes or releases the reserve in `dir`. Not every file system can set space aside.
pub(crate) fn adjust(dir: &Path) {
    if let Err(error) = resize(dir) {
        tracing::debug!(%error, "cannot adjust the disk reserve");
    }
}

fn resize(dir: &Path) -> io::Result<()> {
    static ADJUSTING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = ADJUSTING.lock().unwrap_or_else(PoisonError::into_inner);
    let path = dir.join(FILE);
    let size = path.metadata().map_or(0, |file| file.len());
    let wanted = wanted(size, free_bytes(dir)?);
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

/// Releases some of the reserve if needed, and says whether there is room for a service's write.
pub(crate) fn make_room(dir: &Path) -> bool {
    adjust(dir);
    free_bytes(dir).is_ok_and(|free| free >= FLOOR_BYTES)
}

/// The same as [`adjust`] before the data is opened, which may need room. Leaves an empty directory empty.
pub(crate) fn adjust_existing(dir: &Path) {
    if dir.join(FILE).exists() {
        adjust(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_released_as_needed_and_taken_only_from_plenty() {
        assert_eq!(wanted(0, PLENTY_BYTES), SIZE_BYTES);
        assert_eq!(wanted(0, PLENTY_BYTES - 1), 0);
        assert_eq!(wanted(SIZE_BYTES, HEADROOM_BYTES), SIZE_BYTES);
        assert_eq!(wanted(SIZE_BYTES, 0), SIZE_BYTES - HEADROOM_BYTES);
        assert_eq!(wanted(1, 0), 0);
    }
}
