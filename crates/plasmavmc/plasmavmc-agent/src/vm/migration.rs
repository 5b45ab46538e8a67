//! The migration states of a VM, on the source and on the target.
//!
//! ```text
//!   source:  RUNNING ──migrate_out──> sends, still running ──complete──> HANDED OVER ──deleted──> (runs on the target)
//!               ^                          │ any failure                      │ aborted
//!               └──────────────────────────┴──────────────────────────────────┘
//!   target:  migrate_in ──> listens ──> receives ──> ARRIVED ──assignment without migrate_in──> RUNNING
//!                                          └────────────┴── deleted ──> (stays on the source)
//! ```
//!
//! Neither node decides where the guest runs. The control plane does, through each node's *assignment*, its
//! desired state of the VM. HANDED OVER and ARRIVED are journaled before they are reported. A guest in either
//! state is paused, with its disks closed for writing, until the control plane decides.
//!
//! Each migration has its own *epoch*, the fencing token under which the VM will run on the target. An
//! assignment without the migration does not prove an abort, because it may be an old one that was still in
//! flight. The control plane therefore signals an abort by raising `spent_epoch` to the migration's epoch.
//!
//! A stopped VM goes through the same states, but only its files are sent (an *offline* migration).
//!
//! `Passage` is the agent protocol's report of a migration. Its `stood_ms` is how long the guest was paused.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MigrateIn, MigrateOut, Observed, Passage, Power, VmState};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::space::Reserve;
use plasmavmc_hypervisor::{DiskId, DiskSpec, Hypervisor, MachineId, Medium, RunState};
use tokio::sync::watch;

use super::migration_receiver::{MigrationReceiver, ReceivedGuest};
use super::migration_replica::ReplicaUse;
use super::transfer::{self, Handshake, LocalDisks};
use super::{Next, VmTask};
use crate::command::{Command, StopOutcome, next_interruption};
use crate::copy::bandwidth::Bandwidth;
use crate::copy::files::Manifest;
use crate::copy::listener::Listener;
use crate::error::{MigrationError, VmError};
use crate::journal::{Incoming, LiveConfig, Progress, TransferStats};
use crate::node::Node;
use crate::storage::copies;
use crate::transfer::volumes_of;
use crate::{disks, fencing};

/// Waits until a new assignment cancels an incoming migration. That assignment is marked as unread again, so
/// that the VM's main loop wakes up for it.
async fn wait_for_incoming_cancellation(desired: &mut watch::Receiver<Assignment>, epoch: u64) {
    while desired.changed().await.is_ok() {
        if !is_migrating_in(&desired.borrow_and_update(), epoch) {
            desired.mark_changed();
            return;
        }
    }
}

/// Waits until a new assignment cancels an outgoing migration or a disk move. The guest may run meanwhile, so
/// changes to its security groups are applied during the wait.
pub(super) async fn wait_for_cancellation(
    desired: &mut watch::Receiver<Assignment>,
    is_still_assigned: impl Fn(&Assignment) -> bool,
    node: &Node,
    port: &MachineId,
) {
    while desired.changed().await.is_ok() {
        let assignment = desired.borrow_and_update().clone();
        if !is_still_assigned(&assignment) {
            desired.mark_changed();
            return;
        }
        let Some(spec) = &assignment.spec else { continue };
        if let Err(error) = node
            .network
            .set_security_groups(port, &spec.security_groups)
            .await
        {
            tracing::warn!(%port, error = %chain(&error), "cannot update the guest's security groups; retrying");
        }
    }
}

/// Returns whether the assignment requests the outgoing migration with this epoch.
pub(super) fn is_migrating_out(assignment: &Assignment, epoch: u64) -> bool {
    let Some(out) = &assignment.migrate_out else {
        return false;
    };
    // A request to stop the guest ends a live migration.
    let is_power_compatible = out.offline || assignment.power() == Power::On;
    !assignment.delete && out.epoch == epoch && is_power_compatible
}

/// Returns whether the assignment requests the incoming migration with this epoch.
fn is_migrating_in(assignment: &Assignment, epoch: u64) -> bool {
    assignment.migrate_in.is_some() && !assignment.delete && assignment.epoch == epoch
}

fn has_arrived(incoming: &Incoming) -> bool {
    incoming.at_ms.is_some()
}

fn has_resumed(incoming: &Incoming) -> bool {
    incoming.paused_ms.is_some()
}

