//! Volumes in the store. A volume's holder, its VM's record and its VM's epoch change in one transaction; so does what
//! its project uses.

use std::collections::BTreeMap;

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::storage::Location;
use plasmavmc_core::{Holder, KeeperReport, Listed, Outcome, Phase, Usage, VmSight, VolumeGoal};

use crate::operation::{OperationRecord, replacing};
use crate::quota::{no_quota, quota_op};
use crate::records::{
    AllocRecord, ClaimRecord, ObservedRecord, QuotaRecord, VERSION, VmRecord, VolumeRecord, VolumeWorkRecord,
};
use crate::requests::WriteSet;
use crate::vm::{READ_BATCH, alloc_op};
use crate::{Store, StoreError, Stored, decode, encode, keys, power, retry, unchanged};

pub const FAIL_POINTS: [&str; 2] = ["volume.decided", "volume.written"];

/// What the report of a VM says of its volumes.
#[derive(Clone, Debug, Default)]
pub struct VolumesSeen {
    /// It names everything that is open.
    pub known: bool,
    pub listed: BTreeMap<VolumeId, Listed>,
}

/// A change of a volume, and what changes with it.
#[derive(Debug)]
pub struct VolumeChange<'a> {
    /// As it was read; revision 0: it is new.
    pub before: Option<&'a Stored<VolumeRecord>>,
    /// As it is from now on; `None`: gone.
    pub after: Option<&'a VolumeRecord>,
    /// Its VM, and that one as it is from now on.
    pub vm: Option<(&'a Stored<VmRecord>, &'a VmRecord)>,
    /// The project's quota as it was read, and what is used of it from now on.
    pub quota: Option<(&'a Stored<QuotaRecord>, Usage)>,
    /// The claims on a node as they were read, and as they are from now on.
    pub alloc: Option<(&'a Name, &'a Stored<AllocRecord>, &'a AllocRecord)>,
    pub write_set: WriteSet,
}

/// A new volume, or one that exists, that a new VM has from the beginning.
#[derive(Debug)]
pub struct Born<'a> {
    pub before: Option<&'a Stored<VolumeRecord>>,
    pub after: &'a VolumeRecord,
}

impl Born<'_> {
    /// What goes into the transaction that creates the VM.
    pub fn write_set(self) -> Result<WriteSet, StoreError> {
        let project = self.after.project_id;
        let id = self.after.id;
        let key = keys::volume(project, id);
        let mut write_set = WriteSet {
            guards: vec![unchanged(&key, self.before.map_or(0, |before| before.revision))],
            writes: vec![encode(&key, self.after)?],
        };
        if self.before.is_none() {
            let name = keys::volume_name(project, &self.after.name);
            write_set.guards.push(Compare::absent(&name));
            write_set.writes.push(encode(&name, &claim_of(self.after))?);
        }
        write_set.writes.extend(work_writes(
            self.before.map(|before| &before.value),
            Some(self.after),
        )?);
        Ok(write_set)
    }
}

impl VolumeChange<'_> {
    pub fn into_write_set(self) -> Result<WriteSet, StoreError> {
        let Some(record) = self.after.or_else(|| self.before.map(|before| &before.value)) else {
            return Ok(WriteSet::default());
        };
        let project = record.project_id;
        let id = record.id;
        let key = keys::volume(project, id);
        let mut guards = vec![unchanged(&key, self.before.map_or(0, |before| before.revision))];
        let mut writes = Vec::new();
        match self.after {
            Some(after) => writes.push(encode(&key, after)?),
            None => writes.extend([
                Op::delete(&key),
                Op::delete(keys::volume_name(project, &record.name)),
            ]),
        }
        if let (None, Some(after)) = (self.before, self.after) {
            let name = keys::volume_name(project, &after.name);
            guards.push(Compare::absent(&name));
            writes.push(encode(&name, &claim_of(after))?);
        }
        writes.extend(work_writes(self.before.map(|before| &before.value), self.after)?);
        if let Some((before, after)) = self.vm {
            let key = keys::vm(project, after.id);
            guards.push(unchanged(&key, before.revision));
            writes.extend([
                encode(&key, after)?,
                encode(
                    &keys::assign(&after.placed.node, after.id),
                    &power::assignment_of(after),
                )?,
            ]);
        }
        if let Some((before, used)) = self.quota {
            guards.push(unchanged(&keys::quota(project), before.revision));
            let quota = QuotaRecord {
                used,
                ..before.value.clone()
            };
            writes.push(quota_op(project, &quota)?);
        }
        if let Some((node, before, after)) = self.alloc {
            let key = keys::node_alloc(node);
            guards.push(unchanged(&key, before.revision));
            writes.push(alloc_op(&key, after)?);
        }
        Ok(WriteSet { guards, writes }.and(self.write_set))
    }
}

