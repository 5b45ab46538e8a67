//! Metering of VMs' resource usage.
//!
//! Usage is written in the same transactions that accept a node's report or release a VM, so a crash can
//! neither lose usage nor count it twice. A VM's *size* is the set of resources that it is charged for.

use std::collections::BTreeMap;

use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Account, CounterReading, Desired, MonthlyUsage, Phase, Resources};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION, base_version, newest_version};
use crate::records::{ObservedRecord, VmRecord};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, revision_of, unchanged};

/// Maximum number of earlier sizes in an account. Beyond it, the oldest is dropped.
const MAX_SIZES: usize = 100;

/// A VM's usage account. It is retained for some time after the VM is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    version: u32,
    pub vm: VmId,
    pub name: Name,
    pub resources: Resources,
    pub account: Account,
    /// The monthly usage accumulated at each of the VM's earlier sizes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "earlier")]
    pub earlier_sizes: Vec<(Resources, BTreeMap<String, MonthlyUsage>)>,
    /// When the VM was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "gone_at_ms")]
    pub deleted_at_ms: Option<i64>,
    /// For a deleted VM: the first epoch (the counter of a VM's placements) that no node has seen. A restore
    /// from the trash uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_epoch: Option<u64>,
}

impl Record for UsageRecord {}

impl UsageRecord {
    /// Continues metering at a new size. If the VM has had that size before, further time is added to that
    /// size's monthly totals.
    fn resize(&mut self, resources: Resources, now_ms: i64) {
        let months = self.account.close(now_ms);
        self.earlier_sizes.push((self.resources, months));
        self.resources = resources;
        if let Some(index) = self.earlier_sizes.iter().position(|(size, _)| *size == resources) {
            let (_, earlier_months) = self.earlier_sizes.remove(index);
            self.account.months = earlier_months;
        }
        if self.earlier_sizes.len() > MAX_SIZES {
            self.earlier_sizes.remove(0);
        }
    }
}

/// Whether the observation shows a live guest.
fn is_powered_on(observation: &ObservedRecord) -> bool {
    matches!(observation.phase, Phase::Running | Phase::Stopping)
}

impl Store {
    /// Returns the usage update for the transaction that accepts an observation.
    pub(crate) async fn meter_observation(
        &self,
        vm: &VmRecord,
        before: Option<&ObservedRecord>,
        observation: &ObservedRecord,
    ) -> Result<WriteSet, StoreError> {
        let has_same_counters = before.and_then(|before| before.meter) == observation.meter;
        let was_on = before.is_some_and(is_powered_on);
        // A stopped VM also reports `Stopping` while it is deleted. That must not count as powering on.
        let is_deleted_while_off = !was_on && vm.desired == Desired::Deleted;
        let is_on_now = is_powered_on(observation) && !is_deleted_while_off;
        if was_on == is_on_now && has_same_counters {
            return Ok(WriteSet::default());
        }
        self.update_usage_writes(vm, |usage| {
            usage.account.advance(observation.accepted_at_ms, is_on_now);
            if let Some(reading) = observation.meter {
                usage.account.record_counters(reading);
            }
        })
        .await
    }

    /// Returns the usage update for the transaction that changes a VM's name or the resources that it is
    /// charged for.
    pub async fn meter_change(
        &self,
        before: &VmRecord,
        after: &VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        if before.name == after.name && before.claim() == after.claim() {
            return Ok(WriteSet::default());
        }
        self.update_usage_writes(before, |usage| {
            usage.name = after.name.clone();
            if usage.resources != after.claim() {
                usage.resize(after.claim(), now_ms);
            }
        })
        .await
    }

    /// Returns the final usage update for the transaction that releases a VM.
    pub(crate) async fn meter_release(
        &self,
        vm: &VmRecord,
        meter: Option<CounterReading>,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        self.update_usage_writes(vm, |usage| {
            let is_on_now = false;
            usage.account.advance(now_ms, is_on_now);
            if let Some(reading) = meter {
                usage.account.record_counters(reading);
            }
            usage.deleted_at_ms = Some(now_ms);
            usage.next_epoch = Some(vm.next_epoch());
        })
        .await
    }

    /// Reopens the account of a VM that is restored from the trash, and gives the VM an epoch that no node
    /// has seen.
    pub async fn meter_restore(&self, vm: &mut VmRecord, now_ms: i64) -> Result<WriteSet, StoreError> {
        let mut epoch = vm.next_epoch();
        let restored = &*vm;
        let write_set = self
            .update_usage_writes(restored, |usage| {
                if let Some(first_unseen_epoch) = usage.next_epoch.take() {
                    epoch = epoch.max(first_unseen_epoch);
                }
                usage.deleted_at_ms = None;
                usage.name = restored.name.clone();
                usage.account.reopen(now_ms);
                if usage.resources != restored.claim() {
                    usage.resize(restored.claim(), now_ms);
                }
            })
            .await?;
        vm.placement.epoch = epoch;
        Ok(write_set)
    }

    /// Whether the VM has ever run.
    pub(crate) async fn has_run(&self, vm: &VmRecord) -> Result<bool, StoreError> {
        let usage = self
            .get::<UsageRecord>(&keys::usage(vm.project_id, vm.id))
            .await?;
        // A machine type is pinned when a node reports a running guest.
        Ok(vm.pinned_machine_type.is_some() || usage.is_some_and(|usage| usage.value.account.has_run()))
    }

    /// Applies `update` to the VM's usage record, creating it if necessary, and returns the guarded write.
    async fn update_usage_writes(
        &self,
        vm: &VmRecord,
        update: impl FnOnce(&mut UsageRecord) + Send,
    ) -> Result<WriteSet, StoreError> {
        let key = keys::usage(vm.project_id, vm.id);
        let stored = self.get::<UsageRecord>(&key).await?;
        let revision = revision_of(stored.as_ref());
        let mut usage = match stored {
            Some(stored) => stored.value,
            None => UsageRecord {
                version: VERSION,
                vm: vm.id,
                name: vm.name.clone(),
                resources: vm.claim(),
                earlier_sizes: Vec::new(),
                account: Account::new(vm.created_at_ms),
                deleted_at_ms: None,
                next_epoch: None,
            },
        };
        update(&mut usage);
        Ok(WriteSet {
            guards: vec![unchanged(&key, revision)],
            writes: vec![encode(&key, &usage)?],
        })
    }

    /// Returns a page of a project's usage records, and the cursor for the next page if there is one.
    pub async fn usage_page(
        &self,
        project: ProjectId,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<Stored<UsageRecord>>, Option<VmId>), StoreError> {
        let prefix = keys::usage_of(project);
        let (records, more) = self
            .page::<UsageRecord>("listing what VMs have taken", &prefix, after, limit)
            .await?;
        let next = if more {
            records.last().map(|last| last.value.vm)
        } else {
            None
        };
        Ok((records, next))
    }
}
