//! Storage of volumes.
//!
//! A volume's holder, the record and epoch of its VM, and the project's usage always change in one
//! transaction. Work on a detached volume, such as creating or deleting its file, is assigned to one node,
//! called the volume's keeper.

use std::collections::BTreeMap;

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::storage::Location;
use plasmavmc_core::{
    AttachmentObservation, Holder, Phase, ReconcilerReport, ReportedAttachment, Usage, VolumeGoal,
    VolumeTransition,
};

use crate::operation::{OperationRecord, replace_operation_writes};
use crate::quota::{no_quota, quota_op};
use crate::records::{
    AllocRecord, ClaimRecord, ObservedRecord, QuotaRecord, VERSION, VmRecord, VolumeRecord, VolumeWorkRecord,
};
use crate::requests::WriteSet;
use crate::vm::{READ_BATCH, alloc_op};
use crate::{Store, StoreError, Stored, decode, encode, keys, power, retry, unchanged};

pub const FAIL_POINTS: [&str; 2] = ["volume.decided", "volume.written"];

/// The volume states in a VM's status report.
#[derive(Clone, Debug, Default)]
pub struct ReportedVolumes {
    /// Whether `listed` contains every volume that is open.
    pub is_complete: bool,
    pub listed: BTreeMap<VolumeId, ReportedAttachment>,
}

/// A change to a volume, with the related records that change in the same transaction.
#[derive(Debug)]
pub struct VolumeChange<'a> {
    /// The record as it was read. `None` for a new volume.
    pub before: Option<&'a Stored<VolumeRecord>>,
    /// The new record. `None` deletes the volume.
    pub after: Option<&'a VolumeRecord>,
    /// The record of the volume's VM, as it was read and after the change.
    pub vm: Option<(&'a Stored<VmRecord>, &'a VmRecord)>,
    /// The project's quota as it was read, and its usage after the change.
    pub quota: Option<(&'a Stored<QuotaRecord>, Usage)>,
    /// A node and its claims, as they were read and after the change.
    pub alloc: Option<(&'a Name, &'a Stored<AllocRecord>, &'a AllocRecord)>,
    pub write_set: WriteSet,
}

/// The write that attaches a new or existing volume to a VM that is being created.
#[derive(Debug)]
pub struct VolumeWrite<'a> {
    pub before: Option<&'a Stored<VolumeRecord>>,
    pub after: &'a VolumeRecord,
}

