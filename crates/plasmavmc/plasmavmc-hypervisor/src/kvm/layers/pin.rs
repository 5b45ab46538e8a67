//! Pins, which record that a snapshot needs a layer, one of the qcow2 files that make up a disk.
//!
//! A pin is stored in the disk's own directory, so it stays with a shared volume when the VM moves. Only an
//! explicit deletion removes it.

use std::path::PathBuf;
use std::{fs, io};

use hearth_disk::durable;
use serde::{Deserialize, Serialize};

use super::{LayerName, LayeredDisk};
use crate::files::{remove_file, write_durably};
use crate::{DiskId, HypervisorError, MachineId};

pub(super) const SNAPSHOTS: &str = "snapshots";
const PIN_FILE: &str = "pin.json";
const VERSION: u32 = 1;

/// A disk's record of one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    version: u32,
    /// The layer that holds the disk's contents at the time of the snapshot.
    pub layer: LayerName,
    /// The VM that the snapshot belongs to.
    pub vm: MachineId,
}

impl Pin {
    /// Creates a pin in the current format version.
    #[must_use]
    pub const fn new(layer: LayerName, vm: MachineId) -> Self {
        Self {
            version: VERSION,
            layer,
            vm,
        }
    }
}

impl LayeredDisk {
    /// The directory of a snapshot. Files put there are deleted with the snapshot.
    #[must_use]
    pub fn snapshot_dir(&self, snapshot: &DiskId) -> PathBuf {
        self.dir().join(SNAPSHOTS).join(snapshot.as_str())
    }

    /// Creates [`Self::snapshot_dir`] durably.
    pub fn create_snapshot_dir(&self, snapshot: &DiskId) -> Result<PathBuf, HypervisorError> {
        let dir = self.snapshot_dir(snapshot);
        self.create_dir()?;
        durable::create_dir_all(&dir, durable::DEFAULT_DIR_MODE)
            .map_err(HypervisorError::io("create", &dir))?;
        Ok(dir)
    }

    /// Durably records the pin of a snapshot, replacing any earlier pin of that snapshot.
    pub fn pin(&self, snapshot: &DiskId, pin: &Pin) -> Result<(), HypervisorError> {
        let dir = self.create_snapshot_dir(snapshot)?;
        serde_json::to_vec(pin)
            .map_err(io::Error::other)
            .and_then(|bytes| write_durably(&dir, PIN_FILE, &bytes))
            .map_err(HypervisorError::io("write", dir.join(PIN_FILE)))
    }

    /// Returns the pin of a snapshot, or `None` if this disk has none.
    ///
    /// # Errors
    /// Fails if the pin is unreadable or has a newer format version.
    pub fn read_pin(&self, snapshot: &DiskId) -> Result<Option<Pin>, HypervisorError> {
        let path = self.snapshot_dir(snapshot).join(PIN_FILE);
        let result = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Pin>(&bytes)?));
        match result {
            Ok(pin) if pin.version > VERSION => {
                let too_new = io::Error::other(format!(
                    "it has format version {}, but this build of Hearth reads only up to version {VERSION}",
                    pin.version
                ));
                Err(HypervisorError::io("read", path)(too_new))
            }
            Ok(pin) => Ok(Some(pin)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(HypervisorError::io("read", path)(error)),
        }
    }

    /// Deletes a snapshot's pin and files. The layer stays until it is removed or merged as an unpinned
    /// layer.
    pub fn unpin(&self, snapshot: &DiskId) -> Result<(), HypervisorError> {
        let dir = self.snapshot_dir(snapshot);
        let snapshots_dir = self.dir().join(SNAPSHOTS);
        if !dir.exists() {
            return Ok(());
        }
        remove_file(&dir.join(PIN_FILE))?;
        // The removal must be durable: a pin that reappeared after a power loss could name a layer that has
        // since been merged.
        durable::remove_dir_all(&dir).map_err(HypervisorError::io("remove", &dir))?;
        // This fails harmlessly while other snapshots remain.
        let _ = fs::remove_dir(snapshots_dir);
        Ok(())
    }

    /// Lists the files in a snapshot's directory, except partly written ones.
    pub fn snapshot_files(&self, snapshot: &DiskId) -> Result<Vec<PathBuf>, HypervisorError> {
        let dir = self.snapshot_dir(snapshot);
        let names = super::directory::list_names(&dir)?;
        let complete_names = names.iter().filter(|name| !name.ends_with(".part"));
        Ok(complete_names.map(|name| dir.join(name)).collect())
    }

    /// Lists the snapshots that have a directory on this disk, including incomplete ones.
    pub fn snapshots(&self) -> Result<Vec<DiskId>, HypervisorError> {
        let names = super::directory::list_names(&self.dir().join(SNAPSHOTS))?;
        Ok(names
            .into_iter()
            .filter_map(|name| name.try_into().ok())
            .collect())
    }
}