/// Returns the state in which the source reports a VM that it is sending or has handed over.
fn source_state(is_offline: bool) -> VmState {
    if is_offline {
        VmState::Stopped
    } else {
        VmState::Running
    }
}

/// Caches the images that an incoming VM needs. Returns its root disk, unless it boots from a volume, and the
/// medium in each CD-ROM drive.
async fn fetch_images(
    node: &Node,
    assignment: &Assignment,
) -> Result<(Option<DiskSpec>, Vec<Option<Medium>>), VmError> {
    let Some(spec) = &assignment.spec else {
        return Ok((None, Vec::new()));
    };
    let root_disk = if spec.boot_volume.is_none() {
        let (disk, _) = disks::root_disk(node, spec).await?;
        Some(disk)
    } else {
        None
    };
    let media = crate::hardware::fetch_media(node, spec).await?;
    Ok((root_disk, media))
}

impl VmTask {
    /// The name of the guest's network port.
    pub(super) fn port(&self) -> MachineId {
        self.progress.port(&self.id)
    }

    /// Returns the migration progress to report.
    pub(super) fn migration_progress(&self, assignment: &Assignment) -> Option<Passage> {
        if let Some((epoch, stats)) = self.progress.handed_over {
            return Some(Passage {
                epoch,
                handed_over: true,
                copied_volumes: self.progress.copied_volumes.unwrap_or(0),
                stood_ms: stats.paused_ms,
                sent_bytes: stats.sent_bytes,
                disk_bytes: stats.disk_bytes,
                ..Passage::default()
            });
        }
        if let Some((epoch, reason)) = &self.failed_migration
            && (is_migrating_out(assignment, *epoch) || is_migrating_in(assignment, *epoch))
        {
            return Some(Passage {
                epoch: *epoch,
                arriving: assignment.migrate_in.is_some(),
                trouble: reason.clone(),
                ..Passage::default()
            });
        }
        let incoming = self
            .progress
            .incoming
            .filter(|incoming| incoming.epoch == assignment.epoch)?;
        Some(Passage {
            epoch: incoming.epoch,
            arriving: assignment.migrate_in.is_some(),
            stood_ms: incoming.paused_ms.unwrap_or(0),
            ..Passage::default()
        })
    }

    /// Handles incoming and handed-over guests. Returns `Some` to end the current reconcile step, and `None`
    /// if the VM belongs to this node, so that the step goes on.
    pub(super) async fn advance_migration(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Option<Next>, VmError> {
        if let Some((epoch, _)) = self.progress.handed_over {
            let is_aborted = assignment.spent_epoch >= epoch;
            let is_reassigned_here = assignment.epoch >= epoch;
            if !is_aborted && !is_reassigned_here {
                return Ok(Some(self.wait_after_handover(assignment).await?));
            }
            // The journal still says that the agent has paused the guest, so a later step resumes it.
            tracing::info!(vm = %self.id, epoch, "migration aborted; the guest stays on this node");
            self.save_progress(Progress {
                handed_over: None,
                ..self.progress.clone()
            })?;
        }
        if let Some(migrate_in) = &assignment.migrate_in {
            let next = self.receive_migration(assignment, migrate_in, hypervisor).await?;
            return Ok(Some(next));
        }
        // The assignment has no `migrate_in`, so a guest that arrived in its epoch now belongs to this node.
        let awaits_resume = |incoming: &Incoming| {
            incoming.epoch == assignment.epoch && has_arrived(incoming) && !has_resumed(incoming)
        };
        if let Some(incoming) = self.progress.incoming.filter(awaits_resume)
            && self.machine.is_some()
        {
            self.resume_after_migration(assignment, incoming).await?;
        }
        // A migration leaves the disks closed for writing, so reopen them. Skip this for a guest that is to
        // be stopped, so that an unresponsive QEMU monitor cannot block the stop.
        if let Some(machine) = &mut self.machine
            && machine.info().epoch == assignment.epoch
            && assignment.power() == Power::On
            && self.shutdown_hold.is_none()
        {
            machine.activate_disks().await?;
        }
        Ok(None)
    }

    /// Reports a guest that has been handed over, while the control plane's decision is pending.
    async fn wait_after_handover(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        if self.shutdown_hold.is_some() {
            // The node is shutting down, so the paused copy is killed.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
                self.stop_outcome = StopOutcome::Forced;
            }
            self.notify_stopped();
        }
        let is_offline = assignment.migrate_out.as_ref().is_some_and(|out| out.offline);
        self.report(assignment, source_state(is_offline), String::new());
        Ok(self.idle())
    }

