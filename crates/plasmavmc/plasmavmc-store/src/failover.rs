//! Transactions for fencing a node and restarting its VMs on other nodes.
//!
//! Each node runs a fencing agent, its "guard", which has a record and a lease in Chainfire. Failover has two
//! steps:
//!
//! 1. The leader marks the guard's record as fenced.
//! 2. The leader moves each VM, provided that the record is still at the revision of the fence.
//!
//! Both transactions also require that this server is still the leader, and that the node has neither a guard
//! lease nor an agent session. A decision based on stale state, such as one made before the node came back,
//! therefore has no effect.
//!
//! Only *highly available* (HA) VMs fail over automatically. A VM's *epoch* rises whenever the VM is placed
//! on another node. The disks that the VM leaves on the lost node are *superseded*: they become an item in
//! the trash, from which the user can restore them. A *replica* is a copy of a VM's local disks on another
//! node.
//!
//! A `WriteSet` also has a field `guards`. It holds the transaction's conditions, not fencing agents.

use std::collections::BTreeMap;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::format::Format;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::guard::{self, GuardRecord};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::fence::{Candidate, ObservedGuardRecord, Restart, Storage};

use crate::db::codec::{VERSION, listings};
use crate::jobs::incidents;
use crate::node::{NodeSnapshot, alloc_op};
use crate::records::{AllocRecord, DiskState, EvictedRecord, VmRecord, VmVolume, assignment_of};
use crate::time::now_ms;
use crate::trash::TrashRecord;
use crate::vm::VmView;
use crate::vm::migration::group_membership_writes;
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, revision_of, unchanged, while_doing};

const GUARD_FORMAT: Format = Format::new("the guard record", guard::FORMAT);

/// The state of one node's guard in Chainfire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardView {
    /// Whether the guard's lease exists.
    pub has_lease: bool,
    /// Whether the node's agent has a session.
    pub has_session: bool,
    /// `None` if the guard's record is absent or unreadable.
    pub record: Option<ObservedGuardRecord>,
}

/// The inputs for moving one VM off a fenced node.
#[derive(Debug)]
pub struct FailoverMove<'a> {
    pub vm: &'a Stored<VmRecord>,
    /// The revision at which the VM's current node was fenced.
    pub fence_revision: i64,
    pub to: &'a NodeSnapshot,
    /// The resources that are allocated on the target node, including this VM's.
    pub alloc: &'a AllocRecord,
    /// The writes that claim the VM's passthrough devices on the target node.
    pub devices: WriteSet,
    /// The condition that this server is still the leader.
    pub leader: &'a Compare,
}

/// What a VM has of its local disks after it has left a lost node.
#[derive(Clone, Copy, Debug)]
pub enum LocalDisks<'a> {
    /// The replica, if the new node has it. Otherwise the root disk is created from its image again.
    Replaced,
    /// Nothing. The disks count as missing until a backup is restored. The VM keeps these local volumes, and the
    /// others are detached.
    Missing { volumes: &'a [VolumeId] },
}

impl VmRecord {
    /// Whether the VM's node has data of the VM that shared storage lacks.
    pub fn has_local_data(&self) -> bool {
        let has_files = match &self.disks.files {
            Some(files) => !files.is_empty(),
            None => self.boot_volume().is_none() || self.has_firmware_state(),
        };
        has_files || self.local_volumes().next().is_some()
    }

    /// Returns the VM's disk state on a node that has none of its files, and must not create them anew.
    fn disks_when_missing(&self) -> DiskState {
        let root_file = self.boot_volume().is_none().then(|| ROOT_FILE.to_owned());
        let files = self
            .disks
            .files
            .clone()
            .unwrap_or_else(|| root_file.into_iter().collect());
        DiskState {
            files: Some(files),
            replication: self.disks.replication.clone(),
            ..DiskState::default()
        }
    }

    /// Whether the VM's directory on its node holds UEFI variables or TPM state.
    pub(crate) fn has_firmware_state(&self) -> bool {
        self.settings.has_uefi() || self.settings.tpm == Some(true)
    }

