//! Records of long-running operations.
//!
//! An operation is created in the transaction of the request that starts it, and advanced in the transactions
//! that change the state it is waiting for, such as the one that stores an *observation*, a node's report on
//! a VM. A background task completes or times out the operations that no such transaction has ended.

mod concurrent;
pub mod idempotency;
mod progress;

use hearth_types::ProjectId;
use uuid::Uuid;

use crate::records::{ObservedRecord, OperationRecord, VmRecord};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged, while_doing};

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
        let failure = None;
        self.open_operation_updates(vm.project_id, vm.operation, |open| {
            open.clone().end(failure.clone(), now_ms)
        })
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
        let next = if more {
            records.last().map(|last| last.value.id)
        } else {
            None
        };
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
        // The end of a range is exclusive, so the page starts just below the cursor.
        let range_end = match before {
            Some(id) => format!("{prefix}{id}").into(),
            None => chainfire_client::prefix_end(prefix.as_bytes()),
        };
        let range = RangeRequest {
            key: prefix.to_owned().into(),
            range_end,
            limit: limit.into(),
            sort_order: SortOrder::Descend.into(),
            ..RangeRequest::default()
        };
        let page = self
            .client()
            .range(range)
            .await
            .map_err(while_doing("listing operations"))?;
        let records = page
            .kvs
            .into_iter()
            .map(|kv| decode::<OperationRecord>(&kv.into()));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        let next = if page.more {
            records.last().map(|last| last.value.id)
        } else {
            None
        };
        Ok((records, next))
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
