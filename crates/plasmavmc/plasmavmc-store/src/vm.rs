//! VMs in the store: creation in one transaction, reading, release in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::{Compare, KeyValue, Op, Txn, TxnOutcome, prefix_end};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Phase, Reading, Usage};

use crate::node::NodeSnapshot;
use crate::quota::{Basis, quota_op};
use crate::records::{AllocRecord, ClaimRecord, ObservedRecord, QuotaRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::security::{claim_address, present};
use crate::{Store, StoreError, Stored, decode, encode, keys, pairs, power, unchanged, while_doing};

/// Most records read in one transaction (etcd allows 128 operations).
pub(crate) const READ_BATCH: usize = 100;

/// A VM with what is known of it.
#[derive(Clone, Debug)]
pub struct VmView {
    pub record: Stored<VmRecord>,
    pub observed: Option<Stored<ObservedRecord>>,
    pub node_alive: bool,
}

/// All that the creation of a VM was decided on.
#[derive(Debug)]
pub struct Creation<'a> {
    pub vm: &'a VmRecord,
    pub node: &'a NodeSnapshot,
    /// The node's claims with this VM's in them.
    pub alloc: &'a AllocRecord,
    /// The project's quota and the groups, as they were read.
    pub basis: &'a Basis,
    /// What is used of the quota with this VM.
    pub used: Usage,
    /// Where the record of the request will be, if it has an idempotency key.
    pub request: Option<&'a str>,
    /// What is written beside.
    pub write_set: &'a WriteSet,
}

/// What became of a creation.
#[derive(Debug)]
pub enum Created {
    /// It stands; the revision of its transaction, 0 where that is not known.
    Done(i64),
    /// The name belongs to this VM already.
    NameTaken(VmId),
    /// The idempotency key has been used.
    Replay,
    AddressTaken,
    /// Something else has changed: the node, which is told of as it is now, the quota, a group or the image. Decide
    /// again.
    Changed {
        /// The node's keys that exist.
        node: Vec<KeyValue>,
        /// The node's keys that do not.
        absent: Vec<String>,
        /// The revision that this is of.
        revision: i64,
    },
}

impl Store {
    /// Creates a VM with its claim, address, name and assignment, or nothing at all.
    pub async fn create_vm(&self, creation: &Creation<'_>) -> Result<Created, StoreError> {
        match self.commit_creation(creation_txn(creation)?, creation.vm).await? {
            None => Ok(Created::Done(0)),
            Some(outcome) if outcome.succeeded => Ok(Created::Done(outcome.revision)),
            Some(outcome) => {
                let claim = |index| {
                    pairs(&outcome, index)
                        .first()
                        .map(decode::<ClaimRecord>)
                        .transpose()
                };
                let keys = node_keys(&creation.vm.placed.node);
                if outcome.get(2 + keys.len()).is_some() {
                    return Ok(Created::Replay);
                }
                if let Some(holder) = claim(0)? {
                    return Ok(Created::NameTaken(holder.value.vm));
                }
                if claim(1)?.is_some() {
                    return Ok(Created::AddressTaken);
                }
                let mut node = Vec::new();
                let mut absent = Vec::new();
                for (index, key) in (2..).zip(keys) {
                    match outcome.get(index) {
                        Some(kv) => node.push(kv.clone()),
                        None => absent.push(key),
                    }
                }
                Ok(Created::Changed {
                    node,
                    absent,
                    revision: outcome.revision,
                })
            }
        }
    }

    /// Runs a transaction that creates `vm`. `None`: its response was lost, but the VM exists.
    pub(super) async fn commit_creation(
        &self,
        txn: Txn,
        vm: &VmRecord,
    ) -> Result<Option<TxnOutcome>, StoreError> {
        self.fail_points.reach("create.decided").await;
        let outcome = self.txn("creating a VM", txn).await;
        self.fail_points.reach("create.written").await;
        match outcome {
            Err(error) if is_unknown(&error) => {
                let found: Option<Stored<VmRecord>> = self.get(&keys::vm(vm.project_id, vm.id)).await?;
                found.map_or(Err(error), |_| Ok(None))
            }
            outcome => outcome.map(Some),
        }
    }

    /// The VM that holds a name in a project.
    pub async fn vm_by_name(&self, project: ProjectId, name: &Name) -> Result<Option<VmView>, StoreError> {
        match self.get::<ClaimRecord>(&keys::vm_name(project, name)).await? {
            Some(claim) => self.vm(project, claim.value.vm).await,
            None => Ok(None),
        }
    }

    /// One VM.
    pub async fn vm(&self, project: ProjectId, vm: VmId) -> Result<Option<VmView>, StoreError> {
        let key = keys::vm(project, vm);
        let Some(record) = self.get::<VmRecord>(&key).await? else {
            return Ok(None);
        };
        Ok(self.with_observations(vec![record]).await?.pop())
    }

