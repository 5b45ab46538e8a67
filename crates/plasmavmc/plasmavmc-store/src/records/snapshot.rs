//! The snapshots, rollbacks and clones that a VM's record lists.

use std::collections::BTreeMap;

use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::snapshots::VmSnapshotState as State;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The snapshots of a VM, and the rollback and clone work that its node has not finished yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshots {
    /// Oldest first.
    pub entries: Vec<SnapshotEntry>,
    pub rollback: Option<Rollback>,
    /// Set while this VM is a clone whose disks do not exist yet.
    pub clone_source: Option<CloneSource>,
    /// The clones of this VM whose disks do not exist yet.
    pub clones: Vec<VmId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotEntry {
    pub id: Uuid,
    pub name: Name,
    pub state: State,
    pub reason: Option<String>,
    /// Whether the guest was stopped or its file systems were frozen.
    pub consistent: bool,
    /// The volumes included in addition to the boot disk.
    pub volumes: Vec<VolumeId>,
    pub size_bytes: u64,
    /// The open operation that is creating or deleting the snapshot.
    pub operation: Option<Uuid>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    pub operation: Uuid,
    pub snapshot: Uuid,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneSource {
    pub vm: VmId,
    pub snapshot: Option<Uuid>,
    /// Maps each of the clone's volumes to its source volume. The boot disk is not included.
    pub volumes: BTreeMap<VolumeId, VolumeId>,
}

impl Snapshots {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the total size, which counts against the project's volume quota.
    pub fn size_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.size_bytes).sum()
    }
}
