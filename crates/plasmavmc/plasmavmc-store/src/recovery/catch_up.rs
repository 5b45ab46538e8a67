//! Catches VM and volume records up with their nodes after the database, Chainfire, was restored from a
//! backup.
//!
//! Records have two counters. The *generation* counts changes of the desired state. The *epoch* rises
//! whenever another node may run the VM or open the volume. Only a restore can make them go backwards. Each
//! node reports its volume files and each VM's last *assignment*, the desired state that the node last
//! received. This module advances the records past the counters in those reports.
//!
//! The desired state stays as it was in the backup, but the location of the data does not: a VM that has
//! moved since the backup stays on its new node. A pending deletion is cancelled if the VM or volume has
//! since been restored from the trash.
//!
//! A volume's *holder* may open its file: a VM, or a node that works on the detached volume (its *keeper* or
//! *reconciler*). A *claim* is capacity that is reserved on a node.

use chainfire_client::Op;
use hearth_types::{Name, ProjectId, VolumeId};
use plasmavmc_client::agent::{Assignment, HeldVolume, Power, VmSpec};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::storage::Location;
use plasmavmc_core::{Desired, Holder, Resources, StorageClass, Volume};

use super::ports::port_from_nic;
use super::spec::{aborted_epoch, image_reference, power_generation};
use crate::records::{
    EvictedRecord, InheritedIdentity, OperationRef, Rebuild, StartHold, VmRecord, VolumeRecord, WarmImport,
};
use crate::time::now_ms;
use crate::vm::migration::{group_membership_writes, migration_eviction_record};
use crate::volume::VolumeChange;
use crate::{Store, StoreError, WriteSet, encode, keys, retry, unchanged};

const ACTION: &str = "bringing a record up to date with its node";
const MIB: u64 = 1 << 20;
const INTERRUPTED: &str = "interrupted by a restore of Chainfire";

/// The result of an attempt that leaves [`retry`] nothing more to do.
const DONE: Option<()> = Some(());
/// The result of an attempt that [`retry`] must repeat with fresh records.
const START_OVER: Option<()> = None;

/// Returns the updated record of a VM if `node`'s last assignment is newer than the record.
fn updated_vm_record(record: &VmRecord, node: &Name, reported: &Assignment) -> Option<VmRecord> {
    let is_same_placement = reported.epoch == record.placement.epoch && record.placement.node == *node;
    // `spent_epoch` is the protocol's name for `aborted_epoch`.
    let is_node_ahead = reported.generation > record.generation
        || reported.resets > record.resets
        || reported.spent_epoch > record.aborted_epoch;
    let has_moved = reported.epoch > record.placement.epoch;
    let is_outdated = has_moved || (is_same_placement && is_node_ahead);
    if !is_outdated {
        return None;
    }

    let mut after = record.clone();
    after.generation = record.generation.max(reported.generation) + 1;
    after.resets = record.resets.max(reported.resets);
    catch_up_disks(&mut after, record, reported);
    // Since the backup, the VM may have been protected, or restored from the trash without its time to live.
    after.expires_at_ms = None;

    after.placement.node = node.clone();
    after.placement.epoch = reported.epoch;

    // Drop the migration in the backup. If it did not finish, its epoch must never be used again.
    after.migration = None;
    after.aborted_epoch = record.aborted_epoch.max(aborted_epoch(reported));
    if let Some(migration) = &record.migration
        && migration.state.epoch > reported.epoch
    {
        after.aborted_epoch = after.aborted_epoch.max(migration.state.epoch);
    }

    // The VM was on its way to the trash, and has been restored from there since.
    if record.desired == Desired::Deleted && after.disks.trash_item.is_some() {
        after.disks.trash_item = None;
        after.desired = if reported.power() == Power::On {
            Desired::Running
        } else {
            Desired::Stopped
        };
        after.forced = reported.power() == Power::OffForced;
    }

    catch_up_power(&mut after, record, reported);

    if let Some(spec) = &reported.spec {
        catch_up_guest(&mut after, record, spec);
    }
    Some(after)
}

