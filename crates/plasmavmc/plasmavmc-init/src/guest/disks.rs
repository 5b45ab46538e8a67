//! Formats, mounts and grows the ext4 file systems of the writable layer and of volumes.
//!
//! A disk with any data in its first or last MiB is never formatted. An interrupted `mke2fs` leaves such data, so
//! the disk's last block, which is outside the file system, holds a marker until formatting is complete.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::process::Command;

use nix::mount::MsFlags;

use crate::cannot;
use crate::root::mount_at;

const BLOCK_BYTES: u64 = 4096;
const CHECKED_BYTES: u64 = 1 << 20;
/// An ext4 file system whose beginning is lost still has this.
const BACKUP_SUPERBLOCK_AT: u64 = 128 << 20;
const FORMATTING_MARKER: &[u8] = b"hearth-init is formatting this disk";
/// The fields of an ext4 superblock, by their offsets on the disk.
const BLOCK_COUNT_AT: u64 = 1024 + 4;
const BLOCK_SIZE_AT: u64 = 1024 + 24;

#[allow(unreachable_pub, reason = "the macro generates a public function")]
mod ioctl {
    nix::ioctl_write_ptr!(ext4_resize, b'f', 16, u64);
}

fn open(device: &str) -> io::Result<(File, u64)> {
    let disk = File::options().read(true).write(true).open(device);
    let mut disk = disk.map_err(cannot(format!("open {device}")))?;
    let blocks = disk.seek(SeekFrom::End(0))? / BLOCK_BYTES;
    Ok((disk, blocks.saturating_sub(1)))
}

fn read(disk: &File, position: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    disk.read_exact_at(&mut bytes, position)?;
    Ok(bytes)
}

fn write_synced(disk: &File, bytes: &[u8], position: u64) -> io::Result<()> {
    disk.write_all_at(bytes, position)?;
    disk.sync_data()
}

pub(crate) fn format_if_blank(device: &str) -> io::Result<()> {
    let (disk, usable_blocks) = open(device)?;
    let marker_at = usable_blocks * BLOCK_BYTES;
    let was_interrupted = read(&disk, marker_at, BLOCK_BYTES)?.starts_with(FORMATTING_MARKER);
    if !was_interrupted && !is_blank(&disk, marker_at + BLOCK_BYTES)? {
        return Ok(());
    }
    write_synced(&disk, FORMATTING_MARKER, marker_at)?;
    // The disk reads as zeros, so nothing needs to be initialized or discarded.
    let output = Command::new("/sbin/mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-b", "4096", "-m", "0"])
        .args(["-E", "nodiscard,assume_storage_prezeroed=1", device])
        .arg(usable_blocks.to_string())
        .output()
        .map_err(cannot("run the kernel image's /sbin/mke2fs"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "cannot format {device}: {}",
            message.trim()
        )));
    }
    write_synced(&disk, &[0; FORMATTING_MARKER.len()], marker_at)
}

fn is_blank(disk: &File, size_bytes: u64) -> io::Result<bool> {
    let length = CHECKED_BYTES.min(size_bytes);
    // The first block decides for nearly every disk that is in use.
    let ranges = [
        (0, BLOCK_BYTES),
        (0, length),
        (size_bytes - length, length),
        (BACKUP_SUPERBLOCK_AT, BLOCK_BYTES),
    ];
    for (position, length) in ranges {
        if position + length <= size_bytes && read(disk, position, length)? != vec![0; length as usize] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Mounts a disk's ext4 file system, and grows it to the disk's size.
pub(crate) fn mount(device: &str, path: &str, read_only: bool) -> io::Result<()> {
    let (disk, usable_blocks) = open(device)?;
    let field = |position| -> io::Result<u64> {
        let mut bytes = [0; 4];
        disk.read_exact_at(&mut bytes, position)?;
        Ok(u32::from_le_bytes(bytes).into())
    };
    // The block size is 1 KiB, shifted left by its field.
    let can_grow = field(BLOCK_SIZE_AT)? == 2 && field(BLOCK_COUNT_AT)? < usable_blocks;
    drop(disk);

    let flags = if read_only {
        MsFlags::MS_RDONLY
    } else {
        MsFlags::empty()
    };
    let mounted = mount_at(path, device, "ext4", flags, "");
    mounted.map_err(|error| {
        io::Error::other(format!(
            "{error}; it must be blank, or hold ext4 without partitions"
        ))
    })?;
    if can_grow && !read_only {
        let directory = File::open(path)?;
        // SAFETY: the descriptor is open, and the kernel reads one `u64`.
        let result = unsafe { ioctl::ext4_resize(directory.as_raw_fd(), &raw const usable_blocks) };
        if let Err(error) = result {
            eprintln!("hearth-init: cannot grow the file system of {device}: {error}");
        }
    }
    Ok(())
}
