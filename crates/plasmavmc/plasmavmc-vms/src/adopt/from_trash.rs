//! Restores a trash item in one transaction, by recreating its VM and volumes as in an adoption.
//!
//! The new records refer to the trash entries. The node moves those entries into place before it uses the
//! disks.
//!
//! An *adoption* creates records for data that already exists on a node. A trash *item* has one *entry* on a
//! node for each VM or volume. Whatever cannot be restored is explained to the user in `notes`.
//!
//! A VM or volume whose former id is in use is restored as a *copy* with a new id. An *orphan*, which exists
//! on a node but has no record in a project, also keeps its id in use.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::Op;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_core::{Desired, Holder, NetworkMode, Resources, StorageClass, Subnet6, TrashSource};
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_store::records::{ImageReference, Snapshots, VmRecord, VmVolume, VolumeRecord};
use plasmavmc_store::recovery::spec::default_name;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::TrashRecord;
use plasmavmc_store::vm::identity;
use plasmavmc_store::vm::migration::group_membership_writes;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::volume::reconciler::choose_reconciler;
use plasmavmc_store::{encode, keys, unchanged};
use uuid::Uuid;

use super::{AdoptionPlan, precondition_error, quota_exceeded_error, replacement_address};

/// How far a restore advances a volume's epoch. A node refuses to open a volume in an epoch below one that it
/// has seen. A VM's volume was deleted in the epoch after the one that its item records, so the restore must
/// skip that epoch too.
const RESTORE_EPOCH_STEP: u64 = 2;

/// Returns the reference to a disk's trash entry. `replaced` is the id of the trash item that receives any
/// disk that the restore replaces.
pub(crate) fn trash_source(item: &TrashRecord, disk: &Uuid, replaced: Uuid) -> Box<TrashSource> {
    Box::new(TrashSource {
        entry: item.entry(disk),
        replaced_item: replaced.to_string(),
    })
}

pub(crate) fn empty_item_error() -> ApiError {
    ApiError::new(
        ErrorKind::DataLoss,
        "the trash item has neither a VM nor a volume",
    )
}

