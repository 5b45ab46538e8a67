//! Rotates a process's log file while it runs.
//!
//! The process renames the file and reopens its own standard output and error. Unlike copying and truncating,
//! this loses no line. It also needs no help from the supervisor, which may be of an older release.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;

const MAX_LOG_BYTES: u64 = 16 << 20;
/// Number of rotated files to keep: `NAME.log.1` to `NAME.log.3`.
const MAX_ROTATED_FILES: u32 = 3;
/// Minimum time between two size checks. Every log line triggers a check.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time to wait for a log line before checking anyway, because child processes write to the file too.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(20);
const STDERR: &str = "/proc/self/fd/2";

/// Rotates `log` if it exceeds the size limit, discarding the oldest rotated file.
pub(crate) fn rotate_if_large(log: &Path) -> io::Result<()> {
    if !fs::metadata(log).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        return Ok(());
    }
    let rotated_path = |number: u32| log.with_extension(format!("log.{number}"));
    for number in (1..MAX_ROTATED_FILES).rev() {
        if rotated_path(number).exists() {
            durable::rename_volatile(&rotated_path(number), &rotated_path(number + 1))?;
        }
    }
    durable::rename_volatile(log, &rotated_path(1))
}

/// Starts the rotation thread if standard error is a file named `log/NAME.log`. Does nothing for the journal
/// or a terminal.
pub(crate) fn start() {
    let is_log = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == "log")
            && path.parent().is_some_and(|parent| parent.ends_with("log"))
    };
    let Some(log) = fs::read_link(STDERR).ok().filter(is_log) else {
        return;
    };
    let rotate = move || {
        let mut failing = false;
        loop {
            // The hook that is registered below unparks this thread for every log line.
            std::thread::park_timeout(MAX_CHECK_INTERVAL);
            let outcome = rotate_if_large(&log).and_then(|()| reopen_if_moved(&log));
            // Log only the first of consecutive failures.
            if !failing && let Err(error) = &outcome {
                tracing::warn!(%error, "cannot rotate the log");
            }
            failing = outcome.is_err();
            std::thread::sleep(MIN_CHECK_INTERVAL);
        }
    };
    match std::thread::Builder::new()
        .name("log-rotation".to_owned())
        .spawn(rotate)
    {
        Ok(rotator) => hearth_service::telemetry::before_write(Box::new(move || rotator.thread().unpark())),
        Err(error) => tracing::warn!(%error, "cannot start log rotation"),
    }
}

/// Reopens standard output and error if `log` is no longer the open file, because it was rotated, or moved or
/// deleted by the operator.
fn reopen_if_moved(log: &Path) -> io::Result<()> {
    let open_inode = fs::metadata(STDERR)?.ino();
    if fs::metadata(log).is_ok_and(|file| file.ino() == open_inode) {
        return Ok(());
    }
    let file = File::options().create(true).append(true).open(log)?;
    nix::unistd::dup2_stdout(&file)?;
    Ok(nix::unistd::dup2_stderr(&file)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_is_renamed_and_three_old_ones_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("a.log");
        // Each file is recognised by how far it exceeds the limit. The last file is exactly at the limit, so
        // it is not rotated.
        for extra in [1, 2, 3, 4, 0] {
            File::create(&log)
                .unwrap()
                .set_len(MAX_LOG_BYTES + extra)
                .unwrap();
            rotate_if_large(&log).unwrap();
        }
        let extra = |name| {
            fs::metadata(directory.path().join(name))
                .ok()
                .map(|file| file.len() - MAX_LOG_BYTES)
        };
        let extra_bytes = ["a.log", "a.log.1", "a.log.2", "a.log.3", "a.log.4"].map(extra);
        assert_eq!(extra_bytes, [Some(0), Some(4), Some(3), Some(2), None]);
    }
}
