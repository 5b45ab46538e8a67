//! The running guests of this node, as seen through their guest agents.
//!
//! The task that manages a VM only publishes what the hypervisor observes. Everything that waits for a guest
//! runs in other tasks, except the freeze for a snapshot. A hung or malicious guest agent therefore cannot
//! keep its VM from being stopped or deleted.
//!
//! Each guest has a *maintenance task*, which thaws it, sets its clock and kills its overdue commands.
//!
//! In this module, "agent" means the QEMU guest agent inside the VM, not this node's agent.

mod calls;
mod exec;
mod freeze;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearth_service::tasks::{Kind, Tasks};
use plasmavmc_client::agent::exec_report;
use plasmavmc_hypervisor::{AgentChannel, GuestAgent, GuestAgentError, GuestProbe, MachineId};
use tokio::sync::{MappedMutexGuard, Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::usage::CpuWait;
pub(crate) use calls::serve;
use freeze::FreezeState;
pub(crate) use freeze::{Consistency, Freeze};

/// Maximum number of concurrent calls to one guest.
const MAX_CALLS: usize = 32;
/// How often pending work is checked or retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for exclusive use of the guest agent.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a waiting request checks whether a frozen guest has been thawed.
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a guest cannot serve a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GuestError {
    #[error("the VM is not running")]
    NotRunning,
    #[error("the VM is paused")]
    Paused,
    #[error("the VM has no guest agent channel")]
    NoChannel,
    #[error("the guest agent is not running")]
    NoAgent,
    #[error("the guest agent stopped before it responded")]
    Disconnected,
    #[error("the guest agent is busy")]
    Busy,
    #[error("{0} commands are already running in the guest")]
    TooManyCommands(usize),
    #[error("the guest agent has no command with process id {0}")]
    UnknownCommand(u32),
    #[error("this node's agent does not support the request")]
    Unsupported,
    #[error("cannot read the metrics: {0}")]
    History(std::io::Error),
    #[error("cannot read the output: {0}")]
    Output(std::io::Error),
    #[error(transparent)]
    Agent(#[from] GuestAgentError),
}

/// The running guests, by VM.
#[derive(Debug, Default)]
pub(crate) struct Guests(Mutex<BTreeMap<MachineId, Arc<Guest>>>);

/// A running guest. The value belongs to one hypervisor process, and is replaced when the VM starts again.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) id: MachineId,
    pub(crate) pid: u32,
    state: Mutex<State>,
    cpu_wait: Mutex<CpuWait>,
    /// The client for the guest agent, which is created on first use.
    agent: tokio::sync::Mutex<Option<GuestAgent>>,
    /// Limits the number of concurrent calls from the control plane.
    calls: Arc<Semaphore>,
    /// Wakes the maintenance task.
    wake: Notify,
    /// Signalled when the guest agent closes its channel to the host.
    closed: Notify,
    /// Cancelled when the hypervisor process has exited.
    ended: CancellationToken,
}

/// The mutable state of a [`Guest`]. `probe` is the hypervisor's latest observation.
#[derive(Debug, Default)]
struct State {
    probe: GuestProbe,
    probed_at: Option<Instant>,
    /// The vCPU count and the memory size in bytes.
    size: Option<(u32, u64)>,
    freeze: FreezeState,
    commands: exec::Commands,
    /// The guest was paused, and its clock has not been set since.
    clock_is_behind: bool,
}

/// What the maintenance task of a guest has to do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingWork {
    /// There is nothing to do until the task is woken.
    Nothing,
    /// A command or a cached result will expire, so the task must check again.
    Later,
    Now,
}

type AgentGuard<'a> = MappedMutexGuard<'a, GuestAgent>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Guests {
    /// Registers a running guest and starts its maintenance task.
    pub(crate) fn add(&self, id: &MachineId, pid: u32, tasks: &Tasks) -> Arc<Guest> {
        let guest = Arc::new(Guest {
            id: id.clone(),
            pid,
            state: Mutex::default(),
            cpu_wait: Mutex::default(),
            agent: tokio::sync::Mutex::default(),
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            wake: Notify::new(),
            closed: Notify::new(),
            ended: CancellationToken::new(),
        });
        lock(&self.0).insert(id.clone(), guest.clone());
        let task_guest = guest.clone();
        let node_tasks = tasks.clone();
        tasks.spawn("guest agent", Kind::Background, async move {
            tokio::select! {
                () = task_guest.maintain() => {}
                () = task_guest.ended.cancelled() => {}
                () = node_tasks.stopping() => {}
            }
            Ok(())
        });
        guest
    }

    /// Unregisters a guest whose process has ended.
    pub(crate) fn remove(&self, id: &MachineId) {
        if let Some(guest) = lock(&self.0).remove(id) {
            guest.ended.cancel();
        }
    }

    pub(crate) fn get(&self, id: &MachineId) -> Result<Arc<Guest>, GuestError> {
        lock(&self.0).get(id).cloned().ok_or(GuestError::NotRunning)
    }
}

impl Guest {
    pub(crate) fn probe(&self) -> GuestProbe {
        lock(&self.state).probe.clone()
    }

    pub(crate) fn is_probe_younger_than(&self, age: Duration) -> bool {
        let probed_at = lock(&self.state).probed_at;
        probed_at.is_some_and(|probed_at| probed_at.elapsed() < age)
    }