    /// Returns the outgoing migration to start now, if any. A migration that has failed is not retried in the
    /// same epoch.
    pub(super) fn pending_migration(&self, assignment: &Assignment) -> Option<MigrateOut> {
        let out = assignment.migrate_out.as_ref()?;
        // The address is empty until the target listens.
        if out.address.is_empty() || self.has_migration_failed(out.epoch) {
            return None;
        }
        Some(out.clone())
    }

    fn has_migration_failed(&self, epoch: u64) -> bool {
        matches!(self.failed_migration, Some((failed_epoch, _)) if failed_epoch == epoch)
    }

    /// Migrates the guest to another node. On any failure or interruption it stays here.
    pub(super) async fn migrate_out(
        &mut self,
        assignment: &Assignment,
        out: MigrateOut,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        // A guest that has shut itself down counts as stopped, although its assignment says `On`.
        let guest_off = self.is_left_off(assignment);
        let should_run = assignment.power() == Power::On && !guest_off;
        if out.offline && (self.machine.is_some() || should_run) {
            self.failed_migration = Some((out.epoch, MigrationError::NotStopped.to_string()));
            return Ok(Next::Again);
        }
        // A background merge of snapshot layers would write to the files that are to be sent. A change of the
        // generation cancels such a merge, but a migration leaves the generation as it is.
        self.cancel_merge().await?;
        let is_paused = false;
        let base_observation =
            self.build_observation(assignment, source_state(out.offline), is_paused, String::new());
        tracing::info!(vm = %self.id, epoch = out.epoch, to = out.node, "outgoing migration started");
        let node = self.node.clone();
        let id = self.id.clone();
        let port = self.port();
        let report_progress = |sent_bytes, left_bytes| {
            let mut observation = base_observation.clone();
            observation.passage = Some(Passage {
                epoch: out.epoch,
                sent_bytes,
                left_bytes,
                ..Passage::default()
            });
            node.observations.put(&id, observation);
        };

        let bandwidth = Bandwidth::new(out.max_bytes_per_second);
        let preparation =
            self.prepare_replica_use(assignment, &out, hypervisor, &bandwidth, &report_progress);
        let replica_use = match Box::pin(preparation).await {
            Ok(replica_use) => replica_use,
            Err(interruption) => {
                let reason = MigrationError::Cancelled.to_string();
                return Ok(self.keep_guest(&out, reason, interruption.command).await);
            }
        };
        let listing = self.local_disks(assignment, &out, hypervisor, &replica_use);
        let (disks, volume_manifests) = match Box::pin(listing).await {
            Ok(result) => result,
            Err(error) => return Ok(self.keep_guest(&out, chain(&error), None).await),
        };

        let mut machine = self.machine.take();
        let handshake = self.build_handshake(out.epoch, volume_manifests, guest_off);
        let replicated_bytes = bandwidth.disk_bytes();
        let report_progress =
            |sent_bytes, left_bytes| report_progress(replicated_bytes + sent_bytes, left_bytes);

        // Send the VM until the transfer completes or is interrupted.
        let tasks = node.tasks.clone();
        let is_still_assigned = |assignment: &Assignment| is_migrating_out(assignment, out.epoch);
        let mut interrupting_command = None;
        let send_result = tokio::select! {
            send_result = transfer::send(
                &node, machine.as_deref_mut(), &disks, &out, handshake, &bandwidth, report_progress,
            ) => send_result,
            () = wait_for_cancellation(&mut self.desired, is_still_assigned, &node, &port) => {
                Err(MigrationError::Cancelled)
            }
            Some(command) = next_interruption(&mut self.commands) => {
                interrupting_command = Some(command);
                Err(MigrationError::Cancelled)
            }
            () = tasks.stopping() => Err(MigrationError::Cancelled),
        };

        // Hand the guest over if it was sent completely. Otherwise, keep it here.
        let handover_result = match send_result {
            Ok(stats) => {
                self.node.fail_points.reach("agent.migrate.sent").await;
                let stats = TransferStats {
                    disk_bytes: bandwidth.disk_bytes(),
                    ..stats
                };
                self.journal_handover(out.epoch, stats, &disks)
                    .map_err(|error| chain(&error))
            }
            Err(error) => Err(chain(&error)),
        };
        self.machine = machine;
        let Err(reason) = handover_result else {
            self.node.fail_points.reach("agent.migrate.handed").await;
            return Ok(Next::Again);
        };
        if let Some(machine) = &mut self.machine
            && let Err(error) = machine.cancel_migration().await
        {
            tracing::warn!(vm = %self.id, error = %chain(&error), "cannot clean up after a failed migration");
        }
        Ok(self.keep_guest(&out, reason, interrupting_command).await)
    }

