//! The VM stream: the format in which a VM is transferred between the CLI and a server.
//!
//! ```text
//! "HEARTHVM" description as JSON | each disk | UEFI variables | TPM state
//! ```
//!
//! Each part starts at a multiple of 1 MiB, and the gaps are zero-filled. On the wire, the whole stream uses
//! a sparse encoding that leaves out runs of zeros.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::{Description, firmware};
use crate::ImportError;
use crate::local::Writers;

const MAGIC: &[u8] = b"HEARTHVM";
const ALIGNMENT: u64 = 1 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
const MAX_DISK_BYTES: u64 = 1 << 50;
const DESCRIPTION_LIMIT_BYTES: usize = 60 << 10;
/// Maximum number of disks, and of NICs.
const MAX_ENTRIES: usize = 128;

/// The location of a disk or firmware file in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Offset in the stream.
    pub start: u64,
    /// 0 for a firmware file that the VM does not have.
    pub size_bytes: u64,
}

impl Description {
    /// Returns the stream header: the magic bytes, followed by the description as JSON.
    #[must_use]
    pub fn header(&self) -> Vec<u8> {
        [MAGIC, serde_json::json!(self).to_string().as_bytes()].concat()
    }

    /// Parses the output of [`Self::header`], which may be followed by zero padding.
    ///
    /// # Errors
    /// Fails if the bytes are not a header, or if a size or device count is out of range.
    pub fn from_header(bytes: &[u8]) -> Result<Self, ImportError> {
        let damaged = |reason: &dyn std::fmt::Display| ImportError::damaged("VM stream", reason);
        let json = bytes
            .strip_prefix(MAGIC)
            .and_then(|rest| rest.split(|byte| *byte == 0).next());
        let json = json.ok_or_else(|| damaged(&"it does not begin with `HEARTHVM`"))?;
        let vm: Self = serde_json::from_slice(json).map_err(|error| damaged(&error))?;
        let is_within_limits = json.len() < DESCRIPTION_LIMIT_BYTES
            && (1..=MAX_ENTRIES).contains(&vm.disks.len())
            && vm.nics.len() <= MAX_ENTRIES
            && vm
                .disks
                .iter()
                .all(|disk| (1..=MAX_DISK_BYTES).contains(&disk.size_bytes))
            && vm.uefi_variables_bytes.max(vm.tpm_state_bytes) <= firmware::MAX_STATE_BYTES;
        if !is_within_limits {
            return Err(damaged(&"it has no disk, or a part of an impossible size"));
        }
        Ok(vm)
    }

    /// Returns the parts in stream order: the disks, the UEFI variables, and the TPM state.
    #[must_use]
    pub fn parts(&self) -> Vec<Part> {
        let sizes = self
            .disks
            .iter()
            .map(|disk| disk.size_bytes)
            .chain([self.uefi_variables_bytes, self.tpm_state_bytes]);
        // The header has the first MiB to itself.
        let mut start = ALIGNMENT;
        let mut parts = Vec::new();
        for size_bytes in sizes {
            parts.push(Part { start, size_bytes });
            start += size_bytes.next_multiple_of(ALIGNMENT);
        }
        parts
    }

    /// Returns the offset at which the disks end, and the UEFI variables and the TPM state follow.
    #[must_use]
    pub fn firmware_state_offset(&self) -> u64 {
        self.parts().get(self.disks.len()).map_or(0, |part| part.start)
    }

    /// Returns the total length of the stream.
    #[must_use]
    pub fn stream_bytes(&self) -> u64 {
        self.parts()
            .last()
            .map_or(ALIGNMENT, |part| part.start + part.size_bytes)
    }
}

/// A byte range of a disk and the file location that holds it.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    /// Offset in the disk, or in the stream once the extent is queued.
    pub(crate) start: u64,
    pub(crate) length: u64,
    pub(crate) file: Arc<Path>,
    /// Offset in `file`.
    pub(crate) offset: u64,
}

impl Extent {
    pub(crate) fn whole(file: &Path, length: u64) -> Self {
        Self {
            start: 0,
            length,
            file: file.into(),
            offset: 0,
        }
    }

    const fn end(&self) -> u64 {
        self.start + self.length
    }

    fn read_error(&self, error: &io::Error) -> io::Error {
        io::Error::other(format!("cannot read `{}`: {error}", self.file.display()))
    }

    /// Returns the extent's file, which stays open in `cache` for the next extent.
    fn open<'a>(&self, cache: &'a mut Option<(Arc<Path>, File)>) -> io::Result<&'a mut File> {
        let entry = match cache.take() {
            Some((path, file)) if path == self.file => (path, file),
            _ => {
                let file = File::open(&self.file).map_err(|error| self.read_error(&error))?;
                (self.file.clone(), file)
            }
        };
        Ok(&mut cache.insert(entry).1)
    }
}

