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
//! Neither node decides where the guest runs. HANDED OVER and ARRIVED are journaled before they are reported, and a guest in
//! either state is paused, with its disks closed for writing, until the control plane decides. An older assignment may still
//! be in flight, so a migration counts as aborted only when `spent_epoch` says so.
//!
//! A stopped VM goes through the same states, but only its files are sent.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MigrateIn, MigrateOut, Observed, Passage, Power, VmState};
use plasmavmc_hypervisor::space::Reserve;
use plasmavmc_hypervisor::{
    DiskSpec, Hypervisor, ImageFormat, Machine, MachineId, MachineSpec, RunState, VolumeDisk,
};
use tokio::sync::watch;

use super::transfer::{self, Handshake, LocalDisks, Source};
use super::{Next, VmTask, machine_spec, power_generation};
use crate::command::StopOutcome;
use crate::command::interruption;
use crate::copy::files::Manifest;
use crate::copy::listener::Listener;
use crate::error::{MigrationError, VmError};
use crate::journal::{Incoming, Progress, Running};
use crate::net::{Attachment, Port};
use crate::node::Node;
use crate::storage::copies;
use crate::transfer::volumes_of;
use crate::{disks, fencing};

/// Waits until a new assignment no longer satisfies `predicate`, and leaves that assignment marked as unread.
async fn otherwise(desired: &mut watch::Receiver<Assignment>, same: impl Fn(&Assignment) -> bool) {
    while desired.changed().await.is_ok() {
        if !same(&desired.borrow_and_update()) {
            desired.mark_changed();
            return;
        }
    }
}

/// Waits until a new assignment cancels a migration or disk move. Security group changes are applied in the
/// meantime.
pub(super) async fn taken_back(
    desired: &mut watch::Receiver<Assignment>,
    is_wanted: impl Fn(&Assignment) -> bool,
    node: &Node,
    port: &MachineId,
) {
    while desired.changed().await.is_ok() {
        let wanted = desired.borrow_and_update().clone();
        if !is_wanted(&wanted) {
            desired.mark_changed();
            return;
        }
        let Some(spec) = &wanted.spec else { continue };
        if let Err(error) = node.network.regroup(port, &spec.security_groups).await {
            tracing::warn!(%port, error = %chain(&error), "cannot update the guest's security groups; retrying");
        }
    }
}

/// Returns whether the assignment requests the outgoing migration with this epoch.
fn goes(wanted: &Assignment, epoch: u64) -> bool {
    let out = wanted.migrate_out.as_ref();
    !wanted.delete
        && out.is_some_and(|out| out.epoch == epoch && (out.offline || wanted.power() == Power::On))
}

/// Returns whether the assignment requests the incoming migration with this epoch.
fn comes(wanted: &Assignment, epoch: u64) -> bool {
    wanted.migrate_in.is_some() && !wanted.delete && wanted.epoch == epoch
}

impl VmTask {
    pub(super) fn port(&self) -> MachineId {
        self.progress.port(&self.id)
    }

    /// Returns the migration progress to report.
    pub(super) fn passage(&self, wanted: &Assignment) -> Option<Passage> {
        if let Some((epoch, sent)) = self.progress.handed_over {
            return Some(Passage {
                epoch,
                handed_over: true,
                copied_volumes: self.progress.copied_volumes.unwrap_or(0),
                stood_ms: sent.stood_ms,
                sent_bytes: sent.sent_bytes,
                ..Passage::default()
            });
        }
        if let Some((epoch, why)) = &self.failed_migration
            && (goes(wanted, *epoch) || comes(wanted, *epoch))
        {
            return Some(Passage {
                epoch: *epoch,
                arriving: wanted.migrate_in.is_some(),
                trouble: why.clone(),
                ..Passage::default()
            });
        }
        let incoming = self
            .progress
            .incoming
            .filter(|incoming| incoming.epoch == wanted.epoch)?;
        Some(Passage {
            epoch: incoming.epoch,
            arriving: wanted.migrate_in.is_some(),
            stood_ms: incoming.stood_ms.unwrap_or(0),
            ..Passage::default()
        })
    }

