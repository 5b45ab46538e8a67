//! Storage tasks assigned to nodes, and nodes' claims on storage pools. A task is written in the same
//! transaction as the change that requires it.

pub mod moves;
mod replication;

use chainfire_client::{Compare, Op};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::agent::StorageReport;
use plasmavmc_core::{Alloc, Policy, StorageClass};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::{Record, VERSION};
use crate::db::write_set::delete_record_writes;
use crate::node::NodeSnapshot;
use crate::records::{AssignRecord, DiskMove, VmRecord, VmVolume, VolumeCopy, vm_rewrite};
use crate::{Store, StoreError, encode, keys, retry};

/// Maximum stored length of an error message from a node.
const MAX_ERROR_CHARS: usize = 1000;
const TASKS: &str = "/plasmavmc/v1/storagetasks/";
const ACTION: &str = "recording a storage task";

pub fn tasks_of(node: &str) -> String {
    format!("{TASKS}{node}/")
}

fn key(node: &str, id: &str) -> String {
    format!("{TASKS}{node}/{id}")
}

/// Storage work that a node performs on its own, not as part of running one of its VMs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Destroys a copy, or moves it into the trash item.
    Discard {
        copy: VolumeCopy,
        trash_item: Option<Uuid>,
    },
    /// Copies a detached volume. `from` is set in the task of the sending node, and `to` in that of the
    /// receiving node. A node that does both gets both.
    Move {
        project: ProjectId,
        volume: VolumeId,
        from: Option<VolumeCopy>,
        to: Option<VolumeCopy>,
        /// The other node.
        peer: String,
        /// Where the receiving node listens. Empty until that is known.
        address: String,
    },
    /// Accepts the replication runs of a VM from the node `source`.
    KeepReplica {
        project: ProjectId,
        vm: VmId,
        source: Name,
    },
    DeleteReplica,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TaskRecord {
    version: u32,
    pub id: String,
    node: String,
    pub task: Task,
}

impl Record for TaskRecord {}

fn put(node: &str, id: &str, task: Task) -> Result<Op, StoreError> {
    encode(
        &key(node, id),
        &TaskRecord {
            version: VERSION,
            id: id.to_owned(),
            node: node.to_owned(),
            task,
        },
    )
}

impl VolumeCopy {
    /// Returns the operation that tells `node` to destroy this copy or move it into a trash item.
    pub(crate) fn discard(self, node: &str, trash_item: Option<Uuid>) -> Result<Op, StoreError> {
        put(
            node,
            &Uuid::now_v7().to_string(),
            Task::Discard {
                copy: self,
                trash_item,
            },
        )
    }
}

impl VmRecord {
    pub fn local_volumes(&self) -> impl Iterator<Item = &VmVolume> {
        self.volumes
            .iter()
            .filter(|volume| volume.class == StorageClass::Local)
    }
}

impl NodeSnapshot {
    /// Returns the claimable capacity in bytes of the named pool or, for `None`, the default pool. Returns
    /// `None` if the node has no such pool.
    pub fn pool_capacity(&self, policy: &Policy, pool: Option<&str>) -> Option<u64> {
        let info = &self.info.value;
        let size_bytes = match pool {
            Some(pool) => *info.pools.get(pool)?,
            None => info.capacity.disk_bytes,
        };
        Some(policy.pool_allocatable(size_bytes))
    }

    /// Sets a volume's claim in `alloc` and returns whether it fits. A change that does not grow the pool's
    /// total fits even if the pool is overcommitted.
    pub fn claim_disk(
        &self,
        policy: &Policy,
        alloc: &mut Alloc,
        pool: Option<&str>,
        id: VolumeId,
        bytes: u64,
    ) -> bool {
        let before = alloc.pool_bytes(pool);
        alloc.set_volume(pool, id, bytes);
        self.pool_capacity(policy, pool)
            .is_some_and(|capacity| alloc.pool_bytes(pool) <= capacity.max(before))
    }
}

