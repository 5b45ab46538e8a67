//! Writes a qcow2 file (version 3) from front to back, leaving out clusters of zeros.
//!
//! ```text
//! header | data clusters, each L2 table after its data | L1 table | refcount blocks | refcount table
//! ```
//!
//! The header is written last, so an unfinished file is not a qcow2 file. The format is specified in QEMU's
//! `docs/interop/qcow2.txt`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use hearth_disk::durable;

use crate::bytes::{SECTOR, is_zero};
use crate::direct_io;

const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
/// Number of 8-byte table entries in one cluster.
const ENTRIES_PER_CLUSTER: u64 = CLUSTER_BYTES / 8;
/// Number of 16-bit refcounts in one cluster.
const REFCOUNTS_PER_CLUSTER: u64 = CLUSTER_BYTES / 2;
/// Marks a cluster whose refcount is exactly one.
const COPIED: u64 = 1 << 63;
/// Marks a cluster that reads as zeros, whatever the backing file has.
const ZERO: u64 = 1;
const HEADER_BYTES: u64 = 104;
/// The header extension that declares the backing file's format: its type, its length, and `qcow2`.
const BACKING_FORMAT_EXTENSION: &[u8] = b"\xe2\x79\x2a\xca\0\0\0\x05qcow2";
/// A refcount has 2^4 = 16 bits.
const REFCOUNT_ORDER: u64 = 4;
/// Offset of the backing file's name, after the header and its extensions.
const BACKING_NAME_OFFSET: u64 = 128;
/// Maximum disk size. It bounds the L1 table, which is kept in memory.
const MAX_SIZE_BYTES: u64 = 64 << 40;

/// A qcow2 file that is being written.
#[derive(Debug)]
pub struct Qcow2Writer {
    file: File,
    size_bytes: u64,
    /// The length of the file, which is where the next cluster is appended.
    file_end: u64,
    /// The lowest offset in the guest's disk that may still be written.
    next_disk_offset: u64,
    /// The entries for all L2 tables before the current one.
    l1: Vec<u64>,
    /// The entries of the current L2 table, up to the last cluster that was written.
    l2: Vec<u64>,
    /// The backing file's name, or empty if there is none.
    backing: String,
}

/// The location of the refcount table in the file.
struct RefcountTable {
    offset: u64,
    clusters: u64,
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

fn big_endian(entries: &[u64]) -> Vec<u8> {
    entries.iter().flat_map(|entry| entry.to_be_bytes()).collect()
}

/// Joins two adjacent 32-bit header fields into one big-endian word.
fn two_fields(first: u64, second: u64) -> u64 {
    (first << 32) | second
}

impl Qcow2Writer {
    /// Starts writing a disk of `size_bytes`, rounded up to whole sectors, to an empty file.
    ///
    /// # Errors
    /// Fails if the size is zero or above 64 TiB.
    pub fn new(file: File, size_bytes: u64) -> io::Result<Self> {
        if !(1..=MAX_SIZE_BYTES).contains(&size_bytes) {
            return Err(invalid(format!("invalid disk size of {size_bytes} bytes")));
        }
        Ok(Self {
            file,
            size_bytes: size_bytes.next_multiple_of(SECTOR),
            // The first cluster is reserved for the header.
            file_end: CLUSTER_BYTES,
            next_disk_offset: 0,
            l1: Vec::new(),
            l2: Vec::new(),
            backing: String::new(),
        })
    }

    /// Sets a qcow2 backing file, from which all unwritten ranges are read. The name must not exceed 1023
    /// bytes.
    #[must_use]
    pub fn backed_by(self, backing: String) -> Self {
        Self { backing, ..self }
    }

    /// The length of the file so far.
    #[must_use]
    pub const fn file_bytes(&self) -> u64 {
        self.file_end
    }

    /// Writes `data` at `offset`, which must be a multiple of 64 KiB and come after everything written
    /// before.
    ///
    /// # Errors
    /// Fails if the range is misaligned, out of order or outside the disk, or if the file cannot be written.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.advance(offset, data.len() as u64)?;
        let mut index = offset / CLUSTER_BYTES;
        let mut remaining = data;
        while !remaining.is_empty() {
            // A run of clusters with data takes one write. It ends with its L2 table at the latest.
            let entries_left = (ENTRIES_PER_CLUSTER - index % ENTRIES_PER_CLUSTER) as usize;
            let clusters = remaining.chunks(CLUSTER_BYTES as usize).take(entries_left);
            let run_clusters = clusters.take_while(|cluster| !is_zero(cluster)).count();
            let step_clusters = run_clusters.max(1);
            let (step, rest) =
                remaining.split_at(remaining.len().min(step_clusters * CLUSTER_BYTES as usize));
            if run_clusters == 0 {
                self.write_zero_cluster(index)?;
            } else {
                self.write_clusters(index, step)?;
            }
            index += step_clusters as u64;
            remaining = rest;
        }
        Ok(())
    }

