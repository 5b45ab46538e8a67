//! The task that owns one VM and reconciles it with its assignment.
//!
//! ```text
//!  assignment ON                                    assignment OFF
//!   PREPARING --image, network--> STARTING --> RUNNING --button--> STOPPING --deadline: kill---> STOPPED
//!       ^                             |           |                    |
//!       |          back-off           v           | process vanished   | guest shut down
//!       +-------------------------- FAILED <------+                    +------------------> STOPPED
//!
//!  assignment with `delete`: from any state, by force --> GONE, the task ends
//! ```
//!
//! Submodules implement the details: `power` pauses and resets, `hotplug` attaches volumes, `update` applies
//! other live changes, and `migration` and `transfer` migrate the VM.
//!
//! The task is level-triggered: each step compares the desired state with the actual state and takes the next
//! action. The agent may crash at any point; [`Hypervisor::adopt`] recovers the actual state.

mod cdrom;
#[cfg(test)]
mod disk_guard_tests;
mod disk_lease;
mod disk_move;
#[cfg(test)]
mod guard_tests;
mod guest;
mod hotplug;
mod migration;
mod nics;
mod power;
mod presence;
#[cfg(test)]
mod presence_tests;
mod rbd;
mod replication;
mod retire;
mod snapshots;
mod start_turn;
mod stopped_volumes;
mod transfer;
mod update;