    /// Handles incoming and handed-over guests. Returns `None` if the VM runs on this node.
    pub(super) async fn advance_migration(
        &mut self,
        wanted: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Option<Next>, VmError> {
        if let Some((epoch, _)) = self.progress.handed_over {
            if wanted.epoch < epoch && wanted.spent_epoch < epoch {
                return self.handed_over(wanted).await.map(Some);
            }
            // `paused_by_agent` stays set, so the next step resumes the guest.
            tracing::info!(vm = %self.id, epoch, "migration aborted; the guest stays on this node");
            self.save_progress(Progress {
                handed_over: None,
                ..self.progress.clone()
            })?;
        }
        if let Some(from) = &wanted.migrate_in {
            return self.await_guest(wanted, from, hypervisor).await.map(Some);
        }
        let arrived = |incoming: &Incoming| {
            incoming.epoch == wanted.epoch && incoming.at_ms.is_some() && incoming.stood_ms.is_none()
        };
        if let Some(incoming) = self.progress.incoming.filter(arrived)
            && self.machine.is_some()
        {
            self.go_on_here(wanted, incoming).await?;
        }
        // Skip this for a guest that is to be stopped, so that an unresponsive monitor cannot block the stop.
        if let Some(machine) = &mut self.machine
            && machine.info().epoch == wanted.epoch
            && wanted.power() == Power::On
            && self.hold.is_none()
        {
            machine.activate_disks().await?;
        }
        Ok(None)
    }

    /// Reports a guest that has been handed over, while the control plane's decision is pending.
    async fn handed_over(&mut self, wanted: &Assignment) -> Result<Next, VmError> {
        if self.hold.is_some() {
            // The node is shutting down, so the paused copy is killed.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
                self.stop_outcome = StopOutcome::Forced;
            }
            self.notify_stopped();
        }
        let offline = wanted.migrate_out.as_ref().is_some_and(|out| out.offline);
        let state = if offline {
            VmState::Stopped
        } else {
            VmState::Running
        };
        self.report(wanted, state, String::new());
        Ok(self.idle())
    }

    /// Returns the outgoing migration to start now, if any. A migration that has failed is not retried in the
    /// same epoch.
    pub(super) fn pending_migration(&self, wanted: &Assignment) -> Option<MigrateOut> {
        let out = wanted.migrate_out.as_ref()?;
        let broken = self
            .failed_migration
            .as_ref()
            .is_some_and(|(epoch, _)| *epoch == out.epoch);
        (!out.address.is_empty() && !broken).then(|| out.clone())
    }

    /// Migrates the guest to another node. On any failure or interruption it stays here.
    pub(super) async fn migrate_out(
        &mut self,
        wanted: &Assignment,
        out: MigrateOut,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        let guest_off = self.guest_off == Some((wanted.epoch, power_generation(wanted)));
        if out.offline && (self.machine.is_some() || (wanted.power() == Power::On && !guest_off)) {
            self.failed_migration = Some((out.epoch, MigrationError::NotStopped.to_string()));
            return Ok(Next::Again);
        }
        // A migration does not change the generation, so a merge may still be writing to the layers.
        self.stop_reclaiming(std::time::Duration::ZERO).await?;
        let state = if out.offline {
            VmState::Stopped
        } else {
            VmState::Running
        };
        let underway = self.observed(wanted, state, false, String::new());
        let (disks, volumes) = match Box::pin(self.local_disks(wanted, &out, hypervisor)).await {
            Ok(found) => found,
            Err(error) => {
                self.failed_migration = Some((out.epoch, chain(&error)));
                return Ok(Next::Again);
            }
        };
        let mut machine = self.machine.take();
        tracing::info!(vm = %self.id, epoch = out.epoch, to = out.node, "outgoing migration started");
        let node = self.node.clone();
        let id = self.id.clone();
        let resets = self.progress.resets;
        let port = self.port();
        let greeting = Handshake {
            vm_id: id.to_string(),
            epoch: out.epoch,
            portrait: None,
            files: None,
            volumes,
            running: self.progress.running.clone(),
            guest_off,
            resets,
            gateway_mac: node.network.gateway_mac(&port),
            usage_history: node.history.export(&id),
        };
        let tell = |sent_bytes, left_bytes| {
            let mut seen = underway.clone();
            seen.passage = Some(Passage {
                epoch: out.epoch,
                sent_bytes,
                left_bytes,
                ..Passage::default()
            });
            node.observations.put(&id, seen);
        };
        let tasks = node.tasks.clone();
        let mut command = None;
        let sent = tokio::select! {
            sent = transfer::send(&node, machine.as_deref_mut(), &disks, &out, greeting, tell) => sent,
            () = taken_back(&mut self.desired, |wanted| goes(wanted, out.epoch), &node, &port) => Err(MigrationError::Cancelled),
            Some(received) = interruption(&mut self.commands) => {
                command = Some(received);
                Err(MigrationError::Cancelled)
            }
            () = tasks.stopping() => Err(MigrationError::Cancelled),
        };
        let sent = match sent {
            Ok(stats) => {
                self.node.fail_points.reach("agent.migrate.sent").await;
                // Journal the handover before reporting it.
                let handed = Progress {
                    handed_over: Some((out.epoch, stats)),
                    copied_volumes: u32::try_from(disks.volumes.len()).ok(),
                    paused_by_agent: true,
                    ..self.progress.clone()
                };
                self.save_progress(handed).map_err(|error| chain(&error))
            }
            Err(error) => Err(chain(&error)),
        };
        match sent {
            Ok(()) => self.node.fail_points.reach("agent.migrate.handed").await,
            Err(why) => {
                tracing::warn!(vm = %self.id, epoch = out.epoch, why, "outgoing migration failed; the guest stays on this node");
                self.failed_migration = Some((out.epoch, why));
                if let Some(machine) = &mut machine
                    && let Err(error) = machine.stay().await
                {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot clean up after a failed migration");
                }
            }
        }
        self.machine = machine;
        if let Some(command) = command {
            self.handle_command(command).await;
        }
        Ok(Next::Again)
    }