/// Takes over the size and identity of the guest that the node runs.
fn catch_up_guest(after: &mut VmRecord, record: &VmRecord, spec: &VmSpec) {
    // A rebuild has replaced the root disk, which can be read only together with its own image.
    let recorded_sha256 = record.image.as_ref().map(|image| &image.sha256);
    if spec.image.as_ref().map(|image| &image.sha256) != recorded_sha256 {
        after.image = spec.image.as_ref().and_then(image_reference);
    }

    // A disk cannot shrink.
    after.resources.disk_bytes = record.resources.disk_bytes.max(spec.disk_bytes);

    // The revision and the inherited UUID make up cloud-init's instance ID. A different ID would make
    // cloud-init run again.
    after.updates.guest_data_revision = spec.guest_data_revision;
    after.inherited = InheritedIdentity::from(spec);

    catch_up_address(after, spec);

    // The cutover took place after the backup. Another one would overwrite what the guest has written since.
    if record.warm_import().is_some() && !spec.unfinished_import {
        after.hold = None;
    }
    if record.warm_import().is_none() && spec.unfinished_import {
        after.hold = Some(StartHold::for_warm_import(WarmImport::default()));
    }

    let runs_as_ha_guest = spec.movable;
    if record.ha && !runs_as_ha_guest {
        after.updates.ha_unconfirmed = true;
    }

    // The guest may have grown since the backup, and is charged for what it uses.
    let in_use = Resources {
        vcpus: spec.vcpus,
        memory_bytes: spec.memory_bytes,
        disk_bytes: 0,
    };
    let charged_in_backup = record.claim();
    after.keep_charged(charged_in_backup.each_max(in_use));
}

/// Reboots a guest whose primary NIC was changed after the backup. It gets back the addresses in the record, and
/// would otherwise keep using the newer ones, which its node then drops.
fn catch_up_address(after: &mut VmRecord, spec: &VmSpec) {
    let in_use = spec
        .nic
        .as_ref()
        .and_then(|nic| port_from_nic(nic, &spec.security_groups));
    let Some(in_use) = in_use else {
        return;
    };
    let recorded = after.primary_port();
    let has_same_guest_config = recorded.has_same_guest_config(&in_use);
    if !has_same_guest_config {
        after.updates.guest_data_revision += 1;
    }
    let has_same_address =
        recorded.address == in_use.address && recorded.network_number() == in_use.network_number();
    if !has_same_guest_config || !has_same_address {
        after.boot_generation = after.generation;
    }
}

/// Makes the node start, stop or reboot the guest only if the desired state in the backup differs from the
/// node's.
///
/// A new `power_generation` is a new power request to the node, and a new `boot_generation` is a request to
/// reboot. Where the states agree, the record takes over the node's value, so that nothing happens.
fn catch_up_power(after: &mut VmRecord, record: &VmRecord, reported: &Assignment) {
    let record_wants_power_on = after.desired == Desired::Running;
    let node_wants_power_on = reported.power() == Power::On;
    after.power_generation = if record_wants_power_on == node_wants_power_on {
        power_generation(reported)
    } else {
        after.generation
    };

    let node_rescue = reported.spec.as_ref().and_then(|spec| spec.rescue.as_ref());
    let node_rescue_sha256 = node_rescue.map(|image| &image.sha256);
    let record_rescue_sha256 = record.rescue.as_ref().map(|image| &image.sha256);
    after.boot_generation = if node_rescue_sha256 == record_rescue_sha256 {
        reported.boot_generation
    } else {
        after.generation
    };
}

/// Takes the VM's snapshots and disk files from the node's assignment.
fn catch_up_disks(after: &mut VmRecord, record: &VmRecord, reported: &Assignment) {
    after.snapshots = record.snapshots.recover_from_plan(reported.snapshots.as_ref());
    if let Some(plan) = &reported.disks {
        after.disks.files = Some(plan.files.iter().cloned().collect());
        let has_moved_a_disk = !plan.moved.is_empty();
        after.disks.last_move_id = has_moved_a_disk.then(|| plan.moved.clone());
        // A rebuild that the node has finished must not retire the new disk.
        after.disks.rebuild = plan.rebuild.as_ref().map(|unfinished| {
            let recorded = record.disks.rebuild.as_deref();
            Box::new(Rebuild {
                generation: after.generation,
                trash_item: unfinished
                    .trash_item
                    .parse()
                    .unwrap_or_else(|_| uuid::Uuid::now_v7()),
                boot_volume: recorded.and_then(|rebuild| rebuild.boot_volume),
            })
        });
    }

    // The root disk has been moved into a volume since the backup. Listing its file as already created keeps
    // the node from creating it again.
    let boots_from_volume = reported
        .spec
        .as_ref()
        .is_some_and(|spec| spec.boot_volume.is_some());
    if record.boot_volume().is_none() && boots_from_volume {
        let files = after.disks.files.get_or_insert_default();
        files.insert(ROOT_FILE.to_owned());
    }
}

