//! Pid files that identify a process by pid and start time, because pids are reused.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use hearth_disk::durable;

/// Uniquely identifies a process by its pid and start time (clock ticks since boot, field 22 of
/// /proc/PID/stat).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessIdentity {
    pub(crate) pid: u32,
    start_ticks: u64,
}

impl ProcessIdentity {
    /// Looks up the process that currently has `pid`. Returns `None` if there is none, or if it has exited
    /// and not been reaped.
    pub(crate) fn lookup(pid: u32) -> Option<ProcessIdentity> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let stat = hearth_types::ProcessStat::parse(&stat).filter(|stat| !stat.has_exited)?;
        Some(ProcessIdentity {
            pid,
            start_ticks: stat.start_ticks,
        })
    }

    pub(crate) fn is_alive(self) -> bool {
        ProcessIdentity::lookup(self.pid) == Some(self)
    }
}

/// Writes `PID START` atomically through a rename. If the write fails, it is retried once after freeing disk
/// space.
pub(crate) fn write(path: &Path, pid: u32) -> Result<()> {
    let process =
        ProcessIdentity::lookup(pid).with_context(|| format!("process {pid} has already exited"))?;
    let temp_path = path.with_extension("new");
    let write_temp_file = || fs::write(&temp_path, format!("{} {}\n", process.pid, process.start_ticks));
    let mut written = write_temp_file();
    if written.is_err() {
        // The path is `DATA/run/FILE`, so the data directory is two levels up.
        if let Some(data_dir) = path.ancestors().nth(2) {
            crate::store_check::release_disk_reserves(data_dir, chainfire_server::release_for_pid_file);
        }
        written = write_temp_file();
    }
    written
        .and_then(|()| durable::rename_volatile(&temp_path, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the process that the file identifies, if it is still running.
pub(crate) fn read(path: &Path) -> Option<ProcessIdentity> {
    let text = fs::read_to_string(path).ok()?;
    let (pid, start) = text.trim().split_once(' ')?;
    let process = ProcessIdentity {
        pid: pid.parse().ok()?,
        start_ticks: start.parse().ok()?,
    };
    process.is_alive().then_some(process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_file_names_one_process_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.pid");
        write(&path, std::process::id()).unwrap();
        assert_eq!(read(&path).map(|process| process.pid), Some(std::process::id()));
        // The same pid with a different start time is a different process.
        fs::write(&path, format!("{} 1\n", std::process::id())).unwrap();
        assert_eq!(read(&path), None);
    }
}
