//! A change that has been planned but not committed yet, and the context for planning it.

use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_core::OperationKind;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::operation::create_operation_writes;
use plasmavmc_store::records::{OperationRecord, OperationRef, VmRecord, VolumeRecord, vm_rewrite};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::{VmView, power};
use plasmavmc_store::{Store, WriteSet};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Subject, operation};
use crate::{App, Scope, wire};

/// The request that a change is planned for.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub app: &'a App,
    pub scope: &'a Scope<'a>,
    pub actor: &'a str,
    /// `None` for a queued request, whose permissions were checked when it was accepted.
    pub caller: Option<&'a OpContext>,
    /// The id of the operation and of any resource that it creates. It stays the same when a queued request
    /// is planned again.
    pub id: Uuid,
}

impl Context<'_> {
    /// Checks a permission that only some requests of a kind need.
    pub(crate) fn authorize(&self, action: &'static str) -> Result<(), ApiError> {
        if let Some(caller) = self.caller {
            self.app
                .authorize_in_project(caller, action, self.scope.project.name.as_str())?;
        }
        Ok(())
    }

    /// Creates the request's operation and records it as the latest operation of `vm`.
    pub fn begin_operation(&self, kind: OperationKind, vm: &mut VmRecord) -> OperationRecord {
        operation::begin_with_id(self.id, self.actor, kind, vm, now_ms())
    }

    /// Returns the API response for the VM in `before`, with its record replaced by `record`.
    pub fn vm_response(&self, before: &VmView, record: &VmRecord) -> Value {
        let mut after = before.clone();
        after.record.value.clone_from(record);
        json!(wire::vm(&after, &self.app.config().domain))
    }

    /// Plans a change that replaces the VM's record with `after` and notifies its node.
    pub(crate) fn plan_vm_update(
        &self,
        activity: Activity,
        operation: OperationRecord,
        before: &VmView,
        after: VmRecord,
        extra: WriteSet,
    ) -> Result<PlannedChange, ApiError> {
        let response = self.vm_response(before, &after);
        Ok(PlannedChange {
            activity,
            operation: Some(operation),
            write_set: vm_rewrite(&before.record, &after)?.and(extra),
            vm: Some(after),
            ..PlannedChange::no_op(response)
        })
    }
}

/// The result of planning a change: the writes to commit and the response to return.
pub struct PlannedChange {
    /// The kind of work, which decides whether the change may run beside other work in progress.
    pub activity: Activity,
    /// `None` if there is nothing to do, or if an open operation is already doing it.
    pub operation: Option<OperationRecord>,
    /// The records of the subject (the VM or volume that the change acts on) after the change.
    pub vm: Option<VmRecord>,
    pub volume: Option<VolumeRecord>,
    /// All writes except the one for the operation record.
    pub write_set: WriteSet,
    /// The points before and after the commit at which tests can stop the server.
    pub fail_points: [&'static str; 2],
    pub response: Value,
}

impl PlannedChange {
    /// Returns a plan that changes nothing.
    pub fn no_op(response: Value) -> Self {
        Self {
            activity: Activity::Metadata,
            operation: None,
            vm: None,
            volume: None,
            write_set: WriteSet::default(),
            fail_points: power::FAIL_POINTS,
            response,
        }
    }

    /// Commits the change, its operation and `extra` in one transaction. Returns `false` if a record has
    /// changed since planning.
    #[hearth_service::boxed]
    pub async fn commit(self, store: &Store, subject: &Subject, extra: WriteSet) -> Result<bool, ApiError> {
        let mut write_set = self.write_set.and(extra);
        let mut operation = self.operation;
        if let Some(operation) = &mut operation {
            let this_operation = Some(OperationRef {
                id: operation.id,
                kind: operation.kind,
            });

            // An operation that becomes the VM's latest ends the earlier ones that it makes pointless.
            if self.vm.is_some_and(|vm| vm.operation == this_operation) {
                let vm_before = &subject.vm()?.record.value;
                let superseding_writes = store.supersede_operations(vm_before, operation).await?;
                write_set = write_set.and(superseding_writes);
            }
            // A volume's earlier operations stay open beside the new operation, which must list them because
            // the volume's record refers only to its latest operation.
            if self.volume.is_some() {
                let previous_operation = subject.volume()?.value.operation;
                let open_operations = store
                    .open_operations(operation.project_id, previous_operation)
                    .await?;
                for open in open_operations {
                    operation.add_concurrent(&open.value);
                }
            }
            write_set = write_set.and(create_operation_writes(operation)?);
        }

        let committed = store
            .commit_with_fail_points(self.fail_points, "changing a VM or volume", write_set)
            .await?;
        if committed
            && !store.is_dry_run()
            && let Some(operation) = operation
        {
            tracing::info!(
                operation = %operation.id,
                kind = operation.kind_name(),
                name = %operation.vm_name,
                by = operation.requested_by,
                "operation started"
            );
        }
        Ok(committed)
    }
}
