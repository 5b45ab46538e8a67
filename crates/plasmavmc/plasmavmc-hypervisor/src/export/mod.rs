//! Reads a disk in chunks over NBD, from a running QEMU or from `qemu-nbd`. Chunks that are zero or unchanged
//! are skipped.
//!
//! A checkpoint marks the moment of an export. From then on QEMU records writes in a dirty bitmap, so that a
//! later, incremental export reads only the chunks that have changed.

mod nbd;
mod offline;
mod rbd;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::error::timed_out;
use crate::{DiskId, HypervisorError};
use nbd::Descriptor;

/// The default chunk size. An incremental export uses the granularity of its change tracking instead.
pub const CHUNK_BYTES: u32 = 4 << 20;
const CHUNK_BYTES_U64: u64 = CHUNK_BYTES as u64;
/// The size of a *window*: the part of the disk that one block status request covers.
const STATUS_WINDOW_BYTES: u32 = 1 << 30;
/// The timeout for opening the disk or reading one extent, in case the storage hangs.
const IO_TIMEOUT: Duration = Duration::from_secs(300);
/// The block status flag of the `base:allocation` context for a range that reads as zeros.
const STATE_ZERO: u32 = 2;
/// The block status flag of the `qemu:dirty-bitmap` context for a range that has been written.
const STATE_DIRTY: u32 = 1;

/// Change tracking for an export of a running guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Groups successive checkpoints. Checkpoints of different series are independent of each other.
    pub series: String,
    /// The name of the checkpoint that this export creates.
    pub name: String,
    /// Export only the changes since this checkpoint, if they are known.
    pub since: Option<String>,
    /// The unit of change tracking, and the chunk size of an incremental export: a power of two up to
    /// [`CHUNK_BYTES`].
    pub granularity_bytes: u32,
}

/// Exports a running guest's disks, one export at a time. A disk is identified by its volume ID, or by `None`
/// for a root disk that is not a volume.
pub trait LiveExport: Send {
    /// Does the slow part of [`Self::start`] in advance, so that the guest need not be frozen during it.
    fn prepare<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> BoxFuture<'a, Result<(), HypervisorError>>;

    /// Opens a consistent point-in-time view of the prepared disks.
    fn start<'a>(
        &'a mut self,
        disks: &'a [Option<DiskId>],
        checkpoint: Option<&'a Checkpoint>,
    ) -> BoxFuture<'a, Result<Vec<DiskReader>, HypervisorError>>;

    /// Cleans up the current export, including an export that an earlier agent process left behind.
    ///
    /// `complete` says that the caller has read the disks to their end. The export's checkpoint is then kept,
    /// and an error means that the data that was read is not valid.
    fn finish(&mut self, complete: bool) -> BoxFuture<'_, Result<(), HypervisorError>>;
}