/// The name's claim. It is of a volume, whose id stands in the place of a VM's.
fn claim_of(record: &VolumeRecord) -> ClaimRecord {
    ClaimRecord {
        version: VERSION,
        project_id: record.project_id,
        vm: VmId::from_uuid(*record.id.as_uuid()),
        request_sha256: None,
        holders: Default::default(),
        ipv6: None,
        security_groups: Default::default(),
    }
}

/// What a keeper is told, and an earlier one is not told any more.
fn work_writes(before: Option<&VolumeRecord>, after: Option<&VolumeRecord>) -> Result<Vec<Op>, StoreError> {
    let mut writes = Vec::new();
    let keeper = |record: Option<&VolumeRecord>| {
        record.and_then(|record| Some((record.volume.keeper()?.to_owned(), record.id)))
    };
    let old = keeper(before);
    let new = keeper(after);
    if let Some((node, id)) = old.as_ref().filter(|old| new.as_ref() != Some(old)) {
        writes.push(Op::delete(keys::volume_work(node, *id)));
    }
    let news = |now: &VolumeRecord| {
        before.is_none_or(|before| {
            (before.volume.epoch, before.volume.generation) != (now.volume.epoch, now.volume.generation)
        })
    };
    if let (Some((node, id)), Some(after)) = (new, after.filter(|after| news(after))) {
        writes.push(encode(&keys::volume_work(&node, id), &work_of(after))?);
    }
    Ok(writes)
}

pub(crate) fn work_of(record: &VolumeRecord) -> VolumeWorkRecord {
    VolumeWorkRecord {
        version: VERSION,
        project_id: record.project_id,
        epoch: record.volume.epoch,
        generation: record.volume.generation,
    }
}

impl Store {
    /// Writes a change, if everything is as it was read. False when it is not: read again.
    pub async fn change_volume(&self, change: VolumeChange<'_>) -> Result<bool, StoreError> {
        self.commit_between(FAIL_POINTS, "changing a volume", change.into_write_set()?)
            .await
    }

    /// One volume.
    pub async fn volume(
        &self,
        project: ProjectId,
        volume: VolumeId,
    ) -> Result<Option<Stored<VolumeRecord>>, StoreError> {
        self.get(&keys::volume(project, volume)).await
    }

    /// The volume that holds a name in a project.
    pub async fn volume_by_name(
        &self,
        project: ProjectId,
        name: &Name,
    ) -> Result<Option<Stored<VolumeRecord>>, StoreError> {
        match self.get::<ClaimRecord>(&keys::volume_name(project, name)).await? {
            Some(claim) => {
                self.volume(project, VolumeId::from_uuid(*claim.value.vm.as_uuid()))
                    .await
            }
            None => Ok(None),
        }
    }

    /// Volumes of a project after a position, at most `limit`, and the position to go on from when there are more.
    pub async fn volumes_page(
        &self,
        project: ProjectId,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<Stored<VolumeRecord>>, Option<VolumeId>), StoreError> {
        let prefix = keys::volumes_of(project);
        let (records, more) = self
            .page::<VolumeRecord>("listing volumes", &prefix, after, limit)
            .await?;
        let next = records.last().filter(|_| more).map(|last| last.value.id);
        Ok((records, next))
    }

