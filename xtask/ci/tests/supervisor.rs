//! Tests that a CI step leaves no process behind, however it ends.
//!
//! The driver (the program behind `./test`) runs each step under a supervisor, `hearth-ci --supervise`, which
//! must kill whatever the step has started.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Starts a daemon as `hearth up` does, orphaned and in its own session, and prints its PID.
const START_DAEMON: &str = "(setsid sleep 600 >/dev/null 2>&1 & echo $!)";

/// A launcher script that replaces itself with the supervisor, so that signals go to the supervisor.
const EXEC_SUPERVISOR: &str = r#"exec "$@""#;
/// A launcher script that stands in for the driver. `; true` keeps the shell alive as the supervisor's
/// parent.
const FAKE_DRIVER: &str = r#""$@"; true"#;

/// Runs a supervised step that starts a daemon and then executes `step`. Asserts that the daemon is gone
/// afterwards.
///
/// The shell script `launcher` starts the supervisor, whose command line it gets as `"$@"`. If `signal` is
/// given, it is sent to the launcher once the daemon is running. Returns whether the launcher succeeded.
fn run_and_assert_daemon_ends(launcher: &str, step: &str, signal: Option<Signal>) -> bool {
    let mut process = Command::new("sh")
        .args([
            "-c",
            launcher,
            "sh",
            env!("CARGO_BIN_EXE_hearth-ci"),
            "--supervise",
        ])
        .args(["sh", "-c", &format!("{START_DAEMON}; {step}")])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The supervisor redirects the step's output, which starts with the daemon's PID, to standard error.
    let mut log = BufReader::new(process.stderr.take().unwrap());
    let mut daemon_pid = String::new();
    log.read_line(&mut daemon_pid).unwrap();
    let daemon_proc_dir = format!("/proc/{}", daemon_pid.trim().parse::<u32>().unwrap());
    if let Some(signal) = signal {
        assert!(Path::new(&daemon_proc_dir).exists());
        kill(Pid::from_raw(process.id().try_into().unwrap()), signal).unwrap();
    }
    // The log reaches EOF when the supervisor exits.
    log.read_to_end(&mut vec![]).unwrap();
    assert!(
        !Path::new(&daemon_proc_dir).exists(),
        "the step's server still runs"
    );
    process.wait().unwrap().success()
}

#[test]
fn daemon_is_killed_when_the_step_exits() {
    let succeeds = |step| run_and_assert_daemon_ends(EXEC_SUPERVISOR, step, None);
    assert!(succeeds("true"));
    assert!(!succeeds("exit 3"));
}

#[test]
fn daemon_is_killed_when_the_step_is_terminated() {
    let has_succeeded = run_and_assert_daemon_ends(EXEC_SUPERVISOR, "sleep 600", Some(Signal::SIGTERM));
    assert!(!has_succeeded);
}

#[test]
fn daemon_is_killed_when_the_driver_is_killed() {
    let has_succeeded = run_and_assert_daemon_ends(FAKE_DRIVER, "sleep 600", Some(Signal::SIGKILL));
    assert!(!has_succeeded);
}
