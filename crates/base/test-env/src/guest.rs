//! Runs a test in a VM with Debian's kernel, for features that the host's kernel lacks or that are unsafe to
//! use on the host.

use std::process::Command;

/// Returns whether this process was started by [`run_in_guest`].
#[must_use]
pub fn is_in_guest() -> bool {
    std::env::var_os("HEARTH_TEST_GUEST").is_some()
}

/// Runs the named test of the current binary in an emulated VM that has cgroup v2, a software watchdog and a
/// disk-backed temporary directory. Returns the console output, or `None` if the test level is too low.
#[must_use]
pub fn run_in_guest(test: &str) -> Option<String> {
    if crate::requires_full("a test in a guest kernel") {
        return None;
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../images/run-in-guest.sh");
    let output = std::env::current_exe().and_then(|binary| {
        Command::new(script)
            .arg(binary)
            .args(["--exact", test, "--nocapture"])
            .output()
    });
    Some(match output {
        Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Err(error) => format!("cannot run {script}: {error}"),
    })
}
