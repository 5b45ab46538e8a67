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

use super::header::CLUSTER_BYTES;

pub(super) const ENTRY_BYTES: u64 = 8;
const L2_ENTRIES: u64 = CLUSTER_BYTES / ENTRY_BYTES;
const MAX_L2_TABLES: u64 = MAX_DISK_BYTES / CLUSTER_BYTES / L2_ENTRIES;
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

struct ClusterTables {
    file: File,
    l1: Vec<u64>,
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
        // The start of the header is read as 64-bit words. `cluster_bits` (at byte 20) and `l1_size` (at byte
        // 36) have 32 bits, and are the low half of their word.
        let header_words = 6;
        let header = read_entries(&file, 0, header_words)?;
        let cluster_bits = header[2] & 0xffff_ffff;
        let l1_size = header[4] & 0xffff_ffff;
        let l1_offset = header[5];
        if cluster_bits != u64::from(CLUSTER_BYTES.ilog2()) {
            return Err(io::Error::other("a layer's cluster size is not 64 KiB"));
        }
        let l1 = read_entries(&file, l1_offset, l1_size.min(MAX_L2_TABLES))?;
        Ok(Self { file, l1 })
    }

    /// Reads an L2 table. Returns no entries if the table is not allocated.
    fn read_l2(&self, index: usize) -> io::Result<Vec<u64>> {
        match self.l1.get(index).map_or(0, |entry| entry & OFFSET_MASK) {
            0 => Ok(Vec::new()),
            offset => read_entries(&self.file, offset, L2_ENTRIES),
        }
    }
}

pub(super) fn growth(parent: &Path, child: &Path) -> io::Result<Growth> {
    let parent = ClusterTables::open(parent)?;
    let child = ClusterTables::open(child)?;
    let mut growth = Growth::default();
    let has_data = |entry: u64| entry & OFFSET_MASK != 0 && entry & READS_AS_ZEROS == 0;

    for index in 0..parent.l1.len().max(child.l1.len()) {
        let parent_table = parent.read_l2(index)?;
        let child_table = child.read_l2(index)?;
        // An L2 table that only one layer has takes a cluster in the other.
        if parent_table.is_empty() && !child_table.is_empty() {
            growth.parent_bytes += CLUSTER_BYTES;
        }
        if child_table.is_empty() && !parent_table.is_empty() {
            growth.child_bytes += CLUSTER_BYTES;
        }
        for slot in 0..parent_table.len().max(child_table.len()) {
            let parent_entry = parent_table.get(slot).copied().unwrap_or(UNALLOCATED);
            let child_entry = child_table.get(slot).copied().unwrap_or(UNALLOCATED);
            if has_data(child_entry) && !has_data(parent_entry) {
                growth.parent_bytes += CLUSTER_BYTES;
            }
            // A cluster that the child has written or zeroed hides the parent's.
            if has_data(parent_entry) && child_entry == UNALLOCATED {
                growth.child_bytes += CLUSTER_BYTES;
            }
        }
    }
    Ok(growth)
}
