//! Computes the space that a merge needs by comparing the cluster tables of two layers (see QEMU's
//! `docs/interop/qcow2`). The layers are qcow2 files: a child, and the parent that backs it.
//!
//! The tables are read one at a time to limit memory use. `qemu-img map` is not used because its output is
//! unbounded.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use plasmavmc_core::MAX_DISK_BYTES;

use super::header::{CLUSTER_BYTES, EXTENDED_L2};
use super::tuning;

pub(super) const ENTRY_BYTES: u64 = 8;
/// The layers are compared in *blocks* of [`CLUSTER_BYTES`]. A *region* is the blocks whose entries fill
/// [`CLUSTER_BYTES`]: one L2 table, or half of one with subclusters.
const REGION_BLOCKS: u64 = CLUSTER_BYTES / ENTRY_BYTES;
const MAX_REGIONS: u64 = MAX_DISK_BYTES / CLUSTER_BYTES / REGION_BLOCKS;
const SUBCLUSTER_BYTES: u64 = 4096;
/// The bits of an L1 or L2 entry that hold an offset in the file.
pub(super) const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// The flag of an L2 entry for a cluster of zeros.
pub(super) const READS_AS_ZEROS: u64 = 1;
/// The L2 entry of a cluster that is read from the backing file.
const UNALLOCATED: u64 = 0;

/// How much each layer grows if the other is merged into it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) parent_bytes: u64,
    pub(super) child_bytes: u64,
}

/// The state of a block, with one bit for each 4 KiB.
#[derive(Clone, Copy, Default)]
struct Block {
    /// The layer stores data.
    data: u16,
    /// The layer stores data or zeros, which hide the backing file.
    hiding: u16,
}

impl Block {
    fn from_entry(entry: u64) -> Self {
        let has_data = entry & OFFSET_MASK != 0 && entry & READS_AS_ZEROS == 0;
        Self {
            data: if has_data { u16::MAX } else { 0 },
            hiding: if entry == UNALLOCATED { 0 } else { u16::MAX },
        }
    }

    /// Returns the two blocks of a cluster. The low half of `bitmap` marks its subclusters with data, and the
    /// high half those with zeros.
    fn from_bitmap(bitmap: u64) -> [Self; 2] {
        [0, 16].map(|shift| {
            let data = (bitmap >> shift) as u16;
            let zeros = (bitmap >> (32 + shift)) as u16;
            Self {
                data,
                hiding: data | zeros,
            }
        })
    }
}

struct ClusterTables {
    file: File,
    l1: Vec<u64>,
    has_subclusters: bool,
}

/// Reads `count` big-endian 64-bit words.
pub(super) fn read_entries(file: &File, offset: u64, count: u64) -> io::Result<Vec<u64>> {
    let length = usize::try_from(count * ENTRY_BYTES).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset)?;
    let (words, _remainder) = bytes.as_chunks::<8>();
    Ok(words.iter().map(|word| u64::from_be_bytes(*word)).collect())
}

