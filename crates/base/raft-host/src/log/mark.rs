//! The `MARK` file, which holds the sequence number of the last batch known to be durable.
//!
//! It is written after every fsync of the log but is not synced itself. After a power failure it may lag
//! behind the log, but it is never ahead. Writes alternate between two checksummed slots, so a torn write
//! falls back to the previous number.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use raft_engine::env::{FileSystem, Permission};

/// Offset between the two slots. They are in different sectors, so that one torn sector cannot destroy both.
const SLOT_STRIDE_BYTES: u64 = 4096;
/// A slot holds the number (8 bytes) and its CRC32 (4 bytes), both little-endian.
const SLOT_BYTES: usize = 12;
const FILE: &str = "MARK";

pub(super) struct Mark<F: FileSystem> {
    writer: F::Writer,
    next_slot: u64,
}

impl<F: FileSystem> Mark<F> {
    /// Opens or creates the file. Also returns the highest intact number in it, or 0 if there is none.
    pub(super) fn open(dir: &Path, file_system: &Arc<F>) -> io::Result<(Mark<F>, u64)> {
        let path = dir.join(FILE);
        let handle = match file_system.open(&path, Permission::ReadWrite) {
            Err(e) if e.kind() == ErrorKind::NotFound => file_system.create(&path)?,
            other => other?,
        };
        let handle = Arc::new(handle);
        let highest = read_highest(&mut file_system.new_reader(handle.clone())?)?;
        let mark = Mark {
            writer: file_system.new_writer(handle)?,
            // Writes alternate between the slots. Unless the mark has skipped numbers, `highest` is in slot
            // `highest % 2`, so start with the other slot.
            next_slot: (highest + 1) % 2,
        };
        Ok((mark, highest))
    }

    pub(super) fn write(&mut self, number: u64) -> io::Result<()> {
        let mut slot = [0u8; SLOT_BYTES];
        let (value, crc) = slot.split_at_mut(8);
        value.copy_from_slice(&number.to_le_bytes());
        crc.copy_from_slice(&crc32fast::hash(&number.to_le_bytes()).to_le_bytes());
        self.writer
            .seek(SeekFrom::Start(self.next_slot * SLOT_STRIDE_BYTES))?;
        self.writer.write_all(&slot)?;
        self.next_slot = (self.next_slot + 1) % 2;
        Ok(())
    }
}

/// Returns the highest intact number in the mark of the log in `dir`, or 0 if there is none.
pub(super) fn read(dir: &Path) -> io::Result<u64> {
    match std::fs::File::open(dir.join(FILE)) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(0),
        opened => read_highest(&mut opened?),
    }
}

fn read_highest(reader: &mut (impl Read + Seek)) -> io::Result<u64> {
    let first = read_slot(reader, 0)?;
    let second = read_slot(reader, SLOT_STRIDE_BYTES)?;
    Ok(first.max(second).unwrap_or(0))
}

/// Returns `None` if the slot was never written or is torn.
fn read_slot(reader: &mut (impl Read + Seek), offset: u64) -> io::Result<Option<u64>> {
    let mut slot = [0u8; SLOT_BYTES];
    reader.seek(SeekFrom::Start(offset))?;
    match reader.read_exact(&mut slot) {
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let (value, crc) = slot.split_at(8);
    let (Ok(value), Ok(crc)) = (<[u8; 8]>::try_from(value), <[u8; 4]>::try_from(crc)) else {
        return Ok(None);
    };
    let is_intact = crc32fast::hash(&value) == u32::from_le_bytes(crc);
    Ok(is_intact.then_some(u64::from_le_bytes(value)))
}
