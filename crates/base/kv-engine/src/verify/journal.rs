//! Checks the journals, and tells damage from the torn write of a crash.
//!
//! ```text
//!   batch:  START count sequence-number | count items | END checksum-of-the-items MAGIC
//! ```
//!
//! A killed process leaves the beginning of a batch, followed by zeros. A power cut may also leave sectors of
//! zeros between later ones. Every other flaw is damage. No checksum covers a batch's sequence number, so only
//! its order is checked.

use std::collections::BTreeMap;
use std::path::Path;

use hearth_scrub::{CheckError, Reader, numbered_entries};
use xxhash_rust::xxh3::xxh3_64;

use super::{Cursor, MAGIC};

const START_TAG: u8 = 1;
const ITEM_TAG: u8 = 2;
const END_TAG: u8 = 3;
const CLEAR_TAG: u8 = 4;
/// The length of `END`, the checksum and `MAGIC`.
const TRAILER_BYTES: usize = 1 + 8 + MAGIC.len();
const SECTOR_BYTES: usize = 512;
/// No engine counts this far, and fjall panics at twice as much.
const MAX_SEQUENCE_NUMBER: u64 = 1 << 62;

/// The sequence number of the latest batch that wrote to each existing keyspace.
///
/// Only this order is certain: after a restart, fjall may reuse the numbers of a deleted or cleared keyspace.
type LatestWrites = BTreeMap<u64, Option<u64>>;

struct Batch {
    sequence_number: u64,
    written_keyspaces: Vec<u64>,
    cleared_keyspaces: Vec<u64>,
}

enum Flaw {
    /// The data ends within the batch.
    Truncated,
    /// The byte before the cursor, or the checksum there, is wrong.
    Invalid,
}

pub(super) fn verify_all(dir: &Path, keyspaces: &[u64], reader: &Reader) -> Result<(), CheckError> {
    let mut latest_writes: LatestWrites = keyspaces.iter().map(|id| (*id, None)).collect();
    for (_, path) in numbered_entries(dir, ".jnl")? {
        let contents = reader.read_until_hole(&path)?.unwrap_or_default();
        if let Some(offset) = find_damage(&contents, reader.is_store_open(), &mut latest_writes) {
            let reason = format!("the batch at offset {offset} is invalid");
            return Err(CheckError::damaged(&path, reason));
        }
    }
    Ok(())
}

/// Returns the offset of the first damaged batch.
fn find_damage(contents: &[u8], is_open: bool, latest_writes: &mut LatestWrites) -> Option<usize> {
    let data = without_padding(contents);
    let mut cursor = Cursor { data, position: 0 };
    while cursor.position < data.len() {
        let start = cursor.position;
        let (is_damaged, end) = match parse_batch(&mut cursor) {
            Ok(batch) if is_in_order(&batch, latest_writes) => continue,
            Ok(_) => return Some(start),
            // A wrong length reaches past batches that were written completely.
            Err(Flaw::Truncated) => (ends_with_trailer(data), data.len()),
            // A single stray byte after the last batch hides nothing.
            Err(Flaw::Invalid) => {
                let mut written_bytes = data[start..].iter().filter(|byte| **byte != 0);
                (written_bytes.nth(1).is_some(), cursor.position)
            }
        };
        // Opening the engine has removed what a power cut left.
        let is_torn = !is_open && has_lost_sector(data, start, end);
        return (is_damaged && !is_torn).then_some(start);
    }
    None
}

fn without_padding(contents: &[u8]) -> &[u8] {
    const ZEROS: &[u8] = &[0; 4096];
    let mut data = contents;
    while let Some(shorter) = data.strip_suffix(ZEROS) {
        data = shorter;
    }
    let length = data
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    &data[..length]
}

fn ends_with_trailer(data: &[u8]) -> bool {
    let trailer = data.last_chunk::<TRAILER_BYTES>();
    trailer.is_some_and(|trailer| trailer[0] == END_TAG && trailer.ends_with(MAGIC))
}

/// Whether a power cut explains a flaw in the batch that was parsed from `start` to `end`: a sector in it has
/// only zeros, or the last sector has only zeros from the last parsed byte on.
fn has_lost_sector(data: &[u8], start: usize, end: usize) -> bool {
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let last_sector_end = end.next_multiple_of(SECTOR_BYTES).min(data.len());
    let whole_sectors = data.get(start.next_multiple_of(SECTOR_BYTES)..last_sector_end);
    let mut sectors = whole_sectors.unwrap_or_default().chunks(SECTOR_BYTES);
    sectors.any(is_zero) || is_zero(&data[end - 1..last_sector_end])
}

fn is_in_order(batch: &Batch, latest_writes: &mut LatestWrites) -> bool {
    let number = Some(batch.sequence_number);
    for keyspace in &batch.written_keyspaces {
        if let Some(latest) = latest_writes.get_mut(keyspace) {
            if *latest >= number {
                return false;
            }
            *latest = number;
        }
    }
    for keyspace in &batch.cleared_keyspaces {
        latest_writes.entry(*keyspace).and_modify(|latest| *latest = None);
    }
    batch.sequence_number < MAX_SEQUENCE_NUMBER
}

