//! What VMs have taken. Written in the transactions that accept what nodes say of them and that free them, so that nothing is counted
//! twice or left out, whoever dies.

use std::collections::BTreeMap;

use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Account, Phase, Reading, Resources, Taken};
use serde::{Deserialize, Serialize};

use crate::records::{ObservedRecord, Record, VERSION, VmRecord, base_version, newest_version};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored, encode, keys, unchanged};

/// The account of a VM. It outlives the VM for a while.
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
    /// What it has taken at earlier sizes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<(Resources, BTreeMap<String, Taken>)>,
    /// When the VM was gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone_at_ms: Option<i64>,
    /// Of a VM that is gone: the first epoch that no node has seen, for a restore from the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_epoch: Option<u64>,
}

impl Record for UsageRecord {}

/// Most sizes that a VM's account keeps apart; the oldest is dropped.
const MAX_SIZES: usize = 100;

impl UsageRecord {
    /// Goes on at another size. Time at a size that the VM has had before is added to that size's months.
    fn resize(&mut self, resources: Resources, now_ms: i64) {
        let months = self.account.close(now_ms);
        self.earlier.push((self.resources, months));
        self.resources = resources;
        if let Some(known) = self.earlier.iter().position(|(size, _)| *size == resources) {
            self.account.months = self.earlier.remove(known).1;
        }
        if self.earlier.len() > MAX_SIZES {
            self.earlier.remove(0);
        }
    }
}

/// Whether there is a guest.
fn is_on(seen: &ObservedRecord) -> bool {
    matches!(seen.phase, Phase::Running | Phase::Stopping)
}

impl Store {
    /// What goes into the transaction that accepts an observation.
    pub(super) async fn metering(
        &self,
        vm: &VmRecord,
        before: Option<&ObservedRecord>,
        seen: &ObservedRecord,
    ) -> Result<WriteSet, StoreError> {
        let same_meter = before.and_then(|before| before.meter) == seen.meter;
        // A stopped VM also reports `Stopping` while it is deleted.
        let was_on = before.is_some_and(is_on);
        let on = is_on(seen) && (was_on || vm.desired != plasmavmc_core::Desired::Deleted);
        if was_on == on && same_meter {
            return Ok(WriteSet::default());
        }
        self.charged(vm, |usage| {
            usage.account.advance(seen.accepted_at_ms, on);
            if let Some(reading) = seen.meter {
                usage.account.read(reading);
            }
        })
        .await
    }

    /// What goes into the transaction that changes a VM's name or what it is charged for.
    pub async fn metered_change(
        &self,
        before: &VmRecord,
        after: &VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        if (&before.name, before.claim()) == (&after.name, after.claim()) {
            return Ok(WriteSet::default());
        }
        self.charged(before, |usage| {
            usage.name = after.name.clone();
            if usage.resources != after.claim() {
                usage.resize(after.claim(), now_ms);
            }
        })
        .await
    }

    /// What goes into the transaction that frees a VM.
    pub(super) async fn metered_to_the_end(
        &self,
        vm: &VmRecord,
        meter: Option<Reading>,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        self.charged(vm, |usage| {
            usage.account.advance(now_ms, false);
            if let Some(reading) = meter {
                usage.account.read(reading);
            }
            usage.gone_at_ms = Some(now_ms);
            usage.next_epoch = Some(vm.next_epoch());
        })
        .await
    }

    /// Continues the account of a VM that returns from the trash, and gives the VM an epoch that no node has seen.
    pub async fn metered_again(&self, vm: &mut VmRecord, now_ms: i64) -> Result<WriteSet, StoreError> {
        let mut epoch = vm.next_epoch();
        let restored = &*vm;
        let write_set = self
            .charged(restored, |usage| {
                epoch = epoch.max(usage.next_epoch.take().unwrap_or(0));
                usage.gone_at_ms = None;
                usage.name = restored.name.clone();
                usage.account.reopen(now_ms);
                if usage.resources != restored.claim() {
                    usage.resize(restored.claim(), now_ms);
                }
            })
            .await?;
        vm.placed.epoch = epoch;
        Ok(write_set)
    }

    /// Whether the VM has ever had a guest.
    pub(super) async fn has_run(&self, vm: &VmRecord) -> Result<bool, StoreError> {
        let usage = self
            .get::<UsageRecord>(&keys::usage(vm.project_id, vm.id))
            .await?;
        Ok(vm.pinned_machine_type.is_some() || usage.is_some_and(|usage| usage.value.account.has_run()))
    }

    async fn charged(
        &self,
        vm: &VmRecord,
        charge: impl FnOnce(&mut UsageRecord) + Send,
    ) -> Result<WriteSet, StoreError> {
        let key = keys::usage(vm.project_id, vm.id);
        let found = self.get::<UsageRecord>(&key).await?;
        let revision = found.as_ref().map_or(0, |found| found.revision);
        let mut usage = found.map_or_else(
            || UsageRecord {
                version: VERSION,
                vm: vm.id,
                name: vm.name.clone(),
                resources: vm.claim(),
                earlier: Vec::new(),
                account: Account::new(vm.created_at_ms),
                gone_at_ms: None,
                next_epoch: None,
            },
            |found| found.value,
        );
        charge(&mut usage);
        Ok(WriteSet {
            guards: vec![unchanged(&key, revision)],
            writes: vec![encode(&key, &usage)?],
        })
    }

    /// Accounts of a project after a position, and the position to go on from when there are more.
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
        let next = records.last().filter(|_| more).map(|last| last.value.vm);
        Ok((records, next))
    }
}
