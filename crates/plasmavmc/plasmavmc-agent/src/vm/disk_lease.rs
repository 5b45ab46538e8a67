//! Leases the VM's disks to an export or import, and revokes the lease when the VM needs them. There is at
//! most one lease at a time.
//!
//! Replication takes a *background* lease, which yields to any other work on the VM.
//!
//! The *assignment* is the control plane's desired state of the VM. Its *generation* counts changes, and its
//! *epoch* rises when the VM changes node. A *transfer* is an export or an import.

use std::path::Path;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{Assignment, Power, TransferItem, TransferRequest, VmSpec, Volume};
use plasmavmc_hypervisor::DiskId;
use plasmavmc_hypervisor::export::ExportDisk;
use plasmavmc_hypervisor::space;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::lease_state::LeaseHolder;
use super::{VmTask, power_generation};
use crate::error::VmError;
use crate::transfer::{LeaseCommand, LeaseGrant, Staging, TransferError, item_volume, volumes_of};

const CHANGE_NOT_APPLIED: &str = "the node has not applied the latest change to the VM yet";

fn has_disk_move(assignment: &Assignment) -> bool {
    assignment
        .disks
        .as_ref()
        .is_some_and(|plan| plan.moving.is_some())
}

/// Returns whether a volume was detached, reattached or resized. An additional volume does not count.
fn has_volume_changed(before: &Assignment, after: &Assignment) -> bool {
    let is_unchanged = |old: &Volume| {
        after.spec.iter().flat_map(volumes_of).any(|new| {
            new.volume_id == old.volume_id && new.epoch == old.epoch && new.size_bytes == old.size_bytes
        })
    };
    !before.spec.iter().flat_map(volumes_of).all(is_unchanged)
}

/// Returns whether changing the assignment from `before` to `after` needs the disks, so that the lease must
/// be revoked. A request to stop a guest that is not `running` needs no disks.
fn needs_disks(before: &Assignment, after: &Assignment, running: bool) -> bool {
    let stays_off = !running && after.power() != Power::On;
    let power_changed = before.power != after.power || power_generation(before) != power_generation(after);
    // A rollback raises the boot generation.
    let is_rolled_back = before.boot_generation != after.boot_generation;
    let relocates_disks =
        |assignment: &Assignment| assignment.migrate_out.is_some() || has_disk_move(assignment);
    let disk_bytes = |assignment: &Assignment| assignment.spec.as_ref().map(|spec| spec.disk_bytes);

    before.epoch != after.epoch
        || before.delete != after.delete
        || relocates_disks(before) != relocates_disks(after)
        || (power_changed && !stays_off)
        || is_rolled_back
        || disk_bytes(before) != disk_bytes(after)
        || has_volume_changed(before, after)
}

/// Returns the disks that a request selects. An export without items selects all disks that are not excluded.
fn requested_disks(request: &TransferRequest, spec: &VmSpec, importing: bool) -> Vec<TransferItem> {
    if importing || !request.items.is_empty() {
        let disks = request.items.iter();
        return disks
            .filter(|item| !matches!(item.kind, Some(Kind::StateFile(_))))
            .cloned()
            .collect();
    }
    let volumes = spec
        .volumes
        .iter()
        .filter(|volume| !request.excluded_volume_ids.contains(&volume.volume_id))
        .map(|volume| Kind::VolumeId(volume.volume_id.clone()));
    let item = |kind| TransferItem {
        kind: Some(kind),
        ..TransferItem::default()
    };
    std::iter::once(Kind::Root(true))
        .chain(volumes)
        .map(item)
        .collect()
}

