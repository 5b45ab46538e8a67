//! Identifies and signals processes by pid, start time and boot ID, never by name.

use std::fs;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use hearth_types::ProcessStat;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// How often to check whether a process has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Identifies one process. A pid alone can be reused, but the combination of pid, start time and boot ID
/// cannot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    pub pid: u32,
    /// Start time in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start_ticks: u64,
    /// The host's boot ID when the process was running.
    pub boot_id: String,
}

/// Returns the ID of the host's current boot.
///
/// The ID is empty if the kernel does not provide it. No recorded process is then considered alive.
#[must_use]
pub fn host_boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|t| t.trim().to_owned())
        .unwrap_or_default()
}

/// The length of the clock tick in which Linux reports CPU times, on every architecture.
const TICK_MS: u64 = 10;

fn read_stat(pid: u32) -> Option<ProcessStat> {
    ProcessStat::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns the CPU time that a process has used, or `None` if the process does not exist.
#[must_use]
pub fn cpu_time_ms(pid: u32) -> Option<u64> {
    Some(read_stat(pid)?.cpu_ticks * TICK_MS)
}

impl ProcessIdentity {
    /// Returns the identity of the process that currently has this pid.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        Some(Self {
            pid,
            start_ticks: read_stat(pid)?.start_ticks,
            boot_id: host_boot_id(),
        })
    }

    /// Whether this exact process is still running, and so may still hold its disks and ports.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let is_from_this_boot = !self.boot_id.is_empty() && self.boot_id == host_boot_id();
        if !is_from_this_boot {
            return false;
        }
        read_stat(self.pid).is_some_and(|stat| stat.start_ticks == self.start_ticks && !stat.has_exited)
    }

    /// Sends `SIGKILL`, unless the process has already exited.
    pub fn kill(&self) -> Result<(), Errno> {
        self.signal(Signal::SIGKILL)
    }

    /// Sends `SIGTERM`, unless the process has already exited.
    pub(crate) fn terminate(&self) -> Result<(), Errno> {
        self.signal(Signal::SIGTERM)
    }

    /// Sends `SIGSTOP`, unless the process has already exited.
    pub fn pause(&self) -> Result<(), Errno> {
        self.signal(Signal::SIGSTOP)
    }

    /// Sends `SIGCONT`, unless the process has already exited.
    pub fn resume(&self) -> Result<(), Errno> {
        self.signal(Signal::SIGCONT)
    }

    fn signal(&self, signal: Signal) -> Result<(), Errno> {
        // The pid may have been reused by an unrelated process.
        if !self.is_alive() {
            return Ok(());
        }
        let Ok(pid) = i32::try_from(self.pid) else {
            return Err(Errno::EINVAL);
        };
        match kill(Pid::from_raw(pid), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Waits for the process to exit. Returns `false` if it is still alive after `limit`.
    pub(crate) async fn wait_for_exit(&self, limit: Duration) -> bool {
        let exited = async {
            while self.is_alive() {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(limit, exited).await.is_ok()
    }
}

/// Returns the command line of a process. It is empty for kernel threads and for processes that have exited.
pub(crate) fn arguments(pid: u32) -> Vec<String> {
    let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    cmdline
        .split(|byte| *byte == 0)
        .filter(|argument| !argument.is_empty())
        .map(|argument| String::from_utf8_lossy(argument).into_owned())
        .collect()
}

/// Returns the IDs of all current processes.
pub(crate) fn all_pids() -> Vec<u32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Marks all descriptors above stderr close-on-exec. Otherwise machines would inherit files that our parent
/// left open (a lock, a log) and hold them for as long as they run. Files that this program opens itself are
/// already close-on-exec.
#[expect(unsafe_code, reason = "a file that is only known by its number is borrowed")]
pub(crate) fn set_cloexec_on_inherited_fds() {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let fds = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for fd in fds.filter(|fd| *fd > nix::libc::STDERR_FILENO) {
        // SAFETY: the descriptor is borrowed only for this one call, which reads and writes no memory. If it
        // has been closed in the meantime, the call fails. If it has been reused for another file, that file
        // must not be inherited either.
        let file = unsafe { BorrowedFd::borrow_raw(fd) };
        let _ = fcntl(file, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_do_not_inherit_files_left_open_by_the_parent() {
        let file = fs::File::open("/dev/zero").unwrap();
        // Clear close-on-exec, as for a file that was inherited.
        fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty())).unwrap();
        let link = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
        let child_inherits_file = || {
            let output = std::process::Command::new("readlink")
                .arg(&link)
                .output()
                .unwrap();
            String::from_utf8_lossy(&output.stdout).contains("/dev/zero")
        };
        assert!(child_inherits_file());
        set_cloexec_on_inherited_fds();
        assert!(!child_inherits_file());
    }

    #[test]
    fn identity_does_not_match_a_reused_pid_or_an_earlier_boot() {
        let current = ProcessIdentity::of(std::process::id()).unwrap();
        assert!(current.is_alive());
        let reused_pid = ProcessIdentity {
            start_ticks: current.start_ticks + 1,
            ..current.clone()
        };
        assert!(!reused_pid.is_alive(), "reused pid");
        let earlier_boot = ProcessIdentity {
            boot_id: "another".to_owned(),
            ..current.clone()
        };
        assert!(!earlier_boot.is_alive(), "earlier boot");
        assert!(all_pids().contains(&current.pid));
        assert!(!arguments(current.pid).is_empty());
    }

    #[test]
    fn a_zombie_is_not_alive() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let identity = ProcessIdentity::of(child.id());
        // The child exits at once, and stays a zombie until the `wait` below.
        std::thread::sleep(Duration::from_millis(300));
        if let Some(identity) = identity {
            assert!(!identity.is_alive());
        }
        child.wait().unwrap();
    }
}
