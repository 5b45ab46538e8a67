//! Reads a disk in chunks, over NBD from a running QEMU or from `qemu-nbd`, skipping what is zero or unchanged.

mod nbd;
mod offline;
mod rbd;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::folders::timed_out;
use crate::{DiskId, HypervisorError};
use nbd::Descriptor;

/// The unit of reading, unless changes are tracked more finely.
pub const CHUNK_BYTES: u32 = 4 << 20;
const CHUNK: u64 = CHUNK_BYTES as u64;
/// How much of the disk one block status request covers.
const WINDOW_BYTES: u32 = 1 << 30;
/// Timeout of one step, for storage that hangs.
const IO_LIMIT: Duration = Duration::from_secs(300);
/// The flags of `base:allocation` and `qemu:dirty-bitmap`.
const STATE_ZERO: u32 = 2;
const STATE_DIRTY: u32 = 1;

/// Change tracking for an export of a running guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Checkpoints of different series do not disturb each other.
    pub series: String,
    /// Changes after this export are tracked under this name.
    pub name: String,
    /// Export only the changes since this checkpoint, if they are known.
    pub since: Option<String>,
    /// The unit of change tracking, and the chunk size of an incremental export: a power of two up to [`CHUNK_BYTES`].
    pub granularity_bytes: u32,
}

/// Exports of a running guest's disks, one at a time. A disk is named by its volume, or `None` for a root disk that is no volume.
pub trait LiveExport: Send {
    /// Does the slow part of [`Self::start`], so that a guest need not be frozen for it.
    fn prepare<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> BoxFuture<'a, Result<(), HypervisorError>>;

    /// Opens the prepared disks as they all are at this moment.
    fn start<'a>(
        &'a mut self,
        disks: &'a [Option<DiskId>],
        checkpoint: Option<&'a Checkpoint>,
    ) -> BoxFuture<'a, Result<Vec<DiskReader>, HypervisorError>>;

    /// Removes whatever there is of an export, also one of an earlier owner. With `complete` its checkpoint stays, and
    /// an error means that what was read is not valid.
    fn finish(&mut self, complete: bool) -> BoxFuture<'_, Result<(), HypervisorError>>;
}

/// A range of a disk that begins at a chunk boundary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Extent {
    /// One chunk.
    Data(Vec<u8>),
    /// So many zeros.
    Zero(u64),
    /// So many bytes that have not changed since the checkpoint.
    Unchanged(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkState {
    Data,
    Zero,
    Unchanged,
}

/// A disk as it was at one point in time.
#[derive(Debug)]
pub struct DiskReader {
    nbd: nbd::Client,
    incremental: bool,
    chunk_bytes: u32,
    offset: u64,
    /// The chunks from `offset` on.
    ahead: VecDeque<ChunkState>,
    /// The `qemu-nbd` of a disk that no guest has open.
    _server: Option<offline::Server>,
}

fn failed(source: io::Error) -> HypervisorError {
    HypervisorError::Program {
        program: "reading the disk",
        message: source.to_string(),
    }
}

impl DiskReader {
    /// Opens an NBD export. With a `bitmap` and its granularity, chunks that are clean in it are not read.
    pub(crate) async fn connect(
        stream: UnixStream,
        export: &str,
        bitmap: Option<(&str, u32)>,
    ) -> Result<Self, HypervisorError> {
        let mut contexts = vec!["base:allocation".to_owned()];
        contexts.extend(bitmap.map(|(name, _)| format!("qemu:dirty-bitmap:{name}")));
        let opened = timeout(IO_LIMIT, nbd::Client::open(stream, export, &contexts)).await;
        Ok(Self {
            nbd: opened
                .map_err(|_| timed_out("opening the disk", IO_LIMIT))?
                .map_err(failed)?,
            incremental: bitmap.is_some(),
            chunk_bytes: bitmap.map_or(CHUNK_BYTES, |(_, granularity)| granularity),
            offset: 0,
            ahead: VecDeque::new(),
            _server: None,
        })
    }

    /// The size of the disk.
    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.nbd.size_bytes
    }

    /// Whether it may return [`Extent::Unchanged`].
    #[must_use]
    pub const fn is_incremental(&self) -> bool {
        self.incremental
    }

    /// The next extent and its offset; `None` at the end of the disk.
    ///
    /// # Errors
    /// If the disk cannot be read, or its QEMU has exited.
    pub async fn next(&mut self) -> Result<Option<(u64, Extent)>, HypervisorError> {
        let read = timeout(IO_LIMIT, self.read_extent()).await;
        read.map_err(|_| timed_out("reading the disk", IO_LIMIT))?
            .map_err(failed)
    }

    async fn read_extent(&mut self) -> io::Result<Option<(u64, Extent)>> {
        let offset = self.offset;
        let left = self.size_bytes() - self.offset;
        let chunk = u64::from(self.chunk_bytes);
        let at_most = |limit: u32| u32::try_from(left).unwrap_or(limit).min(limit);
        if self.ahead.is_empty() && left > 0 {
            let first = self.nbd.status(offset, at_most(WINDOW_BYTES)).await?;
            // A range that the guest zeroes during a request can be misreported once: QEMU may look at the
            // copy-before-write file before the old data is saved there, and at the disk after the write.
            let second = self.nbd.status(offset, at_most(WINDOW_BYTES)).await?;
            self.ahead = classify(&first, &second, at_most(WINDOW_BYTES).into(), chunk);
        }
        let Some(state) = self.ahead.pop_front() else {
            return Ok(None);
        };
        let mut length = chunk;
        while state != ChunkState::Data && self.ahead.front() == Some(&state) {
            self.ahead.pop_front();
            length += chunk;
        }
        let length = length.min(left);
        let extent = match state {
            ChunkState::Zero => Extent::Zero(length),
            ChunkState::Unchanged => Extent::Unchanged(length),
            ChunkState::Data => match self.nbd.read(offset, at_most(self.chunk_bytes)).await? {
                data if is_zero(&data) => Extent::Zero(length),
                data => Extent::Data(data),
            },
        };
        self.offset += length;
        Ok(Some((offset, extent)))
    }
}

