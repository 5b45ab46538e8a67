//! Creates several VMs of one project in one transaction.

use std::collections::BTreeMap;

use chainfire_client::{KeyValue, Op, Txn};
use hearth_types::{Name, ProjectId};
use plasmavmc_core::Usage;

use super::create::{UNKNOWN_REVISION, new_vm_writes, node_claim, node_keys};
use crate::node::NodeSnapshot;
use crate::quota::{PlacementInputs, placement_guards, placement_writes};
use crate::records::VmRecord;
use crate::{Store, StoreError, WriteSet, keys};

/// Maximum number of comparisons, writes or reads that one VM adds to a transaction, not counting its
/// security groups and its [`WriteSet`].
pub const OPS_PER_VM: usize = 7;
/// Maximum number of operations for all VMs together. etcd allows 128; the quota and the change log need two.
pub const MAX_OPS: usize = 126;

/// One VM of a batch.
#[derive(Debug)]
pub struct NewVm<'a> {
    pub vm: &'a VmRecord,
    /// The key of the request's idempotency record, if the request has an idempotency key.
    pub request_key: Option<&'a str>,
    pub write_set: WriteSet,
}

/// Returns the keys that must not exist yet for a new VM: its name claim, its address claim and its
/// idempotency record.
pub fn exclusive_keys(vm: &VmRecord, request_key: Option<&str>) -> Vec<String> {
    let mut exclusive = vec![keys::vm_name(vm.project_id, &vm.name)];
    // A VM with the unspecified address gets no address from Hearth, so it claims none.
    if !vm.placement.address.is_unspecified() {
        exclusive.push(keys::address(vm.network_number(), vm.placement.address));
    }
    if let Some(key) = request_key {
        exclusive.push(key.to_owned());
    }
    exclusive
}

/// The result of creating a batch of VMs.
#[derive(Debug)]
pub enum BatchOutcome {
    /// All VMs were created. Holds the transaction's revision, or 0 if it is unknown.
    Created(i64),
    /// Nothing was written. The fields show which of the VMs' [`exclusive_keys`] and of their nodes' keys
    /// exist.
    Conflict {
        present: Vec<KeyValue>,
        absent: Vec<String>,
        revision: i64,
    },
}

impl Store {
    /// Creates all VMs or none. The claims in `nodes` and the usage in `used` must already include the new
    /// VMs.
    pub async fn create_vms(
        &self,
        project: ProjectId,
        vms: Vec<NewVm<'_>>,
        nodes: &BTreeMap<Name, NodeSnapshot>,
        inputs: &PlacementInputs,
        used: Usage,
    ) -> Result<BatchOutcome, StoreError> {
        let Some(first_vm) = vms.first().map(|new_vm| new_vm.vm) else {
            return Ok(BatchOutcome::Created(UNKNOWN_REVISION));
        };
        // VMs in placement groups are never batched, so the closure that edits a group's members does
        // nothing.
        let mut change = WriteSet {
            guards: placement_guards(project, inputs),
            writes: placement_writes(project, inputs, used, |_| {})?,
        };
        // If a guard fails, the transaction reads these keys instead.
        let mut contested_keys = Vec::new();
        for node in nodes.values() {
            change = change.and(node_claim(node, &node.alloc.value)?);
            contested_keys.extend(node_keys(&node.name));
        }
        for new_vm in vms {
            change = change.and(new_vm_writes(new_vm.vm)?).and(new_vm.write_set);
            contested_keys.extend(exclusive_keys(new_vm.vm, new_vm.request_key));
        }

        let txn = Txn::new().when(change.guards).then(change.writes);
        let txn = txn.otherwise(contested_keys.iter().map(Op::get));
        // The transaction is atomic, so if its response is lost, the existence of the first VM shows that all
        // were created. `commit_creation` then returns `None`.
        let outcome = match self.commit_creation(txn, first_vm).await? {
            None => return Ok(BatchOutcome::Created(UNKNOWN_REVISION)),
            Some(outcome) if outcome.succeeded => return Ok(BatchOutcome::Created(outcome.revision)),
            Some(outcome) => outcome,
        };

        // A guard failed. Tell the caller which of the contested keys exist.
        let mut present = Vec::new();
        let mut absent = Vec::new();
        for (index, key) in contested_keys.into_iter().enumerate() {
            match outcome.get(index) {
                Some(kv) => present.push(kv.clone()),
                None => absent.push(key),
            }
        }
        Ok(BatchOutcome::Conflict {
            present,
            absent,
            revision: outcome.revision,
        })
    }
}
