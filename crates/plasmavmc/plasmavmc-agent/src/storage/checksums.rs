//! The checksums of a replica's disk: a CRC-32 for each block of 64 KiB, as it was received.
//!
//! ```text
//!   checksums        4 bytes for each block. A block of zeroes has the checksum 0, so the file is sparse
//!   next.checksums   the journal of a run: ranges of blocks with their new checksums
//! ```
//!
//! The journal is synced before the run is committed, and applied afterwards. Applying it can be repeated after a
//! crash.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_disk::durable;
use plasmavmc_hypervisor::HypervisorError;
use plasmavmc_hypervisor::export::{CHUNK_BYTES, DiskReader, Extent};
use tokio::time::Instant;

pub(super) const CHECKSUMS_FILE: &str = "checksums";
pub(super) const JOURNAL_FILE: &str = "next.checksums";
pub(crate) const BLOCK_BYTES: u64 = 64 << 10;
const CHECKSUM_BYTES: u64 = 4;
/// A *slice* is the part of a disk that a scrub compares without a pause. It ends at the first of these limits.
const SLICE_BLOCKS: u64 = (4 << 30) / BLOCK_BYTES;
const SLICE_DATA_BYTES: u64 = 64 << 20;
const SLICE_DURATION: Duration = Duration::from_secs(1);
/// Set in a journal entry's number of blocks if they are zeroes. No checksums follow then.
const ZERO_RANGE: u64 = 1 << 63;

type Checksum = [u8; CHECKSUM_BYTES as usize];
const ZERO_CHECKSUM: Checksum = [0; CHECKSUM_BYTES as usize];

/// A short block is padded with zeroes, so that its checksum stays the same when the disk grows.
fn checksum(block: &[u8]) -> Checksum {
    static ZERO_BLOCK: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; BLOCK_BYTES as usize]);
    static ZERO_CRC: LazyLock<u32> = LazyLock::new(|| crc32fast::hash(&ZERO_BLOCK));
    let mut crc = crc32fast::Hasher::new();
    crc.update(block);
    crc.update(&ZERO_BLOCK[block.len()..]);
    (crc.finalize() ^ *ZERO_CRC).to_be_bytes()
}

/// The journal of a run. A later entry for a block overrides an earlier one.
pub(super) struct Journal(Mutex<BufWriter<File>>);

impl Journal {
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(directory.join(JOURNAL_FILE))?;
        Ok(Self(Mutex::new(BufWriter::new(file))))
    }

    fn lock(&self) -> MutexGuard<'_, BufWriter<File>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add_data(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let blocks = data.chunks(BLOCK_BYTES as usize);
        let mut file = self.lock();
        file.write_all(&(offset / BLOCK_BYTES).to_be_bytes())?;
        file.write_all(&(blocks.len() as u64).to_be_bytes())?;
        blocks
            .into_iter()
            .try_for_each(|block| file.write_all(&checksum(block)))
    }

    pub(super) fn add_zeroes(&self, offset: u64, length: u64) -> io::Result<()> {
        let mut file = self.lock();
        file.write_all(&(offset / BLOCK_BYTES).to_be_bytes())?;
        file.write_all(&(length.div_ceil(BLOCK_BYTES) | ZERO_RANGE).to_be_bytes())
    }

    pub(super) fn finish(self, directory: &Path) -> io::Result<()> {
        let mut file = self.lock();
        file.flush()?;
        durable::sync_new_file(file.get_ref(), &directory.join(JOURNAL_FILE))
    }
}

fn read_word(journal: &mut impl Read) -> io::Result<u64> {
    let mut word = [0; 8];
    journal.read_exact(&mut word)?;
    Ok(u64::from_be_bytes(word))
}

