//! What the background reconciler reads and repairs.
//!
//! Leftovers are found by reading them first and the VMs afterwards: a VM's records are created in one transaction
//! and its id is never used again, so what has no VM in the later reading will never have one. Each deletion is
//! guarded by the revision that was read and by the leadership of whoever sweeps.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_types::VolumeId;
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Desired, Phase, Step, Usage, next_step};

use crate::records::{
    AllocRecord, AssignRecord, ClaimRecord, GroupRecord, ObservedRecord, QuotaRecord, VmRecord,
};
use crate::vm::alloc_op;
use crate::volume_sweep::VolumeSnapshot;
use crate::{Store, StoreError, Stored, decode, encode, keys, node, power, unchanged, while_doing};

/// A node is nudged about a VM ever more seldom, at the end every 64 times the first wait.
const MAX_DOUBLINGS: u64 = 6;
/// A migration without progress for this long is aborted; agents give up earlier.
const MIGRATION_STALL_MS: i64 = 40 * 60_000;

/// Everything at about one time: leftovers can be told from it.
#[derive(Debug)]
pub struct Picture {
    /// Keys that belong to a VM, with the VM they name.
    belongings: Vec<(KeyValue, VmId)>,
    allocs: Vec<(String, Stored<AllocRecord>)>,
    groups: Vec<(String, Stored<GroupRecord>)>,
    /// Projects that have a quota or use something of it.
    projects: BTreeMap<ProjectId, Usage>,
    assigned: BTreeMap<String, Stored<AssignRecord>>,
    observed: BTreeMap<VmId, Stored<ObservedRecord>>,
    pub vms: Vec<Stored<VmRecord>>,
    /// VMs that keep their claims although no project has them.
    orphans: Vec<VmRecord>,
    alive: BTreeSet<String>,
    volumes: VolumeSnapshot,
}

/// What a sweep did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// VMs freed.
    pub released: u64,
    /// Records deleted that belonged to nothing.
    pub leftovers: u64,
    /// Assignments written again or sent once more.
    pub assigned: u64,
    /// Projects whose use was counted anew: they have VMs from before there were quotas.
    pub recounted: u64,
    /// Migrations given up that nobody would have ended.
    pub given_up: u64,
}

/// The nodes that a VM has a claim on.
pub(super) fn places(vm: &VmRecord) -> impl Iterator<Item = &Name> {
    std::iter::once(&vm.placed.node).chain(vm.migration.as_ref().map(|moving| &moving.to))
}

impl Store {
    /// Corrects a node's volume claims now. Those of replicas otherwise follow their VMs only at the next sweep, which is too late
    /// for deciding whether the node can be removed.
    #[hearth_service::boxed]
    pub async fn reconcile_volume_claims(&self, node: &Name) -> Result<(), StoreError> {
        let key = keys::node_alloc(node);
        crate::retry("correcting volume claims", || async {
            let picture = self.picture().await?;
            let Some((_, alloc)) = picture.allocs.iter().find(|(other, _)| *other == key) else {
                return Ok(Some(()));
            };
            let trimmed =
                self.trim_volume_claims(&key, alloc, &picture.volumes, picture.incoming_claims(&key), None);
            Ok(trimmed.await?.map(drop))
        })
        .await
    }

