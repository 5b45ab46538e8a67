//! Records of long-running operations.
//!
//! An operation is created in the transaction of the request that starts it, and advanced in the transactions
//! that change the state it is waiting for. The reconciler completes or times out the operations that no such
//! transaction has ended.

use chainfire_client::{Compare, Txn};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::{
    Desired, Goal, OperationKind, OperationState, Phase, Progress, VmObservation, Volume, VolumeGoal,
    progress, volume_progress,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{ObservedRecord, Record, VmRecord};
use crate::requests::{EndTimes, WriteSet};
use crate::{Store, StoreError, Stored, encode, keys, unchanged};

/// Maximum number of steps stored per operation. Beyond it, the first two steps and the most recent ones are
/// retained.
const MAX_STEPS: usize = 32;
/// Minimum age at which the reconciler examines an open operation. Younger ones are left to the observations
/// that they are waiting for. (Open operations do not outnumber VMs.)
const SETTLE_AFTER_MS: i64 = 3000;

/// A reference from a VM's or volume's record to its latest operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRef {
    pub id: Uuid,
    pub kind: OperationKind,
}

/// A long-running operation on a VM or volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    pub version: u32,
    pub id: Uuid,
    pub kind: OperationKind,
    /// What users see instead of `kind`, for kinds that older servers could not read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "shown_as")]
    pub display_kind: Option<String>,
    pub project_id: ProjectId,
    pub vm: VmId,
    pub vm_name: Name,
    /// The principal that requested the operation.
    #[serde(rename = "who")]
    pub requested_by: String,
    pub goal: Goal,
    /// Set for an operation on a volume. `vm` is then the VM that the volume is attached to or detached from,
    /// if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeTarget>,
    /// Set if the operation moves the VM to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "passage")]
    pub migration: Option<MigrationGoal>,
    /// Human-readable description of the progress or result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Earlier operations of the same VM or volume that were open when this one began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub concurrent: Vec<Uuid>,
    pub state: OperationState,
    pub steps: Vec<StepRecord>,
    /// Why the operation failed, or what currently blocks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<i64>,
}

/// The volume that an operation acts on, and the state that it must reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeTarget {
    pub id: VolumeId,
    pub name: Name,
    pub goal: VolumeGoal,
}

/// The source and destination of a migration operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationGoal {
    pub from: Name,
    pub to: Name,
    /// The VM's epoch on the destination node.
    pub epoch: u64,
    /// How long the guest had been paused on the source node at the handover.
    #[serde(default)]
    #[serde(rename = "stood_ms")]
    pub source_downtime_ms: u64,
}

/// A step that an operation has reached, with its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    pub name: String,
    pub at_ms: i64,
}

impl Record for OperationRecord {}

impl OperationRecord {
    /// Sets the kind that users see.
    pub fn with_display_kind(mut self, name: &str) -> Self {
        self.display_kind = Some(name.to_owned());
        self
    }

    /// Returns the kind that users see.
    pub fn kind_name(&self) -> &str {
        self.display_kind.as_deref().unwrap_or(self.kind.as_str())
    }

    /// Returns when the operation's time limit started. Time spent queued or copying data does not count.
    pub(crate) fn started_at_ms(&self) -> i64 {
        if let Some(after_copy) = self
            .steps
            .iter()
            .find(|step| ["switching", "handed over"].contains(&step.name.as_str()))
        {
            return after_copy.at_ms;
        }
        self.steps
            .iter()
            .find(|step| step.name != "queued")
            .map_or(self.created_at_ms, |step| step.at_ms)
    }

    pub const fn is_open(&self) -> bool {
        !self.state.is_finished()
    }

    /// Appends a step, unless it repeats the last one.
    pub fn record_step(&mut self, name: &str, now_ms: i64) {
        if self.steps.last().is_some_and(|last| last.name == name) {
            return;
        }
        if self.steps.len() >= MAX_STEPS {
            self.steps.remove(2);
        }
        self.steps.push(StepRecord {
            name: name.to_owned(),
            at_ms: now_ms,
        });
    }