impl VmTask {
    /// Ends the lease if it was released or conflicts with the assignment. If no lease remains, cleans up
    /// after the last export and recovers an interrupted import. Runs before every other step.
    pub(super) async fn reconcile_disk_lease(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        let running = self.machine.is_some();
        let is_node_stopping = self.shutdown_hold.is_some();
        let must_end = |holder: &LeaseHolder| {
            let conflicts = is_node_stopping
                || holder.running != running
                || needs_disks(&holder.assignment, assignment, running);
            let is_released = holder.release_signal.is_closed();
            let must_yield = holder.is_background && holder.assignment.generation != assignment.generation;
            conflicts || is_released || must_yield
        };
        if let Some(holder) = self.disk_lease.holder.take_if(|holder| must_end(holder)) {
            holder.revoke().await;
        }
        if self.disk_lease.is_active() {
            return Ok(());
        }

        self.clean_up_export().await;
        self.recover_import(assignment).await
    }

    /// Ends any export that a released or revoked lease has left in the running guest.
    async fn clean_up_export(&mut self) {
        if !self.disk_lease.is_export_cleaned_up
            && let Some(machine) = &mut self.machine
            && let Some(export) = machine.export()
        {
            let is_complete = false;
            // An error is only logged, because it must still be possible to stop the guest.
            match export.finish(is_complete).await {
                Ok(()) => self.disk_lease.is_export_cleaned_up = true,
                Err(error) => {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot clean up after an export")
                }
            }
        }
    }

    /// Finishes an import that a crash interrupted. Discards it if the guest runs or the VM is being deleted.
    async fn recover_import(&self, assignment: &Assignment) -> Result<(), VmError> {
        let to_vm_error = |error: TransferError| {
            VmError::Spec(format!(
                "cannot finish the import of its disks: {}",
                chain(&error)
            ))
        };
        let staging = match Staging::find(&self.node, self.id.as_str()) {
            Ok(Some(staging)) => staging,
            Ok(None) => return Ok(()),
            // An unreadable import record must not make the VM undeletable.
            Err(_) if assignment.delete => return Ok(()),
            Err(error) => return Err(to_vm_error(error)),
        };
        if let Some(spec) = &assignment.spec
            && !assignment.delete
            && self.machine.is_none()
        {
            Box::pin(staging.recover(&self.node, spec))
                .await
                .map_err(to_vm_error)
        } else {
            staging.discard();
            Ok(())
        }
    }

    /// Revokes a background lease. The replication that held it retries later.
    pub(super) async fn revoke_background_lease(&mut self) {
        if let Some(holder) = self.disk_lease.holder.take_if(|holder| holder.is_background) {
            holder.revoke().await;
            // The error can be ignored here: the next step repeats the call and reports it.
            let _ = self.reconcile_disk_lease(&holder.assignment).await;
        }
    }

    /// Handles a transfer's request. If the transfer is no longer waiting for the reply, the grant is
    /// dropped, and the next step ends the lease.
    pub(super) async fn handle_lease(&mut self, command: LeaseCommand) {
        // `Start` and `Complete` need a lease, its guest if it has one, and a transfer that still waits for the
        // reply. Otherwise the reply channel is dropped, which cancels the transfer.
        let guest_export = self.machine.as_mut().and_then(|machine| machine.export());
        let holder = self.disk_lease.holder.as_ref();
        match command {
            LeaseCommand::Acquire {
                request,
                importing,
                done,
            } => {
                drop(done.send(self.grant_disk_lease(&request, importing).await));
            }
            LeaseCommand::Start { checkpoint, done } => {
                let (Some(export), Some(holder)) = (guest_export, holder) else {
                    return;
                };
                if done.is_closed() {
                    return;
                }
                let readers = export.start(&holder.disks, checkpoint.as_ref()).await;
                drop(done.send(readers.map_err(Into::into)));
            }
            LeaseCommand::Complete { done } => {
                let has_lost_guest = holder.is_some_and(|holder| holder.running) && guest_export.is_none();
                if holder.is_none() || has_lost_guest || done.is_closed() {
                    return;
                }
                drop(done.send(self.complete_export().await));
            }
        }
    }