    /// Returns the reason why an HA VM must wait for its node, if restarting it on another node would leave
    /// data behind. `planned_shutdown` says that the node was shut down on purpose, and has not failed.
    pub fn failover_blocker(&self, planned_shutdown: bool) -> Option<&'static str> {
        let is_replicated = self.disks.replication.is_some();
        if is_replicated {
            if self
                .bootable_replica()
                .is_some_and(|replica| !replica.is_undamaged())
            {
                return Some("its replica is damaged");
            }
            if self.complete_replica().is_none() {
                return Some("its local disks have no complete replica yet");
            }
            if planned_shutdown {
                return Some("its node, which has newer data than its replica, was shut down on purpose");
            }
            return None;
        }

        // A VM without a boot volume has its root disk in its directory on the node.
        let has_local_root = self.boot_volume().is_none();
        let has_snapshots = self
            .snapshots
            .entries
            .iter()
            .any(|entry| matches!(entry.state, VmSnapshotState::Creating | VmSnapshotState::Ready));
        if self.local_volumes().next().is_some() {
            Some("its local volumes are not replicated")
        } else if has_local_root && self.settings.deletion_protection {
            Some("its local root disk has deletion protection")
        } else if has_local_root && has_snapshots {
            Some("its local root disk has snapshots")
        } else if has_local_root && self.image.is_none() {
            Some("its local root disk has no image to be recreated from")
        } else if has_local_root && planned_shutdown {
            Some("its node, which has its root disk, was shut down on purpose")
        } else if self.settings.tpm == Some(true) && planned_shutdown {
            Some("its node, which has its TPM state, was shut down on purpose")
        } else {
            None
        }
    }

    /// Returns a warning for the user if an HA restart would lose local data or cannot happen.
    pub fn ha_warning(&self) -> Option<String> {
        let is_replicated = self.disks.replication.is_some();
        if !self.ha {
            let warning = "this VM is replicated but not highly available, so only \
                `hearth vm replication failover` starts it from its replica";
            return is_replicated.then(|| warning.to_owned());
        }

        // The warning is about a failure of the node.
        let planned_shutdown = false;
        if let Some(reason) = self.failover_blocker(planned_shutdown) {
            if is_replicated {
                return Some(format!(
                    "HA cannot restart this VM on another node, because {reason}"
                ));
            }
            return Some(format!(
                "HA will not restart this VM on another node, because {reason}; use a root disk of class \
                 `shared` or `rbd`, or `hearth vm replication set`"
            ));
        }

        // HA can restart the VM. Warn only if the restart loses something.
        let loss = if is_replicated {
            if self.snapshots.entries.is_empty() {
                return None;
            }
            "without its snapshots"
        } else if self.boot_volume().is_none() {
            "from its image, without the data on its local root disk"
        } else if self.has_firmware_state() {
            "with new UEFI variables and TPM state"
        } else {
            return None;
        };
        Some(format!(
            "if its node fails, HA restarts this VM {loss}; \
             `hearth trash restore` recovers the old data once the node is back"
        ))
    }
}

/// Returns the properties of a VM that the failover decision depends on.
pub fn failover_candidate(vm: &VmRecord) -> Candidate {
    let has_only_shared_volumes = vm.volumes.iter().all(|volume| volume.class.is_shared());
    let restart = if vm.is_movable() {
        Restart::Elsewhere
    } else {
        Restart::Never
    };
    let storage = if vm.complete_replica().is_some() {
        Storage::Replicated
    } else if !vm.is_movable() || !has_only_shared_volumes {
        Storage::Local
    } else if let Some(boot_volume) = vm.boot_volume() {
        Storage::Shared(boot_volume.name.to_string())
    } else {
        // The root disk is local, and is recreated from its image.
        Storage::Scratch
    };
    Candidate {
        desired: vm.desired,
        restart,
        storage,
    }
}

impl Store {
    /// Returns the guard state of every node, read at one revision.
    pub async fn guards(&self) -> Result<BTreeMap<Name, GuardView>, StoreError> {
        let reads = [guard::RECORDS, guard::LEASES, keys::SESSIONS].map(Op::list);
        let outcome = self.txn("reading guards", Txn::new().then(reads)).await?;
        let [records, leases, sessions] = listings(&outcome);

        let mut guard_views: BTreeMap<Name, GuardView> = BTreeMap::new();
        for kv in records {
            let Some(node) = keys::parse_last_segment(&kv.key) else {
                continue;
            };
            guard_views.entry(node).or_default().record = parse_guard_record(&kv.value, kv.mod_revision);
        }
        for kv in leases {
            let Some(node) = keys::parse_last_segment(&kv.key) else {
                continue;
            };
            guard_views.entry(node).or_default().has_lease = true;
        }
        for kv in sessions {
            let Some(node) = keys::parse_last_segment::<Name>(&kv.key) else {
                continue;
            };
            if let Some(guard) = guard_views.get_mut(&node) {
                guard.has_session = true;
            }
        }
        Ok(guard_views)
    }

