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
        // Older servers know neither updates nor reboots. An update is therefore stored as a `Start` and a
        // reboot as a `Reset`, each with its real name in `display_kind`.
        match (self.kind, self.display_kind.as_deref()) {
            (OperationKind::Start, Some("update" | "rebuild")) => Some(Activity::Update),
            (OperationKind::Start | OperationKind::Rescue | OperationKind::Unrescue, None) => {
                Some(Activity::Start)
            }
            // A reboot.
            (OperationKind::Reset, Some(_)) => Some(Activity::Start),
            (OperationKind::Stop, _) => Some(Activity::Stop),
            // A plain reset is admitted by the same rules as a pause.
            (OperationKind::Pause | OperationKind::Resume, _) | (OperationKind::Reset, None) => {
                Some(Activity::Pause)
            }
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

    /// Lists `earlier` as still open beside this operation, unless the list is full.
    pub fn add_concurrent(&mut self, earlier: &Self) {
        if self.concurrent.len() < MAX_CONCURRENT {
            self.concurrent.push(earlier.id);
        }
    }

    /// Returns the state that this operation should have once `next` has begun on `vm`.
    ///
    /// The operation fails if `next` undoes or interrupts it. If it takes effect regardless of `next`, it is
    /// never reported as failed.
    fn followed_by(&self, next: &Self, vm: &VmRecord) -> Self {
        let fail = |message: String| self.clone().end(Some(message), now_ms());
        let next_deletes_vm = next.goal.desired == Desired::Deleted;

        // A rollback to a snapshot is interrupted by a deletion and by another rollback.
        let is_same_kind = next.kind_name() == self.kind_name();
        if vm.is_rolling_back(self.id) && (next_deletes_vm || is_same_kind) {
            return fail(format!(
                "{}; some disks may have been rolled back",
                next.superseded_message()
            ));
        }

        // Entering or leaving rescue mode is superseded by another such request, if that changes the VM.
        let is_rescue =
            |operation: &Self| matches!(operation.kind, OperationKind::Rescue | OperationKind::Unrescue);
        let next_changes_vm = next.goal.generation > vm.generation;
        if is_rescue(self) && is_rescue(next) && next_changes_vm {
            return fail(next.superseded_message());
        }

        let wants_same_power_state =
            self.goal.desired == next.goal.desired && self.goal.paused == next.goal.paused;
        if wants_same_power_state {
            return self.clone();
        }
        if self.is_power_change() {
            return fail(next.superseded_message());
        }

        if next_deletes_vm {
            // A deleted VM never finishes its creation, and never retries a failing change.
            if self.kind == OperationKind::Create || self.error.is_some() {
                return fail(next.superseded_message());
            }
            // Any other change is already stored, and the deletion leaves nothing to wait for.
            let failure = None;
            return self.clone().end(failure, now_ms());
        }

        // The change still takes effect. The operation now ends when the VM reaches the new power state.
        Self {
            goal: next.goal,
            ..self.clone()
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
    /// Returns the open operations of a VM or volume, oldest first. `latest` is the operation that its record
    /// refers to.
    #[hearth_service::boxed]
    pub async fn open_operations(
        &self,
        project: ProjectId,
        latest: Option<OperationRef>,
    ) -> Result<Vec<Stored<OperationRecord>>, StoreError> {
        let mut operations = Vec::new();
        if let Some(reference) = latest
            && let Some(stored) = self.operation(project, reference.id).await?
        {
            for id in &stored.value.concurrent {
                operations.extend(self.operation(project, *id).await?);
            }
            operations.push(stored);
        }
        operations.retain(|operation| operation.value.is_open());
        Ok(operations)
    }

    /// Returns the writes that apply `change` to each of the [`Self::open_operations`].
    pub(crate) async fn open_operation_updates(
        &self,
        project: ProjectId,
        latest: Option<OperationRef>,
        mut change: impl FnMut(&OperationRecord) -> OperationRecord,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        for operation in self.open_operations(project, latest).await? {
            let updated = change(&operation.value);
            write_set = write_set.and(replace_operation_writes(&operation, &updated)?);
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
