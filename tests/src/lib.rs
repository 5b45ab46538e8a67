//! Black-box tests of the built programs `hearth` and `hearthd`, and what those tests stand on.
//!
//! It knows the programs' command line, their documented ports, key layout and files, and nothing of their code:
//! a test here sees what a user, `etcdctl`, `dig`, `ping` or `curl` sees.
//!
//! Entry points: [`Platform`] (a whole platform in a sandbox of its own), [`machines::Machines`] (a cluster
//! of several machines), [`booted::Booted`] (a machine that systemd has started), [`Sandbox`] (an empty one), [`Cmd`]
//! (a program run under a time limit), [`wait::until`], [`guest::Console`], [`soak::run`].
//!
//! Invariants: every wait has a limit; each test has its own network namespace (so the default ports are free),
//! mount namespace, data folder and sign-in file; whatever was started is killed when the sandbox is dropped, also
//! after a failure; what a machine cannot do is printed as `SKIPPED: reason`, never passed over in silence.
//!
//! `HEARTH_TEST_KEEP=1` keeps the data folder of a test. Tests run side by side (`.config/nextest.toml`).

pub mod backup_target;
pub mod booted;
mod cmd;
pub mod exec;
pub mod guest;
mod image;
mod kvm_verdict;
pub mod lan;
pub mod leaks;
pub mod machines;
pub mod metal;
mod platform;
mod repeat;
mod sandbox;
pub mod soak;
pub mod store;
pub mod wait;
pub mod workload;

pub use cmd::{Cmd, Output};
pub use image::{
    cloud_image, idle_image, installer_image, light_image, metal_image, metal_image_for_servers,
    metal_image_for_updates, metal_image_with_guests, tiny_image,
};
pub use platform::Platform;
pub use repeat::repeat;
pub use sandbox::{Need, Sandbox, is_running, send};

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

/// A program of this workspace as cargo has built it in the profile of the tests, or in the folder `HEARTH_TEST_PROGRAMS`.
///
/// # Errors
/// When it has not been built; the error says what to do.
pub fn program(name: &str) -> Result<PathBuf> {
    let path = programs()?.join(name);
    ensure!(
        path.is_file(),
        "{} does not exist. Build it first: cargo build -p hearth -p hearthd (./test does so)",
        path.display()
    );
    Ok(path)
}

fn programs() -> Result<PathBuf> {
    match std::env::var_os("HEARTH_TEST_PROGRAMS") {
        Some(folder) => Ok(root().join(folder)),
        None => target_dir(),
    }
}

/// The folder of built programs: the test's own program lies in its `deps`, and `xtask` in the folder itself.
fn target_dir() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find the test program")?;
    let dir = own.ancestors().skip(1).find(|dir| !dir.ends_with("deps"));
    Ok(dir.context("the test program lies in no folder")?.to_path_buf())
}

/// The workspace's root folder.
#[must_use]
pub fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().map_or_else(|| here.clone(), PathBuf::from)
}
