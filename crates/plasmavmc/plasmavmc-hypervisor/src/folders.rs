//! Per-machine directories and the processes that belong to them, shared by all backends that spawn
//! processes.
//!
//! Each backend provides a [`Claim`] that reads from a process's command line which directory the process
//! claims. Everything else is the same for all backends: which processes are alive, how a machine exited, and
//! what may be killed.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearth_disk::durable;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::intent::{self, Ended, Intent, Run};
use crate::process::{self, ProcessIdentity};
use crate::{HypervisorError, Inventory, MachineId, host_boot_id};

/// How long to wait for a killed process to exit.
const KILL_LIMIT: Duration = Duration::from_secs(10);
/// How long to wait for a new process to create its socket.
const SPAWN_LIMIT: Duration = Duration::from_secs(30);
const SPAWN_POLL: Duration = Duration::from_millis(10);
/// How long to wait for a process to exit after connecting to it has failed, so that its error output can be
/// reported.
const LAST_WORDS_LIMIT: Duration = Duration::from_secs(2);
/// The first user ID for machines. Neither accounts nor containers use IDs from here on (see systemd's
/// `UIDS-GIDS.md`).
pub(crate) const FIRST_USER: u32 = 0x7000_0000;

/// Returns the machine directory named on the command line of process `pid`, if the process is one of this
/// backend's.
pub(crate) type Claim = fn(u32) -> Option<PathBuf>;

/// The state of a machine according to its directory.
#[derive(Debug)]
pub(crate) enum Found {
    /// The machine's process is alive, and the intent record identifies it.
    Running(PathBuf, Intent),
    /// The machine has no process any more.
    Ended(Intent, Ended),
    /// There is no intent record for the machine.
    Absent,
}

/// The machine directories of one backend.
#[derive(Debug, Clone)]
pub(crate) struct Folders {
    root: PathBuf,
    claim: Claim,
}

impl Folders {
    /// Opens `root`, creating it with owner-only permissions if it is missing.
    pub(crate) fn open(root: &Path, claim: Claim) -> Result<Self, HypervisorError> {
        make_private(root)?;
        let root = root
            .canonicalize()
            .map_err(HypervisorError::io("resolve", root))?;
        Ok(Self { root, claim })
    }

    pub(crate) fn of(&self, id: &MachineId) -> PathBuf {
        self.root.join(id.as_str())
    }

    /// Creates the directory of a machine that is about to start. Fails if the machine is already running.
    pub(crate) fn make_for_start(&self, id: &MachineId) -> Result<PathBuf, HypervisorError> {
        let folder = self.of(id);
        make_private(&folder)?;
        if let Some(earlier) = Intent::read(&folder)?
            && self.process_of(&folder, &earlier).is_some()
        {
            return Err(HypervisorError::AlreadyRunning(id.to_string()));
        }
        Ok(folder)
    }

    /// Returns the live process of an intent record. If the record names no process yet, this is the process
    /// that claims the directory.
    pub(crate) fn process_of(&self, folder: &Path, intent: &Intent) -> Option<ProcessIdentity> {
        match &intent.run {
            Some(run) => run.process.is_alive().then(|| run.process.clone()),
            None => self.claimant(folder),
        }
    }

    /// Returns the process whose command line claims the directory. Any user can forge a command line, so the
    /// process must run as our user or as the machine's user.
    pub(crate) fn claimant(&self, folder: &Path) -> Option<ProcessIdentity> {
        let ours = [nix::unistd::geteuid().as_raw(), own_user(folder)];
        let pid = process::all().into_iter().find(|pid| {
            (self.claim)(*pid).as_deref() == Some(folder)
                && fs::metadata(format!("/proc/{pid}")).is_ok_and(|m| ours.contains(&m.uid()))
        })?;
        ProcessIdentity::of(pid).filter(ProcessIdentity::is_alive)
    }