    /// VMs of a project after a position, at most `limit`, and the position to go on from when there are more.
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

    /// Adds what is known of VMs: their last observation and whether their node's session lives.
    pub async fn with_observations(&self, records: Vec<Stored<VmRecord>>) -> Result<Vec<VmView>, StoreError> {
        let mut views = Vec::with_capacity(records.len());
        let mut alive: BTreeMap<Name, bool> = BTreeMap::new();
        for batch in records.chunks(READ_BATCH / 2) {
            let nodes: Vec<Name> = {
                let mut nodes: Vec<_> = batch.iter().map(|vm| vm.value.placed.node.clone()).collect();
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
                let node_alive = alive.get(&record.value.placed.node).copied().unwrap_or(false);
                views.push(VmView {
                    record: record.clone(),
                    observed,
                    node_alive,
                });
            }
        }
        Ok(views)
    }

    /// The creation that an idempotency key was used for, on a server of before there were records of all requests.
    pub async fn idempotency(
        &self,
        project: ProjectId,
        key: &str,
    ) -> Result<Option<ClaimRecord>, StoreError> {
        Ok(self
            .get::<ClaimRecord>(&keys::idempotency(project, key))
            .await?
            .map(|claim| claim.value))
    }

    /// Addresses that are taken in a project's network, or in those that all projects share.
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
        Ok(listing.kvs.iter().filter_map(|kv| keys::last(&kv.key)).collect())
    }

    /// Frees everything of a VM, if it is as it was read. False when it is not. `meter`: what its guest's counters showed last.
    pub(crate) async fn release_vm(
        &self,
        vm: &Stored<VmRecord>,
        leader: Option<Compare>,
        meter: Option<Reading>,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        let record = &vm.value;
        // The turns are never closed, and if they were: without one it is only slower.
        let _turn = self.freeing.take(record.project_id).await.ok();
        let alloc_key = keys::node_alloc(&record.placed.node);
        let alloc = self.get::<AllocRecord>(&alloc_key).await?;
        let alloc_revision = alloc.as_ref().map_or(0, |alloc| alloc.revision);
        let basis = self.basis(record.project_id, &record.groups).await?;
        let vm_key = keys::vm(record.project_id, record.id);
        let mut guards = vec![
            unchanged(&vm_key, vm.revision),
            unchanged(&alloc_key, alloc_revision),
        ];
        guards.extend(basis_guards(record.project_id, &basis));
        let mut freed = vec![
            Op::delete(&vm_key),
            Op::delete(keys::observed(record.id)),
            Op::delete(keys::assign(&record.placed.node, record.id)),
            Op::delete(keys::vm_name(record.project_id, &record.name)),
            Op::delete(keys::address(record.network_number(), record.placed.address)),
            Op::delete(plasmavmc_client::names::key(&record.project, &record.name)),
        ];
        if let Some(key) = &record.idempotency_key {
            freed.push(Op::delete(keys::idempotency(record.project_id, key)));
        }
        freed.extend(
            record
                .disks
                .replication
                .as_ref()
                .map(|replication| replication.delete())
                .transpose()?,
        );
        let mut used = basis.quota.value.used.without(record.claim());
        used.volume_bytes = used.volume_bytes.saturating_sub(record.snapshots.size_bytes());
        if let Some(item) = self.trashing_vm(record).await? {
            freed.extend([item, Op::put(crate::trash::SYNC_SIGNAL, "")]);
        } else if record.wishes.features.contains(crate::snapshot::SNAPSHOTS) {
            freed.push(Op::delete_prefix(crate::snapshot::keys_of(
                record.project_id,
                record.id,
            )));
        }
        freed.extend(basis_writes(record.project_id, &basis, used, |members| {
            members.remove(&record.id);
        })?);
        if let Some(mut alloc) = alloc {
            alloc.value.alloc.release(record.id);
            freed.push(alloc_op(&alloc_key, &alloc.value)?);
        }
        let operation = self.completing(record, now_ms).await?;
        let volumes = self.volumes_freed(record, now_ms).await?;
        let usage = self.metered_to_the_end(record, meter, now_ms).await?;
        let ports = self
            .claim_updates(record.id, &record.further_claims(), &BTreeMap::new())
            .await?;
        let txn = Txn::new()
            .when(ports.guards)
            .then(ports.writes)
            .when(volumes.guards)
            .then(volumes.writes)
            .when(guards)
            .when(operation.guards)
            .when(leader)
            .then(freed)
            .then(operation.writes)
            .when(usage.guards)
            .then(usage.writes);
        self.fail_points.reach("release.decided").await;
        let outcome = self.txn("freeing a VM", txn).await?;
        self.fail_points.reach("release.written").await;
        Ok(outcome.succeeded)
    }
}

