//! The record of a node's removal. Older servers do not read it.
//!
//! ```text
//! RemovingMachine ──> WaitingForNode ──> RecoveringVms ──> RotatingKeys ──> Done
//!        └──> Failed                     └────── the node's data counts as lost ──────> until `settled`
//! ```

use hearth_service::error::ErrorKind;
use hearth_types::{Name, ProjectId, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::{Record, VERSION};
use crate::time::now_ms;
use crate::{Store, StoreError, Stored, WriteSet, encode, unchanged};

pub const REMOVALS: &str = "/plasmavmc/v1/removals/";
/// Held under a lease by the server that carries the removals out.
pub const DRIVER_KEY: &str = "/plasmavmc/v1/removaldriver";

pub fn removal_key(node: &Name) -> String {
    format!("{REMOVALS}{node}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalPhase {
    RemovingMachine,
    WaitingForNode,
    RecoveringVms,
    RotatingKeys,
    Done,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryStage {
    Pending,
    /// The restore with this operation id fills the VM's disks on its new node.
    Restoring(Uuid),
    Recovered,
    Failed,
}

/// The recovery of one VM of the removed node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryEntry {
    pub project: ProjectId,
    pub vm: VmId,
    /// `PROJECT/NAME`.
    pub name: String,
    pub stage: RecoveryStage,
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalRecord {
    pub version: u32,
    pub node: Name,
    pub phase: RemovalPhase,
    pub restore_vms: bool,
    pub rotate_keys: bool,
    pub requested_by: String,
    pub created_at_ms: i64,
    /// When a server last worked on the removal of the machine, to within a minute.
    pub driven_at_ms: i64,
    /// What the current phase waits for.
    pub detail: String,
    /// The kind, message and hint of the error that ended the removal.
    pub error: Option<(ErrorKind, String, String)>,
    /// `None` until the VMs to bring back have been listed.
    pub recoveries: Option<Vec<RecoveryEntry>>,
    pub keys_rotated: bool,
    pub warnings: Vec<String>,
    /// Nothing is left to do for this record: the node has nothing any more, or another machine has taken its
    /// name.
    pub settled: bool,
}

impl Record for RemovalRecord {}

impl RemovalRecord {
    pub fn new(node: Name, requested_by: &str) -> Self {
        Self {
            version: VERSION,
            node,
            phase: RemovalPhase::RemovingMachine,
            restore_vms: false,
            rotate_keys: false,
            requested_by: requested_by.to_owned(),
            created_at_ms: now_ms(),
            driven_at_ms: now_ms(),
            detail: String::new(),
            error: None,
            recoveries: None,
            keys_rotated: false,
            warnings: Vec::new(),
            settled: false,
        }
    }

    pub const fn has_ended(&self) -> bool {
        matches!(self.phase, RemovalPhase::Done | RemovalPhase::Failed)
    }

    /// Whether the node is gone for good, so that nothing may wait for its agent.
    pub const fn is_node_gone(&self) -> bool {
        let is_past_leases = matches!(
            self.phase,
            RemovalPhase::RecoveringVms | RemovalPhase::RotatingKeys | RemovalPhase::Done
        );
        is_past_leases && !self.settled
    }

    /// Returns the write of this record, guarded by the revision at which the previous one was read.
    pub fn write(&self, revision: i64) -> Result<WriteSet, StoreError> {
        let key = removal_key(&self.node);
        Ok(WriteSet {
            guards: vec![unchanged(&key, revision)],
            writes: vec![encode(&key, self)?],
        })
    }
}

impl Store {
    pub async fn removal(&self, node: &Name) -> Result<Option<Stored<RemovalRecord>>, StoreError> {
        self.get(&removal_key(node)).await
    }

    pub async fn removals(&self) -> Result<Vec<Stored<RemovalRecord>>, StoreError> {
        self.list_all(REMOVALS).await
    }

    /// Whether a node that has no session was removed for good.
    pub async fn is_node_gone(&self, node: &Name) -> Result<bool, StoreError> {
        let removal = self.removal(node).await?;
        Ok(removal.is_some_and(|removal| removal.value.is_node_gone()))
    }
}
