//! Decides which chunks of a disk must be read, from the NBD server's block status.

use std::collections::VecDeque;
use std::io;

use super::nbd::{Client, Descriptor, protocol_error};

/// The block status flag of the `base:allocation` context for a range that reads as zeros.
const STATE_ZERO: u32 = 2;
/// The block status flag of the `qemu:dirty-bitmap` context for a range that has been written.
const STATE_DIRTY: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkState {
    Data,
    Zero,
    Unchanged,
}

/// One data chunk, or a run of chunks that need no read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub(super) state: ChunkState,
    pub(super) offset: u64,
    pub(super) length: u32,
}

/// The part of the disk that one block status request covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) offset: u64,
    pub(super) bytes: u32,
    pub(super) chunk_bytes: u32,
}

/// The servers' replies for one window.
struct WindowStatus {
    /// Two replies for the same range; see [`Window::query`].
    allocation: [Vec<Descriptor>; 2],
    /// Empty unless the export is incremental.
    dirty_bitmap: Vec<Descriptor>,
}

impl Window {
    /// Returns the runs that cover the window. `changes` serves the dirty bitmap of an incremental export.
    pub(super) async fn query(
        self,
        disk: &mut Client,
        changes: Option<&mut Client>,
    ) -> io::Result<VecDeque<Run>> {
        let mut status = WindowStatus {
            allocation: Default::default(),
            dirty_bitmap: Vec::new(),
        };
        if let Some(changes) = changes {
            status.dirty_bitmap = changes.block_status(self.offset, self.bytes).await?;
            // A clean chunk must not be read, because QEMU does not save its old data.
            let lengths = status.dirty_bitmap.iter().map(|range| u64::from(range.length));
            if lengths.sum::<u64>() < self.bytes.into() {
                return Err(protocol_error("the dirty bitmap was reported incompletely"));
            }
            if status.dirty_bitmap.iter().all(|range| is_clean(range.flags)) {
                return Ok(self.runs(&status));
            }
        }
        // QEMU keeps the point-in-time view by saving old data to a copy-before-write file. To answer a
        // request, it checks that file first and the disk second. If the guest zeroes a range between the two
        // checks, the range is wrongly reported as zero. The old data is saved by then, so this happens at
        // most once for each range, and one of two replies is right.
        for reply in &mut status.allocation {
            *reply = disk.block_status(self.offset, self.bytes).await?;
        }
        Ok(self.runs(&status))
    }

    fn runs(self, status: &WindowStatus) -> VecDeque<Run> {
        // Most windows of a large disk need no read at all. They are not split into chunks, of which a
        // replicated disk of 16 TiB has 268 million.
        let undivided = Self {
            chunk_bytes: self.bytes,
            ..self
        };
        let whole = undivided.classify(status);
        let is_incremental = !status.dirty_bitmap.is_empty();
        match whole.front() {
            Some(ChunkState::Unchanged) => into_runs(undivided, whole),
            Some(ChunkState::Zero) if !is_incremental => into_runs(undivided, whole),
            _ => into_runs(self, self.classify(status)),
        }
    }

    /// A chunk is zero only if both replies say so. Chunks that the replies do not describe are data.
    fn classify(self, status: &WindowStatus) -> VecDeque<ChunkState> {
        let chunks = |descriptors: &[Descriptor], predicate| {
            matching_chunks(descriptors, self.bytes.into(), self.chunk_bytes.into(), predicate)
        };
        let clean = chunks(&status.dirty_bitmap, is_clean);
        let zero_in_first = chunks(&status.allocation[0], reads_as_zeros);
        let zero_in_second = chunks(&status.allocation[1], reads_as_zeros);

        let mut states = VecDeque::with_capacity(clean.len());
        for (index, is_clean) in clean.into_iter().enumerate() {
            // The allocation of a clean chunk is ignored, because it shows the guest's later writes.
            let state = if is_clean {
                ChunkState::Unchanged
            } else if zero_in_first[index] && zero_in_second[index] {
                ChunkState::Zero
            } else {
                ChunkState::Data
            };
            states.push_back(state);
        }
        states
    }
}

fn into_runs(window: Window, states: VecDeque<ChunkState>) -> VecDeque<Run> {
    let mut runs = VecDeque::<Run>::new();
    let mut start = 0;
    for state in states {
        let length = window.chunk_bytes.min(window.bytes - start);
        match runs.back_mut() {
            Some(run) if run.state == state && state != ChunkState::Data => run.length += length,
            _ => runs.push_back(Run {
                state,
                offset: window.offset + u64::from(start),
                length,
            }),
        }
        start += length;
    }
    runs
}

const fn is_clean(flags: u32) -> bool {
    flags & STATE_DIRTY == 0
}

const fn reads_as_zeros(flags: u32) -> bool {
    flags & STATE_ZERO != 0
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

#[cfg(test)]
mod tests {
    use super::ChunkState::{Data, Unchanged, Zero};
    use super::*;
    use crate::export::CHUNK_BYTES;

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
        let window = Window {
            offset: 0,
            bytes: 4 * CHUNK_BYTES + SECTOR_BYTES,
            chunk_bytes: CHUNK_BYTES,
        };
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
        let mut status = WindowStatus {
            allocation: [allocation.clone(), allocation],
            dirty_bitmap: Vec::new(),
        };
        assert_eq!(window.classify(&status), [Zero, Data, Zero, Data, Data]);

        // Only chunks 2 and 3 have changed.
        status.dirty_bitmap = vec![
            range(2 * CHUNK_BYTES, NO_FLAGS),
            range(2 * CHUNK_BYTES, STATE_DIRTY),
            range(SECTOR_BYTES, NO_FLAGS),
        ];
        assert_eq!(
            window.classify(&status),
            [Unchanged, Unchanged, Zero, Data, Unchanged]
        );

        // A window that reads as zeros may still have clean chunks, which the guest has zeroed since.
        let zeros = vec![range(window.bytes, STATE_ZERO)];
        let zeroed = WindowStatus {
            allocation: [zeros.clone(), zeros],
            dirty_bitmap: status.dirty_bitmap.clone(),
        };
        let states = Vec::from_iter(window.runs(&zeroed).iter().map(|run| run.state));
        assert_eq!(states, [Unchanged, Zero, Unchanged]);

        // The second reply ends within chunk 1, so chunk 2 is not known to be zero.
        status.dirty_bitmap.clear();
        status.allocation[1] = vec![range(CHUNK_BYTES + SECTOR_BYTES, STATE_HOLE | STATE_ZERO)];
        assert_eq!(window.classify(&status), [Zero, Data, Data, Data, Data]);
    }
}