    pub(crate) fn cpu_wait(&self) -> MutexGuard<'_, CpuWait> {
        lock(&self.cpu_wait)
    }

    /// Returns the vCPU count and memory size that the guest currently runs with, excluding pending changes.
    pub(crate) fn size(&self) -> Option<(u32, u64)> {
        lock(&self.state).size
    }

    pub(crate) fn set_size(&self, size: Option<(u32, u64)>) {
        lock(&self.state).size = size;
    }

    /// Records a new observation from the VM's task.
    pub(crate) fn update(&self, probe: GuestProbe) {
        let mut state = lock(&self.state);
        state.probed_at = Some(Instant::now());
        let previous = std::mem::replace(&mut state.probe, probe.clone());
        let was_open = matches!(previous.channel, AgentChannel::Open(_));
        let is_open = matches!(probe.channel, AgentChannel::Open(_));
        let has_channel_changed = probe.channel != previous.channel;
        if was_open && has_channel_changed {
            self.closed.notify_waiters();
        }
        // The clock falls behind during a pause. While the channel is closed, the clock is left alone,
        // because a guest that is booting reads the hardware clock by itself.
        let was_resumed = probe.resumes != previous.resumes;
        state.clock_is_behind = is_open && (state.clock_is_behind || was_resumed);
        if state.clock_is_behind || probe.running != previous.running || has_channel_changed {
            self.wake.notify_one();
        }
    }

    /// Runs `work`, but abandons it if the guest agent exits. The reply would never arrive, and requests to
    /// the restarted guest agent would have to wait behind it.
    async fn while_connected<T>(
        &self,
        work: impl Future<Output = Result<T, GuestError>>,
    ) -> Result<T, GuestError> {
        tokio::select! {
            result = work => result,
            () = self.closed.notified() => Err(GuestError::Disconnected),
        }
    }

    /// Returns the directory of the guest agent's socket, or an error if the guest agent cannot respond.
    fn socket_directory(&self) -> Result<std::path::PathBuf, GuestError> {
        let probe = self.probe();
        if self.ended.is_cancelled() {
            return Err(GuestError::NotRunning);
        }
        match probe.channel {
            AgentChannel::Absent => Err(GuestError::NoChannel),
            AgentChannel::Closed | AgentChannel::Open(_) if !probe.running => Err(GuestError::Paused),
            AgentChannel::Closed => Err(GuestError::NoAgent),
            AgentChannel::Open(directory) => Ok(directory),
        }
    }

    /// Locks the guest agent for exclusive use, even if the guest is frozen.
    async fn lock_agent(&self) -> Result<AgentGuard<'_>, GuestError> {
        let directory = self.socket_directory()?;
        let Ok(slot) = tokio::time::timeout(QUEUE_TIMEOUT, self.agent.lock()).await else {
            return Err(GuestError::Busy);
        };
        Ok(tokio::sync::MutexGuard::map(slot, |slot| {
            slot.get_or_insert_with(|| GuestAgent::new(directory))
        }))
    }

    /// Locks the guest agent for exclusive use once the guest is thawed. A frozen guest rejects most
    /// commands.
    async fn lock_thawed_agent(&self) -> Result<AgentGuard<'_>, GuestError> {
        let deadline = tokio::time::Instant::now() + QUEUE_TIMEOUT;
        loop {
            let mut agent = self.lock_agent().await?;
            let is_thawed = self.thaw_if_due(&mut agent).await?;
            if is_thawed {
                return Ok(agent);
            }
            drop(agent);
            if tokio::time::Instant::now() > deadline {
                return Err(GuestError::Busy);
            }
            tokio::time::sleep(THAW_POLL_INTERVAL).await;
        }
    }

    /// Runs the maintenance task. Never returns.
    async fn maintain(&self) {
        loop {
            let pending = self.pending_work();
            let is_reachable = self.socket_directory().is_ok();
            if pending == PendingWork::Nothing || !is_reachable {
                self.wake.notified().await;
                continue;
            }
            if pending == PendingWork::Now
                && let Err(error) = self.while_connected(self.do_due_work()).await
            {
                tracing::debug!(vm = %self.id, %error, "guest agent maintenance failed; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            // Check again after the interval, or as soon as the task is woken.
            let _woken = tokio::time::timeout(RETRY_INTERVAL, self.wake.notified()).await;
        }
    }

    fn pending_work(&self) -> PendingWork {
        let mut state = lock(&self.state);
        let has_overdue_command = state.commands.overdue().is_some();
        if has_overdue_command || state.clock_is_behind || state.freeze != FreezeState::Thawed {
            PendingWork::Now
        } else if state.commands.is_empty() {
            PendingWork::Nothing
        } else {
            PendingWork::Later
        }
    }

    async fn do_due_work(&self) -> Result<(), GuestError> {
        let mut agent = self.lock_agent().await?;
        let is_thawed = self.thaw_if_due(&mut agent).await?;
        if !is_thawed {
            return Ok(());
        }
        // Clear the flag before setting the clock, so that a resume in the meantime sets the flag again.
        let clock_is_behind = std::mem::take(&mut lock(&self.state).clock_is_behind);
        if clock_is_behind {
            match agent.set_clock().await {
                Ok(()) => tracing::info!(vm = %self.id, "set the guest's clock"),
                Err(GuestAgentError::NotListening) => {}
                Err(GuestAgentError::Rejected(reason)) => {
                    tracing::info!(vm = %self.id, why = reason, "the guest agent cannot set the clock");
                }
                Err(error) => {
                    lock(&self.state).clock_is_behind = true;
                    return Err(error.into());
                }
            }
        }
        let overdue = lock(&self.state).commands.overdue();
        if let Some(pid) = overdue {
            self.kill_command(&mut agent, pid, exec_report::State::TimedOut)
                .await?;
        }
        Ok(())
    }
}
