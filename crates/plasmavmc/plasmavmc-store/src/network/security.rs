//! Storage of security groups.
//!
//! A VM's groups are stored in its record and in its address *claim*, the key that reserves its IP address.
//! `plasmavmc_hub::firewall` derives group membership from the claims.
//!
//! Every transaction that adds a VM to a group also writes the project's quota record. A caller that has
//! found a group empty can therefore guard on the quota's revision to be sure that no VM has joined since.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{Labels, Name, ProjectId};
use plasmavmc_core::{DEFAULT_GROUP, default_rules};

use super::port_claims;
use crate::db::codec::{VERSION, response_kvs};
use crate::quota::{no_quota, quota_op};
use crate::records::{ClaimRecord, QuotaRecord, SecurityGroupRecord, VmRecord, assignment_of};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged};

/// Feature reported by an agent that enforces security groups.
pub const SECURITY_GROUPS: &str = "security_groups";

/// Returns a project's default group with its initial rules. The group has no record until they are changed.
pub fn initial_default_group() -> Option<SecurityGroupRecord> {
    let name: Name = DEFAULT_GROUP.parse().ok()?;
    Some(SecurityGroupRecord {
        version: VERSION,
        rules: default_rules(&name).into_iter().collect(),
        name,
        created_at_ms: 0,
        labels: Labels::default(),
    })
}

/// Returns the claim for the address of a VM's NIC 0.
pub fn address_claim(vm: &VmRecord) -> ClaimRecord {
    port_claims::address_claim(vm.project_id, vm.id, &vm.primary_port())
}

/// Returns the operation that writes [`address_claim`], or `None` if NIC 0 has no address yet.
pub fn claim_address(vm: &VmRecord) -> Result<Option<Op>, StoreError> {
    if vm.placement.address.is_unspecified() {
        return Ok(None);
    }
    let key = keys::address(vm.network_number(), vm.placement.address);
    Ok(Some(encode(&key, &address_claim(vm))?))
}

/// Returns guards that require `groups` to exist. The default group always exists and needs none.
pub fn groups_exist_guards(project: ProjectId, groups: &BTreeSet<Name>) -> impl Iterator<Item = Compare> {
    groups
        .iter()
        .filter(|name| name.as_str() != DEFAULT_GROUP)
        .map(move |name| Compare::exists(keys::security_group(project, name)))
}

impl Store {
    /// Returns a project's security groups, including the default group, ordered by name.
    pub async fn security_groups(&self, project: ProjectId) -> Result<Vec<SecurityGroupRecord>, StoreError> {
        let read = [Op::list(keys::security_groups_of(project))];
        let outcome = self.txn("listing security groups", Txn::new().then(read)).await?;
        let mut groups = Vec::new();
        for kv in response_kvs(&outcome, 0) {
            groups.push(decode::<SecurityGroupRecord>(kv)?.value);
        }
        if !groups.iter().any(|group| group.name.as_str() == DEFAULT_GROUP) {
            groups.extend(initial_default_group());
            groups.sort_by(|a, b| a.name.cmp(&b.name));
        }
        Ok(groups)
    }

    /// Returns a security group. The default group always exists; without a record, its revision is 0.
    pub async fn security_group(
        &self,
        project: ProjectId,
        name: &Name,
    ) -> Result<Option<Stored<SecurityGroupRecord>>, StoreError> {
        let stored = self.get(&keys::security_group(project, name)).await?;
        if stored.is_none() && name.as_str() == DEFAULT_GROUP {
            return Ok(initial_default_group().map(Stored::absent));
        }
        Ok(stored)
    }

    /// Writes a security group. Returns false if it changed since it was read or a guard of `write_set`
    /// fails.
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

    /// Deletes a security group that had no members at `quota_revision`. Returns false if the group or the
    /// quota has changed since.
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

    /// Moves a VM into the security groups of `after`. Returns false if the VM or the quota changed
    /// concurrently, or a group no longer exists.
    ///
    /// The quota is rewritten so that a concurrent [`Self::delete_security_group`] fails its guard.
    pub async fn set_vm_security_groups(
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
        let old_claims = before.value.port_claims();
        let new_claims = after.port_claims();
        let write_set = write_set.and(self.claim_updates(after.id, &old_claims, &new_claims).await?);
        let txn = Txn::new()
            .when([
                unchanged(&vm_key, before.revision),
                unchanged(&quota_key, quota.revision),
            ])
            .when(groups_exist_guards(project, &after.security_groups))
            .when(write_set.guards)
            .then([
                encode(&vm_key, after)?,
                encode(
                    &keys::assign(&after.placement.node, after.id),
                    &assignment_of(after),
                )?,
                quota_op(project, &quota.value)?,
            ])
            .then(write_set.writes);
        Ok(self.txn("changing a VM's security groups", txn).await?.succeeded)
    }
}