/// Parses a location that `node` reported. An empty `pool` is the default pool.
fn parse_location(node: &Name, class: &str, pool: &str) -> Option<Location> {
    let class: StorageClass = class.parse().ok()?;
    Some(Location {
        class,
        node: (!class.is_shared()).then(|| node.to_string()),
        pool: (!pool.is_empty()).then(|| pool.to_owned()),
    })
}

/// Returns the updated state of a volume if its file on `node` is newer than the record.
fn updated_volume(volume: &Volume, node: &Name, reported: &HeldVolume) -> Option<Volume> {
    let reported_location = parse_location(node, &reported.class, &reported.pool)?;

    // The volume was on its way to the trash, and has been restored from there since.
    if volume.deleting && volume.trash_item.is_some() && reported.epoch > volume.highest_epoch() {
        let restored = Volume {
            deleting: false,
            trash_item: None,
            ..volume.freed()
        };
        return updated_volume(&restored, node, reported);
    }
    if reported_location != volume.location() || volume.moving.is_some() {
        return volume_after_move(volume, node, reported, reported_location);
    }

    // When a VM's root disk is copied into a new volume and that move is aborted, the unfinished volume is
    // deleted. A file that was opened in a later epoch than the copy's proves that the move was in fact
    // committed. The VM then boots from this volume, so it must stay.
    let is_unfinished_copy = volume.deleting && !volume.provisioned;
    let was_opened_after_copy = volume.copy_epoch.is_some_and(|epoch| reported.epoch > epoch);
    if is_unfinished_copy && was_opened_after_copy {
        let retained = Volume {
            deleting: false,
            epoch: reported.epoch,
            ..volume.freed()
        };
        let (relocated, _discard_epoch) = retained.relocated(reported_location, node.as_str());
        return Some(relocated);
    }

    volume_with_reported_epoch_and_size(volume, reported)
}

/// Raises the epoch and size of a volume that is still where its record says. Returns `None` if neither is
/// behind the reported file.
fn volume_with_reported_epoch_and_size(volume: &Volume, reported: &HeldVolume) -> Option<Volume> {
    // Two nodes must never open a file in the same epoch. So if another node opened the file last, the holder
    // in the record needs the next epoch.
    let was_opened_elsewhere = match &volume.holder {
        Holder::Nobody => false,
        Holder::Keeper { node } | Holder::Vm { node, .. } => *node != reported.opened_by,
    };
    let epoch = if was_opened_elsewhere {
        reported.epoch + 1
    } else {
        reported.epoch
    };
    let size_bytes = requested_size(reported);
    if epoch <= volume.epoch && size_bytes <= volume.size_bytes {
        return None;
    }
    Some(Volume {
        epoch: epoch.max(volume.epoch),
        size_bytes: size_bytes.max(volume.size_bytes),
        observed_bytes: reported.size_bytes,
        provisioned: true,
        ..volume.clone()
    })
}

/// Returns the volume at `location` if it moved there after the backup. Only such a move gives a copy a
/// higher epoch than any in the record.
fn volume_after_move(
    volume: &Volume,
    node: &Name,
    reported: &HeldVolume,
    location: Location,
) -> Option<Volume> {
    if reported.epoch <= volume.highest_epoch() {
        return None;
    }
    let is_shared = location.node.is_none();
    let is_reachable_by_vm = is_shared || location.node.as_deref() == volume.holder_node();
    let stays_attached = volume.vm().is_some() && is_reachable_by_vm;
    let mut updated = if stays_attached {
        volume.clone()
    } else {
        volume.freed()
    };
    updated.epoch = reported.epoch;
    updated.size_bytes = volume.size_bytes.max(requested_size(reported));
    let holder_node = match volume.holder_node() {
        Some(vm_node) if stays_attached => vm_node,
        _ => node.as_str(),
    };
    let (relocated, _discard_epoch) = updated.relocated(location, holder_node);
    Some(relocated)
}

