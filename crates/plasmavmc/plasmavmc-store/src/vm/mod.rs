//! Reads VMs together with their last reported status. The submodules hold the transactions that change them.
//!
//! An *observation* is a node's report on a VM. A VM's *epoch* rises each time it is placed on a node, and
//! its *generation* rises with each change that the node must apply. An observation names both.

pub mod activity;
pub mod by_node;
pub mod config;
pub mod create;
pub mod create_batch;
pub mod disk_list;
mod disks;
pub mod expiry;
pub mod identity;
mod idle;
mod label_index;
pub mod migration;
mod mounts;
pub mod observe;
pub mod power;
mod rebuild;
mod release;
pub mod snapshot;
mod snapshot_plan;
pub mod update;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Op, Txn};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_client::settings::VmSettings;
use plasmavmc_core::{Desired, Phase};

use crate::db::reads::READ_BATCH;
use crate::records::{ClaimRecord, ObservedRecord, QuotaRecord, RunningRecord, VmRecord};
use crate::{Store, StoreError, Stored, decode, keys, revision_of, while_doing};

/// A VM's record, its last observation and the liveness of its node.
#[derive(Clone, Debug)]
pub struct VmView {
    pub record: Stored<VmRecord>,
    pub observed: Option<Stored<ObservedRecord>>,
    pub node_alive: bool,
}

impl Store {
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
        let next = if more {
            records.last().map(|last| last.value.id)
        } else {
            None
        };
        Ok((self.with_observations(records).await?, next))
    }

    /// Adds to each VM record its last observation and whether its node has a session.
    pub async fn with_observations(&self, records: Vec<Stored<VmRecord>>) -> Result<Vec<VmView>, StoreError> {
        let mut views = Vec::with_capacity(records.len());

        // Each VM needs up to two reads: its observation and its node's session.
        for batch in records.chunks(READ_BATCH / 2) {
            let mut nodes: Vec<Name> = batch.iter().map(|vm| vm.value.placement.node.clone()).collect();
            nodes.sort();
            nodes.dedup();

            // The responses come in the order of the reads: first the observations, then the sessions.
            let mut reads: Vec<Op> = batch
                .iter()
                .map(|vm| Op::get(keys::observed(vm.value.id)))
                .collect();
            reads.extend(nodes.iter().map(|node| Op::get(keys::session(node))));
            let outcome = self.txn("reading VMs", Txn::new().then(reads)).await?;

            let mut alive_nodes = BTreeSet::new();
            for (index, node) in nodes.into_iter().enumerate() {
                let has_session = outcome.get(batch.len() + index).is_some();
                if has_session {
                    alive_nodes.insert(node);
                }
            }
            for (index, record) in batch.iter().enumerate() {
                let observed = outcome.get(index).map(decode).transpose()?;
                let node_alive = alive_nodes.contains(&record.value.placement.node);
                views.push(VmView {
                    record: record.clone(),
                    observed,
                    node_alive,
                });
            }
        }
        Ok(views)
    }

    /// Returns the revision of a project's quota record, and the project's VMs.
    ///
    /// Creating a VM rewrites the quota record, which is read first. If the list misses a newly created VM, a
    /// guard on the returned revision therefore fails.
    pub async fn vms_of(&self, project: ProjectId) -> Result<(i64, Vec<VmRecord>), StoreError> {
        let quota = self.get::<QuotaRecord>(&keys::quota(project)).await?;
        let listing = self
            .client()
            .list(keys::vms_of(project))
            .await
            .map_err(while_doing("reading a project's VMs"))?;
        let mut vms = Vec::new();
        for kv in &listing.kvs {
            vms.push(decode::<VmRecord>(kv)?.value);
        }
        Ok((revision_of(quota.as_ref()), vms))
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
        self.current_observation()
            .map(|observed| observed.phase)
            .unwrap_or_default()
    }

    /// Returns the last report from the VM's current epoch.
    pub fn current_observation(&self) -> Option<&ObservedRecord> {
        let observation = self.observed.as_ref().map(|observation| &observation.value);
        observation.filter(|observation| observation.epoch == self.record.value.placement.epoch)
    }

    /// Returns the running guest's configuration, if a guest is running and its agent reports it.
    pub fn running(&self) -> Option<&RunningRecord> {
        self.current_observation()?.running.as_ref()
    }

    /// Returns the settings in effect: those that the guest was started with, or else the desired ones. The
    /// start order, start delay and shutdown timeout always come from the desired settings.
    pub fn effective_settings(&self) -> VmSettings {
        let running = self
            .running()
            .and_then(|running| VmSettings::from_wire(&running.settings_json).ok());
        let desired = &self.record.value.settings;
        match running {
            Some(running) => running.with_startup_of(desired),
            None => desired.clone(),
        }
    }

    /// Whether the node has reported, since the last request to start or stop the VM, that no guest runs.
    pub fn is_off(&self) -> bool {
        let generation = self.record.value.last_power_generation();
        self.current_observation().is_some_and(|observation| {
            observation.phase == Phase::Stopped && observation.generation >= generation
        })
    }

    /// Whether no guest runs and none will start without a further request.
    pub fn stays_off(&self) -> bool {
        self.is_off() && self.record.value.desired == Desired::Stopped
    }
}