    /// Writes `length` zeros.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::write`].
    pub fn write_zeros(&mut self, offset: u64, length: u64) -> io::Result<()> {
        self.advance(offset, length)?;
        let first_index = offset / CLUSTER_BYTES;
        let end_index = self.next_disk_offset.div_ceil(CLUSTER_BYTES);
        for index in first_index..end_index {
            self.write_zero_cluster(index)?;
        }
        Ok(())
    }

    /// Checks that the range may be written next, and moves `next_disk_offset` to its end.
    fn advance(&mut self, offset: u64, length: u64) -> io::Result<()> {
        let end = offset.saturating_add(length);
        if !offset.is_multiple_of(CLUSTER_BYTES) || offset < self.next_disk_offset || end > self.size_bytes {
            return Err(invalid(format!(
                "bytes {offset} to {end} are misaligned, out of order or outside the disk of {} bytes",
                self.size_bytes
            )));
        }
        self.next_disk_offset = end;
        Ok(())
    }

    /// Stores and maps the guest clusters from `first_index` on. They must belong to one L2 table.
    fn write_clusters(&mut self, first_index: u64, data: &[u8]) -> io::Result<()> {
        self.close_tables_before(first_index / ENTRIES_PER_CLUSTER)?;
        let first_offset = self.append(data)?;
        for number in 0..(data.len() as u64).div_ceil(CLUSTER_BYTES) {
            let file_offset = first_offset + number * CLUSTER_BYTES;
            self.map_cluster(first_index + number, file_offset | COPIED);
        }
        Ok(())
    }

    fn write_zero_cluster(&mut self, index: u64) -> io::Result<()> {
        // Without a backing file, an unmapped cluster already reads as zeros.
        if !self.backing.is_empty() {
            self.close_tables_before(index / ENTRIES_PER_CLUSTER)?;
            self.map_cluster(index, ZERO);
        }
        Ok(())
    }

    /// Sets a guest cluster's entry in the current L2 table.
    fn map_cluster(&mut self, index: u64, entry: u64) {
        // Skipped clusters get the entry 0, which leaves them unmapped.
        let index_in_table = (index % ENTRIES_PER_CLUSTER) as usize;
        self.l2.resize(index_in_table, 0);
        self.l2.push(entry);
    }

    /// Writes the tables and the header, and syncs the file.
    pub fn finish(mut self) -> io::Result<()> {
        let l1_entries = self.size_bytes.div_ceil(CLUSTER_BYTES * ENTRIES_PER_CLUSTER);
        self.close_tables_before(l1_entries)?;
        let l1_offset = self.append(&big_endian(&self.l1))?;
        let refcount_table = self.append_refcounts()?;

        let backing_len = self.backing.len() as u64;
        if backing_len > 0 {
            self.file.write_all_at(BACKING_FORMAT_EXTENSION, HEADER_BYTES)?;
            self.file
                .write_all_at(self.backing.as_bytes(), BACKING_NAME_OFFSET)?;
        }
        // The header is written as 64-bit words, so adjacent 32-bit fields share a word.
        let backing_file_offset = if backing_len > 0 { BACKING_NAME_OFFSET } else { 0 };
        let header = [
            u64::from_be_bytes(*b"QFI\xfb\0\0\0\x03"), // magic, version
            backing_file_offset,
            two_fields(backing_len, u64::from(CLUSTER_BITS)), // backing_file_size, cluster_bits
            self.size_bytes,
            two_fields(0, l1_entries), // crypt_method, l1_size
            l1_offset,
            refcount_table.offset,
            two_fields(refcount_table.clusters, 0), // refcount_table_clusters, nb_snapshots
            0,                                      // snapshots_offset
            0,                                      // incompatible_features
            0,                                      // compatible_features
            0,                                      // autoclear_features
            two_fields(REFCOUNT_ORDER, HEADER_BYTES), // refcount_order, header_length
        ];
        self.file.set_len(self.file_end)?;
        self.file.write_all_at(&big_endian(&header), 0)?;
        durable::sync_file(&self.file)
    }

