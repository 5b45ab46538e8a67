//! The saved state on disk, which a server answers from when it restarts without Chainfire.
//!
//! ```text
//! flashdns-state 2 CRC32 LENGTH\n      CRC32 as eight hexadecimal digits, LENGTH in decimal
//! SavedRecord (protobuf)               LENGTH bytes that have this CRC32
//! ```
//! Secondary zones are saved in the same format (see `transfer::secondary`). Files are replaced atomically.

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use bytes::Bytes;
use hearth_disk::durable;
use prost::Message;
use serde::Deserialize;

use crate::store::entries::{Entries, Entry};

/// Name of the file in the data directory.
pub(crate) const FILE: &str = "state";
const MAGIC: &str = "flashdns-state 2";
/// The magic of the older file format, which holds [`SavedAsJson`].
const JSON_MAGIC: &str = "flashdns-state 1";

/// The state that is persisted across restarts.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedState {
    /// Chainfire's cluster ID. Revisions are comparable only within one cluster.
    pub cluster: u64,
    /// The Chainfire revision from which the zones' serial is derived.
    pub serial_revision: i64,
    pub entries: Entries,
}

#[derive(Message)]
struct SavedRecord {
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(int64, tag = "2")]
    serial_revision: i64,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pages: Vec<Bytes>,
}

impl SavedRecord {
    fn read(body: Vec<u8>) -> Option<SavedState> {
        let record = Self::decode(Bytes::from(body)).ok()?;
        Some(SavedState {
            cluster: record.cluster,
            serial_revision: record.serial_revision,
            entries: Entries::from_pages(record.pages)?,
        })
    }
}

/// The JSON format that earlier releases wrote.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedAsJson {
    cluster: u64,
    serial_revision: i64,
    /// The key, value and modification revision of each entry.
    entries: Vec<(String, String, i64)>,
}

impl SavedAsJson {
    fn read(body: Vec<u8>) -> Option<SavedState> {
        let record: Self = serde_json::from_slice(&body).ok()?;
        let entries = record
            .entries
            .into_iter()
            .map(|(key, value, mod_revision)| Entry {
                key: key.into(),
                value: value.into(),
                mod_revision,
            });
        Some(SavedState {
            cluster: record.cluster,
            serial_revision: record.serial_revision,
            entries: entries.collect(),
        })
    }
}

/// An error while loading the saved state.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("cannot read the state file")]
    Read(#[source] io::Error),
    #[error("the state file is corrupt ({0})")]
    Damaged(&'static str),
    #[error("the state file was written by another version")]
    UnknownFormat,
}

/// Reads the saved state. Returns `None` if the file does not exist.
pub fn load(dir: &Path) -> Result<Option<SavedState>, LoadError> {
    let path = dir.join(FILE);
    let decoded = match read(&path, MAGIC) {
        Ok(Some(body)) => SavedRecord::read(body),
        Ok(None) => return Ok(None),
        // A file in the older format has another magic, so it first appears to be damaged.
        Err(LoadError::Damaged(_)) => match read(&path, JSON_MAGIC)? {
            Some(body) => SavedAsJson::read(body),
            None => return Ok(None),
        },
        Err(error) => return Err(error),
    };
    // The checksum was correct, so a body that cannot be decoded is in an unknown format.
    let saved = decoded.ok_or(LoadError::UnknownFormat)?;
    Ok(Some(saved))
}

/// Reads and verifies the body of a file created by [`write`]. Returns `None` if the file does not exist.
pub(crate) fn read(path: &Path, magic: &str) -> Result<Option<Vec<u8>>, LoadError> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LoadError::Read(error)),
    };
    let newline_at = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .ok_or(LoadError::Damaged("no header"))?;
    let header = &bytes[..newline_at];
    let body = &bytes[newline_at + 1..];
    if header != header_of(magic, body).as_bytes() {
        return Err(LoadError::Damaged("length or checksum do not match"));
    }
    bytes.drain(..=newline_at);
    Ok(Some(bytes))
}

fn header_of(magic: &str, body: &[u8]) -> String {
    format!("{magic} {:08x} {}", crc32fast::hash(body), body.len())
}

/// Replaces the saved state.
pub(crate) fn store(dir: &Path, saved: &SavedState) -> io::Result<()> {
    let record = SavedRecord {
        cluster: saved.cluster,
        serial_revision: saved.serial_revision,
        pages: saved.entries.pages().cloned().collect(),
    };
    write(&dir.join(FILE), MAGIC, &record.encode_to_vec())
}

/// Atomically and durably replaces the file at `path`, which must have no extension. A crash leaves either
/// the old or the new contents.
pub(crate) fn write(path: &Path, magic: &str, body: &[u8]) -> io::Result<()> {
    // Written in parts: joining them would hold the body, which can be hundreds of MiB, in memory twice.
    durable::write_via(&path.with_extension("new"), path, 0o666, |file| {
        writeln!(file, "{}", header_of(magic, body))?;
        file.write_all(body)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap().is_none());
        let entries = Entries::from_iter([Entry {
            key: "/k".into(),
            value: "v".into(),
            mod_revision: 7,
        }]);
        let saved = SavedState {
            cluster: u64::MAX,
            serial_revision: 9,
            entries,
        };
        store(dir.path(), &saved).unwrap();
        assert_eq!(load(dir.path()).unwrap(), Some(saved.clone()));

        let path = dir.path().join(FILE);
        let intact = fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1;
            fs::write(&path, damaged).unwrap();
            assert!(
                load(dir.path()).is_err(),
                "a flipped bit at {offset} went unnoticed"
            );
            fs::write(&path, &intact[..offset]).unwrap();
            assert!(
                load(dir.path()).is_err(),
                "a truncation at {offset} went unnoticed"
            );
        }
        store(dir.path(), &saved).unwrap();
        assert_eq!(load(dir.path()).unwrap(), Some(saved.clone()));

        // A file in the older JSON format gives the same state.
        let legacy_json = br#"{"cluster":18446744073709551615,"serial_revision":9,"entries":[["/k","v",7]]}"#;
        write(&path, "flashdns-state 1", legacy_json).unwrap();
        assert_eq!(load(dir.path()).unwrap(), Some(saved));
    }

    #[test]
    fn the_saved_state_survives_a_power_cut() {
        // `begin` runs this test again under `strace`, and checks that everything is durable whenever a step
        // is acknowledged. It returns the scenario only in the traced process.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        for serial_revision in [1, 2] {
            let saved = SavedState {
                cluster: 1,
                serial_revision,
                entries: Entries::from_iter(Vec::<Entry>::new()),
            };
            store(scenario.dir(), &saved).unwrap();
            scenario.acknowledge("store");
        }
    }
}
