//! The background sweep, which finds and repairs inconsistencies between records.
//!
//! A *leftover* is a key whose VM no longer exists. The sweep reads the keys first and the VMs afterwards.
//! A VM's records are created in one transaction and its ID is never reused, so a key whose VM is missing
//! from the later read will never have one. Each deletion is guarded by the revision that was read and by
//! the sweeping server's leadership.
//!
//! An *assignment* tells a node to run a VM. The sweep *nudges* a node that is slow to act: it rewrites the
//! VM's assignment, so that the node receives it again.
//!
//! A node's *alloc* record lists the capacity that VMs and volumes have claimed on it. An *orphan* is a VM or
//! volume that a node reports but no project has a record of.

mod operations;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chainfire_client::{Compare, KeyValue, Op, Txn};
use hearth_types::{Backoff, Name, ProjectId, VmId};
use plasmavmc_core::{Desired, Phase, Step, Usage, next_step};

use self::volumes::{ClaimCorrection, VolumeClaim, VolumeSnapshot};
use crate::node::{self, alloc_op};
use crate::records::{
    AllocRecord, AssignRecord, ClaimRecord, GroupRecord, ObservedRecord, QuotaRecord, VmRecord,
    assignment_of, claimed_nodes,
};
use crate::{Store, StoreError, Stored, decode, encode, keys, retry, revision_of, unchanged, while_doing};

/// The wait before an assignment is resent doubles each time, up to this multiple of the initial wait.
const MAX_WAIT_FACTOR: u32 = 64;
/// A migration without progress for this long is aborted. Agents time out earlier.
const MIGRATION_STALL_MS: i64 = 40 * 60_000;

/// The records that a sweep examines. They are read one prefix after another, not at a single revision.
#[derive(Debug)]
pub struct SweepSnapshot {
    /// Keys that belong to a VM, each with that VM's ID.
    vm_keys: Vec<(KeyValue, VmId)>,
    /// Each node's claims, with the record's key.
    allocs: Vec<(String, Stored<AllocRecord>)>,
    /// The placement groups, each with its record's key.
    groups: Vec<(String, Stored<GroupRecord>)>,
    /// The stored usage of each project that has a quota record.
    stored_usage: BTreeMap<ProjectId, Usage>,
    /// The assignments, by record key.
    assignments: BTreeMap<String, Stored<AssignRecord>>,
    /// The last report on each VM from its node.
    observed: BTreeMap<VmId, Stored<ObservedRecord>>,
    pub vms: Vec<Stored<VmRecord>>,
    /// Orphaned VMs, which keep their claims although they belong to no project.
    orphans: Vec<VmRecord>,
    /// A node is alive while its session key exists.
    session_keys: BTreeSet<String>,
    volumes: VolumeSnapshot,
}

/// Counts of the repairs that a sweep made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepStats {
    /// Deleted VMs whose records and claims were removed.
    pub released: u64,
    /// Leftover records and claims deleted.
    pub leftovers: u64,
    /// Assignments recreated or resent.
    pub assigned: u64,
    /// Projects whose usage was corrected, for example because they have VMs that predate quotas.
    pub recounted: u64,
    /// Migrations and volume moves aborted because they could not finish.
    pub aborted: u64,
}

/// Whether to send an existing assignment to its node again.
#[derive(Clone, Copy)]
enum Nudge {
    NotDue,
    Due { now_ms: i64 },
}

/// Returns the key and alloc record of each node in a listing of all nodes' keys.
fn decode_allocs(node_kvs: &[KeyValue]) -> Result<Vec<(String, Stored<AllocRecord>)>, StoreError> {
    let mut allocs: Vec<(String, Stored<AllocRecord>)> = Vec::new();
    for kv in node_kvs {
        if node::node_name_from_key(&kv.key, "/alloc").is_some() {
            allocs.push((kv.key_text().into_owned(), decode(kv)?));
        } else if let Some(name) = node::node_name_from_key(&kv.key, "/info") {
            // Keys are sorted, so a node's `/alloc` comes directly before its `/info`.
            let key = keys::node_alloc(&name);
            let has_alloc = allocs.last().is_some_and(|(last, _)| *last == key);
            // A node without an alloc record gets an empty record, so that the sweep can add the claims
            // of any replicas on that node.
            if !has_alloc {
                allocs.push((key, Stored::absent(node::empty_alloc_record())));
            }
        }
    }
    Ok(allocs)
}

