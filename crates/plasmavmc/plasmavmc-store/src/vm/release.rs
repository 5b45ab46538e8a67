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
        // Releases in one project all write its quota record, so they take turns. The lock only reduces
        // conflicts: if acquiring it fails, the release can proceed without it.
        let _lock = self.freeing_locks.acquire(record.project_id).await.ok();

        // Read the node's claims, the quota and the placement groups, and guard on them.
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
        writes.extend(record.expiry_key().map(Op::delete));
        if let Some(key) = &record.idempotency_key {
            writes.push(Op::delete(keys::idempotency(record.project_id, key)));
        }
        if let Some(replication) = &record.disks.replication {
            writes.push(replication.delete_replica_op()?);
        }

        // A VM in the trash keeps its snapshot records, so that it can be restored with them. A VM that has
        // ever had snapshots requires the snapshots feature of its node.
        let may_have_snapshots = record
            .node_requirements
            .features
            .contains(snapshot::SNAPSHOTS_FEATURE);
        if let Some(create_trash_item) = self.trash_vm_op(record).await? {
            writes.push(create_trash_item);
            // Writing this key makes the nodes sync their trash.
            writes.push(Op::put(keys::TRASH_SYNC_SIGNAL, ""));
        } else if may_have_snapshots {
            writes.push(Op::delete_prefix(snapshot::keys_of(record.project_id, record.id)));
        }

        // Release the quota, the placement groups and the node's capacity.
        let mut used = inputs.quota.value.used.without(record.claim());
        used.volume_bytes = used.volume_bytes.saturating_sub(record.snapshots.size_bytes());
        let quota_and_group_writes = placement_writes(record.project_id, &inputs, used, |members| {
            members.remove(&record.id);
        })?;
        writes.extend(quota_and_group_writes);
        if let Some(mut alloc) = alloc {
            alloc.value.alloc.release(record.id);
            writes.push(alloc_op(&alloc_key, &alloc.value)?);
        }

        // Commit that together with the changes to operations, volumes and usage, and release the claims that
        // the VM's NICs hold besides the primary address.
        let operation_changes = self.complete_operations_writes(record, now_ms).await?;
        let volume_changes = self.release_volumes_writes(record, now_ms).await?;
        let usage_changes = self.meter_release(record, meter, now_ms).await?;
        let remaining_claims = BTreeMap::new();
        let nic_changes = self
            .claim_updates(record.id, &record.additional_claims(), &remaining_claims)
            .await?;
        let txn = Txn::new()
            .when(nic_changes.guards)
            .then(nic_changes.writes)
            .when(volume_changes.guards)
            .then(volume_changes.writes)
            .when(guards)
            .when(operation_changes.guards)
            .when(leader)
            .then(writes)
            .then(operation_changes.writes)
            .when(usage_changes.guards)
            .then(usage_changes.writes);
        self.fail_points.reach("release.decided").await;
        let outcome = self.txn("freeing a VM", txn).await?;
        self.fail_points.reach("release.written").await;
        Ok(outcome.succeeded)
    }
}
