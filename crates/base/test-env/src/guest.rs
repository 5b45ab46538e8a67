//! Runs a test in a guest with Debian's kernel, for what the host's kernel lacks or must not be used for.

use std::process::Command;

/// Whether this process is the one that [`run_in_guest`] has started.
#[must_use]
pub fn is_in_guest() -> bool {
    std::env::var_os("HEARTH_TEST_GUEST").is_some()
}

/// Runs the test of this name from the current binary in an emulated machine that has cgroup v2, a software watchdog and
/// a temporary directory on a disk. Returns the console's output, or `None` if the test level is too low.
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
