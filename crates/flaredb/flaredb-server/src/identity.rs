//! The store's identity, persisted in a file in its data directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use replica_repair::IdentityFiles;
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "store";
pub(crate) const FILES: IdentityFiles = IdentityFiles(&[FILE_NAME]);

/// The IDs of the store, its disk and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreFile {
    /// Random ID chosen when the data directory is created, so that a store that lost its disk rejoins as a
    /// new store.
    pub(crate) disk: u64,
    /// The store ID, or 0 until the placement driver has assigned one.
    #[serde(default)]
    pub(crate) store: u64,
    #[serde(default)]
    pub(crate) cluster: u64,
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Reads the identity file. A malformed one is [`io::ErrorKind::InvalidData`].
pub(crate) fn read(dir: &Path) -> io::Result<Option<StoreFile>> {
    let bytes = match fs::read(path(dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let file = serde_json::from_slice(&bytes);
    file.map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads the identity file, or creates it with the disk ID `new_disk_id` if it does not exist.
pub(crate) fn load(dir: &Path, new_disk_id: u64) -> io::Result<StoreFile> {
    if let Some(file) = read(dir)? {
        return Ok(file);
    }
    let file = StoreFile {
        disk: new_disk_id,
        store: 0,
        cluster: 0,
    };
    save(dir, &file)?;
    Ok(file)
}

/// Writes the identity file atomically.
pub(crate) fn save(dir: &Path, file: &StoreFile) -> io::Result<()> {
    durable::write(
        &path(dir),
        &serde_json::to_vec(file).map_err(io::Error::other)?,
        0o666,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_persists_and_a_corrupt_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = load(dir.path(), 7).unwrap();
        assert_eq!(file.disk, 7);
        assert_eq!(file.store, 0);
        file.store = 3;
        file.cluster = 9;
        save(dir.path(), &file).unwrap();
        assert_eq!(load(dir.path(), 8).unwrap(), file);
        fs::write(path(dir.path()), "nonsense").unwrap();
        assert!(load(dir.path(), 8).is_err());
    }

    #[test]
    fn the_identity_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let mut file = load(scenario.dir(), 7).unwrap();
        scenario.acknowledge("create");
        file.store = 3;
        save(scenario.dir(), &file).unwrap();
        scenario.acknowledge("save");
    }
}