fn parse_batch(cursor: &mut Cursor<'_>) -> Result<Batch, Flaw> {
    expect(cursor, &[START_TAG])?;
    let item_count = cursor.u32().ok_or(Flaw::Truncated)?;
    let mut batch = Batch {
        sequence_number: cursor.u64().ok_or(Flaw::Truncated)?,
        written_keyspaces: Vec::new(),
        cleared_keyspaces: Vec::new(),
    };
    let items_start = cursor.position;
    for _ in 0..item_count {
        match cursor.u8().ok_or(Flaw::Truncated)? {
            ITEM_TAG => {
                let keyspace = skip_item(cursor).ok_or(Flaw::Truncated)?;
                if !batch.written_keyspaces.contains(&keyspace) {
                    batch.written_keyspaces.push(keyspace);
                }
            }
            CLEAR_TAG => batch.cleared_keyspaces.push(cursor.u64().ok_or(Flaw::Truncated)?),
            _ => return Err(Flaw::Invalid),
        }
    }
    let checksum = xxh3_64(&cursor.data[items_start..cursor.position]);
    expect(cursor, &[END_TAG])?;
    expect(cursor, &checksum.to_le_bytes())?;
    expect(cursor, MAGIC)?;
    Ok(batch)
}

/// Moves past an item, and returns its keyspace.
fn skip_item(cursor: &mut Cursor<'_>) -> Option<u64> {
    let _kind_and_compression = cursor.u16()?;
    let keyspace = cursor.u64()?;
    let key_bytes = usize::from(cursor.u16()?);
    let _uncompressed_bytes = cursor.u32()?;
    let value_bytes = usize::try_from(cursor.u32()?).ok()?;
    cursor.bytes(key_bytes + value_bytes)?;
    Some(keyspace)
}

fn expect(cursor: &mut Cursor<'_>, expected: &[u8]) -> Result<(), Flaw> {
    for byte in expected {
        if cursor.u8().ok_or(Flaw::Truncated)? != *byte {
            return Err(Flaw::Invalid);
        }
    }
    Ok(())
}

#[cfg(test)]
mod guard_tests {
    use super::*;
    use crate::{Engine, EngineConfig};

    const BATCHES: u8 = 3;

    /// Returns a journal that fjall has written, without its padding. Its values are long enough to be
    /// compressed.
    fn journal() -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let keyspace = engine.keyspace("a").unwrap();
        for round in 1..=BATCHES {
            let mut batch = crate::Batch::new();
            batch.put(&keyspace, vec![round], vec![round; 600]);
            batch.put(&keyspace, vec![round, round], vec![round; 5000]);
            engine.write(batch).unwrap();
            engine.persist().unwrap();
        }
        without_padding(&std::fs::read(dir.path().join("0.jnl")).unwrap()).to_vec()
    }

    fn is_damaged(contents: &[u8], is_open: bool) -> bool {
        let mut latest_writes = (0..10).map(|keyspace| (keyspace, None)).collect();
        find_damage(contents, is_open, &mut latest_writes).is_some()
    }

    fn batch_offsets(data: &[u8]) -> Vec<usize> {
        let mut cursor = Cursor { data, position: 0 };
        let next = || Some(cursor.position).filter(|_| parse_batch(&mut cursor).is_ok());
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn every_flipped_bit_outside_the_sequence_numbers_is_damage() {
        let intact = journal();
        assert!(!is_damaged(&intact, true));
        let starts = batch_offsets(&intact);
        assert_eq!(starts.len(), usize::from(BATCHES));
        let is_sequence_number = |offset| {
            starts
                .iter()
                .any(|start| (start + 5..start + 13).contains(&offset))
        };
        let mut seen_as_torn = 0;
        for offset in (0..intact.len()).filter(|offset| !is_sequence_number(*offset)) {
            for bit in 0..8 {
                let mut flipped = intact.clone();
                flipped[offset] ^= 1 << bit;
                assert!(is_damaged(&flipped, true), "bit {bit} at {offset}");
                seen_as_torn += usize::from(!is_damaged(&flipped, false));
            }
        }
        // At a start, a flaw that leads the parser to zeros at the end of a sector looks like a power cut.
        assert!(seen_as_torn <= 4, "{seen_as_torn} of {} bits", intact.len() * 8);
    }

    #[test]
    fn a_sequence_number_out_of_order_is_damage() {
        let intact = journal();
        let starts = batch_offsets(&intact);
        for (offset, bit) in [(starts[0] + 7, 0), (starts[2] + 12, 7)] {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1 << bit;
            assert!(is_damaged(&flipped, false), "{offset}");
        }
    }

    #[test]
    fn what_a_crash_leaves_is_not_damage() {
        let intact = journal();
        for length in 0..intact.len() {
            let mut torn = intact[..length].to_vec();
            torn.resize(2 * intact.len(), 0);
            assert!(!is_damaged(&torn, true), "killed after {length} bytes");
        }
        let sectors = (0..intact.len() - SECTOR_BYTES).step_by(SECTOR_BYTES);
        for start in sectors.chain(batch_offsets(&intact).into_iter().take(2)) {
            let mut torn = intact.clone();
            torn[start..(start + 1).next_multiple_of(SECTOR_BYTES)].fill(0);
            assert!(!is_damaged(&torn, false), "the sector at {start} was not written");
            assert!(is_damaged(&torn, true), "the sector at {start} was erased");
        }
    }
}