    /// Looks up a machine that an earlier owner may have started, and adds its process to the record if that
    /// is missing.
    pub(crate) fn find(&self, id: &MachineId) -> Result<Found, HypervisorError> {
        let folder = self.of(id);
        let Some(mut intent) = Intent::read(&folder)? else {
            return Ok(Found::Absent);
        };
        if let Some(process) = self.process_of(&folder, &intent) {
            if intent.run.as_ref().map(|r| &r.process) != Some(&process) {
                // The owner died after spawning the process but before recording it. The record was written
                // just before the spawn, so its modification time approximates the start time.
                let started_at_unix_ms = modified_unix_ms(&folder.join(intent::FILE));
                intent.run = Some(Run {
                    process,
                    started_at_unix_ms,
                });
                intent.ended = None;
                intent.write(&folder)?;
            }
            return Ok(Found::Running(folder, intent));
        }
        let ended = match (&intent.ended, &intent.run) {
            (Some(ended), _) => ended.clone(),
            _ if intent.boot_id != host_boot_id() => Ended::HostRebooted,
            (None, Some(_)) => Ended::Crashed,
            (None, None) => Ended::NeverRan,
        };
        Ok(Found::Ended(intent, ended))
    }

    /// Records how a machine without a process exited, unless that is already recorded.
    pub(crate) fn note_end(&self, mut intent: Intent, ended: &Ended) -> Result<(), HypervisorError> {
        if intent.ended.is_some() {
            return Ok(());
        }
        intent.ended = Some(ended.clone());
        intent.run = None;
        intent.write(&self.of(&intent.spec.id))
    }

    /// Cleans up after a failed start: kills any remaining process and records that the machine never ran. If
    /// the kill fails, the record is left unchanged, so that the process can still be found.
    pub(crate) async fn clear_failed_start(&self, folder: &Path, mut intent: Intent) {
        if let Some(process) = self.process_of(folder, &intent)
            && let Err(error) = kill(&process, folder).await
        {
            tracing::error!(pid = process.pid, %error, "cannot kill a machine that failed to start");
            return;
        }
        intent.run = None;
        intent.ended = Some(Ended::NeverRan);
        if let Err(error) = intent.write(folder) {
            tracing::warn!(%error, "cannot record a failed start");
        }
    }

    /// Kills the process that claims the machine's directory. It is identified by its command line alone, so
    /// this works even if the record is unreadable or the monitor does not respond.
    pub(crate) async fn kill_claimant(&self, id: &MachineId) -> Result<(), HypervisorError> {
        let folder = self.of(id);
        match self.claimant(&folder) {
            Some(process) => kill(&process, &folder).await,
            None => Ok(()),
        }
    }

    /// Removes all files of a machine. Fails if the machine still has a process.
    pub(crate) fn remove(&self, id: &MachineId) -> Result<(), HypervisorError> {
        let folder = self.of(id);
        if let Some(process) = self.claimant(&folder) {
            let error = io::Error::other(format!("process {} is still alive", process.pid));
            return Err(HypervisorError::io("remove", folder)(error));
        }
        remove_folder(&folder)
    }

    /// Lists the machines that have a directory, and the processes that claim one but do not match its
    /// record.
    pub(crate) fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let mut machines = Vec::new();
        let entries = fs::read_dir(&self.root).map_err(HypervisorError::io("list", &self.root))?;
        for entry in entries {
            let entry = entry.map_err(HypervisorError::io("list", &self.root))?;
            if let Some(id) = entry
                .file_name()
                .to_str()
                .and_then(|n| MachineId::try_from(n.to_owned()).ok())
            {
                machines.push(id);
            }
        }
        machines.sort();
        let mut orphans = Vec::new();
        for pid in process::all() {
            let Some(folder) = (self.claim)(pid).filter(|f| f.starts_with(&self.root)) else {
                continue;
            };
            let known = Intent::read(&folder)
                .ok()
                .flatten()
                .and_then(|i| self.process_of(&folder, &i));
            if known.is_none_or(|p| p.pid != pid) {
                orphans.push(format!(
                    "process {pid} of `{}` belongs to no record",
                    folder.display()
                ));
            }
        }
        Ok(Inventory { machines, orphans })
    }
}

/// Kills a machine's verified process and waits for it to exit.
pub(crate) async fn kill(process: &ProcessIdentity, folder: &Path) -> Result<(), HypervisorError> {
    process
        .kill()
        .map_err(|e| HypervisorError::io("kill the process of", folder)(e.into()))?;
    if process.wait_end(KILL_LIMIT).await {
        return Ok(());
    }
    Err(timed_out("the exit of a killed process", KILL_LIMIT))
}

