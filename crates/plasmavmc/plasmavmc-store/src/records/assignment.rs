//! The records that tell a node which VMs to run and which to remove.
//!
//! The server that holds a node's session watches the node's assignments. Writing one therefore sends the
//! VM's current record to the node.

use hearth_types::ProjectId;
use plasmavmc_core::Hypervisor;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::vm::VmRecord;
use crate::db::codec::{Record, VERSION, is_false};
use crate::{StoreError, Stored, WriteSet, encode, keys, unchanged};

/// A VM's assignment to a node. It holds enough for the node's session to look up the VM's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub epoch: u64,
    pub generation: u64,
    /// How often the reconciler has rewritten the assignment to make the session send it again.
    #[serde(default)]
    pub nudges: u64,
    /// When the assignment was last rewritten for that purpose.
    #[serde(default)]
    pub nudged_at_ms: i64,
}

impl Record for AssignRecord {}

/// A VM instance that was evicted from a node. The node's agent must remove it when it reconnects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedRecord {
    pub version: u32,
    pub epoch: u64,
    pub hypervisor: Hypervisor,
    /// The VM was migrated, so its disks are now on another node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub migrated: bool,
    /// The VM was restarted elsewhere without its directory, which must be moved into this trash item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<Uuid>,
}

impl Record for EvictedRecord {}

/// Returns a new assignment record for the VM's current epoch and generation.
pub fn assignment_of(vm: &VmRecord) -> AssignRecord {
    AssignRecord {
        version: VERSION,
        project_id: vm.project_id,
        epoch: vm.placement.epoch,
        generation: vm.generation,
        nudges: 0,
        nudged_at_ms: 0,
    }
}

/// Returns the writes that store `after` and update its node's assignment, guarded on the VM still being at
/// the revision of `before`.
pub fn vm_rewrite(before: &Stored<VmRecord>, after: &VmRecord) -> Result<WriteSet, StoreError> {
    let key = keys::vm(after.project_id, after.id);
    Ok(WriteSet {
        guards: vec![unchanged(&key, before.revision)],
        writes: vec![
            encode(&key, after)?,
            encode(
                &keys::assign(&after.placement.node, after.id),
                &assignment_of(after),
            )?,
        ],
    })
}
