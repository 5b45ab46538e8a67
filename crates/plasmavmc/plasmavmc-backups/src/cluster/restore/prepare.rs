//! Adapts the restored records to a cluster whose nodes are empty.
//!
//! This runs before any agent can connect. After a crash it runs again, and skips each VM and volume that
//! already has an item record, because that record is written in the same transaction as the changes.
//!
//! An *item record* tracks the import of one VM, one volume, or all images. A *drill* is a test restore
//! beside the original cluster. A *claim* is the capacity that a VM or volume reserves on its node.

use std::collections::BTreeSet;
use std::path::Path;

use chainfire_client::Op;
use hearth_disk::durable;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use plasmavmc_client::backups::cluster::format::{FORMAT, HANDOVER_FILE, Handover};
use plasmavmc_core::{Desired, Holder, StorageClass};
use plasmavmc_hub::transfer::Item;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::stop_job_writes;
use plasmavmc_store::network::edge;
use plasmavmc_store::records::{NodeNetwork, NodeRecord, Replication, StartHold, VmRecord, VolumeRecord};
use plasmavmc_store::vm::migration::group_membership_writes;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::vm::snapshot;
use plasmavmc_store::{Store, Stored, WriteSet, encode, keys};
use plasmavmc_vms::error::{contended, precondition};
use uuid::Uuid;

use super::{
    IMAGES_ITEM_ID, ITEMS_PREFIX, ItemRecord, PendingImport, RESTORE_HOLD_ID, RESTORE_KEY, RestoreRecord,
    item_key, load_items,
};
use crate::cluster::disks::{vm_label, volume_label};
use crate::cluster::manifest::{item_file, state_prefix, volume_file};
use crate::cluster::state::{self, Outcome};
use crate::name::parse_name;
use crate::{Repositories, targets};

const MIB: u64 = 1 << 20;
const INTERRUPTED: &str = "interrupted by a cluster restore";

/// Prepares the restore that `hearth cluster restore` has described in a handover file in `data_dir`. Does
/// nothing if there is no such file. The file is renamed only once everything is prepared.
#[hearth_service::boxed]
pub async fn prepare(store: &Store, repositories: &Repositories, data_dir: &Path) -> Result<(), ApiError> {
    let path = data_dir.join(HANDOVER_FILE);
    let unusable =
        |error: &dyn std::fmt::Display| precondition(format!("cannot use `{}`: {error}", path.display()));
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(unusable(&error)),
    };
    FORMAT
        .check_json(path.display(), "version", &bytes)
        .map_err(|error| unusable(&error))?;
    let handover: Handover = serde_json::from_slice(&bytes).map_err(|error| unusable(&error))?;
    let preparation = Preparation {
        store,
        takeover_node: handover.move_to.as_deref().map(parse_name).transpose()?,
        handover,
    };
    while let Err(error) = preparation.apply(repositories).await {
        let is_transient = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded);
        if !is_transient {
            return Err(error);
        }
        tracing::warn!(%error, "cannot prepare the cluster restore; retrying");
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    durable::rename(&path, &path.with_extension("done")).map_err(|error| unusable(&error))
}

struct Preparation<'a> {
    store: &'a Store,
    handover: Handover,
    /// The node that takes over the VMs and volumes of all other nodes, if any.
    takeover_node: Option<Name>,
}

/// What the backup holds of one VM.
struct VmFiles {
    /// The names of its disks and state files in the backup.
    files: Vec<String>,
    /// Whether a disk that must be restored is missing from the backup.
    lacks_disks: bool,
}

fn new_item(id: Uuid, name: String) -> ItemRecord {
    ItemRecord {
        version: VERSION,
        id,
        name,
        node: None,
        pending: None,
        error: None,
        not_restored: Vec::new(),
        data_missing: Some(false),
    }
}

/// Keeps the settings of the VM's replication, but forgets what belongs to the original cluster: the
/// replica's address, the last run, and the last failover to a replica (`promotion`).
fn reset_replication_state(vm: &mut VmRecord) {
    if let Some(replication) = &mut vm.disks.replication {
        **replication = Replication {
            id: replication.id.clone(),
            ..Replication::new(replication.node.clone(), replication.interval_s)
        };
    }
    vm.disks.promotion = None;
}

