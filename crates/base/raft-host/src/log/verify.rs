//! Checks the log's files against their checksums, without opening the log and without changing it.
//!
//! ```text
//!   file:   header | batch | batch | ... | zeros, or what the file held before it was recycled
//!   batch:  length, offset of the footer | entries, checksum | footer, checksum XOR the file's number
//! ```
//!
//! raft-engine truncates the newest file at the first invalid batch, and checks entries only when it reads them.
//! As in [`super::Log::open`], the mark tells the end of the log from a damaged batch.

use std::path::{Path, PathBuf};

use hearth_scrub::{CheckError, Reader, confirm, numbered_entries};
use prost::Message as _;

use super::{KEY_META, MetaRecord, mark};

/// raft-engine's magic number and format version 2. Eight bytes that it does not use follow.
const FILE_HEADER: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5\0\0\0\0\0\0\0\x02";
const FILE_HEADER_BYTES: usize = FILE_HEADER.len() + 8;
const BATCH_HEADER_BYTES: usize = 16;
/// The highest valid value in the byte that names a batch's compression.
const LZ4: u8 = 1;
/// [`super::META_GROUP`] as a varint.
const META_GROUP_VARINT: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// What opening the log would truncate.
    Tail,
    Everything,
}

/// Checks all files of the log in `dir`. A directory without a log passes.
pub fn verify_log(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    confirm(|| verify(dir, reader, Scope::Everything))
}

/// Checks that opening the log in `dir` would not cut off durable batches.
pub fn verify_log_tail(dir: &Path) -> Result<(), CheckError> {
    confirm(|| verify(dir, &Reader::Closed, Scope::Tail))
}

fn verify(dir: &Path, reader: &Reader, scope: Scope) -> Result<(), CheckError> {
    // The mark is read first, so that the files hold all batches up to it.
    let marked_seq = mark::read(dir).map_err(|error| CheckError::from_io(dir, error))?;
    let mut highest_seq = 0;
    let mut log_end = None;
    for suffix in [".raftlog", ".rewrite"] {
        for (age, (number, path)) in live_files(dir, suffix)?.into_iter().enumerate() {
            if scope == Scope::Tail && highest_seq >= marked_seq {
                return Ok(());
            }
            let Some(contents) = reader.read(&path)? else {
                continue;
            };
            let scan = scan_file(&contents, number);
            highest_seq = highest_seq.max(scan.highest_seq);
            let is_newest = age == 0;
            let has_invalid_end = if is_newest {
                // The mark does not cover rewritten batches, but their files are never recycled.
                let is_rewrite = suffix == ".rewrite";
                is_rewrite && reader.is_store_open() && has_invalid_batch(&contents, scan.end)
            } else {
                scan.end == 0 || scan.end != contents.len()
            };
            let invalid_entries = scan.invalid_entries.filter(|_| scope == Scope::Everything);
            if let Some(offset) = invalid_entries.or(has_invalid_end.then_some(scan.end)) {
                return Err(invalid_at(&path, offset));
            }
            log_end.get_or_insert_with(|| invalid_at(&path, scan.end));
        }
    }
    if highest_seq >= marked_seq {
        return Ok(());
    }
    Err(log_end.unwrap_or_else(|| CheckError::damaged(dir, "its log files are missing")))
}

fn invalid_at(path: &Path, offset: usize) -> CheckError {
    CheckError::damaged(
        path,
        format!("the record at offset {offset} is invalid or missing"),
    )
}

/// Lists the files of one queue, newest first. raft-engine ignores those before a gap in the numbers.
fn live_files(dir: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>, CheckError> {
    let mut files = numbered_entries(dir, suffix)?;
    files.reverse();
    if let Some(gap) = files.windows(2).position(|pair| pair[0].0 != pair[1].0 + 1) {
        files.truncate(gap + 1);
    }
    Ok(files)
}

#[derive(Default)]
struct FileScan {
    /// The offset up to which raft-engine accepts the file.
    end: usize,
    /// The highest sequence number of the batches before `end`.
    highest_seq: u64,
    /// The offset of the first batch before `end` whose entries fail their checksum.
    invalid_entries: Option<usize>,
}

fn scan_file(contents: &[u8], number: u64) -> FileScan {
    let mut scan = FileScan::default();
    if !contents.starts_with(FILE_HEADER) || contents.len() < FILE_HEADER_BYTES {
        return scan;
    }
    // raft-engine signs the footers with the low half of the file's number.
    let signature = number as u32;
    scan.end = FILE_HEADER_BYTES;
    let mut next = parse_batch(&contents[scan.end..], signature);
    while let Some(batch) = next {
        next = parse_batch(&contents[scan.end + batch.length..], signature);
        if !batch.entries.is_empty() && without_checksum(batch.entries, 0).is_none() {
            if next.is_none() {
                // raft-engine takes a last batch with invalid entries for a torn write.
                break;
            }
            scan.invalid_entries.get_or_insert(scan.end);
        }
        scan.highest_seq = scan.highest_seq.max(sequence_number(batch.footer).unwrap_or(0));
        scan.end += batch.length;
    }
    scan
}

/// A batch with a valid footer.
struct ParsedBatch<'a> {
    length: usize,
    /// The entries with their checksum, or nothing.
    entries: &'a [u8],
    footer: &'a [u8],
}

