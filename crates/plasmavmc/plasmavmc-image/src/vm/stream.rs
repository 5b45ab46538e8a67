//! The VM stream: the format in which a VM is transferred between the CLI and a server.
//!
//! ```text
//! "HEARTHVM" description as JSON | each disk | UEFI variables | TPM state
//! ```
//!
//! Each part starts at a multiple of 1 MiB, and the gaps are zero-filled. On the wire, the whole stream uses
//! a sparse encoding that leaves out runs of zeros.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::{Description, firmware};
use crate::ImportError;
use crate::local::{self, AllowedDirs};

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
}

/// Reads the body of a VM stream (everything after the header) from the source files.
#[derive(Debug, Default)]
pub struct Stream {
    extents: VecDeque<Extent>,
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
        self.extents.extend(extents.into_iter().map(|extent| Extent {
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
        while let Some(extent) = self.extents.front_mut() {
            let with_path = |error: io::Error| {
                io::Error::other(format!("cannot read `{}`: {error}", extent.file.display()))
            };
            let open_entry = match self.current_file.take() {
                Some((path, file)) if path == extent.file => (path, file),
                _ => (extent.file.clone(), File::open(&extent.file).map_err(with_path)?),
            };
            let (_, file) = self.current_file.insert(open_entry);

            // Skip a leading hole in whole MiB, then read one chunk.
            let hole_length = hole_bytes(file, extent.offset).min(extent.length);
            let skipped_bytes = hole_length / CHUNK_BYTES * CHUNK_BYTES;
            let chunk_bytes = (extent.length - skipped_bytes).min(CHUNK_BYTES);
            let mut data = vec![0; chunk_bytes as usize];
            file.seek(SeekFrom::Start(extent.offset + skipped_bytes))
                .and_then(|_| file.read_exact(&mut data))
                .map_err(with_path)?;
            let start = extent.start + skipped_bytes;

            // Shrink the extent to its unread rest. The extent is removed once a read finds it empty.
            let consumed_bytes = skipped_bytes + chunk_bytes;
            extent.start += consumed_bytes;
            extent.offset += consumed_bytes;
            extent.length -= consumed_bytes;
            if !data.is_empty() {
                return Ok(Some((start, data)));
            }
            self.extents.pop_front();
        }

        self.check_sources_unchanged()?;
        Ok(None)
    }

    /// Runs after the last read. The copy is consistent only if no file has changed meanwhile.
    fn check_sources_unchanged(&self) -> io::Result<()> {
        for (path, initial_mtime) in &self.watched {
            // This fails if a running VM now has the file open for writing.
            local::open_file(path, AllowedDirs::Any).map_err(io::Error::other)?;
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