    /// Marks the node's guard record as fenced. Returns false if the record is no longer at `revision`, the
    /// node has a guard lease or agent session, or this server is no longer the leader.
    pub async fn fence(
        &self,
        node: &Name,
        revision: i64,
        now_ms: i64,
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        let key = guard::record_key(node.as_str());
        let damaged = |reason: String| StoreError::Damaged {
            key: key.clone(),
            reason,
        };
        let stored = self
            .client()
            .get(&key)
            .await
            .map_err(while_doing("reading a guard"))?;
        let Some(stored) = stored else {
            return Ok(false);
        };
        if stored.mod_revision != revision {
            return Ok(false);
        }

        GUARD_FORMAT.check_json(&key, "version", &stored.value)?;
        let mut record: GuardRecord =
            serde_json::from_slice(&stored.value).map_err(|error| damaged(error.to_string()))?;
        record.fenced_at_ms = Some(now_ms);
        let bytes = serde_json::to_vec(&record).map_err(|error| damaged(error.to_string()))?;

        let mut conditions = node_absent_conditions(node);
        conditions.extend([unchanged(&key, revision), leader.clone()]);
        let txn = Txn::new().when(conditions).then([Op::put(&key, bytes)]);
        Ok(self.txn("fencing a node", txn).await?.succeeded)
    }

    /// Returns the VMs on `node` that may be restarted on another node.
    pub async fn movable_on(&self, node: &Name) -> Result<Vec<VmView>, StoreError> {
        let mut vms = self.vms_on(node).await?;
        vms.retain(|view| view.record.value.is_movable());
        Ok(vms)
    }

    /// Moves a VM that is not migrating from its fenced node to another node, in a higher epoch. Returns
    /// false if the move is not possible yet or any of its inputs has changed.
    pub async fn move_vm(&self, failover: &FailoverMove<'_>) -> Result<bool, StoreError> {
        let prepared = self
            .prepare_failover(failover.vm, failover.to, failover.alloc, LocalDisks::Replaced)
            .await?;
        let Some((_moved_record, mut change)) = prepared else {
            return Ok(false);
        };
        let lost_node = &failover.vm.value.placement.node;
        let is_still_fenced = unchanged(&guard::record_key(lost_node.as_str()), failover.fence_revision);
        change.guards.extend([failover.leader.clone(), is_still_fenced]);
        change.guards.extend(failover.devices.guards.clone());
        change.writes.extend(failover.devices.writes.clone());
        self.commit("moving a VM to another node", change).await
    }

