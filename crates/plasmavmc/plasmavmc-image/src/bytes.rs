//! Helpers for reading the fields of on-disk structures.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

pub(crate) const SECTOR: u64 = 512;

/// Reads up to `length` bytes at `offset`. Returns fewer if the file ends earlier.
pub(crate) fn read_at(mut file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if offset < file.metadata()?.len() {
        file.seek(SeekFrom::Start(offset))?;
        file.take(length).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

pub(crate) fn has_magic(bytes: &[u8], offset: usize, magic: &[u8]) -> bool {
    bytes.get(offset..).is_some_and(|rest| rest.starts_with(magic))
}

pub(crate) fn array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

pub(crate) fn le32(bytes: &[u8], offset: usize) -> Option<u64> {
    array(bytes, offset).map(u32::from_le_bytes).map(u64::from)
}

pub(crate) fn le64(bytes: &[u8], offset: usize) -> Option<u64> {
    array(bytes, offset).map(u64::from_le_bytes)
}

pub(crate) fn be32(bytes: &[u8], offset: usize) -> Option<u64> {
    array(bytes, offset).map(u32::from_be_bytes).map(u64::from)
}

pub(crate) fn be64(bytes: &[u8], offset: usize) -> Option<u64> {
    array(bytes, offset).map(u64::from_be_bytes)
}

/// Returns whether all bytes are zero. Compares whole blocks, which is fast even in unoptimised builds.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

/// Sanitizes text from an upload for use in a message: replaces control characters and truncates it.
pub(crate) fn printable(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    hearth_text::format::truncate(text.trim(), MAX_CHARS).replace(char::is_control, " ")
}