/// Spawns a machine's process, writes its identity to the intent record, and waits until `connect` succeeds.
///
/// Dropping this future does not kill the process. The record is on disk, so the next owner will find it.
pub(crate) async fn launch<T, F>(
    mut command: Command,
    program: &'static str,
    (folder, errors): (&Path, &Path),
    intent: &mut Intent,
    connect: impl FnOnce(Intent) -> F,
) -> Result<T, HypervisorError>
where
    F: Future<Output = Result<T, HypervisorError>>,
{
    let failed = |message: String| HypervisorError::Program { program, message };
    process::keep_inherited_files();
    let mut child: Child = command
        .spawn()
        .map_err(|e| failed(format!("cannot start it: {e}")))?;
    // The command holds descriptors that only the child may keep open.
    drop(command);
    let process = child.id().and_then(ProcessIdentity::of);
    let process = process.ok_or_else(|| failed("it exited during startup".to_owned()))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    intent.run = Some(Run {
        process,
        started_at_unix_ms: i64::try_from(now.as_millis()).unwrap_or(i64::MAX),
    });
    intent.write(folder)?;
    let connected = tokio::select! {
        status = child.wait() => {
            return Err(failed(last_words(errors, status.map_err(|e| failed(e.to_string()))?)));
        }
        connected = connect(intent.clone()) => connected,
    };
    // If the process died while we were connecting, its error output explains more than the broken connection
    // does.
    match connected {
        Ok(machine) => Ok(machine),
        Err(error @ HypervisorError::Refused { .. }) => Err(error),
        Err(error) => match timeout(LAST_WORDS_LIMIT, child.wait()).await {
            Ok(Ok(status)) => Err(failed(last_words(errors, status))),
            _ => Err(error),
        },
    }
}

/// Waits until a newly spawned process has created its socket.
pub(crate) async fn wait_for_socket(socket: &Path) -> Result<(), HypervisorError> {
    let there = async {
        while !socket.exists() {
            tokio::time::sleep(SPAWN_POLL).await;
        }
    };
    timeout(SPAWN_LIMIT, there)
        .await
        .map_err(|_| timed_out("the start of the hypervisor", SPAWN_LIMIT))
}

pub(crate) fn timed_out(what: &'static str, limit: Duration) -> HypervisorError {
    HypervisorError::Timeout {
        what,
        limit_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
    }
}

pub(crate) fn remove_file(path: &Path) -> Result<(), HypervisorError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(HypervisorError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn remove_folder(path: &Path) -> Result<(), HypervisorError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(HypervisorError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Returns the user and group ID for a machine that does not run as its owner. The ID is a hash of the
/// machine's name, so every owner computes the same one. Two machines collide with a probability of 1 in
/// 2^27.
pub(crate) fn own_user(folder: &Path) -> u32 {
    FIRST_USER + stable_hash(folder.file_name().unwrap_or_default()) % (1 << 27)
}

/// Computes the FNV-1a hash, which unlike the standard hasher is the same in every build.
pub(crate) fn stable_hash(text: &std::ffi::OsStr) -> u32 {
    text.as_encoded_bytes()
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        })
}

fn make_private(folder: &Path) -> Result<(), HypervisorError> {
    durable::create_dir_all(folder, durable::PRIVATE_DIR).map_err(HypervisorError::io("make", folder))
}

/// Formats the last non-empty line of a process's error log together with its exit status.
pub(crate) fn last_words(errors: &Path, status: std::process::ExitStatus) -> String {
    let text = fs::read_to_string(errors).unwrap_or_default();
    let last = text
        .lines()
        .rfind(|l| !l.trim().is_empty())
        .unwrap_or("no message");
    format!("{last} ({status})")
}

fn modified_unix_ms(path: &Path) -> i64 {
    let since = fs::metadata(path).and_then(|m| m.modified()).ok();
    let since = since
        .and_then(|t| t.duration_since(UNIX_EPOCH).ok())
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
