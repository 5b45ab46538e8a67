//! Compares a disk of the source with the digests of its copy, and encodes the blocks that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use plasmavmc_client::sparse::{Encoder, is_zero};
use plasmavmc_client::warm_import::digest::{
    BLOCK_BYTES, CHUNK_BYTES, ChunkDigest, changed_ranges, chunk_digest,
};
use plasmavmc_image::vm::{Part, Stream};

use super::body::BodySender;
use crate::commands::file_transfer::show_progress;
use crate::output::Progress;

/// The digest of each chunk that is not all zeros, by its offset.
pub(super) type ChunkDigests = BTreeMap<u64, ChunkDigest>;

/// A disk of the source.
pub(super) struct SourceDisk {
    pub(super) name: String,
    pub(super) stream: Stream,
    pub(super) part: Part,
    /// The size of the copy, which may be larger.
    pub(super) copy_bytes: u64,
}

/// A chunk that differs from its copy, or may do so.
pub(super) struct ChangedChunk {
    pub(super) offset: u64,
    /// The digests of the copy's blocks, or `None` if the copy is all zeros.
    pub(super) block_digests: Option<Vec<u8>>,
}

impl SourceDisk {
    /// Returns the offsets of the chunks that are not holes.
    pub(super) fn allocated_chunks(&mut self) -> io::Result<BTreeSet<u64>> {
        let mut chunks = BTreeSet::new();
        let mut position = self.part.start;
        while let Some(start) = self.stream.next_chunk_with_data(position)?
            && start < self.part.start + self.part.size_bytes
        {
            chunks.insert(start - self.part.start);
            position = start + CHUNK_BYTES as u64;
        }
        Ok(chunks)
    }

    /// Reads a chunk as its copy must be, which is zeros beyond the end of the source.
    fn read_chunk(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        let length_within = |size_bytes: u64| size_bytes.saturating_sub(offset).min(CHUNK_BYTES as u64);
        let source_length = length_within(self.part.size_bytes);
        let mut chunk = self.stream.read_at(self.part.start + offset, source_length)?;
        chunk.resize(length_within(self.copy_bytes) as usize, 0);
        Ok(chunk)
    }

    pub(super) fn digests(&mut self, chunks: impl IntoIterator<Item = u64>) -> io::Result<ChunkDigests> {
        let label = format!("comparing {}", self.name);
        let mut progress = Progress::new();
        let mut digests = ChunkDigests::new();
        for offset in chunks {
            show_progress(&mut progress, &label, offset, self.copy_bytes);
            if let Some(digest) = chunk_digest(&self.read_chunk(offset)?) {
                digests.insert(offset, digest);
            }
        }
        Ok(digests)
    }

    pub(super) fn encode_changes(
        &mut self,
        chunks: &[ChangedChunk],
        body: &mut BodySender,
    ) -> io::Result<()> {
        let label = format!("sending {}", self.name);
        let mut progress = Progress::new();
        let mut encoder = Encoder::new(self.copy_bytes);
        for chunk in chunks {
            if !body.is_open() {
                return Ok(());
            }
            show_progress(&mut progress, &label, chunk.offset, self.copy_bytes);
            let data = self.read_chunk(chunk.offset)?;
            let mut ranges = changed_ranges(&data, chunk.block_digests.as_deref());
            if ranges.is_empty() && body.needs_keep_alive() {
                ranges.push(0..data.len().min(BLOCK_BYTES));
            }
            let mut encoded = Vec::new();
            for range in ranges {
                let offset = chunk.offset + range.start as u64;
                // The server pads an extent to a whole block, so one byte stands for a block of zeros.
                let extent = if is_zero(&data[range.clone()]) {
                    &[0]
                } else {
                    &data[range]
                };
                encoded.extend_from_slice(&encoder.literal_extent(offset, extent));
            }
            body.send(encoded.into());
        }
        body.send(encoder.finish());
        Ok(())
    }
}

/// Returns the offsets at which the two disks differ.
pub(super) fn differing_chunks(source: &ChunkDigests, copy: &ChunkDigests) -> BTreeSet<u64> {
    let offsets = source.keys().chain(copy.keys()).copied();
    offsets
        .filter(|offset| source.get(offset) != copy.get(offset))
        .collect()
}