use std::sync::Arc;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{
    Assignment, Meter, Observed, Power, Restart, StateCause, VmSpec, VmState, Volume,
};
use plasmavmc_hypervisor::{
    AdoptOutcome, DiskSpec, ExitReason, Hardware, Hypervisor, HypervisorError, Machine, MachineId,
    MachineInfo, MachineSpec, RunState, VolumeDisk, cpu_time_ms,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::command::{Command, StopOutcome};
use crate::console::{Console, HISTORY_BYTES};
use crate::error::VmError;
use crate::journal::{LiveConfig, Progress};
use crate::net::Attachment;
use crate::node::Node;
use crate::shutdown::POWER_BUTTON_INTERVAL;
use crate::start_order::power_generation;
use crate::vm_table::Mailbox;
use crate::volumes::ReadyVolume;
use crate::{disks, hardware};
use hotplug::Hotplug;
use power::{CpuAction, GuestStatus};
pub(crate) use presence::{check_state, expect_state_reset};
pub(crate) use snapshots::CloneRequest;

/// How often an idle VM is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Shutdown timeout if the assignment sets none.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_BACK_OFF: Duration = Duration::from_secs(60);

/// How often the usage counters of a running guest are reported.
const METER_INTERVAL: Duration = Duration::from_secs(15 * 60);

const PROCESS_FAILED_REASON: &str = "the hypervisor process or its node failed";

/// What to do after a step.
enum Next {
    /// Run the next step immediately.
    Again,
    /// Wait for an event, at most until this instant.
    Wait(Instant),
    /// Wait for the VM's turn to start.
    Queued,
    /// The VM has been removed.
    Gone,
}

/// A graceful shutdown in progress.
#[derive(Debug)]
struct GracefulShutdown {
    deadline: Instant,
    /// When to press the power button next.
    press_at: Instant,
}

/// The task that owns one VM and reconciles it with its assignment.
#[derive(Debug)]
pub(crate) struct VmTask {
    node: Arc<Node>,
    id: MachineId,
    desired: watch::Receiver<Assignment>,
    commands: mpsc::Receiver<Command>,
    console: Console,
    /// The epoch and power generation in which the guest stopped by itself, and must stay off.
    guest_off: Option<(u64, u64)>,
    /// Why the last guest crashed, if it did.
    crash_reason: Option<&'static str>,
    progress: Progress,
    hotplug: Hotplug,
    snapshots: snapshots::Snapshots,
    disk_lease: disk_lease::DiskLeaseState,
    /// Reports the progress of the most recently attempted disk move.
    disk_move: Option<crate::storage::Reporter>,
    /// Whether the VM's replication task has been started.
    is_replicating: bool,
    presence: presence::DiskPresence,
    /// The epoch and generation for which disks have been restored from the trash.
    trash_restored_for: (u64, u64),
    /// A pending change of CD-ROM media. While it is set, the assignment's generation is not acknowledged, so
    /// that operations wait for the change.
    cdrom_delay: Option<cdrom::MediaDelay>,
    live_changes: update::LiveChanges,
    guest_link: guest::GuestLink,
    machine: Option<Box<dyn Machine>>,
    /// Whether the hypervisor has been checked for a guest that an earlier task left running.
    is_adopted: bool,
    stopping: Option<GracefulShutdown>,
    /// Whether the agent has pressed the power button since the guest started, in which case a power-off is
    /// expected.
    power_button_pressed: bool,
    /// Set while the node is shutting down: the guest's grace period, and the requesters who wait for it to
    /// stop.
    shutdown_hold: Option<(Duration, Vec<oneshot::Sender<StopOutcome>>)>,
    /// The epoch and error of the last failed migration.
    failed_migration: Option<(u64, String)>,
    stop_outcome: StopOutcome,
    /// The last usage counters, and when they were read.
    meter: Option<(Meter, Instant)>,
    failures: u32,
    retry_at: Option<Instant>,
}

impl VmTask {
    pub(crate) fn new(node: Arc<Node>, mailbox: Mailbox) -> Self {
        let Mailbox {
            id,
            entry,
            desired,
            commands,
            console,
            shutting_down: going_down,
        } = mailbox;
        Self {
            node,
            id,
            desired,
            commands,
            console,
            guest_off: entry.guest_off,
            crash_reason: None,
            progress: entry.progress,
            hotplug: Hotplug::default(),
            snapshots: snapshots::Snapshots::default(),
            disk_lease: disk_lease::DiskLeaseState::default(),
            presence: presence::DiskPresence::default(),
            trash_restored_for: (0, 0),
            disk_move: None,
            is_replicating: false,
            cdrom_delay: None,
            live_changes: Default::default(),
            guest_link: guest::GuestLink::default(),
            machine: None,
            is_adopted: false,
            stopping: None,
            power_button_pressed: false,
            shutdown_hold: going_down.then(|| (Duration::ZERO, Vec::new())),
            failed_migration: None,
            stop_outcome: StopOutcome::WasOff,
            meter: None,
            failures: 0,
            retry_at: None,
        }
    }

    /// Runs until the VM is removed or the agent stops. If the agent stops, the guest keeps running.
    pub(crate) async fn run(mut self) {
        let tasks = self.node.tasks.clone();
        loop {
            let assignment = self.desired.borrow_and_update().clone();
            self.node.start_queue.update(&self.id, &assignment);
            let next = self.advance(&assignment).await;
            self.update_start_queue(&assignment, matches!(next, Ok(Next::Queued)));
            let wake_at = match next {
                Ok(Next::Queued) => Instant::now() + start_turn::POLL_INTERVAL,
                Ok(Next::Again) => continue,
                Ok(Next::Wait(until)) => self.snapshots.wake_at(until),
                Ok(Next::Gone) => {
                    self.remove_guest_records();
                    self.node.blocked_merges.retain(&self.id, &[]);
                    self.report(&assignment, VmState::Gone, String::new());
                    if self.node.vms.retire(&self.id, &mut self.desired) {
                        return;
                    }
                    self.is_adopted = false;
                    continue;
                }
                Err(error) => self.record_failure(&assignment, &error),
            };
            let wake_at = self.watch_guest(wake_at).await;
            tokio::select! {
                changed = self.desired.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.retry_at = None;
                    self.failures = 0;
                }
                Some(command) = self.commands.recv() => self.handle_command(command).await,
                () = self.disk_lease.wait_for_release() => {}
                () = machine_changed(&mut self.machine) => {}
                () = tokio::time::sleep_until(wake_at) => {}
                () = tasks.stopping() => return,
            }
        }
    }

    /// Compares the assignment with the actual state and takes one step.
    async fn advance(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        if let Some(at) = self.retry_at.filter(|at| *at > Instant::now()) {
            return Ok(Next::Wait(at));
        }
        let hypervisor = self.hypervisor(assignment)?;
        if !self.is_adopted {
            match self.adopt(assignment, &*hypervisor).await {
                Err(VmError::Hypervisor(error)) if assignment.delete && error.is_disk_full() => {}
                result => result?,
            }
        }
        if let Some(next) = Box::pin(self.resolve_disk_move(assignment, &*hypervisor)).await? {
            return Ok(next);
        }
        self.cancel_stale_merges(assignment).await?;
        self.reconcile_disk_lease(assignment).await?;
        match Box::pin(self.reconcile_replication(assignment, &*hypervisor)).await {
            // A damaged replica must not make the VM undeletable.
            Err(_) if assignment.delete => {}
            replication_result => replication_result?,
        }
        Box::pin(self.reconcile_trash(assignment, &*hypervisor)).await?;
        if assignment.delete {
            return self.remove(assignment, &*hypervisor).await;
        }
        if let Some(next) = self.advance_migration(assignment, &*hypervisor).await? {
            return Ok(next);
        }
        if assignment.power() == Power::OffForced && self.ceph_outage(assignment).is_some() {
            // Stop without querying the guest, because QEMU's monitor may be blocked on a disk.
            return self.stop(assignment).await;
        }
        self.reap_machine(assignment).await?;
        self.inspect_disks(assignment, &*hypervisor);
        if let Some((migration, missing)) = assignment.migrate_out.as_ref().zip(self.presence.missing()) {
            self.failed_migration = Some((migration.epoch, missing.clone()));
        }
        if let Some(next) = Box::pin(self.advance_snapshots(assignment)).await? {
            return Ok(next);
        }
        if self.machine.is_none() {
            self.cdrom_delay = None;
            // Acknowledge pending resets before starting, so that a guest that has just booted is not reset.
            self.save_progress(self.progress.without_guest(assignment))?;
            if assignment.power() != Power::On || self.shutdown_hold.is_some() {
                self.hotplug.clear(assignment);
            }
        }
        if let Some(next) = Box::pin(self.advance_move(assignment, &*hypervisor)).await {
            return Ok(next);
        }
        let should_run = assignment.power() == Power::On && self.shutdown_hold.is_none();
        if let Some(migration) = self
            .pending_migration(assignment)
            .filter(|migration| migration.offline)
        {
            return self.migrate_out(assignment, migration, &*hypervisor).await;
        }
        match (should_run, self.machine.is_some()) {
            (true, true) if self.is_outdated(assignment) => self.stop(assignment).await,
            (true, true) => {
                if let Some(migration) = self.pending_migration(assignment) {
                    return self.migrate_out(assignment, migration, &*hypervisor).await;
                }
                self.keep_running(assignment, hypervisor.capabilities().reset_in_place)
                    .await
            }
            (true, false) if self.guest_off == Some((assignment.epoch, power_generation(assignment))) => {
                self.hotplug.clear(assignment);
                let reason = match self.crash_reason {
                    Some(crash_reason) => format!("{crash_reason}; the restart policy is `never`"),
                    None => "the guest shut down".to_owned(),
                };
                let cause = self
                    .crash_reason
                    .map_or(StateCause::Other, |_| StateCause::Crashed);
                Ok(self.stay_stopped(assignment, cause, reason).await)
            }
            (true, false) => self.start(assignment, &*hypervisor).await,
            (false, true) => self.stop(assignment).await,
            (false, false) => {
                self.node.network.detach(&self.port()).await?;
                let reason = if self.shutdown_hold.is_some() {
                    "this node is shutting down"
                } else {
                    ""
                };
                let next = self
                    .stay_stopped(assignment, StateCause::Other, reason.to_owned())
                    .await;
                self.notify_stopped();
                Ok(next)
            }
        }
    }

    async fn stay_stopped(&mut self, assignment: &Assignment, cause: StateCause, reason: String) -> Next {
        let reason = self.presence.missing().cloned().unwrap_or(reason);
        // Slow storage must not delay the report of a stop.
        self.report_cause(assignment, VmState::Stopped, cause, reason.clone());
        if Box::pin(self.grow_stopped_volumes(assignment)).await {
            self.report_cause(assignment, VmState::Stopped, cause, reason);
        }
        self.idle()
    }

    fn hypervisor(&self, assignment: &Assignment) -> Result<Arc<dyn Hypervisor>, VmError> {
        let name = assignment.spec.as_ref().map_or("", |s| s.hypervisor.as_str());
        Ok(self.node.registry.get(name)?.clone())
    }

    /// Whether the running guest booted from an outdated disk configuration.
    fn is_outdated(&self, assignment: &Assignment) -> bool {
        self.machine
            .as_ref()
            .is_some_and(|machine| machine.info().generation < assignment.boot_generation)
    }

    /// Keeps the guest off until it is started again explicitly.
    fn leave_off(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        self.guest_off = Some((assignment.epoch, power_generation(assignment)));
        Ok(self.node.vms.save_guest_off(&self.id, self.guest_off)?)
    }

    fn idle(&mut self) -> Next {
        self.failures = 0;
        Next::Wait(Instant::now() + POLL_INTERVAL)
    }

    async fn adopt(&mut self, assignment: &Assignment, hypervisor: &dyn Hypervisor) -> Result<(), VmError> {
        match hypervisor.adopt(&self.id).await? {
            AdoptOutcome::Running(mut machine) => {
                // Cancel any outgoing migration that the previous agent process left behind.
                if assignment.migrate_in.is_none()
                    && self.progress.handed_over.is_none()
                    && self
                        .progress
                        .incoming
                        .is_none_or(|incoming| incoming.paused_ms.is_some())
                    && let Err(error) = machine.cancel_migration().await
                {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot cancel an interrupted migration");
                }
                tracing::info!(vm = %self.id, pid = machine.info().pid, "adopted a running guest");
                if let Some(spec) = assignment.spec.as_ref().filter(|_| !assignment.delete) {
                    if self.progress.running.is_none() {
                        self.save_running(LiveConfig::inherited(spec))?;
                    }
                    let ports = self.ports(assignment)?;
                    self.node.network.attach_all(&ports, true).await?;
                }
                self.open_console(&*machine).await;
                self.machine = Some(machine);
            }
            AdoptOutcome::Ended {
                reason: ended,
                epoch,
                generation,
            } => {
                self.crash_reason = matches!(ended, ExitReason::Crashed | ExitReason::HostRebooted)
                    .then_some(PROCESS_FAILED_REASON);
                let has_newer_request =
                    epoch != assignment.epoch || generation < power_generation(assignment);
                if self.crash_reason.is_some()
                    && !has_newer_request
                    && restart_policy(assignment) == Restart::Never
                {
                    self.leave_off(assignment)?;
                }
                tracing::info!(vm = %self.id, ?ended, "found an exited guest");
                // Otherwise the next guest would inherit this one's traffic counters and be billed twice.
                self.node.network.detach(&self.port()).await?;
            }
            AdoptOutcome::Absent => {}
        }
        self.is_adopted = true;
        Ok(())
    }

    /// Cleans up after a guest that has exited or belongs to an older epoch.
    async fn reap_machine(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        let port = self.port();
        let outdated = self.is_outdated(assignment);
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let state = machine.status().await?;
        let stale = machine.info().epoch != assignment.epoch;
        let crash = state.crash_reason();
        if !stale && crash.is_none() && matches!(state, RunState::Running | RunState::Paused(_)) {
            if let Err(error) = machine.trim_logs() {
                tracing::warn!(%error, vm = %self.id, "cannot truncate the console log");
            }
            return Ok(());
        }
        self.meter = read_meter(&self.node, &port, machine.info()).or(self.meter);
        let ended = machine.end().await?;
        self.machine = None;
        let was_button_pressed = std::mem::take(&mut self.power_button_pressed);
        self.stopping = None;
        self.stop_outcome = if ended == ExitReason::Forced {
            StopOutcome::Forced
        } else {
            StopOutcome::PoweredOff
        };
        tracing::info!(vm = %self.id, ?ended, stale, crash, "the guest exited");
        self.node.network.detach(&self.port()).await?;
        self.crash_reason = (ended == ExitReason::Crashed).then(|| crash.unwrap_or(PROCESS_FAILED_REASON));
        let should_run = assignment.power() == Power::On && self.shutdown_hold.is_none();
        match (ended, restart_policy(assignment)) {
            _ if stale || outdated => Ok(()),
            (ExitReason::PoweredOff, _) if was_button_pressed => Ok(()),
            (ExitReason::PoweredOff, Restart::OnFailure | Restart::Never)
            | (ExitReason::Crashed, Restart::Never) => self.leave_off(assignment),
            (ExitReason::PoweredOff, Restart::Always) if should_run => Err(VmError::GuestPoweredOff),
            (ExitReason::Crashed, _) if should_run => {
                Err(crash.map_or(VmError::ProcessExited, VmError::Crashed))
            }
            _ => Ok(()),
        }
    }

    async fn keep_running(&mut self, assignment: &Assignment, reset_in_place: bool) -> Result<Next, VmError> {
        self.stopping = None;
        if self.meter.is_none_or(|(_, at)| at.elapsed() >= METER_INTERVAL) {
            self.update_meter();
        }
        if let Some(spec) = &assignment.spec {
            self.node
                .network
                .set_security_groups(&self.port(), &spec.security_groups)
                .await?;
        }
        self.confirm_rbd_volumes(assignment).await?;
        self.reset_when_due(assignment, reset_in_place).await?;
        self.apply_live_changes(assignment).await?;
        let Some(machine) = self.machine.as_mut() else {
            return Ok(Next::Again);
        };
        let recheck_after = match machine.status().await? {
            RunState::PoweredOff | RunState::Gone => None,
            _ if self.cdrom_delay.is_none() && self.hotplug.is_settled_on_rbd(assignment) => None,
            RunState::Running | RunState::Paused(_) => {
                if let Some(spec) = &assignment.spec {
                    self.cdrom_delay = cdrom::reconcile(&self.node, &mut **machine, spec).await;
                }
                self.hotplug
                    .reconcile(&self.node, &mut **machine, assignment)
                    .await?
            }
        };
        let state = machine.status().await?;
        match power::cpu_action(assignment.paused, state, self.progress.paused_by_agent) {
            CpuAction::Report(GuestStatus::Ended) => return Ok(Next::Again),
            CpuAction::Report(GuestStatus::Alive { paused, reason }) => {
                // Keep the crash reason while the guest is paused. Otherwise nothing would show that it was
                // restarted and lost its memory.
                self.crash_reason = self.crash_reason.filter(|_| paused);
                let restart_reason = self
                    .crash_reason
                    .map(|crash_reason| format!("{crash_reason}; the guest was restarted"));
                let reason = self.ceph_outage(assignment).or(restart_reason).unwrap_or(reason);
                self.report_guest(assignment, VmState::Running, paused, reason);
            }
            CpuAction::Retry => {
                machine.resume().await?;
                self.report(assignment, VmState::Running, power::disk_error());
            }
            CpuAction::Pause => {
                self.save_paused(true)?;
                if let Some(machine) = self.machine.as_mut() {
                    machine.pause().await?;
                }
                return Ok(Next::Again);
            }
            CpuAction::Resume => {
                machine.resume().await?;
                self.save_paused(false)?;
                return Ok(Next::Again);
            }
            CpuAction::ClearPaused => {
                self.save_paused(false)?;
                return Ok(Next::Again);
            }
        }
        if matches!(self.cdrom_delay, Some(cdrom::MediaDelay::Downloading)) {
            return Ok(Next::Wait(Instant::now()));
        }
        let idle = self.idle();
        Ok(recheck_after.map_or(idle, |recheck_after| Next::Wait(Instant::now() + recheck_after)))
    }

    /// Resets the guest if a reset is pending.
    async fn reset_when_due(&mut self, assignment: &Assignment, reset_in_place: bool) -> Result<(), VmError> {
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let Some(progress) = self
            .progress
            .begin_reset(assignment, machine.info().pid, reset_in_place)
        else {
            return Ok(());
        };
        self.save_progress(progress)?;
        if let Some(machine) = self.machine.as_mut() {
            power::reset(&self.progress, &mut **machine, reset_in_place).await?;
        }
        tracing::info!(vm = %self.id, resets = assignment.resets, "the guest was reset");
        self.save_progress(self.progress.reset_done(assignment))
    }

    fn save_paused(&mut self, paused_by_agent: bool) -> Result<(), VmError> {
        self.save_progress(Progress {
            paused_by_agent,
            ..self.progress.clone()
        })
    }

    /// Journals `progress` before it takes effect.
    fn save_progress(&mut self, progress: Progress) -> Result<(), VmError> {
        if self.progress != progress {
            self.node.vms.save_progress(&self.id, &progress)?;
            self.progress = progress;
        }
        Ok(())
    }

    async fn start(&mut self, assignment: &Assignment, hypervisor: &dyn Hypervisor) -> Result<Next, VmError> {
        let spec = assignment
            .spec
            .as_ref()
            .ok_or_else(|| VmError::Spec("the assignment has no specification".into()))?;
        self.stop_reclaiming(Duration::ZERO).await?;
        self.node.fail_points.reach("agent.start.journaled").await;
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }
        if spec.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        if self.must_wait(assignment) {
            return Ok(Next::Queued);
        }
        self.report(assignment, VmState::Preparing, String::new());
        let ports = self.ports(assignment)?;
        let node = self.node.clone();
        let prepare_disks = async {
            Ok((
                hardware::fetch_media(&node, spec).await?,
                disks::rescue_disk(&node, spec).await?,
                disks::root_disk(&node, spec).await?,
            ))
        };
        let (media, rescue, (disk, boot_volume)) = tokio::select! {
            prepared = prepare_disks => match prepared {
                Ok(prepared) => prepared,
                Err(error) => {
                    if let Some(volume) = &spec.boot_volume {
                        self.hotplug.record_failure(volume, &error);
                    }
                    return Err(error);
                }
            },
            () = self.node.tasks.stopping() => return Ok(Next::Wait(Instant::now() + POLL_INTERVAL)),
            // The download may take minutes; a new assignment interrupts it.
            changed = self.desired.changed() => {
                self.desired.mark_changed();
                return Ok(if changed.is_ok() { Next::Again } else { Next::Wait(Instant::now() + POLL_INTERVAL) });
            }
        };
        self.node.fail_points.reach("agent.start.image").await;
        if spec.movable {
            // Check again: the download may have taken minutes.
            self.node.check_fencing_allows_start(&self.id)?;
        }
        self.inspect_disks(assignment, hypervisor);
        if let Some(next) = self.wait_for_disks(assignment) {
            return Ok(next);
        }
        let volumes = self.prepare_volumes(&spec.volumes).await?;
        let (attachment, nics) = self.node.network.attach_all(&ports, false).await?;
        self.node.fail_points.reach("agent.start.network").await;
        self.report(assignment, VmState::Starting, String::new());
        let all_disks = MachineDisks {
            root: disk,
            boot_volume: boot_volume.as_ref().map(|ready| ready.disk.clone()),
            volumes: volumes.iter().map(|ready| ready.disk.clone()).collect(),
        };
        let machine_spec = MachineSpec {
            rescue,
            hardware: Hardware {
                nics,
                ..hardware::from_spec(spec, &media)?
            },
            ..machine_spec(
                &self.id,
                assignment,
                spec,
                all_disks,
                attachment,
                hypervisor.accelerator().kind,
            )
        };
        self.hotplug.invalidate();
        self.save_running(LiveConfig::started(spec))?;
        let start_result = hypervisor.start(&machine_spec).await;
        // Release the volume locks, which the guest holds by now.
        drop((boot_volume, volumes));
        match start_result {
            Ok(machine) => {
                self.node.fail_points.reach("agent.start.started").await;
                self.open_console(&*machine).await;
                self.machine = Some(machine);
                Ok(Next::Again)
            }
            Err(error) => {
                // The start may have found a guest left by an earlier task.
                self.is_adopted = false;
                if !matches!(error, HypervisorError::AlreadyRunning(_))
                    && let Err(error) = self.node.network.detach(&self.port()).await
                {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot clean up after a failed start");
                }
                Err(error.into())
            }
        }
    }

    /// Claims the volumes of a guest that is about to start.
    async fn prepare_volumes(&mut self, volumes: &[Volume]) -> Result<Vec<ReadyVolume>, VmError> {
        let mut ready = Vec::with_capacity(volumes.len());
        for volume in volumes {
            match disks::prepare_volume(&self.node, volume).await {
                Ok(prepared) => ready.push(prepared),
                Err(error) => {
                    self.hotplug.record_failure(volume, &error);
                    return Err(error);
                }
            }
        }
        Ok(ready)
    }

    /// Presses the power button repeatedly until the deadline, then kills the guest.
    async fn stop(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        let port = self.port();
        let Some(machine) = self.machine.as_mut() else {
            return Ok(Next::Again);
        };
        let now = Instant::now();
        let grace = match (
            &self.shutdown_hold,
            assignment.power(),
            assignment.graceful_stop_timeout_s,
        ) {
            (Some((grace, _)), _, _) => *grace,
            (None, Power::OffForced, _) => Duration::ZERO,
            (None, _, 0) => DEFAULT_SHUTDOWN_TIMEOUT,
            (None, _, seconds) => Duration::from_secs(seconds.into()),
        };
        let deadline = now + grace.min(MAX_SHUTDOWN_TIMEOUT);
        let stopping = self.stopping.get_or_insert(GracefulShutdown {
            deadline,
            press_at: now,
        });
        // A later request can only shorten the timeout.
        stopping.deadline = stopping.deadline.min(deadline);
        if now >= stopping.deadline {
            self.meter = read_meter(&self.node, &port, machine.info()).or(self.meter);
            let ended = machine.end().await?;
            tracing::info!(vm = %self.id, ?ended, "killed a guest at its shutdown deadline");
            self.stop_outcome = if ended == ExitReason::Forced {
                StopOutcome::Forced
            } else {
                StopOutcome::PoweredOff
            };
            self.machine = None;
            self.stopping = None;
            self.power_button_pressed = false;
            self.node.network.detach(&port).await?;
            return Ok(Next::Again);
        }
        if now >= stopping.press_at {
            stopping.press_at = now + POWER_BUTTON_INTERVAL;
            self.power_button_pressed = true;
            // A paused guest cannot react to the button.
            if self.progress.paused_by_agent && matches!(machine.status().await?, RunState::Paused(_)) {
                machine.resume().await?;
            }
            machine.press_power_button().await?;
        }
        let wait = stopping.deadline.min(stopping.press_at);
        self.report(assignment, VmState::Stopping, String::new());
        Ok(Next::Wait(wait))
    }

    async fn remove(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        self.update_meter();
        self.report(assignment, VmState::Stopping, "being deleted".to_owned());
        if let Some(mut machine) = self.machine.take() {
            machine.end().await?;
        }
        self.node.fail_points.reach("agent.delete.ended").await;
        let disposal = retire::disposal(assignment, &self.progress);
        if disposal == crate::trash::Disposal::Destroy {
            Box::pin(self.release_snapshots(assignment)).await;
        }
        self.retire_directory(hypervisor, disposal).await?;
        self.node.fail_points.reach("agent.delete.files").await;
        self.node.network.detach(&self.port()).await?;
        self.node.fail_points.reach("agent.delete.network").await;
        self.node.vms.save_gone(&self.id)?;
        self.progress = Progress::default();
        self.node.fail_points.reach("agent.delete.noted").await;
        self.stop_outcome = StopOutcome::WasOff;
        self.notify_stopped();
        Ok(Next::Gone)
    }

    async fn handle_command(&mut self, command: Command) {
        if matches!(command, Command::Clone { .. } | Command::Copy { .. }) {
            Box::pin(self.revoke_background_lease()).await;
        }
        match command {
            // Dropping the reply channel makes the requester retry.
            Command::Clone { .. } | Command::Copy { .. } if self.progress.held_move.is_some() => {}
            Command::Lease(command) if self.progress.held_move.is_some() => command.defer(),
            Command::Hold { grace, done } => match &mut self.shutdown_hold {
                Some((current_grace, waiters)) => {
                    *current_grace = grace.min(*current_grace);
                    waiters.push(done);
                }
                None => {
                    self.stop_outcome = StopOutcome::WasOff;
                    self.retry_at = None;
                    self.shutdown_hold = Some((grace, vec![done]));
                }
            },
            Command::Clone { request, done } => Box::pin(self.handle_clone_request(&request, done)).await,
            Command::Copy { source, to, done } => {
                self.yield_disks().await;
                let result = match self.machine.as_mut() {
                    None if self.is_adopted => Ok(false),
                    None => Err("the agent is still inspecting the VM; try again".to_owned()),
                    Some(machine) => self.hotplug.begin_copy(&mut **machine, &source, &to).await,
                };
                match result {
                    // The reply is sent when the copy completes.
                    Ok(true) => self.hotplug.register_copy(source, done),
                    // The requester may have gone away.
                    other => drop(done.send(other)),
                }
            }
            Command::Lease(command) => Box::pin(self.handle_lease(command)).await,
            Command::Reset { epoch, done } => {
                let result = match self.machine.as_mut() {
                    Some(machine) if machine.info().epoch == epoch => {
                        machine.reset().await.map_err(|e| chain(&e))
                    }
                    Some(machine) => Err(format!(
                        "the VM runs in epoch {}, not {epoch}",
                        machine.info().epoch
                    )),
                    None => Err("the VM is not running".to_owned()),
                };
                // The requester may have gone away.
                let _ = done.send(result);
            }
        }
    }

    fn notify_stopped(&mut self) {
        if let Some((_, waiters)) = &mut self.shutdown_hold {
            for done in waiters.drain(..) {
                let _ = done.send(self.stop_outcome);
            }
        }
    }

    async fn open_console(&self, machine: &dyn Machine) {
        let history = machine.console_history(HISTORY_BYTES).unwrap_or_default();
        match machine.console().await {
            Ok(stream) => self.console.connect(stream, history, &self.node.tasks),
            Err(error) => tracing::warn!(vm = %self.id, %error, "cannot attach to the guest's console"),
        }
    }

    /// Reports a failed step, and returns the time of the next attempt, with exponential back-off.
    fn record_failure(&mut self, assignment: &Assignment, error: &VmError) -> Instant {
        let reason = match error {
            VmError::Hypervisor(error) if error.is_disk_full() => {
                format!("the disk of this node is full ({})", chain(error))
            }
            VmError::Hypervisor(HypervisorError::Timeout { .. }) => {
                self.ceph_outage(assignment).unwrap_or_else(|| chain(error))
            }
            other => chain(other),
        };
        tracing::warn!(vm = %self.id, reason, "reconciliation failed; retrying");
        self.report(assignment, VmState::Failed, reason);
        let back_off = Duration::from_secs(1 << self.failures.min(6)).min(MAX_BACK_OFF);
        self.failures += 1;
        let retry_at = Instant::now() + back_off;
        self.retry_at = Some(retry_at);
        retry_at
    }

    fn report(&self, assignment: &Assignment, state: VmState, reason: String) {
        self.report_guest(assignment, state, false, reason);
    }

    fn report_cause(&self, assignment: &Assignment, state: VmState, cause: StateCause, reason: String) {
        let mut observation = self.build_observation(assignment, state, false, reason);
        observation.set_cause(cause);
        self.node.observations.put(&self.id, observation);
    }

    fn report_guest(&self, assignment: &Assignment, state: VmState, paused: bool, reason: String) {
        let observation = self.build_observation(assignment, state, paused, reason);
        self.node.observations.put(&self.id, observation);
    }

    fn build_observation(
        &self,
        assignment: &Assignment,
        state: VmState,
        paused: bool,
        reason: String,
    ) -> Observed {
        let info = self.machine.as_ref().map(|m| m.info());
        let delay = self
            .cdrom_delay
            .as_ref()
            .filter(|_| state == VmState::Running && reason.is_empty());
        let reason = delay.map_or(reason, cdrom::MediaDelay::reason);
        let (volumes, volumes_known) = self.hotplug.report(assignment);
        Observed {
            vm_id: self.id.to_string(),
            epoch: assignment.epoch,
            observed_generation: assignment.generation.saturating_sub(delay.is_some().into()),
            seq: 0,
            state: state.into(),
            reason: self.guest_link.reason(state, reason),
            cause: StateCause::Other.into(),
            pid: info.map_or(0, |i| i.pid),
            started_at_unix_ms: info.map_or(0, |i| i.started_at_unix_ms),
            accelerator: info.map_or_else(String::new, |i| i.accelerator.clone()),
            paused,
            resets: self.progress.resets,
            volumes,
            volumes_known,
            passage: self.migration_progress(assignment),
            platform: self.machine.as_deref().and_then(crate::host::running_platform),
            snapshots: self.snapshots.report(assignment),
            disks: self.presence.report(assignment),
            running: self.running_config(),
            meter: self.meter.map(|(meter, _)| meter),
        }
    }

    fn update_meter(&mut self) {
        if let Some(machine) = &self.machine {
            self.meter = read_meter(&self.node, &self.port(), machine.info()).or(self.meter);
        }
    }
}