    /// Reads the picture: belongings first, VMs last.
    pub async fn picture(&self) -> Result<Picture, StoreError> {
        let list = async |prefix: &str| {
            self.client()
                .list(prefix)
                .await
                .map(|listing| listing.kvs)
                .map_err(while_doing("reading for a sweep"))
        };
        let mut belongings = Vec::new();
        for prefix in [
            keys::VM_NAMES,
            keys::ADDRESSES,
            keys::NETWORK_ADDRESSES,
            keys::MACS,
            keys::STATIC_IPV6,
            keys::IDEMPOTENCY,
        ] {
            for kv in list(prefix).await? {
                let vm = decode::<ClaimRecord>(&kv)?.value.vm;
                belongings.push((kv, vm));
            }
        }
        for kv in list(plasmavmc_client::names::PREFIX).await? {
            // What is not ours to read is not ours to delete.
            if let Ok(name) = plasmavmc_client::names::parse(&kv.key, &kv.value) {
                belongings.push((kv, name.vm));
            }
        }
        let mut assigned = BTreeMap::new();
        for kv in list(keys::ASSIGN).await? {
            let Some(vm) = keys::last(&kv.key) else { continue };
            assigned.insert(kv.key_text().into_owned(), decode(&kv)?);
            belongings.push((kv, vm));
        }
        let mut observed = BTreeMap::new();
        for kv in list(keys::OBSERVED).await? {
            let Some(vm) = keys::last(&kv.key) else { continue };
            observed.insert(vm, decode(&kv)?);
            belongings.push((kv, vm));
        }
        let mut allocs = Vec::new();
        for kv in list(keys::NODES).await? {
            if node::name_of(&kv.key, "/alloc").is_some() {
                allocs.push((kv.key_text().into_owned(), decode(&kv)?));
            } else if let Some(key) = node::name_of(&kv.key, "/info").map(|name| keys::node_alloc(&name))
                && allocs.last().is_none_or(|(last, _)| *last != key)
            {
                // A node without claims may lack those of replicas.
                allocs.push((
                    key,
                    Stored {
                        value: node::no_claims(),
                        revision: 0,
                    },
                ));
            }
        }
        let mut groups = Vec::new();
        for kv in list(keys::GROUPS).await? {
            groups.push((kv.key_text().into_owned(), decode(&kv)?));
        }
        let mut projects = BTreeMap::new();
        for kv in list(keys::QUOTAS).await? {
            let Some(project) = keys::last(&kv.key) else {
                continue;
            };
            projects.insert(project, decode::<QuotaRecord>(&kv)?.value.used);
        }
        let sessions = list(keys::SESSIONS).await?;
        let alive = sessions.iter().map(|kv| kv.key_text().into_owned()).collect();
        // Before the records that an adoption turns them into.
        let orphans = self.orphan_vms().await?;
        let orphans = orphans.into_iter().map(|orphan| orphan.value.vm).collect();
        let volumes = self.volume_picture().await?;
        let vms = list(keys::VMS)
            .await?
            .iter()
            .map(decode)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Picture {
            belongings,
            allocs,
            groups,
            projects,
            assigned,
            observed,
            vms,
            orphans,
            alive,
            volumes,
        })
    }

    /// Makes everything agree. Idempotent; can be cut anywhere.
    pub async fn sweep(&self, leader: &Compare, now_ms: i64, stuck_ms: i64) -> Result<Swept, StoreError> {
        // A restore is best noticed early, while the sessions of the backup still exist.
        self.cluster(None).await?;
        let picture = self.picture().await?;
        let mut swept = Swept::default();
        for vm in &picture.vms {
            if let Some(why) = picture.hopeless(&vm.value, now_ms) {
                let given_up = self
                    .give_up_migration(vm, &why, Some(leader.clone()), now_ms)
                    .await?;
                swept.given_up += u64::from(given_up);
                continue;
            }
            match next_step(vm.value.desired, picture.phase_of(&vm.value)) {
                Step::Release => {
                    let released = self.release_vm(vm, Some(leader.clone()), None, now_ms).await?;
                    swept.released += u64::from(released);
                }
                step @ (Step::NodeActs | Step::Settled | Step::Lost) => {
                    let acts =
                        step == Step::NodeActs || (step == Step::Settled && picture.is_behind(&vm.value));
                    let waits = acts && picture.waits(&vm.value, now_ms, stuck_ms);
                    let done = self
                        .assign_again(&picture, vm, leader, waits.then_some(now_ms))
                        .await?;
                    swept.assigned += u64::from(done);
                }
            }
        }
        let known = picture
            .orphans
            .iter()
            .chain(picture.vms.iter().map(|vm| &vm.value));
        let known: BTreeMap<VmId, &VmRecord> = known.map(|vm| (vm.id, vm)).collect();
        for (kv, vm) in &picture.belongings {
            let misplaced = known.get(vm).is_some_and(|record| {
                kv.key.starts_with(keys::ASSIGN.as_bytes())
                    && places(record).all(|node| kv.key != keys::assign(node, *vm).as_bytes())
            });
            if !known.contains_key(vm) || misplaced {
                let guards = [unchanged(&kv.key_text(), kv.mod_revision), leader.clone()];
                let txn = Txn::new().when(guards).then([Op::delete(&kv.key)]);
                swept.leftovers += u64::from(self.txn("deleting a leftover", txn).await?.succeeded);
            }
        }
        for (key, alloc) in &picture.allocs {
            let trimmed = self.trim_alloc(key, alloc, &known, leader).await?;
            swept.leftovers += trimmed;
            if trimmed == 0 {
                let volumes = &picture.volumes;
                swept.leftovers += self
                    .trim_volume_claims(key, alloc, volumes, picture.incoming_claims(key), Some(leader))
                    .await?
                    .unwrap_or(0);
            }
        }
        self.sweep_idle(&picture).await?;
        for (key, group) in &picture.groups {
            swept.leftovers += self.trim_group(key, group, &known, leader).await?;
        }
        for volume in &picture.volumes.volumes {
            if let Some(moving) = &volume.value.volume.moving
                && let Some(lost) = [&moving.sender, moving.receiver()]
                    .into_iter()
                    .find(|node| !picture.is_alive(node))
            {
                swept.given_up += u64::from(
                    self.abort_move(volume, &format!("node {lost} became unreachable"))
                        .await?,
                );
            }
        }
        self.sweep_storage_tasks(leader).await?;
        let (leftovers, given) = self.sweep_volumes(&picture.volumes, leader).await?;
        swept.leftovers += leftovers;
        swept.assigned += given;
        for project in picture.miscounted() {
            swept.recounted += u64::from(self.recount_quota(project, leader).await?);
        }
        Ok(swept)
    }

    /// Writes an assignment that is missing, or nudges one that has waited too long for its node, so that its session
    /// sends it again.
    async fn assign_again(
        &self,
        picture: &Picture,
        vm: &Stored<VmRecord>,
        leader: &Compare,
        nudge_at_ms: Option<i64>,
    ) -> Result<bool, StoreError> {
        let record = &vm.value;
        let key = keys::assign(&record.placed.node, record.id);
        let existing = picture.assigned.get(&key);
        let assign = match (existing, nudge_at_ms) {
            (None, _) => power::assignment_of(record),
            (Some(_), None) => return Ok(false),
            (Some(existing), Some(now_ms)) => AssignRecord {
                nudges: existing.value.nudges + 1,
                nudged_at_ms: now_ms,
                ..power::assignment_of(record)
            },
        };
        let guards = [
            unchanged(&keys::vm(record.project_id, record.id), vm.revision),
            unchanged(&key, existing.map_or(0, |assign| assign.revision)),
            leader.clone(),
        ];
        let txn = Txn::new().when(guards).then([encode(&key, &assign)?]);
        Ok(self.txn("assigning a VM again", txn).await?.succeeded)
    }

    /// Applies a change of `release_stopped_vms` to the existing VMs.
    async fn sweep_idle(&self, picture: &Picture) -> Result<(), StoreError> {
        let mut allocs = BTreeMap::from_iter(picture.allocs.iter().cloned());
        for vm in &picture.vms {
            let seen = picture.observed.get(&vm.value.id).map(|seen| &seen.value);
            if let Some(idle) = self.should_idle(&vm.value, seen)
                && let Some(claims) = allocs.get_mut(&keys::node_alloc(&vm.value.placed.node))
                && claims.value.alloc.set_idle(vm.value.id, idle)
            {
                self.commit("updating a VM's claim", self.settling_idle(vm, seen).await?)
                    .await?;
            }
        }
        Ok(())
    }

    /// Takes claims of VMs that do not exist off a node; how many.
    async fn trim_alloc(
        &self,
        key: &str,
        alloc: &Stored<AllocRecord>,
        known: &BTreeMap<VmId, &VmRecord>,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut trimmed = alloc.value.clone();
        let dead: Vec<VmId> = trimmed
            .alloc
            .vms()
            .filter(|vm| {
                known
                    .get(vm)
                    .is_none_or(|record| places(record).all(|node| keys::node_alloc(node) != key))
            })
            .collect();
        if dead.is_empty() {
            return Ok(0);
        }
        for vm in &dead {
            trimmed.alloc.release(*vm);
        }
        let guards = [unchanged(key, alloc.revision), leader.clone()];
        let txn = Txn::new().when(guards).then([alloc_op(key, &trimmed)?]);
        let done = self.txn("trimming claims", txn).await?.succeeded;
        Ok(if done { dead.len() as u64 } else { 0 })
    }
}

