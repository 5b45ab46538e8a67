//! Ends the operations that no report has ended, and times out those that take too long.

use chainfire_client::Compare;
use plasmavmc_core::{Desired, VolumeGoal};

use crate::db::retention::EndTimes;
use crate::operation::replace_operation_writes;
use crate::records::OperationRecord;
use crate::vm::VmView;
use crate::{Store, StoreError, Stored, keys};

/// Minimum age at which the reconciler examines an open operation. Younger ones are left to the observations
/// that they are waiting for. (Open operations do not outnumber VMs.)
const SETTLE_AFTER_MS: i64 = 3000;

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
        times: &mut EndTimes,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<u64, StoreError> {
        self.read_end_times(
            keys::OPERATIONS,
            |operation: &OperationRecord| operation.ended_at_ms,
            times,
        )
        .await?;
        let mut settled = 0;
        for (key, ended_at_ms) in &times.by_key {
            if ended_at_ms.is_none()
                && let Some(operation) = self.get::<OperationRecord>(&String::from_utf8_lossy(key)).await?
                && operation.value.is_open()
                && now_ms - operation.value.created_at_ms >= SETTLE_AFTER_MS
            {
                let changed = self
                    .settle_operation(&operation, leader, now_ms, limit_ms)
                    .await?;
                if changed {
                    settled += 1;
                }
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
        // A job ends its operation itself.
        if self.job_of(operation).await?.is_some() {
            return Ok(false);
        }
        if operation.volume.is_some() {
            return self.settle_volume(open, leader, now_ms, limit_ms).await;
        }
        let view = self.vm(operation.project_id, operation.vm).await?;
        let next = match &view {
            // The VM is gone with its snapshots, which is what these operations wanted.
            None if operation.goal.desired == Desired::Deleted
                || operation.kind_name() == "delete_snapshot" =>
            {
                operation.clone().end(None, now_ms)
            }
            None => operation
                .clone()
                .end(Some("the VM no longer exists".to_owned()), now_ms),
            Some(view) => {
                let vm = &view.record.value;
                if vm
                    .migration
                    .as_ref()
                    .is_some_and(|migration| migration.operation == operation.id)
                {
                    // The migration ends this operation when it finishes.
                    return Ok(false);
                }
                next_vm_operation_state(operation, view, now_ms, limit_ms)
            }
        };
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
    pub(crate) async fn settle_volume(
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
        let next = match self.volume(operation.project_id, target.id).await? {
            None if target.goal == VolumeGoal::Gone => operation.clone().end(None, now_ms),
            None => operation
                .clone()
                .end(Some("the volume no longer exists".to_owned()), now_ms),
            // Copying a disk has no time limit.
            Some(record) if record.value.volume.moving.is_some() => return Ok(false),
            Some(record) => {
                let next = operation.after_volume(&record.value.volume, now_ms);
                if next.is_open() && now_ms - operation.started_at_ms() >= limit_ms {
                    let reason = next.error.clone().unwrap_or_else(|| "no progress".to_owned());
                    next.end(Some(timeout_message(limit_ms, &reason)), now_ms)
                } else {
                    next
                }
            }
        };
        self.commit_settled_operation(open, &next, leader).await
    }
}
