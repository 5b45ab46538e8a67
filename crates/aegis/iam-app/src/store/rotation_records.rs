//! The stored state of a key rotation. It contains no secrets and is not sealed, because a server must be
//! able to read it to learn which key it lacks.
//!
//! A rotation replaces the seal key, which encrypts ("seals") stored secrets, then the token signing key and
//! the CA.

use std::collections::{BTreeMap, BTreeSet};

use iam_client::wire::rotation::RotationPhase;
use serde::{Deserialize, Serialize};

use super::{ABSENT_REVISION, Store, StoreError};

/// Where the [`RotationRecord`] is stored. The key is among those of the authorization policy. A change to it
/// therefore wakes every server, and survives a restore of Chainfire as the policy does.
pub(crate) const ROTATION_KEY: &str = "/aegis/v1/public/key-rotation";
/// Key prefix of the records of machines that hold or once held the seal key.
pub(crate) const KEY_HOLDERS: &str = "/aegis/v1/key-holders/";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RotationRecord {
    pub(crate) v: u32,
    pub(crate) phase: RotationPhase,
    /// When the record was last written.
    pub(crate) since_ms: u64,
    /// Whether the steps that replace the CA go ahead after a timeout, even if some processes are not ready.
    pub(crate) force: bool,
    /// The ID of the newest seal key.
    pub(crate) seal_key: Option<String>,
    /// The names of the CAs that the rotation must retire, because an earlier seal key protected their keys.
    pub(crate) old_authorities: Vec<String>,
    /// The control-plane machines that had been removed when this rotation began.
    pub(crate) removed: BTreeSet<String>,
    /// The value of `removed` for the last completed rotation. These machines hold no valid keys.
    pub(crate) locked_out: BTreeSet<String>,
}

/// A machine's report on its seal key files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyHolderRecord {
    pub(crate) v: u32,
    /// The URL at which other servers reach the machine's Aegis.
    pub(crate) url: Option<String>,
    /// The ID of the rotation's key, once the machine has stored it.
    pub(crate) seal_key: Option<String>,
    /// Whether the machine has stopped sealing with earlier keys.
    pub(crate) is_active: bool,
}

impl RotationRecord {
    /// Reads the record and its revision, which is 0 if there has been no rotation.
    pub(crate) async fn read(store: &Store) -> Result<(Self, i64), StoreError> {
        match store.get(ROTATION_KEY).await? {
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
            None => Ok((Self::default(), ABSENT_REVISION)),
        }
    }

    /// Returns whether the machine has reported that it has this rotation's seal key on disk.
    pub(crate) fn is_stored_by(&self, holder: &KeyHolderRecord) -> bool {
        self.seal_key.is_some() && holder.seal_key == self.seal_key
    }
}

impl KeyHolderRecord {
    /// Returns all reports, by machine name.
    pub(crate) async fn list(store: &Store) -> Result<BTreeMap<String, Self>, StoreError> {
        let mut reports = BTreeMap::new();
        for stored in store.list(KEY_HOLDERS).await? {
            let machine = stored.key.trim_start_matches(KEY_HOLDERS).to_owned();
            reports.insert(machine, stored.read()?);
        }
        Ok(reports)
    }
}
