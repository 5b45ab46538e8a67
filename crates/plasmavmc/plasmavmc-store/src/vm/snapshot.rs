//! Storage of VM snapshots. Each has a short entry in the VM's record, which is sent to the VM's node, and a
//! separate record with the VM's configuration.
//!
//! ```text
//!   Creating ──taken──> Ready <──found / not found──> Lost
//!      │                  │                            │
//!      │ failed or        │ deleted                    │ deleted
//!      │ deleted          v                            │
//!      └─────────────> Deleting <──────────────────────┘
//!                         └──the node confirms the deletion──> (gone)
//! ```

use chainfire_client::Op;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::truncate;
use hearth_types::{Labels, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::agent::{SnapshotReport, SnapshotStatus};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::snapshots::VmSnapshotState as State;
use plasmavmc_core::Desired;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::identity::Identity;
use crate::db::codec::{Record, base_version, newest_version};
use crate::operation::replace_operation_writes;
use crate::quota::quota_op;
use crate::records::{AssignRecord, OperationRecord, Snapshots, VmRecord};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, retry, unchanged};

/// Feature in a VM's node requirements that marks its disks as possibly having snapshot layers. Every agent
/// reports this feature, so it does not restrict placement.
pub const SNAPSHOTS_FEATURE: &str = "snapshots";
pub(crate) const PREFIX: &str = "/plasmavmc/v1/snapshots/";
/// Maximum stored length of an error message from a node.
const MAX_REASON_CHARS: usize = 1000;

/// The snapshot metadata that only the control plane needs. A snapshot that was recovered from its node has
/// no such record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub id: Uuid,
    pub description: String,
    pub config: VmConfig,
    /// Absent in the snapshots of older builds.
    pub identity: Option<Identity>,
    /// The requester. A schedule deletes only the snapshots that it created.
    #[serde(default)]
    pub created_by: String,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Record for SnapshotRecord {}

/// Returns the key prefix of a VM's snapshot records.
pub fn keys_of(project: ProjectId, vm: VmId) -> String {
    format!("{PREFIX}{project}/{vm}/")
}

pub fn key(vm: &VmRecord, snapshot: Uuid) -> String {
    format!("{}{snapshot}", keys_of(vm.project_id, vm.id))
}

/// An operation that a node's report ends.
struct EndedOperation {
    id: Uuid,
    /// `None` if it succeeded.
    error: Option<String>,
}

impl Snapshots {
    /// Applies a node's report. Returns the operations that the report ends.
    fn apply_report(&mut self, report: &SnapshotReport) -> Vec<EndedOperation> {
        let mut ended = Vec::new();
        // An empty error in a report means that there is none.
        let truncate_error = |error: &str| (!error.is_empty()).then(|| truncate(error, MAX_REASON_CHARS));
        // The closure returns whether the entry is kept. An entry is removed only when the node confirms its
        // deletion.
        self.entries.retain_mut(|entry| {
            let id = entry.id.to_string();
            let Some(reported) = report.snapshots.iter().find(|reported| reported.id == id) else {
                return true;
            };
            let error: Option<String> = truncate_error(&reported.error);
            // Ends the operation that waits for this snapshot, as a success if `error` is `None`.
            let mut end_operation = |error: Option<String>| {
                if let Some(operation) = entry.operation.take() {
                    ended.push(EndedOperation { id: operation, error });
                }
            };
            match (entry.state, reported.status()) {
                (State::Creating, SnapshotStatus::Ready) => {
                    end_operation(None);
                    entry.state = State::Ready;
                    entry.consistent = reported.consistent;
                }
                (State::Creating, SnapshotStatus::Failed) => {
                    end_operation(Some(error.unwrap_or_default()));
                    // The node must remove what the failed attempt has left.
                    entry.state = State::Deleting;
                }
                (State::Ready, SnapshotStatus::Failed) => {
                    entry.state = State::Lost;
                    entry.reason = error;
                }
                (State::Lost, SnapshotStatus::Ready) => {
                    entry.state = State::Ready;
                    entry.reason = None;
                }
                // The node has not finished the deletion. Show its last error, if any.
                (State::Deleting, SnapshotStatus::Pending) => entry.reason = error,
                (State::Deleting, SnapshotStatus::Deleted) => {
                    end_operation(None);
                    return false;
                }
                _ => {}
            }
            true
        });

        // The report names the rollback that has finished, if there is one.
        if let Some(rollback) = self.rollback
            && rollback.operation.to_string() == report.rollback_id
        {
            self.rollback = None;
            // Only a failed rollback ends the operation here. After a successful one, it ends when the VM
            // runs again.
            if let Some(error) = truncate_error(&report.rollback_error) {
                ended.push(EndedOperation {
                    id: rollback.operation,
                    error: Some(error),
                });
            }
        }
        ended
    }
}

impl VmRecord {
    /// Refuses to detach a volume that a snapshot needs.
    pub fn check_detachable(&self, volume: VolumeId) -> Result<(), ApiError> {
        let holders = self
            .snapshots
            .entries
            .iter()
            .filter(|entry| entry.volumes.contains(&volume));
        let names: Vec<String> = holders.map(|entry| format!("`{}`", entry.name)).collect();
        if names.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the volume is part of snapshots of VM `{}`: {}",
            self.name,
            names.join(", ")
        );
        Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint("delete them with `hearth vm snapshot delete`, or copy the volume"))
    }
}