    /// Ends the operation: as failed if an error message is given, otherwise as done.
    pub fn end(mut self, failure: Option<String>, now_ms: i64) -> Self {
        self.state = match failure {
            None => OperationState::Done,
            Some(_) => OperationState::Failed,
        };
        self.record_step(if failure.is_none() { "done" } else { "failed" }, now_ms);
        self.error = failure;
        self.ended_at_ms = Some(now_ms);
        self
    }

    /// Returns the operation as updated by an observation from the VM's current epoch.
    pub fn after_observation(&self, vm: &VmRecord, observation: &ObservedRecord, now_ms: i64) -> Self {
        if self
            .migration
            .as_ref()
            .is_some_and(|target| observation.epoch < target.epoch)
        {
            // The observation comes from the source node, so it says nothing about the migration's goal.
            return self.clone();
        }
        let vm_state = VmObservation {
            generation: observation.generation,
            phase: observation.phase,
            paused: observation.paused,
            resets: observation.resets,
            reason: &observation.reason,
        };
        let mut next = self.clone();
        match progress(&self.goal, &vm_state) {
            Progress::Pending => {}
            // Only the report on the disks tells whether a rollback has happened.
            Progress::Done | Progress::Failed(_) if vm.is_rolling_back(self.id) => {}
            Progress::Running(phase, error) => {
                next.state = OperationState::Running;
                next.record_step(step_name(phase), now_ms);
                next.error = error;
            }
            Progress::Done => {
                if let Some(target) = &self.migration {
                    next.detail = Some(target.completion_detail(self.goal.desired, observation.downtime_ms));
                }
                next = next.end(None, now_ms);
            }
            Progress::Failed(reason) => next = next.end(Some(reason), now_ms),
        }
        next
    }

    /// Returns the operation as updated by a change to its volume.
    pub(crate) fn after_volume(&self, volume: &Volume, now_ms: i64) -> Self {
        let Some(target) = self.volume.as_ref().filter(|_| volume.moving.is_none()) else {
            return self.clone();
        };
        let mut next = self.clone();
        match volume_progress(target.goal, volume) {
            Ok(None) => next = next.end(None, now_ms),
            Err(_)
                if matches!(target.goal, VolumeGoal::Attached(_))
                    && self.error.is_none()
                    && volume.last_error.is_none() =>
            {
                next.detail = Some("a later request is detaching it again".to_owned());
                next = next.end(None, now_ms);
            }
            Err(reason) => next = next.end(Some(reason), now_ms),
            Ok(Some(reason)) if reason.is_empty() => next.error = None,
            Ok(Some(reason)) => {
                next.state = OperationState::Running;
                next.record_step("trouble", now_ms);
                next.error = Some(reason);
            }
        }
        next
    }
}

impl MigrationGoal {
    /// Describes the completed migration. The reported downtime is the sum of the guest's pauses on both
    /// nodes.
    fn completion_detail(&self, desired: Desired, target_downtime_ms: u64) -> String {
        if desired == Desired::Stopped {
            return format!("moved from {} to {}", self.from, self.to);
        }
        let downtime_ms = self.source_downtime_ms + target_downtime_ms;
        format!(
            "migrated from {} to {} with {downtime_ms} ms of downtime",
            self.from, self.to
        )
    }
}

const fn step_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Scheduled => "scheduled",
        Phase::Preparing => "preparing",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "trouble",
        Phase::Gone => "gone",
    }
}

impl Store {
    pub async fn operation(
        &self,
        project: ProjectId,
        id: Uuid,
    ) -> Result<Option<Stored<OperationRecord>>, StoreError> {
        self.get(&keys::operation(project, id)).await
    }

    /// Returns the writes that advance the VM's open operations, for the transaction that stores an
    /// observation.
    pub async fn advance_operations_writes(
        &self,
        vm: &VmRecord,
        observation: &ObservedRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        self.open_operation_updates(vm.project_id, vm.operation, |open| {
            open.after_observation(vm, observation, now_ms)
        })
        .await
    }

    /// Returns the writes that complete the VM's open operations, for the transaction that releases the VM.
    pub(crate) async fn complete_operations_writes(
        &self,
        vm: &VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        self.open_operation_updates(vm.project_id, vm.operation, |open| open.clone().end(None, now_ms))
            .await
    }

