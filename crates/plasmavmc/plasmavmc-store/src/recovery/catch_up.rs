//! Moves the records of VMs and volumes that are in the backup past the epochs and generations that their nodes have seen.
//!
//! What is wanted of them stays as in the backup. Where their data is does not: a VM that has moved since stays where it went.
//! Counters in records never fall otherwise, so none of this happens in a cluster that was not restored.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{Assignment, HeldVolume, Power};
use plasmavmc_core::{Desired, Holder, Resources, Volume};

use super::spec::{power_generation, spent_epoch};
use crate::migration::{evicted, regrouped};
use crate::records::{EvictedRecord, VmRecord, VolumeRecord};
use crate::requests::WriteSet;
use crate::volume::VolumeChange;
use crate::{Store, StoreError, encode, keys, retry, unchanged};

const DOING: &str = "bringing a record up to date with its node";

/// The record of a VM as it has to be, if `node` is ahead of it.
fn vm_after(record: &VmRecord, node: &Name, held: &Assignment) -> Option<VmRecord> {
    let same_place = held.epoch == record.placed.epoch && record.placed.node == *node;
    let ahead = held.generation > record.generation
        || held.resets > record.resets
        || held.spent_epoch > record.spent_epoch;
    if !(held.epoch > record.placed.epoch || (same_place && ahead)) {
        return None;
    }
    let mut after = record.clone();
    after.generation = record.generation.max(held.generation) + 1;
    after.resets = record.resets.max(held.resets);
    after.snapshots = record.snapshots.recovered(held.snapshots.as_ref());
    if let Some(plan) = &held.disks {
        after.disks.files = Some(plan.files.iter().cloned().collect());
    }
    after.placed.node = node.clone();
    after.placed.epoch = held.epoch;
    let under_way = after.migration.take().map(|moving| moving.way.epoch);
    let given_up = under_way.filter(|epoch| *epoch > held.epoch).unwrap_or(0);
    after.spent_epoch = record.spent_epoch.max(spent_epoch(held)).max(given_up);
    // A guest is started or restarted only where the backup wants something else than the node has.
    let same_power = (record.desired == Desired::Running) == (held.power() == Power::On);
    after.power_generation = if same_power {
        power_generation(held)
    } else {
        after.generation
    };
    let rescue = held.spec.as_ref().and_then(|spec| spec.rescue.as_ref());
    let same_boot = rescue.map(|image| &image.sha256) == record.rescue.as_ref().map(|image| &image.sha256);
    after.boot_generation = if same_boot {
        held.boot_generation
    } else {
        after.generation
    };
    if let Some(spec) = &held.spec {
        // A disk cannot shrink, and another instance id would make cloud-init run again.
        after.resources.disk_bytes = record.resources.disk_bytes.max(spec.disk_bytes);
        after.updates.guest_data_revision = spec.guest_data_revision;
        after.inherited = spec.into();
        after.updates.ha_unconfirmed |= record.ha && !spec.movable;
        after.keep_charged(record.claim().each_max(Resources {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: 0,
        }));
    }
    Some(after)
}

/// A volume as it has to be, if its file is ahead of it.
fn volume_after(volume: &Volume, held: &HeldVolume) -> Option<Volume> {
    let opener = match &volume.holder {
        Holder::Nobody => None,
        Holder::Keeper { node } | Holder::Vm { node, .. } => Some(node),
    };
    // No two nodes may open a file in one epoch.
    let epoch = held.epoch + u64::from(opener.is_some_and(|node| *node != held.opened_by));
    // A file may be a little larger than asked for; sizes that are asked for are whole MiB.
    let size_bytes = held.size_bytes >> 20 << 20;
    (epoch > volume.epoch || size_bytes > volume.size_bytes).then(|| Volume {
        epoch: epoch.max(volume.epoch),
        size_bytes: size_bytes.max(volume.size_bytes),
        seen_bytes: held.size_bytes,
        made: true,
        ..volume.clone()
    })
}