    /// Records that an outgoing migration has failed, and then handles the command that has interrupted it.
    async fn keep_guest(
        &mut self,
        out: &MigrateOut,
        reason: String,
        interrupting_command: Option<Command>,
    ) -> Next {
        tracing::warn!(vm = %self.id, epoch = out.epoch, why = reason, "outgoing migration failed; the guest stays on this node");
        self.failed_migration = Some((out.epoch, reason));
        Box::pin(self.delete_seed(out)).await;
        if let Some(command) = interrupting_command {
            self.handle_command(command).await;
        }
        Next::Again
    }

    /// Describes the VM to the target.
    fn build_handshake(&self, epoch: u64, volumes: Vec<(DiskId, Manifest)>, guest_off: bool) -> Handshake {
        Handshake {
            vm_id: self.id.to_string(),
            epoch,
            // `transfer::send` fills in these two fields.
            migration_spec: None,
            files: None,
            volumes,
            running: self.progress.running.clone(),
            guest_off,
            resets: self.progress.resets,
            gateway_mac: self.node.network.gateway_mac(&self.port()),
            usage_history: self.node.history.export(&self.id),
        }
    }

    fn journal_handover(
        &mut self,
        epoch: u64,
        stats: TransferStats,
        sent_disks: &LocalDisks,
    ) -> Result<(), VmError> {
        self.save_progress(Progress {
            handed_over: Some((epoch, stats)),
            copied_volumes: u32::try_from(sent_disks.volumes.len()).ok(),
            paused_by_agent: true,
            ..self.progress.clone()
        })
    }

    /// Returns the disks to send, and the file manifest of each volume among them.
    async fn local_disks(
        &mut self,
        assignment: &Assignment,
        out: &MigrateOut,
        hypervisor: &dyn Hypervisor,
        replica_use: &ReplicaUse,
    ) -> Result<(LocalDisks, Vec<(DiskId, Manifest)>), VmError> {
        let spec = assignment.spec.clone().unwrap_or_default();
        let mut disks = LocalDisks {
            root: hypervisor.root_disk(&self.id),
            has_root_disk: spec.boot_volume.is_none(),
            volumes: Vec::new(),
            root_checkpoint: replica_use.checkpoint_of(ROOT_FILE).map(str::to_owned),
        };
        let mut manifests = Vec::new();
        for copy in &out.volumes {
            let volume = volumes_of(&spec)
                .find(|volume| volume.volume_id == copy.volume_id)
                .ok_or(MigrationError::Cancelled)?;
            let is_open = self.prepare_to_copy(volume).await?;
            let disk = self.node.volumes.disk(volume)?;
            let files = copies::layered(&disk);
            let manifest = match replica_use.checkpoint_of(&volume.volume_id) {
                Some(checkpoint) => Manifest::for_replicated_disk(&files, checkpoint, is_open),
                None => Manifest::for_volume(&files, is_open)?,
            };
            manifests.push((disk.id, manifest));
            disks.volumes.push(files);
        }
        Ok((disks, manifests))
    }

    /// Reports a guest that has arrived, while the control plane's decision is pending.
    async fn wait_after_arrival(
        &mut self,
        assignment: &Assignment,
        migrate_in: &MigrateIn,
    ) -> Result<Next, VmError> {
        let state = match self.machine.as_mut() {
            Some(machine) => machine.status().await?,
            None => RunState::Gone,
        };
        // A guest that shut down during the transfer has arrived too.
        if migrate_in.offline || matches!(state, RunState::Paused(_) | RunState::PoweredOff) {
            self.report_incoming(assignment);
            if migrate_in.offline {
                self.notify_stopped();
            }
            return Ok(self.idle());
        }

        // The guest that arrived is lost, for example because its process has died.
        self.failed_migration = Some((assignment.epoch, MigrationError::Lost.to_string()));
        // Keep the disk: if the VM was already assigned to this node, there is no other copy.
        if let Some(mut machine) = self.machine.take() {
            machine.end().await?;
        }
        self.node.network.detach(&self.port()).await?;
        self.report_incoming(assignment);
        self.notify_stopped();
        Ok(self.idle())
    }

