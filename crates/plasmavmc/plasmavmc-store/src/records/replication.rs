//! The state of a VM's replica: a copy of its local disks on another node, which is updated periodically.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::Name;
use plasmavmc_client::agent::ReplicaState;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::volume::{VmVolume, VolumeCopy};
use crate::db::codec::is_false;
use crate::time::now_ms;

/// A replica is lagging when it is older than two intervals plus this margin.
const LAG_MARGIN_MS: i64 = 60_000;
/// Maximum number of disks, and of state files, accepted from a report.
const MAX_REPORTED_ENTRIES: usize = 1 + plasmavmc_core::MAX_VOLUMES_OF_VM;

/// The replication of a VM to `node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// Identifies the replica. A new replica gets a new ID.
    pub id: String,
    pub node: Name,
    pub interval_s: u32,
    /// The address on which the replica's node listens. Empty until the node reports it.
    pub address: String,
    /// Number of replication runs requested so far.
    pub request: u64,
    pub created_at_ms: i64,
    pub error: Option<String>,
    /// `None` until the first run has completed.
    pub last: Option<Replica>,
    /// The disk data sent by the migration that turned the VM's old disks into this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_bytes: Option<u64>,
}

/// The result of the last replication run; see `ReplicaState` in the agent protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub taken_at_ms: i64,
    /// The VM's generation, the version of its desired state, at the time of the run.
    generation: u64,
    /// The value of [`Replication::request`] that the run answers.
    pub request: u64,
    /// The pool of each disk, by volume ID or root file name. The default pool has an empty name.
    pub(crate) disks: BTreeMap<String, String>,
    pub(crate) state_files: BTreeSet<String>,
    pub sent_bytes: u64,
    pub duration_ms: u64,
    /// The replica can be opened, but some of its data is wrong or unreadable.
    #[serde(default, skip_serializing_if = "is_false")]
    pub damaged: bool,
}

/// A failover to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The ID of the replica that became the VM's disks.
    pub replica: String,
    pub volumes: Vec<VolumeCopy>,
    pub from: Name,
    pub at_ms: i64,
    pub replica_age_s: u64,
}

impl From<&ReplicaState> for Replica {
    fn from(state: &ReplicaState) -> Self {
        Self {
            taken_at_ms: state.taken_at_ms,
            generation: state.generation,
            request: state.request,
            disks: state
                .disks
                .clone()
                .into_iter()
                .take(MAX_REPORTED_ENTRIES)
                .collect(),
            state_files: state
                .state_files
                .iter()
                .take(MAX_REPORTED_ENTRIES)
                .cloned()
                .collect(),
            sent_bytes: state.sent_bytes,
            duration_ms: state.duration_ms,
            damaged: state.damaged,
        }
    }
}

impl Replication {
    pub fn new(node: Name, interval_s: u32) -> Self {
        Self {
            id: Uuid::now_v7().to_string(),
            node,
            interval_s,
            address: String::new(),
            request: 0,
            created_at_ms: now_ms(),
            error: None,
            last: None,
            migration_bytes: None,
        }
    }

    /// Returns the replica's age or, if there is no replica yet, the time since replication was set up.
    pub fn age_ms(&self, now_ms: i64) -> i64 {
        let since_ms = match &self.last {
            Some(last) => last.taken_at_ms,
            None => self.created_at_ms,
        };
        now_ms.saturating_sub(since_ms).max(0)
    }

    /// Whether there is a replica, and no damage is known in it.
    pub fn is_undamaged(&self) -> bool {
        self.last.as_ref().is_some_and(|last| !last.damaged)
    }

    pub fn is_lagging(&self, now_ms: i64) -> bool {
        let interval_ms = i64::from(self.interval_s) * 1000;
        self.age_ms(now_ms) > 2 * interval_ms + LAG_MARGIN_MS
    }

    /// Whether the replica contains this volume.
    pub fn contains_volume(&self, volume: &VmVolume) -> bool {
        let Some(last) = &self.last else {
            return false;
        };
        // A volume that was reattached after the last run may have been modified elsewhere.
        if !volume.detaching && volume.since_generation > last.generation {
            return false;
        }
        let pool = volume.pool.as_deref().unwrap_or_default();
        last.disks
            .get(&volume.id.to_string())
            .is_some_and(|replica_pool| replica_pool == pool)
    }
}