/// Removes the VM's snapshots from its record, and reports each of them in `item` as not restored.
fn drop_snapshots(vm: &mut VmRecord, item: &mut ItemRecord) {
    for entry in std::mem::take(&mut vm.snapshots).entries {
        item.not_restored.push(format!(
            "snapshot {} of {}: backups hold only the current disks",
            entry.name, item.name
        ));
    }
}

impl Preparation<'_> {
    async fn write(&self, writes: Vec<Op>) -> Result<(), ApiError> {
        self.store
            .commit(
                "preparing a restore",
                WriteSet {
                    guards: Vec::new(),
                    writes,
                },
            )
            .await?;
        Ok(())
    }

    async fn apply(&self, repositories: &Repositories) -> Result<(), ApiError> {
        let store = self.store;
        store.abort_all_moves(INTERRUPTED).await?;
        self.record_restore(repositories).await?;

        let prepared_ids: BTreeSet<Uuid> = load_items(store).await?.iter().map(|item| item.id).collect();
        // Ending the jobs leaves no record of its own. The images' item, which is written right afterwards,
        // shows that it was done.
        if !prepared_ids.contains(&IMAGES_ITEM_ID) {
            self.end_jobs().await?;
            let images = ItemRecord {
                pending: Some(PendingImport::Images),
                ..new_item(IMAGES_ITEM_ID, "images".to_owned())
            };
            self.write(vec![encode(&item_key(IMAGES_ITEM_ID), &images)?])
                .await?;
        }
        for volume in store.list_all::<VolumeRecord>(keys::VOLUMES).await? {
            if !prepared_ids.contains(volume.value.id.as_uuid()) {
                self.prepare_volume(volume.value).await?;
            }
        }
        for vm in store.list_all::<VmRecord>(keys::VMS).await? {
            if !prepared_ids.contains(vm.value.id.as_uuid()) {
                Box::pin(self.prepare_vm(&vm)).await?;
            }
        }
        self.prepare_nodes().await
    }

    /// Replaces the records of any earlier restore with that of this one, unless that was done before a crash.
    async fn record_restore(&self, repositories: &Repositories) -> Result<(), ApiError> {
        let store = self.store;
        let stored = store.get::<RestoreRecord>(RESTORE_KEY).await?;
        if stored.is_some_and(|stored| stored.value.id == self.handover.id) {
            return Ok(());
        }

        // Create the cluster record first. It notes the current revision, and all records up to that revision
        // count as coming from the backup. The restore record must not be among them.
        store.cluster_record().await?;
        let target = targets::relocate(store, repositories, HANDOVER_FILE, &self.handover.target).await?;
        let record = RestoreRecord {
            version: VERSION,
            id: self.handover.id.clone(),
            target,
            backup: self.handover.backup.clone(),
            not_restored: self.handover.not_restored.clone(),
            data_missing: self.handover.data_missing,
        };
        self.write(vec![
            Op::delete_prefix(ITEMS_PREFIX),
            encode(RESTORE_KEY, &record)?,
        ])
        .await
    }

    /// Resets the nodes' records. If one node takes over, the others are deleted.
    async fn prepare_nodes(&self) -> Result<(), ApiError> {
        let store = self.store;
        for node in store.nodes().await? {
            // The node is empty, so it has no VMs to report, and no addresses need to be reserved for any.
            store.mark_node_reported(&node.name).await?;
            self.clear_addresses(&node.name, node.info.value.clone()).await?;
            let is_taken_over = self
                .takeover_node
                .as_ref()
                .is_some_and(|takeover_node| *takeover_node != node.name);
            if is_taken_over {
                self.write(vec![
                    Op::delete(keys::node_info(&node.name)),
                    Op::delete(keys::node_alloc(&node.name)),
                ])
                .await?;
            }
        }
        Ok(())
    }

    /// Forgets a node's network addresses, the server that it last connected to, and its network status. The
    /// original node may still be running at those addresses, and its replacement reports its own.
    async fn clear_addresses(&self, node: &Name, mut info: NodeRecord) -> Result<(), ApiError> {
        // Store empty addresses, because `None` has another meaning: that the node's agent needs multicast.
        info.network = Some(NodeNetwork::default());
        self.write(vec![
            encode(&keys::node_info(node), &info)?,
            Op::delete(keys::hub(node)),
            Op::delete(edge::status_key(node)),
        ])
        .await
    }

    /// Ends the jobs that were running when the backup was taken, including the job of that backup itself.
    async fn end_jobs(&self) -> Result<(), ApiError> {
        for job in self.store.jobs(None).await?.all {
            let stop = stop_job_writes(&job, Err(INTERRUPTED.to_owned()))?;
            self.write(stop.writes).await?;
        }
        state::update(self.store, state::NO_LEADER_GUARD, &|state| {
            if let Some(run) = state.active_run_mut() {
                // The active run is the one that took the restored backup, so it did succeed.
                run.outcome = Some(Outcome::Succeeded);
                state::RESTORED.clone_into(&mut run.step);
            }
            // The restored backup is the last successful one. Clearing `schedule_met_at_ms` makes it count as
            // the last one that satisfied the schedule too.
            state.schedule_met_at_ms = None;
            state.last_success_at_ms = Some(self.handover.created_at_ms);
            Ok(())
        })
        .await?;
        Ok(())
    }

    /// Whether volumes of this class still have their data, and must not be overwritten.
    const fn has_surviving_data(&self, class: StorageClass) -> bool {
        class.is_shared() && self.handover.keep_shared_volumes
    }

    /// Returns a volume size that fits its file in the backup. The volume may have grown between the copy of
    /// its record and the copy of its data.
    fn required_size(&self, file: &str, size_bytes: u64) -> u64 {
        let file_bytes = self.handover.files.get(file).copied().unwrap_or(0);
        // A volume grows only to a whole number of MiB.
        let whole_mib_bytes = file_bytes - file_bytes % MIB;
        size_bytes.max(whole_mib_bytes)
    }

    /// Adapts the volume's node, pool and class to the new cluster.
    fn adapt_volume_location(&self, record: &mut VolumeRecord) {
        let volume = &mut record.volume;
        if let Some(takeover_node) = &self.takeover_node {
            // Both the node that stores the volume and the node that has it open become the takeover node.
            if let Some(node) = &mut volume.node {
                *node = takeover_node.to_string();
            }
            if let Holder::Keeper { node } | Holder::Vm { node, .. } = &mut volume.holder {
                *node = takeover_node.to_string();
            }
        }
        if self.is_on_other_hardware() {
            volume.pool = None;
        }

        // A drill must not touch the shared storage of the original cluster.
        if let Some(drill_node) = self.handover.drill_node.as_deref()
            && volume.class.is_shared()
        {
            volume.node = Some(volume.holder_node().unwrap_or(drill_node).to_owned());
            volume.class = StorageClass::Local;
        }
    }

    async fn prepare_volume(&self, mut record: VolumeRecord) -> Result<(), ApiError> {
        let file = volume_file(record.id);
        let mut item = new_item(*record.id.as_uuid(), volume_label(&record));
        self.adapt_volume_location(&mut record);
        let volume = &mut record.volume;

        // Plan the import. An attached volume is imported with its VM instead.
        if !self.has_surviving_data(volume.class) && !volume.deleting {
            volume.size_bytes = self.required_size(&file, volume.size_bytes);
            let is_in_backup = self.handover.files.contains_key(&file);
            if !is_in_backup && volume.provisioned {
                item.report_missing_data(format!(
                    "the data of {}: it is not in the backup, so the volume is missing; upload its data with `hearth volume upload`, or delete it",
                    item.name
                ));
                volume.last_error = Some("its data was not in the cluster backup".to_owned());
            } else if is_in_backup && volume.vm().is_none() {
                item.node.clone_from(&volume.node);
                item.pending = Some(PendingImport::Volume {
                    project: record.project_id,
                    volume: record.id,
                    read_only: volume.frozen,
                });
                // Keep the volume read-only until its data has been imported.
                volume.frozen = true;
                volume.last_error = Some("waiting for its data from the cluster backup".to_owned());
            }
        }

        let mut writes = vec![
            encode(&keys::volume(record.project_id, record.id), &record)?,
            encode(&item_key(item.id), &item)?,
        ];
        // A volume that is stored on a node claims its space there.
        if let Some(node) = &record.volume.node {
            let id = record.id;
            let size_bytes = record.volume.size_bytes;
            let space_claim = self
                .store
                .update_claims_writes(&parse_name(node)?, |alloc| {
                    alloc.set_volume(record.volume.pool.as_deref(), id, size_bytes)
                })
                .await?;
            writes.extend(space_claim.writes);
        }
        self.write(writes).await
    }

    fn files_to_restore(&self, vm: &VmRecord) -> VmFiles {
        let mut required_files = Vec::new();
        // A root disk that is a volume is among `vm.volumes`.
        if vm.boot_volume().is_none() {
            required_files.push(item_file(vm, &Item::Root));
        }
        for volume in &vm.volumes {
            if !self.has_surviving_data(volume.class) {
                required_files.push(volume_file(volume.id));
            }
        }
        let (mut files, missing): (Vec<_>, Vec<_>) = required_files
            .into_iter()
            .partition(|file| self.handover.files.contains_key(file));

        // State files are optional, so take those that the backup has.
        let state_file_prefix = state_prefix(vm.id);
        let backup_files = self.handover.files.keys();
        files.extend(
            backup_files
                .filter(|file| file.starts_with(&state_file_prefix))
                .cloned(),
        );
        VmFiles {
            files,
            lacks_disks: !missing.is_empty(),
        }
    }

    async fn prepare_vm(&self, stored: &Stored<VmRecord>) -> Result<(), ApiError> {
        let before = &stored.value;
        let mut item = new_item(*before.id.as_uuid(), vm_label(before));
        let VmFiles { files, lacks_disks } = self.files_to_restore(before);
        let is_deleted = before.desired == Desired::Deleted;
        let is_drill = self.handover.drill_node.is_some();
        let needs_import = !is_deleted && !files.is_empty();
        let must_stop = !is_deleted && (needs_import || is_drill || lacks_disks);
        let desired = if must_stop {
            let forced = true;
            DesiredState::power_change(before, Desired::Stopped, forced)
        } else {
            DesiredState::current(before)
        };
        let mut vm = desired.apply_to(before);

        // Adapt the VM to the new nodes, and report what it loses.
        let mut write_set = self.adapt_placement(before, &mut vm).await?;
        self.adapt_volumes_of(&mut vm);
        let has_lost_replication = before.disks.replication.is_some() && vm.disks.replication.is_none();
        if is_drill {
            vm.ha = false;
        } else if !is_deleted && has_lost_replication {
            item.not_restored.push(format!(
                "the replication of {}: there is no second node, so HA is off too; join one and run `hearth vm replication set`",
                item.name
            ));
        }
        drop_snapshots(&mut vm, &mut item);
        if !is_deleted && lacks_disks {
            item.report_missing_data(format!(
                "the disks of {}: they are not all in the backup, so the VM is stopped; restore them with `hearth vm restore BACKUP --overwrite`",
                item.name
            ));
            self.disable_schedules(vm.project_id, &mut item, &mut write_set)
                .await?;
        }

        // A hold keeps the VM from starting until its disks are imported.
        vm.release_hold_of_job();
        if needs_import {
            let start = before.desired == Desired::Running && !lacks_disks && !is_drill;
            vm.renew_generation_id();
            vm.hold = Some(StartHold {
                id: RESTORE_HOLD_ID,
                reason: "waiting for its disks from the cluster backup".to_owned(),
                keep_stopped: false,
                warm_import: None,
            });
            item.node = Some(vm.placement.node.to_string());
            item.pending = Some(PendingImport::Vm {
                project: vm.project_id,
                vm: vm.id,
                start,
                files,
            });
        }

        // Drop what describes the original guest: its snapshots, its last report and its name record.
        write_set.writes.extend([
            Op::delete_prefix(snapshot::keys_of(vm.project_id, vm.id)),
            Op::delete(keys::observed(vm.id)),
            Op::delete(plasmavmc_client::names::key(&vm.project, &vm.name)),
            encode(&item_key(item.id), &item)?,
        ]);
        let committed = self.store.change_desired(stored, &vm, write_set).await?;
        if committed { Ok(()) } else { Err(contended()) }
    }

    /// Adapts the class and size of each volume in the VM's record, as [`Self::prepare_volume`] does in the
    /// volume's own record.
    fn adapt_volumes_of(&self, vm: &mut VmRecord) {
        let is_drill = self.handover.drill_node.is_some();
        for volume in &mut vm.volumes {
            if is_drill {
                volume.class = StorageClass::Local;
            }
            if !self.has_surviving_data(volume.class) {
                volume.size_bytes = self.required_size(&volume_file(volume.id), volume.size_bytes);
            }
        }
    }

    /// Whether the restore runs on other hardware, which lacks the original nodes' storage pools and
    /// replicas.
    const fn is_on_other_hardware(&self) -> bool {
        self.takeover_node.is_some() || self.handover.drill_node.is_some()
    }

    /// Adapts the VM's placement: abandons a migration, resets replication, and moves the VM if one node
    /// takes over all VMs. The background sweep frees the VM's claims on its former nodes.
    async fn adapt_placement(&self, before: &VmRecord, vm: &mut VmRecord) -> Result<WriteSet, ApiError> {
        let mut write_set = WriteSet::default();
        let mut former_nodes = vec![before.placement.node.clone()];
        if self.is_on_other_hardware() {
            vm.volumes.iter_mut().for_each(|volume| volume.pool = None);
            if let Some(replication) = vm.disks.replication.take() {
                write_set.writes.push(replication.delete_replica_op()?);
                vm.ha = false;
            }
        }

        reset_replication_state(vm);
        if let Some(migration) = vm.migration.take() {
            // Each placement of a VM has a new epoch number. The abandoned migration's must not be reused.
            vm.aborted_epoch = vm.aborted_epoch.max(migration.state.epoch);
            former_nodes.push(migration.to);
        }

        if let Some(takeover_node) = &self.takeover_node
            && *takeover_node != before.placement.node
        {
            vm.placement.node = takeover_node.clone();
            vm.placement.epoch = vm.next_epoch();
            write_set = write_set.and(self.takeover_writes(before, vm, takeover_node).await?);
        }

        // Withdraw the VM's assignment from the nodes that it no longer belongs to.
        former_nodes.retain(|node| *node != vm.placement.node);
        write_set.writes.extend(
            former_nodes
                .iter()
                .map(|node| Op::delete(keys::assign(node, vm.id))),
        );
        Ok(write_set)
    }

    /// Returns the writes that record the VM as running on `takeover_node`: its membership in its placement
    /// groups, and its claim on that node's capacity.
    async fn takeover_writes(
        &self,
        before: &VmRecord,
        vm: &VmRecord,
        takeover_node: &Name,
    ) -> Result<WriteSet, ApiError> {
        let placement_inputs = self.store.placement_inputs(vm.project_id, &vm.groups).await?;
        let claim = vm.claim();
        let membership = group_membership_writes(before, &placement_inputs, takeover_node)?;
        let node_claims = self
            .store
            .update_claims_writes(takeover_node, |alloc| alloc.restore(before.id, claim))
            .await?;
        Ok(membership.and(node_claims))
    }

    /// Disables the project's backup schedules. Their next run would back up an empty disk, and retention
    /// would then delete the backups that can restore it.
    async fn disable_schedules(
        &self,
        project: ProjectId,
        item: &mut ItemRecord,
        write_set: &mut WriteSet,
    ) -> Result<(), ApiError> {
        for stored in self.store.backup_schedules(Some(project)).await? {
            let mut schedule = stored.value;
            if schedule.enabled {
                schedule.enabled = false;
                schedule.run = None;
                write_set.writes.push(encode(&schedule.key(), &schedule)?);
                item.not_restored.push(format!(
                    "backup schedule {}: it is disabled because {} has no data; enable it once its project's VMs are restored",
                    schedule.name, item.name
                ));
            }
        }
        Ok(())
    }
}