    /// Receives the guest, then waits for the control plane to commit the migration.
    async fn receive_migration(
        &mut self,
        assignment: &Assignment,
        migrate_in: &MigrateIn,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        let epoch = assignment.epoch;
        let incoming = self.progress.incoming;
        if incoming.is_some_and(|incoming| incoming.epoch == epoch && has_arrived(&incoming)) {
            return self.wait_after_arrival(assignment, migrate_in).await;
        }

        // Remove leftovers of an earlier epoch or an interrupted attempt.
        self.destroy_local_copy(hypervisor).await?;
        if self.has_migration_failed(epoch) || self.shutdown_hold.is_some() {
            self.report_incoming(assignment);
            self.notify_stopped();
            return Ok(self.idle());
        }
        self.save_progress(Progress {
            incoming: Some(Incoming {
                epoch,
                at_ms: None,
                paused_ms: None,
            }),
            ..Progress::default()
        })?;

        // Prepare to receive the VM. A failure to listen is raised inside `receive`, so that it counts as
        // a failed migration.
        let listener = Listener::open(&self.node, &migrate_in.node, self.id.as_str()).await;
        let address = listener.as_ref().ok().map(Listener::address);
        let listening_report = self.incoming_observation(assignment, address.unwrap_or_default());
        let ports = self.ports(assignment)?;
        let node = self.node.clone();
        let mut interrupting_command = None;
        let receive = async {
            let (root_disk, media) = fetch_images(&node, assignment).await?;
            // Announce the address only now that the images are cached. The source connects as soon as it
            // learns the address, and would time out during a download.
            node.observations.put(&self.id, listening_report);
            let receiver = MigrationReceiver {
                root_disk,
                media,
                node: &node,
                id: &self.id,
                assignment,
                hypervisor,
            };
            receiver.receive(listener?, migrate_in, ports).await
        };

        // Receive until the VM has arrived, the disk is nearly full, or the migration is interrupted.
        let root = hypervisor.root_disk(&self.id);
        let reserve = Reserve::new(root.as_ref().map_or(&node.data_dir, |root| &root.active));
        let arrival = tokio::select! {
            arrival = receive => arrival,
            error = reserve.wait_until_exhausted() => Err(error.into()),
            () = wait_for_incoming_cancellation(&mut self.desired, epoch) => {
                Err(MigrationError::Cancelled.into())
            }
            Some(command) = next_interruption(&mut self.commands) => {
                interrupting_command = Some(command);
                Err(MigrationError::Cancelled.into())
            }
            () = node.tasks.stopping() => Err(MigrationError::Cancelled.into()),
        };

        match arrival {
            Ok(arrival) => self.record_arrival(assignment, arrival).await?,
            Err(reason) => {
                let reason = chain(&reason);
                tracing::warn!(vm = %self.id, epoch, why = reason, "incoming migration failed");
                self.failed_migration = Some((epoch, reason));
                self.destroy_local_copy(hypervisor).await?;
            }
        }
        if let Some(command) = interrupting_command {
            self.handle_command(command).await;
        }
        Ok(Next::Again)
    }

    /// Journals the arrival, and only then acknowledges it to the source.
    async fn record_arrival(
        &mut self,
        assignment: &Assignment,
        arrival: ReceivedGuest,
    ) -> Result<(), VmError> {
        let ReceivedGuest {
            machine,
            mut source,
            handshake,
        } = arrival;
        let epoch = assignment.epoch;
        let is_live = machine.is_some();
        if let Some(machine) = &machine {
            self.open_console(&**machine).await;
        } else if handshake.guest_off {
            self.leave_off(assignment)?;
        }
        self.machine = machine;
        // A live guest keeps the configuration that it ran with on the source, if the source has sent it.
        let live_config = match &assignment.spec {
            Some(spec) if is_live => Some(LiveConfig {
                movable: spec.movable,
                ..handshake.running.unwrap_or_else(|| LiveConfig::inherited(spec))
            }),
            _ => None,
        };
        self.node.fail_points.reach("agent.migrate.loaded").await;
        self.save_progress(Progress {
            resets: handshake.resets,
            running: live_config,
            paused_by_agent: is_live,
            incoming: Some(Incoming {
                epoch,
                at_ms: Some(fencing::boot_ms()),
                // A stopped VM has no guest to resume, so it counts as resumed after a pause of 0 ms.
                paused_ms: if is_live { None } else { Some(0) },
            }),
            ..Progress::default()
        })?;
        self.node.fail_points.reach("agent.migrate.arrived").await;
        // If the acknowledgement is lost, the source keeps the guest and this copy is deleted.
        let no_error = None;
        if let Err(error) = source.respond(no_error).await {
            tracing::warn!(vm = %self.id, epoch, error = %chain(&error), "cannot confirm the arrival to the source node");
        }
        Ok(())
    }