/// Reads the usage counters of a running guest.
fn read_meter(node: &Node, port: &MachineId, info: &MachineInfo) -> Option<(Meter, Instant)> {
    let (received_bytes, sent_bytes) = node.network.traffic(port);
    let meter = Meter {
        run: info.started_at_unix_ms,
        cpu_ms: cpu_time_ms(info.pid)?,
        received_bytes,
        sent_bytes,
    };
    Some((meter, Instant::now()))
}

/// The disks that a machine starts with.
struct MachineDisks {
    root: DiskSpec,
    /// The volume that backs the root disk, if any.
    boot_volume: Option<VolumeDisk>,
    /// The volumes other than the boot volume.
    volumes: Vec<VolumeDisk>,
}

/// Builds the hypervisor's specification of a VM.
fn machine_spec(
    id: &MachineId,
    assignment: &Assignment,
    spec: &VmSpec,
    disks: MachineDisks,
    attachment: Attachment,
    accelerator: plasmavmc_hypervisor::AcceleratorKind,
) -> MachineSpec {
    MachineSpec {
        id: id.clone(),
        epoch: assignment.epoch,
        generation: assignment.generation,
        name: spec.name.clone(),
        vcpus: spec.vcpus,
        memory_mib: spec.memory_bytes >> 20,
        hotplug: update::hotplug_limits(spec, accelerator),
        disk: disks.root,
        seed: attachment.seed.filter(|_| hardware::has_cloud_init(spec)),
        seed_url: attachment.seed_url.filter(|_| hardware::has_cloud_init(spec)),
        nic: Some(attachment.nic),
        movable: spec.movable,
        boot_volume: disks.boot_volume,
        volumes: disks.volumes,
        rescue: None,
        platform: crate::host::platform(spec),
        hardware: Default::default(),
        uuid: spec.guest_uuid.clone(),
        root_serial: spec.root_serial.clone(),
    }
}

fn restart_policy(assignment: &Assignment) -> Restart {
    assignment.spec.as_ref().map(VmSpec::restart).unwrap_or_default()
}

async fn machine_changed(machine: &mut Option<Box<dyn Machine>>) {
    match machine {
        Some(machine) => machine.changed().await,
        None => std::future::pending().await,
    }
}
