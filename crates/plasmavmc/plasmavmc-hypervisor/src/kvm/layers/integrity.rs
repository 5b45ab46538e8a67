//! Finds layers that have lost their end, or that QEMU has marked as corrupt (see QEMU's `docs/interop/qcow2`).
//!
//! QEMU opens a truncated qcow2 file without complaint, and reads the missing clusters as zeroes. The reference
//! counts show with two reads whether any cluster lies beyond the end of the file. A crash can leave such
//! counts behind for clusters that were never used, so only then are all tables read to be sure.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::Chain;
use super::clusters::{ENTRY_BYTES, OFFSET_MASK, READS_AS_ZEROS, read_entries};
use super::header::{EXTENDED_L2, be32, be64};
use crate::HypervisorError;

/// The length of a version 3 header, without its optional fields.
const HEADER_BYTES: usize = 104;
/// QEMU refuses larger tables.
const MAX_TABLE_BYTES: u64 = 32 << 20;

/// The byte offsets of header fields.
const VERSION_AT: u64 = 4;
const CLUSTER_BITS_AT: u64 = 20;
const L1_ENTRIES_AT: u64 = 36;
const L1_OFFSET_AT: u64 = 40;
const REFCOUNT_TABLE_OFFSET_AT: u64 = 48;
const REFCOUNT_TABLE_CLUSTERS_AT: u64 = 56;
const INCOMPATIBLE_FEATURES_AT: u64 = 72;
const REFCOUNT_ORDER_AT: u64 = 96;

/// The incompatible feature bits. The reference counts of a dirty file may be outdated.
const DIRTY: u64 = 1 << 0;
const CORRUPT: u64 = 1 << 1;
/// The flag of an entry whose cluster has one reference.
const COPIED: u64 = 1 << 63;
/// The flag of an L2 entry for a compressed cluster.
const COMPRESSED: u64 = 1 << 62;
/// A version 2 file has reference counts of 2^4 bits.
const V2_REFCOUNT_ORDER: u64 = 4;

/// A layer whose contents cannot be trusted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayerDamage {
    #[error("`{0}` is truncated: its tables refer to data beyond its end")]
    Truncated(PathBuf),
    #[error("`{0}` has inconsistent qcow2 tables")]
    Corrupt(PathBuf),
}

impl Chain {
    /// Checks the tables of `top` and of the frozen layers below it. Works while QEMU has the files open, but a
    /// concurrent merge can cause a false result, so check again before acting on damage.
    ///
    /// # Errors
    /// Fails if a layer cannot be read.
    pub fn find_damage(&self, top: &Path) -> Result<Option<LayerDamage>, HypervisorError> {
        let frozen = self.frozen.iter().map(|name| top.with_file_name(name.as_str()));
        for path in std::iter::once(top.to_owned()).chain(frozen) {
            match check_layer(&path) {
                Ok(None) => {}
                Ok(damage) => return Ok(damage),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Ok(Some(LayerDamage::Truncated(path)));
                }
                Err(error) => return Err(HypervisorError::io("read", &path)(error)),
            }
        }
        Ok(None)
    }
}

/// Fails with `UnexpectedEof` if a table is cut off.
fn check_layer(path: &Path) -> io::Result<Option<LayerDamage>> {
    let file = File::open(path)?;
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0)?;
    let Some(layout) = Layout::parse(&header).filter(|layout| layout.features & CORRUPT == 0) else {
        return Ok(Some(LayerDamage::Corrupt(path.to_owned())));
    };
    let may_be_truncated = layout.features & DIRTY != 0 || layout.counts_clusters_beyond_end(&file)?;
    let is_truncated = may_be_truncated && refers_beyond_end(&layout, &file)?;
    Ok(is_truncated.then(|| LayerDamage::Truncated(path.to_owned())))
}

/// The device, inode, creation time and length of a file. An inode can be reused.
type FileKey = (u64, u64, Option<SystemTime>, u64);

