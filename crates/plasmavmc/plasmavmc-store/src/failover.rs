//! Guards, fences, and VMs that go to another node, in the store.
//!
//! A fence is written over a guard's record while its lease is absent; a move compares that fence. Both compare the
//! election and the absence of lease and session, so what has been decided on an older picture changes nothing.

use std::collections::BTreeMap;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::format::Format;
use hearth_types::{Name, VmId};
use plasmavmc_client::guard::{self, GuardRecord};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_core::fence::{Candidate, GuardSeen, Restart, Storage};

use crate::disks::DiskState;
use crate::node::NodeSnapshot;
use crate::operation::OperationRef;
use crate::records::{AllocRecord, AssignRecord, EvictedRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::time::now_ms;
use crate::trash::TrashRecord;
use crate::vm::{VmView, alloc_op};
use crate::{Store, StoreError, Stored, decode, encode, keys, pairs, power, unchanged};

const GUARD_FORMAT: Format = Format::new("the guard record", guard::FORMAT);

/// One node's guard, as the store has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardView {
    pub lease: bool,
    /// The agent's session.
    pub session: bool,
    pub record: Option<GuardSeen>,
}

/// A VM on its way to another node.
#[derive(Debug)]
pub struct Move<'a> {
    pub vm: &'a Stored<VmRecord>,
    /// Revision of the fence of its node.
    pub fence: i64,
    pub to: &'a NodeSnapshot,
    /// The node's claims with this VM's in them.
    pub alloc: &'a AllocRecord,
    /// What claims its passthrough devices there.
    pub devices: WriteSet,
    pub leader: &'a Compare,
}

impl VmRecord {
    /// Whether its directory on its node has UEFI variables or TPM state.
    pub(crate) fn has_firmware_state(&self) -> bool {
        self.settings.has_uefi() || self.settings.tpm == Some(true)
    }

    /// Why an HA VM waits for its node, because a restart elsewhere would leave data behind.
    pub fn waits_for_node(&self, planned_shutdown: bool) -> Option<&'static str> {
        if self.disks.replication.is_some() {
            return match self.complete_replica() {
                None => Some("its local disks have no complete replica yet"),
                Some(_) => planned_shutdown
                    .then_some("its node, which has newer data than its replica, was shut down on purpose"),
            };
        }
        let is_local = self.boot_volume().is_none();
        let has_snapshots = self
            .snapshots
            .entries
            .iter()
            .any(|entry| matches!(entry.state, VmSnapshotState::Creating | VmSnapshotState::Ready));
        let reasons = [
            (
                self.local_volumes().next().is_some(),
                "its local volumes are not replicated",
            ),
            (
                is_local && self.settings.deletion_protection,
                "its local root disk has deletion protection",
            ),
            (is_local && has_snapshots, "its local root disk has snapshots"),
            (
                is_local && self.image.is_none(),
                "its local root disk has no image to be recreated from",
            ),
            (
                is_local && planned_shutdown,
                "its node, which has its root disk, was shut down on purpose",
            ),
            (
                self.settings.tpm == Some(true) && planned_shutdown,
                "its node, which has its TPM state, was shut down on purpose",
            ),
        ];
        reasons
            .into_iter()
            .find_map(|(applies, why)| applies.then_some(why))
    }

    /// What a user of HA must know about the VM's local data.
    pub fn ha_warning(&self) -> Option<String> {
        let loss = match self.waits_for_node(false) {
            _ if !self.ha && self.disks.replication.is_some() => return Some("this VM is replicated but not highly available, so only `hearth vm replication failover` starts it from its replica".to_owned()),
_ if !self.ha => return None,
None if self.disks.replication.is_some() && !self.snapshots.entries.is_empty() => "without its snapshots",
why if self.disks.replication.is_some() => return why.map(|why| format!("HA cannot restart this VM on another node, because {why}")),
            Some(why) => {
                return Some(format!(
                    "HA will not restart this VM on another node, because {why}; use a root disk of class `shared` or `rbd`, or `hearth vm replication set`"
                ));
            }
            None if self.boot_volume().is_none() => "from its image, without the data on its local root disk",
            None if self.has_firmware_state() => "with new UEFI variables and TPM state",
            None => return None,
        };
        Some(format!(
            "if its node fails, HA restarts this VM {loss}; `hearth trash restore` recovers the old data once the node is back"
        ))
    }
}

/// What the rule has to know of a VM.
pub fn candidate(vm: &VmRecord) -> Candidate {
    Candidate {
        desired: vm.desired,
        restart: if vm.is_movable() {
            Restart::Elsewhere
        } else {
            Restart::Never
        },
        storage: if vm.complete_replica().is_some() {
            Storage::Replicated
        } else if vm.is_movable() && vm.volumes.iter().all(|volume| volume.class.is_shared()) {
            match vm.boot_volume() {
                Some(volume) => Storage::Shared(volume.name.to_string()),
                None => Storage::Scratch,
            }
        } else {
            Storage::Local
        },
    }
}

