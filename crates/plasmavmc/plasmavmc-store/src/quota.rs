//! Project quotas and placement groups: the constraints on a placement other than node capacity.
//!
//! Every transaction that creates or releases a VM also writes its project's quota record. To store an exact
//! count of the VMs, read the quota first, then count, and guard the write on the quota's revision.
//!
//! Limits come from two places. Those in PlasmaVMC's quota record take precedence. The rest come from Aegis,
//! the IAM service, which stores a default quota and a quota for each project.

use std::collections::BTreeMap;

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId, VmId};
use iam_client::projects::{self, DEFAULT_QUOTA_KEY, Limits, ResourceKind, quota_key};
use plasmavmc_core::{Quota, Usage};

use crate::db::codec::{VERSION, listings, response_kvs};
use crate::db::project_locks::ProjectLock;
use crate::records::{GroupRecord, QuotaRecord, VmRecord, VolumeRecord};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, revision_of, unchanged, while_doing};

/// The quota and placement groups that a placement decision depends on, read at one revision.
#[derive(Clone, Debug)]
pub struct PlacementInputs {
    pub quota: Stored<QuotaRecord>,
    /// The limits in effect: those of `quota`, with unset ones filled in from Aegis.
    pub limits: Quota,
    /// The requested groups. `None` marks a group that does not exist.
    pub groups: Vec<(Name, Option<Stored<GroupRecord>>)>,
}

impl Store {
    /// Reads a project's quota and the given placement groups in one transaction.
    pub async fn placement_inputs<'a>(
        &self,
        project: ProjectId,
        groups: impl IntoIterator<Item = &'a Name>,
    ) -> Result<PlacementInputs, StoreError> {
        let names: Vec<Name> = groups.into_iter().cloned().collect();
        let quota_keys = [
            keys::quota(project),
            DEFAULT_QUOTA_KEY.to_owned(),
            quota_key(project),
        ];
        let first_group_index = quota_keys.len();
        let reads = quota_keys
            .into_iter()
            .map(Op::get)
            .chain(names.iter().map(|name| Op::get(keys::group(project, name))));
        let outcome = self
            .txn("reading quota and groups", Txn::new().then(reads))
            .await?;

        let [quota, aegis_default, aegis_project] = listings(&outcome);
        let quota: Stored<QuotaRecord> = match quota.first() {
            Some(kv) => decode(kv)?,
            None => no_quota(),
        };
        let aegis_default = parse_aegis_quota(aegis_default.first())?;
        let aegis_project = parse_aegis_quota(aegis_project.first())?;
        let limits = effective_limits(quota.value.limits, &Limits::new(aegis_default, aegis_project));

        let mut groups = Vec::new();
        for (index, name) in names.into_iter().enumerate() {
            let kv = outcome.get(first_group_index + index);
            let group = kv.map(decode::<GroupRecord>).transpose()?;
            groups.push((name, group));
        }
        Ok(PlacementInputs {
            quota,
            limits,
            groups,
        })
    }

    /// Returns the limits that Aegis stores for a project.
    pub async fn limits(&self, project: ProjectId) -> Result<Limits, ApiError> {
        Limits::read(self.client(), project).await
    }

    /// Serializes quota checks for resource kinds that are counted by listing their keys. Hold the lock from
    /// counting until the new resource is written. The lock is local to this server, so each server can
    /// still exceed the quota by one.
    pub async fn lock_counts(&self, project: ProjectId) -> Result<ProjectLock, ApiError> {
        self.counting_locks
            .acquire(project)
            .await
            .map_err(|error| ApiError::internal("checking the quota", error))
    }

    /// Returns a project's limits and usage.
    pub async fn quota(&self, project: ProjectId) -> Result<QuotaRecord, StoreError> {
        let quota = self.get::<QuotaRecord>(&keys::quota(project)).await?;
        Ok(quota.unwrap_or_else(no_quota).value)
    }

    /// Prepares a quota record with new limits and recounted usage, together with the revision that it
    /// replaces. Nothing is written.
    pub async fn quota_with_limits(
        &self,
        project: ProjectId,
        limits: Quota,
    ) -> Result<Stored<QuotaRecord>, StoreError> {
        let stored = self.get::<QuotaRecord>(&keys::quota(project)).await?;
        Ok(Stored {
            value: QuotaRecord {
                version: VERSION,
                limits,
                used: self.count_usage(project).await?,
            },
            revision: revision_of(stored.as_ref()),
        })
    }

    /// Recounts a project's usage and corrects the stored value if it differs. Returns true if it was
    /// written.
    pub(crate) async fn recount_quota(
        &self,
        project: ProjectId,
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        let stored = self
            .get::<QuotaRecord>(&keys::quota(project))
            .await?
            .unwrap_or_else(no_quota);
        let used = self.count_usage(project).await?;
        if used == stored.value.used {
            return Ok(false);
        }
        let updated = QuotaRecord { used, ..stored.value };
        let updated = Stored {
            value: updated,
            revision: stored.revision,
        };
        let write_set = WriteSet::from_guards(vec![leader.clone()]);
        self.write_quota(project, &updated, write_set).await
    }

    /// Computes a project's usage from its VM and volume records.
    pub(crate) async fn count_usage(&self, project: ProjectId) -> Result<Usage, StoreError> {
        let vms = self
            .client()
            .list(keys::vms_of(project))
            .await
            .map_err(while_doing("counting a project's VMs"))?;
        let volumes = self
            .client()
            .list(keys::volumes_of(project))
            .await
            .map_err(while_doing("counting a project's volumes"))?;
        let mut used = Usage::default();
        for kv in &vms.kvs {
            let vm = decode::<VmRecord>(kv)?.value;
            used = used.with(vm.claim());
            used.volume_bytes = used.volume_bytes.saturating_add(vm.snapshots.size_bytes());
        }
        for kv in &volumes.kvs {
            used = used.with_volume(decode::<VolumeRecord>(kv)?.value.volume.size_bytes);
        }
        Ok(used)
    }

    /// Writes a quota. Returns false if it changed since it was read or a guard of `write_set` fails.
    pub async fn write_quota(
        &self,
        project: ProjectId,
        updated: &Stored<QuotaRecord>,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let txn = Txn::new()
            .when([unchanged(&keys::quota(project), updated.revision)])
            .when(write_set.guards)
            .then([quota_op(project, &updated.value)?])
            .then(write_set.writes);
        Ok(self.txn("writing a quota", txn).await?.succeeded)
    }

    /// Returns a project's placement groups, ordered by name.
    pub async fn groups(&self, project: ProjectId) -> Result<Vec<GroupRecord>, StoreError> {
        let read = [Op::list(keys::groups_of(project))];
        let outcome = self.txn("listing groups", Txn::new().then(read)).await?;
        response_kvs(&outcome, 0)
            .iter()
            .map(|kv| Ok(decode::<GroupRecord>(kv)?.value))
            .collect()
    }

    pub async fn group(
        &self,
        project: ProjectId,
        name: &Name,
    ) -> Result<Option<Stored<GroupRecord>>, StoreError> {
        self.get(&keys::group(project, name)).await
    }

    /// Creates a placement group. Returns false if the name is in use or a guard of `write_set` fails.
    pub async fn create_group(
        &self,
        project: ProjectId,
        group: &GroupRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::group(project, &group.name);
        let txn = Txn::new()
            .when([Compare::absent(&key)])
            .when(write_set.guards)
            .then([encode(&key, group)?])
            .then(write_set.writes);
        Ok(self.txn("creating a group", txn).await?.succeeded)
    }

    /// Deletes a placement group. Returns false if it changed since it was read.
    pub async fn delete_group(
        &self,
        project: ProjectId,
        group: &Stored<GroupRecord>,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::group(project, &group.value.name);
        let txn = Txn::new()
            .when([unchanged(&key, group.revision)])
            .when(write_set.guards)
            .then([Op::delete(&key)])
            .then(write_set.writes);
        Ok(self.txn("deleting a group", txn).await?.succeeded)
    }
}