/// Claims that are empty are not kept: after the last VM nothing is left.
pub(crate) fn alloc_op(key: &str, alloc: &AllocRecord) -> Result<Op, StoreError> {
    if alloc.alloc.is_empty() {
        Ok(Op::delete(key))
    } else {
        encode(key, alloc)
    }
}

/// True when a write may or may not have been applied.
pub(crate) fn is_unknown(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Chainfire {
            source: chainfire_client::Error::UnknownOutcome { .. },
            ..
        }
    )
}

/// The keys of a node that a placement is guarded by.
pub(super) fn node_keys(node: &Name) -> [String; 3] {
    [keys::node_info(node), keys::node_alloc(node), keys::session(node)]
}

pub(super) fn basis_guards(project: ProjectId, basis: &Basis) -> Vec<Compare> {
    let groups = basis.groups.iter().map(|(name, group)| {
        let revision = group.as_ref().map_or(0, |group| group.revision);
        unchanged(&keys::group(project, name), revision)
    });
    std::iter::once(unchanged(&keys::quota(project), basis.quota.revision))
        .chain(groups)
        .collect()
}

/// The quota with what is used from now on, and the groups with their members changed.
pub(super) fn basis_writes(
    project: ProjectId,
    basis: &Basis,
    used: Usage,
    change: impl Fn(&mut BTreeMap<VmId, Name>),
) -> Result<Vec<Op>, StoreError> {
    let quota = QuotaRecord {
        used,
        ..basis.quota.value.clone()
    };
    let mut writes = vec![quota_op(project, &quota)?];
    for (name, group) in &basis.groups {
        if let Some(group) = group {
            let mut group = group.value.clone();
            change(&mut group.members);
            writes.push(encode(&keys::group(project, name), &group)?);
        }
    }
    Ok(writes)
}

/// Writes `alloc` as the claims of a node that is alive and as it was read.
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

/// Writes a new VM's record, name, address and assignment.
pub(super) fn own_keys(vm: &VmRecord) -> Result<WriteSet, StoreError> {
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
    let address_key = keys::address(vm.network_number(), vm.placed.address);
    let mut guards = vec![
        Compare::absent(&name_key),
        Compare::absent(&address_key),
        Compare::absent(&vm_key),
    ];
    guards.extend(present(vm.project_id, &vm.security_groups));
    let mut writes = vec![
        encode(&vm_key, vm)?,
        encode(&name_key, &claim)?,
        encode(&keys::assign(&vm.placed.node, vm.id), &assign)?,
    ];
    writes.extend(claim_address(vm)?);
    Ok(WriteSet { guards, writes })
}

pub fn creating(creation: &Creation<'_>) -> Result<WriteSet, StoreError> {
    let vm = creation.vm;
    let node = &vm.placed.node;
    let WriteSet {
        mut guards,
        mut writes,
    } = own_keys(vm)?.and(node_claim(creation.node, creation.alloc)?);
    guards.extend(basis_guards(vm.project_id, creation.basis));
    writes.extend(basis_writes(
        vm.project_id,
        creation.basis,
        creation.used,
        |members| {
            members.insert(vm.id, node.clone());
        },
    )?);
    guards.extend(creation.write_set.guards.iter().cloned());
    writes.extend(creation.write_set.writes.iter().cloned());
    Ok(WriteSet { guards, writes })
}

fn creation_txn(creation: &Creation<'_>) -> Result<Txn, StoreError> {
    let vm = creation.vm;
    let node = &creation.vm.placed.node;
    let WriteSet { guards, writes } = creating(creation)?;
    let reads = [
        Op::get(keys::vm_name(vm.project_id, &vm.name)),
        Op::get(keys::address(vm.network_number(), vm.placed.address)),
    ];
    let reads = reads
        .into_iter()
        .chain(node_keys(node).into_iter().map(Op::get))
        .chain(creation.request.map(Op::get));
    Ok(Txn::new().when(guards).then(writes).otherwise(reads))
}

impl VmView {
    /// A VM that was just placed: no node has said anything about it, and its node's session was there.
    pub const fn unseen(record: Stored<VmRecord>) -> Self {
        Self {
            record,
            observed: None,
            node_alive: true,
        }
    }

    /// The phase of the current incarnation.
    pub fn phase(&self) -> Phase {
        self.observed
            .as_ref()
            .filter(|seen| seen.value.epoch == self.record.value.placed.epoch)
            .map(|seen| seen.value.phase)
            .unwrap_or_default()
    }
}
