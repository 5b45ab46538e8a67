//! Security groups in the store.
//!
//! A VM's groups stand in its record and in the claim of its address, which is all that the picture of who may speak with
//! whom is made of (`plasmavmc_hub::firewall`). Whatever puts a VM into a group writes its project's quota in the same transaction,
//! so a group that no VM was in at a quota's revision is empty while that revision stands.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{Name, ProjectId};
use plasmavmc_core::{DEFAULT_GROUP, default_rules};

use crate::quota::{no_quota, quota_op};
use crate::records::{ClaimRecord, QuotaRecord, SecurityGroupRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored, decode, encode, keys, pairs, power, unchanged, while_doing};

/// What an agent says that it can do, if it keeps to security groups.
pub const SECURITY_GROUPS: &str = "security_groups";

/// The default group of a project, as it is until somebody changes it.
pub fn untouched_default() -> Option<SecurityGroupRecord> {
    let name: Name = DEFAULT_GROUP.parse().ok()?;
    Some(SecurityGroupRecord {
        version: VERSION,
        rules: default_rules(&name).into_iter().collect(),
        name,
        created_at_ms: 0,
    })
}

/// The claim of the address of a VM's NIC 0.
pub fn address_claim(vm: &VmRecord) -> ClaimRecord {
    crate::port_claims::address_claim(vm.project_id, vm.id, &vm.primary_port())
}

/// Writes that claim, unless NIC 0 has no address yet.
pub fn claim_address(vm: &VmRecord) -> Result<Option<Op>, StoreError> {
    let address = Some(vm.placed.address).filter(|address| !address.is_unspecified());
    let key = address.map(|address| keys::address(vm.network_number(), address));
    key.map(|key| encode(&key, &address_claim(vm))).transpose()
}

/// The guards that groups are there. The default group always is.
pub fn present(project: ProjectId, groups: &BTreeSet<Name>) -> impl Iterator<Item = Compare> {
    groups
        .iter()
        .filter(|name| name.as_str() != DEFAULT_GROUP)
        .map(move |name| Compare::exists(keys::security_group(project, name)))
}

impl Store {
    /// A project's security groups, by name; the default one is among them.
    pub async fn security_groups(&self, project: ProjectId) -> Result<Vec<SecurityGroupRecord>, StoreError> {
        let read = [Op::list(keys::security_groups_of(project))];
        let outcome = self.txn("listing security groups", Txn::new().then(read)).await?;
        let mut groups = Vec::new();
        for kv in pairs(&outcome, 0) {
            groups.push(decode::<SecurityGroupRecord>(kv)?.value);
        }
        if !groups.iter().any(|group| group.name.as_str() == DEFAULT_GROUP) {
            groups.extend(untouched_default());
            groups.sort_by(|a, b| a.name.cmp(&b.name));
        }
        Ok(groups)
    }

    /// One security group; the default one is always there.
    pub async fn security_group(
        &self,
        project: ProjectId,
        name: &Name,
    ) -> Result<Option<Stored<SecurityGroupRecord>>, StoreError> {
        let found = self.get(&keys::security_group(project, name)).await?;
        if found.is_some() || name.as_str() != DEFAULT_GROUP {
            return Ok(found);
        }
        Ok(untouched_default().map(|value| Stored { value, revision: 0 }))
    }

    /// Writes a security group, if it is as it was read; false when it is not.
    pub async fn write_security_group(
        &self,
        project: ProjectId,
        group: &Stored<SecurityGroupRecord>,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::security_group(project, &group.value.name);
        let txn = Txn::new()
            .when([unchanged(&key, group.revision)])
            .when(write_set.guards)
            .then([encode(&key, &group.value)?])
            .then(write_set.writes);
        Ok(self.txn("writing a security group", txn).await?.succeeded)
    }

    /// A project's quota's revision, and its VMs at least as new.
    pub async fn vms_of(&self, project: ProjectId) -> Result<(i64, Vec<VmRecord>), StoreError> {
        let quota = self.get::<QuotaRecord>(&keys::quota(project)).await?;
        let vms = self
            .client()
            .list(keys::vms_of(project))
            .await
            .map_err(while_doing("reading a project's VMs"))?;
        let vms = vms.kvs.iter().map(|kv| Ok(decode::<VmRecord>(kv)?.value));
        let vms = vms.collect::<Result<_, StoreError>>()?;
        Ok((quota.map_or(0, |quota| quota.revision), vms))
    }

    /// Deletes a security group that no VM was in at a revision of the quota; false when something has changed.
    pub async fn delete_security_group(
        &self,
        project: ProjectId,
        group: &Stored<SecurityGroupRecord>,
        quota_revision: i64,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = keys::security_group(project, &group.value.name);
        let txn = Txn::new()
            .when([
                unchanged(&key, group.revision),
                unchanged(&keys::quota(project), quota_revision),
            ])
            .when(write_set.guards)
            .then([Op::delete(&key)])
            .then(write_set.writes);
        Ok(self.txn("deleting a security group", txn).await?.succeeded)
    }

    /// Puts a VM into the security groups of `after`, if it is as it was read and the groups are there; false when not.
    pub async fn regroup_vm(
        &self,
        before: &Stored<VmRecord>,
        after: &VmRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let project = after.project_id;
        let quota_key = keys::quota(project);
        let quota = self
            .get::<QuotaRecord>(&quota_key)
            .await?
            .unwrap_or_else(no_quota);
        let vm_key = keys::vm(project, after.id);
        let held = before.value.port_claims();
        let kept = after.port_claims();
        let write_set = write_set.and(self.claim_updates(after.id, &held, &kept).await?);
        let txn = Txn::new()
            .when([
                unchanged(&vm_key, before.revision),
                unchanged(&quota_key, quota.revision),
            ])
            .when(present(project, &after.security_groups))
            .when(write_set.guards)
            .then([
                encode(&vm_key, after)?,
                encode(
                    &keys::assign(&after.placed.node, after.id),
                    &power::assignment_of(after),
                )?,
                quota_op(project, &quota.value)?,
            ])
            .then(write_set.writes);
        Ok(self.txn("changing a VM's security groups", txn).await?.succeeded)
    }
}
