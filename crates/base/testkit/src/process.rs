//! Starts, monitors, pauses and kills real processes for black-box tests. A process is killed when its handle
//! is dropped.

use std::borrow::BorrowMut;
use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_env::wait;

/// Number of trailing log lines included in an error.
const LOG_TAIL_LINES: usize = 40;

/// An error from managing a process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The process could not be started or signalled.
    #[error("process `{name}`: {source}")]
    Io { name: String, source: io::Error },
    /// The process exited unexpectedly.
    #[error("process `{name}` ended ({status}); the end of its log:\n{log}")]
    Exited {
        name: String,
        status: ExitStatus,
        log: String,
    },
    /// An expected event did not happen in time.
    #[error("process `{name}`: {event} did not happen within {timeout:?}; the end of its log:\n{log}")]
    TimedOut {
        name: String,
        event: String,
        timeout: Duration,
        log: String,
    },
}

/// A running process whose output goes to a log file. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// Whether the exit status has been collected, after which the process id may be reused.
    is_reaped: bool,
    log: PathBuf,
}

impl Process {
    /// Starts `command` and appends its stdout and stderr to the file `log`.
    pub fn spawn(
        name: &str,
        mut command: impl BorrowMut<Command>,
        log: &Path,
    ) -> Result<Process, ProcessError> {
        let command: &mut Command = command.borrow_mut();
        let mut start = || -> io::Result<Child> {
            let out = File::options().create(true).append(true).open(log)?;
            let err = out.try_clone()?;
            command.stdin(Stdio::null()).stdout(out).stderr(err).spawn()
        };
        let child = start().map_err(|source| ProcessError::Io {
            name: name.to_owned(),
            source,
        })?;
        Ok(Process {
            name: name.to_owned(),
            child,
            is_reaped: false,
            log: log.to_owned(),
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the process's output so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        let first_line = lines.len().saturating_sub(LOG_TAIL_LINES);
        lines[first_line..].join("\n")
    }

    fn io_error(&self, source: io::Error) -> ProcessError {
        ProcessError::Io {
            name: self.name.clone(),
            source,
        }
    }

    pub fn signal(&self, signal: Signal) -> Result<(), ProcessError> {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap_or(0));
        kill(pid, signal).map_err(|e| self.io_error(e.into()))
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>, ProcessError> {
        let status = self.child.try_wait().map_err(|error| self.io_error(error))?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    /// Fails with the tail of the log if the process has exited.
    pub fn check_alive(&mut self) -> Result<(), ProcessError> {
        match self.exit_status()? {
            None => Ok(()),
            Some(status) => Err(ProcessError::Exited {
                name: self.name.clone(),
                status,
                log: self.log_tail(),
            }),
        }
    }

    /// Sends SIGKILL and waits for the exit.
    ///
    /// A test may preload libfaketime to shift the process's clock. A killed process cannot remove that
    /// library's shared memory files, so they are removed here.
    pub fn kill(&mut self) -> Result<ExitStatus, ProcessError> {
        self.child.kill().map_err(|error| self.io_error(error))?;
        // The file names contain the process id. Remove the files before waiting, because another process
        // may get that id afterwards.
        if !self.is_reaped {
            for name in ["faketime_shm", "sem.faketime_sem"] {
                let _ = fs::remove_file(format!("/dev/shm/{name}_{}", self.pid()));
            }
        }
        self.is_reaped = true;
        self.child.wait().map_err(|error| self.io_error(error))
    }

    /// Pauses the process with SIGSTOP.
    pub fn pause(&self) -> Result<(), ProcessError> {
        self.signal(Signal::SIGSTOP)
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) -> Result<(), ProcessError> {
        self.signal(Signal::SIGCONT)
    }

    /// Sends SIGTERM and waits for the exit. On error, the process is left running.
    pub fn terminate(&mut self, timeout: Duration) -> Result<ExitStatus, ProcessError> {
        if !self.is_reaped {
            self.signal(Signal::SIGTERM)?;
        }
        self.wait_for_exit(timeout)
    }

    /// Waits for the process to exit. On error, the process is left running.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> Result<ExitStatus, ProcessError> {
        self.wait_until("its end", timeout, Process::exit_status)
    }

    /// Waits until the process listens on `address`. Fails immediately if it exits.
    pub fn wait_for_port(&mut self, address: SocketAddr, timeout: Duration) -> Result<(), ProcessError> {
        self.wait_until(&format!("listening on {address}"), timeout, |process| {
            if TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_ok() {
                return Ok(Some(()));
            }
            process.check_alive()?;
            Ok(None)
        })
    }

    /// Waits until the log contains `text`. Fails immediately if the process exits without having logged it.
    pub fn wait_for_log(&mut self, text: &str, timeout: Duration) -> Result<(), ProcessError> {
        self.wait_until(&format!("`{text}` in its log"), timeout, |process| {
            // Check for an exit before reading the log, because `text` may be the last thing that the process
            // writes.
            let liveness = process.check_alive();
            if process.log().contains(text) {
                return Ok(Some(()));
            }
            liveness?;
            Ok(None)
        })
    }

    /// Polls `check` until it returns `Ok(Some(_))`. An error from `check` ends the wait immediately.
    fn wait_until<T>(
        &mut self,
        event: &str,
        timeout: Duration,
        mut check: impl FnMut(&mut Process) -> Result<Option<T>, ProcessError>,
    ) -> Result<T, ProcessError> {
        // `transpose` turns both a value and an error into `Some`, which ends the polling.
        match wait::try_until(event, timeout, || check(self).transpose()) {
            Ok(result) => result,
            Err(_) => Err(self.timed_out(event, timeout)),
        }
    }

    fn timed_out(&self, event: &str, timeout: Duration) -> ProcessError {
        ProcessError::TimedOut {
            name: self.name.clone(),
            event: event.to_owned(),
            timeout,
            log: self.log_tail(),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited, so errors are ignored.
        drop(self.kill());
    }
}

/// Runs a short command to completion and returns its exit status and output. Kills it if it exceeds the
/// timeout.
pub fn run_bounded(
    name: &str,
    mut command: Command,
    timeout: Duration,
) -> Result<(ExitStatus, String), ProcessError> {
    let dir = tempfile::tempdir().map_err(|source| ProcessError::Io {
        name: name.to_owned(),
        source,
    })?;
    let log = dir.path().join("output");
    command.stdin(Stdio::null());
    let mut process = Process::spawn(name, command, &log)?;
    let status = process.wait_for_exit(timeout)?;
    Ok((status, process.log()))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    /// The state letter of a process that a signal has stopped.
    const STOPPED: char = 'T';

    /// Returns the process's state letter, or `None` if the process does not exist.
    fn state(pid: u32) -> Option<char> {
        // The file reads `PID (NAME) STATE ...`.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, after_name) = stat.rsplit_once(')')?;
        after_name.trim_start().chars().next()
    }

    #[test]
    fn a_process_is_paused_resumed_and_killed() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Process::spawn(
            "sleeper",
            shell("echo ready; exec sleep 60"),
            &dir.path().join("log"),
        )
        .unwrap();
        process.wait_for_log("ready", Duration::from_secs(10)).unwrap();
        let wait_for_state = |predicate: &dyn Fn(char) -> bool| {
            wait::until("the state changes", Duration::from_secs(10), || {
                state(process.pid()).is_some_and(predicate)
            });
        };
        process.pause().unwrap();
        wait_for_state(&|letter| letter == STOPPED);
        process.resume().unwrap();
        wait_for_state(&|letter| letter != STOPPED);
        assert!(!process.kill().unwrap().success());
        assert!(process.exit_status().unwrap().is_some());
    }

    #[test]
    fn wait_reports_an_early_exit_with_its_log_or_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let port = test_env::free_port().unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], port.port()));
        let mut exiting_process = Process::spawn("early", shell("echo no such file; exit 3"), &log).unwrap();
        let error = exiting_process
            .wait_for_port(address, Duration::from_secs(10))
            .unwrap_err()
            .to_string();
        assert!(error.contains("no such file") && error.contains('3'), "{error}");

        let mut idle_process = Process::spawn("never", shell("exec sleep 60"), &log).unwrap();
        let error = idle_process
            .wait_for_port(address, Duration::from_millis(100))
            .unwrap_err();
        assert!(matches!(error, ProcessError::TimedOut { .. }), "{error}");
        idle_process.terminate(Duration::from_secs(10)).unwrap();
    }

    #[test]
    fn dropping_a_process_kills_it() {
        let dir = tempfile::tempdir().unwrap();
        let process = Process::spawn("dropped", shell("exec sleep 60"), &dir.path().join("log")).unwrap();
        let pid = process.pid();
        drop(process);
        assert_eq!(state(pid), None);
    }

    #[test]
    fn a_bounded_command_gives_its_output_or_is_killed() {
        let (status, output) =
            run_bounded("echo", shell("echo hello; exit 2"), Duration::from_secs(10)).unwrap();
        assert_eq!(status.code(), Some(2));
        assert_eq!(output.as_str(), "hello\n");
        let started_at = Instant::now();
        run_bounded("sleep", shell("exec sleep 60"), Duration::from_millis(100)).unwrap_err();
        assert!(started_at.elapsed() < Duration::from_secs(20));
    }
}
