//! A simulated member: its disks and, while it runs, its Raft host.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_engine::MemoryDisk;
use raft_host::{Host, HostConfig, Input, Job, JobKind, LogConfig, Output, Peer, PlantedBug, Role};

use super::disk::{Disk, SimFileSystem};
use super::journal::SharedJournal;
use super::options::HostBug;
use super::service::{BootContext, Service};

/// The id of the Raft group that runs on all members.
pub const GROUP: u64 = 1;
/// The length of a tick on a member whose clock is not skewed.
pub(crate) const NOMINAL_TICK_US: u64 = 100_000;

thread_local! {
    /// Set while host code runs. Injected faults make hosts panic, and those panics are not printed.
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Whether the panics of simulated hosts are printed anyway.
static SHOW_PANICS: AtomicBool = AtomicBool::new(false);

/// Enables printing the panics of simulated hosts, which helps when debugging a single seed.
pub fn show_panics(show: bool) {
    SHOW_PANICS.store(show, Ordering::Relaxed);
}

/// Installs a panic hook that suppresses the panics of simulated hosts and passes all others to the previous
/// hook.
pub(crate) fn install_panic_hook() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.with(Cell::get) || SHOW_PANICS.load(Ordering::Relaxed) {
                previous_hook(info);
            }
        }));
    });
}

/// Calls `run`, and converts a panic into an error with its message instead of printing it.
fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    QUIET.with(|q| q.set(true));
    let result = catch_unwind(AssertUnwindSafe(run));
    QUIET.with(|q| q.set(false));
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("a panic")
            .to_owned()
    })
}

/// Like [`catch_panic`], for code that can also return an error.
fn catch_panic_or_error<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_panic(run)?
}

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The process is running.
    Up,
    /// The process was killed and will be restarted.
    Down,
    /// The member's log is corrupt, so the member must be replaced.
    Dead,
    /// The node has been stopped permanently, normally because it was removed from the group.
    Removed,
}

/// The originator of a request that is waiting for a host's reply.
#[derive(Debug)]
pub(crate) enum Waiter<A> {
    Service(A),
    Admin,
}

/// A thread that runs one kind of job.
#[derive(Default)]
pub(crate) struct Worker {
    pub(crate) jobs: VecDeque<Job>,
    /// The time at which the newest job ends.
    pub(crate) busy_until: u64,
}

/// One simulated machine. Its times are in microseconds of simulated time.
pub(crate) struct Node<S: Service> {
    pub(crate) id: u64,
    pub(crate) state: State,
    pub(crate) host: Option<Host<SimFileSystem>>,
    /// The service's handle for inspecting this member's state while it runs.
    pub(crate) view: Option<S::View>,
    /// Holds the Raft log.
    pub(crate) disk: Disk,
    /// Holds the state machine's data.
    pub(crate) state_disk: MemoryDisk,
    dir: PathBuf,
    initial_peers: Vec<Peer>,
    /// Incremented on every start and stop. Events scheduled for an earlier generation are ignored.
    pub(crate) generation: u64,
    /// The inputs for the host's next round. A round is one call of `Host::round`.
    pub(crate) inbox: Vec<Input>,
    /// Whether the host needs a round even if the inbox is empty.
    pub(crate) needs_round: bool,
    pub(crate) workers: BTreeMap<JobKind, Worker>,
    /// The time at which the inbox is scheduled to be processed, if any.
    pub(crate) wake_at: Option<u64>,
    /// The time at which the last round ends, including its syncs.
    pub(crate) busy_until: u64,
    pub(crate) paused_until: u64,
    /// The length of this node's ticks. It differs from [`NOMINAL_TICK_US`] if the node's clock is skewed.
    pub(crate) tick_us: u64,
    /// The requests that have no reply yet, by request id.
    pub(crate) waiting: BTreeMap<u64, Waiter<S::RequestContext>>,
    /// Whether a bit in this member's log has ever been flipped.
    pub(crate) has_flipped_bit: bool,
    /// The log's first index when it was last observed, or 0 after a start. The simulator detects compactions
    /// and installed snapshots from changes of this index and of `applied`.
    pub(crate) first_index: u64,
    /// The applied index when it was last observed.
    pub(crate) applied: u64,
}

impl<S: Service> Node<S> {
    pub(crate) fn new(
        id: u64,
        dir: PathBuf,
        initial_peers: Vec<Peer>,
        planted_bug: Option<HostBug>,
    ) -> Node<S> {
        let skip_sync = planted_bug == Some(HostBug::SkippedFsync);
        Node {
            id,
            state: State::Down,
            host: None,
            view: None,
            disk: Disk::new(skip_sync),
            state_disk: MemoryDisk::new(),
            dir,
            initial_peers,
            generation: 0,
            inbox: Vec::new(),
            needs_round: false,
            workers: BTreeMap::new(),
            wake_at: None,
            busy_until: 0,
            paused_until: 0,
            tick_us: NOMINAL_TICK_US,
            waiting: BTreeMap::new(),
            has_flipped_bit: false,
            first_index: 0,
            applied: 0,
        }
    }

