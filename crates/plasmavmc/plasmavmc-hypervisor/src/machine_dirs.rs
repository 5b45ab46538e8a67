//! Per-machine directories and the processes that belong to them, shared by all backends that spawn
//! processes.
//!
//! A process *claims* a machine's directory if its command line names that directory. Each backend provides a
//! [`ClaimedDirFn`] that reads the directory from a command line. Everything else is the same for all
//! backends: which processes are alive, how a machine exited, and what may be killed.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent. The *intent record* is the
//! file that describes a VM's latest start. It is written before the process is spawned. Its field `run` then
//! identifies the process, and `ended` finally holds the reason for the exit.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use hearth_disk::durable;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::error::timed_out;
use crate::files::remove_dir_tree;
use crate::intent::{self, ExitReason, Intent, RunRecord};
use crate::machine_user::machine_user_id;
use crate::process::{self, ProcessIdentity};
use crate::{HypervisorError, Inventory, MachineId, host_boot_id};

/// How long to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a new process to create its socket.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(30);
const SPAWN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a process to exit after connecting to it has failed, so that its error output can be
/// reported.
const FAILED_START_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the machine directory named on the command line of process `pid`, if the process is one of this
/// backend's.
pub(crate) type ClaimedDirFn = fn(u32) -> Option<PathBuf>;

/// The state of a machine according to its directory.
#[derive(Debug)]
pub(crate) enum MachineLookup {
    /// The machine's process is alive, and the intent record identifies it.
    Running(PathBuf, Intent),
    /// The machine has no process any more.
    Ended(Intent, ExitReason),
    /// There is no intent record for the machine.
    Absent,
}

/// The machine directories of one backend.
#[derive(Debug, Clone)]
pub(crate) struct MachineDirs {
    root: PathBuf,
    claimed_dir: ClaimedDirFn,
}