/// What reading all tables of a file has shown.
#[derive(Clone, Copy)]
enum Verdict {
    /// This holds as long as the file keeps its length, because QEMU extends a file before it refers to the
    /// new part.
    Whole,
    /// This holds as long as the file keeps this modification time.
    Truncated(SystemTime),
}

/// Whether any table refers to data beyond the end of the file. Reading the tables takes a MiB for every 8 GiB
/// of data, and disks are checked every few seconds, so the verdict is cached.
fn refers_beyond_end(layout: &Layout, file: &File) -> io::Result<bool> {
    const MAX_VERDICTS: usize = 4096;
    static VERDICTS: Mutex<BTreeMap<FileKey, Verdict>> = Mutex::new(BTreeMap::new());
    let verdicts = || VERDICTS.lock().unwrap_or_else(PoisonError::into_inner);

    let before = file.metadata()?;
    let key = (before.dev(), before.ino(), before.created().ok(), before.len());
    let modified = before.modified()?;
    match verdicts().get(&key) {
        Some(Verdict::Whole) => return Ok(false),
        Some(Verdict::Truncated(at)) if *at == modified => return Ok(true),
        _ => {}
    }
    let last_offset = match off_runtime(|| layout.read_tables(file)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => u64::MAX,
        tables => tables?.last_data_offset,
    };
    // The length is read again, because a guest may be appending.
    let length = file.metadata()?.len();
    let is_truncated = last_offset >= length;
    if length == before.len() {
        let mut verdicts = verdicts();
        if verdicts.len() >= MAX_VERDICTS {
            verdicts.clear();
        }
        let verdict = if is_truncated {
            Verdict::Truncated(modified)
        } else {
            Verdict::Whole
        };
        verdicts.insert(key, verdict);
    }
    Ok(is_truncated)
}

/// Runs `work`, which may block for seconds. If this is a thread of the async runtime, the runtime first moves
/// its other tasks to another thread.
fn off_runtime<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Reads all tables of a layer, and returns whether each entry is well-formed and refers to a cluster of the
/// file. Works while QEMU has the file open.
///
/// # Errors
/// Fails if the layer cannot be read.
pub fn has_valid_tables(path: &Path) -> io::Result<bool> {
    let check = || {
        let file = File::open(path)?;
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0)?;
        let Some(layout) = Layout::parse(&header) else {
            return Ok(false);
        };
        let tables = layout.read_tables(&file)?;
        // The length is read last, because a guest may be appending.
        io::Result::Ok(!tables.has_malformed_entry && tables.last_data_offset < file.metadata()?.len())
    };
    match check() {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        result => result,
    }
}

/// What a layer's L1 and L2 tables hold.
#[derive(Default)]
struct TableSummary {
    /// The highest offset at which a cluster of the guest's data begins.
    last_data_offset: u64,
    /// Whether an entry has a reserved bit set, or an offset that is not that of a cluster.
    has_malformed_entry: bool,
}

/// Where a layer's tables are.
struct Layout {
    cluster_bits: u64,
    l1_offset: u64,
    l1_entries: u64,
    refcount_table_offset: u64,
    refcount_table_entries: u64,
    refcount_bits: u64,
    features: u64,
}

impl Layout {
    /// Returns `None` if a field is out of range.
    fn parse(header: &[u8]) -> Option<Self> {
        let (features, refcount_order) = match be32(header, VERSION_AT)? {
            2 => (0, V2_REFCOUNT_ORDER),
            _ => (
                be64(header, INCOMPATIBLE_FEATURES_AT)?,
                be32(header, REFCOUNT_ORDER_AT)?,
            ),
        };
        let cluster_bits = be32(header, CLUSTER_BITS_AT)?;
        if !(9..=21).contains(&cluster_bits) || refcount_order > 6 {
            return None;
        }
        let layout = Self {
            cluster_bits,
            l1_offset: be64(header, L1_OFFSET_AT)?,
            l1_entries: be32(header, L1_ENTRIES_AT)?,
            refcount_table_offset: be64(header, REFCOUNT_TABLE_OFFSET_AT)?,
            refcount_table_entries: (be32(header, REFCOUNT_TABLE_CLUSTERS_AT)? << cluster_bits) / ENTRY_BYTES,
            refcount_bits: 1 << refcount_order,
            features,
        };
        let largest_table_bytes = layout.l1_entries.max(layout.refcount_table_entries) * ENTRY_BYTES;
        let has_valid_offsets = (layout.l1_offset | layout.refcount_table_offset) & !OFFSET_MASK == 0;
        (largest_table_bytes <= MAX_TABLE_BYTES && has_valid_offsets).then_some(layout)
    }

