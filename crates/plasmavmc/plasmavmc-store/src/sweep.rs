//! The background sweep, which finds and repairs inconsistencies between records.
//!
//! To find leftover keys safely, the sweep reads them first and the VMs afterwards. A VM's records are
//! created in one transaction and its ID is never reused, so a key whose VM is missing from the later read
//! will never have one. Each deletion is guarded by the revision that was read and by the sweeping server's
//! leadership.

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

/// The wait before an assignment is resent doubles each time, up to 64 times the initial wait.
const MAX_DOUBLINGS: u64 = 6;
/// A migration without progress for this long is aborted. Agents time out earlier.
const MIGRATION_STALL_MS: i64 = 40 * 60_000;

/// The records that a sweep examines. They are read one prefix after another, not at a single revision.
#[derive(Debug)]
pub struct Picture {
    /// Keys that belong to a VM, each with that VM's ID.
    belongings: Vec<(KeyValue, VmId)>,
    allocs: Vec<(String, Stored<AllocRecord>)>,
    groups: Vec<(String, Stored<GroupRecord>)>,
    /// The stored usage of each project that has a quota record.
    projects: BTreeMap<ProjectId, Usage>,
    assigned: BTreeMap<String, Stored<AssignRecord>>,
    observed: BTreeMap<VmId, Stored<ObservedRecord>>,
    pub vms: Vec<Stored<VmRecord>>,
    /// Orphaned VMs, which keep their claims although they belong to no project.
    orphans: Vec<VmRecord>,
    alive: BTreeSet<String>,
    volumes: VolumeSnapshot,
}

/// Counts of the repairs that a sweep made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// VMs released.
    pub released: u64,
    /// Leftover records and claims deleted.
    pub leftovers: u64,
    /// Assignments recreated or resent.
    pub assigned: u64,
    /// Projects whose usage was corrected, for example because they have VMs that predate quotas.
    pub recounted: u64,
    /// Migrations and volume moves aborted because they could not finish.
    pub given_up: u64,
}

/// Returns the nodes on which a VM holds a claim: its own and any migration target.
pub(super) fn places(vm: &VmRecord) -> impl Iterator<Item = &Name> {
    std::iter::once(&vm.placed.node).chain(vm.migration.as_ref().map(|moving| &moving.to))
}

impl Store {
    /// Corrects a node's volume claims immediately. Replica claims are otherwise updated only by the next
    /// sweep, which is too late for deciding whether the node can be removed.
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

    /// Reads the input of a sweep. VMs are read last; the module documentation explains why.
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
            // Skip entries that cannot be parsed. They may belong to another writer, so they must not be
            // deleted.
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
                // Include nodes without an alloc record, because they may be missing replica claims.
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
        // Read orphans before VMs and volumes, so that an orphan that is adopted meanwhile appears in at
        // least one of the reads.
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

    /// Runs one sweep. This is idempotent and safe to interrupt at any point.
    pub async fn sweep(&self, leader: &Compare, now_ms: i64, stuck_ms: i64) -> Result<Swept, StoreError> {
        // Check for a restore of Chainfire first, while the sessions from the backup still exist.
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

    /// Recreates a missing assignment. If `nudge_at_ms` is set, also rewrites an existing one, so that the
    /// node's session sends it again. Returns true if it wrote anything.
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

    /// Removes a node's claims for VMs that no longer exist or are no longer on that node. Returns the number
    /// removed.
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
    /// Removes the members that no longer exist from a placement group. Returns the number removed.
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
    /// Returns the reason to abort a VM's migration if it cannot finish. The agents report all other failures
    /// themselves.
    fn hopeless(&self, vm: &VmRecord, now_ms: i64) -> Option<String> {
        let moving = vm.migration.as_ref()?;
        let lost = places(vm).find(|node| !self.alive.contains(&keys::session(node)));
        if let Some(node) = lost {
            return Some(format!("node {node} became unreachable"));
        }
        // A live migration needs a running guest. Until it is aborted, it reserves capacity on the target.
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

    /// Returns the claims of migrations and replicas on a node's pools. A replica blocks the removal of an
    /// unreachable node only if it may be the last copy.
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

    /// Returns the projects whose stored usage seems wrong. The records were read at different revisions, so
    /// the caller must recount these projects exactly.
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

    /// Whether a live node has not reported on a VM for too long. Each nudge doubles the wait, because a
    /// guest that has powered itself off legitimately stays in that state forever.
    fn waits(&self, vm: &VmRecord, now_ms: i64, stuck_ms: i64) -> bool {
        let last_report_ms = self
            .observed
            .get(&vm.id)
            .map_or(vm.created_at_ms, |seen| seen.value.accepted_at_ms);
        let (nudges, nudged_at_ms) = self
            .assigned
            .get(&keys::assign(&vm.placed.node, vm.id))
            .map_or((0, 0), |assign| (assign.value.nudges, assign.value.nudged_at_ms));
        let wait_ms = stuck_ms << nudges.min(MAX_DOUBLINGS);
        let alive = self.alive.contains(&keys::session(&vm.placed.node));
        alive && now_ms - last_report_ms.max(nudged_at_ms) >= wait_ms
    }

    /// Whether the node has not yet confirmed the VM's latest generation, pause state or resets.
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
