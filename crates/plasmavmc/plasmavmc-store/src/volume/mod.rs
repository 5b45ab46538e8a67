//! Storage of volumes.
//!
//! A volume's *holder* is the VM or node that may open its file, and the volume's *epoch* rises with each new
//! holder. The holder, the record and epoch of the volume's VM, and the project's usage always change in one
//! transaction.
//!
//! Work on a detached volume, such as creating or deleting its file, is assigned to one node, called the
//! volume's *reconciler*. A *work entry* is the key that tells the reconciler about the volume.

pub mod attached;
pub mod reconciler;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_core::Usage;

use crate::db::codec::VERSION;
use crate::node::alloc_op;
use crate::quota::quota_op;
use crate::records::{
    AllocRecord, ClaimRecord, QuotaRecord, VmRecord, VolumeRecord, VolumeWorkRecord, assignment_of,
};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, revision_of, unchanged};

/// The fail points before and after the commit, at which tests can stop the server.
pub const FAIL_POINTS: [&str; 2] = ["volume.decided", "volume.written"];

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
    /// Additional guards and writes for the transaction.
    pub write_set: WriteSet,
}

/// The write that attaches a new or existing volume to a VM that is being created.
#[derive(Debug)]
pub struct VolumeWrite<'a> {
    /// The record as it was read. `None` for a new volume.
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
            guards: vec![unchanged(&key, revision_of(self.before))],
            writes: vec![encode(&key, self.after)?],
        };
        if self.before.is_none() {
            let name_key = keys::volume_name(project, &self.after.name);
            write_set.guards.push(Compare::absent(&name_key));
            write_set
                .writes
                .push(encode(&name_key, &volume_name_claim(self.after))?);
        }
        let before = self.before.map(|before| &before.value);
        write_set
            .writes
            .extend(work_entry_writes(before, Some(self.after))?);
        Ok(write_set)
    }
}

impl VolumeChange<'_> {
    pub fn into_write_set(self) -> Result<WriteSet, StoreError> {
        let before_record = self.before.map(|before| &before.value);
        let Some(record) = self.after.or(before_record) else {
            return Ok(WriteSet::default());
        };
        let project = record.project_id;
        let id = record.id;

        // The volume's own keys: its record, its name claim and its work entry.
        let key = keys::volume(project, id);
        let mut guards = vec![unchanged(&key, revision_of(self.before))];
        let mut writes = Vec::new();
        match self.after {
            Some(after) => writes.push(encode(&key, after)?),
            None => writes.extend([
                Op::delete(&key),
                Op::delete(keys::volume_name(project, &record.name)),
            ]),
        }
        if self.before.is_none() {
            let name_key = keys::volume_name(project, &record.name);
            guards.push(Compare::absent(&name_key));
            writes.push(encode(&name_key, &volume_name_claim(record))?);
        }
        writes.extend(work_entry_writes(before_record, self.after)?);

        // The related records. Rewriting a VM's assignment sends the VM's record to its node again.
        if let Some((before, after)) = self.vm {
            let key = keys::vm(project, after.id);
            guards.push(unchanged(&key, before.revision));
            writes.extend([
                encode(&key, after)?,
                encode(
                    &keys::assign(&after.placement.node, after.id),
                    &assignment_of(after),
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

/// Returns the writes that move a volume's name claim from `old_name` to the name in `after`.
pub fn rename_volume_writes(old_name: &Name, after: &VolumeRecord) -> Result<WriteSet, StoreError> {
    let new_key = keys::volume_name(after.project_id, &after.name);
    Ok(WriteSet {
        guards: vec![Compare::absent(&new_key)],
        writes: vec![
            Op::delete(keys::volume_name(after.project_id, old_name)),
            encode(&new_key, &volume_name_claim(after))?,
        ],
    })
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

/// Returns the writes that remove the previous reconciler's work entry and rewrite the current reconciler's.
/// The rewrite notifies the node, so it is made only for a new holder (epoch) or a new request (generation).
fn work_entry_writes(
    before: Option<&VolumeRecord>,
    after: Option<&VolumeRecord>,
) -> Result<Vec<Op>, StoreError> {
    let old_node = before.and_then(|record| record.volume.reconciler());
    let new_node = after.and_then(|record| record.volume.reconciler());
    let mut writes = Vec::new();
    if let Some(before) = before
        && let Some(node) = old_node
        && old_node != new_node
    {
        writes.push(Op::delete(keys::volume_work(node, before.id)));
    }
    if let Some(after) = after
        && let Some(node) = new_node
    {
        let has_changed = before.is_none_or(|before| {
            before.volume.epoch != after.volume.epoch || before.volume.generation != after.volume.generation
        });
        if has_changed {
            writes.push(encode(
                &keys::volume_work(node, after.id),
                &volume_work_record(after),
            )?);
        }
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
                // The claim's `vm` field holds the volume's ID.
                let id = VolumeId::from_uuid(*claim.value.vm.as_uuid());
                self.volume(project, id).await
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
        let next = if more {
            records.last().map(|last| last.value.id)
        } else {
            None
        };
        Ok((records, next))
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
        let mut records = Vec::new();
        for index in 0..vm.volumes.len() {
            if let Some(kv) = outcome.get(index) {
                records.push(decode(kv)?);
            }
        }
        Ok(records)
    }

    /// Returns the guarded writes that replace a volume's record, notify its reconciler and advance its
    /// operations.
    pub(crate) async fn replace_volume_writes(
        &self,
        before: &Stored<VolumeRecord>,
        after: &VolumeRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        let key = keys::volume(after.project_id, after.id);
        let mut writes = vec![encode(&key, after)?];
        writes.extend(work_entry_writes(Some(&before.value), Some(after))?);
        let write_set = WriteSet {
            guards: vec![unchanged(&key, before.revision)],
            writes,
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
}
