//! The table of this node's VMs: their journal entries and the channels to their tasks, under one lock.
//!
//! An *assignment* is the control plane's desired state for one VM on this node. Its *epoch* is a fencing
//! token: a higher epoch supersedes all lower ones.
//!
//! Journal writes happen under the table's lock, so the epoch check of an assignment and its write are
//! atomic. The highest epoch of a VM is retained after the VM is removed (`Entry::gone`), so a stale
//! assignment is still rejected after a deletion or a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, Observed, VmSpec, VmState};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::{mpsc, oneshot, watch};

use crate::command::{Command, StopOutcome};
use crate::console::{Console, NoConsole, Viewer};
use crate::fencing;
use crate::journal::{ActionRecord, Entry, Journal, JournalError, Progress};
use crate::observations::Observations;
use crate::shutdown::{self, Outcomes, ShutdownLimits};

/// Maximum number of VMs on one node.
const MAX_VMS: usize = 4096;
/// Capacity of a VM task's command queue.
const COMMAND_QUEUE_CAPACITY: usize = 8;
/// Timeout for a VM's task to accept a command and reply to it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an assignment was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AssignError {
    #[error("invalid VM id `{0}`")]
    Id(String),
    #[error("epoch {offered} is lower than {highest}, the highest that this node has seen")]
    Epoch { offered: u64, highest: u64 },
    #[error("this node has already removed the VM in that epoch")]
    Removed,
    #[error("this node has reached its limit of {MAX_VMS} VMs")]
    Full,
    #[error(transparent)]
    Journal(#[from] JournalError),
}

/// The sending ends of a VM task's channels.
#[derive(Debug)]
struct VmHandle {
    desired: watch::Sender<Assignment>,
    commands: mpsc::Sender<Command>,
    console: Console,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<MachineId, Entry>,
    handles: BTreeMap<MachineId, VmHandle>,
    /// When the control plane last assigned each VM, in milliseconds since boot. This is not journaled, so a
    /// VM that was recovered from the journal is absent until the control plane assigns it again.
    assigned_ms: BTreeMap<MachineId, u64>,
    /// Set while the node shuts down. No guest may start then, because it would outlive the agent.
    shutting_down: bool,
}

/// The receiving ends of a VM's channels. The caller must start a task with them.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(crate) id: MachineId,
    pub(crate) entry: Entry,
    pub(crate) desired: watch::Receiver<Assignment>,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) console: Console,
    /// The node is shutting down: the task must not start a guest.
    pub(crate) shutting_down: bool,
}

impl State {
    fn open_mailbox(&mut self, id: MachineId, assignment: Assignment, entry: Entry) -> Mailbox {
        let (desired_tx, desired) = watch::channel(assignment);
        let (commands_tx, commands) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let console = Console::default();
        let handle = VmHandle {
            desired: desired_tx,
            commands: commands_tx,
            console: console.clone(),
        };
        self.handles.insert(id.clone(), handle);
        Mailbox {
            id,
            entry,
            desired,
            commands,
            console,
            shutting_down: self.shutting_down,
        }
    }
}

/// The VMs of this node. Every change is journaled before it becomes visible.
#[derive(Debug)]
pub(crate) struct VmTable {
    journal: Journal,
    state: Mutex<State>,
}