impl Store {
    /// Corrects a node's volume claims immediately. Replica claims are otherwise updated only by the next
    /// sweep, which is too late for deciding whether the node can be removed.
    #[hearth_service::boxed]
    pub async fn reconcile_volume_claims(&self, node: &Name) -> Result<(), StoreError> {
        let key = keys::node_alloc(node);
        retry("correcting volume claims", || async {
            let snapshot = self.sweep_snapshot().await?;
            let Some((_, alloc)) = snapshot.allocs.iter().find(|(other, _)| *other == key) else {
                // The node does not exist, so it has no claims to correct.
                return Ok(Some(()));
            };
            let copy_claims = snapshot.migration_and_replica_claims(&key);
            let leader_guard = None;
            let correction = self
                .correct_volume_claims(&key, alloc, &snapshot.volumes, copy_claims, leader_guard)
                .await?;
            if correction == ClaimCorrection::SnapshotOutdated {
                // `None` makes `retry` try again with a new snapshot.
                return Ok(None);
            }
            Ok(Some(()))
        })
        .await
    }

    /// Reads the input of a sweep. VMs are read last; the module documentation explains why.
    pub async fn sweep_snapshot(&self) -> Result<SweepSnapshot, StoreError> {
        let list = async |prefix: &str| {
            self.client()
                .list(prefix)
                .await
                .map(|listing| listing.kvs)
                .map_err(while_doing("reading for a sweep"))
        };

        // Keys that belong to one VM: its claims on names and addresses, its assignments and its last report.
        let mut vm_keys = Vec::new();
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
                vm_keys.push((kv, vm));
            }
        }
        for kv in list(plasmavmc_client::names::PREFIX).await? {
            // Skip entries that cannot be parsed. They may belong to another writer, so they must not be
            // deleted.
            if let Ok(name) = plasmavmc_client::names::parse(&kv.key, &kv.value) {
                vm_keys.push((kv, name.vm));
            }
        }
        let mut assignments = BTreeMap::new();
        for kv in list(keys::ASSIGN).await? {
            let Some(vm) = keys::parse_last_segment(&kv.key) else {
                continue;
            };
            assignments.insert(kv.key_text().into_owned(), decode(&kv)?);
            vm_keys.push((kv, vm));
        }
        let mut observed = BTreeMap::new();
        for kv in list(keys::OBSERVED).await? {
            let Some(vm) = keys::parse_last_segment(&kv.key) else {
                continue;
            };
            observed.insert(vm, decode(&kv)?);
            vm_keys.push((kv, vm));
        }

        // Records that list or count VMs.
        let allocs = decode_allocs(&list(keys::NODES).await?)?;
        let mut groups = Vec::new();
        for kv in list(keys::GROUPS).await? {
            groups.push((kv.key_text().into_owned(), decode(&kv)?));
        }
        let mut stored_usage = BTreeMap::new();
        for kv in list(keys::QUOTAS).await? {
            let Some(project) = keys::parse_last_segment(&kv.key) else {
                continue;
            };
            stored_usage.insert(project, decode::<QuotaRecord>(&kv)?.value.used);
        }
        let sessions = list(keys::SESSIONS).await?;
        let session_keys = sessions.iter().map(|kv| kv.key_text().into_owned()).collect();

        // Read orphans before VMs and volumes, so that an orphan that is adopted meanwhile appears in at
        // least one of the reads.
        let orphans = self.orphan_vms().await?;
        let orphans = orphans.into_iter().map(|orphan| orphan.value.vm).collect();
        let volumes = self.volume_snapshot().await?;
        let vms = list(keys::VMS)
            .await?
            .iter()
            .map(decode)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(SweepSnapshot {
            vm_keys,
            allocs,
            groups,
            stored_usage,
            assignments,
            observed,
            vms,
            orphans,
            session_keys,
            volumes,
        })
    }

    /// Runs one sweep. This is idempotent and safe to interrupt at any point.
    ///
    /// `leader` is the guard that holds while this server is the leader. A node is first nudged after
    /// `first_nudge_after_ms` without a report.
    pub async fn sweep(
        &self,
        leader: &Compare,
        now_ms: i64,
        first_nudge_after_ms: i64,
    ) -> Result<SweepStats, StoreError> {
        // If the database (Chainfire) has been restored from a backup, this call detects and records it. It
        // must come first, while the nodes' session keys from the backup still exist.
        self.cluster_record().await?;
        let snapshot = self.sweep_snapshot().await?;
        let mut stats = self
            .advance_vms(&snapshot, leader, now_ms, first_nudge_after_ms)
            .await?;

        // Remove the keys, claims and group memberships of VMs that are gone or have moved.
        let all_vms = snapshot
            .orphans
            .iter()
            .chain(snapshot.vms.iter().map(|vm| &vm.value));
        let vms_by_id: BTreeMap<VmId, &VmRecord> = all_vms.map(|vm| (vm.id, vm)).collect();
        stats.leftovers += self.delete_leftover_keys(&snapshot, &vms_by_id, leader).await?;
        for (key, alloc) in &snapshot.allocs {
            let removed_claims = self
                .release_stale_vm_claims(key, alloc, &vms_by_id, leader)
                .await?;
            if removed_claims > 0 {
                stats.leftovers += removed_claims;
                // The record was just rewritten, so the snapshot of it is outdated. The node's volume claims
                // are left to the next sweep.
                continue;
            }
            let copy_claims = snapshot.migration_and_replica_claims(key);
            let correction = self
                .correct_volume_claims(key, alloc, &snapshot.volumes, copy_claims, Some(leader))
                .await?;
            if correction == ClaimCorrection::Written {
                stats.leftovers += 1;
            }
        }
        self.update_idle_claims(&snapshot).await?;
        for (key, group) in &snapshot.groups {
            stats.leftovers += self
                .remove_deleted_members(key, group, &vms_by_id, leader)
                .await?;
        }

        stats.assigned += self.sweep_network_copies(&snapshot.vms).await?;

        // Repair disk moves, storage tasks and volumes.
        stats.aborted += self.abort_moves_on_lost_nodes(&snapshot).await?;
        self.sweep_storage_tasks(leader).await?;
        self.sweep_copy_checks(leader).await?;
        stats.leftovers += self
            .delete_leftover_volume_keys(&snapshot.volumes, leader)
            .await?;
        stats.assigned += self.ensure_reconcilers(&snapshot.volumes, leader).await?;

        for project in snapshot.miscounted_projects() {
            if self.recount_quota(project, leader).await? {
                stats.recounted += 1;
            }
        }
        Ok(stats)
    }

    /// Aborts migrations that cannot finish, releases deleted VMs and repairs assignments.
    async fn advance_vms(
        &self,
        snapshot: &SweepSnapshot,
        leader: &Compare,
        now_ms: i64,
        first_nudge_after_ms: i64,
    ) -> Result<SweepStats, StoreError> {
        let mut stats = SweepStats::default();
        for vm in &snapshot.vms {
            if let Some(reason) = snapshot.migration_abort_reason(&vm.value, now_ms) {
                let is_aborted = self
                    .abort_migration(vm, &reason, Some(leader.clone()), now_ms)
                    .await?;
                if is_aborted {
                    stats.aborted += 1;
                }
                continue;
            }
            let step = next_step(vm.value.desired, snapshot.phase_of(&vm.value));
            if matches!(step, Step::Release) {
                let last_meter_reading = None;
                let is_released = self
                    .release_vm(vm, Some(leader.clone()), last_meter_reading, now_ms)
                    .await?;
                if is_released {
                    stats.released += 1;
                }
                continue;
            }

            let needs_node_action = match step {
                Step::AwaitNode => true,
                // The VM is in its desired phase, but a later change may still be unconfirmed.
                Step::Settled => snapshot.has_unconfirmed_change(&vm.value),
                Step::Release | Step::Lost => false,
            };
            let is_overdue =
                needs_node_action && snapshot.is_report_overdue(&vm.value, now_ms, first_nudge_after_ms);
            let nudge = if is_overdue {
                Nudge::Due { now_ms }
            } else {
                Nudge::NotDue
            };
            if self.repair_assignment(snapshot, vm, leader, nudge).await? {
                stats.assigned += 1;
            }
        }
        Ok(stats)
    }

    /// Deletes the keys of VMs that no longer exist, and assignments to nodes that a VM has left. Returns the
    /// number deleted.
    async fn delete_leftover_keys(
        &self,
        snapshot: &SweepSnapshot,
        vms_by_id: &BTreeMap<VmId, &VmRecord>,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut deleted = 0;
        for (kv, vm) in &snapshot.vm_keys {
            let is_leftover = match vms_by_id.get(vm) {
                None => true,
                Some(record) if kv.key.starts_with(keys::ASSIGN.as_bytes()) => {
                    let is_current =
                        claimed_nodes(record).any(|node| kv.key == keys::assign(node, *vm).as_bytes());
                    !is_current
                }
                Some(_) => false,
            };
            if is_leftover && self.delete_leftover(kv, leader).await? {
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    /// Deletes a key. Returns false if the key has changed since it was read, or this server is no longer the
    /// leader.
    async fn delete_leftover(&self, kv: &KeyValue, leader: &Compare) -> Result<bool, StoreError> {
        let guards = [unchanged(&kv.key_text(), kv.mod_revision), leader.clone()];
        let txn = Txn::new().when(guards).then([Op::delete(&kv.key)]);
        Ok(self.txn("deleting a leftover", txn).await?.succeeded)
    }

    /// Aborts the disk moves whose sender or receiver is unreachable. Returns the number aborted.
    async fn abort_moves_on_lost_nodes(&self, snapshot: &SweepSnapshot) -> Result<u64, StoreError> {
        let mut aborted = 0;
        for volume in &snapshot.volumes.volumes {
            let Some(volume_move) = &volume.value.volume.moving else {
                continue;
            };
            let nodes = [volume_move.sender.as_str(), volume_move.receiver()];
            let Some(lost) = nodes.into_iter().find(|node| !snapshot.is_alive(node)) else {
                continue;
            };
            let reason = format!("node {lost} became unreachable");
            if self.abort_move(volume, &reason).await? {
                aborted += 1;
            }
        }
        Ok(aborted)
    }

    /// Recreates a missing assignment. If a nudge is due, also rewrites an existing one, so that the node
    /// receives it again. Returns true if it wrote anything.
    async fn repair_assignment(
        &self,
        snapshot: &SweepSnapshot,
        vm: &Stored<VmRecord>,
        leader: &Compare,
        nudge: Nudge,
    ) -> Result<bool, StoreError> {
        let record = &vm.value;
        let key = keys::assign(&record.placement.node, record.id);
        let existing = snapshot.assignments.get(&key);
        let assign = match (existing, nudge) {
            (None, _) => assignment_of(record),
            (Some(_), Nudge::NotDue) => return Ok(false),
            (Some(existing), Nudge::Due { now_ms }) => AssignRecord {
                nudges: existing.value.nudges + 1,
                nudged_at_ms: now_ms,
                ..assignment_of(record)
            },
        };
        let guards = [
            unchanged(&keys::vm(record.project_id, record.id), vm.revision),
            unchanged(&key, revision_of(existing)),
            leader.clone(),
        ];
        let txn = Txn::new().when(guards).then([encode(&key, &assign)?]);
        Ok(self.txn("assigning a VM again", txn).await?.succeeded)
    }

    /// Brings the VMs' claims in line with the setting `release_stopped_vms`, which may have changed. With
    /// that setting, a stopped VM is *idle*: it claims only disk space.
    async fn update_idle_claims(&self, snapshot: &SweepSnapshot) -> Result<(), StoreError> {
        // This copy only serves to find out which claims would change. It is never written.
        let mut scratch_allocs = BTreeMap::from_iter(snapshot.allocs.iter().cloned());
        for vm in &snapshot.vms {
            let observed = snapshot
                .observed
                .get(&vm.value.id)
                .map(|observed| &observed.value);
            let Some(idle) = self.should_idle(&vm.value, observed) else {
                // The VM's stop is unconfirmed, or a job may start it again, so its claim stays as it is.
                continue;
            };
            let Some(scratch) = scratch_allocs.get_mut(&keys::node_alloc(&vm.value.placement.node)) else {
                continue;
            };
            let must_change = scratch.value.alloc.set_idle(vm.value.id, idle);
            if must_change {
                let writes = self.idle_claim_writes(vm, observed).await?;
                self.commit("updating a VM's claim", writes).await?;
            }
        }
        Ok(())
    }

    /// Removes a node's claims for VMs that no longer exist or are no longer on that node. Returns the number
    /// removed.
    async fn release_stale_vm_claims(
        &self,
        key: &str,
        alloc: &Stored<AllocRecord>,
        vms_by_id: &BTreeMap<VmId, &VmRecord>,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut trimmed = alloc.value.clone();
        let mut stale: Vec<VmId> = Vec::new();
        for vm in trimmed.alloc.vms() {
            let is_on_node = vms_by_id
                .get(&vm)
                .is_some_and(|record| claimed_nodes(record).any(|node| keys::node_alloc(node) == key));
            if !is_on_node {
                stale.push(vm);
            }
        }
        if stale.is_empty() {
            return Ok(0);
        }
        for vm in &stale {
            trimmed.alloc.release(*vm);
        }
        let guards = [unchanged(key, alloc.revision), leader.clone()];
        let txn = Txn::new().when(guards).then([alloc_op(key, &trimmed)?]);
        let committed = self.txn("trimming claims", txn).await?.succeeded;
        Ok(if committed { stale.len() as u64 } else { 0 })
    }

    /// Removes the members that no longer exist from a placement group. Returns the number removed.
    async fn remove_deleted_members(
        &self,
        key: &str,
        group: &Stored<GroupRecord>,
        vms_by_id: &BTreeMap<VmId, &VmRecord>,
        leader: &Compare,
    ) -> Result<u64, StoreError> {
        let mut trimmed = group.value.clone();
        trimmed.members.retain(|vm, _| vms_by_id.contains_key(vm));
        let stale = group.value.members.len() - trimmed.members.len();
        if stale == 0 {
            return Ok(0);
        }
        let guards = [unchanged(key, group.revision), leader.clone()];
        let txn = Txn::new().when(guards).then([encode(key, &trimmed)?]);
        let committed = self.txn("trimming a group", txn).await?.succeeded;
        Ok(if committed { stale as u64 } else { 0 })
    }
}

impl SweepSnapshot {
    /// Returns the reason to abort a VM's migration if it cannot finish. The agents report all other failures
    /// themselves.
    fn migration_abort_reason(&self, vm: &VmRecord, now_ms: i64) -> Option<String> {
        let migration = vm.migration.as_ref()?;
        let lost = claimed_nodes(vm).find(|node| !self.session_keys.contains(&keys::session(node)));
        if let Some(node) = lost {
            return Some(format!("node {node} became unreachable"));
        }
        // A live migration needs a running guest. Until it is aborted, it reserves capacity on the target.
        let phase = self.phase_of(vm);
        let has_failed = matches!(phase, Phase::Failed | Phase::Gone);
        let is_live_migration = !migration.offline;
        if is_live_migration && (phase == Phase::Stopped || has_failed) {
            return Some("the guest is no longer running".to_owned());
        }
        if has_failed {
            return Some("the VM has failed on its node".to_owned());
        }
        let last_progress_ms = migration.progress_at_ms.unwrap_or(migration.state.begun_at_ms);
        let has_stalled = now_ms - last_progress_ms > MIGRATION_STALL_MS;
        has_stalled.then(|| {
            format!(
                "timed out after {} minutes without progress",
                MIGRATION_STALL_MS / 60_000
            )
        })
    }

    fn is_alive(&self, node: &str) -> bool {
        self.session_keys.contains(&format!("{}{node}", keys::SESSIONS))
    }

    /// Returns the claims of the disk copies that migrations and replicas keep on the node of `alloc_key`.
    ///
    /// A claim blocks the removal of its node. A replica on an unreachable node therefore keeps its claim
    /// only if the VM's node is unreachable too, because the replica may then be the last copy.
    fn migration_and_replica_claims(&self, alloc_key: &str) -> Vec<VolumeClaim<'_>> {
        let mut claims = Vec::new();
        for vm in self.vms.iter().map(|vm| &vm.value) {
            if let Some(migration) = &vm.migration
                && keys::node_alloc(&migration.to) == alloc_key
            {
                claims.extend(
                    migration
                        .volumes
                        .iter()
                        .map(|copy| (copy.location.pool.as_deref(), copy.volume, copy.size_bytes)),
                );
            }
            if let Some(replica) = &vm.disks.replication
                && keys::node_alloc(&replica.node) == alloc_key
            {
                let may_be_last_copy = || !self.is_alive(vm.placement.node.as_str());
                if self.is_alive(replica.node.as_str()) || may_be_last_copy() {
                    claims.extend(vm.replica_claims());
                }
            }
        }
        claims
    }

    /// Returns the projects whose stored usage seems wrong. The records were read at different revisions, so
    /// the caller must recount these projects exactly.
    fn miscounted_projects(&self) -> Vec<ProjectId> {
        let mut counted: BTreeMap<ProjectId, Usage> = self
            .stored_usage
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

        let mut miscounted = Vec::new();
        for (project, used) in counted {
            let stored = self.stored_usage.get(&project).copied().unwrap_or_default();
            if stored != used {
                miscounted.push(project);
            }
        }
        miscounted
    }

    /// Whether a live node has not reported on a VM for too long. Each nudge doubles the wait, because some
    /// VMs never reach their desired state: a guest that has powered itself off stays off.
    fn is_report_overdue(&self, vm: &VmRecord, now_ms: i64, first_nudge_after_ms: i64) -> bool {
        let last_report_ms = self
            .observed
            .get(&vm.id)
            .map_or(vm.created_at_ms, |observed| observed.value.accepted_at_ms);
        let assignment = self.assignments.get(&keys::assign(&vm.placement.node, vm.id));
        let nudges = assignment.map_or(0, |stored| stored.value.nudges);
        let nudged_at_ms = assignment.map_or(0, |stored| stored.value.nudged_at_ms);

        let initial_wait = Duration::from_millis(first_nudge_after_ms.unsigned_abs());
        let backoff = Backoff::new(initial_wait, initial_wait * MAX_WAIT_FACTOR);
        let wait = backoff.delay(u32::try_from(nudges).unwrap_or(u32::MAX));
        let silent_ms = now_ms - last_report_ms.max(nudged_at_ms);
        let is_due = u64::try_from(silent_ms).is_ok_and(|ms| Duration::from_millis(ms) >= wait);
        self.is_alive(vm.placement.node.as_str()) && is_due
    }

    /// Whether the node has not yet confirmed the VM's latest generation, pause state or resets.
    fn has_unconfirmed_change(&self, vm: &VmRecord) -> bool {
        self.observed.get(&vm.id).is_none_or(|observed| {
            let observed = &observed.value;
            let should_run = vm.desired == Desired::Running;
            observed.generation < vm.generation
                || (should_run && (observed.paused != vm.paused || observed.resets < vm.resets))
        })
    }

    /// Returns the phase that the VM's node last reported. A report from an earlier placement of the VM,
    /// which has a different epoch, does not count.
    fn phase_of(&self, vm: &VmRecord) -> Phase {
        self.observed
            .get(&vm.id)
            .filter(|observed| observed.value.epoch == vm.placement.epoch)
            .map_or(Phase::Scheduled, |observed| observed.value.phase)
    }
}
