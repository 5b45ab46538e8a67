//! The stored state of a key rotation. It holds no secret and is not sealed: a server reads it to learn which key it lacks.

use std::collections::{BTreeMap, BTreeSet};

use iam_client::wire::rotation::RotationPhase;
use serde::{Deserialize, Serialize};

use crate::store::{Store, StoreError};

/// Part of the policy, so that a change wakes every server and survives a restore of Chainfire.
pub(super) const ROTATION_KEY: &str = "/aegis/v1/public/key-rotation";
/// The machines that have or had the seal key.
pub(super) const KEY_HOLDERS: &str = "/aegis/v1/key-holders/";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RotationRecord {
    pub(super) v: u32,
    pub(super) phase: RotationPhase,
    /// When the record was last written.
    pub(super) since_ms: u64,
    pub(super) force: bool,
    /// The ID of the newest seal key.
    pub(super) seal_key: Option<String>,
    /// The CAs whose keys were stored under an earlier seal key.
    pub(super) old_authorities: Vec<String>,
    /// The control-plane machines that had been removed when this rotation began.
    pub(super) removed: BTreeSet<String>,
    /// The same for the last completed one.
    pub(super) locked_out: BTreeSet<String>,
}

/// What a machine reports of its seal key files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyHolderRecord {
    pub(super) v: u32,
    /// Where the other servers reach its Aegis.
    pub(super) url: Option<String>,
    /// The rotation's key, once the machine has stored it.
    pub(super) seal_key: Option<String>,
    /// Whether it no longer seals with an earlier key.
    pub(super) is_active: bool,
}

impl RotationRecord {
    /// The record and its revision.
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
    /// All reports by machine.
    pub(super) async fn list(store: &Store) -> Result<BTreeMap<String, Self>, StoreError> {
        let all = store.list(KEY_HOLDERS).await?.into_iter();
        all.map(|stored| {
            Ok((
                stored.key.trim_start_matches(KEY_HOLDERS).to_owned(),
                stored.read()?,
            ))
        })
        .collect()
    }
}