impl Store {
    /// Applies a node's storage report. A report about work that is no longer assigned to the node is
    /// ignored.
    #[hearth_service::boxed]
    pub async fn apply_storage_report(&self, node: &Name, report: &StorageReport) -> Result<(), StoreError> {
        retry(ACTION, || async {
            // A report on a task has an empty `vm_id`, which does not parse.
            let is_done = match report.vm_id.parse() {
                Ok(vm) => self.apply_vm_storage_report(node, vm, report).await?,
                Err(_) => self.apply_task_report(node, report).await?,
            };
            // After a conflict, `None` makes `retry` start over.
            Ok(is_done.then_some(()))
        })
        .await
    }

    /// Applies a report on a VM's disk move or replication. Returns true if the report was applied or can be
    /// ignored, and false on a conflict.
    async fn apply_vm_storage_report(
        &self,
        node: &Name,
        vm: VmId,
        report: &StorageReport,
    ) -> Result<bool, StoreError> {
        let Some(assign) = self.get::<AssignRecord>(&keys::assign(node, vm)).await? else {
            return Ok(true);
        };
        let project = assign.value.project_id;
        let Some(vm) = self.get::<VmRecord>(&keys::vm(project, vm)).await? else {
            return Ok(true);
        };
        if vm.value.placement.node != *node {
            return Ok(true);
        }

        let current_move = vm.value.disks.current_move.as_deref();
        let Some(disk_move) = current_move.filter(|disk_move| disk_move.id == report.id) else {
            return self.apply_replication_report(node, &vm, report).await;
        };

        // Before the node suspends the guest's I/O, it checks that the control plane can commit the move. The
        // node sends a request number, and waits until that number comes back in the VM's record.
        let asks_for_confirmation = report.request != 0;
        if asks_for_confirmation {
            let mut after = vm.value.clone();
            after.disks.current_move = Some(Box::new(DiskMove {
                request: report.request,
                ..disk_move.clone()
            }));
            return self.commit(ACTION, vm_rewrite(&vm, &after)?).await;
        }
        self.apply_move_report(node, project, disk_move.to.volume, report)
            .await
    }

    /// Applies a report on a [`Task`]. Returns true if the report was applied or can be ignored, and false on
    /// a conflict.
    async fn apply_task_report(&self, node: &Name, report: &StorageReport) -> Result<bool, StoreError> {
        let key = key(node.as_str(), &report.id);
        let Some(stored) = self.get::<TaskRecord>(&key).await? else {
            return Ok(true);
        };
        match stored.value.task {
            Task::Move { project, volume, .. } => self.apply_move_report(node, project, volume, report).await,
            Task::KeepReplica { project, vm, .. } => match self.get(&keys::vm(project, vm)).await? {
                Some(vm) => self.apply_replication_report(node, &vm, report).await,
                None => Ok(true),
            },
            Task::Discard { .. } | Task::DeleteReplica if report.done => {
                self.commit(ACTION, delete_record_writes(&key, stored.revision))
                    .await
            }
            Task::Discard { .. } | Task::DeleteReplica => Ok(true),
        }
    }

    /// Deletes the tasks of removed nodes.
    pub(crate) async fn sweep_storage_tasks(&self, leader: &Compare) -> Result<(), StoreError> {
        let tasks = self.list_all::<TaskRecord>(TASKS).await?;
        if tasks.is_empty() {
            return Ok(());
        }
        let nodes = self.nodes().await?;
        for task in tasks {
            // Keep replica tasks: a new host may join under the lost node's name and then receives the
            // replica.
            let is_replica_task = matches!(task.value.task, Task::KeepReplica { .. });
            let node_exists = nodes.iter().any(|node| node.name.as_str() == task.value.node);
            if !is_replica_task && !node_exists {
                let mut change = delete_record_writes(&key(&task.value.node, &task.value.id), task.revision);
                change.guards.push(leader.clone());
                self.commit(ACTION, change).await?;
            }
        }
        Ok(())
    }
}
