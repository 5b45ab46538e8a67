//! The operations part of the background sweep.
//!
//! An *operation* is the record that tracks a user's request on a VM or volume. Normally a report from the
//! node ends it. The sweep *settles* the operations that are still open: it ends those that are finished or
//! superseded, and fails those that take too long.

use chainfire_client::Compare;
use plasmavmc_core::{Desired, VolumeGoal};

use crate::db::retention::EndTimes;
use crate::operation::replace_operation_writes;
use crate::records::OperationRecord;
use crate::vm::VmView;
use crate::{Store, StoreError, Stored, keys};

/// Minimum age at which the sweep examines an open operation. A younger operation is probably about to be
/// ended by its node's report.
const SETTLE_AFTER_MS: i64 = 3000;

/// Returns the error of an operation that has timed out. Only the operation fails: the desired state stays,
/// so the node keeps trying to reach it.
fn timeout_message(limit_ms: i64, reason: &str) -> String {
    let minutes = limit_ms / 60_000;
    format!("timed out after {minutes} minutes ({reason}); still retrying")
}

/// Applies the VM's last report to an operation. If that leaves it open, fails it when it is superseded or
/// has timed out.
fn next_vm_operation_state(
    operation: &OperationRecord,
    view: &VmView,
    now_ms: i64,
    limit_ms: i64,
) -> OperationRecord {
    let vm = &view.record.value;
    let next = match view.current_observation() {
        Some(observation) => operation.after_observation(vm, observation, now_ms),
        None => operation.clone(),
    };
    if !next.is_open() {
        return next;
    }

    let has_newer_operation = vm.operation.is_none_or(|last| last.id != operation.id);
    let has_other_goal = vm.desired != operation.goal.desired || vm.paused != operation.goal.paused;
    if has_newer_operation && operation.is_power_change() && has_other_goal {
        return next.end(Some("superseded by a later request".to_owned()), now_ms);
    }
    if now_ms - operation.started_at_ms() < limit_ms {
        return next;
    }

    let reason = match &next.error {
        Some(error) => error.clone(),
        None if view.node_alive => "no progress".to_owned(),
        None => format!("node {} is unreachable", vm.placement.node),
    };
    next.end(Some(timeout_message(limit_ms, &reason)), now_ms)
}

impl Store {
    /// Updates open operations whose VM or volume has changed without advancing them, and fails those that
    /// have run longer than `limit_ms`. Returns the number of operations changed.
    ///
    /// This is idempotent and safe to interrupt at any point.
    pub async fn settle_operations(
        &self,
        end_times: &mut EndTimes,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<u64, StoreError> {
        self.read_end_times(
            keys::OPERATIONS,
            |operation: &OperationRecord| operation.ended_at_ms,
            end_times,
        )
        .await?;
        let mut settled = 0;
        for (key, ended_at_ms) in &end_times.by_key {
            if ended_at_ms.is_some() {
                continue;
            }
            let Some(operation) = self.get::<OperationRecord>(&String::from_utf8_lossy(key)).await? else {
                continue;
            };
            // The operation may have ended since the end times were read.
            let is_due =
                operation.value.is_open() && now_ms - operation.value.created_at_ms >= SETTLE_AFTER_MS;
            if !is_due {
                continue;
            }
            let changed = self
                .settle_operation(&operation, leader, now_ms, limit_ms)
                .await?;
            if changed {
                settled += 1;
            }
        }
        Ok(settled)
    }

    /// Reconciles one open operation. Returns true if it was changed.
    async fn settle_operation(
        &self,
        open: &Stored<OperationRecord>,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<bool, StoreError> {
        let operation = &open.value;
        // An operation that is carried out by a job, such as a backup, is ended by that job.
        if self.job_of(operation).await?.is_some() {
            return Ok(false);
        }
        if operation.volume.is_some() {
            return self.settle_volume_operation(open, leader, now_ms, limit_ms).await;
        }

        let Some(view) = self.vm(operation.project_id, operation.vm).await? else {
            // The VM is gone with its snapshots. For a deletion of either, that is success.
            let is_deletion =
                operation.goal.desired == Desired::Deleted || operation.kind_name() == "delete_snapshot";
            let failure = (!is_deletion).then(|| "the VM no longer exists".to_owned());
            let next = operation.clone().end(failure, now_ms);
            return self.commit_settled_operation(open, &next, leader).await;
        };
        if let Some(migration) = &view.record.value.migration
            && migration.operation == operation.id
        {
            // The migration ends this operation when it finishes.
            return Ok(false);
        }
        let next = next_vm_operation_state(operation, &view, now_ms, limit_ms);
        self.commit_settled_operation(open, &next, leader).await
    }

    /// Replaces `open` with `next` as the leader. Returns true if that changed the record.
    async fn commit_settled_operation(
        &self,
        open: &Stored<OperationRecord>,
        next: &OperationRecord,
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        if *next == open.value {
            return Ok(false);
        }
        let mut write_set = replace_operation_writes(open, next)?;
        write_set.guards.push(leader.clone());
        self.commit("settling an operation", write_set).await
    }

    /// Reconciles an open operation with its volume, or times it out. Returns true if the operation was
    /// changed.
    pub(crate) async fn settle_volume_operation(
        &self,
        open: &Stored<OperationRecord>,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<bool, StoreError> {
        let operation = &open.value;
        let Some(target) = &operation.volume else {
            return Ok(false);
        };
        let Some(record) = self.volume(operation.project_id, target.id).await? else {
            // The volume is gone. For a deletion, that is success.
            let is_deletion = target.goal == VolumeGoal::Gone;
            let failure = (!is_deletion).then(|| "the volume no longer exists".to_owned());
            let next = operation.clone().end(failure, now_ms);
            return self.commit_settled_operation(open, &next, leader).await;
        };
        // Moving a volume copies its data, which has no time limit.
        if record.value.volume.moving.is_some() {
            return Ok(false);
        }

        let mut next = operation.after_volume(&record.value.volume, now_ms);
        let has_timed_out = next.is_open() && now_ms - operation.started_at_ms() >= limit_ms;
        if has_timed_out {
            let reason = next.error.clone().unwrap_or_else(|| "no progress".to_owned());
            next = next.end(Some(timeout_message(limit_ms, &reason)), now_ms);
        }
        self.commit_settled_operation(open, &next, leader).await
    }
}
