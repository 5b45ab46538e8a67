//! Checks fjall's files against their checksums, without an engine and without changing them.
//!
//! | file | checksum | what fjall does with a flipped bit |
//! |---|---|---|
//! | `keyspaces/N/tables/ID` | in the manifest | fails the reads and compactions that meet it |
//! | `keyspaces/N/vID`, a manifest | in `keyspaces/N/current` | may hide or delete tables |
//! | `N.jnl`, a journal | in each batch | may drop the rest of the file as a torn write |
//!
//! The last two could lead to wrong reads, so every [`crate::Engine::open`] checks them first. So could
//! missing files. No keyspace separates its values, so there are no blob files.

pub(crate) mod catalog;
mod journal;
mod manifest;
mod missing;

use std::path::Path;

use hearth_scrub::{CheckError, Reader, confirm, numbered_entries};

use crate::unfinished::{KEYSPACES_DIR, MARKER_FILE};

/// The contents of the marker file. It also ends each batch in a journal.
const MAGIC: &[u8] = b"FJL\x03";

/// Checks all files of the engine in `dir`. A directory without an engine passes.
pub fn verify(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    verify_structure(dir, reader)?;
    for (_, keyspace_dir) in numbered_entries(&dir.join(KEYSPACES_DIR), "")? {
        manifest::verify_tables(&keyspace_dir, reader)?;
    }
    Ok(())
}

/// Checks all files except the tables of our keyspaces.
pub(crate) fn verify_structure(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    confirm(|| verify_marker(dir, reader))?;
    let keyspaces = numbered_entries(&dir.join(KEYSPACES_DIR), "")?;
    for (_, keyspace_dir) in &keyspaces {
        confirm(|| manifest::read(keyspace_dir, reader).map(drop))?;
    }
    confirm(|| missing::verify(dir, reader))?;
    let keyspace_ids: Vec<u64> = keyspaces.iter().map(|(id, _)| *id).collect();
    confirm(|| journal::verify_all(dir, &keyspace_ids, reader))
}

fn verify_marker(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    let path = dir.join(MARKER_FILE);
    let marker = reader.read(&path)?.unwrap_or_default();
    // `unfinished` decides what an absent or empty marker means.
    if marker.is_empty() || marker == MAGIC {
        return Ok(());
    }
    Err(CheckError::damaged(&path, "it does not name the engine's format"))
}

/// Reads little-endian fields. Each method returns `None` at the end of the data.
struct Cursor<'a> {
    data: &'a [u8],
    position: usize,
}

impl<'a> Cursor<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let bytes = self.data.get(self.position..)?.get(..count)?;
        self.position += count;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }
}