impl Store {
    /// All guards, by node, at one revision.
    pub async fn guards(&self) -> Result<BTreeMap<Name, GuardView>, StoreError> {
        let reads = [guard::RECORDS, guard::LEASES, keys::SESSIONS].map(Op::list);
        let outcome = self.txn("reading guards", Txn::new().then(reads)).await?;
        let mut guards: BTreeMap<Name, GuardView> = BTreeMap::new();
        for kv in pairs(&outcome, 0) {
            let Some(node) = keys::last(&kv.key) else { continue };
            // A record that cannot be read may be a fence: it is left alone, and nothing is moved by it.
            let fenced = serde_json::from_slice(&kv.value).map(|r: GuardRecord| r.fenced_at_ms.is_some());
            let is_known = GUARD_FORMAT.check_json("", "version", &kv.value).is_ok();
            guards.entry(node).or_default().record =
                fenced.ok().filter(|_| is_known).map(|fenced| GuardSeen {
                    revision: kv.mod_revision,
                    fenced,
                });
        }
        for kv in pairs(&outcome, 1) {
            let Some(node) = keys::last(&kv.key) else { continue };
            guards.entry(node).or_default().lease = true;
        }
        for kv in pairs(&outcome, 2) {
            let Some(node) = keys::last::<Name>(&kv.key) else {
                continue;
            };
            if let Some(guard) = guards.get_mut(&node) {
                guard.session = true;
            }
        }
        Ok(guards)
    }

    /// Writes the fence over a guard's record; false when anything has changed.
    pub async fn fence(
        &self,
        node: &Name,
        revision: i64,
        now_ms: i64,
        leader: &Compare,
    ) -> Result<bool, StoreError> {
        let key = guard::record_key(node.as_str());
        let damaged = |why: String| StoreError::Damaged {
            key: key.clone(),
            why,
        };
        let found = self
            .client()
            .get(&key)
            .await
            .map_err(crate::while_doing("reading a guard"))?;
        let Some(found) = found.filter(|kv| kv.mod_revision == revision) else {
            return Ok(false);
        };
        GUARD_FORMAT.check_json(&key, "version", &found.value)?;
        let mut record: GuardRecord =
            serde_json::from_slice(&found.value).map_err(|error| damaged(error.to_string()))?;
        record.fenced_at_ms = Some(now_ms);
        let bytes = serde_json::to_vec(&record).map_err(|error| damaged(error.to_string()))?;
        let mut guards = absent(node);
        guards.extend([unchanged(&key, revision), leader.clone()]);
        let txn = Txn::new().when(guards).then([Op::put(&key, bytes)]);
        Ok(self.txn("fencing a node", txn).await?.succeeded)
    }

    /// The VMs of a node that may be restarted elsewhere.
    pub async fn movable_on(&self, node: &Name) -> Result<Vec<VmView>, StoreError> {
        let mut found = self.vms_on(node).await?;
        found.retain(|view| view.record.value.is_movable());
        Ok(found)
    }

    /// The VMs that a node has; not those that are on their way to it.
    pub async fn vms_on(&self, node: &Name) -> Result<Vec<VmView>, StoreError> {
        let prefix = keys::assigned_to(node);
        let listing = self.client().list(&prefix).await;
        let listing = listing.map_err(crate::while_doing("listing assignments"))?;
        let mut found = Vec::new();
        for kv in &listing.kvs {
            let assign: Stored<AssignRecord> = decode(kv)?;
            let Some(vm) = keys::last(&kv.key) else { continue };
            let view = self.vm(assign.value.project_id, vm).await?;
            found.extend(view.filter(|view| view.record.value.placed.node == *node));
        }
        Ok(found)
    }

    /// Gives a VM that is on no other way to another node, in a higher epoch; false when anything has changed.
    pub async fn move_vm(&self, moved: &Move<'_>) -> Result<bool, StoreError> {
        let Some((_, mut change)) = self.failing_over(moved.vm, moved.to, moved.alloc, None).await? else {
            return Ok(false);
        };
        change.guards.extend([
            moved.leader.clone(),
            unchanged(
                &guard::record_key(moved.vm.value.placed.node.as_str()),
                moved.fence,
            ),
        ]);
        change.guards.extend(moved.devices.guards.clone());
        change.writes.extend(moved.devices.writes.clone());
        self.commit("moving a VM to another node", change).await
    }