/// Returns the state of a local volume that has moved to `node` together with its VM. Returns `None` if the
/// node's assignment of the VM does not list the volume.
fn local_volume_after_vm_move(
    id: VolumeId,
    volume: &Volume,
    node: &Name,
    reported: &Assignment,
) -> Option<Volume> {
    let spec = reported.spec.as_ref()?;
    let mut attached = spec.boot_volume.iter().chain(&spec.volumes);
    let reported_volume = attached.find(|entry| entry.volume_id == id.to_string())?;
    let location = parse_location(node, &reported_volume.class, &reported_volume.pool)?;
    let caught_up = Volume {
        epoch: reported_volume.epoch.max(volume.epoch),
        ..volume.clone()
    };
    let (relocated, _discard_epoch) = caught_up.relocated(location, node.as_str());
    Some(relocated)
}

/// Rounds a file's size down to whole MiB, because a file may be slightly larger than requested.
const fn requested_size(file: &HeldVolume) -> u64 {
    file.size_bytes / MIB * MIB
}

impl Store {
    /// Updates a VM's record if `node` reports a newer assignment. A disk move in progress is aborted first.
    pub(crate) async fn catch_up_vm(
        &self,
        node: &Name,
        record: &VmRecord,
        reported: &Assignment,
    ) -> Result<(), StoreError> {
        if updated_vm_record(record, node, reported).is_none() {
            return Ok(());
        }
        retry(ACTION, || self.try_catch_up_vm(node, record, reported)).await
    }

    /// Makes one attempt of [`Self::catch_up_vm`]. `listed` may be outdated, and only identifies the VM.
    async fn try_catch_up_vm(
        &self,
        node: &Name,
        listed: &VmRecord,
        reported: &Assignment,
    ) -> Result<Option<()>, StoreError> {
        let key = keys::vm(listed.project_id, listed.id);
        let Some(stored) = self.get::<VmRecord>(&key).await? else {
            return Ok(DONE);
        };
        let before = &stored.value;
        if before.disks.current_move.is_some() {
            self.abort_move_of(before, INTERRUPTED).await?;
            return Ok(START_OVER);
        }
        let Some(mut after) = updated_vm_record(before, node, reported) else {
            return Ok(DONE);
        };
        let is_deletion_cancelled = before.desired == Desired::Deleted && after.desired != Desired::Deleted;
        if is_deletion_cancelled && !self.fail_deletion(listed.project_id, after.operation).await? {
            return Ok(START_OVER);
        }

        let write_set = if before.placement.node == *node {
            let claim = after.claim();
            self.update_claims_writes(node, |alloc| alloc.resize(listed.id, claim))
                .await?
        } else {
            self.relocate_vm_writes(before, &mut after, reported).await?
        };
        let committed = self.change_desired(&stored, &after, write_set).await?;
        if !committed {
            return Ok(START_OVER);
        }
        tracing::warn!(vm = %listed.id, %node, epoch = reported.epoch, "VM record was outdated");
        Ok(DONE)
    }

    /// Fails the operation of a cancelled deletion. Returns false if the operation changed concurrently.
    async fn fail_deletion(
        &self,
        project: ProjectId,
        operation: Option<OperationRef>,
    ) -> Result<bool, StoreError> {
        let reason = "withdrawn, because the data was restored from the trash after Chainfire's backup";
        let change = self
            .open_operation_updates(project, operation, |open| {
                open.clone().end(Some(reason.to_owned()), now_ms())
            })
            .await?;
        self.commit(ACTION, change).await
    }

