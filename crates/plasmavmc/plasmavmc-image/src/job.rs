//! The resources of one import: scratch files, size budgets and the deadline.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::bytes::is_zero;
use crate::{ImportError, Options};

/// Maximum nesting depth of compression and archives around a disk.
pub(crate) const MAX_DEPTH: usize = 4;
/// Maximum total number of entries in all archives of one upload.
pub(crate) const MAX_ENTRIES: u64 = 1000;
/// The size of one copy block. A block of zeros becomes a hole.
const BLOCK_BYTES: u64 = 64 << 10;

pub(crate) struct Job<'a> {
    pub(crate) options: &'a Options<'a>,
    started: Instant,
    scratch_file_count: Cell<u64>,
    entry_count: Cell<u64>,
    /// Bytes unpacked at each depth, so that many members or nested archives share one limit.
    unpacked_bytes: [Cell<u64>; MAX_DEPTH],
}

impl<'a> Job<'a> {
    pub(crate) fn new(options: &'a Options<'a>) -> Self {
        Self {
            options,
            started: Instant::now(),
            scratch_file_count: Cell::new(0),
            entry_count: Cell::new(0),
            unpacked_bytes: Default::default(),
        }
    }

    /// Fails once the import was cancelled or has run out of time or disk space.
    pub(crate) fn check_running(&self) -> Result<(), ImportError> {
        if self.options.cancelled.load(Ordering::Relaxed) {
            return Err(ImportError::Cancelled);
        }
        #[cfg(target_os = "linux")]
        hearth_disk::check_free_space(self.options.work_dir)?;
        let timeout = self.options.limits.timeout;
        if self.started.elapsed() >= timeout {
            return Err(ImportError::TimedOut {
                seconds: timeout.as_secs(),
            });
        }
        Ok(())
    }

    pub(crate) fn check_disk_size(&self, size: u64) -> Result<(), ImportError> {
        let max = self.options.limits.max_disk_bytes;
        if size > max {
            return Err(ImportError::DiskTooLarge { size, max });
        }
        Ok(())
    }

    /// Fails when a file of this size may not be written.
    pub(crate) fn check_file_size(&self, size: u64) -> Result<(), ImportError> {
        let max = self.options.limits.max_file_bytes;
        if size > max {
            return Err(ImportError::FileTooLarge { max });
        }
        Ok(())
    }

    pub(crate) fn count_entry(&self) -> Result<(), ImportError> {
        self.entry_count.set(self.entry_count.get() + 1);
        if self.entry_count.get() > MAX_ENTRIES {
            return Err(ImportError::Archive(format!(
                "the archive has more than {MAX_ENTRIES} entries; a bare root file system is neither a disk nor a container image"
            )));
        }
        Ok(())
    }

    pub(crate) fn scratch_file(&self) -> io::Result<(PathBuf, File)> {
        self.scratch_file_count.set(self.scratch_file_count.get() + 1);
        let path = self
            .options
            .work_dir
            .join(format!("scratch-{}", self.scratch_file_count.get()));
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.read(true).write(true).create_new(true).open(&path)?;
        Ok((path, file))
    }

    /// Creates the output file for data that is unpacked from a `format` file at nesting level `depth`.
    pub(crate) fn output(&self, format: &'static str, depth: usize) -> Result<SparseOutput<'_>, ImportError> {
        let unpacked_bytes = self.unpacked_bytes.get(depth).ok_or_else(|| {
            ImportError::Archive(format!("the file is packed more than {MAX_DEPTH} layers deep"))
        })?;
        let (path, file) = self.scratch_file()?;
        Ok(SparseOutput {
            job: self,
            unpacked_bytes,
            format,
            path,
            file,
            length: 0,
        })
    }
}

/// A sparse file that is written from front to back.
pub(crate) struct SparseOutput<'a> {
    job: &'a Job<'a>,
    /// The bytes unpacked so far at this depth, shared with the other outputs of that depth.
    unpacked_bytes: &'a Cell<u64>,
    format: &'static str,
    path: PathBuf,
    file: File,
    length: u64,
}

impl SparseOutput<'_> {
    /// Appends all of `source` and returns the number of bytes. A read error is reported as damage to the
    /// packed file.
    pub(crate) fn append(&mut self, source: &mut dyn Read) -> Result<u64, ImportError> {
        let start = self.length;
        let mut block = Vec::new();
        loop {
            self.job.check_running()?;
            block.clear();
            let read = source.take(BLOCK_BYTES).read_to_end(&mut block);
            let count = read.map_err(|error| ImportError::damaged(self.format, error))?;
            if count == 0 {
                return Ok(self.length - start);
            }
            // Extend the file by a hole, and then fill the hole unless the block is all zeros.
            let offset = self.length;
            self.skip_to(offset + block.len() as u64)?;
            self.write_at(offset, &block)?;
        }
    }

    /// Writes `data` into a hole that [`Self::skip_to`] has left. All-zero data is skipped and does not count
    /// against the size limit.
    pub(crate) fn write_at(&mut self, offset: u64, data: &[u8]) -> Result<(), ImportError> {
        if !is_zero(data) {
            self.unpacked_bytes
                .set(self.unpacked_bytes.get().saturating_add(data.len() as u64));
            self.job.check_file_size(self.unpacked_bytes.get())?;
            self.file.seek(SeekFrom::Start(offset))?;
            self.file.write_all(data)?;
        }
        Ok(())
    }

    /// Limits the file's length, including holes, to the maximum disk size plus room for the format's
    /// metadata.
    fn check_length(&self, length: u64) -> Result<(), ImportError> {
        let limits = self.job.options.limits;
        if length <= limits.max_disk_bytes.saturating_add(limits.max_file_bytes) {
            return Ok(());
        }
        // The length is above the maximum disk size too, so this returns the matching error.
        self.job.check_disk_size(length)
    }

    /// Appends exactly `length` bytes of `source`.
    pub(crate) fn append_exact(&mut self, source: &mut dyn Read, length: u64) -> Result<(), ImportError> {
        self.check_length(self.length.saturating_add(length))?;
        let copied = self.append(&mut source.take(length))?;
        if copied < length {
            let detail = format!("a member ends after {copied} of {length} bytes");
            return Err(ImportError::damaged(self.format, detail));
        }
        Ok(())
    }

    /// Leaves a hole up to `offset`.
    pub(crate) fn skip_to(&mut self, offset: u64) -> Result<(), ImportError> {
        if offset < self.length {
            return Err(ImportError::damaged(
                self.format,
                "the pieces of a sparse member overlap",
            ));
        }
        self.length = offset;
        self.check_length(offset)
    }

    pub(crate) fn finish(self) -> Result<PathBuf, ImportError> {
        self.file.set_len(self.length)?;
        Ok(self.path)
    }
}