    /// Prepares the move of a VM from its lost node to `target`. Returns the VM's new record and the writes,
    /// which the caller commits as one transaction. `target_alloc` holds the resources that are allocated on
    /// the target, including this VM's.
    ///
    /// Returns `None` if the target still has a superseded copy of the VM, or one of the VM's volumes cannot
    /// move.
    #[hearth_service::boxed]
    pub async fn prepare_failover(
        &self,
        vm: &Stored<VmRecord>,
        target: &NodeSnapshot,
        target_alloc: &AllocRecord,
        disks: LocalDisks<'_>,
    ) -> Result<Option<(VmRecord, WriteSet)>, StoreError> {
        let before = &vm.value;
        let lost_node = &before.placement.node;
        let target_node = &target.name;
        if self.has_superseded_copy(target_node, before.id).await? {
            return Ok(None);
        }

        let mut after = before.clone();
        after.placement.node = target_node.clone();
        after.placement.epoch = before.next_epoch();
        after.renew_generation_id();
        after.disks = match disks {
            // The VM has no files on the target yet.
            LocalDisks::Replaced => DiskState::new(),
            LocalDisks::Missing { .. } => before.disks_when_missing(),
        };
        // The target finishes a rebuild, whose old root disk may be a shared volume.
        after.disks.rebuild.clone_from(&before.disks.rebuild);

        // If the target has the VM's replica, the replica is promoted: its disks become the VM's local disks.
        let replica = before
            .bootable_replica()
            .filter(|replica| replica.node == *target_node && matches!(disks, LocalDisks::Replaced));
        let (replicated_volumes, mut promotion_writes) = match (replica, disks) {
            (Some(replica), _) => {
                let is_kept = |volume: &VmVolume| replica.contains_volume(volume);
                self.split_local_volumes(before, &mut after, &is_kept).await?
            }
            (None, LocalDisks::Missing { volumes }) => {
                let is_kept = |volume: &VmVolume| volumes.contains(&volume.id);
                self.split_local_volumes(before, &mut after, &is_kept).await?
            }
            (None, LocalDisks::Replaced) => (Vec::new(), WriteSet::default()),
        };

        // The disks on the lost node may have newer data, so they go to the trash.
        let volumes = self.volumes_of_vm(&after).await?;
        let superseded = TrashRecord::for_superseded_vm(before, &volumes);
        let trash_item = superseded.as_ref().map(|item| item.id);

        let lost_alloc_key = keys::node_alloc(lost_node);
        let lost_alloc = self.get::<AllocRecord>(&lost_alloc_key).await?;
        let placement_inputs = self.placement_inputs(before.project_id, &before.groups).await?;

        // The volumes change node in the same transaction that raises the VM's epoch.
        let Some(volume_writes) = self
            .move_volumes_writes(&mut after, &replicated_volumes, trash_item)
            .await?
        else {
            return Ok(None);
        };
        promotion_writes.writes.extend(match replica {
            Some(replica) => after.promote(replica, lost_node)?,
            None => after.redirect_replication(lost_node)?,
        });

        let vm_key = keys::vm(before.project_id, before.id);
        let target_alloc_key = keys::node_alloc(target_node);
        // The lost node must still be unreachable. The target must have an agent session and, for an HA VM, a
        // guard lease.
        let mut conditions = node_absent_conditions(lost_node);
        if before.ha {
            conditions.push(Compare::exists(guard::lease_key(target_node.as_str())));
        }
        conditions.extend([
            unchanged(&vm_key, vm.revision),
            unchanged(&lost_alloc_key, revision_of(lost_alloc.as_ref())),
            Compare::exists(keys::session(target_node)),
            unchanged(&keys::node_info(target_node), target.info.revision),
            unchanged(&target_alloc_key, target.alloc.revision),
        ]);

        let mut writes = vec![encode(&vm_key, &after)?, encode(&target_alloc_key, target_alloc)?];
        writes.extend(reassignment_writes(before, &after, trash_item)?);
        if let Some(item) = &superseded {
            writes.push(item.put()?);
        }

        // The lost node gets back the resources of the VM and of the volumes that the replica replaces.
        if let Some(stored) = lost_alloc {
            let mut record = stored.value;
            record.alloc.release(before.id);
            for id in replicated_volumes {
                record.alloc.release_volume(id);
            }
            writes.push(alloc_op(&lost_alloc_key, &record)?);
        }

        let group_writes = group_membership_writes(before, &placement_inputs, target_node)?;
        let write_set = WriteSet {
            guards: conditions,
            writes,
        }
        .and(group_writes)
        .and(volume_writes)
        .and(promotion_writes);
        Ok(Some((after, write_set)))
    }

    /// Splits the VM's local volumes by whether they follow it to its new node. Returns the IDs of those that
    /// do, and the writes that detach the rest. The detached volumes stay on the lost node, and are
    /// removed from `after`.
    async fn split_local_volumes(
        &self,
        before: &VmRecord,
        after: &mut VmRecord,
        is_kept: &(dyn Fn(&VmVolume) -> bool + Sync),
    ) -> Result<(Vec<VolumeId>, WriteSet), StoreError> {
        let mut replicated = Vec::new();
        let mut write_set = WriteSet::default();
        for volume in before.local_volumes() {
            if is_kept(volume) {
                replicated.push(volume.id);
            } else if let Some(stored) = self.volume(before.project_id, volume.id).await? {
                let mut detached = stored.value.clone();
                detached.volume = detached.volume.freed();
                after.remove_volume(volume.id);
                let detach_writes = self.replace_volume_writes(&stored, &detached, now_ms()).await?;
                write_set = write_set.and(detach_writes);
            }
        }
        Ok((replicated, write_set))
    }

