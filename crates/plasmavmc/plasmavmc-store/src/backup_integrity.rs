//! What is known about the integrity of the backups in each namespace of a target.
//!
//! A *scrub* reads all chunks of a namespace. An *assessment* finds the backups that damaged chunks affect.
//! Any server may request an assessment, and the leader performs it.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::Compare;
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::backups::{TargetRecord, target_key};
use crate::db::codec::{Record, VERSION};
use crate::{Store, StoreError, WriteSet, encode, retry, revision_of, unchanged};

/// Holds an [`IntegrityRecord`] at `TARGET/NAMESPACE`.
pub const INTEGRITY: &str = "/plasmavmc/v1/backupintegrity/";
/// These limits keep a record below Chainfire's largest request.
const MAX_SUSPECTS: usize = 2000;
pub const MAX_DAMAGED_BACKUPS: usize = 10_000;

/// Returns the common prefix of a target's records.
pub fn integrity_prefix(target: &Name) -> String {
    format!("{INTEGRITY}{target}/")
}

pub fn integrity_key(target: &Name, namespace: &str) -> String {
    format!("{}{namespace}", integrity_prefix(target))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntegrityRecord {
    pub version: u32,
    pub target: Name,
    pub namespace: String,
    /// The scrub that is in progress, or else the last one.
    pub scrub: Option<ScrubProgress>,
    /// Backups that were started before this time have been scrubbed and assessed.
    pub scrubbed_before_ms: Option<i64>,
    /// The names of the objects that were found missing or damaged, until an assessment clears them.
    pub suspects: BTreeSet<String>,
    /// Counts the requests for an assessment.
    pub requests: u64,
    /// The value of `requests` when the last assessment began.
    pub assessed_requests: u64,
    pub assessed_at_ms: i64,
    /// The number of damaged objects in each damaged backup. At most [`MAX_DAMAGED_BACKUPS`] are listed.
    pub damaged_backups: BTreeMap<String, u64>,
    pub damaged_backup_count: usize,
    /// The names of the first few VMs and databases that have a damaged backup.
    pub damaged_sources: BTreeSet<String>,
    /// Why the scrub or the assessment cannot go on, although the repository is there.
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubProgress {
    pub started_at_ms: i64,
    /// Backups that were started before this time were complete when the scrub began.
    pub covers_before_ms: i64,
    /// The first byte of the ids of the chunks to read next. `None` once all are read.
    pub next_slice: Option<u8>,
    /// Whether the scrub has found damage for which `suspects` had no room. It then vouches for no backup.
    pub has_dropped_suspects: bool,
}

impl Record for IntegrityRecord {}

impl IntegrityRecord {
    pub fn new(target: &Name, namespace: &str) -> Self {
        Self {
            version: VERSION,
            target: target.clone(),
            namespace: namespace.to_owned(),
            scrub: None,
            scrubbed_before_ms: None,
            suspects: BTreeSet::new(),
            requests: 0,
            assessed_requests: 0,
            assessed_at_ms: 0,
            damaged_backups: BTreeMap::new(),
            damaged_backup_count: 0,
            damaged_sources: BTreeSet::new(),
            error: None,
        }
    }

    pub const fn needs_assessment(&self) -> bool {
        self.assessed_requests < self.requests
    }

    /// Whether a backup that is not listed as damaged was whole at the last assessment.
    pub fn lists_all_damage(&self) -> bool {
        self.damaged_backups.len() == self.damaged_backup_count && self.suspects.len() < MAX_SUSPECTS
    }

    /// Adds as many of `objects` as fit. Returns whether any was new.
    pub fn add_suspects(&mut self, objects: &BTreeSet<String>) -> bool {
        let room = MAX_SUSPECTS.saturating_sub(self.suspects.len());
        let new_objects: Vec<String> = objects.difference(&self.suspects).take(room).cloned().collect();
        let has_new_objects = !new_objects.is_empty();
        self.suspects.extend(new_objects);
        has_new_objects
    }
}

impl Store {
    /// Returns a namespace's record, which is blank if nothing is known.
    pub async fn backup_integrity(
        &self,
        target: &Name,
        namespace: &str,
    ) -> Result<IntegrityRecord, StoreError> {
        let stored = self.get(&integrity_key(target, namespace)).await?;
        Ok(stored.map_or_else(|| IntegrityRecord::new(target, namespace), |stored| stored.value))
    }

    /// Applies `edit` to a namespace's record. Does nothing if the target has been deleted.
    #[hearth_service::boxed]
    pub async fn update_backup_integrity(
        &self,
        target: &Name,
        namespace: &str,
        edit: &(dyn Fn(&mut IntegrityRecord) + Sync),
    ) -> Result<(), StoreError> {
        let key = integrity_key(target, namespace);
        let target_key = target_key(target);
        let action = "recording the integrity of backups";
        retry(action, || async {
            let stored = self.get::<IntegrityRecord>(&key).await?;
            let revision = revision_of(stored.as_ref());
            let before =
                stored.map_or_else(|| IntegrityRecord::new(target, namespace), |stored| stored.value);
            let mut record = before.clone();
            edit(&mut record);
            if record == before || self.get::<TargetRecord>(&target_key).await?.is_none() {
                return Ok(Some(()));
            }
            let change = WriteSet {
                guards: vec![unchanged(&key, revision), Compare::exists(target_key.clone())],
                writes: vec![encode(&key, &record)?],
            };
            let committed = self.commit(action, change).await?;
            Ok::<_, StoreError>(committed.then_some(()))
        })
        .await
    }

    /// Requests another assessment if damage is known. Call this after anything that may have removed damage.
    pub async fn reassess_damaged_backups(&self, target: &Name, namespace: &str) -> Result<(), StoreError> {
        let request = |record: &mut IntegrityRecord| {
            if !record.suspects.is_empty() || record.damaged_backup_count > 0 {
                record.requests += 1;
            }
        };
        self.update_backup_integrity(target, namespace, &request).await
    }
}
