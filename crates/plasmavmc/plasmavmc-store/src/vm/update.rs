//! Changes to a VM that take effect later than they are requested.
//!
//! A VM is charged for added resources immediately, and stays charged for removed ones until its node reports
//! that the guest no longer uses them. Likewise, a VM that was made highly available is not restarted
//! elsewhere until its node reports that the guard (the fencing agent) covers it.

use chainfire_client::{Compare, Op, Txn};
use plasmavmc_core::{Phase, Resources};

use super::VmView;
use crate::db::codec::VERSION;
use crate::network::dns::publish;
use crate::node::{NodeSnapshot, alloc_op};
use crate::quota::quota_op;
use crate::records::{ClaimRecord, ObservedRecord, QuotaRecord, VmRecord, claimed_nodes};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, revision_of, unchanged};

impl VmRecord {
    /// Returns the resources that the VM claims on its node and in the quota.
    pub fn claim(&self) -> Resources {
        self.updates.charged.unwrap_or(self.resources)
    }

    /// Keeps the VM charged for the vCPUs and memory of `in_use`, where they exceed the desired resources.
    pub fn keep_charged(&mut self, in_use: Resources) {
        let cpu_and_memory = Resources {
            disk_bytes: 0,
            ..in_use
        };
        let claim = self.resources.each_max(cpu_and_memory);
        // `charged` is set only while the claim differs from the desired resources.
        self.updates.charged = (claim != self.resources).then_some(claim);
    }

    /// Whether the VM may be restarted on another node once its node is fenced.
    pub const fn is_movable(&self) -> bool {
        self.ha && !self.updates.ha_unconfirmed
    }

    /// Clears the pending changes that an observation confirms and returns the updated record, or `None` if
    /// it confirms none.
    fn after_report(&self, observation: &ObservedRecord) -> Option<Self> {
        let is_pending = self.updates.charged.is_some() || self.updates.ha_unconfirmed;
        let is_report_current = observation.generation >= self.generation;
        if !is_pending || !is_report_current {
            return None;
        }
        let (in_use, is_ha_confirmed) = match &observation.running {
            // `movable` says that the guard covers the running guest.
            Some(running) => (running.resources, running.movable),
            // A stopped VM uses nothing, and has no guest that the guard would have to cover.
            None if observation.phase == Phase::Stopped => (Resources::default(), true),
            // In other phases the agent may not know yet whether there is a guest.
            None => return None,
        };

        // Cap the usage at the current claim. A report that raised the claim would bypass the quota check.
        let excess = in_use.saturating_sub(self.claim());
        let capped = in_use.saturating_sub(excess);
        let mut after = self.clone();
        after.keep_charged(capped);
        if is_ha_confirmed {
            after.updates.ha_unconfirmed = false;
        }
        if after == *self {
            return None;
        }
        Some(after)
    }
}

/// The quota and node claims that a VM is charged to, with the revisions at which they were read.
#[derive(Debug)]
pub struct Charges {
    pub quota: Stored<QuotaRecord>,
    pub nodes: Vec<NodeSnapshot>,
}

impl Charges {
    /// Returns the writes for the quota and the claims, guarded against concurrent changes.
    pub fn write_set(&self, vm: &VmRecord) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet {
            guards: vec![unchanged(&keys::quota(vm.project_id), self.quota.revision)],
            writes: vec![quota_op(vm.project_id, &self.quota.value)?],
        };
        for node in &self.nodes {
            let key = keys::node_alloc(&node.name);
            write_set.guards.push(unchanged(&key, node.alloc.revision));
            write_set.writes.push(alloc_op(&key, &node.alloc.value)?);
        }
        Ok(write_set)
    }
}

impl Store {
    /// Reads the project's quota and the claims on the VM's node and on any migration target.
    pub async fn charges(&self, vm: &VmRecord) -> Result<Charges, StoreError> {
        let mut nodes = Vec::new();
        for name in claimed_nodes(vm) {
            if let Some(node) = self.node(name).await? {
                nodes.push(node);
            }
        }
        let no_groups = [];
        let quota = self.placement_inputs(vm.project_id, no_groups).await?.quota;
        Ok(Charges { quota, nodes })
    }

    /// Releases the resources that a report shows the guest no longer uses, and confirms high availability.
    /// Returns true if the caller must read the VM record again.
    pub(crate) async fn settle_update(
        &self,
        vm: &Stored<VmRecord>,
        observation: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let Some(after) = before.after_report(observation) else {
            return Ok(false);
        };
        let mut charges = self.charges(before).await?;
        let used = &mut charges.quota.value.used;
        *used = used.resized(before.claim(), after.claim());
        for node in &mut charges.nodes {
            node.alloc.value.alloc.resize(before.id, after.claim());
        }
        let usage_writes = self
            .meter_change(before, &after, observation.accepted_at_ms)
            .await?;
        let write_set = charges.write_set(before)?.and(usage_writes);
        let key = keys::vm(before.project_id, before.id);
        let txn = Txn::new()
            .when([unchanged(&key, vm.revision)])
            .when(write_set.guards)
            .then([encode(&key, &after)?])
            .then(write_set.writes);
        self.fail_points().reach("update.applied").await;
        self.txn("completing a change of a VM", txn).await?;
        Ok(true)
    }
}

/// Returns the writes that move a VM's name claim and DNS record to its new name.
pub fn rename_vm_writes(before: &VmView, after: &VmRecord) -> Result<WriteSet, StoreError> {
    let old = &before.record.value;
    let new_name_key = keys::vm_name(after.project_id, &after.name);
    let claim = ClaimRecord {
        version: VERSION,
        project_id: after.project_id,
        vm: after.id,
        request_sha256: None,
        security_groups: Default::default(),
        holders: Default::default(),
        ipv6: None,
    };
    let mut writes = vec![
        Op::delete(keys::vm_name(old.project_id, &old.name)),
        encode(&new_name_key, &claim)?,
        Op::delete(old.published_name().key()),
    ];
    if before.phase() == Phase::Running {
        writes.push(publish(after)?);
    }
    // Whether the name is published depends on the VM's phase, so guard on the report that gave the phase.
    let observed_revision = revision_of(before.observed.as_ref());
    Ok(WriteSet {
        guards: vec![
            Compare::absent(&new_name_key),
            unchanged(&keys::observed(old.id), observed_revision),
        ],
        writes,
    })
}