/// Applies and removes the journal of a committed run, if there is one. With `replace`, the journal describes the
/// whole disk.
pub(super) fn apply_journal(directory: &Path, replace: bool) -> io::Result<()> {
    let journal_path = directory.join(JOURNAL_FILE);
    let mut journal = match File::open(&journal_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => BufReader::new(opened?),
    };
    let path = directory.join(CHECKSUMS_FILE);
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(replace)
        .mode(0o600)
        .open(&path)?;
    while !journal.fill_buf()?.is_empty() {
        let first_block = read_word(&mut journal)?;
        let count = read_word(&mut journal)?;
        if count & ZERO_RANGE != 0 {
            clear(
                &file,
                first_block..first_block.saturating_add(count & !ZERO_RANGE),
            )?;
        } else if count <= u64::from(CHUNK_BYTES) / BLOCK_BYTES {
            let mut checksums = vec![0; (count * CHECKSUM_BYTES) as usize];
            journal.read_exact(&mut checksums)?;
            file.write_all_at(&checksums, first_block.saturating_mul(CHECKSUM_BYTES))?;
        } else {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }
    durable::sync_new_file(&file, &path)?;
    durable::remove_file(&journal_path)
}

/// Sets the checksums of `blocks` to 0, without filling the file's holes.
fn clear(file: &File, blocks: Range<u64>) -> io::Result<()> {
    let end = blocks.end.min(file.metadata()?.len() / CHECKSUM_BYTES);
    for first_block in (blocks.start..end).step_by(SLICE_BLOCKS as usize) {
        let mut checksums = read_range(file, first_block, SLICE_BLOCKS.min(end - first_block))?;
        if checksums.iter().any(|byte| *byte != 0) {
            checksums.fill(0);
            file.write_all_at(&checksums, first_block * CHECKSUM_BYTES)?;
        }
    }
    Ok(())
}

/// The blocks beyond the end of the file are zeroes.
fn read_range(file: &File, first_block: u64, count: u64) -> io::Result<Vec<u8>> {
    let start = first_block * CHECKSUM_BYTES;
    let mut checksums = vec![0; (count * CHECKSUM_BYTES) as usize];
    let stored_bytes = file.metadata()?.len().saturating_sub(start);
    let length = stored_bytes.min(count * CHECKSUM_BYTES) as usize;
    file.read_exact_at(&mut checksums[..length], start)?;
    Ok(checksums)
}

/// The checksums for one slice of a disk.
pub(crate) struct Slice {
    /// A multiple of [`CHUNK_BYTES`].
    pub(crate) offset: u64,
    pub(crate) checksums: Vec<u8>,
}

/// What the comparison of a slice has shown.
pub(crate) struct SliceComparison {
    /// The offsets of the blocks that do not match their checksums, in order.
    pub(crate) mismatches: Vec<u64>,
    /// Where the next slice begins. `None` at the end of the disk.
    pub(crate) next_offset: Option<u64>,
}

impl Slice {
    /// Reads the checksums from the chunk that contains `offset` on.
    pub(super) fn read(directory: &Path, offset: u64) -> io::Result<Self> {
        let offset = offset - offset % u64::from(CHUNK_BYTES);
        let file = File::open(directory.join(CHECKSUMS_FILE))?;
        let checksums = read_range(&file, offset / BLOCK_BYTES, SLICE_BLOCKS)?;
        Ok(Self { offset, checksums })
    }

    /// Compares the slice with a reader that is not incremental.
    pub(crate) async fn compare(&self, reader: &mut DiskReader) -> Result<SliceComparison, HypervisorError> {
        let started = Instant::now();
        let (expected, _remainder) = self.checksums.as_chunks();
        let mut expected = expected.iter();
        let mut mismatches = Vec::new();
        let mut offset = self.offset;
        let mut data_bytes = 0;
        reader.seek(offset);
        while let Some((_, extent)) = reader.next().await? {
            let actual = match extent {
                Extent::Data(data) => {
                    data_bytes += data.len() as u64;
                    data.chunks(BLOCK_BYTES as usize).map(checksum).collect()
                }
                Extent::Zero(length) | Extent::Unchanged(length) => {
                    vec![ZERO_CHECKSUM; length.div_ceil(BLOCK_BYTES).min(SLICE_BLOCKS) as usize]
                }
            };
            for (actual, expected) in actual.iter().zip(&mut expected) {
                if actual != expected {
                    mismatches.push(offset);
                }
                offset += BLOCK_BYTES;
            }
            if expected.len() == 0 || data_bytes >= SLICE_DATA_BYTES || started.elapsed() >= SLICE_DURATION {
                break;
            }
        }
        Ok(SliceComparison {
            mismatches,
            next_offset: (offset < reader.size_bytes()).then_some(offset),
        })
    }
}