impl AdoptionPlan<'_> {
    /// Recreates an item's VM and volumes, each with its former id unless that is in use. Returns the id and
    /// name of the VM, or of the first volume if the item has no VM.
    pub async fn restore(
        &mut self,
        item: &TrashRecord,
        mut requested_name: Option<Name>,
        config: &PlasmaConfig,
    ) -> Result<(Uuid, Name), ApiError> {
        let mut vm = match &item.vm {
            Some(old) => Some(self.restored_vm(item, old, requested_name.take(), config).await?),
            None => None,
        };

        // Restore the volumes.
        let mut volumes_by_former_id = BTreeMap::new();
        let mut main_resource = vm.as_ref().map(|vm| (*vm.id.as_uuid(), vm.name.clone()));
        for old in &item.volumes {
            let mut record = self.restored_volume(item, old).await?;
            if main_resource.is_none() {
                // Without a VM, the first volume is the main resource and gets the requested name.
                if let Some(name) = requested_name.take() {
                    record.name = name;
                }
                main_resource = Some((*record.id.as_uuid(), record.name.clone()));
            } else {
                self.rename_if_name_is_taken(&mut record).await?;
            }
            if let Some(vm) = &vm
                && vm.volumes.iter().any(|attachment| attachment.id == old.id)
            {
                record.volume.holder = Holder::Vm {
                    vm: vm.id,
                    node: vm.placement.node.to_string(),
                    leaving: false,
                    plugged: false,
                };
            } else {
                self.assign_to_node(&mut record).await?;
            }
            self.add_volume(&record).await?;
            volumes_by_former_id.insert(old.id, record);
        }

        // Connect the VM to its volumes, networks, placement groups and images again.
        if let Some(vm) = &mut vm {
            self.reattach(vm, &volumes_by_former_id, item.id).await?;
            let is_same_guest = item
                .vm
                .as_ref()
                .is_some_and(|old| old.guest_uuid() == vm.guest_uuid());
            Box::pin(self.reconnect(vm, is_same_guest, config)).await?;
            self.rejoin_groups(vm).await?;
            self.check_images(vm).await?;
            // An eviction record would tell the node to remove its copy of the VM.
            self.change
                .writes
                .push(Op::delete(keys::evicted(&vm.placement.node, vm.id)));
            self.add_vm(vm)?;
        }
        if let Some(node) = item.node() {
            self.claim_capacity(node, vm.as_deref(), &volumes_by_former_id, config)
                .await?;
        }
        main_resource.ok_or_else(empty_item_error)
    }

    /// Gives a restored volume a generated name if another volume has its former name.
    async fn rename_if_name_is_taken(&mut self, record: &mut VolumeRecord) -> Result<(), ApiError> {
        let namesake = self.store.volume_by_name(self.project_id, &record.name).await?;
        if namesake.is_some() {
            let new_name = default_name("volume", record.id.as_uuid());
            self.notes
                .push(format!("restored the volume `{}` as `{new_name}`", record.name));
            record.name = new_name;
        }
        Ok(())
    }

    /// Builds the record of the restored VM, which is stopped, and charges it to the quota. The VM gets a new
    /// id if it is a copy or moves to another project.
    async fn restored_vm(
        &mut self,
        item: &TrashRecord,
        old: &VmRecord,
        name: Option<Name>,
        config: &PlasmaConfig,
    ) -> Result<Box<VmRecord>, ApiError> {
        let forced = false;
        let stop = DesiredState::power_change(old, Desired::Stopped, forced);
        let mut vm = Box::new(stop.apply_to(old));
        let still_exists = self.store.vm(old.project_id, old.id).await?.is_some();
        if still_exists && name.is_none() && old.project_id == self.project_id {
            let message = format!("VM `{}` still exists", old.name);
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("put the disks back into it with `--overwrite`, or restore a copy with `--name`"));
        }
        let needs_new_id = still_exists
            || old.project_id != self.project_id
            || self.store.orphan(*old.id.as_uuid()).await?.is_some();
        if needs_new_id {
            vm.id = VmId::from_uuid(Uuid::now_v7());
            vm.inherited.uuid = None;
            vm.renew_generation_id();
            vm.created_at_ms = now_ms();
            let user_data = std::mem::take(&mut vm.user_data);
            if !user_data.is_empty() {
                self.notes.push(
                    "the copy has no user data, which cloud-init would run again on the restored disks"
                        .to_owned(),
                );
            }
        }
        if identity::is_in_use(self.store, vm.guest_uuid()).await? {
            self.notes
                .push("a VM that was restored from its backup has the same UUID and instance id".to_owned());
        }

        vm.project_id = self.project_id;
        vm.project = self.project.clone();
        vm.name = name.unwrap_or_else(|| old.name.clone());
        let replaced_item_id = Uuid::now_v7();
        vm.disks.restore = Some(trash_source(item, old.id.as_uuid(), replaced_item_id));
        self.reset_runtime_state(&mut vm);
        if crate::vm::dedicated::clear_unless_allowed(config, &mut vm) {
            self.notes.push(
                "it no longer has huge pages or pinned vCPUs, which the project may not use".to_owned(),
            );
        }

        self.admit_vm(&vm).await?;
        // Snapshots use volume space, but do not count as volumes.
        if !vm.snapshots.is_empty() {
            let added_volumes = 0;
            let limits = &self.placement_inputs.limits;
            let used = limits.admit_volume(self.quota.used, added_volumes, vm.snapshots.size_bytes());
            self.quota.used = used.map_err(|excess| quota_exceeded_error(&excess))?;
        }
        let usage_writes = self.store.meter_restore(&mut vm, now_ms()).await?;
        self.add(usage_writes);
        Ok(vm)
    }

    /// Clears the unfinished work of a restored VM, and the replica and devices that it no longer holds.
    fn reset_runtime_state(&mut self, vm: &mut VmRecord) {
        vm.operation = None;
        vm.idempotency_key = None;
        vm.migration = None;
        vm.release_hold_of_job();
        vm.rescue = None;
        vm.expires_at_ms = None;
        vm.updates.charged = None;
        vm.disks.trash_item = None;
        vm.disks.current_move = None;
        vm.disks.promotion = None;
        vm.nics.retired.clear();
        vm.nics.pending.clear();
        vm.disks.rebuild = None;

        if vm.disks.replication.take().is_some() {
            // Without a replica, HA would restart the VM from its image, without its data.
            vm.ha = false;
            self.notes
                .push("it is no longer replicated or highly available".to_owned());
        }
        vm.device_claims.clear();
        for name in std::mem::take(&mut vm.settings.devices) {
            self.notes.push(format!(
                "it no longer has the device `{name}`; add it with `hearth vm update --device`"
            ));
        }

        // Keep the snapshots, but forget any pending rollback or clone.
        vm.snapshots = Snapshots {
            entries: std::mem::take(&mut vm.snapshots.entries),
            ..Snapshots::default()
        };
        for entry in &mut vm.snapshots.entries {
            entry.operation = None;
            // The snapshot was never confirmed, so it may be incomplete.
            if entry.state == VmSnapshotState::Creating {
                entry.state = VmSnapshotState::Deleting;
            }
        }
    }

    /// Builds the record of a restored volume, which is not attached yet.
    async fn restored_volume(
        &self,
        item: &TrashRecord,
        old: &VolumeRecord,
    ) -> Result<VolumeRecord, ApiError> {
        let mut record = VolumeRecord {
            project_id: self.project_id,
            project: self.project.clone(),
            operation: None,
            volume: old.volume.freed(),
            ..old.clone()
        };
        let volume = &mut record.volume;
        volume.deleting = false;
        volume.trash_item = None;
        volume.moving = None;
        let replaced_item_id = Uuid::now_v7();
        volume.restore = Some(trash_source(item, old.id.as_uuid(), replaced_item_id));
        volume.epoch += RESTORE_EPOCH_STEP;
        volume.generation += 1;

        let is_id_taken = self.store.volume(old.project_id, old.id).await?.is_some()
            || self.store.orphan(*old.id.as_uuid()).await?.is_some();
        if is_id_taken {
            // This is a copy. In a copied VM it keeps the serial number, by which the guest finds its disks.
            // A standalone copy may be attached next to its original, so it gets the default serial number,
            // which derives from its new id.
            volume.serial = if item.vm.is_some() {
                Some(identity::serial(old.id, old.volume.serial.as_deref()))
            } else {
                None
            };
            record.id = VolumeId::from_uuid(Uuid::now_v7());
        }
        Ok(record)
    }

    /// Assigns a detached volume to a node, which then restores it.
    pub(super) async fn assign_to_node(&self, record: &mut VolumeRecord) -> Result<(), ApiError> {
        let nodes = self.store.nodes().await?;
        let no_node = || {
            precondition_error(
                format!("no reachable node has `{}` storage", record.volume.class.as_str()),
                "check `hearth node list`",
            )
        };
        let node = choose_reconciler(record, &nodes).ok_or_else(no_node)?;
        record.volume = record.volume.assign_reconciler(&node);
        Ok(())
    }

    /// Reattaches the VM's volumes: those in `restored`, which is keyed by former id, and those that outlived
    /// the VM and are still free. Updates the snapshots to refer only to volumes that still contain them.
    async fn reattach(
        &mut self,
        vm: &mut VmRecord,
        restored: &BTreeMap<VolumeId, VolumeRecord>,
        item_id: Uuid,
    ) -> Result<(), ApiError> {
        // Maps the former id to the current id of each volume that still contains its snapshots.
        let mut snapshot_volume_ids = BTreeMap::new();
        for attachment in std::mem::take(&mut vm.volumes) {
            let existing = self.store.volume(self.project_id, attachment.id).await?;
            let is_restored = restored.contains_key(&attachment.id);
            let may_have_lost_snapshots = !is_restored
                && existing.as_ref().is_some_and(|existing| {
                    was_file_volume_used_since(&attachment, &existing.value, item_id)
                });
            let is_free =
                existing.is_some_and(|existing| is_attachable_on(&existing.value, &vm.placement.node));

            let attached = if let Some(record) = restored.get(&attachment.id) {
                Some(VmVolume {
                    boot: attachment.boot,
                    is_root_disk: attachment.is_root_disk,
                    ..record.new_attachment(vm.generation)
                })
            } else if attachment.detaching {
                None
            } else if is_free {
                self.attach(vm, &attachment).await?
            } else if attachment.boot {
                let message = format!("its boot volume `{}` is deleted or in use", attachment.name);
                return Err(precondition_error(
                    message,
                    "restore or free that volume first, or use `--overwrite` if the VM still exists",
                ));
            } else {
                self.notes.push(format!(
                    "the volume `{}` is deleted or in use or has moved, \
                     so the VM and its snapshots no longer include it",
                    attachment.name
                ));
                None
            };
            let Some(attached) = attached else {
                vm.skip_volume(&attachment);
                continue;
            };

            let snapshots = &vm.snapshots.entries;
            let is_in_snapshots = snapshots
                .iter()
                .any(|entry| entry.volumes.contains(&attachment.id));
            if !may_have_lost_snapshots {
                snapshot_volume_ids.insert(attachment.id, attached.id);
            } else if is_in_snapshots {
                self.notes.push(format!(
                    "the volume `{}` was used meanwhile, so the snapshots no longer include it",
                    attachment.name
                ));
            }
            vm.volumes.push(attached);
        }

        for entry in &mut vm.snapshots.entries {
            entry.volumes = entry
                .volumes
                .iter()
                .filter_map(|id| snapshot_volume_ids.get(id).copied())
                .collect();
        }
        Ok(())
    }

    /// Reconnects the VM's NICs. Each keeps its former addresses if they are still free. `is_same_guest` says
    /// that the guest sees the same UUID as before.
    async fn reconnect(
        &mut self,
        vm: &mut VmRecord,
        is_same_guest: bool,
        config: &PlasmaConfig,
    ) -> Result<(), ApiError> {
        let former_ports = vm.ports();
        self.store.check_all_reported().await?;
        // A VM in the trash no longer holds its former address.
        let has_lost_address = true;
        self.join_network(vm, has_lost_address).await?;
        self.join_security_groups(vm).await?;
        self.claim_address(vm, config).await?;

        self.reconnect_secondary_nics(vm, config).await?;

        // The guest identifies a NIC by its MAC address. On a routed network, the default MAC address derives
        // from the IP address, which may have changed. Set the former MAC address explicitly in that case.
        for (former, mut port) in former_ports.iter().zip(vm.ports()) {
            if is_same_guest
                && vm.placement.network_mode == NetworkMode::Routed
                && port.bridge().is_none()
                && port.mac() != former.mac()
            {
                port.options.mac = Some(former.mac());
                if self.store.can_claim_port(vm, &port).await? {
                    vm.set_port(port);
                }
            }
        }

        // Claim the NICs' remaining addresses.
        let before_claiming = vm.clone();
        let port_writes = self
            .store
            .adopt_ports(&before_claiming, vm, &mut self.notes)
            .await?;
        self.add(port_writes);
        Ok(())
    }

    /// Makes each NIC after the first give up the addresses that another VM has taken.
    async fn reconnect_secondary_nics(
        &mut self,
        vm: &mut VmRecord,
        config: &PlasmaConfig,
    ) -> Result<(), ApiError> {
        for mut port in vm.nics.secondary.clone() {
            let subnet = port
                .network
                .as_ref()
                .map_or(config.routed_network, |network| network.subnet);
            // The network may have been recreated. Use its current record if it still has the subnet.
            if let Some(network) = self.store.network_of(self.project_id, &port).await?
                && network.subnet.includes(subnet)
            {
                port.network = Some(network);
            }

            let mut taken = self.store.taken_addresses(port.network_number()).await?;
            taken.extend(vm.addresses_beside(&port));
            if taken.contains(&port.address)
                && let Some(free) = replacement_address(&port, subnet, &taken)
            {
                self.notes.push(format!(
                    "the address {} of NIC {} is in use; its new address is {free}",
                    port.address, port.index
                ));
                port.address = free;
                port.derive_ipv6(port.options.ipv6.map(Subnet6::of));
            }

            if !self.store.can_claim_port(vm, &port).await? {
                self.notes.push(format!(
                    "NIC {} lost its chosen MAC address and its allowed addresses",
                    port.index
                ));
                // A bridged NIC needs an explicit MAC address. Other NICs fall back to the default.
                port.options.mac = if port.bridge().is_some() {
                    Some(MacAddress::bridged(rand::random()))
                } else {
                    None
                };
                port.options.allowed.clear();
                if let Some(address) = port.options.bridged.static_ipv6.take() {
                    self.notes
                        .push(format!("NIC {} lost its address {address}", port.index));
                }
            }
            vm.set_port(port);
        }
        Ok(())
    }

    /// Adds the VM to its placement groups again, except those that were deleted or whose strict rule
    /// excludes its node.
    async fn rejoin_groups(&mut self, vm: &mut VmRecord) -> Result<(), ApiError> {
        let mut inputs = self.store.placement_inputs(self.project_id, &vm.groups).await?;
        for (name, group) in &inputs.groups {
            let fits = group.as_ref().is_some_and(|group| {
                !group.value.strict || group.value.is_satisfied_by(vm.id, &vm.placement.node)
            });
            if !fits {
                vm.groups.remove(name);
                self.notes.push(format!(
                    "it left the placement group `{name}`, which is deleted or excludes its node"
                ));
            }
        }
        // Read again, so that only the remaining groups are written.
        inputs = self.store.placement_inputs(self.project_id, &vm.groups).await?;
        self.add(group_membership_writes(vm, &inputs, &vm.placement.node)?);
        Ok(())
    }

    /// Ejects CDs whose images were deleted, disables HA if the root disk's image was deleted, and guards the
    /// remaining images against concurrent deletion. The trash holds an item's images, so one is missing only
    /// if an earlier release deleted it, or its project held too many.
    async fn check_images(&mut self, vm: &mut VmRecord) -> Result<(), ApiError> {
        let images = self.store.images().await?;
        let find_image = |image: &ImageReference| images.iter().find(|stored| stored.value.id == image.id);
        vm.cdroms.retain(|_, image| find_image(image).is_some());
        let is_image_deleted = vm.image.as_ref().is_some_and(|image| find_image(image).is_none());
        if is_image_deleted && vm.boot_volume().is_none() {
            vm.ha = false;
            self.notes.push(format!(
                "its image `{}` was deleted, so it cannot leave its node until the same file is \
                 imported again",
                vm.image_name()
            ));
        }

        let used_ids: BTreeSet<_> = vm.image_ids().collect();
        for stored in images.iter().filter(|stored| used_ids.contains(&stored.value.id)) {
            let key = stored.value.key();
            self.change.guards.push(unchanged(&key, stored.revision));
            // A deletion is looking for the image's users, and may miss both this VM and its item. Clearing
            // its mark makes it look again.
            if stored.value.deleting {
                let mut image = stored.value.clone();
                image.deleting = false;
                self.change.writes.push(encode(&key, &image)?);
            }
        }
        Ok(())
    }

    /// Claims the VM's resources and the space of the local volumes on the node that has the data. Fails if
    /// they do not fit.
    async fn claim_capacity(
        &mut self,
        node: &Name,
        vm: Option<&VmRecord>,
        volumes: &BTreeMap<VolumeId, VolumeRecord>,
        config: &PlasmaConfig,
    ) -> Result<(), ApiError> {
        let Some(node_snapshot) = self.store.node(node).await? else {
            return Ok(());
        };
        let capacity = config.policy().allocatable(node_snapshot.info.value.capacity);
        let mut fits = false;
        let claim_writes = self
            .store
            .update_claims_writes(node, |alloc| {
                // A resource that is already overcommitted is no obstacle, as long as the restore does not
                // add to it.
                let limit: Resources = capacity.each_max(alloc.total());
                if let Some(vm) = vm {
                    alloc.restore(vm.id, vm.claim());
                }
                for record in volumes.values().filter(|record| !record.volume.class.is_shared()) {
                    alloc.set_volume(record.volume.pool.as_deref(), record.id, record.volume.size_bytes);
                }
                fits = alloc.total().fits_in(limit);
            })
            .await?;
        if !fits {
            let message = format!("node {node}, which has the data, lacks the capacity for it");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("migrate or delete another VM of that node"));
        }
        self.add(claim_writes);
        Ok(())
    }
}

/// Whether a file-backed volume has had an operation since the trash item was created.
///
/// When another VM attaches a file-backed volume, it deletes the snapshots that it finds there. Any operation
/// on the volume may have been such an attachment, so the snapshots may be lost.
fn was_file_volume_used_since(attachment: &VmVolume, record: &VolumeRecord, item_id: Uuid) -> bool {
    let is_file_backed = attachment.class != StorageClass::Rbd;
    // The ids of operations and items are time-ordered.
    let has_later_operation = record.operation.is_some_and(|operation| operation.id > item_id);
    is_file_backed && has_later_operation
}

/// Whether the volume is unused and `node` can reach it.
fn is_attachable_on(record: &VolumeRecord, node: &Name) -> bool {
    let volume = &record.volume;
    let is_reachable = volume.node.as_deref().is_none_or(|home| home == node.as_str());
    volume.holder == Holder::Nobody && !volume.deleting && volume.moving.is_none() && is_reachable
}