    /// Returns the disks to send, and the file manifest of each volume among them.
    async fn local_disks(
        &mut self,
        wanted: &Assignment,
        out: &MigrateOut,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(LocalDisks, Vec<(plasmavmc_hypervisor::DiskId, Manifest)>), VmError> {
        let spec = wanted.spec.clone().unwrap_or_default();
        let mut disks = LocalDisks {
            root: hypervisor.root_disk(&self.id),
            has_root_disk: spec.boot_volume.is_none(),
            volumes: Vec::new(),
        };
        let mut files = Vec::new();
        for copy in &out.volumes {
            let volume = volumes_of(&spec)
                .find(|volume| volume.volume_id == copy.volume_id)
                .ok_or(MigrationError::Cancelled)?;
            let is_open = self.prepare_to_copy(volume).await?;
            let disk = self.node.volumes.disk(volume)?;
            files.push((
                disk.id.clone(),
                Manifest::of_volume(&copies::layered(&disk), is_open)?,
            ));
            disks.volumes.push(copies::layered(&disk));
        }
        Ok((disks, files))
    }

    /// Receives the guest, then waits for the control plane to commit the migration.
    async fn await_guest(
        &mut self,
        wanted: &Assignment,
        from: &MigrateIn,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        let epoch = wanted.epoch;
        let incoming = self.progress.incoming;
        if incoming.is_some_and(|incoming| incoming.epoch == epoch && incoming.at_ms.is_some()) {
            let state = match self.machine.as_mut() {
                Some(machine) => machine.status().await?,
                None => RunState::Gone,
            };
            // A guest that shut down during the transfer has arrived too.
            if from.offline || matches!(state, RunState::Paused(_) | RunState::PoweredOff) {
                self.report_arrival(wanted);
                if from.offline {
                    self.notify_stopped();
                }
                return Ok(self.idle());
            }
            self.failed_migration = Some((epoch, MigrationError::Lost.to_string()));
            // Keep the disk: if the VM was already assigned to this node, there is no other copy.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
            }
            self.node.network.detach(&self.port()).await?;
            self.report_arrival(wanted);
            self.notify_stopped();
            return Ok(self.idle());
        }
        // Remove leftovers of an earlier epoch or an interrupted attempt.
        self.clear(hypervisor).await?;
        if self
            .failed_migration
            .as_ref()
            .is_some_and(|(broken, _)| *broken == epoch)
            || self.hold.is_some()
        {
            self.report_arrival(wanted);
            self.notify_stopped();
            return Ok(self.idle());
        }
        self.save_progress(Progress {
            incoming: Some(Incoming {
                epoch,
                at_ms: None,
                stood_ms: None,
            }),
            ..Progress::default()
        })?;
        let waiting = Listener::open(&self.node, &from.node, self.id.as_str()).await;
        let address = waiting.as_ref().ok().map(Listener::address);
        let listening = self.arrival(wanted, address.unwrap_or_default());
        let ports = self.ports(wanted)?;
        let node = self.node.clone();
        let mut command = None;
        let coming = async {
            let overlay = match wanted.spec.as_ref().filter(|spec| spec.boot_volume.is_none()) {
                Some(spec) => Some(disks::root_disk(&node, spec).await?.0),
                None => None,
            };
            let media = match &wanted.spec {
                Some(spec) => crate::hardware::fetch_media(&node, spec).await?,
                None => Vec::new(),
            };
            // Announce the address only once the image is cached: the source's timeout is short.
            node.observations.put(&self.id, listening);
            let taking = Taking {
                overlay,
                media,
                node: &node,
                id: &self.id,
                wanted,
                hypervisor,
            };
            taking.take_in(waiting?, from, ports).await
        };
        let reserve = Reserve::new(
            hypervisor
                .root_disk(&self.id)
                .as_ref()
                .map_or(&node.data_dir, |root| &root.active),
        );
        let taken = tokio::select! {
            taken = coming => taken,
            error = reserve.reached() => Err(error.into()),
            () = otherwise(&mut self.desired, |wanted| comes(wanted, epoch)) => Err(MigrationError::Cancelled.into()),
            Some(received) = interruption(&mut self.commands) => {
                command = Some(received);
                Err(MigrationError::Cancelled.into())
            }
            () = node.tasks.stopping() => Err(MigrationError::Cancelled.into()),
        };
        match taken {
            Ok(taken) => self.arrived(wanted, taken).await?,
            Err(why) => {
                let why = chain(&why);
                tracing::warn!(vm = %self.id, epoch, why, "incoming migration failed");
                self.failed_migration = Some((epoch, why));
                self.clear(hypervisor).await?;
            }
        }
        if let Some(command) = command {
            self.handle_command(command).await;
        }
        Ok(Next::Again)
    }

