//! The transaction that creates a VM. It claims the name, address, quota and node capacity together, so a
//! crash leaves all of them claimed or none.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, KeyValue, Op, Txn, TxnOutcome};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::Usage;

use crate::db::codec::{VERSION, listings};
use crate::db::error::is_outcome_unknown;
use crate::network::security::{claim_address, groups_exist_guards};
use crate::node::NodeSnapshot;
use crate::quota::{PlacementInputs, placement_guards, placement_writes};
use crate::records::{AllocRecord, ClaimRecord, VmRecord, assignment_of};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged};

/// Stands for the revision of a transaction whose response was lost.
pub(super) const UNKNOWN_REVISION: i64 = 0;

/// A VM to create, and the state on which its placement was decided.
#[derive(Debug)]
pub struct VmCreation<'a> {
    pub vm: &'a VmRecord,
    pub node: &'a NodeSnapshot,
    /// The node's claims, including this VM's.
    pub alloc: &'a AllocRecord,
    /// The project's quota and the placement groups, as they were read.
    pub placement_inputs: &'a PlacementInputs,
    /// The project's usage, including this VM.
    pub used: Usage,
    /// The key of the request's idempotency record, if the request has an idempotency key.
    pub request_key: Option<&'a str>,
    /// Additional guards and writes for the transaction.
    pub write_set: &'a WriteSet,
}

/// The result of a transaction that creates a VM.
#[derive(Debug)]
pub enum CreateVmOutcome {
    /// The VM was created. Holds the transaction's revision, or 0 (`UNKNOWN_REVISION`) if the response was
    /// lost.
    Done(i64),
    /// The name is already in use by the given VM.
    NameTaken(VmId),
    /// The idempotency key has already been used.
    Replay,
    AddressTaken,
    /// The node, the quota, a placement group or the image changed concurrently, so the caller must place the
    /// VM again. The fields hold the current state of the node's keys.
    Changed {
        /// The node's keys that exist.
        node: Vec<KeyValue>,
        /// The node's keys that do not exist.
        absent: Vec<String>,
        /// The revision at which these keys were read.
        revision: i64,
    },
}

impl Store {
    /// Atomically creates a VM with its node claim, address, name and assignment.
    pub async fn create_vm(&self, creation: &VmCreation<'_>) -> Result<CreateVmOutcome, StoreError> {
        let txn = creation_txn(creation)?;
        match self.commit_creation(txn, creation.vm).await? {
            // The response was lost, but the VM exists.
            None => Ok(CreateVmOutcome::Done(UNKNOWN_REVISION)),
            Some(outcome) if outcome.succeeded => Ok(CreateVmOutcome::Done(outcome.revision)),
            Some(outcome) => find_conflict(&outcome, &creation.vm.placement.node),
        }
    }

    /// Runs a transaction that creates `vm`. Returns `None` if the response was lost but the VM exists.
    pub(crate) async fn commit_creation(
        &self,
        txn: Txn,
        vm: &VmRecord,
    ) -> Result<Option<TxnOutcome>, StoreError> {
        // Fail points let tests interrupt the server just before and just after the write.
        self.fail_points.reach("create.decided").await;
        let outcome = self.txn("creating a VM", txn).await;
        self.fail_points.reach("create.written").await;
        match outcome {
            Err(error) if is_outcome_unknown(&error) => {
                // The transaction may have committed nevertheless. It did if the VM's record exists.
                let stored: Option<Stored<VmRecord>> = self.get(&keys::vm(vm.project_id, vm.id)).await?;
                if stored.is_some() { Ok(None) } else { Err(error) }
            }
            outcome => outcome.map(Some),
        }
    }

    /// Returns the claim that an older server stored for the idempotency key of a VM creation. Those servers
    /// predate the general idempotency records.
    pub async fn legacy_idempotency_claim(
        &self,
        project: ProjectId,
        key: &str,
    ) -> Result<Option<ClaimRecord>, StoreError> {
        Ok(self
            .get::<ClaimRecord>(&keys::idempotency(project, key))
            .await?
            .map(|claim| claim.value))
    }
}

/// Returns the keys of a node that guard a placement: its description, its claims (the *alloc* record), and
/// the session key that exists while the node is alive.
pub(crate) fn node_keys(node: &Name) -> [String; 3] {
    [keys::node_info(node), keys::node_alloc(node), keys::session(node)]
}