impl VmTable {
    pub(crate) fn new(journal: Journal, entries: Vec<(MachineId, Entry)>) -> Self {
        let state = State {
            entries: entries.into_iter().collect(),
            ..State::default()
        };
        Self {
            journal,
            state: Mutex::new(state),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a mailbox for every journaled VM. Called once, at startup.
    pub(crate) fn recover(&self) -> Vec<Mailbox> {
        let mut state = self.lock();
        let mut mailboxes = Vec::new();
        for (id, entry) in state.entries.clone() {
            if !entry.gone
                && let Some(assignment) = entry.assignment.clone()
            {
                mailboxes.push(state.open_mailbox(id, assignment, entry));
            }
        }
        mailboxes
    }

    /// Journals an assignment and passes it to the VM's task. Returns a mailbox if the VM has no task yet.
    ///
    /// Rejects an assignment whose epoch is lower than the highest one journaled for the VM.
    pub(crate) fn assign(
        &self,
        assignment: Assignment,
        observations: &Observations,
    ) -> Result<Option<Mailbox>, AssignError> {
        let id = MachineId::try_from(assignment.vm_id.clone())
            .map_err(|_| AssignError::Id(assignment.vm_id.clone()))?;
        let mut state = self.lock();
        let existing = state.entries.get(&id).cloned();

        let recreates_removed_vm = !assignment.delete
            && existing
                .as_ref()
                .is_some_and(|entry| entry.gone && assignment.epoch <= entry.highest_epoch);
        if recreates_removed_vm {
            // The control plane was restored from a backup that predates the VM's removal. Recreating the VM
            // with an empty disk would hide the data loss, or would run alongside the real VM on the node
            // that it migrated to. Report the VM as gone; one of the next two checks rejects the assignment.
            observations.put(&id, gone_report(&assignment));
        }
        if let Some(entry) = &existing
            && entry.highest_epoch > assignment.epoch
        {
            return Err(AssignError::Epoch {
                offered: assignment.epoch,
                highest: entry.highest_epoch,
            });
        }
        if recreates_removed_vm {
            return Err(AssignError::Removed);
        }
        if existing.is_none() && state.entries.values().filter(|entry| !entry.gone).count() >= MAX_VMS {
            return Err(AssignError::Full);
        }

        // Journal the assignment before the VM's task can see it.
        let entry = Entry {
            highest_epoch: assignment.epoch,
            assignment: Some(assignment.clone()),
            guest_off: existing.as_ref().and_then(|entry| entry.guest_off),
            gone: false,
            progress: existing
                .as_ref()
                .map(|entry| entry.progress.clone())
                .unwrap_or_default(),
        };
        if existing.as_ref() != Some(&entry) {
            match self.journal.put(&id, &entry) {
                // A deletion must work on a full disk, because it frees space. If the agent crashes before
                // the deletion is done, the control plane sends it again.
                Err(error) if assignment.delete && error.is_disk_full() => {}
                result => result?,
            }
        }
        state.entries.insert(id.clone(), entry.clone());
        let is_first_since_start = state.assigned_ms.insert(id.clone(), fencing::boot_ms()).is_none();

        // Pass the assignment to the VM's task. The task is woken if the assignment has changed, or if it may
        // have waited for the control plane to confirm the one in the journal.
        let Some(handle) = state.handles.get(&id) else {
            return Ok(Some(state.open_mailbox(id, assignment, entry)));
        };
        handle.desired.send_if_modified(|current| {
            let differs = *current != assignment;
            *current = assignment;
            differs || is_first_since_start
        });
        Ok(None)
    }

    /// When the control plane last assigned the VM, in milliseconds since boot.
    pub(crate) fn assigned_ms(&self, id: &MachineId) -> Option<u64> {
        self.lock().assigned_ms.get(id).copied()
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.lock().shutting_down
    }

    /// The name of the VM's network port.
    pub(crate) fn port(&self, id: &MachineId) -> MachineId {
        self.lock()
            .entries
            .get(id)
            .map_or_else(|| id.clone(), |entry| entry.progress.port(id))
    }

    /// The specification of a VM that has a task.
    pub(crate) fn spec(&self, id: &MachineId) -> Option<VmSpec> {
        self.lock().handles.get(id)?.desired.borrow().spec.clone()
    }

    /// The command queue and the assignment of a VM that has a task.
    pub(crate) fn task(&self, id: &MachineId) -> Option<(mpsc::Sender<Command>, Assignment)> {
        let state = self.lock();
        let handle = state.handles.get(id)?;
        Some((handle.commands.clone(), handle.desired.borrow().clone()))
    }

    /// The command queue of the VM that a volume is attached to.
    pub(crate) fn commands_for_volume(&self, volume_id: &str) -> Option<mpsc::Sender<Command>> {
        let state = self.lock();
        let has_volume = |entry: &Entry| {
            let Some(spec) = entry
                .assignment
                .as_ref()
                .and_then(|assignment| assignment.spec.as_ref())
            else {
                return false;
            };
            let mut volumes = spec.volumes.iter().chain(&spec.boot_volume);
            volumes.any(|volume| volume.volume_id == volume_id)
        };
        let (id, _) = state
            .entries
            .iter()
            .find(|(_, entry)| !entry.gone && has_volume(entry))?;
        Some(state.handles.get(id)?.commands.clone())
    }

    /// The number of VMs, with those whose removal has yet to be acknowledged.
    pub(crate) fn count(&self) -> usize {
        self.lock().entries.len()
    }

    /// The ids of all VMs that have not been removed.
    pub(crate) fn ids(&self) -> Vec<MachineId> {
        self.lock()
            .entries
            .iter()
            .filter(|(_, entry)| !entry.gone)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// The last assignment of every VM that has not been removed.
    pub(crate) fn assignments(&self) -> Vec<Assignment> {
        let state = self.lock();
        let entries = state.entries.values().filter(|entry| !entry.gone);
        entries.filter_map(|entry| entry.assignment.clone()).collect()
    }

    /// The display name of a VM; empty if unknown.
    pub(crate) fn name_of(&self, vm_id: &str) -> String {
        let Ok(id) = MachineId::try_from(vm_id.to_owned()) else {
            return String::new();
        };
        let state = self.lock();
        let spec = state
            .entries
            .get(&id)
            .and_then(|entry| entry.assignment.as_ref()?.spec.as_ref());
        spec.map_or_else(String::new, |spec| spec.name.clone())
    }

    /// Unregisters the task of a removed VM. Returns `false` if the VM was assigned again meanwhile.
    pub(crate) fn retire(&self, id: &MachineId, desired: &mut watch::Receiver<Assignment>) -> bool {
        let mut state = self.lock();
        // A repeated removal leaves `desired` unchanged, but is journaled like any assignment.
        let is_assigned = state.entries.get(id).is_some_and(|entry| !entry.gone);
        if is_assigned || desired.has_changed().unwrap_or(false) {
            return false;
        }
        state.handles.remove(id);
        state.assigned_ms.remove(id);
        true
    }

    /// Journals that the guest has shut itself down, and in which epoch and power generation. The guest stays
    /// off until one of the two changes. `None` clears that record.
    pub(crate) fn save_guest_off(
        &self,
        id: &MachineId,
        epoch_and_power_generation: Option<(u64, u64)>,
    ) -> Result<(), JournalError> {
        self.update_entry(id, |entry| entry.guest_off = epoch_and_power_generation)
    }

    /// Journals the progress of pauses, resets and migrations.
    pub(crate) fn save_progress(&self, id: &MachineId, progress: &Progress) -> Result<(), JournalError> {
        self.update_entry(id, |entry| entry.progress = progress.clone())
    }

    /// Journals the removal of a VM in `epoch`. Only its highest epoch is kept; SSH keys and user data are erased.
    ///
    /// An assignment with a higher epoch stays: the VM is migrating back, and was assigned during the removal.
    pub(crate) fn save_gone(&self, id: &MachineId, epoch: u64) -> Result<(), JournalError> {
        self.update_entry(id, |entry| {
            entry.guest_off = None;
            entry.progress = Progress::default();
            if entry.highest_epoch <= epoch {
                entry.gone = true;
                entry.assignment = None;
            }
        })
    }

    fn update_entry(&self, id: &MachineId, change: impl FnOnce(&mut Entry)) -> Result<(), JournalError> {
        let mut state = self.lock();
        let mut entry = state.entries.get(id).cloned().unwrap_or_default();
        change(&mut entry);
        self.journal.put(id, &entry)?;
        state.entries.insert(id.clone(), entry);
        Ok(())
    }

    /// The digests of the images that back this node's disks.
    pub(crate) fn images_in_use(&self) -> BTreeSet<String> {
        let state = self.lock();
        let assignments = state
            .entries
            .values()
            .filter(|entry| !entry.gone)
            .filter_map(|entry| entry.assignment.as_ref());
        let images = assignments.flat_map(|a| &a.spec).flat_map(|spec| spec.images());
        images.map(|image| image.sha256.to_ascii_lowercase()).collect()
    }

    /// Attaches a viewer to a VM's serial console.
    pub(crate) fn console(&self, vm_id: &str) -> Result<Viewer, NoConsole> {
        let id = MachineId::try_from(vm_id.to_owned()).map_err(|_| NoConsole)?;
        let console = self.lock().handles.get(&id).map(|handle| handle.console.clone());
        console.ok_or(NoConsole)?.attach()
    }

    /// Resets a VM at most once per action id, even if the action is delivered repeatedly.
    ///
    /// The action is journaled before the reset and again with its outcome. If the agent crashes in between,
    /// a redelivery returns an error instead of resetting the VM a second time.
    pub(crate) async fn reset_once(&self, action_id: &str, vm_id: &str, epoch: u64) -> Result<(), String> {
        if let Some(earlier_delivery) = self.journal.action(action_id) {
            let Some(outcome) = earlier_delivery.outcome else {
                return Err(
                    "the agent was interrupted during this action, which may or may not have taken effect"
                        .to_owned(),
                );
            };
            return outcome;
        }

        let started_record = ActionRecord {
            id: action_id.to_owned(),
            outcome: None,
        };
        self.journal.put_action(started_record).map_err(|e| chain(&e))?;
        let outcome = self
            .send_command(vm_id, |done| Command::Reset { epoch, done })
            .await;
        let finished_record = ActionRecord {
            id: action_id.to_owned(),
            outcome: Some(outcome.clone()),
        };
        self.journal.put_action(finished_record).map_err(|e| chain(&e))?;
        outcome
    }

    /// Sends a command to a VM's task and waits for the reply.
    pub(crate) async fn send_command<T>(
        &self,
        vm_id: &str,
        command: impl FnOnce(oneshot::Sender<Result<T, String>>) -> Command,
    ) -> Result<T, String> {
        let id = MachineId::try_from(vm_id.to_owned()).map_err(|e| e.to_string())?;
        let commands = self.lock().handles.get(&id).map(|handle| handle.commands.clone());
        let commands = commands.ok_or("this VM is not on this node")?;
        let (done, reply) = oneshot::channel();
        let request = async {
            commands
                .send(command(done))
                .await
                .map_err(|_| "the VM no longer exists".to_owned())?;
            reply.await.map_err(|_| "the agent is stopping".to_owned())?
        };
        tokio::time::timeout(COMMAND_TIMEOUT, request)
            .await
            .map_err(|_| "the VM is busy with another request".to_owned())?
    }

    /// Stops every guest and starts none until the agent exits. Guests that ignore the power button are killed.
    pub(crate) async fn stop_guests(&self, limits: ShutdownLimits) -> Outcomes {
        let vms: Vec<_> = {
            let mut state = self.lock();
            state.shutting_down = true;
            state
                .handles
                .iter()
                .map(|(id, handle)| (id.clone(), handle.desired.borrow().clone()))
                .collect()
        };
        shutdown::stop_in_order(&vms, limits, |id, grace| self.stop_guest(id, grace)).await
    }

    /// Tells a VM's task to stop its guest and to keep it stopped. Returns `None` if the task does not report
    /// an outcome in time.
    async fn stop_guest(&self, id: MachineId, grace: Duration) -> Option<StopOutcome> {
        let Some((commands, _)) = self.task(&id) else {
            return Some(StopOutcome::WasOff);
        };
        let (done, reply) = oneshot::channel();
        let request = async {
            commands.send(Command::Hold { grace, done }).await.ok()?;
            reply.await.ok()
        };
        let outcome = tokio::time::timeout(grace + COMMAND_TIMEOUT, request)
            .await
            .ok()?;
        // A task that removes its VM ends without a reply.
        outcome.or_else(|| self.task(&id).is_none().then_some(StopOutcome::WasOff))
    }
}

/// Builds the report for an assignment of a VM that this node has already removed.
fn gone_report(assignment: &Assignment) -> Observed {
    Observed {
        vm_id: assignment.vm_id.clone(),
        epoch: assignment.epoch,
        observed_generation: assignment.generation,
        state: VmState::Gone.into(),
        reason: "it was deleted or migrated after the restored backup was taken".to_owned(),
        ..Observed::default()
    }
}
