//! Computes the space that a merge needs by comparing the cluster tables of two layers (see QEMU's
//! `docs/interop/qcow2`).
//!
//! The tables are read one at a time to limit memory use. `qemu-img map` is not used because its output is
//! unbounded.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::header::CLUSTER_BYTES;
use crate::kvm::disk::MAX_VIRTUAL_BYTES;

const ENTRIES: u64 = CLUSTER_BYTES / 8;
const MAX_TABLES: u64 = MAX_VIRTUAL_BYTES / CLUSTER_BYTES / ENTRIES;
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const READS_AS_ZEROS: u64 = 1;

/// How much each layer grows if the other is merged into it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) parent_bytes: u64,
    pub(super) child_bytes: u64,
}

struct Tables {
    file: File,
    l1: Vec<u64>,
}

fn read_entries(file: &File, offset: u64, count: u64) -> io::Result<Vec<u64>> {
    let mut bytes = vec![0; usize::try_from(count * 8).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes
        .as_chunks()
        .0
        .iter()
        .map(|entry| u64::from_be_bytes(*entry))
        .collect())
}

impl Tables {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let header = read_entries(&file, 0, 6)?;
        let cluster_bits = header[2] & 0xffff_ffff;
        let l1_size = header[4] & 0xffff_ffff;
        let l1_offset = header[5];
        if cluster_bits != u64::from(CLUSTER_BYTES.ilog2()) {
            return Err(io::Error::other("a layer's cluster size is not 64 KiB"));
        }
        let l1 = read_entries(&file, l1_offset, l1_size.min(MAX_TABLES))?;
        Ok(Self { file, l1 })
    }

    /// Reads an L2 table. Returns no entries if the table is not allocated.
    fn l2(&self, index: usize) -> io::Result<Vec<u64>> {
        match self.l1.get(index).map_or(0, |entry| entry & OFFSET_MASK) {
            0 => Ok(Vec::new()),
            offset => read_entries(&self.file, offset, ENTRIES),
        }
    }
}

pub(super) fn growth(parent: &Path, child: &Path) -> io::Result<Growth> {
    let parent = Tables::open(parent)?;
    let child = Tables::open(child)?;
    let mut growth = Growth::default();
    let has_data = |entry: u64| entry & OFFSET_MASK != 0 && entry & READS_AS_ZEROS == 0;
    let mut count = |in_parent: bool, in_child: bool| {
        growth.parent_bytes += u64::from(in_parent) * CLUSTER_BYTES;
        growth.child_bytes += u64::from(in_child) * CLUSTER_BYTES;
    };
    for index in 0..parent.l1.len().max(child.l1.len()) {
        let lower = parent.l2(index)?;
        let upper = child.l2(index)?;
        // An L2 table that only one layer has takes a cluster in the other.
        count(lower.len() < upper.len(), upper.len() < lower.len());
        for at in 0..lower.len().max(upper.len()) {
            let below = lower.get(at).copied().unwrap_or(0);
            let above = upper.get(at).copied().unwrap_or(0);
            count(has_data(above) && !has_data(below), has_data(below) && above == 0);
        }
    }
    Ok(growth)
}