impl Store {
    /// Takes members that do not exist out of a group; how many.
    async fn trim_group(
        &self,
        key: &str,
        group: &Stored<GroupRecord>,
        known: &BTreeMap<VmId, &VmRecord>,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut trimmed = group.value.clone();
        trimmed.members.retain(|vm, _| known.contains_key(vm));
        let dead = group.value.members.len() - trimmed.members.len();
        if dead == 0 {
            return Ok(0);
        }
        let guards = [unchanged(key, group.revision), leader.clone()];
        let txn = Txn::new().when(guards).then([encode(key, &trimmed)?]);
        let done = self.txn("trimming a group", txn).await?.succeeded;
        Ok(if done { dead as u64 } else { 0 })
    }
}

impl Picture {
    /// Why a migration will not end by itself: the agents report everything else.
    fn hopeless(&self, vm: &VmRecord, now_ms: i64) -> Option<String> {
        let moving = vm.migration.as_ref()?;
        let lost = places(vm).find(|node| !self.alive.contains(&keys::session(node)));
        if let Some(node) = lost {
            return Some(format!("node {node} became unreachable"));
        }
        // Only a running guest is sent; until then room is kept for it elsewhere.
        if !moving.offline && matches!(self.phase_of(vm), Phase::Stopped | Phase::Failed | Phase::Gone) {
            return Some("the guest is no longer running".to_owned());
        }
        if matches!(self.phase_of(vm), Phase::Failed | Phase::Gone) {
            return Some("the VM has failed on its node".to_owned());
        }
        let has_stalled =
            now_ms - moving.progress_at_ms.unwrap_or(moving.way.begun_at_ms) > MIGRATION_STALL_MS;
        has_stalled.then(|| {
            format!(
                "timed out after {} minutes without progress",
                MIGRATION_STALL_MS / 60_000
            )
        })
    }