impl Store {
    pub(crate) async fn catch_up_vm(
        &self,
        node: &Name,
        record: &VmRecord,
        held: &Assignment,
    ) -> Result<(), StoreError> {
        if vm_after(record, node, held).is_none() {
            return Ok(());
        }
        retry(DOING, || async {
            let Some(stored) = self
                .get::<VmRecord>(&keys::vm(record.project_id, record.id))
                .await?
            else {
                return Ok(Some(()));
            };
            let Some(mut after) = vm_after(&stored.value, node, held) else {
                return Ok(Some(()));
            };
            let write_set = if stored.value.placed.node == *node {
                let claim = after.claim();
                self.claiming(node, |alloc| alloc.resize(record.id, claim))
                    .await?
            } else {
                self.relocating(&stored.value, &mut after).await?
            };
            if self.change_desired(&stored, &after, write_set).await? {
                tracing::warn!(vm = %record.id, %node, epoch = held.epoch, "the record of a VM was behind its node");
                return Ok(Some(()));
            }
Ok(None)
}).await
    }

    /// What changes with a VM that turns out to be on another node. The sweep frees its claim on the old one.
    async fn relocating(&self, before: &VmRecord, after: &mut VmRecord) -> Result<WriteSet, StoreError> {
        let (from, to) = (&before.placed.node, after.placed.node.clone());
        let basis = self.basis(before.project_id, &before.groups).await?;
        let mut write_set = regrouped(before, &basis, &to)?;
        write_set = write_set.and(
            self.claiming(&to, |alloc| alloc.restore(before.id, after.claim()))
                .await?,
        );
        write_set.writes.extend([
            Op::delete(keys::assign(from, before.id)),
            encode(
                &keys::evicted(from, before.id),
                &EvictedRecord {
                    migrated: false,
                    ..evicted(before, before.placed.epoch)
                },
            )?,
            Op::delete(keys::evicted(&to, before.id)),
        ]);
        // It can only have moved after its local volumes were detached.
        after.volumes.retain(|volume| volume.class.is_shared());
        for id in before.volumes.iter().map(|volume| volume.id) {
            let Some(stored) = self.volume(before.project_id, id).await? else {
                continue;
            };
            let volume = &stored.value.volume;
            let next = VolumeRecord {
                volume: volume.moved(to.as_str()).unwrap_or_else(|| volume.freed()),
                ..stored.value.clone()
            };
            for own in after.volumes.iter_mut().filter(|own| own.id == id) {
                own.epoch = next.volume.epoch;
            }
            let key = keys::volume(before.project_id, id);
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(encode(&key, &next)?);
        }
        Ok(write_set)
    }

    /// The sweep corrects the quota and the node's claims for a volume that has grown.
    pub(crate) async fn catch_up_volume(
        &self,
        record: &VolumeRecord,
        held: &HeldVolume,
    ) -> Result<(), StoreError> {
        if volume_after(&record.volume, held).is_none() {
            return Ok(());
        }
        retry(DOING, || async {
            let Some(stored) = self.volume(record.project_id, record.id).await? else {
                return Ok(Some(()));
            };
            let Some(volume) = volume_after(&stored.value.volume, held) else {
                return Ok(Some(()));
            };
            let after = VolumeRecord {
                volume,
                ..stored.value.clone()
            };
            let vm = match after.volume.vm() {
                Some(vm) => self.get::<VmRecord>(&keys::vm(record.project_id, vm)).await?,
                None => None,
            };
            let vm_after = vm.as_ref().map(|vm| {
                let mut vm = vm.value.clone();
                vm.generation += 1;
                for own in vm.volumes.iter_mut().filter(|own| own.id == record.id) {
                    (own.epoch, own.size_bytes) = (after.volume.epoch, after.volume.size_bytes);
                }
                vm
            });
            let change = VolumeChange {
                before: Some(&stored),
                after: Some(&after),
                vm: vm.as_ref().zip(vm_after.as_ref()),
                quota: None,
                alloc: None,
                write_set: WriteSet::default(),
            };
            if self.change_volume(change).await? {
                tracing::warn!(volume = %record.id, epoch = held.epoch, "the record of a volume was behind its file");
                return Ok(Some(()));
            }
Ok(None)
}).await
    }
}