/// A range of a disk that starts at a chunk boundary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Extent {
    /// One chunk of data.
    Data(Vec<u8>),
    /// This many zero bytes.
    Zero(u64),
    /// This many bytes that have not changed since the checkpoint.
    Unchanged(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkState {
    Data,
    Zero,
    Unchanged,
}

/// The server's reply to a block status request for one window.
struct WindowStatus {
    allocation: Vec<Descriptor>,
    /// Empty unless the export is incremental.
    dirty_bitmap: Vec<Descriptor>,
}

/// Reads a point-in-time view of a disk.
#[derive(Debug)]
pub struct DiskReader {
    nbd: nbd::Client,
    incremental: bool,
    chunk_bytes: u32,
    offset: u64,
    /// The states of the chunks from `offset` to the end of the current status window.
    upcoming_chunks: VecDeque<ChunkState>,
    /// The `qemu-nbd` process, if no guest has the disk open. It is killed when the reader is dropped.
    _server: Option<offline::NbdServer>,
}

fn read_error(source: io::Error) -> HypervisorError {
    HypervisorError::Program {
        program: "reading the disk",
        message: source.to_string(),
    }
}

impl DiskReader {
    /// Opens an NBD export. If a dirty `bitmap` and its granularity are given, clean chunks are not read.
    pub(crate) async fn connect(
        stream: UnixStream,
        export: &str,
        bitmap: Option<(&str, u32)>,
    ) -> Result<Self, HypervisorError> {
        let mut contexts = vec!["base:allocation".to_owned()];
        if let Some((name, _)) = bitmap {
            contexts.push(format!("qemu:dirty-bitmap:{name}"));
        }
        let nbd = timeout(IO_TIMEOUT, nbd::Client::open(stream, export, &contexts))
            .await
            .map_err(|_| timed_out("opening the disk", IO_TIMEOUT))?
            .map_err(read_error)?;
        Ok(Self {
            nbd,
            incremental: bitmap.is_some(),
            chunk_bytes: bitmap.map_or(CHUNK_BYTES, |(_, granularity)| granularity),
            offset: 0,
            upcoming_chunks: VecDeque::new(),
            _server: None,
        })
    }

    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.nbd.size_bytes
    }

    /// Whether the reader may return [`Extent::Unchanged`].
    #[must_use]
    pub const fn is_incremental(&self) -> bool {
        self.incremental
    }

    /// Returns the next extent and its offset, or `None` at the end of the disk.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or its QEMU has exited.
    pub async fn next(&mut self) -> Result<Option<(u64, Extent)>, HypervisorError> {
        let read = timeout(IO_TIMEOUT, self.read_extent()).await;
        read.map_err(|_| timed_out("reading the disk", IO_TIMEOUT))?
            .map_err(read_error)
    }

    async fn query_window_status(&mut self, window_bytes: u32) -> io::Result<WindowStatus> {
        // The lists are in the order in which `connect` has requested the contexts.
        let mut by_context = self
            .nbd
            .block_status(self.offset, window_bytes)
            .await?
            .into_iter();
        let allocation = by_context.next().unwrap_or_default();
        let dirty_bitmap = by_context.next().unwrap_or_default();
        Ok(WindowStatus {
            allocation,
            dirty_bitmap,
        })
    }

    /// Returns the states of the chunks in the next `window_bytes` of the disk.
    async fn query_chunk_states(&mut self, window_bytes: u32) -> io::Result<VecDeque<ChunkState>> {
        // QEMU keeps the point-in-time view by saving old data to a copy-before-write file. To answer a
        // request, it checks that file first and the disk second. If the guest zeroes a range between the two
        // checks, the range is wrongly reported as zero. The old data is saved by then, so this happens at
        // most once for each range, and one of two replies is right.
        let first = self.query_window_status(window_bytes).await?;
        let second = self.query_window_status(window_bytes).await?;
        Ok(classify(
            &first,
            &second,
            window_bytes.into(),
            self.chunk_bytes.into(),
        ))
    }

    async fn read_extent(&mut self) -> io::Result<Option<(u64, Extent)>> {
        let offset = self.offset;
        let remaining = self.size_bytes() - self.offset;
        let chunk_bytes = u64::from(self.chunk_bytes);
        let clamp_to_remaining = |limit: u32| u32::try_from(remaining).unwrap_or(limit).min(limit);
        if self.upcoming_chunks.is_empty() && remaining > 0 {
            let window_bytes = clamp_to_remaining(STATUS_WINDOW_BYTES);
            self.upcoming_chunks = self.query_chunk_states(window_bytes).await?;
        }
        let Some(state) = self.upcoming_chunks.pop_front() else {
            return Ok(None);
        };

        // A run of zero or unchanged chunks becomes one extent.
        let mut length = chunk_bytes;
        while state != ChunkState::Data && self.upcoming_chunks.front() == Some(&state) {
            self.upcoming_chunks.pop_front();
            length += chunk_bytes;
        }
        let length = length.min(remaining);

        let extent = match state {
            ChunkState::Zero => Extent::Zero(length),
            ChunkState::Unchanged => Extent::Unchanged(length),
            ChunkState::Data => {
                let read_bytes = clamp_to_remaining(self.chunk_bytes);
                let data = self.nbd.read(offset, read_bytes).await?;
                if is_zero(&data) {
                    Extent::Zero(length)
                } else {
                    Extent::Data(data)
                }
            }
        };
        self.offset += length;
        Ok(Some((offset, extent)))
    }
}

fn is_zero(data: &[u8]) -> bool {
    const ZERO_PAGE: [u8; 4096] = [0; 4096];
    data.chunks(ZERO_PAGE.len())
        .all(|page| ZERO_PAGE.starts_with(page))
}

/// Returns, for each chunk of a window, whether all of the chunk is described by descriptors whose flags
/// match `predicate`. Without descriptors, no chunk matches.
fn matching_chunks(
    descriptors: &[Descriptor],
    window_bytes: u64,
    chunk_bytes: u64,
    predicate: fn(u32) -> bool,
) -> Vec<bool> {
    let mut descriptors = descriptors.iter();
    // Both offsets carry over from chunk to chunk, because a descriptor can span several chunks.
    let mut described_end = 0;
    let mut last_mismatch_end = 0;

    let mut chunk_matches = Vec::new();
    for index in 0..window_bytes.div_ceil(chunk_bytes) {
        let chunk_start = index * chunk_bytes;
        let chunk_end = window_bytes.min(chunk_start + chunk_bytes);
        while described_end < chunk_end {
            let Some(descriptor) = descriptors.next() else {
                break;
            };
            described_end += u64::from(descriptor.length);
            if !predicate(descriptor.flags) {
                last_mismatch_end = described_end;
            }
        }
        let is_fully_described = described_end >= chunk_end;
        let overlaps_mismatch = last_mismatch_end > chunk_start;
        chunk_matches.push(is_fully_described && !overlaps_mismatch);
    }
    chunk_matches
}

