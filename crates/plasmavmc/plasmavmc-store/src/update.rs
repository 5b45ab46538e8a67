//! Changes to a VM that take effect later than they are requested.
//!
//! A VM is charged for added resources immediately, and stays charged for removed ones until its node reports
//! that the guest no longer uses them. Likewise, a VM that was made highly available is not restarted
//! elsewhere until its node reports that the guard (the fencing agent) covers it.

use chainfire_client::{Compare, Op, Txn};
use plasmavmc_client::names::{DEFAULT_TTL_S, PublishedName, PublishedNic};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::{Desired, Phase, Resources};
use serde::{Deserialize, Serialize};

use crate::node::NodeSnapshot;
use crate::quota::quota_op;
use crate::records::{ClaimRecord, ObservedRecord, QuotaRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::vm::{VmView, alloc_op};
use crate::{Store, StoreError, Stored, encode, keys, unchanged};

/// The state that earlier updates have left in a VM's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateState {
    /// The resources that the VM is charged for, while they exceed its `resources`.
    #[serde(rename = "held")]
    pub charged: Option<Resources>,
    /// `ha` was turned on, and the node has not confirmed it yet.
    pub ha_unconfirmed: bool,
    /// How often the SSH keys or the user data have changed. This is part of cloud-init's instance ID.
    pub guest_data_revision: u32,
}

impl UpdateState {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The configuration of a running guest; see `RunningConfig` in the agent protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningRecord {
    pub resources: Resources,
    pub settings_json: String,
    pub name: String,
    pub guest_data_revision: u32,
    pub movable: bool,
    pub hotplug: bool,
    pub error: String,
}

impl From<&plasmavmc_client::agent::RunningConfig> for RunningRecord {
    fn from(running: &plasmavmc_client::agent::RunningConfig) -> Self {
        Self {
            resources: Resources {
                vcpus: running.vcpus,
                memory_bytes: running.memory_bytes,
                disk_bytes: running.disk_bytes,
            },
            settings_json: running.settings_json.clone(),
            name: running.name.clone(),
            guest_data_revision: running.guest_data_revision,
            movable: running.movable,
            hotplug: running.hotplug,
            error: running.error.clone(),
        }
    }
}

impl VmRecord {
    /// Returns the resources that the VM claims on its node and in the quota.
    pub fn claim(&self) -> Resources {
        self.updates.charged.unwrap_or(self.resources)
    }

    /// Keeps the VM charged for the vCPUs and memory of `in_use`.
    pub fn keep_charged(&mut self, in_use: Resources) {
        let claim = self.resources.each_max(Resources {
            disk_bytes: 0,
            ..in_use
        });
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
        if !is_pending || observation.generation < self.generation {
            return None;
        }
        // In other phases the agent may not know yet whether there is a guest.
        let (in_use, guarded) = match &observation.running {
            Some(running) => (running.resources, running.movable),
            None if observation.phase == Phase::Stopped => (Resources::default(), true),
            None => return None,
        };
        let mut after = self.clone();
        // Cap the usage at the current claim. A report that raised the claim would bypass the quota check.
        after.keep_charged(in_use.saturating_sub(in_use.saturating_sub(self.claim())));
        after.updates.ha_unconfirmed &= !guarded;
        (after != *self).then_some(after)
    }

    /// Returns the DNS record of the VM's NIC 0.
    pub(super) fn published_name(&self) -> PublishedName {
        PublishedName {
            project: self.project.clone(),
            name: self.name.clone(),
            vm: self.id,
            addresses: self.primary_port().addresses(),
            ttl_s: DEFAULT_TTL_S,
            network: self.primary_port().dns_network(),
        }
    }
}

/// Returns the operation that publishes the VM's DNS records, or deletes them if there is nothing to publish.
pub(super) fn publish(vm: &VmRecord) -> Result<Op, StoreError> {
    let name = vm.published_name();
    // A bridged NIC has no address until the LAN's DHCP server assigns one. A deleted project has no names.
    if name.addresses.is_empty() || iam_client::projects::is_placeholder(&name.project) {
        return Ok(Op::delete(name.key()));
    }
    let nics: Vec<PublishedNic> = (vm.nics.secondary.iter())
        .map(|port| PublishedNic::new(port.dns_network(), port.addresses()))
        .filter(|nic| nic.network != name.network && !nic.addresses.is_empty())
        .collect();
    let value = name.value_with(&nics).map_err(|error| StoreError::Damaged {
        key: name.key(),
        reason: error.to_string(),
    })?;
    Ok(Op::put(name.key(), value))
}

impl VmView {
    /// Returns the last report from the VM's current epoch.
    pub fn current_observation(&self) -> Option<&ObservedRecord> {
        let observation = self.observed.as_ref().map(|observation| &observation.value);
        observation.filter(|observation| observation.epoch == self.record.value.placement.epoch)
    }

    /// Returns the running guest's configuration, if a guest is running and its agent reports it.
    pub fn running(&self) -> Option<&RunningRecord> {
        self.current_observation()?.running.as_ref()
    }

    /// Returns the settings in effect: those that the guest was started with, or else the desired ones.
    pub fn effective_settings(&self) -> VmSettings {
        let running = self
            .running()
            .and_then(|running| VmSettings::from_wire(&running.settings_json).ok());
        let desired = &self.record.value.settings;
        running.map_or_else(|| desired.clone(), |running| running.with_startup_of(desired))
    }

    /// Whether the node has reported, since the last request to start or stop the VM, that no guest runs.
    pub fn is_off(&self) -> bool {
        let vm = &self.record.value;
        let generation = if vm.power_generation == 0 {
            vm.generation
        } else {
            vm.power_generation
        };
        self.current_observation().is_some_and(|observation| {
            observation.phase == Phase::Stopped && observation.generation >= generation
        })
    }

    /// Whether no guest runs and none will start without a further request.
    pub fn stays_off(&self) -> bool {
        self.is_off() && self.record.value.desired == Desired::Stopped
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
    pub async fn charges(&self, vm: &VmRecord) -> Result<Charges, StoreError> {
        let mut nodes = Vec::new();
        for name in crate::sweep::claimed_nodes(vm) {
            nodes.extend(self.node(name).await?);
        }
        let quota = self.placement_inputs(vm.project_id, &[]).await?.quota;
        Ok(Charges { quota, nodes })
    }

    /// Releases the resources that a report shows the guest no longer uses, and confirms high availability.
    /// Returns true if the caller must read the VM record again.
    pub(super) async fn settle_update(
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
        let usage = self
            .meter_change(before, &after, observation.accepted_at_ms)
            .await?;
        let write_set = charges.write_set(before)?.and(usage);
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
    let key = keys::vm_name(after.project_id, &after.name);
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
        encode(&key, &claim)?,
        Op::delete(old.published_name().key()),
    ];
    if before.phase() == Phase::Running {
        writes.push(publish(after)?);
    }
    let observed_revision = before
        .observed
        .as_ref()
        .map_or(0, |observation| observation.revision);
    Ok(WriteSet {
        guards: vec![
            Compare::absent(&key),
            unchanged(&keys::observed(old.id), observed_revision),
        ],
        writes,
    })
}