    const fn cluster_bytes(&self) -> u64 {
        1 << self.cluster_bits
    }

    /// Whether a cluster that begins at or after the end of the file may have a reference count.
    fn counts_clusters_beyond_end(&self, file: &File) -> io::Result<bool> {
        let first_absent_cluster = file.metadata()?.len().div_ceil(self.cluster_bytes());
        let counts_per_block = self.cluster_bytes() * 8 / self.refcount_bits;
        let first_block = (first_absent_cluster / counts_per_block).min(self.refcount_table_entries);
        let blocks = read_entries(
            file,
            self.refcount_table_offset + first_block * ENTRY_BYTES,
            self.refcount_table_entries - first_block,
        )?;
        let Some((block, later_blocks)) = blocks.split_first() else {
            return Ok(false);
        };
        if later_blocks.iter().any(|block| *block != 0) {
            return Ok(true);
        }
        if *block == 0 {
            return Ok(false);
        }
        let skipped_bytes = first_absent_cluster % counts_per_block * self.refcount_bits / 8;
        let mut counts =
            vec![0; usize::try_from(self.cluster_bytes() - skipped_bytes).map_err(io::Error::other)?];
        file.read_exact_at(&mut counts, (block & OFFSET_MASK) + skipped_bytes)?;
        Ok(counts.iter().any(|byte| *byte != 0))
    }

    fn read_tables(&self, file: &File) -> io::Result<TableSummary> {
        let has_subclusters = self.features & EXTENDED_L2 != 0;
        // An extended entry has a second word, the bitmap of its subclusters.
        let words_per_entry = if has_subclusters { 2 } else { 1 };
        // The entry of a compressed cluster has its length above its offset.
        let compressed_offset_mask = (1 << (62 - (self.cluster_bits - 8))) - 1;
        let data_offset = |entry: &[u64]| match *entry {
            [word, ..] if word & COMPRESSED != 0 => word & compressed_offset_mask,
            [word] if word & READS_AS_ZEROS == 0 => word & OFFSET_MASK,
            [word, bitmap] if bitmap & u64::from(u32::MAX) != 0 => word & OFFSET_MASK,
            _ => 0,
        };
        let valid_bits = COPIED | (OFFSET_MASK & !(self.cluster_bytes() - 1));
        let is_malformed = |word: u64| word & COMPRESSED == 0 && word & !(valid_bits | READS_AS_ZEROS) != 0;
        let mut summary = TableSummary::default();
        for l1_entry in read_entries(file, self.l1_offset, self.l1_entries)? {
            summary.has_malformed_entry |= l1_entry & !valid_bits != 0;
            let table_offset = l1_entry & OFFSET_MASK;
            if table_offset == 0 {
                continue;
            }
            let table = read_entries(file, table_offset, self.cluster_bytes() / ENTRY_BYTES)?;
            for entry in table.chunks(words_per_entry) {
                summary.has_malformed_entry |= is_malformed(entry[0]);
                summary.last_data_offset = summary.last_data_offset.max(data_offset(entry));
            }
        }
        Ok(summary)
    }
}

#[cfg(test)]
mod guard_tests {
    use std::process::Command;

    use super::*;

    const CLUSTER_BYTES: u64 = 64 << 10;