    /// The VM on `target`, and the change that takes it from its lost node. `claims` are the target's with the VM's. `None`: not yet.
    #[hearth_service::boxed]
    pub async fn failing_over(
        &self,
        vm: &Stored<VmRecord>,
        target: &NodeSnapshot,
        claims: &AllocRecord,
        operation: Option<OperationRef>,
    ) -> Result<Option<(VmRecord, WriteSet)>, StoreError> {
        let before = &vm.value;
        let from = &before.placed.node;
        let to = &target.name;
        if self.has_superseded_copy(to, before.id).await? {
            return Ok(None);
        }
        let mut after = before.clone();
        after.placed.node = to.clone();
        after.placed.epoch = before.next_epoch();
        after.disks = DiskState::new();
        after.operation = operation.or(before.operation);
        let replica = before.bootable_replica().filter(|replica| replica.node == *to);
        let mut promotion = WriteSet::default();
        let mut copies = Vec::new();
        if let Some(replica) = replica {
            for volume in before.local_volumes() {
                if replica.has(volume) {
                    copies.push(volume.id);
                } else if let Some(stored) = self.volume(before.project_id, volume.id).await? {
                    // It stays on the lost node, detached.
                    let mut freed = stored.value.clone();
                    freed.volume = freed.volume.freed();
                    after.volumes.retain(|held| held.id != volume.id);
                    promotion = promotion.and(self.replacing_volume(&stored, &freed, now_ms()).await?);
                }
            }
        }
        let superseded = TrashRecord::superseding(before, &self.volumes_of_vm(&after).await?);
        let trash_item = superseded.as_ref().map(|item| item.id);
        let alloc_key = keys::node_alloc(from);
        let alloc = self.get::<AllocRecord>(&alloc_key).await?;
        let basis = self.basis(before.project_id, &before.groups).await?;
        // The volumes go along, in the same transaction as the epoch.
        let Some(volumes) = self.volumes_moved(&mut after, &copies, trash_item).await? else {
            return Ok(None);
        };
        if let Some(replica) = replica {
            promotion.writes.extend(after.promote(replica, from)?);
        }
        let vm_key = keys::vm(before.project_id, before.id);
        let to_alloc = keys::node_alloc(to);
        let mut guards = absent(from);
        guards.extend(before.ha.then(|| Compare::exists(guard::lease_key(to.as_str()))));
        guards.extend([
            unchanged(&vm_key, vm.revision),
            unchanged(&alloc_key, alloc.as_ref().map_or(0, |alloc| alloc.revision)),
            Compare::exists(keys::session(to)),
            unchanged(&keys::node_info(to), target.info.revision),
            unchanged(&to_alloc, target.alloc.revision),
        ]);
        let evicted = EvictedRecord {
            version: VERSION,
            epoch: before.placed.epoch,
            hypervisor: before.hypervisor.clone(),
            migrated: false,
            trash_item,
        };
        let mut writes = vec![
            encode(&vm_key, &after)?,
            encode(&to_alloc, claims)?,
            Op::delete(keys::assign(from, before.id)),
            encode(&keys::assign(to, before.id), &power::assignment_of(&after))?,
            encode(&keys::evicted(from, before.id), &evicted)?,
            crate::incidents::ha_restart(before, to)?,
            Op::delete(keys::evicted(to, before.id)),
            Op::delete(plasmavmc_client::names::key(&before.project, &before.name)),
        ];
        writes.extend(superseded.as_ref().map(TrashRecord::put).transpose()?);
        if let Some(mut alloc) = alloc {
            alloc.value.alloc.release(before.id);
            for id in copies {
                alloc.value.alloc.release_volume(id);
            }
            writes.push(alloc_op(&alloc_key, &alloc.value)?);
        }
        for (name, group) in &basis.groups {
            let key = keys::group(before.project_id, name);
            guards.push(unchanged(&key, group.as_ref().map_or(0, |group| group.revision)));
            if let Some(group) = group {
                let mut group = group.value.clone();
                group.members.insert(before.id, to.clone());
                writes.push(encode(&key, &group)?);
            }
        }
        Ok(Some((
            after,
            WriteSet { guards, writes }.and(volumes).and(promotion),
        )))
    }

    /// The incarnation that was taken away from a node, if its agent has not removed it yet.
    pub async fn evicted(&self, node: &Name, vm: VmId) -> Result<Option<EvictedRecord>, StoreError> {
        let found = self.get::<EvictedRecord>(&keys::evicted(node, vm)).await?;
        Ok(found.map(|record| record.value))
    }

    /// Whether a node still has a VM's superseded disk in the VM's directory, where a return of the VM would overwrite it.
    pub async fn has_superseded_copy(&self, node: &Name, vm: VmId) -> Result<bool, StoreError> {
        Ok(self
            .evicted(node, vm)
            .await?
            .is_some_and(|evicted| evicted.trash_item.is_some()))
    }

    /// Everything that was taken away from a node and that its agent has not said to have removed.
    pub async fn all_evicted(&self, node: &Name) -> Result<Vec<(VmId, EvictedRecord)>, StoreError> {
        let listing = self.client().list(keys::evicted_from(node)).await;
        let listing = listing.map_err(crate::while_doing("listing evicted VMs"))?;
        let found = listing.kvs.iter().filter_map(|kv| {
            let vm = keys::last(&kv.key)?;
            Some(decode::<EvictedRecord>(kv).map(|record| (vm, record.value)))
        });
        found.collect()
    }

    /// Its agent has removed it.
    pub async fn forget_evicted(&self, node: &Name, vm: VmId) -> Result<(), StoreError> {
        let txn = Txn::new().then([Op::delete(keys::evicted(node, vm))]);
        self.txn("forgetting an evicted VM", txn).await.map(drop)
    }
}

/// Neither its guard nor its agent says anything.
fn absent(node: &Name) -> Vec<Compare> {
    vec![
        Compare::absent(guard::lease_key(node.as_str())),
        Compare::absent(keys::session(node)),
    ]
}
