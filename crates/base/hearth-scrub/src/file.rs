//! Reads files past the page cache, which would hide damage on the disk and lose the pages that guests need.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};
use nix::unistd::{Whence, lseek};
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::DutyCycle;

/// The size of one read. A guest's request waits for at most one.
pub(crate) const STEP_BYTES: usize = 4 << 20;
/// Direct I/O needs buffers and offsets that are aligned to the device's sectors.
const ALIGNMENT_BYTES: usize = 4096;

/// Whether a read has met a bad sector, or a checksum that the file system has found wrong.
#[must_use]
pub fn is_bad_sector(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EIO | Errno::EBADMSG | Errno::EUCLEAN))
}

/// Drops a file's clean pages from the page cache, for a file that another program reads. A failure is ignored,
/// because it only leaves the pages there.
pub fn drop_from_cache(path: &Path) {
    if let Ok(file) = File::open(path) {
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

/// A file that is read in steps, with direct I/O if its file system supports that. All methods block.
#[derive(Debug)]
pub struct UncachedFile {
    file: File,
    is_direct: bool,
    buffer: Vec<u8>,
}

impl UncachedFile {
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let direct = File::options()
            .read(true)
            .custom_flags(OFlag::O_DIRECT.bits())
            .open(path);
        let (file, is_direct) = match direct {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => (File::open(path)?, false),
            opened => (opened?, true),
        };
        Ok(Self {
            file,
            is_direct,
            buffer: vec![0; STEP_BYTES + ALIGNMENT_BYTES],
        })
    }

    /// Reads the first step at or after `offset` that is not a hole. Returns the offset of the next step, or
    /// `None` at the end of the file.
    ///
    /// # Errors
    /// Fails if the step cannot be read.
    pub fn read_allocated(&mut self, offset: u64) -> io::Result<Option<u64>> {
        let offset = i64::try_from(offset).map_err(io::Error::other)?;
        let data_offset = match lseek(&self.file, offset, Whence::SeekData) {
            Err(Errno::ENXIO) => return Ok(None),
            found => found?.unsigned_abs(),
        };
        let start = data_offset - data_offset % ALIGNMENT_BYTES as u64;
        let is_last_step = self.read_step(start)?.len() < STEP_BYTES;
        Ok((!is_last_step).then_some(start + STEP_BYTES as u64))
    }

    /// Returns the step at an aligned `offset`. It is short only at the end of the file.
    pub(crate) fn read_step(&mut self, offset: u64) -> io::Result<&[u8]> {
        let padding = self.buffer.as_ptr().align_offset(ALIGNMENT_BYTES);
        let buffer = &mut self.buffer[padding..][..STEP_BYTES];
        let mut filled = 0;
        // An unaligned length shows the end of the file, and direct I/O could not continue from there.
        while filled < STEP_BYTES && filled.is_multiple_of(ALIGNMENT_BYTES) {
            match self.file.read_at(&mut buffer[filled..], offset + filled as u64)? {
                0 => break,
                bytes => filled += bytes,
            }
        }
        if !self.is_direct {
            let start = offset.cast_signed();
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            let _ = posix_fadvise(&self.file, start, STEP_BYTES as i64, advice);
        }
        Ok(&buffer[..filled])
    }
}

/// Whether a file can be read and has this hash. A second read tells damage from an error on the way, because
/// the file may be the only copy.
///
/// # Errors
/// Fails if the file cannot be opened, or cannot be read for another reason than a bad sector.
pub async fn has_sha256(path: &Path, sha256: &str) -> io::Result<bool> {
    Ok(reads_as(path, sha256).await? || reads_as(path, sha256).await?)
}

async fn reads_as(path: &Path, sha256: &str) -> io::Result<bool> {
    let path = path.to_owned();
    let mut file = spawn_blocking(move || UncachedFile::open(&path)).await??;
    let mut hash = Sha256::new();
    let mut offset = 0;
    loop {
        let started = Instant::now();
        let step = spawn_blocking(move || {
            let data = file.read_step(offset)?;
            hash.update(data);
            let read_bytes = data.len();
            Ok((file, hash, read_bytes))
        });
        let read_bytes;
        (file, hash, read_bytes) = match step.await? {
            Err(error) if is_bad_sector(&error) => return Ok(false),
            result => result?,
        };
        if read_bytes < STEP_BYTES {
            return Ok(hex::encode(hash.finalize()) == sha256);
        }
        offset += STEP_BYTES as u64;
        DutyCycle::LOCAL_DISK.pause_after(started).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hash_covers_the_last_byte_of_a_file_of_any_length() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        for length in [1, ALIGNMENT_BYTES, STEP_BYTES, STEP_BYTES + 513] {
            let mut bytes = vec![7; length];
            let sha256 = hex::encode(Sha256::digest(&bytes));
            std::fs::write(&path, &bytes).unwrap();
            assert!(has_sha256(&path, &sha256).await.unwrap(), "{length}");
            bytes[length - 1] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            assert!(!reads_as(&path, &sha256).await.unwrap(), "{length}");
        }
    }

    #[test]
    fn holes_are_skipped() {
        const FAR_OFFSET: u64 = 1 << 40;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        let sparse = File::create(&path).unwrap();
        for offset in [0, FAR_OFFSET] {
            sparse.write_all_at(b"data", offset).unwrap();
        }
        sparse.set_len(2 * FAR_OFFSET).unwrap();
        let mut file = UncachedFile::open(&path).unwrap();
        let step = STEP_BYTES as u64;
        assert_eq!(file.read_allocated(0).unwrap(), Some(step));
        assert_eq!(file.read_allocated(step).unwrap(), Some(FAR_OFFSET + step));
        assert_eq!(file.read_allocated(FAR_OFFSET + step).unwrap(), None);
    }
}