impl MachineDirs {
    /// Opens `root`, creating it with owner-only permissions if it is missing.
    pub(crate) fn open(root: &Path, claimed_dir: ClaimedDirFn) -> Result<Self, HypervisorError> {
        create_private_dir(root)?;
        let root = root
            .canonicalize()
            .map_err(HypervisorError::io("resolve", root))?;
        Ok(Self { root, claimed_dir })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn dir_of(&self, id: &MachineId) -> PathBuf {
        self.root.join(id.as_str())
    }

    /// Creates the directory of a machine that is about to start. Fails if the machine is already running.
    pub(crate) fn create_for_start(&self, id: &MachineId) -> Result<PathBuf, HypervisorError> {
        let dir = self.dir_of(id);
        create_private_dir(&dir)?;
        if let Some(previous_intent) = Intent::read(&dir)?
            && self.process_of(&dir, &previous_intent).is_some()
        {
            return Err(HypervisorError::AlreadyRunning(id.to_string()));
        }
        Ok(dir)
    }

    /// Returns the live process of an intent record. If the record names no process yet, this is the process
    /// that claims the directory.
    pub(crate) fn process_of(&self, dir: &Path, intent: &Intent) -> Option<ProcessIdentity> {
        match &intent.run {
            Some(run) if run.process.is_alive() => Some(run.process.clone()),
            Some(_) => None,
            None => self.claiming_process(dir),
        }
    }

    /// Returns the process whose command line claims the directory. Any user can forge a command line, so the
    /// process must run as our user or as the machine's user.
    pub(crate) fn claiming_process(&self, dir: &Path) -> Option<ProcessIdentity> {
        let trusted_uids = [nix::unistd::geteuid().as_raw(), machine_user_id(dir)];
        let claims_dir = |pid: u32| (self.claimed_dir)(pid).as_deref() == Some(dir);
        let has_trusted_user = |pid: u32| {
            fs::metadata(format!("/proc/{pid}")).is_ok_and(|metadata| trusted_uids.contains(&metadata.uid()))
        };
        let pid = process::all_pids()
            .into_iter()
            .find(|&pid| claims_dir(pid) && has_trusted_user(pid))?;
        ProcessIdentity::of(pid).filter(ProcessIdentity::is_alive)
    }

    /// Looks up a machine that an earlier owner may have started, and adds its process to the record if that
    /// is missing.
    pub(crate) fn find(&self, id: &MachineId) -> Result<MachineLookup, HypervisorError> {
        let dir = self.dir_of(id);
        let Some(mut intent) = Intent::read(&dir)? else {
            return Ok(MachineLookup::Absent);
        };
        if let Some(process) = self.process_of(&dir, &intent) {
            let is_recorded = intent.run.as_ref().is_some_and(|run| run.process == process);
            if !is_recorded {
                // The owner died after spawning the process but before recording it. The record was written
                // just before the spawn, so its modification time approximates the start time.
                let started_at_unix_ms = modified_unix_ms(&dir.join(intent::INTENT_FILE));
                intent.run = Some(RunRecord {
                    process,
                    started_at_unix_ms,
                });
                intent.ended = None;
                intent.write(&dir)?;
            }
            return Ok(MachineLookup::Running(dir, intent));
        }

        let reason = if let Some(recorded_reason) = &intent.ended {
            recorded_reason.clone()
        } else if intent.boot_id != host_boot_id() {
            ExitReason::HostRebooted
        } else if intent.run.is_some() {
            // A process was recorded, but its exit was not.
            ExitReason::Crashed
        } else {
            ExitReason::NeverRan
        };
        Ok(MachineLookup::Ended(intent, reason))
    }

    /// Records how a machine without a process exited, unless that is already recorded.
    pub(crate) fn record_exit(&self, mut intent: Intent, reason: &ExitReason) -> Result<(), HypervisorError> {
        if intent.ended.is_some() {
            return Ok(());
        }
        intent.ended = Some(reason.clone());
        intent.run = None;
        intent.write(&self.dir_of(&intent.spec.id))
    }

    /// Cleans up after a failed start: kills any remaining process and records that the machine never ran. If
    /// the kill fails, the record is left unchanged, so that the process can still be found.
    pub(crate) async fn clear_failed_start(&self, dir: &Path, mut intent: Intent) {
        if let Some(process) = self.process_of(dir, &intent)
            && let Err(error) = kill(&process, dir).await
        {
            tracing::error!(pid = process.pid, %error, "cannot kill a machine that failed to start");
            return;
        }
        intent.run = None;
        intent.ended = Some(ExitReason::NeverRan);
        if let Err(error) = intent.write(dir) {
            tracing::warn!(%error, "cannot record a failed start");
        }
    }

    /// Kills the process that claims the machine's directory. It is identified by its command line alone, so
    /// this works even if the record is unreadable or the monitor does not respond.
    pub(crate) async fn kill_claiming_process(&self, id: &MachineId) -> Result<(), HypervisorError> {
        let dir = self.dir_of(id);
        match self.claiming_process(&dir) {
            Some(process) => kill(&process, &dir).await,
            None => Ok(()),
        }
    }

    /// Removes all files of a machine. Fails if the machine still has a process.
    pub(crate) fn remove(&self, id: &MachineId) -> Result<(), HypervisorError> {
        let dir = self.dir_of(id);
        if let Some(process) = self.claiming_process(&dir) {
            let error = io::Error::other(format!("process {} is still alive", process.pid));
            return Err(HypervisorError::io("remove", dir)(error));
        }
        remove_dir_tree(&dir)
    }

    /// Lists the machines that have a directory, and the *orphans*: processes that claim a directory, but are
    /// not the process in its intent record.
    pub(crate) fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let mut machines = Vec::new();
        let entries = fs::read_dir(&self.root).map_err(HypervisorError::io("list", &self.root))?;
        for entry in entries {
            let entry = entry.map_err(HypervisorError::io("list", &self.root))?;
            if let Ok(name) = entry.file_name().into_string()
                && let Ok(id) = MachineId::try_from(name)
            {
                machines.push(id);
            }
        }
        machines.sort();

        let mut orphans = Vec::new();
        for pid in process::all_pids() {
            let Some(dir) = (self.claimed_dir)(pid).filter(|dir| dir.starts_with(&self.root)) else {
                continue;
            };
            let recorded_process = match Intent::read(&dir) {
                Ok(Some(intent)) => self.process_of(&dir, &intent),
                Ok(None) | Err(_) => None,
            };
            if recorded_process.is_none_or(|process| process.pid != pid) {
                orphans.push(format!(
                    "process {pid} of `{}` belongs to no record",
                    dir.display()
                ));
            }
        }
        Ok(Inventory { machines, orphans })
    }
}