    /// Journals the arrival, and only then acknowledges it to the source.
    async fn arrived(&mut self, wanted: &Assignment, taken: Taken) -> Result<(), VmError> {
        let Taken {
            machine,
            mut source,
            greeting,
        } = taken;
        let epoch = wanted.epoch;
        let live = machine.is_some();
        if let Some(machine) = &machine {
            self.open_console(&**machine).await;
        } else if greeting.guest_off {
            self.leave_off(wanted)?;
        }
        self.machine = machine;
        let running = wanted.spec.as_ref().filter(|_| live).map(|spec| Running {
            movable: spec.movable,
            ..greeting.running.unwrap_or_else(|| Running::inherited(spec))
        });
        self.node.fail_points.reach("agent.migrate.loaded").await;
        self.save_progress(Progress {
            resets: greeting.resets,
            running,
            paused_by_agent: live,
            incoming: Some(Incoming {
                epoch,
                at_ms: Some(fencing::boot_ms()),
                // A stopped VM has no guest to resume.
                stood_ms: (!live).then_some(0),
            }),
            ..Progress::default()
        })?;
        self.node.fail_points.reach("agent.migrate.arrived").await;
        // If the acknowledgement is lost, the source keeps the guest and this copy is deleted.
        if let Err(error) = source.answer(None).await {
            tracing::warn!(vm = %self.id, epoch, error = %chain(&error), "cannot confirm the arrival to the source node");
        }
        Ok(())
    }