/// Reads the body of a VM stream (everything after the header) from the source files.
#[derive(Debug, Default)]
pub struct Stream {
    /// In ascending order.
    extents: Vec<Extent>,
    /// Where [`Self::read`] continues.
    position: u64,
    /// The file of the last read, which stays open for the next extent.
    current_file: Option<(Arc<Path>, File)>,
    /// The modification time of each source file when it was first registered.
    watched: BTreeMap<Box<Path>, Option<SystemTime>>,
}

impl Stream {
    /// Registers a file to check after the last read. The stream fails if the file has changed or a VM has
    /// opened it.
    pub(super) fn watch(&mut self, path: &Path) {
        self.watched
            .entry(path.into())
            .or_insert_with(|| modification_time(path));
    }

    /// Queues the extents of the part that begins at stream offset `start`.
    pub(super) fn push(&mut self, start: u64, extents: Vec<Extent>) {
        for extent in &extents {
            self.watch(&extent.file);
        }
        let extents = extents.into_iter().filter(|extent| extent.length > 0);
        self.extents.extend(extents.map(|extent| Extent {
            start: start + extent.start,
            ..extent
        }));
    }

    /// Returns the stream offset and data of the next chunk, of at most 1 MiB. Offsets ascend, and holes are
    /// skipped.
    ///
    /// # Errors
    /// Fails if a source file cannot be read or has changed. The message names the file.
    pub fn read(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        let Some(start) = self.next_chunk_with_data(self.position)? else {
            self.check_sources_unchanged()?;
            return Ok(None);
        };
        self.position = start + CHUNK_BYTES;
        // The chunk ends with its last extent, and so within its part.
        let extent_count = self
            .extents
            .partition_point(|extent| extent.start < self.position);
        let data_end = self.extents[..extent_count].last().map_or(start, Extent::end);
        let data = self.read_at(start, data_end.min(self.position) - start)?;
        Ok(Some((start, data)))
    }

    /// Makes [`Self::read`] continue at `offset`, a multiple of 1 MiB.
    pub const fn seek(&mut self, offset: u64) {
        self.position = offset;
    }

    /// Returns the offset of the first MiB that is not a hole, from the multiple of 1 MiB `offset` on.
    ///
    /// # Errors
    /// Fails if a source file cannot be opened.
    pub fn next_chunk_with_data(&mut self, offset: u64) -> io::Result<Option<u64>> {
        let first = self.extents.partition_point(|extent| extent.end() <= offset);
        for extent in &self.extents[first..] {
            let start = extent.start.max(offset);
            let file = extent.open(&mut self.current_file)?;
            let data_start = start + hole_bytes(file, extent.offset + start - extent.start);
            if data_start < extent.end() {
                return Ok(Some(data_start - data_start % CHUNK_BYTES));
            }
        }
        Ok(None)
    }

    /// Reads any range. What no extent covers is zeros.
    ///
    /// # Errors
    /// Fails if a source file cannot be read. The message names the file.
    pub fn read_at(&mut self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; length as usize];
        let end = offset + length;
        let first = self.extents.partition_point(|extent| extent.end() <= offset);
        for extent in self.extents[first..]
            .iter()
            .take_while(|extent| extent.start < end)
        {
            let start = extent.start.max(offset);
            let range = (start - offset) as usize..(extent.end().min(end) - offset) as usize;
            let file = extent.open(&mut self.current_file)?;
            file.seek(SeekFrom::Start(extent.offset + start - extent.start))
                .and_then(|_| file.read_exact(&mut data[range]))
                .map_err(|error| extent.read_error(&error))?;
        }
        Ok(data)
    }

    /// Runs after the last read. The copy is consistent only if no file has changed meanwhile.
    fn check_sources_unchanged(&self) -> io::Result<()> {
        for (path, initial_mtime) in &self.watched {
            Writers::Refused.check(path).map_err(io::Error::other)?;
            if modification_time(path) != *initial_mtime {
                return Err(io::Error::other(format!(
                    "`{}` changed while it was read; shut its VM down first",
                    path.display()
                )));
            }
        }
        Ok(())
    }
}

/// Returns `None` for anything but a regular file, such as a block device.
fn modification_time(path: &Path) -> Option<SystemTime> {
    let metadata = path.metadata().ok()?;
    if !metadata.is_file() {
        return None;
    }
    metadata.modified().ok()
}

/// Returns the length of the hole at `offset`, or 0 if there is none or the file system cannot tell.
#[cfg(target_os = "linux")]
fn hole_bytes(file: &File, offset: u64) -> u64 {
    let end = match nix::unistd::lseek(file, offset.cast_signed(), nix::unistd::Whence::SeekData) {
        Ok(data) => data.cast_unsigned(),
        // No data follows, so the hole extends to the end of the file.
        Err(nix::Error::ENXIO) => file.metadata().map_or(0, |file| file.len()),
        Err(_) => 0,
    };
    end.saturating_sub(offset)
}

#[cfg(not(target_os = "linux"))]
const fn hole_bytes(_: &File, _: u64) -> u64 {
    0
}