impl ClusterTables {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        // The start of the header is read as 64-bit words. `version` (at byte 4), `cluster_bits` (at byte 20)
        // and `l1_size` (at byte 36) have 32 bits, and are the low half of their word.
        let header_words = 10;
        let header = read_entries(&file, 0, header_words)?;
        let version = header[0] & 0xffff_ffff;
        let cluster_bits = header[2] & 0xffff_ffff;
        let l1_size = header[4] & 0xffff_ffff;
        let l1_offset = header[5];
        let incompatible_features = header[9];
        let has_subclusters = version >= 3 && incompatible_features & EXTENDED_L2 != 0;
        let cluster_bytes = if has_subclusters {
            tuning::CLUSTER_BYTES
        } else {
            CLUSTER_BYTES
        };
        if cluster_bits != u64::from(cluster_bytes.ilog2()) {
            return Err(io::Error::other("a layer has an unexpected cluster size"));
        }
        let l1 = read_entries(&file, l1_offset, l1_size.min(MAX_REGIONS))?;
        Ok(Self {
            file,
            l1,
            has_subclusters,
        })
    }

    const fn regions_per_table(&self) -> usize {
        if self.has_subclusters { 2 } else { 1 }
    }

    fn region_count(&self) -> usize {
        self.l1.len() * self.regions_per_table()
    }

    /// Returns no blocks if the region's table is not allocated.
    fn read_region(&self, region: usize) -> io::Result<Vec<Block>> {
        let l1_entry = self.l1.get(region / self.regions_per_table());
        let table_offset = l1_entry.map_or(0, |entry| entry & OFFSET_MASK);
        if table_offset == 0 {
            return Ok(Vec::new());
        }
        let offset_in_table = (region % self.regions_per_table()) as u64 * CLUSTER_BYTES;
        let words = read_entries(&self.file, table_offset + offset_in_table, REGION_BLOCKS)?;
        if !self.has_subclusters {
            return Ok(words.into_iter().map(Block::from_entry).collect());
        }
        let (entries, _remainder) = words.as_chunks::<2>();
        let bitmaps = entries.iter().map(|[_offset, bitmap]| *bitmap);
        Ok(bitmaps.flat_map(Block::from_bitmap).collect())
    }

    /// Returns the space that this layer needs to store the given parts of a block.
    fn bytes_to_store(&self, parts: u16) -> u64 {
        match parts {
            0 => 0,
            _ if self.has_subclusters => u64::from(parts.count_ones()) * SUBCLUSTER_BYTES,
            _ => CLUSTER_BYTES,
        }
    }
}

pub(super) fn growth(parent: &Path, child: &Path) -> io::Result<Growth> {
    let parent = ClusterTables::open(parent)?;
    let child = ClusterTables::open(child)?;
    let mut growth = Growth::default();

    for region in 0..parent.region_count().max(child.region_count()) {
        let parent_blocks = parent.read_region(region)?;
        let child_blocks = child.read_region(region)?;
        // An L2 table that only one layer has takes space in the other.
        if parent_blocks.is_empty() && !child_blocks.is_empty() {
            growth.parent_bytes += CLUSTER_BYTES;
        }
        if child_blocks.is_empty() && !parent_blocks.is_empty() {
            growth.child_bytes += CLUSTER_BYTES;
        }
        for index in 0..parent_blocks.len().max(child_blocks.len()) {
            let parent_block = parent_blocks.get(index).copied().unwrap_or_default();
            let child_block = child_blocks.get(index).copied().unwrap_or_default();
            growth.parent_bytes += parent.bytes_to_store(child_block.data & !parent_block.data);
            growth.child_bytes += child.bytes_to_store(parent_block.data & !child_block.hiding);
        }
    }
    Ok(growth)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const PLAIN: &str = "cluster_size=64k";
    const SUBCLUSTERS: &str = "extended_l2=on,cluster_size=128k";

    #[test]
    fn growth_counts_what_each_layer_lacks_in_its_own_units() {
        let dir = tempfile::tempdir().unwrap();
        // The writes are in the second half of the first table with subclusters. The child overwrites 4 KiB of
        // the parent's 128 KiB, zeroes 64 KiB of them, and has 4 KiB of its own.
        let script = "
            qemu-img create -q -f qcow2 -o $0 parent 2G
            qemu-io -c 'write 600M 128k' parent
            qemu-img create -q -f qcow2 -o $1 -F qcow2 -b parent child
            qemu-io -c 'write 600M 4k' -c 'write -z 614464k 64k' -c 'write 700M 4k' child";
        // The plain parent has no table for the first 512 MiB, which the child's table covers.
        for (parent_format, child_format, parent_kib, child_kib) in [
            (PLAIN, PLAIN, 64, 0),
            (PLAIN, SUBCLUSTERS, 64 + 64, 60),
            (SUBCLUSTERS, SUBCLUSTERS, 4, 60),
        ] {
            let mut shell = Command::new("sh");
            shell.args(["-ec", script, parent_format, child_format]);
            let output = shell.current_dir(dir.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let growth = growth(&dir.path().join("parent"), &dir.path().join("child")).unwrap();
            assert_eq!(
                (growth.parent_bytes >> 10, growth.child_bytes >> 10),
                (parent_kib, child_kib),
                "{parent_format} below {child_format}"
            );
        }
    }
}