    /// Claims the disks and resumes the guest after the control plane has committed the migration.
    async fn go_on_here(&mut self, wanted: &Assignment, incoming: Incoming) -> Result<(), VmError> {
        let Some(spec) = &wanted.spec else { return Ok(()) };
        if spec.movable {
            self.node.may_start_movable(&self.id)?;
        }
        // Hold the volume locks until the guest has opened the volumes.
        let mut claimed = Vec::new();
        for volume in spec.boot_volume.iter().chain(&spec.volumes) {
            claimed.push(self.node.volumes.claim(volume).await?);
        }
        self.node.fail_points.reach("agent.migrate.claimed").await;
        for port in self.ports(wanted)? {
            self.node.network.route(&port.guest).await?;
        }
        if let Some(machine) = self.machine.as_mut()
            && machine.status().await? != RunState::PoweredOff
        {
            if wanted.paused {
                machine.activate_disks().await?;
            } else {
                machine.resume().await?;
            }
        }
        let stood_ms = incoming
            .at_ms
            .map(|at_ms| fencing::boot_ms().saturating_sub(at_ms));
        self.take_over_rbd_volumes(wanted).await?;
        drop(claimed);
        self.node.fail_points.reach("agent.migrate.resumed").await;
        tracing::info!(vm = %self.id, epoch = incoming.epoch, stood_ms, "incoming migration completed");
        self.save_progress(Progress {
            paused_by_agent: wanted.paused,
            incoming: Some(Incoming { stood_ms, ..incoming }),
            ..self.progress.clone()
        })
    }

    /// Kills and deletes the local copy of a VM that runs elsewhere. Volumes are not touched.
    async fn clear(&mut self, hypervisor: &dyn Hypervisor) -> Result<(), VmError> {
        self.retire_directory(hypervisor, crate::trash::Disposal::Destroy)
            .await?;
        self.node.network.detach(&self.port()).await?;
        Ok(())
    }

    fn report_arrival(&self, wanted: &Assignment) {
        self.node
            .observations
            .put(&self.id, self.arrival(wanted, String::new()));
    }

    /// Builds the target's report of an incoming migration. `address` is empty unless this node is listening.
    fn arrival(&self, wanted: &Assignment, address: String) -> Observed {
        let mut seen = self.observed(wanted, VmState::Preparing, false, String::new());
        seen.passage = Some(Passage {
            arriving: true,
            epoch: wanted.epoch,
            address,
            ..seen.passage.unwrap_or_default()
        });
        seen
    }
}

/// The receiving side of a migration.
struct Taking<'a> {
    node: &'a Node,
    id: &'a MachineId,
    wanted: &'a Assignment,
    hypervisor: &'a dyn Hypervisor,
    /// The root disk to fill, if the guest does not boot from a shared volume.
    overlay: Option<DiskSpec>,
    media: Vec<Option<plasmavmc_hypervisor::Medium>>,
}

/// A received guest, still paused, and the source that awaits the acknowledgement.
struct Taken {
    /// `None` for a stopped VM.
    machine: Option<Box<dyn Machine>>,
    source: Source,
    greeting: Handshake,
}

