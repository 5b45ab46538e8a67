//! The stored state of a key rotation. It contains no secrets and is not sealed, because a server must be
//! able to read it to learn which key it lacks.

use std::collections::{BTreeMap, BTreeSet};

use iam_client::wire::rotation::RotationPhase;
use serde::{Deserialize, Serialize};

use crate::store::{Store, StoreError};

/// The key is part of the policy, so a change wakes every server and survives a restore of Chainfire.
pub(super) const ROTATION_KEY: &str = "/aegis/v1/public/key-rotation";
/// Key prefix of the records of machines that hold or once held the seal key.
pub(super) const KEY_HOLDERS: &str = "/aegis/v1/key-holders/";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RotationRecord {
    pub(super) v: u32,
    pub(super) phase: RotationPhase,
    /// When the record was last written.
    pub(super) since_ms: u64,
    /// Whether each CA step stops waiting for lagging processes after a timeout.
    pub(super) force: bool,
    /// The ID of the newest seal key.
    pub(super) seal_key: Option<String>,
    /// The CAs whose keys were stored under an earlier seal key.
    pub(super) old_authorities: Vec<String>,
    /// The control-plane machines that had been removed when this rotation began.
    pub(super) removed: BTreeSet<String>,
    /// The value of `removed` for the last completed rotation. These machines hold no valid keys.
    pub(super) locked_out: BTreeSet<String>,
}

/// A machine's report on its seal key files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyHolderRecord {
    pub(super) v: u32,
    /// The URL at which other servers reach the machine's Aegis.
    pub(super) url: Option<String>,
    /// The ID of the rotation's key, once the machine has stored it.
    pub(super) seal_key: Option<String>,
    /// Whether the machine has stopped sealing with earlier keys.
    pub(super) is_active: bool,
}

impl RotationRecord {
    /// Reads the record and its revision, which is 0 if there has been no rotation.
    pub(super) async fn read(store: &Store) -> Result<(Self, i64), StoreError> {
        match store.get(ROTATION_KEY).await? {
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
            None => Ok((Self::default(), 0)),
        }
    }

    pub(super) fn is_stored_by(&self, holder: &KeyHolderRecord) -> bool {
        self.seal_key.is_some() && holder.seal_key == self.seal_key
    }
}

impl KeyHolderRecord {
    /// Returns all reports, by machine name.
    pub(super) async fn list(store: &Store) -> Result<BTreeMap<String, Self>, StoreError> {
        let records = store.list(KEY_HOLDERS).await?.into_iter();
        records
            .map(|stored| {
                Ok((
                    stored.key.trim_start_matches(KEY_HOLDERS).to_owned(),
                    stored.read()?,
                ))
            })
            .collect()
    }
}
