//! Pid files that identify a process by pid and start time, because pids are reused.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use hearth_disk::durable;

/// Uniquely identifies a process by its pid and start time (clock ticks since boot, field 22 of
/// /proc/PID/stat).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) pid: u32,
    start: u64,
}

impl Known {
    /// Looks up the process that currently has `pid`. Returns `None` if there is none, or if it has exited
    /// and not been reaped.
    pub(crate) fn now(pid: u32) -> Option<Known> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The second field is the program's name in parentheses, and may contain any character, including
        // spaces.
        let (_, rest) = stat.rsplit_once(')')?;
        let mut fields = rest.split_whitespace();
        if matches!(fields.next()?, "Z" | "X") {
            return None;
        }
        // The state is field 3, so skipping 18 more fields reaches the start time in field 22.
        let start = fields.nth(18)?.parse().ok()?;
        Some(Known { pid, start })
    }

    pub(crate) fn is_alive(self) -> bool {
        Known::now(self.pid) == Some(self)
    }
}

/// Writes `PID START` atomically through a rename. If the write fails, it is retried once after freeing disk
/// space.
pub(crate) fn write(path: &Path, pid: u32) -> Result<()> {
    let known = Known::now(pid).with_context(|| format!("process {pid} has already exited"))?;
    let new = path.with_extension("new");
    let write = || fs::write(&new, format!("{} {}\n", known.pid, known.start));
    write()
        .or_else(|_| {
            if let Some(data_dir) = path.ancestors().nth(2) {
                crate::stored::make_room(data_dir, chainfire_server::release_for_pid_file);
            }
            write()
        })
        .and_then(|()| durable::rename_volatile(&new, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the process that the file identifies, if it is still running.
pub(crate) fn read(path: &Path) -> Option<Known> {
    let text = fs::read_to_string(path).ok()?;
    let (pid, start) = text.trim().split_once(' ')?;
    let known = Known {
        pid: pid.parse().ok()?,
        start: start.parse().ok()?,
    };
    known.is_alive().then_some(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_file_names_one_process_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.pid");
        write(&path, std::process::id()).unwrap();
        assert_eq!(read(&path).map(|k| k.pid), Some(std::process::id()));
        // The same pid with a different start time is a different process.
        fs::write(&path, format!("{} 1\n", std::process::id())).unwrap();
        assert_eq!(read(&path), None);
    }
}