impl Taking<'_> {
    async fn take_in(
        &self,
        mut waiting: Listener,
        from: &MigrateIn,
        ports: Vec<Port>,
    ) -> Result<Taken, VmError> {
        let (stream, greeting) = waiting.accept().await?;
        let mut source = Source(stream);
        let loading = Box::pin(self.load((waiting, from), &mut source, &greeting, ports));
        match copies::within_reserve(self.node, &from.volumes, loading).await {
            Ok(machine) => Ok(Taken {
                machine,
                source,
                greeting,
            }),
            Err(error) => {
                // The source reports the error to the user. If this fails, it sees the connection close.
                let _ = source.answer(Some(chain(&error))).await;
                Err(error)
            }
        }
    }

    fn is_awaited(&self, greeting: &Handshake) -> Result<(), VmError> {
        if greeting.vm_id != self.id.as_str() || greeting.epoch != self.wanted.epoch {
            return Err(VmError::Spec(format!(
                "unexpected migration of VM {} in epoch {}",
                greeting.vm_id, greeting.epoch
            )));
        }
        Ok(())
    }

    /// Receives the disk files and, in a live migration, the guest's state. Returns `None` for a stopped VM.
    async fn load(
        &self,
        (mut waiting, from): (Listener, &MigrateIn),
        source: &mut Source,
        greeting: &Handshake,
        mut ports: Vec<Port>,
    ) -> Result<Option<Box<dyn Machine>>, VmError> {
        self.is_awaited(greeting)?;
        self.node.history.import(self.id, &greeting.usage_history);
        if let Some(files) = &greeting.files {
            let root = self.hypervisor.root_disk(self.id);
            let root = root.ok_or_else(|| VmError::Spec("this hypervisor's disks cannot be moved".into()))?;
            source.receive_files(files, &root, self.overlay.as_ref()).await?;
        }
        if !greeting
            .volumes
            .iter()
            .map(|(id, _)| id.as_str())
            .eq(from.volumes.iter().map(|copy| copy.volume_id.as_str()))
        {
            return Err(VmError::Spec(
                "the nodes disagree about the volumes to copy; upgrade all nodes first".into(),
            ));
        }
        let mut claimed = Vec::new();
        for ((_, files), copy) in greeting.volumes.iter().zip(&from.volumes) {
            let target = copies::begin(self.node, copy).await?;
            source
                .receive_files(files, &copies::layered(&target.disk), None)
                .await?;
            claimed.push(target);
        }
        let Some(portrait) = &greeting.portrait else {
            return Ok(None);
        };
        if let Some(primary) = ports.first_mut() {
            primary.guest.gateway_mac = greeting.gateway_mac;
        }
        let (attachment, nics) = self.node.network.attach_all(&ports, false).await?;
        let mut spec = self.spec(attachment, greeting.running.as_ref())?;
        spec.hardware.nics = nics;
        let (mut machine, mut stream) = self.hypervisor.receive(&spec, portrait).await?;
        self.node.fail_points.reach("agent.migrate.waiting").await;
        let mirrored = greeting.mirrored(self.overlay.is_some());
        let inlets = match machine.mirrors().filter(|_| !mirrored.is_empty()) {
            Some(mirrors) => mirrors.inlets(&mirrored).await?,
            None => Vec::new(),
        };
        source.answer(None).await?;
        let mut relays = Vec::new();
        for inlet in inlets {
            let (connection, again) = waiting.accept().await?;
            self.is_awaited(&again)?;
            relays.push((connection, inlet));
        }
        drop(waiting);
        source.receive_guest(&mut stream, relays).await?;
        transfer::loaded(&mut *machine).await?;
        if let Some(mirrors) = machine.mirrors().filter(|_| !mirrored.is_empty()) {
            mirrors.close_inlets().await?;
        }
        Ok(Some(machine))
    }

    /// Builds the specification of the receiving machine. Its volumes are not claimed, because the source
    /// still holds them.
    fn spec(&self, attachment: Attachment, running: Option<&Running>) -> Result<MachineSpec, VmError> {
        let spec = self.wanted.spec.clone();
        let mut spec = spec.ok_or_else(|| VmError::Spec("the assignment has no specification".into()))?;
        if let Some(running) = running {
            // Use the settings that the guest is running with, so that pending changes stay pending. Its size
            // comes from the hypervisor's description of the machine.
            spec.settings_json.clone_from(&running.settings_json);
        }
        let spec = &spec;
        let volumes = &self.node.volumes;
        let boot = spec
            .boot_volume
            .as_ref()
            .map(|boot| volumes.disk(boot))
            .transpose()?;
        let of_volume = |boot: &VolumeDisk| DiskSpec {
            image: boot.path.clone(),
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        };
        let disk = self.overlay.clone().or_else(|| boot.as_ref().map(of_volume));
        let disk = disk.ok_or_else(|| VmError::Spec("the guest has no disk".into()))?;
        let others = spec.volumes.iter().map(|volume| volumes.disk(volume));
        let others = others.collect::<Result<_, _>>()?;
        Ok(MachineSpec {
            hardware: crate::hardware::of(spec, &self.media)?,
            ..machine_spec(
                (self.id, self.wanted, spec),
                (disk, boot, others),
                attachment,
                self.hypervisor.accelerator().kind,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_goes_on_only_in_its_epoch_and_while_the_vm_is_wanted() {
        let mut wanted = crate::vm_tests::wanted(Power::On);
        assert!(!goes(&wanted, 6));
        assert!(!comes(&wanted, 5));
        wanted.migrate_in = Some(MigrateIn::default());
        wanted.migrate_out.get_or_insert_default().epoch = 6;
        for epoch in 4..=7 {
            assert_eq!(goes(&wanted, epoch), epoch == 6);
            assert_eq!(comes(&wanted, epoch), epoch == 5);
        }

        wanted.power = Power::Off.into();
        assert!(!goes(&wanted, 6), "a stop ends a live migration");
        wanted.migrate_out.get_or_insert_default().offline = true;
        assert!(goes(&wanted, 6));

        wanted.delete = true;
        assert!(!goes(&wanted, 6));
        assert!(!comes(&wanted, 5));
    }
}
