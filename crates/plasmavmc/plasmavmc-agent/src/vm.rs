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
//! This file holds the task's state. Start reading at `reconcile`, whose loop calls the steps in the other
//! submodules: `start`, `running` and `stop` for the states above, `hotplug` for volumes, `update` for other
//! live changes, and `migration` for a move to another node.
//!
//! The task is level-triggered: each step compares the desired state with the actual state and takes the next
//! action. The agent may crash at any point; [`Hypervisor::adopt`] recovers the actual state.
//!
//! An *assignment* is the control plane's desired state of the VM. Its *generation* counts changes, and its
//! *epoch* is a fencing token that rises when the VM changes node. Its *power generation* is the generation
//! of the last request to start or stop. The *journal* is the agent's durable record of the VM on this node.

mod cdrom;
mod commands;
#[cfg(test)]
mod disk_guard_tests;
mod disk_lease;
mod disk_limits;
mod disk_move;
#[cfg(test)]
mod guard_tests;
mod guest;
mod hotplug;
mod lease_state;
mod machine_spec;
mod migration;
mod migration_receiver;
mod migration_replica;
mod nics;
mod poll;
mod power;
mod presence;
#[cfg(test)]
mod presence_tests;
mod process;
mod rbd;
mod rebuild;
mod reconcile;
mod replication;
mod report;
mod retire;
mod running;
mod snapshots;
mod start;
mod start_turn;
mod stop;
mod stopped_volumes;
mod transfer;
mod update;

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::{Hypervisor, Machine, MachineId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::command::{Command, StopOutcome};
use crate::console::Console;
use crate::error::VmError;
use crate::journal::Progress;
use crate::node::Node;
use crate::start_order::power_generation;
use crate::vm_table::Mailbox;
use hotplug::Hotplug;
pub(crate) use snapshots::CloneRequest;

/// How often an idle VM is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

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

/// Keeps a guest stopped because its node is shutting down.
#[derive(Debug, Default)]
struct ShutdownHold {
    /// How long the guest may take to shut down before it is killed.
    grace: Duration,
    /// The requesters who wait for the guest to stop.
    waiters: Vec<oneshot::Sender<StopOutcome>>,
}

/// The task that owns one VM and reconciles it with its assignment.
#[derive(Debug)]
pub(crate) struct VmTask {
    node: Arc<Node>,
    id: MachineId,
    desired: watch::Receiver<Assignment>,
    commands: mpsc::Receiver<Command>,
    console: Console,
    /// Set if the guest stopped by itself: the epoch and power generation at that time. The guest stays off
    /// until either of them changes.
    guest_off: Option<(u64, u64)>,
    /// Why the last guest crashed, if it did.
    crash_reason: Option<&'static str>,
    /// The journaled state of a pause, reset, migration or disk move in progress.
    progress: Progress,
    hotplug: Hotplug,
    snapshots: snapshots::Snapshots,
    /// The export or import that currently has the use of the disks, if any.
    disk_lease: lease_state::DiskLeaseState,
    /// Reports the progress of the most recently attempted disk move.
    disk_move: Option<crate::storage::Reporter>,
    /// Whether the VM's replication task has been started.
    is_replicating: bool,
    /// Which of the VM's disks are missing.
    presence: presence::DiskPresence,
    /// The epoch and generation for which disks have been restored from the trash; zeros before the first.
    trash_restored_for: (u64, u64),
    /// A pending change of CD-ROM media. While it is set, the assignment's generation is not acknowledged, so
    /// that operations wait for the change.
    cdrom_delay: Option<cdrom::MediaDelay>,
    live_changes: update::LiveChanges,
    disk_limits: disk_limits::AppliedLimits,
    guest_link: guest::GuestLink,
    /// The guest's hypervisor process, while there is one.
    machine: Option<Box<dyn Machine>>,
    /// Whether the hypervisor has been checked for a guest that an earlier task left running.
    is_adopted: bool,
    stopping: Option<GracefulShutdown>,
    /// Whether the agent has pressed the power button since the guest started, in which case a power-off is
    /// expected.
    power_button_pressed: bool,
    /// Set while the node is shutting down.
    shutdown_hold: Option<ShutdownHold>,
    /// The epoch and error of the last failed migration.
    failed_migration: Option<(u64, String)>,
    /// How the last guest stopped; this is the reply to the waiters in `shutdown_hold`.
    stop_outcome: StopOutcome,
    /// The last reading of the usage counters.
    meter: Option<report::MeterReading>,
    /// The number of consecutive failed steps, which sets the back-off.
    failures: u32,
    retry_at: Option<Instant>,
    /// When anything but the poll last woke this task.
    last_event_at: Instant,
}

impl VmTask {
    pub(crate) fn new(node: Arc<Node>, mailbox: Mailbox) -> Self {
        let Mailbox {
            id,
            entry,
            desired,
            commands,
            console,
            shutting_down,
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
            disk_lease: lease_state::DiskLeaseState::default(),
            presence: presence::DiskPresence::default(),
            trash_restored_for: (0, 0),
            disk_move: None,
            is_replicating: false,
            cdrom_delay: None,
            live_changes: Default::default(),
            disk_limits: Default::default(),
            guest_link: guest::GuestLink::default(),
            machine: None,
            is_adopted: false,
            stopping: None,
            power_button_pressed: false,
            shutdown_hold: shutting_down.then(ShutdownHold::default),
            failed_migration: None,
            stop_outcome: StopOutcome::WasOff,
            meter: None,
            failures: 0,
            retry_at: None,
            last_event_at: Instant::now(),
        }
    }

    fn hypervisor(&self, assignment: &Assignment) -> Result<Arc<dyn Hypervisor>, VmError> {
        // An empty name selects the default hypervisor.
        let name = assignment
            .spec
            .as_ref()
            .map_or("", |spec| spec.hypervisor.as_str());
        Ok(self.node.registry.get(name)?.clone())
    }

    /// Whether the running guest booted before a change that needs a restart, such as a rollback.
    fn is_outdated(&self, assignment: &Assignment) -> bool {
        self.machine
            .as_ref()
            .is_some_and(|machine| machine.info().generation < assignment.boot_generation)
    }

    /// Whether the guest stopped by itself and has not been asked to start since.
    fn is_left_off(&self, assignment: &Assignment) -> bool {
        self.guest_off == Some((assignment.epoch, power_generation(assignment)))
    }

    /// Keeps the guest off until it is started again explicitly.
    fn leave_off(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        self.guest_off = Some((assignment.epoch, power_generation(assignment)));
        Ok(self.node.vms.save_guest_off(&self.id, self.guest_off)?)
    }

    /// Ends a successful step: resets the back-off, and waits for the next poll.
    fn idle(&mut self) -> Next {
        self.failures = 0;
        Next::Wait(Instant::now() + POLL_INTERVAL)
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
}