    /// The names of VMs.
    pub async fn vm_names(
        &self,
        project: ProjectId,
        vms: &[VmId],
    ) -> Result<BTreeMap<VmId, Name>, StoreError> {
        let mut names = BTreeMap::new();
        for batch in vms.chunks(READ_BATCH) {
            let reads = batch.iter().map(|vm| Op::get(keys::vm(project, *vm)));
            let outcome = self.txn("reading VMs' names", Txn::new().then(reads)).await?;
            for index in 0..batch.len() {
                if let Some(kv) = outcome.get(index) {
                    let vm: Stored<VmRecord> = decode(kv)?;
                    names.insert(vm.value.id, vm.value.name);
                }
            }
        }
        Ok(names)
    }

    /// The volumes of a VM, as they are in the store.
    pub async fn volumes_of_vm(&self, vm: &VmRecord) -> Result<Vec<Stored<VolumeRecord>>, StoreError> {
        if vm.volumes.is_empty() {
            return Ok(Vec::new());
        }
        let reads = vm
            .volumes
            .iter()
            .map(|volume| Op::get(keys::volume(vm.project_id, volume.id)));
        let outcome = self.txn("reading a VM's volumes", Txn::new().then(reads)).await?;
        let found = (0..vm.volumes.len()).filter_map(|index| outcome.get(index).map(decode));
        found.collect()
    }

    /// What follows for a VM's volumes from a report that has been accepted of it.
    pub(crate) async fn volumes_observed(
        &self,
        vm: &VmRecord,
        seen: &ObservedRecord,
        volumes: &VolumesSeen,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        let mut after = vm.clone();
        let mut again = false;
        for stored in self.volumes_of_vm(vm).await? {
            let record = &stored.value;
            let Some(own) = vm.volumes.iter().find(|own| own.id == record.id) else {
                continue;
            };
            let sight = VmSight {
                vm: vm.id,
                up_to_date: seen.generation >= own.since,
                known: volumes.known,
                at_rest: matches!(seen.phase, Phase::Stopped),
                listed: volumes.listed.get(&record.id).cloned(),
            };
            let Outcome::Changed(volume) = record.volume.heard_from_vm(&sight) else {
                continue;
            };
            let next = VolumeRecord {
                volume,
                ..record.clone()
            };
            match &next.volume.holder {
                Holder::Vm { leaving, .. } => {
                    if own.leaving && !leaving {
                        // The guest keeps it: the VM has it again.
                        again = true;
                    }
                    for own in after.volumes.iter_mut().filter(|own| own.id == next.id) {
                        let boot = own.boot;
                        let goes_along = own.own;
                        *own = next.of_vm(own.since, *leaving);
                        own.boot = boot;
                        own.own = goes_along;
                    }
                }
                Holder::Nobody | Holder::Keeper { .. } => {
                    let index = after
                        .volumes
                        .iter()
                        .filter(|own| !own.boot)
                        .position(|own| own.id == next.id);
                    again |= index.is_some_and(|index| after.settings.remove_volume_bus(index));
                    after.volumes.retain(|own| own.id != next.id);
                }
            }
            write_set = write_set.and(self.replacing_volume(&stored, &next, seen.accepted_at_ms).await?);
        }
        if after != *vm {
            after.generation += u64::from(again);
            write_set
                .writes
                .push(encode(&keys::vm(vm.project_id, vm.id), &after)?);
            let created = |vm: &VmRecord| vm.volumes.iter().filter(|volume| volume.exists).count();
            if again || created(&after) > created(vm) {
                let key = keys::assign(&after.placed.node, after.id);
                write_set
                    .writes
                    .push(encode(&key, &power::assignment_of(&after))?);
            }
        }
        Ok(write_set)
    }

