//! Finds files whose absence fjall takes for an interrupted operation. It would open without their data.
//!
//! | missing | what fjall does |
//! |---|---|
//! | `keyspaces/N/current` | deletes the keyspace |
//! | `keyspaces/N` | forgets the keyspace |
//! | `keyspaces/0`, its catalog, or the file `current` there | deletes all keyspaces |
//! | all journals | starts an empty one |
//!
//! fjall enters a keyspace into the catalog after it has created its files, and removes it from there before
//! it deletes them. But in earlier releases, a removal after a restart could get a lower sequence number than
//! the entry, which then stays in effect. So this check ignores removals, and relies on what all releases do:
//! they delete a generation of a keyspace only while another one exists.

use std::path::Path;

use hearth_scrub::{CheckError, Reader, numbered_entries};

use super::catalog::{self, Catalog};
use super::manifest::{self, CURRENT_FILE};
use crate::unfinished::{KEYSPACES_DIR, MARKER_FILE};

pub(super) fn verify(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    let marker = reader.read(&dir.join(MARKER_FILE))?.unwrap_or_default();
    if marker.is_empty() {
        return Ok(());
    }
    // fjall creates these before the marker, and a new journal before it deletes an old one.
    let keyspaces_dir = dir.join(KEYSPACES_DIR);
    require(&keyspaces_dir)?;
    if numbered_entries(dir, ".jnl")?.is_empty() {
        return Err(CheckError::damaged(dir, "its journals are missing"));
    }

    // The catalog is created after the marker, and before any other keyspace.
    let catalog_dir = catalog::directory(dir);
    let directories = numbered_entries(&keyspaces_dir, "")?;
    if directories.iter().any(|(_, path)| *path != catalog_dir) {
        require(&catalog_dir.join(CURRENT_FILE))?;
    }

    let tables = manifest::read(&catalog_dir, reader)?;
    let outcome = Catalog::read(&catalog_dir, &tables, reader)
        .and_then(|catalog| require_generations(&keyspaces_dir, &catalog));
    // A running engine may have created and deleted keyspaces meanwhile.
    if outcome.is_err() && manifest::read(&catalog_dir, reader)? != tables {
        return Ok(());
    }
    outcome
}

fn exists(path: &Path) -> Result<bool, CheckError> {
    path.try_exists()
        .map_err(|error| CheckError::from_io(path, error))
}

fn require(path: &Path) -> Result<(), CheckError> {
    if exists(path)? {
        return Ok(());
    }
    Err(CheckError::damaged(path, "it is missing"))
}

/// Checks that each keyspace has a generation that fjall would open.
fn require_generations(keyspaces_dir: &Path, catalog: &Catalog) -> Result<(), CheckError> {
    for (name, ids) in &catalog.generation_ids {
        let mut has_generation = false;
        let mut newest_file = keyspaces_dir.to_owned();
        for id in ids {
            newest_file = keyspaces_dir.join(id.to_string()).join(CURRENT_FILE);
            has_generation |= exists(&newest_file)?;
        }
        if !has_generation {
            let reason = format!("it is missing, and the keyspace `{name}` needs it");
            return Err(CheckError::damaged(&newest_file, reason));
        }
    }
    Ok(())
}
