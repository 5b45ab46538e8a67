//! Tests that a CI step leaves no process behind, however it ends.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Starts a daemon as `hearth up` does, orphaned and in its own session, and prints its PID.
const START_DAEMON: &str = "(setsid sleep 600 >/dev/null 2>&1 & echo $!)";

/// Runs the shell script `parent` with the supervisor and the step as its arguments, and asserts that the
/// step's daemon is gone afterwards. If `signal` is given, it is sent to `parent` once the daemon is running.
/// Returns whether `parent` exited successfully.
fn assert_server_ends(parent: &str, step: &str, signal: Option<Signal>) -> bool {
    let mut process = Command::new("sh")
        .args(["-c", parent, "sh", env!("CARGO_BIN_EXE_hearth-ci"), "--supervise"])
        .args(["sh", "-c", &format!("{START_DAEMON}; {step}")])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = BufReader::new(process.stderr.take().unwrap());
    let mut server = String::new();
    log.read_line(&mut server).unwrap();
    let server = format!("/proc/{}", server.trim().parse::<u32>().unwrap());
    if let Some(signal) = signal {
        assert!(Path::new(&server).exists());
        kill(Pid::from_raw(process.id().try_into().unwrap()), signal).unwrap();
    }
    // The log reaches EOF when the supervisor exits.
    log.read_to_end(&mut vec![]).unwrap();
    assert!(!Path::new(&server).exists(), "the step's server still runs");
    process.wait().unwrap().success()
}

#[test]
fn daemon_is_killed_when_the_step_exits() {
    assert!(assert_server_ends(r#"exec "$@""#, "true", None));
    assert!(!assert_server_ends(r#"exec "$@""#, "exit 3", None));
}

#[test]
fn daemon_is_killed_when_the_step_is_terminated() {
    assert!(!assert_server_ends(
        r#"exec "$@""#,
        "sleep 600",
        Some(Signal::SIGTERM)
    ));
}

#[test]
fn daemon_is_killed_when_the_driver_is_killed() {
    // `; true` keeps the shell alive as the supervisor's parent, so that it stands in for the driver.
    assert!(!assert_server_ends(
        r#""$@"; true"#,
        "sleep 600",
        Some(Signal::SIGKILL)
    ));
}
