//! Creating, reading and releasing VMs. Creation and release are each a single transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::{Compare, KeyValue, Op, Txn, TxnOutcome, prefix_end};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{CounterReading, Phase, Usage};

use crate::node::NodeSnapshot;
use crate::quota::{PlacementInputs, quota_op};
use crate::records::{AllocRecord, ClaimRecord, ObservedRecord, QuotaRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::security::{claim_address, groups_exist_guards};
use crate::{Store, StoreError, Stored, decode, encode, keys, power, response_kvs, unchanged, while_doing};

/// Maximum number of records read in one transaction (etcd allows 128 operations).
pub(crate) const READ_BATCH: usize = 100;

/// A VM's record, its last observation and the liveness of its node.
#[derive(Clone, Debug)]
pub struct VmView {
    pub record: Stored<VmRecord>,
    pub observed: Option<Stored<ObservedRecord>>,
    pub node_alive: bool,
}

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
    /// The VM was created. Holds the transaction's revision, or 0 if the response was lost.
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
        match self.commit_creation(creation_txn(creation)?, creation.vm).await? {
            None => Ok(CreateVmOutcome::Done(0)),
            Some(outcome) if outcome.succeeded => Ok(CreateVmOutcome::Done(outcome.revision)),
            Some(outcome) => {
                // A guard failed. The reads of `creation_txn` show which one: the name claim (0), the address
                // claim (1), the node's keys, and finally the idempotency record.
                let claim = |index| {
                    response_kvs(&outcome, index)
                        .first()
                        .map(decode::<ClaimRecord>)
                        .transpose()
                };
                let keys = node_keys(&creation.vm.placement.node);
                if outcome.get(2 + keys.len()).is_some() {
                    return Ok(CreateVmOutcome::Replay);
                }
                if let Some(holder) = claim(0)? {
                    return Ok(CreateVmOutcome::NameTaken(holder.value.vm));
                }
                if claim(1)?.is_some() {
                    return Ok(CreateVmOutcome::AddressTaken);
                }
                let mut node = Vec::new();
                let mut absent = Vec::new();
                for (index, key) in (2..).zip(keys) {
                    match outcome.get(index) {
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
        }
    }

    /// Runs a transaction that creates `vm`. Returns `None` if the response was lost but the VM exists.
    pub(super) async fn commit_creation(
        &self,
        txn: Txn,
        vm: &VmRecord,
    ) -> Result<Option<TxnOutcome>, StoreError> {
        self.fail_points.reach("create.decided").await;
        let outcome = self.txn("creating a VM", txn).await;
        self.fail_points.reach("create.written").await;
        match outcome {
            Err(error) if is_outcome_unknown(&error) => {
                let stored: Option<Stored<VmRecord>> = self.get(&keys::vm(vm.project_id, vm.id)).await?;
                stored.map_or(Err(error), |_| Ok(None))
            }
            outcome => outcome.map(Some),
        }
    }

    /// Looks up a VM by its name in a project.
    pub async fn vm_by_name(&self, project: ProjectId, name: &Name) -> Result<Option<VmView>, StoreError> {
        match self.get::<ClaimRecord>(&keys::vm_name(project, name)).await? {
            Some(claim) => self.vm(project, claim.value.vm).await,
            None => Ok(None),
        }
    }

    pub async fn vm(&self, project: ProjectId, vm: VmId) -> Result<Option<VmView>, StoreError> {
        let key = keys::vm(project, vm);
        let Some(record) = self.get::<VmRecord>(&key).await? else {
            return Ok(None);
        };
        Ok(self.with_observations(vec![record]).await?.pop())
    }

    /// Returns up to `limit` VMs of a project, and the cursor for the next page if there is one.
    pub async fn vms_page(
        &self,
        project: ProjectId,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<VmView>, Option<VmId>), StoreError> {
        let prefix = keys::vms_of(project);
        let (records, more) = self
            .page::<VmRecord>("listing VMs", &prefix, after, limit)
            .await?;
        let next = records.last().filter(|_| more).map(|last| last.value.id);
        Ok((self.with_observations(records).await?, next))
    }

    /// Adds to each VM record its last observation and whether its node has a session.
    pub async fn with_observations(&self, records: Vec<Stored<VmRecord>>) -> Result<Vec<VmView>, StoreError> {
        let mut views = Vec::with_capacity(records.len());
        let mut alive: BTreeMap<Name, bool> = BTreeMap::new();
        for batch in records.chunks(READ_BATCH / 2) {
            let nodes: Vec<Name> = {
                let mut nodes: Vec<_> = batch.iter().map(|vm| vm.value.placement.node.clone()).collect();
                nodes.sort();
                nodes.dedup();
                nodes
            };
            let reads = batch
                .iter()
                .map(|vm| Op::get(keys::observed(vm.value.id)))
                .chain(nodes.iter().map(|node| Op::get(keys::session(node))));
            let outcome = self.txn("reading VMs", Txn::new().then(reads)).await?;
            for (index, node) in nodes.into_iter().enumerate() {
                alive.insert(node, outcome.get(batch.len() + index).is_some());
            }
            for (index, record) in batch.iter().enumerate() {
                let observed = outcome.get(index).map(decode).transpose()?;
                let node_alive = alive.get(&record.value.placement.node).copied().unwrap_or(false);
                views.push(VmView {
                    record: record.clone(),
                    observed,
                    node_alive,
                });
            }
        }
        Ok(views)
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

    /// Returns the addresses in use in a project's network or, for `None`, in the shared networks.
    pub async fn taken_addresses(&self, network: Option<u16>) -> Result<BTreeSet<Ipv4Addr>, StoreError> {
        let prefix = keys::addresses_of(network);
        let range = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into_bytes().into(),
            keys_only: true,
            ..Default::default()
        };
        let listing = self
            .client()
            .range(range)
            .await
            .map_err(while_doing("listing addresses"))?;
        Ok(listing
            .kvs
            .iter()
            .filter_map(|kv| keys::parse_last_segment(&kv.key))
            .collect())
    }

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
        let alloc_revision = alloc.as_ref().map_or(0, |alloc| alloc.revision);
        let inputs = self.placement_inputs(record.project_id, &record.groups).await?;
        let vm_key = keys::vm(record.project_id, record.id);
        let mut guards = vec![
            unchanged(&vm_key, vm.revision),
            unchanged(&alloc_key, alloc_revision),
        ];
        guards.extend(placement_guards(record.project_id, &inputs));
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
        writes.extend(
            record
                .disks
                .replication
                .as_ref()
                .map(|replication| replication.delete_replica_op())
                .transpose()?,
        );
        let mut used = inputs.quota.value.used.without(record.claim());
        used.volume_bytes = used.volume_bytes.saturating_sub(record.snapshots.size_bytes());
        if let Some(item) = self.trash_vm_op(record).await? {
            writes.extend([item, Op::put(crate::trash::SYNC_SIGNAL, "")]);
        } else if record
            .node_requirements
            .features
            .contains(crate::snapshot::SNAPSHOTS_FEATURE)
        {
            writes.push(Op::delete_prefix(crate::snapshot::keys_of(
                record.project_id,
                record.id,
            )));
        }
        writes.extend(placement_writes(record.project_id, &inputs, used, |members| {
            members.remove(&record.id);
        })?);
        if let Some(mut alloc) = alloc {
            alloc.value.alloc.release(record.id);
            writes.push(alloc_op(&alloc_key, &alloc.value)?);
        }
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

/// Returns the operation that stores a node's claims. An empty record is deleted instead, so that none
/// remains after the last VM.
pub(crate) fn alloc_op(key: &str, alloc: &AllocRecord) -> Result<Op, StoreError> {
    if alloc.alloc.is_empty() {
        Ok(Op::delete(key))
    } else {
        encode(key, alloc)
    }
}

/// Whether the failed write may have been applied anyway.
pub(crate) fn is_outcome_unknown(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Chainfire {
            source: chainfire_client::Error::UnknownOutcome { .. },
            ..
        }
    )
}

/// Returns the keys of a node that guard a placement.
pub(super) fn node_keys(node: &Name) -> [String; 3] {
    [keys::node_info(node), keys::node_alloc(node), keys::session(node)]
}

/// Returns guards that require the quota and the placement groups to be unchanged.
pub(super) fn placement_guards(project: ProjectId, inputs: &PlacementInputs) -> Vec<Compare> {
    let groups = inputs.groups.iter().map(|(name, group)| {
        let revision = group.as_ref().map_or(0, |group| group.revision);
        unchanged(&keys::group(project, name), revision)
    });
    std::iter::once(unchanged(&keys::quota(project), inputs.quota.revision))
        .chain(groups)
        .collect()
}

/// Returns the writes that set the project's usage to `used` and apply `change` to the members of each
/// placement group.
pub(super) fn placement_writes(
    project: ProjectId,
    inputs: &PlacementInputs,
    used: Usage,
    change: impl Fn(&mut BTreeMap<VmId, Name>),
) -> Result<Vec<Op>, StoreError> {
    let quota = QuotaRecord {
        used,
        ..inputs.quota.value.clone()
    };
    let mut writes = vec![quota_op(project, &quota)?];
    for (name, group) in &inputs.groups {
        if let Some(group) = group {
            let mut group = group.value.clone();
            change(&mut group.members);
            writes.push(encode(&keys::group(project, name), &group)?);
        }
    }
    Ok(writes)
}

/// Returns the write that sets a node's claims to `alloc`. Its guards require the node to be alive and
/// unchanged, so that concurrent placements cannot claim the same capacity.
pub(super) fn node_claim(node: &NodeSnapshot, alloc: &AllocRecord) -> Result<WriteSet, StoreError> {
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
pub(super) fn new_vm_writes(vm: &VmRecord) -> Result<WriteSet, StoreError> {
    let claim = ClaimRecord {
        version: VERSION,
        project_id: vm.project_id,
        vm: vm.id,
        request_sha256: None,
        security_groups: BTreeSet::new(),
        holders: BTreeMap::new(),
        ipv6: None,
    };
    let assign = power::assignment_of(vm);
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
        encode(&name_key, &claim)?,
        encode(&keys::assign(&vm.placement.node, vm.id), &assign)?,
    ];
    writes.extend(claim_address(vm)?);
    Ok(WriteSet { guards, writes })
}

/// Returns all guards and writes that create a VM.
pub fn create_vm_writes(creation: &VmCreation<'_>) -> Result<WriteSet, StoreError> {
    let vm = creation.vm;
    let node = &vm.placement.node;
    let WriteSet {
        mut guards,
        mut writes,
    } = new_vm_writes(vm)?.and(node_claim(creation.node, creation.alloc)?);
    guards.extend(placement_guards(vm.project_id, creation.placement_inputs));
    writes.extend(placement_writes(
        vm.project_id,
        creation.placement_inputs,
        creation.used,
        |members| {
            members.insert(vm.id, node.clone());
        },
    )?);
    guards.extend(creation.write_set.guards.iter().cloned());
    writes.extend(creation.write_set.writes.iter().cloned());
    Ok(WriteSet { guards, writes })
}

fn creation_txn(creation: &VmCreation<'_>) -> Result<Txn, StoreError> {
    let vm = creation.vm;
    let node = &creation.vm.placement.node;
    let WriteSet { guards, writes } = create_vm_writes(creation)?;
    let reads = [
        Op::get(keys::vm_name(vm.project_id, &vm.name)),
        Op::get(keys::address(vm.network_number(), vm.placement.address)),
    ];
    let reads = reads
        .into_iter()
        .chain(node_keys(node).into_iter().map(Op::get))
        .chain(creation.request_key.map(Op::get));
    Ok(Txn::new().when(guards).then(writes).otherwise(reads))
}

impl VmView {
    /// Returns the view of a VM that was just placed: it has no observation yet, and its node was alive.
    pub const fn unobserved(record: Stored<VmRecord>) -> Self {
        Self {
            record,
            observed: None,
            node_alive: true,
        }
    }

    /// Returns the phase reported in the VM's current epoch.
    pub fn phase(&self) -> Phase {
        self.observed
            .as_ref()
            .filter(|observed| observed.value.epoch == self.record.value.placement.epoch)
            .map(|observed| observed.value.phase)
            .unwrap_or_default()
    }
}