impl VolumeWrite<'_> {
    /// Returns the guards and writes for the transaction that creates the VM.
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
            write_set
                .writes
                .push(encode(&name, &volume_name_claim(self.after))?);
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
            writes.push(encode(&name, &volume_name_claim(after))?);
        }
        writes.extend(work_writes(self.before.map(|before| &before.value), self.after)?);
        if let Some((before, after)) = self.vm {
            let key = keys::vm(project, after.id);
            guards.push(unchanged(&key, before.revision));
            writes.extend([
                encode(&key, after)?,
                encode(
                    &keys::assign(&after.placement.node, after.id),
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

/// Returns the claim for a volume's name. Its `vm` field holds the volume's ID.
fn volume_name_claim(record: &VolumeRecord) -> ClaimRecord {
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

/// Returns the writes that remove the previous keeper's work entry and, if the epoch or generation changed,
/// notify the current keeper.
fn work_writes(before: Option<&VolumeRecord>, after: Option<&VolumeRecord>) -> Result<Vec<Op>, StoreError> {
    let mut writes = Vec::new();
    let keeper = |record: Option<&VolumeRecord>| {
        record.and_then(|record| Some((record.volume.reconciler()?.to_owned(), record.id)))
    };
    let old = keeper(before);
    let new = keeper(after);
    if let Some((node, id)) = old.as_ref().filter(|old| new.as_ref() != Some(old)) {
        writes.push(Op::delete(keys::volume_work(node, *id)));
    }
    let has_changed = |current: &VolumeRecord| {
        before.is_none_or(|before| {
            (before.volume.epoch, before.volume.generation)
                != (current.volume.epoch, current.volume.generation)
        })
    };
    if let (Some((node, id)), Some(after)) = (new, after.filter(|after| has_changed(after))) {
        writes.push(encode(&keys::volume_work(&node, id), &volume_work_record(after))?);
    }
    Ok(writes)
}

pub(crate) fn volume_work_record(record: &VolumeRecord) -> VolumeWorkRecord {
    VolumeWorkRecord {
        version: VERSION,
        project_id: record.project_id,
        epoch: record.volume.epoch,
        generation: record.volume.generation,
    }
}

impl Store {
    /// Commits a change. Returns false if a record changed since it was read; the caller must then read
    /// again.
    pub async fn change_volume(&self, change: VolumeChange<'_>) -> Result<bool, StoreError> {
        self.commit_with_fail_points(FAIL_POINTS, "changing a volume", change.into_write_set()?)
            .await
    }

    pub async fn volume(
        &self,
        project: ProjectId,
        volume: VolumeId,
    ) -> Result<Option<Stored<VolumeRecord>>, StoreError> {
        self.get(&keys::volume(project, volume)).await
    }

    /// Looks up a volume by its name in a project.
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

    /// Returns up to `limit` volumes of a project, and the cursor for the next page if there is one.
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

    /// Reads the records of the volumes attached to a VM.
    pub async fn volumes_of_vm(&self, vm: &VmRecord) -> Result<Vec<Stored<VolumeRecord>>, StoreError> {
        if vm.volumes.is_empty() {
            return Ok(Vec::new());
        }
        let reads = vm
            .volumes
            .iter()
            .map(|volume| Op::get(keys::volume(vm.project_id, volume.id)));
        let outcome = self.txn("reading a VM's volumes", Txn::new().then(reads)).await?;
        let records = (0..vm.volumes.len()).filter_map(|index| outcome.get(index).map(decode));
        records.collect()
    }

    /// Returns the writes that apply an accepted VM report to the VM's volumes and to its list of volumes.
    pub(crate) async fn observe_volumes_writes(
        &self,
        vm: &VmRecord,
        observation: &ObservedRecord,
        volumes: &ReportedVolumes,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        let mut after = vm.clone();
        let mut needs_new_generation = false;
        for stored in self.volumes_of_vm(vm).await? {
            let record = &stored.value;
            let Some(attachment) = vm.volumes.iter().find(|attachment| attachment.id == record.id) else {
                continue;
            };
            let vm_state = AttachmentObservation {
                vm: vm.id,
                up_to_date: observation.generation >= attachment.since_generation,
                is_complete: volumes.is_complete,
                vm_stopped: matches!(observation.phase, Phase::Stopped),
                entry: volumes.listed.get(&record.id).cloned(),
            };
            let VolumeTransition::Changed(volume) = record.volume.apply_vm_report(&vm_state) else {
                continue;
            };
            let next = VolumeRecord {
                volume,
                ..record.clone()
            };
            match &next.volume.holder {
                Holder::Vm { leaving, .. } => {
                    if attachment.detaching && !leaving {
                        // The guest did not release the volume, so it stays attached.
                        needs_new_generation = true;
                    }
                    for attachment in after
                        .volumes
                        .iter_mut()
                        .filter(|attachment| attachment.id == next.id)
                    {
                        let boot = attachment.boot;
                        let is_root_disk = attachment.is_root_disk;
                        *attachment = next.to_vm_volume(attachment.since_generation, *leaving);
                        attachment.boot = boot;
                        attachment.is_root_disk = is_root_disk;
                    }
                }
                Holder::Nobody | Holder::Keeper { .. } => {
                    let index = after
                        .volumes
                        .iter()
                        .filter(|attachment| !attachment.boot)
                        .position(|attachment| attachment.id == next.id);
                    needs_new_generation |=
                        index.is_some_and(|index| after.settings.remove_volume_bus(index));
                    after.volumes.retain(|attachment| attachment.id != next.id);
                }
            }
            write_set = write_set.and(
                self.replace_volume_writes(&stored, &next, observation.accepted_at_ms)
                    .await?,
            );
        }
        if after != *vm {
            after.generation += u64::from(needs_new_generation);
            write_set
                .writes
                .push(encode(&keys::vm(vm.project_id, vm.id), &after)?);
            let created = |vm: &VmRecord| vm.volumes.iter().filter(|volume| volume.exists).count();
            if needs_new_generation || created(&after) > created(vm) {
                let key = keys::assign(&after.placement.node, after.id);
                write_set
                    .writes
                    .push(encode(&key, &power::assignment_of(&after))?);
            }
        }
        Ok(write_set)
    }

    /// Returns the volume writes for the transaction that releases a VM. Its volumes are detached, and its
    /// root volume is deleted unless it is protected.
    pub(crate) async fn release_volumes_writes(
        &self,
        vm: &VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            if stored.value.volume.vm() == Some(vm.id) {
                let mut volume = stored.value.volume.freed();
                let is_root_disk = vm
                    .volumes
                    .iter()
                    .any(|entry| entry.id == stored.value.id && entry.is_root_disk);
                if is_root_disk
                    && !volume.protected
                    && let Ok(deleting) = volume.delete()
                {
                    // The VM's node has just reported, so it is alive and can also remove the file.
                    volume = deleting.assign_reconciler(vm.placement.node.as_str());
                    volume.trash_item = vm.disks.trash_item.map(|item| item.to_string());
                } else if volume.needs_reconciler() {
                    volume = volume.assign_reconciler(vm.placement.node.as_str());
                }
                let next = VolumeRecord {
                    volume,
                    ..stored.value.clone()
                };
                write_set = write_set.and(self.replace_volume_writes(&stored, &next, now_ms).await?);
            }
        }
        Ok(write_set)
    }

    /// Returns the volume writes for the transaction that moves a VM to another node. Each volume gets a
    /// higher epoch, which fences the old node. Returns `None` if a volume cannot move.
    ///
    /// `copies` lists the local volumes that were copied to the new node. Their originals are destroyed or
    /// moved into `trash_item`.
    pub(crate) async fn move_volumes_writes(
        &self,
        vm: &mut VmRecord,
        copies: &[VolumeId],
        trash_item: Option<uuid::Uuid>,
    ) -> Result<Option<WriteSet>, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            let before = &stored.value.volume;
            let to = vm.placement.node.as_str();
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

    /// Returns the guarded writes that replace a volume's record, notify its keeper and advance its
    /// operations.
    pub(crate) async fn replace_volume_writes(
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
        Ok(write_set.and(self.advance_volume_operations(after, now_ms).await?))
    }

    async fn advance_volume_operations(
        &self,
        after: &VolumeRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        self.open_operation_updates(after.project_id, after.operation, |open| {
            open.after_volume(&after.volume, now_ms)
        })
        .await
    }

    /// Applies a keeper's report on a volume. Returns false if that work is no longer assigned to the node.
    pub async fn apply_volume_report(
        &self,
        node: &Name,
        volume: VolumeId,
        report: &ReconcilerReport,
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
            let committed = match record.volume.apply_reconciler_report(node.as_str(), report) {
                VolumeTransition::Unchanged => return Ok(Some(true)),
                VolumeTransition::Released => self.remove_volume(&stored, now_ms).await?,
                VolumeTransition::Changed(next) => {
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
                        write_set: self.advance_volume_operations(&after, now_ms).await?,
                    };
                    self.change_volume(change).await?
                }
            };
            Ok(committed.then_some(true))
        })
        .await
    }

    /// Deletes a volume's record, name and node claim and releases its quota, after its keeper has released
    /// the file.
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
            .open_operation_updates(record.project_id, record.operation, |open| {
                let is_deletion = open
                    .volume
                    .as_ref()
                    .is_some_and(|target| target.goal == VolumeGoal::Gone);
                open.clone().end(
                    (!is_deletion).then(|| "the volume no longer exists".to_owned()),
                    now_ms,
                )
            })
            .await?;
        let write_set = write_set.and(self.trash_volume_writes(record).await?);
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

    /// Returns the revision of the listing and the volumes that `node` has to work on.
    pub async fn volume_work(&self, node: &Name) -> Result<(i64, Vec<VolumeRecord>), StoreError> {
        let listing = self.client().list(keys::volume_work_of(node)).await;
        let listing = listing.map_err(crate::while_doing("listing work on volumes"))?;
        let mut volumes = Vec::new();
        for kv in &listing.kvs {
            volumes.extend(self.volume_of_work_entry(kv, node).await?);
        }
        Ok((listing.revision, volumes))
    }

    /// Returns the volume that a work entry refers to, if `node` is still its keeper.
    pub async fn volume_of_work_entry(
        &self,
        kv: &KeyValue,
        node: &Name,
    ) -> Result<Option<VolumeRecord>, StoreError> {
        let work: Stored<VolumeWorkRecord> = decode(kv)?;
        let Some(id) = keys::parse_last_segment(&kv.key) else {
            return Ok(None);
        };
        let record = self.volume(work.value.project_id, id).await?;
        let record = record.map(|record| record.value);
        Ok(record.filter(|record| record.volume.reconciler() == Some(node.as_str())))
    }

    /// Reconciles an open operation with its volume, or times it out. Returns true if the operation was
    /// changed.
    pub(crate) async fn settle_volume(
        &self,
        open: &Stored<OperationRecord>,
        leader: &Compare,
        now_ms: i64,
        limit_ms: i64,
    ) -> Result<bool, StoreError> {
        let operation = &open.value;
        let Some(target) = &operation.volume else {
            return Ok(false);
        };
        let next = match self.volume(operation.project_id, target.id).await? {
            None if target.goal == VolumeGoal::Gone => operation.clone().end(None, now_ms),
            None => operation
                .clone()
                .end(Some("the volume no longer exists".to_owned()), now_ms),
            Some(record) if record.value.volume.moving.is_some() => return Ok(false),
            Some(record) => {
                let next = operation.after_volume(&record.value.volume, now_ms);
                if next.is_open() && now_ms - operation.started_at_ms() >= limit_ms {
                    let reason = next.error.clone().unwrap_or_else(|| "no progress".to_owned());
                    let minutes = limit_ms / 60_000;
                    let text = format!("timed out after {minutes} minutes ({reason}); still retrying");
                    next.end(Some(text), now_ms)
                } else {
                    next
                }
            }
        };
        if next == *operation {
            return Ok(false);
        }
        let write_set = replace_operation_writes(open, &next)?;
        let txn = Txn::new()
            .when(write_set.guards)
            .when([leader.clone()])
            .then(write_set.writes);
        Ok(self.txn("settling an operation", txn).await?.succeeded)
    }
}