    fn run(program: &str, arguments: &[&str], path: &Path) {
        let output = Command::new(program).args(arguments).arg(path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Creates a disk of 2 GiB, and has `qemu-io` run `commands` on it.
    fn create_disk(directory: &Path, options: &str, commands: &[&str]) -> PathBuf {
        let path = directory.join("disk.qcow2");
        let options = format!("size=2G,{options}");
        run("qemu-img", &["create", "-f", "qcow2", "-o", &options], &path);
        let arguments: Vec<&str> = commands.iter().flat_map(|command| ["-c", command]).collect();
        run("qemu-io", &arguments, &path);
        path
    }

    fn damage(top: &Path) -> Option<LayerDamage> {
        Chain::read(top).unwrap().find_damage(top).unwrap()
    }

    fn open(path: &Path) -> File {
        File::options().read(true).write(true).open(path).unwrap()
    }

    #[test]
    fn a_layer_is_truncated_wherever_it_is_cut() {
        let directory = tempfile::tempdir().unwrap();
        let plain = ["write -P 1 0 256k", "write -P 2 1G 256k"];
        let compressed = ["write -P 1 1G 256k", "write -c -P 2 0 64k"];
        for (options, commands) in [
            ("compat=1.1", plain),
            ("compat=1.1", compressed),
            ("compat=0.10", plain),
            ("extended_l2=on", plain),
            ("refcount_bits=1", plain),
            ("cluster_size=4k", plain),
        ] {
            let path = create_disk(directory.path(), options, &commands);
            assert_eq!(damage(&path), None, "{options}");
            assert!(has_valid_tables(&path).unwrap(), "{options}");
            let file = open(&path);
            let clusters = file.metadata().unwrap().len().div_ceil(CLUSTER_BYTES);
            for kept_clusters in (1..clusters).rev() {
                file.set_len(kept_clusters * CLUSTER_BYTES).unwrap();
                let expected = Some(LayerDamage::Truncated(path.clone()));
                assert_eq!(
                    damage(&path),
                    expected,
                    "{options}, {kept_clusters} of {clusters}"
                );
            }
        }
    }

    #[test]
    fn a_reserved_or_unaligned_bit_makes_a_table_invalid() {
        let directory = tempfile::tempdir().unwrap();
        let path = create_disk(directory.path(), "compat=1.1", &["write -P 1 0 128k"]);
        let file = open(&path);
        let word_at = |offset| read_entries(&file, offset, 1).unwrap()[0];
        let l1_offset = word_at(L1_OFFSET_AT);
        let l2_offset = word_at(l1_offset) & OFFSET_MASK;
        for offset in [l1_offset, l2_offset] {
            let entry = word_at(offset);
            for bit in [1, 9, 40, 56] {
                file.write_all_at(&(entry ^ (1 << bit)).to_be_bytes(), offset)
                    .unwrap();
                assert!(!has_valid_tables(&path).unwrap(), "bit {bit} at {offset}");
            }
            file.write_all_at(&entry.to_be_bytes(), offset).unwrap();
        }
        assert!(has_valid_tables(&path).unwrap());
    }

    #[test]
    fn losing_only_unused_clusters_is_no_damage() {
        let directory = tempfile::tempdir().unwrap();
        // The last cluster keeps its reference count, as it would if a crash had prevented its use.
        let path = create_disk(
            directory.path(),
            "compat=1.1",
            &["write -P 1 0 128k", "write -z 64k 64k"],
        );
        let file = open(&path);
        file.set_len(file.metadata().unwrap().len() - CLUSTER_BYTES)
            .unwrap();
        assert_eq!(damage(&path), None);
    }

    #[test]
    fn a_frozen_layer_that_qemu_has_marked_as_corrupt_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let top = create_disk(directory.path(), "compat=1.1", &["write -P 1 0 64k"]);
        let frozen = directory.path().join("layer-0a.qcow2");
        std::fs::copy(&top, &frozen).unwrap();
        run(
            "qemu-img",
            &["create", "-f", "qcow2", "-F", "qcow2", "-b", "layer-0a.qcow2"],
            &top,
        );
        assert_eq!(damage(&top), None);
        open(&frozen)
            .write_all_at(&CORRUPT.to_be_bytes(), INCOMPATIBLE_FEATURES_AT)
            .unwrap();
        assert_eq!(damage(&top), Some(LayerDamage::Corrupt(frozen)));
    }
}