    /// Appends the refcount blocks and their table. Nothing may be appended afterwards.
    fn append_refcounts(&mut self) -> io::Result<RefcountTable> {
        // Every cluster of the file, including those that are appended here, has the refcount 1.
        let written_clusters = self.file_end / CLUSTER_BYTES;
        let (blocks, table_clusters) = refcount_clusters(written_clusters);
        let total_clusters = written_clusters + blocks + table_clusters;
        let mut table = Vec::new();
        for block in 0..blocks {
            let uncounted_clusters = total_clusters - block * REFCOUNTS_PER_CLUSTER;
            let count = uncounted_clusters.min(REFCOUNTS_PER_CLUSTER);
            let refcounts = 1_u16.to_be_bytes().repeat(count as usize);
            table.push(self.append(&refcounts)?);
        }
        Ok(RefcountTable {
            offset: self.append(&big_endian(&table))?,
            clusters: table_clusters,
        })
    }

    /// Completes the L2 tables with an index below `table`, and enters them in the L1 table.
    fn close_tables_before(&mut self, table: u64) -> io::Result<()> {
        while (self.l1.len() as u64) < table {
            let l2 = std::mem::take(&mut self.l2);
            // A table without entries is not written, and stays unmapped.
            let entry = if l2.is_empty() {
                0
            } else {
                self.append(&big_endian(&l2))? | COPIED
            };
            self.l1.push(entry);
        }
        Ok(())
    }

    /// Appends whole clusters and returns their offset. The rest of the last one stays a hole.
    fn append(&mut self, bytes: &[u8]) -> io::Result<u64> {
        let offset = self.file_end;
        direct_io::write_at(&self.file, bytes, offset)?;
        self.file_end += (bytes.len() as u64).next_multiple_of(CLUSTER_BYTES);
        #[cfg(target_os = "linux")]
        write_behind(&self.file, offset, self.file_end);
        Ok(offset)
    }
}

/// Starts writing new data to the disk, and drops older data from the page cache. The disk then works during
/// the transfer, and not only in the final sync.
#[cfg(target_os = "linux")]
fn write_behind(file: &File, old_end: u64, end: u64) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    const STEP_BYTES: u64 = 8 << 20;
    let has_crossed_step = old_end / STEP_BYTES != end / STEP_BYTES;
    if has_crossed_step {
        // `DONTNEED` starts the writeback of dirty pages, but drops only clean ones. So the range also covers
        // earlier steps, which may be clean by now.
        let start = end.saturating_sub(8 * STEP_BYTES).cast_signed();
        let to_end_of_file = 0;
        // This call is only advisory. The final sync reports write errors.
        let _ = posix_fadvise(
            file,
            start,
            to_end_of_file,
            PosixFadviseAdvice::POSIX_FADV_DONTNEED,
        );
    }
}

/// Returns the number of refcount blocks and of refcount table clusters that are needed to cover `used`
/// clusters and themselves.
fn refcount_clusters(used: u64) -> (u64, u64) {
    let mut blocks = 1_u64;
    loop {
        let table = blocks.div_ceil(ENTRIES_PER_CLUSTER);
        let needed = (used + blocks + table).div_ceil(REFCOUNTS_PER_CLUSTER);
        if needed <= blocks {
            return (blocks, table);
        }
        blocks = needed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refcount_blocks_count_themselves() {
        assert_eq!(refcount_clusters(2), (1, 1));
        assert_eq!(refcount_clusters(REFCOUNTS_PER_CLUSTER - 2), (1, 1));
        assert_eq!(refcount_clusters(REFCOUNTS_PER_CLUSTER - 1), (2, 1));
        assert_eq!(
            refcount_clusters(REFCOUNTS_PER_CLUSTER * ENTRIES_PER_CLUSTER),
            (ENTRIES_PER_CLUSTER + 1, 2)
        );
    }

    #[test]
    fn misplaced_writes_are_refused() {
        let mut writer = Qcow2Writer::new(tempfile::tempfile().unwrap(), 4 * CLUSTER_BYTES).unwrap();
        writer.write(CLUSTER_BYTES, b"x").unwrap();
        for offset in [0, CLUSTER_BYTES, CLUSTER_BYTES + 1, 4 * CLUSTER_BYTES, u64::MAX] {
            assert!(writer.write(offset, b"x").is_err(), "{offset}");
        }
        writer.write(2 * CLUSTER_BYTES, b"x").unwrap();
    }
}
