//! A change that is decided but not yet written.

use super::Subject;
use crate::{App, Scope, operation, wire};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_core::OperationKind;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::disks::rewriting;
use plasmavmc_store::operation::{OperationRecord, OperationRef, beginning};
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, power};
use serde_json::{Value, json};
use uuid::Uuid;

#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub app: &'a App,
    pub scope: &'a Scope<'a>,
    pub who: &'a str,
    /// `None` for a queued request, whose permissions were checked when it was accepted.
    pub caller: Option<&'a OpContext>,
    /// The id of the operation, and of what it creates, so that both are the same when a queued request is planned again.
    pub id: Uuid,
}

impl Context<'_> {
    /// Begins the request's operation as the last one of `vm`.
    pub fn begin(&self, kind: OperationKind, vm: &mut VmRecord) -> OperationRecord {
        operation::begin_with_id(self.id, self.who, kind, vm, now_ms())
    }

    /// The response that shows `record` in place of the one in `before`.
    pub fn show(&self, before: &VmView, record: &VmRecord) -> Value {
        let mut after = before.clone();
        after.record.value.clone_from(record);
        json!(wire::vm(&after, &self.app.config().domain))
    }

    /// A change that writes the VM's record and tells its node.
    pub(crate) fn rewrite(
        &self,
        activity: Activity,
        operation: OperationRecord,
        before: &VmView,
        after: VmRecord,
        extra: WriteSet,
    ) -> Result<Planned, ApiError> {
        let response = self.show(before, &after);
        Ok(Planned {
            activity,
            operation: Some(operation),
            write_set: rewriting(&before.record, &after)?.and(extra),
            vm: Some(after),
            ..Planned::nothing(response)
        })
    }
}

pub struct Planned {
    pub activity: Activity,
    /// `None`: there is nothing to do, or an open operation is doing it.
    pub operation: Option<OperationRecord>,
    /// The subject's records after the change.
    pub vm: Option<VmRecord>,
    pub volume: Option<VolumeRecord>,
    /// All writes except that of the operation.
    pub write_set: WriteSet,
    pub fail_points: [&'static str; 2],
    pub response: Value,
}

impl Planned {
    pub fn nothing(response: Value) -> Self {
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

    /// False: something has changed since it was planned.
    #[hearth_service::boxed]
    pub async fn commit(self, store: &Store, subject: &Subject, extra: WriteSet) -> Result<bool, ApiError> {
        let mut write_set = self.write_set.and(extra);
        let mut operation = self.operation;
        if let Some(operation) = &mut operation {
            let last = Some(OperationRef {
                id: operation.id,
                kind: operation.kind,
            });
            if self.vm.is_some_and(|vm| vm.operation == last) {
                write_set = write_set.and(store.succeeding(&subject.vm()?.record.value, operation).await?);
            }
            if self.volume.is_some() {
                for open in store
                    .open_operations(operation.project_id, subject.volume()?.value.operation)
                    .await?
                {
                    operation.add_concurrent(&open.value);
                }
            }
            write_set = write_set.and(beginning(operation)?);
        }
        let committed = store
            .commit_between(self.fail_points, "changing a VM or volume", write_set)
            .await?;
        if let Some(operation) = operation.filter(|_| committed && !store.is_dry_run()) {
            tracing::info!(operation = %operation.id, kind = operation.kind_name(), name = %operation.vm_name, by = operation.who, "operation started");
        }
        Ok(committed)
    }
}