/// Returns the offset of the footer and the length of the batch at the start of `data`.
fn parse_header(data: &[u8]) -> Option<(usize, usize)> {
    let (length_and_compression, rest) = data.split_first_chunk::<8>()?;
    let length = usize::try_from(u64::from_be_bytes(*length_and_compression) >> 8).ok()?;
    let footer_offset = usize::try_from(u64::from_be_bytes(*rest.first_chunk()?)).ok()?;
    let is_valid = length_and_compression[7] <= LZ4 && (BATCH_HEADER_BYTES..length).contains(&footer_offset);
    is_valid.then_some((footer_offset, length))
}

fn parse_batch(data: &[u8], signature: u32) -> Option<ParsedBatch<'_>> {
    let (footer_offset, length) = parse_header(data)?;
    Some(ParsedBatch {
        length,
        entries: data.get(BATCH_HEADER_BYTES..footer_offset)?,
        footer: without_checksum(data.get(footer_offset..length)?, signature)?,
    })
}

/// Returns `data` without its trailing checksum, if that is right.
fn without_checksum(data: &[u8], signature: u32) -> Option<&[u8]> {
    let (body, checksum) = data.split_last_chunk()?;
    let is_valid = !body.is_empty() && crc32fast::hash(body) == u32::from_le_bytes(*checksum) ^ signature;
    is_valid.then_some(body)
}

/// Whether what follows the valid batches at `end` is neither padding nor a write in progress.
fn has_invalid_batch(contents: &[u8], end: usize) -> bool {
    let is_written = |bytes: &[u8]| bytes.iter().any(|byte| *byte != 0);
    let rest = &contents[end..];
    match parse_header(rest) {
        Some((_, length)) => rest
            .get(length - size_of::<u32>()..length)
            .is_some_and(is_written),
        None => rest.get(..BATCH_HEADER_BYTES).is_some_and(is_written),
    }
}

/// Finds the [`MetaRecord`] in a footer. It is stored as the group, two bytes for the kind of item, and the
/// key and the value, each after a byte with its length.
fn sequence_number(footer: &[u8]) -> Option<u64> {
    (0..footer.len()).rev().find_map(|offset| {
        let after_group = footer[offset..].strip_prefix(META_GROUP_VARINT)?;
        let (value_bytes, rest) = after_group.get(3..)?.strip_prefix(KEY_META)?.split_first()?;
        let record = MetaRecord::decode(rest.get(..usize::from(*value_bytes))?).ok()?;
        Some(record.seq)
    })
}

#[cfg(test)]
mod guard_tests {
    use std::fs;
    use std::sync::Arc;

    use super::*;
    use crate::log::Log;
    use crate::{DefaultFileSystem, LogConfig, Membership};

    /// Writes a log of several small files, and returns them in order.
    fn write_log(dir: &Path) -> Vec<PathBuf> {
        let config = LogConfig {
            file_bytes: 400,
            purge_bytes: 1 << 20,
            prefill_bytes: 0,
        };
        let mut log = Log::open(dir, &config, Arc::new(DefaultFileSystem)).unwrap();
        let mut group = log.open_group(1, &Membership::default()).unwrap();
        for index in 1..=8 {
            let entry = raft::eraftpb::Entry {
                index,
                term: 1,
                data: vec![7; 40].into(),
                ..Default::default()
            };
            let mut batch = log.new_batch();
            group.append(&mut batch, vec![entry], None, false).unwrap();
            log.commit(batch).unwrap();
        }
        let files = numbered_entries(dir, ".raftlog").unwrap();
        files.into_iter().map(|(_, path)| path).collect()
    }

    #[test]
    fn every_damaged_byte_of_a_log_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let files = write_log(dir.path());
        assert!(files.len() > 1);
        verify_log(dir.path(), &Reader::Closed).unwrap();
        for path in files {
            let intact = fs::read(&path).unwrap();
            for offset in (0..FILE_HEADER.len()).chain(FILE_HEADER_BYTES..intact.len()) {
                let mut flipped = intact.clone();
                flipped[offset] ^= 2;
                fs::write(&path, &flipped).unwrap();
                let outcome = verify_log(dir.path(), &Reader::Closed);
                assert!(
                    matches!(outcome, Err(CheckError::Damaged { .. })),
                    "{path:?} at {offset}"
                );
            }
            fs::write(&path, intact).unwrap();
        }
    }

    #[test]
    fn only_a_batch_beyond_the_mark_may_be_torn() {
        let dir = tempfile::tempdir().unwrap();
        let newest = write_log(dir.path()).pop().unwrap();
        let intact = fs::read(&newest).unwrap();
        let torn_batch = &intact[FILE_HEADER_BYTES..][..30];
        fs::write(&newest, [&intact, torn_batch].concat()).unwrap();
        verify_log(dir.path(), &Reader::Closed).unwrap();
        verify_log_tail(dir.path()).unwrap();

        fs::write(&newest, &intact[..intact.len() - 1]).unwrap();
        verify_log_tail(dir.path()).unwrap_err();
    }
}
