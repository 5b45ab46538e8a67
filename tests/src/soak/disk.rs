//! Models a disk's contents as one 32-bit word per block. The soak test fills a block by repeating that word.

use std::ops::Range;

use anyhow::{Result, bail};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

pub(super) const MIB: usize = 1 << 20;
/// Less than a qcow2 cluster, so that most writes cover only a part of one.
pub(super) const BLOCK_BYTES: usize = 16 << 10;
/// The largest cluster, which is that of a layer with subclusters.
const CLUSTER_BLOCKS: usize = 8;

/// The word that each block repeats. A block that is not uniform is represented by a hash instead.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Disk(pub(super) Vec<u32>);

#[derive(Debug, Clone, Copy)]
pub(super) enum Fill {
    Data(u32),
    Zero,
    Trim,
}

#[derive(Debug)]
pub(super) struct Write {
    pub(super) blocks: Range<usize>,
    pub(super) fill: Fill,
}

impl Disk {
    pub(super) fn zeros(bytes: usize) -> Disk {
        Disk(vec![0; bytes / BLOCK_BYTES])
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Disk {
        Disk(bytes.chunks(BLOCK_BYTES).map(digest).collect())
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.size());
        for word in &self.0 {
            bytes.extend_from_slice(&word.to_le_bytes().repeat(BLOCK_BYTES / 4));
        }
        bytes
    }

    pub(super) fn size(&self) -> usize {
        self.0.len() * BLOCK_BYTES
    }

    pub(super) fn grow_to(&mut self, bytes: usize) {
        self.0.resize(self.0.len().max(bytes / BLOCK_BYTES), 0);
    }

    /// Replaces the contents. A disk never shrinks, so any part that `contents` does not cover becomes zero.
    pub(super) fn replace(&mut self, contents: &Disk) {
        let size = self.size();
        self.clone_from(contents);
        self.grow_to(size);
    }

    /// Returns two random writes: one zeroes or trims a range, and the other fills a range with data. Both
    /// avoid the first cluster, which holds the guest's program.
    pub(super) fn random_writes(&self, rng: &mut ChaCha8Rng) -> [Write; 2] {
        // Trims are twice as likely as each of the other ways to clear a range.
        let clear = [Fill::Zero, Fill::Trim, Fill::Trim, Fill::Data(0)][rng.random_range(0..4)];
        let data = Fill::Data(rng.random());
        [self.random_write(clear, rng), self.random_write(data, rng)]
    }

    fn random_write(&self, fill: Fill, rng: &mut ChaCha8Rng) -> Write {
        // The range consists of whole units, and is aligned to a unit.
        let (unit_blocks, unit_count) = match fill {
            // qcow2 ignores a discard of less than a cluster.
            Fill::Trim => (CLUSTER_BLOCKS, rng.random_range(2..6)),
            Fill::Zero | Fill::Data(0) => (1, rng.random_range(8..24)),
            Fill::Data(_) => (1, rng.random_range(1..8)),
        };
        let disk_blocks = self.0.len();
        let first_unit = rng.random_range(CLUSTER_BLOCKS / unit_blocks..disk_blocks / unit_blocks);
        let start = first_unit * unit_blocks;
        let end = disk_blocks.min(start + unit_count * unit_blocks);
        Write {
            blocks: start..end,
            fill,
        }
    }

    pub(super) fn apply(&mut self, write: &Write) {
        let word = match write.fill {
            Fill::Data(word) => word,
            Fill::Zero | Fill::Trim => 0,
        };
        self.0[write.blocks.clone()].fill(word);
    }

    /// Compares the contents. Trailing zeros are ignored, because a stopped VM's disk file is not enlarged
    /// until its next start.
    pub(super) fn check(&self, actual: &Disk, description: &str) -> Result<()> {
        let word = |disk: &Disk, block: usize| disk.0.get(block).copied().unwrap_or(0);
        let block_count = self.0.len().max(actual.0.len());
        let mut differing = (0..block_count).filter(|block| word(self, *block) != word(actual, *block));
        let Some(first) = differing.next() else {
            return Ok(());
        };
        bail!(
            "wrong bytes in {description}: {} blocks differ; offset {:#x} holds {:#010x} instead of {:#010x}",
            differing.count() + 1,
            first * BLOCK_BYTES,
            word(actual, first),
            word(self, first)
        )
    }
}

/// Reads the bytes as little-endian 32-bit words.
pub(super) fn words(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes)
}

/// Returns the word that a block repeats, or a hash of the block if it is not uniform.
fn digest(block: &[u8]) -> u32 {
    let first = words(block).next().unwrap_or(0);
    // A block that equals itself shifted by one word consists of a single repeated word.
    if block.get(4..).is_some_and(|rest| block.starts_with(rest)) {
        return first;
    }
    // A simple multiplicative hash. The guest computes the same one when it reports a disk's contents.
    let sum = words(block).fold(0_u32, |sum, word| {
        sum.rotate_left(5)
            .wrapping_mul(0x9e37_79b1)
            .wrapping_add(word ^ first)
    });
    first.wrapping_add(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_single_changed_byte() {
        let disk = Disk(vec![7, 0]);
        assert_eq!(Disk::from_bytes(&disk.to_bytes()), disk);
        for offset in [0, 3, 4, BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES - 1] {
            let mut bytes = disk.to_bytes();
            bytes[offset] ^= 1;
            assert!(disk.check(&Disk::from_bytes(&bytes), "").is_err(), "{offset}");
        }
    }
}
