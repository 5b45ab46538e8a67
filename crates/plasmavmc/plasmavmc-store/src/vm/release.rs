//! The last step of a VM's deletion, after its node has reported that the guest is gone.

use std::collections::BTreeMap;

use chainfire_client::{Compare, Op, Txn};
use plasmavmc_core::CounterReading;

use super::snapshot;
use crate::node::alloc_op;
use crate::quota::{placement_guards, placement_writes};
use crate::records::{AllocRecord, VmRecord};
use crate::{Store, StoreError, Stored, keys, revision_of, unchanged};

impl Store {
    /// Deletes a VM and releases its claims in one transaction. `meter` is the last reading of the guest's
    /// counters.
    ///
    /// Returns false if the VM or another record involved changed since it was read.
    pub(crate) async fn release_vm(
        &self,
        vm: &Stored<VmRecord>,
        leader: Option<Compare>,
        meter: Option<CounterReading>,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        let record = &vm.value;
        // The lock only reduces conflicts, so the release can proceed without it. Its semaphores are never
        // closed anyway.
        let _lock = self.freeing_locks.acquire(record.project_id).await.ok();
        let alloc_key = keys::node_alloc(&record.placement.node);
        let alloc = self.get::<AllocRecord>(&alloc_key).await?;
        let alloc_revision = revision_of(alloc.as_ref());
        let inputs = self.placement_inputs(record.project_id, &record.groups).await?;
        let vm_key = keys::vm(record.project_id, record.id);
        let mut guards = vec![
            unchanged(&vm_key, vm.revision),
            unchanged(&alloc_key, alloc_revision),
        ];
        guards.extend(placement_guards(record.project_id, &inputs));

        // Delete the VM's own keys.
        let mut writes = vec![
            Op::delete(&vm_key),
            Op::delete(keys::observed(record.id)),
            Op::delete(keys::assign(&record.placement.node, record.id)),
            Op::delete(keys::vm_name(record.project_id, &record.name)),
            Op::delete(keys::address(record.network_number(), record.placement.address)),
            Op::delete(plasmavmc_client::names::key(&record.project, &record.name)),
        ];
        if let Some(key) = &record.idempotency_key {
            writes.push(Op::delete(keys::idempotency(record.project_id, key)));
        }
        if let Some(replication) = &record.disks.replication {
            writes.push(replication.delete_replica_op()?);
        }

        // A VM in the trash keeps its snapshot records, so that it can be restored with them.
        if let Some(item) = self.trash_vm_op(record).await? {
            writes.extend([item, Op::put(keys::TRASH_SYNC_SIGNAL, "")]);
        } else if record
            .node_requirements
            .features
            .contains(snapshot::SNAPSHOTS_FEATURE)
        {
            writes.push(Op::delete_prefix(snapshot::keys_of(record.project_id, record.id)));
        }

        // Release the quota, the placement groups and the node's capacity.
        let mut used = inputs.quota.value.used.without(record.claim());
        used.volume_bytes = used.volume_bytes.saturating_sub(record.snapshots.size_bytes());
        writes.extend(placement_writes(record.project_id, &inputs, used, |members| {
            members.remove(&record.id);
        })?);
        if let Some(mut alloc) = alloc {
            alloc.value.alloc.release(record.id);
            writes.push(alloc_op(&alloc_key, &alloc.value)?);
        }

        // Commit that together with the changes to operations, volumes, usage and the other NICs.
        let operation = self.complete_operations_writes(record, now_ms).await?;
        let volumes = self.release_volumes_writes(record, now_ms).await?;
        let usage = self.meter_release(record, meter, now_ms).await?;
        let ports = self
            .claim_updates(record.id, &record.additional_claims(), &BTreeMap::new())
            .await?;
        let txn = Txn::new()
            .when(ports.guards)
            .then(ports.writes)
            .when(volumes.guards)
            .then(volumes.writes)
            .when(guards)
            .when(operation.guards)
            .when(leader)
            .then(writes)
            .then(operation.writes)
            .when(usage.guards)
            .then(usage.writes);
        self.fail_points.reach("release.decided").await;
        let outcome = self.txn("freeing a VM", txn).await?;
        self.fail_points.reach("release.written").await;
        Ok(outcome.succeeded)
    }
}