    /// Starts the process. `incarnation` is a random number that identifies this start. Fails if the state
    /// machine or the host cannot be opened.
    pub(crate) fn start(
        &mut self,
        incarnation: u64,
        seed: u64,
        journal: SharedJournal,
        planted_bug: Option<HostBug>,
        service: &mut S,
    ) -> Result<(), String> {
        let boot = BootContext {
            node: self.id,
            disk: &self.state_disk,
            journal,
            tick_us: self.tick_us,
            initial: &self.initial_peers,
        };
        let (groups, view) = catch_panic_or_error(|| service.open(&boot))
            .map_err(|e| format!("the state machine did not open: {e}"))?;
        let config = HostConfig {
            node: self.id,
            log_dir: self.dir.clone(),
            incarnation,
            seed,
            sleep_ticks: service.sleep_ticks(),
            lease_ticks: service.lease_ticks(),
            request_timeout_ticks: 20,
            // Tiny limits, so that even a short run compacts the log, sends snapshots and switches log files.
            compact_entries: 60,
            keep_entries: 15,
            snapshot_chunk_bytes: 200,
            max_append_bytes: 2_000,
            log: LogConfig {
                file_bytes: 12 << 10,
                purge_bytes: 36 << 10,
                prefill_bytes: 0,
            },
            planted: match planted_bug {
                Some(HostBug::DoubleVote) => Some(PlantedBug::ForgetHardState),
                Some(HostBug::ReusedReadContext) => Some(PlantedBug::ReuseReadContext),
                Some(HostBug::AckBeforeCommit) => Some(PlantedBug::AckBeforeCommit),
                Some(HostBug::EndlessLease) => Some(PlantedBug::EndlessLease),
                Some(HostBug::StateAheadOfLog) => Some(PlantedBug::StateAheadOfLog),
                // The disk implements `SkippedFsync`.
                Some(HostBug::SkippedFsync) | None => None,
            },
            ..HostConfig::default()
        };
        let file_system = self.disk.file_system();
        super::block_cache::evict()?;
        let opened = catch_panic(|| Host::open(config, file_system, groups))
            .map_err(|panic| format!("opening panicked: {panic}"))?;
        self.host = Some(opened.map_err(|e| e.to_string())?);
        self.view = Some(view);
        self.state = State::Up;
        self.generation += 1;
        self.busy_until = 0;
        Ok(())
    }

    /// Stops the process and puts the node into `state`. Returns the waiters that will never get a reply.
    pub(crate) fn stop(&mut self, state: State) -> Vec<Waiter<S::RequestContext>> {
        self.disk.detach();
        // Dropping the host ends the log engine's threads. The disk is already detached, so their final
        // writes have no effect.
        let host = self.host.take();
        let workers = std::mem::take(&mut self.workers);
        let _ = catch_panic(move || drop((workers, host)));
        self.view = None;
        self.state = state;
        self.generation += 1;
        self.inbox.clear();
        self.wake_at = None;
        self.paused_until = 0;
        std::mem::take(&mut self.waiting).into_values().collect()
    }

    /// Runs one host round over the inbox at the time `now`, in microseconds. Returns the output and the time
    /// spent in syncs, or the reason why the host stopped.
    pub(crate) fn round(&mut self, now: u64) -> Result<(Output, Duration), String> {
        super::block_cache::evict()?;
        let mut inputs = std::mem::take(&mut self.inbox);
        // The node's clock is skewed by the same factor as its ticks.
        let skewed_now = Duration::from_micros(now * NOMINAL_TICK_US / self.tick_us);
        inputs.push(Input::Clock(skewed_now));
        let Some(host) = &mut self.host else {
            return Err("not running".to_owned());
        };

        let output = catch_panic_or_error(|| host.round(inputs).map_err(|fatal| fatal.reason))?;
        self.needs_round = output.is_unfinished;
        Ok((output, self.disk.take_sync_time()))
    }

    /// Runs the oldest job of one kind. If that fails, the host's next round does.
    pub(crate) fn run_job(&mut self, kind: JobKind) -> Result<(), String> {
        super::block_cache::evict()?;
        if let Some(job) = self
            .workers
            .get_mut(&kind)
            .and_then(|worker| worker.jobs.pop_front())
        {
            catch_panic(|| job.run())?;
        }
        // The job's syncs have not blocked the host.
        self.disk.take_sync_time();
        self.needs_round = true;
        Ok(())
    }

    /// Calls `action` on the host between two rounds. An error holds the reason why the host stopped.
    pub(crate) fn with_host<T>(
        &mut self,
        action: impl FnOnce(&mut Host<SimFileSystem>) -> Result<T, String>,
    ) -> Result<T, String> {
        super::block_cache::evict()?;
        let host = self.host.as_mut().ok_or("not running")?;
        catch_panic_or_error(|| action(host))
    }

    /// Returns the current term if this node considers itself the leader.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        let info = self.host.as_ref()?.leader(GROUP)?;
        (info.role == Role::Leader).then_some(info.term)
    }
}

impl<S: Service> Drop for Node<S> {
    /// Stops the node, which detaches the disk before the host is dropped. The log engine syncs on drop, and
    /// would panic if an injected fault made that sync fail.
    fn drop(&mut self) {
        self.stop(State::Removed);
    }
}