    /// Returns the writes that move a VM's records to the node that reported it. A periodic cleanup, the
    /// *sweep*, later releases the capacity that the VM has claimed on the old node.
    async fn relocate_vm_writes(
        &self,
        before: &VmRecord,
        after: &mut VmRecord,
        reported: &Assignment,
    ) -> Result<WriteSet, StoreError> {
        let from = &before.placement.node;
        let to = after.placement.node.clone();
        let inputs = self.placement_inputs(before.project_id, &before.groups).await?;
        let group_writes = group_membership_writes(before, &inputs, &to)?;
        let claim_writes = self
            .update_claims_writes(&to, |alloc| alloc.restore(before.id, after.claim()))
            .await?;
        let mut write_set = group_writes.and(claim_writes);

        // The eviction record tells the old node to remove its copy of the VM.
        let eviction = EvictedRecord {
            migrated: false,
            ..migration_eviction_record(before, before.placement.epoch)
        };
        write_set.writes.extend([
            Op::delete(keys::assign(from, before.id)),
            encode(&keys::evicted(from, before.id), &eviction)?,
            Op::delete(keys::evicted(&to, before.id)),
        ]);
        write_set.writes.extend(after.redirect_replication(from)?);

        // A shared volume follows the VM. A local one follows if the node reported it, or else is detached.
        for id in before.volumes.iter().map(|volume| volume.id) {
            let Some(stored) = self.volume(before.project_id, id).await? else {
                continue;
            };
            let volume = &stored.value.volume;
            let followed = match volume.moved(to.as_str()) {
                Some(shared) => Some(shared),
                None => local_volume_after_vm_move(id, volume, &to, reported),
            };
            let next = VolumeRecord {
                volume: followed.unwrap_or_else(|| volume.freed()),
                ..stored.value.clone()
            };
            after.refresh_volume(&next);
            let is_detached = next.volume.vm().is_none();
            if is_detached {
                after.remove_volume(id);
            }
            let key = keys::volume(before.project_id, id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &next)?);
        }
        Ok(write_set)
    }

    /// Updates a volume's record if its file on `node` is newer. If the volume has grown, the sweep later
    /// corrects the quota and the node's claims.
    pub(crate) async fn catch_up_volume(
        &self,
        node: &Name,
        record: &VolumeRecord,
        reported: &HeldVolume,
    ) -> Result<(), StoreError> {
        if updated_volume(&record.volume, node, reported).is_none() {
            return Ok(());
        }
        retry(ACTION, || self.try_catch_up_volume(node, record, reported)).await
    }

    /// Makes one attempt of [`Self::catch_up_volume`]. `listed` may be outdated, and only identifies the
    /// volume.
    async fn try_catch_up_volume(
        &self,
        node: &Name,
        listed: &VolumeRecord,
        reported: &HeldVolume,
    ) -> Result<Option<()>, StoreError> {
        let Some(stored) = self.volume(listed.project_id, listed.id).await? else {
            return Ok(DONE);
        };
        let before = &stored.value;
        let Some(volume) = updated_volume(&before.volume, node, reported) else {
            return Ok(DONE);
        };
        if before.volume.moving.is_some() {
            // The backup shows a move in progress that has been committed since. Abort it, then catch up in
            // the next attempt. The abort discards only a copy up to the move's epoch, and the file's epoch
            // is higher, so no data is lost.
            self.abort_move(&stored, INTERRUPTED).await?;
            return Ok(START_OVER);
        }
        let after = VolumeRecord {
            volume,
            ..before.clone()
        };
        let is_deletion_cancelled = before.volume.trash_item.is_some() && after.volume.trash_item.is_none();
        if is_deletion_cancelled && !self.fail_deletion(listed.project_id, after.operation).await? {
            return Ok(START_OVER);
        }

        // Update the volume's entry in its VM's record in the same transaction.
        let vm_before = match before.volume.vm() {
            Some(id) => self.get::<VmRecord>(&keys::vm(listed.project_id, id)).await?,
            None => None,
        };
        let vm_after = vm_before
            .as_ref()
            .map(|vm| vm_with_updated_volume(&vm.value, &after));
        let change = VolumeChange {
            before: Some(&stored),
            after: Some(&after),
            vm: vm_before.as_ref().zip(vm_after.as_ref()),
            quota: None,
            alloc: None,
            write_set: WriteSet::default(),
        };
        let committed = self.change_volume(change).await?;
        if !committed {
            return Ok(START_OVER);
        }
        tracing::warn!(volume = %listed.id, epoch = reported.epoch, "volume record was outdated");
        Ok(DONE)
    }
}