/// Classifies the chunks of a window from two block status replies. A chunk is zero only if both replies say
/// so. Chunks that the replies do not describe are treated as data.
fn classify(
    first: &WindowStatus,
    second: &WindowStatus,
    window_bytes: u64,
    chunk_bytes: u64,
) -> VecDeque<ChunkState> {
    let has_zero_flag = |flags: u32| flags & STATE_ZERO != 0;
    let lacks_dirty_flag = |flags: u32| flags & STATE_DIRTY == 0;
    let clean = matching_chunks(&first.dirty_bitmap, window_bytes, chunk_bytes, lacks_dirty_flag);
    let zero_in_first = matching_chunks(&first.allocation, window_bytes, chunk_bytes, has_zero_flag);
    let zero_in_second = matching_chunks(&second.allocation, window_bytes, chunk_bytes, has_zero_flag);
    let is_fine_grained = chunk_bytes < CHUNK_BYTES_U64;

    let mut states = VecDeque::with_capacity(clean.len());
    for (index, is_clean) in clean.into_iter().enumerate() {
        let is_zero = zero_in_first[index] && zero_in_second[index];
        let state = if is_clean && is_fine_grained {
            // A caller that tracks changes at a fine granularity stores only the changes. If clean zero
            // chunks were reported as zero, it would have to store each of them.
            ChunkState::Unchanged
        } else if is_zero {
            ChunkState::Zero
        } else if is_clean {
            ChunkState::Unchanged
        } else {
            ChunkState::Data
        };
        states.push_back(state);
    }
    states
}

#[cfg(test)]
mod tests {
    use super::ChunkState::{Data, Unchanged, Zero};
    use super::*;

    const SECTOR_BYTES: u32 = 512;
    /// The flag of the `base:allocation` context for an unallocated range. The reader ignores it.
    const STATE_HOLE: u32 = 1;
    const NO_FLAGS: u32 = 0;

    fn range(length: u32, flags: u32) -> Descriptor {
        Descriptor { length, flags }
    }

    #[test]
    fn a_chunk_is_skipped_only_if_all_of_it_is_known_to_be_zero_or_clean() {
        // The window has the whole chunks 0 to 3, and a chunk 4 of one sector.
        let window = 4 * CHUNK_BYTES_U64 + u64::from(SECTOR_BYTES);
        let allocation = vec![
            // Chunk 0 and the first sector of chunk 1 are zero.
            range(CHUNK_BYTES + SECTOR_BYTES, STATE_HOLE | STATE_ZERO),
            // The second sector of chunk 1 holds data.
            range(SECTOR_BYTES, NO_FLAGS),
            // The rest of chunk 1 and all of chunk 2 are zero.
            range(2 * CHUNK_BYTES - 2 * SECTOR_BYTES, STATE_ZERO),
            // Chunks 3 and 4 hold data.
            range(CHUNK_BYTES + SECTOR_BYTES, NO_FLAGS),
        ];
        let full = WindowStatus {
            allocation: allocation.clone(),
            dirty_bitmap: Vec::new(),
        };
        assert_eq!(
            classify(&full, &full, window, CHUNK_BYTES_U64),
            [Zero, Data, Zero, Data, Data]
        );

        // Only chunk 3 has changed.
        let dirty_bitmap = vec![
            range(3 * CHUNK_BYTES, NO_FLAGS),
            range(CHUNK_BYTES, STATE_DIRTY),
            range(SECTOR_BYTES, NO_FLAGS),
        ];
        let incremental = WindowStatus {
            allocation,
            dirty_bitmap,
        };
        assert_eq!(
            classify(&incremental, &incremental, window, CHUNK_BYTES_U64),
            [Zero, Unchanged, Zero, Data, Unchanged]
        );

        // The second reply ends within chunk 1, so chunk 2 is not known to be zero.
        let short = WindowStatus {
            allocation: vec![range(CHUNK_BYTES + SECTOR_BYTES, STATE_HOLE | STATE_ZERO)],
            dirty_bitmap: Vec::new(),
        };
        assert_eq!(
            classify(&full, &short, window, CHUNK_BYTES_U64),
            [Zero, Data, Data, Data, Data]
        );
    }
}
