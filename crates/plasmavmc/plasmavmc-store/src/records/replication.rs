//! The state of a VM's replica: a copy of its local disks on another node, which is updated periodically.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::Name;
use plasmavmc_client::agent::ReplicaState;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::volume::{VmVolume, VolumeCopy};
use crate::time::now_ms;

/// A replica is lagging when it is older than two intervals plus this margin.
const LAG_MARGIN_MS: i64 = 60_000;
/// Maximum number of disks, and of state files, accepted from a report.
const MAX_REPORTED_ENTRIES: usize = 16;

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
    pub last: Option<Replica>,
}

/// See `ReplicaState` in the agent protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub taken_at_ms: i64,
    generation: u64,
    pub request: u64,
    pub(crate) disks: BTreeMap<String, String>,
    pub(crate) state_files: BTreeSet<String>,
    pub sent_bytes: u64,
    pub duration_ms: u64,
}

/// A failover to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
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
        }
    }

    /// Returns the replica's age or, if there is no replica yet, the time since replication was set up.
    pub fn age_ms(&self, now_ms: i64) -> i64 {
        now_ms
            .saturating_sub(
                self.last
                    .as_ref()
                    .map_or(self.created_at_ms, |last| last.taken_at_ms),
            )
            .max(0)
    }

    pub fn is_lagging(&self, now_ms: i64) -> bool {
        self.age_ms(now_ms) > 2000 * i64::from(self.interval_s) + LAG_MARGIN_MS
    }

    /// Whether the replica contains this volume.
    pub fn contains_volume(&self, volume: &VmVolume) -> bool {
        self.last.as_ref().is_some_and(|last| {
            // A volume that was reattached after the last run may have been modified elsewhere.
            (volume.detaching || volume.since_generation <= last.generation)
                && last
                    .disks
                    .get(&volume.id.to_string())
                    .is_some_and(|pool| pool == volume.pool.as_deref().unwrap_or_default())
        })
    }
}