    /// Returns a page of operations, oldest first, and the cursor for the next page if there is one.
    pub async fn operations_page(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<Stored<OperationRecord>>, Option<Uuid>), StoreError> {
        let (records, more) = self
            .page::<OperationRecord>("listing operations", prefix, after, limit)
            .await?;
        let next = records.last().filter(|_| more).map(|last| last.value.id);
        Ok((records, next))
    }

    /// Like [`Self::operations_page`], but newest first.
    pub async fn newest_operations(
        &self,
        prefix: &str,
        before: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<Stored<OperationRecord>>, Option<Uuid>), StoreError> {
        use chainfire_client::wire::etcdserverpb::{RangeRequest, range_request::SortOrder};
        let range = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: before.map_or_else(
                || chainfire_client::prefix_end(prefix.as_bytes()),
                |id| format!("{prefix}{id}").into(),
            ),
            limit: limit.into(),
            sort_order: SortOrder::Descend.into(),
            ..RangeRequest::default()
        };
        let page = self
            .client()
            .range(range)
            .await
            .map_err(crate::while_doing("listing operations"))?;
        let records = page
            .kvs
            .into_iter()
            .map(|kv| crate::decode::<OperationRecord>(&kv.into()));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        let next = records.last().filter(|_| page.more).map(|last| last.value.id);
        Ok((records, next))
    }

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
                settled += u64::from(
                    self.settle_operation(&operation, leader, now_ms, limit_ms)
                        .await?,
                );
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
        if self.job_of(operation).await?.is_some() {
            return Ok(false);
        }
        if operation.volume.is_some() {
            return self.settle_volume(open, leader, now_ms, limit_ms).await;
        }
        let view = self.vm(operation.project_id, operation.vm).await?;
        let next = match &view {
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
                let observation = view.observed.as_ref().map(|observation| &observation.value);
                let observation = observation.filter(|observation| observation.epoch == vm.placement.epoch);
                let next = observation.map_or_else(
                    || operation.clone(),
                    |observation| operation.after_observation(vm, observation, now_ms),
                );
                let has_newer_operation = vm.operation.is_none_or(|last| last.id != operation.id);
                if next.is_open()
                    && has_newer_operation
                    && operation.is_power_change()
                    && (vm.desired, vm.paused) != (operation.goal.desired, operation.goal.paused)
                {
                    next.end(Some("superseded by a later request".to_owned()), now_ms)
                } else if next.is_open() && now_ms - operation.started_at_ms() >= limit_ms {
                    let reason = next.error.clone().unwrap_or_else(|| {
                        if view.node_alive {
                            "no progress".to_owned()
                        } else {
                            format!("node {} is unreachable", vm.placement.node)
                        }
                    });
                    let minutes = limit_ms / 60_000;
                    let text = format!("timed out after {minutes} minutes ({reason}); still retrying");
                    next.end(Some(text), now_ms)
                } else {
                    next
                }
            }
        };
        if next == *operation {
            return Ok(false);
        }
        let write_set = replace_operation_writes(open, &next)?;
        let txn = Txn::new()
            .when(write_set.guards)
            .when([leader.clone()])
            .then(write_set.writes);
        Ok(self.txn("settling an operation", txn).await?.succeeded)
    }
}

/// Returns the write that creates an operation, for the transaction of its request.
pub fn create_operation_writes(operation: &OperationRecord) -> Result<WriteSet, StoreError> {
    let key = keys::operation(operation.project_id, operation.id);
    Ok(WriteSet {
        guards: Vec::new(),
        writes: vec![encode(&key, operation)?],
    })
}

/// Returns the guarded write that replaces `before` with `after`. It is empty if they are equal.
pub fn replace_operation_writes(
    before: &Stored<OperationRecord>,
    after: &OperationRecord,
) -> Result<WriteSet, StoreError> {
    if before.value == *after {
        return Ok(WriteSet::default());
    }
    let key = keys::operation(after.project_id, after.id);
    Ok(WriteSet {
        guards: vec![unchanged(&key, before.revision)],
        writes: vec![encode(&key, after)?],
    })
}