/// Returns the write that sets a node's claims to `alloc`. Its guards require the node to be alive and
/// unchanged, so that concurrent placements cannot claim the same capacity.
pub(crate) fn node_claim(node: &NodeSnapshot, alloc: &AllocRecord) -> Result<WriteSet, StoreError> {
    let [info_key, alloc_key, session_key] = node_keys(&node.name);
    Ok(WriteSet {
        guards: vec![
            Compare::exists(session_key),
            unchanged(&info_key, node.info.revision),
            unchanged(&alloc_key, node.alloc.revision),
        ],
        writes: vec![encode(&alloc_key, alloc)?],
    })
}

/// Returns the writes for a new VM's record, name claim, address claim and assignment. The guards require the
/// name and address to be free and the security groups to exist.
pub(crate) fn new_vm_writes(vm: &VmRecord) -> Result<WriteSet, StoreError> {
    let name_claim = ClaimRecord {
        version: VERSION,
        project_id: vm.project_id,
        vm: vm.id,
        request_sha256: None,
        security_groups: BTreeSet::new(),
        holders: BTreeMap::new(),
        ipv6: None,
    };
    let assign = assignment_of(vm);
    let vm_key = keys::vm(vm.project_id, vm.id);
    let name_key = keys::vm_name(vm.project_id, &vm.name);
    let address_key = keys::address(vm.network_number(), vm.placement.address);
    let mut guards = vec![
        Compare::absent(&name_key),
        Compare::absent(&address_key),
        Compare::absent(&vm_key),
    ];
    guards.extend(groups_exist_guards(vm.project_id, &vm.security_groups));
    let mut writes = vec![
        encode(&vm_key, vm)?,
        encode(&name_key, &name_claim)?,
        encode(&keys::assign(&vm.placement.node, vm.id), &assign)?,
    ];
    writes.extend(claim_address(vm)?);
    Ok(WriteSet { guards, writes })
}

/// Returns all guards and writes that create a VM.
pub fn create_vm_writes(creation: &VmCreation<'_>) -> Result<WriteSet, StoreError> {
    let vm = creation.vm;
    let mut change = new_vm_writes(vm)?.and(node_claim(creation.node, creation.alloc)?);

    // Count the VM against the project's quota, and add it to its placement groups.
    let inputs = creation.placement_inputs;
    let add_to_group = |members: &mut BTreeMap<VmId, Name>| {
        members.insert(vm.id, vm.placement.node.clone());
    };
    let quota_and_group_writes = placement_writes(vm.project_id, inputs, creation.used, add_to_group)?;
    change.guards.extend(placement_guards(vm.project_id, inputs));
    change.writes.extend(quota_and_group_writes);

    change.guards.extend(creation.write_set.guards.iter().cloned());
    change.writes.extend(creation.write_set.writes.iter().cloned());
    Ok(change)
}

/// Determines from the reads of a failed [`creation_txn`] which guard failed.
fn find_conflict(outcome: &TxnOutcome, node_name: &Name) -> Result<CreateVmOutcome, StoreError> {
    // Each of these is `Some` if its key exists. The order is that of the reads in `creation_txn`.
    let [
        name_claim,
        address_claim,
        info,
        alloc,
        session,
        idempotency_record,
    ] = listings(outcome).map(|kvs| kvs.first());
    if idempotency_record.is_some() {
        return Ok(CreateVmOutcome::Replay);
    }
    if let Some(kv) = name_claim {
        return Ok(CreateVmOutcome::NameTaken(decode::<ClaimRecord>(kv)?.value.vm));
    }
    if let Some(kv) = address_claim {
        // The claim's content is not needed, but a record that cannot be decoded is an error.
        decode::<ClaimRecord>(kv)?;
        return Ok(CreateVmOutcome::AddressTaken);
    }

    // Some other guard failed. Return the node's current keys, so that the caller can place the VM again.
    let mut node = Vec::new();
    let mut absent = Vec::new();
    for (key, kv) in node_keys(node_name).into_iter().zip([info, alloc, session]) {
        match kv {
            Some(kv) => node.push(kv.clone()),
            None => absent.push(key),
        }
    }
    Ok(CreateVmOutcome::Changed {
        node,
        absent,
        revision: outcome.revision,
    })
}

/// Builds the transaction. If a guard fails, it reads the keys that [`find_conflict`] needs.
fn creation_txn(creation: &VmCreation<'_>) -> Result<Txn, StoreError> {
    let vm = creation.vm;
    let node = &creation.vm.placement.node;
    let WriteSet { guards, writes } = create_vm_writes(creation)?;
    let mut reads = vec![
        Op::get(keys::vm_name(vm.project_id, &vm.name)),
        Op::get(keys::address(vm.network_number(), vm.placement.address)),
    ];
    reads.extend(node_keys(node).map(Op::get));
    if let Some(request_key) = creation.request_key {
        reads.push(Op::get(request_key));
    }
    Ok(Txn::new().when(guards).then(writes).otherwise(reads))
}
