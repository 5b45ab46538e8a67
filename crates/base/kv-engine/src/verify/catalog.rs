//! Reads fjall's catalog of keyspaces, which it calls the meta keyspace. The tables are read one by one,
//! because opening the whole tree would delete files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_scrub::{CheckError, Reader};
use lsm_tree::{Cache, Checksum, UserKey};

use super::manifest::{self, Table};
use crate::unfinished::KEYSPACES_DIR;

/// Begins the key for the name of a keyspace. The keyspace's ID follows (u64, big-endian).
const NAME_PREFIX: &[u8] = b"n";

#[derive(Default)]
pub(super) struct Catalog {
    /// For each of our keyspaces, the IDs that its generations have or had.
    pub(super) generation_ids: BTreeMap<String, BTreeSet<u64>>,
    highest_sequence_number: u64,
}

/// Returns the catalog's directory in the engine's directory `dir`.
pub(super) fn directory(dir: &Path) -> PathBuf {
    dir.join(KEYSPACES_DIR).join("0")
}

/// Returns the highest sequence number in the catalog of the engine in `dir`, which must not be changing.
pub(crate) fn highest_sequence_number(dir: &Path) -> Result<u64, CheckError> {
    let catalog_dir = directory(dir);
    let tables = manifest::read(&catalog_dir, &Reader::Closed)?;
    Ok(Catalog::read(&catalog_dir, &tables, &Reader::Closed)?.highest_sequence_number)
}

impl Catalog {
    pub(super) fn read(catalog_dir: &Path, tables: &[Table], reader: &Reader) -> Result<Self, CheckError> {
        let mut catalog = Self::default();
        for table in tables {
            // lsm-tree may panic on a damaged table.
            manifest::verify_table(catalog_dir, *table, reader)?;
            let path = table.path(catalog_dir);
            catalog.add_table(&path, *table).map_err(|error| match error {
                lsm_tree::Error::Io(source) => CheckError::from_io(&path, source),
                other => CheckError::from_io(&path, io::Error::other(other)),
            })?;
        }
        Ok(catalog)
    }

    fn add_table(&mut self, path: &Path, listed: Table) -> lsm_tree::Result<()> {
        let tree_id = 0;
        let is_pinned = false;
        let table = lsm_tree::Table::recover(
            path.to_owned(),
            Checksum::from_raw(listed.checksum),
            listed.sequence_number,
            tree_id,
            Arc::new(Cache::with_capacity_bytes(0)),
            None,
            is_pinned,
            is_pinned,
        )?;
        self.highest_sequence_number = self.highest_sequence_number.max(table.get_highest_seqno());
        for entry in table.range(UserKey::from(NAME_PREFIX)..) {
            let entry = entry?;
            let id_bytes = entry.key.user_key.strip_prefix(NAME_PREFIX);
            let Some(Ok(id)) = id_bytes.map(<[u8; 8]>::try_from) else {
                continue;
            };
            if entry.is_tombstone() {
                continue;
            }
            let fjall_name = String::from_utf8_lossy(&entry.value);
            let name = fjall_name.rsplit_once('.').map_or(&*fjall_name, |(name, _)| name);
            let ids = self.generation_ids.entry(name.to_owned()).or_default();
            ids.insert(u64::from_be_bytes(id));
        }
        Ok(())
    }
}