    /// Claims the disks and resumes the guest after the control plane has committed the migration.
    async fn resume_after_migration(
        &mut self,
        assignment: &Assignment,
        incoming: Incoming,
    ) -> Result<(), VmError> {
        let Some(spec) = &assignment.spec else {
            return Ok(());
        };
        // A movable VM is one that HA may restart elsewhere, so it must not run on a node that is fenced.
        if spec.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        // Hold the volume locks until the guest has opened the volumes.
        let mut claims = Vec::new();
        for volume in spec.boot_volume.iter().chain(&spec.volumes) {
            claims.push(self.node.volumes.claim(volume).await?);
        }
        self.node.fail_points.reach("agent.migrate.claimed").await;
        for port in self.ports(assignment)? {
            self.node.network.route(&port.guest).await?;
        }
        if let Some(machine) = self.machine.as_mut()
            && machine.status().await? != RunState::PoweredOff
        {
            if assignment.paused {
                machine.activate_disks().await?;
            } else {
                machine.resume().await?;
            }
        }
        let paused_ms = incoming
            .at_ms
            .map(|at_ms| fencing::boot_ms().saturating_sub(at_ms));
        self.take_over_rbd_volumes(assignment).await?;
        drop(claims);
        self.node.fail_points.reach("agent.migrate.resumed").await;
        tracing::info!(vm = %self.id, epoch = incoming.epoch, stood_ms = paused_ms, "incoming migration completed");
        self.save_progress(Progress {
            paused_by_agent: assignment.paused,
            incoming: Some(Incoming {
                paused_ms,
                ..incoming
            }),
            ..self.progress.clone()
        })
    }

    /// Kills and deletes the local copy of a VM that runs elsewhere. Volumes are not touched.
    async fn destroy_local_copy(&mut self, hypervisor: &dyn Hypervisor) -> Result<(), VmError> {
        self.retire_directory(hypervisor, crate::trash::Disposal::Destroy)
            .await?;
        self.node.network.detach(&self.port()).await?;
        Ok(())
    }

    /// Reports the state of an incoming migration for which this node is not listening.
    fn report_incoming(&self, assignment: &Assignment) {
        self.node
            .observations
            .put(&self.id, self.incoming_observation(assignment, String::new()));
    }

    /// Builds the target's report of an incoming migration. `address` is empty unless this node is listening.
    fn incoming_observation(&self, assignment: &Assignment, address: String) -> Observed {
        let is_paused = false;
        let mut observation =
            self.build_observation(assignment, VmState::Preparing, is_paused, String::new());
        observation.passage = Some(Passage {
            arriving: true,
            epoch: assignment.epoch,
            address,
            ..observation.passage.unwrap_or_default()
        });
        observation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_continues_only_in_its_epoch_and_until_the_vm_is_deleted() {
        // An incoming migration has the assignment's own epoch, and an outgoing one has a later epoch.
        let mut assignment = crate::vm_tests::vm_assignment(Power::On);
        let in_epoch = assignment.epoch;
        let out_epoch = in_epoch + 1;
        assert!(!is_migrating_out(&assignment, out_epoch));
        assert!(!is_migrating_in(&assignment, in_epoch));
        assignment.migrate_in = Some(MigrateIn::default());
        assignment.migrate_out.get_or_insert_default().epoch = out_epoch;
        for epoch in (in_epoch - 1)..=(out_epoch + 1) {
            assert_eq!(is_migrating_out(&assignment, epoch), epoch == out_epoch);
            assert_eq!(is_migrating_in(&assignment, epoch), epoch == in_epoch);
        }

        assignment.power = Power::Off.into();
        assert!(
            !is_migrating_out(&assignment, out_epoch),
            "a stop ends a live migration"
        );
        assignment.migrate_out.get_or_insert_default().offline = true;
        assert!(is_migrating_out(&assignment, out_epoch));

        assignment.delete = true;
        assert!(!is_migrating_out(&assignment, out_epoch));
        assert!(!is_migrating_in(&assignment, in_epoch));
    }
}
