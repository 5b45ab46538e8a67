//! Black-box tests of the `hearth` and `hearthd` binaries, and the harness that they use.
//!
//! The harness knows the binaries' command line and their documented ports, key layout and files. It does not
//! know their code, so a test sees only what a user, `etcdctl`, `dig`, `ping` or `curl` would see.
//!
//! Entry points:
//! - [`Platform`]: a whole platform in its own sandbox.
//! - [`machines::Machines`]: a cluster of several hosts.
//! - [`booted::SystemdMachine`]: a host that systemd has booted.
//! - [`Sandbox`]: empty namespaces and a temporary directory.
//! - [`Cmd`]: a command that runs with a timeout.
//! - [`wait::until`], [`guest::Console`] and [`soak::run`].
//!
//! Invariants:
//! - Every wait has a timeout.
//! - Each test has its own network namespace (so the default ports are free), mount namespace, data directory
//!   and credentials file.
//! - Dropping the sandbox kills every process that was started in it, even after a failure.
//! - A test that cannot run on this host prints `SKIPPED: reason` instead of passing silently.
//!
//! `HEARTH_TEST_KEEP=1` keeps a test's data directory. Tests run in parallel (see `.config/nextest.toml`).

pub mod backup_target;
pub mod booted;
mod cmd;
pub mod exec;
pub mod exit_code;
pub mod guest;
mod image;
mod kvm_verdict;
pub mod lan;
pub mod leaks;
pub mod machines;
pub mod metal;
mod platform;
mod retry;
mod sandbox;
pub mod soak;
pub mod store;
pub mod wait;
pub mod workload;

pub use cmd::{Cmd, Output};
pub use image::{
    cloud_image, cloud_image_with, idle_image, installer_image, light_image, metal_image,
    metal_image_for_servers, metal_image_for_updates, metal_image_with_guests, tiny_image,
    tiny_image_with_kernels,
};
pub use platform::Platform;
pub use retry::retry_transient;
pub use sandbox::{Requirement, Sandbox, is_running, send_signal};

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

/// Returns the path of a workspace binary. It is in `HEARTH_TEST_PROGRAMS` if that is set, and otherwise in
/// the target directory of the tests' profile. Fails if the binary has not been built.
pub fn program(name: &str) -> Result<PathBuf> {
    let path = programs_dir()?.join(name);
    ensure!(
        path.is_file(),
        "{} does not exist. Build it first: cargo build -p hearth -p hearthd (./test does so)",
        path.display()
    );
    Ok(path)
}

fn programs_dir() -> Result<PathBuf> {
    match std::env::var_os("HEARTH_TEST_PROGRAMS") {
        Some(dir) => Ok(root().join(dir)),
        None => target_dir(),
    }
}

/// Returns the profile's output directory. A test executable is in its `deps` subdirectory, and `xtask` is
/// directly in it.
fn target_dir() -> Result<PathBuf> {
    let current_exe = std::env::current_exe().context("cannot find the test program")?;
    let dir = current_exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    Ok(dir
        .context("the test executable has no parent directory")?
        .to_path_buf())
}

/// Returns the workspace's root directory.
#[must_use]
pub fn root() -> PathBuf {
    let manifest_dir = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    manifest_dir
        .parent()
        .map_or_else(|| manifest_dir.clone(), PathBuf::from)
}