impl Store {
    pub async fn snapshot(&self, vm: &VmRecord, id: Uuid) -> Result<Option<SnapshotRecord>, StoreError> {
        Ok(self.get(&key(vm, id)).await?.map(|stored| stored.value))
    }

    /// Applies a node's report on a VM's snapshots, and updates the quota and the operations in the same
    /// transaction. The report is ignored unless `node` and `epoch` are those of the VM's current placement.
    pub async fn apply_snapshot_report(
        &self,
        node: &Name,
        vm: VmId,
        epoch: u64,
        report: &SnapshotReport,
        now_ms: i64,
    ) -> Result<(), StoreError> {
        retry("accepting a report on snapshots", || {
            self.try_apply_snapshot_report(node, vm, epoch, report, now_ms)
        })
        .await
    }

    /// Makes one attempt of [`Self::apply_snapshot_report`]. Returns `None` after a conflict, which makes
    /// `retry` start over.
    async fn try_apply_snapshot_report(
        &self,
        node: &Name,
        vm: VmId,
        epoch: u64,
        report: &SnapshotReport,
        now_ms: i64,
    ) -> Result<Option<()>, StoreError> {
        let Some(assign) = self.get::<AssignRecord>(&keys::assign(node, vm)).await? else {
            return Ok(Some(()));
        };
        let project = assign.value.project_id;
        let Some(stored) = self.get::<VmRecord>(&keys::vm(project, vm)).await? else {
            return Ok(Some(()));
        };
        let before = &stored.value;
        if before.placement.node != *node || before.placement.epoch != epoch {
            return Ok(Some(()));
        }

        // Until a rebuild has retired the old disks, the report is about those.
        if before.disks.rebuild.is_some() && before.desired != Desired::Deleted {
            return Ok(Some(()));
        }

        // Update the snapshots, and end the operations that waited for them.
        let mut write_set = WriteSet::default();
        let mut after = before.next_generation();
        for EndedOperation { id, error } in after.snapshots.apply_report(report) {
            if let Some(operation) = self.operation(project, id).await?
                && operation.value.is_open()
            {
                let ended = operation.value.clone().end(error, now_ms);
                write_set = write_set.and(replace_operation_writes(&operation, &ended)?);
            }
        }

        // Note a successful rollback in its operation.
        if let Some(rollback) = before.snapshots.rollback
            && after.snapshots.rollback.is_none()
            && report.rollback_error.is_empty()
            && let Some(operation) = self.operation(project, rollback.operation).await?
        {
            write_set = write_set.and(rollback_success_writes(&operation, now_ms)?);
        }

        // A clone needs its source VM until its disks have been copied or the clone is being deleted.
        let is_clone_finished = report.cloned || before.desired == Desired::Deleted;
        if is_clone_finished && let Some(source) = after.snapshots.clone_source.take() {
            write_set = write_set.and(self.finish_clone_writes(project, source.vm, vm).await?);
        }

        if after.snapshots == before.snapshots {
            return Ok(Some(()));
        }
        write_set = write_set.and(self.release_snapshots_writes(before, &after).await?);
        self.fail_points().reach("snapshot.heard").await;
        let committed = self.change_desired(&stored, &after, write_set).await?;
        Ok(committed.then_some(()))
    }

    /// Returns the write that removes `clone` from its source VM's pending clones.
    async fn finish_clone_writes(
        &self,
        project: ProjectId,
        source: VmId,
        clone: VmId,
    ) -> Result<WriteSet, StoreError> {
        let key = keys::vm(project, source);
        let Some(mut source) = self.get::<VmRecord>(&key).await? else {
            return Ok(WriteSet::default());
        };
        source.value.snapshots.clones.retain(|id| *id != clone);
        Ok(WriteSet {
            guards: vec![unchanged(&key, source.revision)],
            writes: vec![encode(&key, &source.value)?],
        })
    }

    /// Returns the writes that delete the records of the snapshots that `after` no longer has, and release
    /// their quota.
    async fn release_snapshots_writes(
        &self,
        before: &VmRecord,
        after: &VmRecord,
    ) -> Result<WriteSet, StoreError> {
        let remains = |id| after.snapshots.entries.iter().any(|entry| entry.id == id);
        let removed: Vec<_> = before
            .snapshots
            .entries
            .iter()
            .filter(|entry| !remains(entry.id))
            .collect();
        if removed.is_empty() {
            return Ok(WriteSet::default());
        }
        let no_groups = [];
        let mut quota = self.placement_inputs(before.project_id, no_groups).await?.quota;
        let freed_bytes: u64 = removed.iter().map(|entry| entry.size_bytes).sum();
        let used = &mut quota.value.used;
        used.volume_bytes = used.volume_bytes.saturating_sub(freed_bytes);
        let mut writes: Vec<Op> = removed
            .iter()
            .map(|entry| Op::delete(key(before, entry.id)))
            .collect();
        writes.push(quota_op(before.project_id, &quota.value)?);
        Ok(WriteSet {
            guards: vec![unchanged(&keys::quota(before.project_id), quota.revision)],
            writes,
        })
    }
}

/// Returns the writes that note a successful rollback in its operation.
fn rollback_success_writes(operation: &Stored<OperationRecord>, now_ms: i64) -> Result<WriteSet, StoreError> {
    let mut next = operation.value.clone();
    next.detail = Some("the disks were rolled back".to_owned());
    // If the operation has already timed out, mark it as done: a failure would suggest that the disks are
    // unchanged.
    if !next.is_open() {
        next = next.end(None, now_ms);
    }
    replace_operation_writes(operation, &next)
}
