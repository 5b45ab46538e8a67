//! Checks a keyspace's manifest, which lists its tables with their checksums, and those tables.

use std::path::{Path, PathBuf};

use hearth_scrub::{CheckError, Reader, confirm};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::Cursor;

/// Holds the number and the checksum of the manifest in effect.
pub(super) const CURRENT_FILE: &str = "current";
const TABLES_DIR: &str = "tables";
const TABLES_SECTION: &[u8] = b"tables";
/// The only kind of checksum, a 128-bit XXH3.
const XXH3: u8 = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Table {
    id: u64,
    pub(super) checksum: u128,
    /// What is added to the sequence numbers in the table.
    pub(super) sequence_number: u64,
}

impl Table {
    pub(super) fn path(self, keyspace_dir: &Path) -> PathBuf {
        keyspace_dir.join(TABLES_DIR).join(self.id.to_string())
    }
}

/// Returns the tables of the keyspace in `dir`. A keyspace that is being created or deleted has none.
/// [`super::missing`] tells it from one that has lost its file `current`.
pub(super) fn read(dir: &Path, reader: &Reader) -> Result<Vec<Table>, CheckError> {
    let current_path = dir.join(CURRENT_FILE);
    let Some(current) = reader.read(&current_path)? else {
        return Ok(Vec::new());
    };
    let Some((number, checksum)) = parse_current(&current) else {
        return Err(CheckError::damaged(&current_path, "it is malformed"));
    };
    let path = dir.join(format!("v{number}"));
    let Some(manifest) = reader.read(&path)? else {
        let reason = format!("it names the manifest {number}, which does not exist");
        return Err(CheckError::damaged(&current_path, reason));
    };
    if xxh3_128(&manifest) != checksum {
        let reason = format!("it differs from its checksum in `{CURRENT_FILE}`");
        return Err(CheckError::damaged(&path, reason));
    }
    parse_tables(&manifest).ok_or_else(|| CheckError::damaged(&path, "it has no list of tables"))
}

fn parse_current(data: &[u8]) -> Option<(u64, u128)> {
    let mut cursor = Cursor { data, position: 0 };
    let number = cursor.u64()?;
    let checksum = cursor.u128()?;
    (cursor.u8()? == XXH3).then_some((number, checksum))
}

fn parse_tables(manifest: &[u8]) -> Option<Vec<Table>> {
    let archive = sfa::Reader::from_reader(&mut std::io::Cursor::new(manifest)).ok()?;
    let mut cursor = Cursor {
        data: manifest,
        position: usize::try_from(archive.toc().section(TABLES_SECTION)?.pos()).ok()?,
    };
    let mut tables = Vec::new();
    for _level in 0..cursor.u8()? {
        for _run in 0..cursor.u8()? {
            for _table in 0..cursor.u32()? {
                let id = cursor.u64()?;
                let _checksum_kind = cursor.u8()?;
                let checksum = cursor.u128()?;
                let sequence_number = cursor.u64()?;
                tables.push(Table {
                    id,
                    checksum,
                    sequence_number,
                });
            }
        }
    }
    Some(tables)
}

/// Checks the tables that the keyspace in `dir` has now.
pub(super) fn verify_tables(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    let mut tables = Vec::new();
    confirm(|| read(dir, reader).map(|listed| tables = listed))?;
    for table in tables {
        confirm(|| verify_table(dir, table, reader))?;
    }
    Ok(())
}

pub(super) fn verify_table(dir: &Path, table: Table, reader: &Reader) -> Result<(), CheckError> {
    let path = table.path(dir);
    let mut hasher = Xxh3Default::new();
    let exists = reader.read_steps(&path, |step| hasher.update(step))?;
    if exists && hasher.digest128() == table.checksum {
        return Ok(());
    }
    // A compaction may have replaced the table since the manifest was read.
    if !read(dir, reader)?.contains(&table) {
        return Ok(());
    }
    let reason = if exists {
        "it differs from its checksum"
    } else {
        "it is missing"
    };
    Err(CheckError::damaged(&path, reason))
}