    /// Ends an export whose disks have been read to their end. Fails if what was read is not valid.
    async fn complete_export(&mut self) -> Result<(), TransferError> {
        // QEMU reads zeroes from a file that is truncated during the export, and reports no error.
        let assignment = self.desired.borrow().clone();
        self.inspect_disks(&assignment, &*self.hypervisor(&assignment)?);
        for disk in self.disk_lease.holder.iter().flat_map(|holder| &holder.disks) {
            self.presence
                .check_undamaged(disk.volume.as_ref().map(DiskId::as_str))?;
        }
        if let Some(export) = self.machine.as_mut().and_then(|machine| machine.export()) {
            let is_complete = true;
            export.finish(is_complete).await?;
        }
        Ok(())
    }

    /// Checks the request, revokes a lease that must yield to it, and grants the new lease.
    async fn grant_disk_lease(
        &mut self,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<LeaseGrant, TransferError> {
        let assignment = self.desired.borrow().clone();
        if !importing {
            self.inspect_disks(&assignment, &*self.hypervisor(&assignment)?);
        }
        // Check for missing disk files only if the VM is stopped. A running guest still has its files open,
        // and an export may be the only way to save their data.
        if !importing && self.machine.is_none() {
            let is_behind = self.has_unread_assignment() || assignment.generation < request.generation;
            if is_behind || self.presence.is_disk_creation_unconfirmed() {
                return Err(TransferError::Busy(CHANGE_NOT_APPLIED));
            }
            self.presence.check()?;
        }
        self.check_lease_allowed(&assignment, request, importing)?;

        if !request.background {
            self.revoke_background_lease().await;
        }
        // An import displaces an export. The control plane lets only cluster backups and replication overlap
        // with an import, and both can start again later.
        let is_export = |holder: &mut LeaseHolder| !holder.importing;
        if importing && let Some(holder) = self.disk_lease.holder.take_if(is_export) {
            holder.revoke().await;
        }
        self.reconcile_disk_lease(&assignment).await?;
        if self.disk_lease.is_active() {
            return Err(TransferError::Busy(
                "another backup, restore or transfer of the VM is in progress",
            ));
        }

        self.start_disk_lease(assignment, request, importing).await
    }

    /// Prepares the requested disks and records their new holder. No other lease may be active.
    pub(super) async fn start_disk_lease(
        &mut self,
        assignment: Assignment,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<LeaseGrant, TransferError> {
        let hypervisor = self.hypervisor(&assignment)?;
        let unsupported = || {
            TransferError::Refused(format!(
                "disks of VMs on {} cannot be transferred",
                hypervisor.name()
            ))
        };
        let root = hypervisor.root_disk(&self.id).ok_or_else(unsupported)?;
        root.create_dir()?;
        // No background merge of snapshot layers may change the files during the transfer.
        self.postpone_merges().await;
        let spec = assignment.spec.clone().unwrap_or_default();
        let items = requested_disks(request, &spec, importing);
        let mut disks = Vec::new();
        for item in &items {
            let disk = self.export_disk(item_volume(&spec, item)?, root.dir())?;
            if !importing {
                // A copy of a damaged disk would displace good backups and replicas.
                self.presence
                    .check_undamaged(disk.volume.as_ref().map(DiskId::as_str))?;
            }
            disks.push(disk);
        }
        if let Some(machine) = self.machine.as_mut() {
            self.disk_lease.is_export_cleaned_up = false;
            machine.export().ok_or_else(unsupported)?.prepare(&disks).await?;
        }

        // Nothing is sent on this channel. It closes when the transfer drops its grant.
        let (release_sender, release_receiver) = mpsc::channel(1);
        let cancelled = CancellationToken::new();
        let running = self.machine.is_some();
        let scratch_dirs = disks.iter().map(|disk| disk.scratch_dir.clone()).collect();
        self.disk_lease.holder = Some(LeaseHolder {
            assignment,
            disks,
            running,
            importing,
            is_background: request.background,
            cancel: cancelled.clone(),
            release_signal: release_sender,
        });
        Ok(LeaseGrant {
            spec,
            disks: items,
            root,
            scratch_dirs,
            running,
            cancelled,
            _release_signal: release_receiver,
        })
    }

    /// Describes `volume`, or the root disk if that is `None`, for an export of the running guest.
    fn export_disk(&self, volume: Option<&Volume>, vm_dir: &Path) -> Result<ExportDisk, TransferError> {
        let Some(volume) = volume else {
            return Ok(ExportDisk {
                volume: None,
                scratch_dir: vm_dir.to_owned(),
            });
        };
        // An RBD image has no file system to hold the scratch file. A volume whose directory has vanished, is nearly
        // full or refuses writes must still be exportable, because that may be the last chance to save its data.
        let file = self
            .node
            .volumes
            .disk(volume)
            .ok()
            .filter(|disk| disk.rbd.is_none());
        let volume_dir = file.as_ref().and_then(|disk| disk.path.parent());
        let has_room = |dir: &Path| {
            let free_bytes = space::free_bytes(dir);
            free_bytes >= Some(2 * space::RESERVE_BYTES) || free_bytes >= space::free_bytes(vm_dir)
        };
        let writable_dir = volume_dir.filter(|dir| has_room(dir) && tempfile::tempfile_in(dir).is_ok());
        Ok(ExportDisk {
            volume: Some(DiskId::try_from(volume.volume_id.clone())?),
            scratch_dir: writable_dir.unwrap_or(vm_dir).to_owned(),
        })
    }

    /// Returns whether a newer assignment waits for the task's main loop. A closed channel counts as well.
    fn has_unread_assignment(&self) -> bool {
        self.desired.has_changed().unwrap_or(true)
    }

    /// Checks that the request matches the applied assignment and that the VM is steadily running or stopped.
    fn check_lease_allowed(
        &self,
        assignment: &Assignment,
        request: &TransferRequest,
        importing: bool,
    ) -> Result<(), TransferError> {
        let should_run = assignment.power() == Power::On && !self.is_left_off(assignment);
        let is_behind = self.has_unread_assignment()
            || !self.is_adopted
            || assignment.epoch < request.epoch
            || assignment.generation < request.generation;
        if assignment.delete || assignment.epoch > request.epoch {
            return Err(TransferError::Cancelled);
        }

        // A transfer retries after `Busy`, so that error is for conditions that pass by themselves.
        if is_behind {
            return Err(TransferError::Busy(CHANGE_NOT_APPLIED));
        }
        if let Some(reason) = self.conflicting_work(assignment, request) {
            return Err(TransferError::Busy(reason));
        }
        if should_run && importing {
            return Err(TransferError::Refused("the VM is not stopped".to_owned()));
        }
        if should_run && (self.machine.is_none() || self.is_outdated(assignment)) {
            return Err(TransferError::Busy("the VM is starting"));
        }
        if !should_run && self.machine.is_some() {
            return Err(TransferError::Busy("the VM is stopping"));
        }
        Ok(())
    }

    /// Describes the work in progress that the request must wait for, if there is any.
    fn conflicting_work(&self, assignment: &Assignment, request: &TransferRequest) -> Option<&'static str> {
        if assignment.migrate_in.is_some() || assignment.migrate_out.is_some() {
            Some("the VM is being migrated")
        } else if has_disk_move(assignment) {
            Some("a disk of the VM is being moved")
        } else if request.background && self.snapshots.is_merging() {
            Some("a deleted snapshot is being merged")
        } else if self.snapshots.replaces_disks(assignment) {
            Some("the VM is being rolled back or cloned")
        } else if self.shutdown_hold.is_some() {
            Some("the node is shutting down")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_that_touch_the_disks_cancel_a_transfer() {
        let volume = |id: &str| Volume {
            volume_id: id.to_owned(),
            ..Volume::default()
        };
        let before = Assignment {
            power_generation: 1,
            spec: Some(VmSpec {
                volumes: vec![volume("a")],
                ..VmSpec::default()
            }),
            ..Assignment::default()
        };
        // Returns whether `change` cancels a transfer from a running guest.
        let cancels = |change: &dyn Fn(&mut Assignment, &mut VmSpec)| {
            let mut after = before.clone();
            let mut spec = before.spec.clone().unwrap();
            after.generation += 1;
            change(&mut after, &mut spec);
            after.spec = Some(spec);
            let running = true;
            needs_disks(&before, &after, running)
        };
        // A pause and an additional volume leave the transferred disks alone.
        assert!(!cancels(&|assignment, _| assignment.paused = true));
        assert!(!cancels(&|_, spec| spec.volumes.push(volume("b"))));
        assert!(cancels(&|_, spec| spec.volumes.clear()));
        assert!(cancels(&|_, spec| spec.volumes[0].size_bytes += 1));
        assert!(cancels(&|_, spec| spec.disk_bytes += 1));
        assert!(cancels(&|assignment, _| assignment.power_generation = 2));
        assert!(cancels(&|assignment, _| assignment.delete = true));
        assert!(cancels(&|assignment, _| assignment.epoch += 1));
        assert!(cancels(&|_, spec| spec.volumes[0].epoch += 1));
        assert!(cancels(&|_, spec| spec.volumes[0] = volume("b")));
        assert!(cancels(&|assignment, _| assignment.power += 1));
        assert!(cancels(
            &|assignment, _| assignment.migrate_out = Some(Default::default())
        ));
        // A disk plan cancels the transfer only if it moves a disk.
        assert!(!cancels(
            &|assignment, _| assignment.disks = Some(Default::default())
        ));
        assert!(cancels(&|assignment, _| {
            assignment.disks.get_or_insert_default().moving = Some(Default::default());
        }));
    }

    #[test]
    fn only_a_start_or_a_rollback_needs_the_disks_of_a_stopped_guest() {
        let running = false;
        let request = |power: Power, power_generation| Assignment {
            power: power.into(),
            power_generation,
            ..Assignment::default()
        };
        // A stopped guest whose assignment says `On` has shut itself down.
        for before in [Power::Off, Power::OffForced, Power::On] {
            for after in [Power::Off, Power::OffForced, Power::On] {
                let cancels = needs_disks(&request(before, 1), &request(after, 2), running);
                assert_eq!(cancels, after == Power::On, "{before:?}, {after:?}");
            }
        }
        let rollback = Assignment {
            boot_generation: 2,
            ..request(Power::Off, 1)
        };
        assert!(needs_disks(&request(Power::Off, 1), &rollback, running));
    }

    #[test]
    fn only_an_export_without_items_selects_all_disks_that_are_not_excluded() {
        let volume = |id: &str| Volume {
            volume_id: id.to_owned(),
            ..Volume::default()
        };
        let spec = VmSpec {
            volumes: vec![volume("a"), volume("b")],
            ..VmSpec::default()
        };
        let kinds = |request: &TransferRequest, importing: bool| -> Vec<Kind> {
            let items = requested_disks(request, &spec, importing);
            items.into_iter().filter_map(|item| item.kind).collect()
        };
        let for_export = false;
        let for_import = true;
        let mut request = TransferRequest {
            excluded_volume_ids: vec!["a".to_owned()],
            ..TransferRequest::default()
        };
        assert_eq!(
            kinds(&request, for_export),
            [Kind::Root(true), Kind::VolumeId("b".to_owned())]
        );
        assert!(kinds(&request, for_import).is_empty());

        request.items.push(TransferItem {
            kind: Some(Kind::Root(true)),
            ..TransferItem::default()
        });
        for importing in [false, true] {
            assert_eq!(kinds(&request, importing), [Kind::Root(true)]);
        }
    }
}
