//! Updates a VM's volumes in the transactions that store the VM's status, move it or release it.
//!
//! A volume's *holder* may open its file. It is a VM, or a node that works on the detached volume (the
//! *reconciler*, or `Holder::Keeper`). A new *generation* of the VM makes its node apply the record again.

use std::collections::BTreeMap;

use hearth_types::VolumeId;
use plasmavmc_core::storage::Location;
use plasmavmc_core::{AttachmentObservation, Holder, Phase, ReportedAttachment, VolumeTransition};

use crate::records::{ObservedRecord, VmRecord, VmVolume, VolumeRecord, assignment_of};
use crate::{Store, StoreError, WriteSet, encode, keys, unchanged};

/// The volume states in a VM's status report.
#[derive(Clone, Debug, Default)]
pub struct ReportedVolumes {
    /// Whether `listed` contains every volume that the guest has open.
    pub is_complete: bool,
    pub listed: BTreeMap<VolumeId, ReportedAttachment>,
}

impl Store {
    /// Returns the writes that apply an accepted VM report to the VM's volumes and to its list of volumes.
    pub(crate) async fn observe_volumes_writes(
        &self,
        vm: &VmRecord,
        observation: &ObservedRecord,
        reported: &ReportedVolumes,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        let mut after = vm.clone();
        let mut needs_new_generation = false;

        // Apply the report to each volume's record.
        for stored in self.volumes_of_vm(vm).await? {
            let record = &stored.value;
            let Some(attachment) = vm.volumes.iter().find(|attachment| attachment.id == record.id) else {
                continue;
            };
            let vm_state = AttachmentObservation {
                vm: vm.id,
                up_to_date: observation.generation >= attachment.since_generation,
                is_complete: reported.is_complete,
                vm_stopped: matches!(observation.phase, Phase::Stopped),
                entry: reported.listed.get(&record.id).cloned(),
            };
            let VolumeTransition::Changed(volume) = record.volume.apply_vm_report(&vm_state) else {
                continue;
            };
            let next = VolumeRecord {
                volume,
                ..record.clone()
            };

            // Mirror the result in the VM's list of volumes.
            match &next.volume.holder {
                Holder::Vm { leaving, .. } => {
                    // If the guest did not release a volume that was being detached, it stays attached.
                    let has_detach_failed = attachment.detaching && !leaving;
                    if has_detach_failed {
                        needs_new_generation = true;
                    }
                    for listed in &mut after.volumes {
                        if listed.id == next.id {
                            *listed = VmVolume {
                                boot: listed.boot,
                                is_root_disk: listed.is_root_disk,
                                ..next.to_vm_volume(listed.since_generation, *leaving)
                            };
                        }
                    }
                }
                Holder::Nobody | Holder::Keeper { .. } => {
                    let settings_changed = after.remove_volume(next.id);
                    needs_new_generation |= settings_changed;
                }
            }
            let volume_writes = self
                .replace_volume_writes(&stored, &next, observation.accepted_at_ms)
                .await?;
            write_set = write_set.and(volume_writes);
        }

        if after != *vm {
            if needs_new_generation {
                after.generation += 1;
            }
            write_set
                .writes
                .push(encode(&keys::vm(vm.project_id, vm.id), &after)?);

            // Rewriting the assignment sends the record to the node. The node must learn that a volume
            // exists, so that it never creates the volume again.
            let count_existing = |vm: &VmRecord| vm.volumes.iter().filter(|volume| volume.exists).count();
            if needs_new_generation || count_existing(&after) > count_existing(vm) {
                let key = keys::assign(&after.placement.node, after.id);
                write_set.writes.push(encode(&key, &assignment_of(&after))?);
            }
        }
        Ok(write_set)
    }

    /// Returns the volume writes for the transaction that releases a VM, which is the last step of its
    /// deletion. Its volumes are detached, and its root volume is deleted unless it is protected.
    pub(crate) async fn release_volumes_writes(
        &self,
        vm: &VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            if stored.value.volume.vm() != Some(vm.id) {
                continue;
            }
            let mut volume = stored.value.volume.freed();
            let is_root_disk = vm
                .volumes
                .iter()
                .any(|entry| entry.id == stored.value.id && entry.is_root_disk);
            // The VM's node has just reported, so it is alive and can do any remaining work on the file.
            let node = vm.placement.node.as_str();
            if is_root_disk
                && !volume.protected
                && let Ok(deleting) = volume.delete()
            {
                volume = deleting.assign_reconciler(node);
                volume.trash_item = vm.disks.trash_item.map(|item| item.to_string());
            } else if volume.needs_reconciler() {
                volume = volume.assign_reconciler(node);
            }
            let next = VolumeRecord {
                volume,
                ..stored.value.clone()
            };
            write_set = write_set.and(self.replace_volume_writes(&stored, &next, now_ms).await?);
        }
        Ok(write_set)
    }

    /// Returns the volume writes for the transaction that moves a VM to another node. Each volume gets a
    /// higher epoch, which fences the old node. Returns `None` if a volume cannot move.
    ///
    /// `vm` must already be placed on the new node. `copies` lists the local volumes that were copied there.
    /// Their originals are moved into `trash_item`, or destroyed if it is `None`.
    pub(crate) async fn move_volumes_writes(
        &self,
        vm: &mut VmRecord,
        copies: &[VolumeId],
        trash_item: Option<uuid::Uuid>,
    ) -> Result<Option<WriteSet>, StoreError> {
        let mut write_set = WriteSet::default();
        for stored in self.volumes_of_vm(vm).await? {
            let before = &stored.value.volume;
            let to = vm.placement.node.as_str();
            // `moved` succeeds only on shared storage. A local volume can follow only as a copy.
            let volume = if let Some(shared) = before.moved(to) {
                shared
            } else if let Some(from) = &before.node
                && copies.contains(&stored.value.id)
            {
                let destination = Location {
                    node: Some(to.to_owned()),
                    ..before.location()
                };
                let (relocated, discard_epoch) = before.relocated(destination, to);
                let original = stored.value.copy_at(before.location(), discard_epoch);
                write_set.writes.push(original.discard(from, trash_item)?);
                relocated
            } else {
                return Ok(None);
            };
            let next = VolumeRecord {
                volume,
                ..stored.value.clone()
            };
            let key = keys::volume(next.project_id, next.id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &next)?);
            vm.refresh_volume(&next);
        }
        Ok(Some(write_set))
    }
}
