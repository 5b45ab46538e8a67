//! Replication of a VM's local disks to another node. The VM's node runs the schedule, and the replica's node
//! reports the replica's contents.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::Op;
use hearth_types::{Name, VolumeId};
use plasmavmc_client::agent::{ReplicaState, StorageReport};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::storage::Location;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VolumeCopy;
use super::{Task, key, put};
use crate::disks::{DiskState, vm_rewrite};
use crate::records::VmRecord;
use crate::records::VmVolume;
use crate::requests::WriteSet;
use crate::time::now_ms;
use crate::{Store, StoreError, Stored, encode, keys, unchanged};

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
    disks: BTreeMap<String, String>,
    state_files: BTreeSet<String>,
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

    /// Returns the operation that tells the replica's node to delete the replica.
    pub fn delete_replica_op(&self) -> Result<Op, StoreError> {
        put(self.node.as_str(), &self.id, Task::DeleteReplica)
    }

    /// Returns the operation that tells the replica's node to accept replication runs from the VM's node.
    pub fn keep_replica_op(&self, vm: &VmRecord) -> Result<Op, StoreError> {
        put(
            self.node.as_str(),
            &self.id,
            Task::KeepReplica {
                project: vm.project_id,
                vm: vm.id,
                source: vm.placement.node.clone(),
            },
        )
    }
}

impl VmRecord {
    /// Returns the VM's replication if the VM can boot from the replica.
    pub fn bootable_replica(&self) -> Option<&Replication> {
        let replication = self.disks.replication.as_deref()?;
        let has_root = replication.last.as_ref()?.disks.contains_key(ROOT_FILE);
        (has_root == self.boot_volume().is_none()
            && self
                .local_volumes()
                .all(|volume| !volume.boot || replication.contains_volume(volume)))
        .then_some(replication)
    }

    /// Returns the VM's replication if the replica contains every local disk that is not being detached.
    pub fn complete_replica(&self) -> Option<&Replication> {
        self.bootable_replica().filter(|replica| {
            self.local_volumes()
                .all(|volume| volume.detaching || replica.contains_volume(volume))
        })
    }

    /// Returns the pool, ID and size of each disk that a replica claims. The root disk uses the VM's ID.
    pub fn replica_claims(&self) -> impl Iterator<Item = (Option<&str>, VolumeId, u64)> {
        let root = (
            None,
            VolumeId::from_uuid(*self.id.as_uuid()),
            self.resources.disk_bytes,
        );
        self.local_volumes()
            .map(|volume| (volume.pool.as_deref(), volume.id, volume.size_bytes))
            .chain(Some(root).filter(|root| root.2 > 0))
    }

    /// Updates the replication after a migration from `from`. If the VM has moved to its replica's node, the
    /// direction is reversed.
    pub(crate) fn redirect_replication(&mut self, from: &Name) -> Result<Vec<Op>, StoreError> {
        let Some(mut replication) = self.disks.replication.take() else {
            return Ok(Vec::new());
        };
        let mut writes = Vec::new();
        if replication.node == self.placement.node {
            writes.push(replication.delete_replica_op()?);
            *replication = Replication::new(from.clone(), replication.interval_s);
        }
        writes.push(replication.keep_replica_op(self)?);
        self.disks.replication = Some(replication);
        Ok(writes)
    }

    /// Promotes the replica to be the VM's disks, and reverses the direction of replication.
    pub(crate) fn promote(&mut self, old: &Replication, from: &Name) -> Result<Vec<Op>, StoreError> {
        let reversed = Replication::new(from.clone(), old.interval_s);
        let writes = vec![
            Op::delete(key(old.node.as_str(), &old.id)),
            reversed.keep_replica_op(self)?,
        ];
        let root = self.boot_volume().is_none().then(|| ROOT_FILE.to_owned());
        let volumes = self
            .local_volumes()
            .map(|volume| VolumeCopy {
                volume: volume.id,
                location: Location {
                    class: volume.class,
                    node: Some(old.node.to_string()),
                    pool: volume.pool.clone(),
                },
                epoch: volume.epoch,
                size_bytes: volume.size_bytes,
            })
            .collect();
        self.disks = DiskState {
            files: Some(
                old.last
                    .iter()
                    .flat_map(|last| last.state_files.clone())
                    .chain(root)
                    .collect(),
            ),
            replication: Some(Box::new(reversed)),
            promotion: Some(Box::new(Promotion {
                replica: old.id.clone(),
                volumes,
                from: from.clone(),
                at_ms: now_ms(),
                replica_age_s: old.age_ms(now_ms()).unsigned_abs() / 1000,
            })),
            ..DiskState::default()
        };
        Ok(writes)
    }
}

impl Store {
    /// Applies a report from the VM's node or the replica's node. Returns false if the VM changed
    /// concurrently.
    pub(super) async fn apply_replication_report(
        &self,
        node: &Name,
        vm: &Stored<VmRecord>,
        report: &StorageReport,
    ) -> Result<bool, StoreError> {
        let mut after = vm.value.clone();
        let Some(replication) = after
            .disks
            .replication
            .as_mut()
            .filter(|replication| replication.id == report.id)
        else {
            return Ok(true);
        };
        let error = (!report.error.is_empty()).then(|| format!("{:.1000}", report.error));
        let is_receiver = replication.node == *node;
        let has_new_address = is_receiver && error.is_none() && replication.address != report.address;
        if is_receiver && error.is_none() {
            replication.address.clone_from(&report.address);
            replication.last = report.replica.as_ref().map(Into::into);
        } else if is_receiver || report.request == replication.request {
            replication.error = error;
        }
        let key = keys::vm(after.project_id, after.id);
        let change = if has_new_address {
            vm_rewrite(vm, &after)?
        } else {
            WriteSet {
                guards: vec![unchanged(&key, vm.revision)],
                writes: vec![encode(&key, &after)?],
            }
        };
        Ok(after == vm.value || self.commit("recording a replica", change).await?)
    }
}
