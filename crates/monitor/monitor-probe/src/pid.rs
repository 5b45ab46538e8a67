//! Inspects this machine's processes through `/proc`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use hearth_types::ProcessStat;

/// Identifies a process by its pid and start time. The start time guards against pid reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessHandle {
    pub pid: u32,
    start_ticks: u64,
}

/// Converts clock ticks to a duration. `/proc` reports hundredths of a second, regardless of the kernel's own
/// tick rate.
const fn ticks_to_duration(count: u64) -> Duration {
    Duration::from_millis(count.saturating_mul(10))
}

/// Returns `None` if the process has exited.
fn read_stat(pid: u32) -> Option<ProcessStat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    ProcessStat::parse(&text).filter(|stat| !stat.has_exited)
}

impl ProcessHandle {
    /// Returns the process that currently has this pid.
    #[must_use]
    pub fn from_pid(pid: u32) -> Option<ProcessHandle> {
        Some(ProcessHandle {
            pid,
            start_ticks: read_stat(pid)?.start_ticks,
        })
    }

    /// Returns the process in a pid file, if it is still running. The file holds the pid and the start time.
    #[must_use]
    pub fn from_file(path: &Path) -> Option<ProcessHandle> {
        let text = fs::read_to_string(path).ok()?;
        let (pid, start) = text.trim().split_once(' ')?;
        let handle = ProcessHandle {
            pid: pid.parse().ok()?,
            start_ticks: start.parse().ok()?,
        };
        handle.is_alive().then_some(handle)
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(self) -> bool {
        ProcessHandle::from_pid(self.pid) == Some(self)
    }

    /// Seconds since the process started.
    #[must_use]
    pub fn age_s(self) -> Option<u64> {
        let text = fs::read_to_string("/proc/uptime").ok()?;
        let uptime_s: f64 = text.split(' ').next()?.parse().ok()?;
        let uptime = Duration::try_from_secs_f64(uptime_s).ok()?;
        Some(
            uptime
                .saturating_sub(ticks_to_duration(self.start_ticks))
                .as_secs(),
        )
    }

    /// When the process started, in seconds since 1970.
    pub(crate) fn start_time_s(self) -> Option<u64> {
        let stat = fs::read_to_string("/proc/stat").ok()?;
        let btime = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
        let boot_time_s: u64 = btime.parse().ok()?;
        Some(boot_time_s + ticks_to_duration(self.start_ticks).as_secs())
    }

    #[must_use]
    pub fn resident_bytes(self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
        let kibibytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
        Some(kibibytes << 10)
    }

    /// The sum of user and system CPU time.
    pub(crate) fn cpu_time(self) -> Option<Duration> {
        Some(ticks_to_duration(read_stat(self.pid)?.cpu_ticks))
    }

    pub(crate) fn open_files(self) -> Option<usize> {
        Some(fs::read_dir(format!("/proc/{}/fd", self.pid)).ok()?.count())
    }

    /// Sends a signal to the process if it is still running.
    #[cfg(unix)]
    pub fn signal(self, signal: nix::sys::signal::Signal) {
        if self.is_alive()
            && let Ok(pid) = i32::try_from(self.pid)
        {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspects_the_current_process() {
        let current = ProcessHandle::from_pid(std::process::id()).unwrap();
        assert!(current.is_alive());
        assert!(current.age_s().unwrap() < 3600);
        let start_time_s = current.start_time_s().unwrap();
        assert!(start_time_s.abs_diff(hearth_service::clock::now_s()) < 3600);
        assert!(current.resident_bytes().unwrap() > 1 << 20);
        assert!(current.cpu_time().is_some() && current.open_files().unwrap() >= 3);
    }
}
