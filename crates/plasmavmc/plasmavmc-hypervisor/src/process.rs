//! Identifies and signals processes by pid, start time and boot ID, never by name.

use std::fs;
use std::os::fd::BorrowedFd;
use std::time::Duration;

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

/// Returns the fields of `/proc/PID/stat` that follow the command name, starting with field 3.
fn read_stat_fields(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the command name in parentheses, and may itself contain spaces and parentheses.
    Some(stat.get(stat.rfind(')')? + 2..)?.to_owned())
}

/// Returns the CPU time that a process has used, or `None` if the process does not exist.
#[must_use]
pub fn cpu_time_ms(pid: u32) -> Option<u64> {
    let stat = read_stat_fields(pid)?;
    // Fields 14 and 15 are the user and system times.
    let times = stat
        .split(' ')
        .skip(11)
        .take(2)
        .map(|ticks| ticks.parse::<u64>().ok());
    Some(times.sum::<Option<u64>>()? * TICK_MS)
}

/// Returns the start time and the state letter of a process, or `None` if it does not exist.
fn start_ticks_and_state(pid: u32) -> Option<(u64, char)> {
    let stat = read_stat_fields(pid)?;
    let mut fields = stat.split(' ');
    let state = fields.next()?.chars().next()?;
    // The state is field 3, and the start time is field 22.
    let ticks = fields.nth(18)?.parse().ok()?;
    Some((ticks, state))
}

impl ProcessIdentity {
    /// Returns the identity of the process that currently has this pid.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        let (start_ticks, _) = start_ticks_and_state(pid)?;
        Some(Self {
            pid,
            start_ticks,
            boot_id: host_boot_id(),
        })
    }

    /// Whether this exact process is still running. A zombie counts as exited, because it no longer holds any
    /// files.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.boot_id.is_empty()
            && self.boot_id == host_boot_id()
            && start_ticks_and_state(self.pid)
                .is_some_and(|(ticks, state)| ticks == self.start_ticks && state != 'Z')
    }

    /// Sends `SIGKILL`, unless the process has already exited.
    pub fn kill(&self) -> Result<(), Errno> {
        self.signal(Signal::SIGKILL)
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
    fs::read(format!("/proc/{pid}/cmdline"))
        .map(|raw| {
            raw.split(|b| *b == 0)
                .filter(|a| !a.is_empty())
                .map(|a| String::from_utf8_lossy(a).into_owned())
                .collect()
        })
        .unwrap_or_default()
}

/// Returns the IDs of all current processes.
pub(crate) fn all_pids() -> Vec<u32> {
    fs::read_dir("/proc")
        .map(|dir| {
            dir.flatten()
                .filter_map(|e| e.file_name().to_str()?.parse().ok())
                .collect()
        })
        .unwrap_or_default()
}

/// Marks all descriptors above stderr close-on-exec. Otherwise machines would inherit files that our parent
/// left open (a lock, a log) and hold them for as long as they run. Files that this program opens itself are
/// already close-on-exec.
#[expect(unsafe_code, reason = "a file that is only known by its number is borrowed")]
pub(crate) fn set_cloexec_on_inherited_fds() {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let fds = entries.filter_map(|e| e.file_name().to_str()?.parse::<i32>().ok());
    for fd in fds.filter(|n| *n > nix::libc::STDERR_FILENO) {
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
        assert!(
            !ProcessIdentity {
                start_ticks: current.start_ticks + 1,
                ..current.clone()
            }
            .is_alive(),
            "reused pid"
        );
        assert!(
            !ProcessIdentity {
                boot_id: "another".to_owned(),
                ..current.clone()
            }
            .is_alive(),
            "earlier boot"
        );
        assert!(all_pids().contains(&current.pid));
        assert!(!arguments(current.pid).is_empty());
    }

    #[test]
    fn a_zombie_is_not_alive() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let identity = ProcessIdentity::of(child.id());
        std::thread::sleep(Duration::from_millis(300));
        if let Some(identity) = identity {
            assert!(!identity.is_alive());
        }
        child.wait().unwrap();
    }
}