/// Kills a machine's verified process and waits for it to exit.
pub(crate) async fn kill(process: &ProcessIdentity, dir: &Path) -> Result<(), HypervisorError> {
    if let Err(errno) = process.kill() {
        return Err(HypervisorError::io("kill the process of", dir)(errno.into()));
    }
    if process.wait_for_exit(KILL_TIMEOUT).await {
        return Ok(());
    }
    Err(timed_out("the exit of a killed process", KILL_TIMEOUT))
}

/// Spawns a machine's process, writes its identity to the intent record, and waits until `connect` succeeds.
///
/// Dropping this future does not kill the process. The record is on disk, so the next owner will find it.
pub(crate) async fn launch<T, F>(
    mut command: Command,
    program: &'static str,
    dir: &Path,
    stderr_log: &Path,
    intent: &mut Intent,
    connect: impl FnOnce(Intent) -> F,
) -> Result<T, HypervisorError>
where
    F: Future<Output = Result<T, HypervisorError>>,
{
    let program_error = |message: String| HypervisorError::Program { program, message };
    process::set_cloexec_on_inherited_fds();
    let mut child: Child = command
        .spawn()
        .map_err(|e| program_error(format!("cannot start it: {e}")))?;
    // The command holds descriptors that only the child may keep open.
    drop(command);

    let process = child.id().and_then(ProcessIdentity::of);
    let process = process.ok_or_else(|| program_error("it exited during startup".to_owned()))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    intent.run = Some(RunRecord {
        process,
        started_at_unix_ms: i64::try_from(now.as_millis()).unwrap_or(i64::MAX),
    });
    intent.write(dir)?;

    let connected = tokio::select! {
        status = child.wait() => {
            let status = status.map_err(|error| program_error(error.to_string()))?;
            return Err(program_error(exit_message(stderr_log, status)));
        }
        connected = connect(intent.clone()) => connected,
    };
    match connected {
        Ok(machine) => Ok(machine),
        // The process has rejected a request and given its reason, so there is no exit to wait for.
        Err(error @ HypervisorError::Refused { .. }) => Err(error),
        // The process may have died while we were connecting. Its error output then explains more than the
        // broken connection does.
        Err(error) => match timeout(FAILED_START_EXIT_TIMEOUT, child.wait()).await {
            Ok(Ok(status)) => Err(program_error(exit_message(stderr_log, status))),
            _ => Err(error),
        },
    }
}

/// Waits until a newly spawned process has created its socket.
pub(crate) async fn wait_for_socket(socket: &Path) -> Result<(), HypervisorError> {
    let socket_created = async {
        while !socket.exists() {
            tokio::time::sleep(SPAWN_POLL_INTERVAL).await;
        }
    };
    timeout(SPAWN_TIMEOUT, socket_created)
        .await
        .map_err(|_| timed_out("the start of the hypervisor", SPAWN_TIMEOUT))
}

fn create_private_dir(dir: &Path) -> Result<(), HypervisorError> {
    durable::create_dir_all(dir, durable::PRIVATE_DIR_MODE).map_err(HypervisorError::io("make", dir))
}

/// Formats the last non-empty line of a process's error log together with its exit status.
pub(crate) fn exit_message(stderr_log: &Path, status: std::process::ExitStatus) -> String {
    let text = fs::read_to_string(stderr_log).unwrap_or_default();
    let last_line = text
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .unwrap_or("no message");
    format!("{last_line} ({status})")
}

/// Returns the modification time of a file, or 0 if it is unknown.
fn modified_unix_ms(path: &Path) -> i64 {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    let modified = modified.unwrap_or(UNIX_EPOCH);
    let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
}