fn is_zero(data: &[u8]) -> bool {
    data.chunks(4096).all(|page| [0; 4096].starts_with(page))
}

/// For each chunk of a window, whether descriptors whose flags pass `test` cover all of it.
fn covered(
    descriptors: Option<&Vec<Descriptor>>,
    window: u64,
    chunk: u64,
    test: fn(u32) -> bool,
) -> Vec<bool> {
    let mut descriptors = descriptors.into_iter().flatten();
    // `failing_end` is the end of the last descriptor that did not pass.
    let mut end = 0;
    let mut failing_end = 0;
    let is_covered = |index: u64| {
        let start = index * chunk;
        let stop = window.min((index + 1) * chunk);
        while end < stop {
            let Some((length, flags)) = descriptors.next() else {
                return false;
            };
            end += u64::from(*length);
            if !test(*flags) {
                failing_end = end;
            }
        }
        failing_end <= start
    };
    (0..window.div_ceil(chunk)).map(is_covered).collect()
}

/// The chunks of a window from two block status replies. What they do not describe is read.
fn classify(
    first: &[Vec<Descriptor>],
    second: &[Vec<Descriptor>],
    window: u64,
    chunk: u64,
) -> VecDeque<ChunkState> {
    let zero =
        |reply: &[Vec<Descriptor>]| covered(reply.first(), window, chunk, |flags| flags & STATE_ZERO != 0);
    let clean = covered(first.get(1), window, chunk, |flags| flags & STATE_DIRTY == 0);
    let state = |((first, second), clean)| match (first && second, clean) {
        // Whoever tracks changes finely stores only those, and would have to store each zero chunk.
        (true, true) if chunk < CHUNK => ChunkState::Unchanged,
        (true, _) => ChunkState::Zero,
        (false, true) => ChunkState::Unchanged,
        (false, false) => ChunkState::Data,
    };
    zero(first)
        .into_iter()
        .zip(zero(second))
        .zip(clean)
        .map(state)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::ChunkState::{Data, Unchanged, Zero};
    use super::*;

    #[test]
    fn a_chunk_is_skipped_only_if_all_of_it_is_known_to_be_zero_or_clean() {
        const C: u32 = CHUNK_BYTES;
        let window = 4 * CHUNK + 512;
        let allocation = vec![(C + 512, 3), (512, 0), (2 * C - 1024, 2), (C + 512, 0)];
        let full = [allocation.clone()];
        assert_eq!(
            classify(&full, &full, window, CHUNK),
            [Zero, Data, Zero, Data, Data]
        );
        let incremental = [allocation, vec![(3 * C, 0), (C, 1), (512, 0)]];
        assert_eq!(
            classify(&incremental, &incremental, window, CHUNK),
            [Zero, Unchanged, Zero, Data, Unchanged]
        );
        let short = [vec![(C + 512, 3)]];
        assert_eq!(
            classify(&full, &short, window, CHUNK),
            [Zero, Data, Data, Data, Data]
        );
    }
}