/// Parses a quota in Aegis's format. `entry` is `None` if the key does not exist.
fn parse_aegis_quota(entry: Option<&KeyValue>) -> Result<projects::QuotaRecord, StoreError> {
    let bytes = entry.map(|kv| &kv.value[..]);
    projects::QuotaRecord::parse(bytes).map_err(|error| StoreError::Damaged {
        key: entry.map(|kv| kv.key_text().into_owned()).unwrap_or_default(),
        reason: error.message,
    })
}

/// Fills in the limits that `own` leaves unset from those stored by Aegis.
fn effective_limits(own: Quota, aegis: &Limits) -> Quota {
    let size = |own: Option<u64>, kind| own.or_else(|| aegis.get(kind));
    // A count that is too large for `u32` is treated as no limit.
    let count =
        |own: Option<u32>, kind| own.or_else(|| aegis.get(kind).and_then(|limit| u32::try_from(limit).ok()));
    Quota {
        vms: count(own.vms, ResourceKind::Vms),
        vcpus: count(own.vcpus, ResourceKind::Vcpus),
        memory_bytes: size(own.memory_bytes, ResourceKind::MemoryBytes),
        disk_bytes: size(own.disk_bytes, ResourceKind::DiskBytes),
        volumes: count(own.volumes, ResourceKind::Volumes),
        volume_bytes: size(own.volume_bytes, ResourceKind::VolumeBytes),
    }
}

/// Returns the quota of a project that has no quota record: no limits and no usage.
pub(crate) fn no_quota() -> Stored<QuotaRecord> {
    Stored::absent(QuotaRecord {
        version: VERSION,
        limits: Quota::default(),
        used: Usage::default(),
    })
}

/// Returns the operation that stores a quota. A quota with no limits and no usage is deleted instead, so that
/// no record remains after the last VM.
pub fn quota_op(project: ProjectId, quota: &QuotaRecord) -> Result<Op, StoreError> {
    let key = keys::quota(project);
    if quota.limits.is_unlimited() && quota.used == Usage::default() {
        Ok(Op::delete(&key))
    } else {
        encode(&key, quota)
    }
}

/// Returns guards that require the quota and the placement groups to be unchanged.
pub(super) fn placement_guards(project: ProjectId, inputs: &PlacementInputs) -> Vec<Compare> {
    let groups = inputs.groups.iter().map(|(name, group)| {
        let revision = revision_of(group.as_ref());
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
