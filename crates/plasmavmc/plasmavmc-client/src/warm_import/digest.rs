//! The digests by which a warm import compares disks.
//!
//! A *chunk's* digest shows whether it differs, and the shorter digests of its *blocks* show where. Only the
//! chunks' digests decide whether two disks are equal.

use std::borrow::Cow;
use std::ops::Range;

use crate::sparse::is_zero;

pub const CHUNK_BYTES: usize = 1 << 20;
pub const BLOCK_BYTES: usize = 4 << 10;
const BLOCK_DIGEST_BYTES: usize = 8;

pub type ChunkDigest = [u8; blake3::OUT_LEN];

/// Pads the last chunk of a disk with zeros.
fn padded(chunk: &[u8]) -> Cow<'_, [u8]> {
    let mut chunk = Cow::Borrowed(chunk);
    if chunk.len() < CHUNK_BYTES {
        chunk.to_mut().resize(CHUNK_BYTES, 0);
    }
    chunk
}

/// Returns `None` for a chunk of zeros, so that it does not matter whether a disk stores them.
#[must_use]
pub fn chunk_digest(chunk: &[u8]) -> Option<ChunkDigest> {
    (!is_zero(chunk)).then(|| blake3::hash(&padded(chunk)).into())
}

/// Returns the concatenated digests of a chunk's blocks.
#[must_use]
pub fn block_digests(chunk: &[u8]) -> Vec<u8> {
    let mut digests = Vec::new();
    for block in padded(chunk).chunks(BLOCK_BYTES) {
        digests.extend(&blake3::hash(block).as_bytes()[..BLOCK_DIGEST_BYTES]);
    }
    digests
}

/// Returns the byte ranges of `chunk` that differ from a copy with the block digests `copy`. `None` stands for
/// a copy that is all zeros. Adjacent blocks are joined unless they are zeros, which are cheaper one by one.
#[must_use]
pub fn changed_ranges(chunk: &[u8], copy: Option<&[u8]>) -> Vec<Range<usize>> {
    let own_digests = copy.map(|_| block_digests(chunk)).unwrap_or_default();
    let mut ranges: Vec<Range<usize>> = Vec::new();
    let mut can_extend_last = false;
    for (index, block) in chunk.chunks(BLOCK_BYTES).enumerate() {
        let digest_range = index * BLOCK_DIGEST_BYTES..(index + 1) * BLOCK_DIGEST_BYTES;
        let has_data = !is_zero(block);
        let is_changed = match copy {
            Some(copy) => copy.get(digest_range.clone()) != own_digests.get(digest_range),
            None => has_data,
        };
        let start = index * BLOCK_BYTES;
        let end = start + block.len();
        match ranges.last_mut() {
            _ if !is_changed => {}
            Some(last) if can_extend_last && has_data => last.end = end,
            _ => ranges.push(start..end),
        }
        can_extend_last = is_changed && has_data;
    }
    ranges
}

/// Computes the digest of a whole disk.
#[derive(Debug, Default)]
pub struct DiskHasher(blake3::Hasher);

impl DiskHasher {
    /// Adds a chunk that is not all zeros. Offsets must ascend.
    pub fn add(&mut self, offset: u64, digest: &[u8]) {
        self.0.update(&offset.to_be_bytes());
        self.0.update(digest);
    }

    /// Returns the digest in hexadecimal.
    #[must_use]
    pub fn finish(&self) -> String {
        self.0.finalize().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk_with_data_in(blocks: &[usize]) -> Vec<u8> {
        let mut chunk = vec![0; CHUNK_BYTES];
        for block in blocks {
            chunk[block * BLOCK_BYTES + 7] = 1;
        }
        chunk
    }

    fn changed_blocks(chunk: &[u8], copy: Option<&[u8]>) -> Vec<(usize, usize)> {
        let ranges = changed_ranges(chunk, copy).into_iter();
        ranges
            .map(|range| (range.start / BLOCK_BYTES, range.len() / BLOCK_BYTES))
            .collect()
    }

    #[test]
    fn only_the_blocks_that_differ_are_selected() {
        let source = chunk_with_data_in(&[0, 1, 2, 6, 255]);
        assert_eq!(changed_blocks(&source, None), [(0, 3), (6, 1), (255, 1)]);
        assert_eq!(changed_blocks(&source, Some(&block_digests(&source))), []);
        // The blocks 3 to 5 have become zeros.
        let copy = block_digests(&chunk_with_data_in(&[0, 3, 4, 5, 255]));
        let expected = [(1, 2), (3, 1), (4, 1), (5, 1), (6, 1)];
        assert_eq!(changed_blocks(&source, Some(&copy)), expected);
    }

    #[test]
    fn a_digest_depends_on_the_data_and_its_place_but_not_on_trailing_zeros() {
        let chunk = chunk_with_data_in(&[0]);
        let digest = chunk_digest(&chunk).unwrap();
        assert_eq!(chunk_digest(&chunk[..512]), Some(digest));
        assert_eq!(block_digests(&chunk[..512]), block_digests(&chunk));
        assert_ne!(chunk_digest(&chunk_with_data_in(&[1])), Some(digest));
        assert_eq!(chunk_digest(&chunk_with_data_in(&[])), None);

        let disk_digest = |offset| {
            let mut hasher = DiskHasher::default();
            hasher.add(offset, &digest);
            hasher.finish()
        };
        assert_ne!(disk_digest(0), disk_digest(1 << 20));
    }
}