/// Returns the next generation of `vm`, whose entry for the volume agrees with `record`.
fn vm_with_updated_volume(vm: &VmRecord, record: &VolumeRecord) -> VmRecord {
    let mut after = vm.clone();
    after.generation += 1;
    after.refresh_volume(record);
    // A detached volume leaves the VM's list, unless the VM boots from it.
    let is_detached = record.volume.vm().is_none();
    if is_detached {
        after
            .volumes
            .retain(|attachment| attachment.id != record.id || attachment.boot);
    }
    after
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a detached local volume on the node named `own`, in epoch 5.
    fn volume() -> Volume {
        Volume {
            epoch: 5,
            provisioned: true,
            ..Volume::new(StorageClass::Local, "own", 2 * MIB).freed()
        }
    }

    /// Returns a node's report of the volume's file, which `own` last opened in `epoch`.
    fn file(epoch: u64) -> HeldVolume {
        HeldVolume {
            class: "local".to_owned(),
            size_bytes: 2 * MIB,
            epoch,
            opened_by: "own".to_owned(),
            ..HeldVolume::default()
        }
    }

    /// Returns the volume after `node` has reported its file.
    fn catch_up(volume: &Volume, node: &str, reported: &HeldVolume) -> Volume {
        updated_volume(volume, &node.parse().unwrap(), reported).unwrap_or_else(|| volume.clone())
    }

    #[test]
    fn a_copy_elsewhere_becomes_the_volume_only_if_it_is_newer_than_every_known_copy() {
        for (copy_epoch, file_epoch, expected_node) in [
            // The record has epoch 5, so only a file in a later epoch is newer.
            (None, 5, "own"),
            (None, 6, "other"),
            // Epoch 6 was reserved for a copy, so a file in that epoch may be incomplete.
            (Some(6), 6, "own"),
            (Some(6), 7, "other"),
        ] {
            let before = Volume {
                copy_epoch,
                ..volume()
            };
            let updated = catch_up(&before, "other", &file(file_epoch));
            assert_eq!(
                updated.node.as_deref(),
                Some(expected_node),
                "{copy_epoch:?}, {file_epoch}"
            );
        }
    }

    #[test]
    fn deletion_is_cancelled_only_if_the_data_was_used_after_the_backup() {
        let deleted_without_trash = Volume {
            deleting: true,
            ..volume()
        };
        let trashed = Volume {
            trash_item: Some("item".to_owned()),
            ..deleted_without_trash.clone()
        };
        let unfinished_copy = Volume {
            provisioned: false,
            copy_epoch: Some(5),
            ..deleted_without_trash.clone()
        };
        for (before, file_epoch, stays_deleting) in [
            // The record has epoch 5, so a file in epoch 6 was used after the backup.
            // A deletion that bypasses the trash is never cancelled.
            (&deleted_without_trash, 6, true),
            (&trashed, 5, true),
            (&trashed, 6, false),
            (&unfinished_copy, 5, true),
            (&unfinished_copy, 6, false),
        ] {
            let updated = catch_up(before, "own", &file(file_epoch));
            assert_eq!(updated.deleting, stays_deleting, "{before:?}, {file_epoch}");
        }
    }

    #[test]
    fn a_holder_gets_a_later_epoch_than_another_node_that_has_opened_the_file() {
        let before = volume().assign_reconciler("own");
        let mut reported = file(before.epoch);
        assert_eq!(catch_up(&before, "own", &reported).epoch, before.epoch);
        reported.opened_by = "other".to_owned();
        assert_eq!(catch_up(&before, "own", &reported).epoch, before.epoch + 1);
    }

    #[test]
    fn volume_epoch_and_size_never_decrease() {
        let mut older = file(4);
        older.size_bytes = 3 * MIB;
        let updated = catch_up(&volume(), "own", &older);
        assert_eq!(updated.epoch, 5);
        assert_eq!(updated.size_bytes, 3 * MIB);

        let mut smaller = file(6);
        smaller.size_bytes = MIB;
        let updated = catch_up(&volume(), "own", &smaller);
        assert_eq!(updated.epoch, 6);
        assert_eq!(updated.size_bytes, 2 * MIB);
    }
}
