//! The saved signatures of the primary zones that serve their chain. All functions block.
//!
//! ```text
//! DATA/signatures/ZONE_ID   the bytes of `Snapshot::save_signatures`, with a checksum
//! ```
//! The files are only a cache: if one is missing, old or damaged, the server signs what it lacks.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hearth_disk::{Space, durable};
use hearth_service::tasks::chain;

use crate::store::{
    persist,
    primary::{PrimaryZone, PrimaryZones},
};

const MAGIC: &str = "flashdns-signatures 1";
/// The number of names whose signatures are loaded before the server answers its first query. That takes about two
/// seconds. The signer loads the others afterwards, so that a large zone does not delay all zones.
const MAX_NAMES_AT_START: usize = 250_000;

#[derive(Clone, Debug)]
pub struct SignatureFiles {
    dir: PathBuf,
}

impl SignatureFiles {
    pub fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join("signatures"),
        }
    }

    /// Loads the signatures of the smallest zones, and removes the files that no zone needs.
    pub(crate) fn restore_at_start(&self, zones: &PrimaryZones) {
        if let Err(error) = self.remove_unused(zones) {
            tracing::warn!(%error, "cannot remove the saved signatures of deleted zones");
        }
        let mut zones: Vec<_> = zones.iter().filter(|zone| zone.tree().serves_chain()).collect();
        zones.sort_by_key(|zone| zone.name_count());
        let mut names = 0;
        for zone in zones {
            names += zone.name_count();
            if names > MAX_NAMES_AT_START {
                break;
            }
            self.restore(zone);
        }
    }

    /// Loads a zone's signatures, unless it has some in memory.
    pub(super) fn restore(&self, zone: &PrimaryZone) {
        if !zone.tree().serves_chain() || zone.tree().has_cached_signatures() {
            return;
        }
        match persist::read(&self.dir.join(&zone.id), MAGIC) {
            Ok(Some(saved)) => zone.tree().restore_signatures(&saved),
            Ok(None) => {}
            Err(error) => {
                let error = chain(&error);
                tracing::warn!(zone = zone.reference(), %error, "cannot use the saved signatures; signing again");
            }
        }
    }

    /// Saves a zone's last complete signatures, or removes its file if it no longer needs one.
    pub(super) fn save(&self, id: &str, zones: &PrimaryZones) -> io::Result<()> {
        let path = self.dir.join(id);
        let Some(zone) = zones.by_id.get(id).filter(|zone| zone.tree().serves_chain()) else {
            return durable::remove_file(&path);
        };
        let Some(bytes) = zone.tree().save_signatures() else {
            return Ok(());
        };
        durable::create_dir_all(&self.dir, durable::DEFAULT_DIR_MODE)?;
        if Space::of(&self.dir).is_some_and(|space| !space.has_room(bytes.len() as u64)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        persist::write(&path, MAGIC, &bytes)
    }

    /// Removes the files of zones that were deleted while this server was down, and of interrupted writes.
    fn remove_unused(&self, zones: &PrimaryZones) -> io::Result<()> {
        if !self.dir.exists() {
            return Ok(());
        }
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let zone = entry.file_name().to_str().and_then(|id| zones.by_id.get(id));
            if !zone.is_some_and(|zone| zone.tree().serves_chain()) {
                durable::remove_file(&entry.path())?;
            }
        }
        Ok(())
    }
}