    fn is_alive(&self, node: &str) -> bool {
        self.alive.contains(&format!("{}{node}", keys::SESSIONS))
    }

    /// What migrations and replicas claim of a node's pools. A replica keeps a lost node from being removed only if it may
    /// be the last copy.
    fn incoming_claims(&self, alloc_key: &str) -> Vec<(Option<&str>, VolumeId, u64)> {
        let mut claims = Vec::new();
        for vm in self.vms.iter().map(|vm| &vm.value) {
            if let Some(moving) = vm
                .migration
                .as_ref()
                .filter(|moving| keys::node_alloc(&moving.to) == alloc_key)
            {
                claims.extend(
                    moving
                        .volumes
                        .iter()
                        .map(|copy| (copy.at.pool.as_deref(), copy.volume, copy.size_bytes)),
                );
            }
            if vm.disks.replication.as_ref().is_some_and(|replica| {
                keys::node_alloc(&replica.node) == alloc_key
                    && (self.is_alive(replica.node.as_str()) || !self.is_alive(vm.placed.node.as_str()))
            }) {
                claims.extend(vm.replica_claims());
            }
        }
        claims
    }

    /// Projects whose use does not look as it stands written. The picture is of several moments: those that are named
    /// are counted again exactly.
    fn miscounted(&self) -> Vec<ProjectId> {
        let mut counted: BTreeMap<ProjectId, Usage> = self
            .projects
            .keys()
            .map(|project| (*project, Usage::default()))
            .collect();
        for vm in &self.vms {
            let used = counted.entry(vm.value.project_id).or_default();
            *used = used.with(vm.value.claim());
        }
        for volume in &self.volumes.volumes {
            let used = counted.entry(volume.value.project_id).or_default();
            *used = used.with_volume(volume.value.volume.size_bytes);
        }
        counted
            .into_iter()
            .filter(|(project, used)| self.projects.get(project).copied().unwrap_or_default() != *used)
            .map(|(project, _)| project)
            .collect()
    }

    /// True when a node that is there has not reported anything about a VM for too long. Each nudge doubles the wait:
    /// a guest that has switched itself off waits for ever, and that is nobody's fault.
    fn waits(&self, vm: &VmRecord, now_ms: i64, stuck_ms: i64) -> bool {
        let seen = self
            .observed
            .get(&vm.id)
            .map_or(vm.created_at_ms, |seen| seen.value.accepted_at_ms);
        let (nudges, nudged_at_ms) = self
            .assigned
            .get(&keys::assign(&vm.placed.node, vm.id))
            .map_or((0, 0), |assign| (assign.value.nudges, assign.value.nudged_at_ms));
        let wait_ms = stuck_ms << nudges.min(MAX_DOUBLINGS);
        let alive = self.alive.contains(&keys::session(&vm.placed.node));
        alive && now_ms - seen.max(nudged_at_ms) >= wait_ms
    }

    /// True when a VM's power is as it should be, but the node has not said that it has taken the last change over.
    fn is_behind(&self, vm: &VmRecord) -> bool {
        self.observed.get(&vm.id).is_none_or(|seen| {
            let seen = &seen.value;
            let on = vm.desired == Desired::Running;
            seen.generation < vm.generation || (on && (seen.paused != vm.paused || seen.resets < vm.resets))
        })
    }

    fn phase_of(&self, vm: &VmRecord) -> Phase {
        self.observed
            .get(&vm.id)
            .filter(|seen| seen.value.epoch == vm.placed.epoch)
            .map_or(Phase::Scheduled, |seen| seen.value.phase)
    }
}
