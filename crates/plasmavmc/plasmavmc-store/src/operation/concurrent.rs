//! Concurrent operations on one VM or volume.
//!
//! Several operations can be open at once. The VM's or volume's record refers to the latest one, which lists
//! the others in its `concurrent` field.
//!
//! An operation's *goal* is the state of the VM at which it ends. Its *activity* is the kind of work that
//! later requests may have to wait for.

use hearth_types::ProjectId;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, OperationKind};

use super::replace_operation_writes;
use crate::records::{OperationRecord, OperationRef, VmRecord};
use crate::time::now_ms;
use crate::{Store, StoreError, Stored, WriteSet};

/// Maximum number of earlier operations that one transaction advances together with the latest. The
/// reconciler advances any further ones.
const MAX_CONCURRENT: usize = 4;

impl OperationRecord {
    /// Returns the activity of this open operation, or `None` if the activity is derived from the VM's or
    /// volume's record instead.
    pub fn activity(&self) -> Option<Activity> {
        // Newer requests are stored under an older kind with a display name: an update as a `Start`, and a
        // reboot as a `Reset`.
        match (self.kind, self.display_kind.as_deref()) {
            (OperationKind::Start, Some("update")) => Some(Activity::Update),
            (OperationKind::Start | OperationKind::Rescue | OperationKind::Unrescue, None)
            | (OperationKind::Reset, Some(_)) => Some(Activity::Start),
            (OperationKind::Stop, _) => Some(Activity::Stop),
            (OperationKind::Pause | OperationKind::Resume | OperationKind::Reset, _) => Some(Activity::Pause),
            (OperationKind::AttachVolume, _) => Some(Activity::Attach),
            (OperationKind::DetachVolume, _) => Some(Activity::Detach),
            (OperationKind::ResizeVolume, _) => Some(Activity::Resize),
            _ => None,
        }
    }

    /// Whether the operation only changes the power state.
    pub(crate) fn is_power_change(&self) -> bool {
        matches!(
            self.activity(),
            Some(Activity::Start | Activity::Stop | Activity::Pause)
        )
    }

    /// Returns the error message for an operation that this one supersedes.
    pub fn superseded_message(&self) -> String {
        format!(
            "superseded by `{}` from {} (operation {})",
            self.kind_name(),
            self.requested_by,
            self.id
        )
    }

    pub fn add_concurrent(&mut self, earlier: &Self) {
        if self.concurrent.len() < MAX_CONCURRENT {
            self.concurrent.push(earlier.id);
        }
    }

    /// Returns the state that this operation should have once `next` has begun on `vm`.
    ///
    /// An operation that takes effect regardless of `next` is never reported as failed. It adopts the goal of
    /// `next`, and ends when the VM reaches the new power state.
    fn followed_by(&self, next: &Self, vm: &VmRecord) -> Self {
        let end = |error| self.clone().end(error, now_ms());
        let next_deletes_vm = next.goal.desired == Desired::Deleted;
        let is_rescue =
            |operation: &Self| matches!(operation.kind, OperationKind::Rescue | OperationKind::Unrescue);
        let interrupts_rollback =
            vm.is_rolling_back(self.id) && (next_deletes_vm || next.kind_name() == self.kind_name());
        let replaces_rescue = is_rescue(self) && is_rescue(next) && next.goal.generation > vm.generation;
        let has_same_goal = self.goal.desired == next.goal.desired && self.goal.paused == next.goal.paused;
        // A deleted VM never finishes its creation, and never retries a failing change.
        let is_lost_by_deletion =
            next_deletes_vm && (self.kind == OperationKind::Create || self.error.is_some());

        if interrupts_rollback {
            end(Some(format!(
                "{}; some disks may have been rolled back",
                next.superseded_message()
            )))
        } else if replaces_rescue {
            end(Some(next.superseded_message()))
        } else if has_same_goal {
            self.clone()
        } else if self.is_power_change() || is_lost_by_deletion {
            end(Some(next.superseded_message()))
        } else if next_deletes_vm {
            // The change is stored, and the deletion leaves nothing to wait for.
            end(None)
        } else {
            Self {
                goal: next.goal,
                ..self.clone()
            }
        }
    }
}

impl VmRecord {
    pub(crate) fn is_rolling_back(&self, operation: uuid::Uuid) -> bool {
        self.snapshots
            .rollback
            .is_some_and(|rollback| rollback.operation == operation)
    }
}

impl Store {
    /// Returns the open operations of a VM or volume, oldest first. `last` is the operation that its record
    /// refers to.
    #[hearth_service::boxed]
    pub async fn open_operations(
        &self,
        project: ProjectId,
        last: Option<OperationRef>,
    ) -> Result<Vec<Stored<OperationRecord>>, StoreError> {
        let mut operations = Vec::new();
        if let Some(last) = last
            && let Some(last) = self.operation(project, last.id).await?
        {
            for id in &last.value.concurrent {
                operations.extend(self.operation(project, *id).await?);
            }
            operations.push(last);
        }
        operations.retain(|operation| operation.value.is_open());
        Ok(operations)
    }

    /// Returns the writes that apply `change` to each of the [`Self::open_operations`].
    pub(crate) async fn open_operation_updates(
        &self,
        project: ProjectId,
        last: Option<OperationRef>,
        mut change: impl FnMut(&OperationRecord) -> OperationRecord,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        for operation in self.open_operations(project, last).await? {
            write_set = write_set.and(replace_operation_writes(&operation, &change(&operation.value))?);
        }
        Ok(write_set)
    }

    /// Returns the writes that end the operations of `vm` that `next` supersedes. Those that stay open are
    /// added to the `concurrent` list of `next`.
    pub async fn supersede_operations(
        &self,
        vm: &VmRecord,
        next: &mut OperationRecord,
    ) -> Result<WriteSet, StoreError> {
        self.open_operation_updates(vm.project_id, vm.operation, |operation| {
            let updated = operation.followed_by(next, vm);
            if updated.is_open() {
                next.add_concurrent(&updated);
            }
            updated
        })
        .await
    }
}