    /// Returns the record of a VM's eviction from `node`, if the node's agent has not removed its copy yet.
    pub async fn evicted(&self, node: &Name, vm: VmId) -> Result<Option<EvictedRecord>, StoreError> {
        let stored = self.get::<EvictedRecord>(&keys::evicted(node, vm)).await?;
        Ok(stored.map(|record| record.value))
    }

    /// Whether `node` still has a superseded disk in the VM's directory. Moving the VM back there would
    /// overwrite that disk.
    pub async fn has_superseded_copy(&self, node: &Name, vm: VmId) -> Result<bool, StoreError> {
        Ok(self
            .evicted(node, vm)
            .await?
            .is_some_and(|evicted| evicted.trash_item.is_some()))
    }

    /// Returns all VMs evicted from `node` whose removal its agent has not confirmed yet.
    pub async fn all_evicted(&self, node: &Name) -> Result<Vec<(VmId, EvictedRecord)>, StoreError> {
        let listing = self.client().list(keys::evicted_from(node)).await;
        let listing = listing.map_err(while_doing("listing evicted VMs"))?;
        let mut evictions = Vec::new();
        for kv in &listing.kvs {
            if let Some(vm) = keys::parse_last_segment::<VmId>(&kv.key) {
                evictions.push((vm, decode::<EvictedRecord>(kv)?.value));
            }
        }
        Ok(evictions)
    }

    /// Deletes an eviction record after the node's agent has removed its copy of the VM in `epoch`. The record of a
    /// later eviction stays.
    pub async fn delete_eviction_record(&self, node: &Name, vm: VmId, epoch: u64) -> Result<(), StoreError> {
        let key = keys::evicted(node, vm);
        let stored = self.get::<EvictedRecord>(&key).await?;
        let Some(stored) = stored.filter(|stored| stored.value.epoch <= epoch) else {
            return Ok(());
        };
        let txn = Txn::new()
            .when([unchanged(&key, stored.revision)])
            .then([Op::delete(key)]);
        self.txn("forgetting an evicted VM", txn).await.map(drop)
    }
}

/// Returns the writes that take a VM from its lost node and assign it to the node in `after`. `trash_item` is
/// the item to which the lost node must move the VM's superseded disks.
fn reassignment_writes(
    before: &VmRecord,
    after: &VmRecord,
    trash_item: Option<uuid::Uuid>,
) -> Result<[Op; 6], StoreError> {
    let lost_node = &before.placement.node;
    let target_node = &after.placement.node;
    // The eviction record tells the lost node to remove its copy of the VM when it returns.
    let eviction = EvictedRecord {
        version: VERSION,
        epoch: before.placement.epoch,
        hypervisor: before.hypervisor.clone(),
        migrated: false,
        trash_item,
    };
    Ok([
        Op::delete(keys::assign(lost_node, before.id)),
        encode(&keys::assign(target_node, before.id), &assignment_of(after))?,
        encode(&keys::evicted(lost_node, before.id), &eviction)?,
        incidents::ha_restart(before, target_node)?,
        // The VM may have been evicted from the target earlier. That order no longer applies.
        Op::delete(keys::evicted(target_node, before.id)),
        // The DNS name is published again when the target reports the guest as running.
        Op::delete(plasmavmc_client::names::key(&before.project, &before.name)),
    ])
}

/// Parses a guard's record, or returns `None` if it is damaged or in a newer format.
///
/// Such a record may contain a fence. Callers treat it as absent, so it is neither overwritten nor used to
/// justify a move.
fn parse_guard_record(json: &[u8], revision: i64) -> Option<ObservedGuardRecord> {
    // The key appears only in the error, which is discarded.
    let key = "";
    GUARD_FORMAT.check_json(key, "version", json).ok()?;
    let record: GuardRecord = serde_json::from_slice(json).ok()?;
    Some(ObservedGuardRecord {
        revision,
        fenced: record.fenced_at_ms.is_some(),
    })
}

/// Returns the conditions that `node` has neither a guard lease nor an agent session.
fn node_absent_conditions(node: &Name) -> Vec<Compare> {
    vec![
        Compare::absent(guard::lease_key(node.as_str())),
        Compare::absent(keys::session(node)),
    ]
}