    /// What goes into the transaction that frees a VM: its volumes stay, and are free; a disk of its own goes.
    pub(crate) async fn volumes_freed(&self, vm: &VmRecord, now_ms: i64) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            if stored.value.volume.vm() == Some(vm.id) {
                let mut volume = stored.value.volume.freed();
                let own = vm.volumes.iter().any(|own| own.id == stored.value.id && own.own);
                if own
                    && !volume.protected
                    && let Ok(dying) = volume.delete()
                {
                    // Its node has just said that it is there: it removes the file, too.
                    volume = dying.keep(vm.placed.node.as_str());
                    volume.trash_item = vm.disks.trash_item.map(|item| item.to_string());
                } else if volume.needs_keeper() {
                    volume = volume.keep(vm.placed.node.as_str());
                }
                let next = VolumeRecord {
                    volume,
                    ..stored.value.clone()
                };
                write_set = write_set.and(self.replacing_volume(&stored, &next, now_ms).await?);
            }
        }
        Ok(write_set)
    }

    /// What goes into the transaction that gives a VM to another node: its volumes in higher epochs. `None`: one of
    /// them cannot go. That node has `copies` of local volumes, whose originals are destroyed or go into `trash_item`.
    pub(crate) async fn volumes_moved(
        &self,
        vm: &mut VmRecord,
        copies: &[VolumeId],
        trash_item: Option<uuid::Uuid>,
    ) -> Result<Option<WriteSet>, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            let before = &stored.value.volume;
            let to = vm.placed.node.as_str();
            let volume = match (before.moved(to), &before.node) {
                (Some(shared), _) => shared,
                (None, Some(from)) if copies.contains(&stored.value.id) => {
                    let (local, epoch) = before.relocated(
                        Location {
                            node: Some(to.to_owned()),
                            ..before.location()
                        },
                        to,
                    );
                    write_set.writes.push(
                        stored
                            .value
                            .copy_at(before.location(), epoch)
                            .discard(from, trash_item)?,
                    );
                    local
                }
                (None, _) => return Ok(None),
            };
            let next = VolumeRecord {
                volume,
                ..stored.value.clone()
            };
            let key = keys::volume(next.project_id, next.id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &next)?);
            vm.refresh_volume(&next);
        }
        Ok(Some(write_set))
    }

    /// A volume in the place of what was read, with its operation.
    pub(crate) async fn replacing_volume(
        &self,
        before: &Stored<VolumeRecord>,
        after: &VolumeRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        let key = keys::volume(after.project_id, after.id);
        let write_set = WriteSet {
            guards: vec![unchanged(&key, before.revision)],
            writes: std::iter::once(encode(&key, after)?)
                .chain(work_writes(Some(&before.value), Some(after))?)
                .collect(),
        };
        Ok(write_set.and(self.advancing_volume(after, now_ms).await?))
    }

    async fn advancing_volume(&self, after: &VolumeRecord, now_ms: i64) -> Result<WriteSet, StoreError> {
        self.changing_operations(after.project_id, after.operation, |open| {
            open.after_volume(&after.volume, now_ms)
        })
        .await
    }

    /// Takes over what a keeper says. False: it has no such work any more.
    pub async fn volume_worked(
        &self,
        node: &Name,
        volume: VolumeId,
        report: &KeeperReport,
        now_ms: i64,
    ) -> Result<bool, StoreError> {
        retry("taking over what was done about a volume", || async {
            let work = self
                .get::<VolumeWorkRecord>(&keys::volume_work(node.as_str(), volume))
                .await?;
            let Some(work) = work else { return Ok(Some(false)) };
            let Some(stored) = self.volume(work.value.project_id, volume).await? else {
                return Ok(Some(false));
            };
            let record = &stored.value;
            let done = match record.volume.heard_from_keeper(node.as_str(), report) {
                Outcome::Same => return Ok(Some(true)),
                Outcome::Released => self.remove_volume(&stored, now_ms).await?,
                Outcome::Changed(next) => {
                    let after = VolumeRecord {
                        volume: next,
                        ..record.clone()
                    };
                    let change = VolumeChange {
                        before: Some(&stored),
                        after: Some(&after),
                        vm: None,
                        quota: None,
                        alloc: None,
                        write_set: self.advancing_volume(&after, now_ms).await?,
                    };
                    self.change_volume(change).await?
                }
            };
            Ok(done.then_some(true))
        })
        .await
    }

    /// Nothing of it is left: its record, name, claim and share of the quota go.
    async fn remove_volume(&self, stored: &Stored<VolumeRecord>, now_ms: i64) -> Result<bool, StoreError> {
        let record = &stored.value;
        let quota = self.get::<QuotaRecord>(&keys::quota(record.project_id)).await?;
        let quota = quota.unwrap_or_else(no_quota);
        let used = quota.value.used.without_volume(record.volume.size_bytes);
        let node = record
            .volume
            .node
            .as_deref()
            .and_then(|node| node.parse::<Name>().ok());
        let alloc = match &node {
            Some(node) => self.get::<AllocRecord>(&keys::node_alloc(node)).await?,
            None => None,
        };
        let alloc = alloc.and_then(|alloc| {
            let mut after = alloc.value.clone();
            after.alloc.release_volume(record.id).then_some((alloc, after))
        });
        let write_set = self
            .changing_operations(record.project_id, record.operation, |open| {
                let deletes = open
                    .volume
                    .as_ref()
                    .is_some_and(|target| target.goal == VolumeGoal::Gone);
                open.clone().end(
                    (!deletes).then(|| "the volume no longer exists".to_owned()),
                    now_ms,
                )
            })
            .await?;
        let write_set = write_set.and(self.trashing_volume(record).await?);
        let change = VolumeChange {
            before: Some(stored),
            after: None,
            vm: None,
            quota: Some((&quota, used)),
            alloc: node
                .as_ref()
                .zip(alloc.as_ref())
                .map(|(node, (before, after))| (node, before, after)),
            write_set,
        };
        self.change_volume(change).await
    }

    /// The work of a node, and the revision that it is of.
    pub async fn volume_work(&self, node: &Name) -> Result<(i64, Vec<VolumeRecord>), StoreError> {
        let listing = self.client().list(keys::volume_work_of(node)).await;
        let listing = listing.map_err(crate::while_doing("listing work on volumes"))?;
        let mut found = Vec::new();
        for kv in &listing.kvs {
            found.extend(self.worked_volume(kv, node).await?);
        }
        Ok((listing.revision, found))
    }

    /// The volume that an entry of a node's work is about, if the node is its keeper.
    pub async fn worked_volume(
        &self,
        kv: &KeyValue,
        node: &Name,
    ) -> Result<Option<VolumeRecord>, StoreError> {
        let work: Stored<VolumeWorkRecord> = decode(kv)?;
        let Some(id) = keys::last(&kv.key) else {
            return Ok(None);
        };
        let record = self.volume(work.value.project_id, id).await?;
        let record = record.map(|record| record.value);
        Ok(record.filter(|record| record.volume.keeper() == Some(node.as_str())))
    }

    /// Brings an open operation on a volume to where it stands; true when it was changed.
    pub(crate) async fn settle_volume(
        &self,
        open: &Stored<OperationRecord>,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<bool, StoreError> {
        let operation = &open.value;
        let Some(aim) = &operation.volume else {
            return Ok(false);
        };
        let next = match self.volume(operation.project_id, aim.id).await? {
            None if aim.goal == VolumeGoal::Gone => operation.clone().end(None, now_ms),
            None => operation
                .clone()
                .end(Some("the volume no longer exists".to_owned()), now_ms),
            Some(record) if record.value.volume.moving.is_some() => return Ok(false),
            Some(record) => {
                let next = operation.after_volume(&record.value.volume, now_ms);
                if next.is_open() && now_ms - operation.started_at_ms() >= limit_ms {
                    let why = next.error.clone().unwrap_or_else(|| "no progress".to_owned());
                    let minutes = limit_ms / 60_000;
                    let text = format!("timed out after {minutes} minutes ({why}); still retrying");
                    next.end(Some(text), now_ms)
                } else {
                    next
                }
            }
        };
        if next == *operation {
            return Ok(false);
        }
        let write_set = replacing(open, &next)?;
        let txn = Txn::new()
            .when(write_set.guards)
            .when([leader.clone()])
            .then(write_set.writes);
        Ok(self.txn("settling an operation", txn).await?.succeeded)
    }
}
