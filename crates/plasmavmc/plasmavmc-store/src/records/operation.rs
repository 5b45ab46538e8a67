//! The record of an operation, through which a user follows a request that completes later.

use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::{Goal, OperationKind, OperationState, VolumeGoal};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::Record;

/// Maximum number of steps stored per operation. Beyond it, the first few steps and the most recent ones are
/// retained.
const MAX_STEPS: usize = 32;
const RETAINED_FIRST_STEPS: usize = 2;
/// The steps that end the copying of data: the first in a disk move, the second in a migration.
const STEPS_AFTER_COPY: [&str; 2] = ["switching", "handed over"];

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
    /// The state of the VM at which the operation is done.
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
    /// The VM's epoch on the destination node. The epoch rises with each new placement.
    pub epoch: u64,
    /// How long the guest had been paused on the source node when the destination took it over.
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
            .find(|step| STEPS_AFTER_COPY.contains(&step.name.as_str()))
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
            // Drop the oldest step that is not among the retained first ones.
            self.steps.remove(RETAINED_FIRST_STEPS);
        }
        self.steps.push(StepRecord {
            name: name.to_owned(),
            at_ms: now_ms,
        });
    }

    /// Ends the operation: as failed if an error message is given, otherwise as done.
    pub fn end(mut self, failure: Option<String>, now_ms: i64) -> Self {
        let (state, step) = match failure {
            None => (OperationState::Done, "done"),
            Some(_) => (OperationState::Failed, "failed"),
        };
        self.state = state;
        self.record_step(step, now_ms);
        self.error = failure;
        self.ended_at_ms = Some(now_ms);
        self
    }
}
