//! Crashes, partitions and power cuts.

pub(crate) mod cut_off;
pub(crate) mod disk_copies;
pub(crate) mod fail_points;
pub(crate) mod fencing;
pub(crate) mod guest_disks;
pub(crate) mod installation;
pub(crate) mod kill_nine;
pub(crate) mod migration;
mod rolling_restart;
mod soak;
mod storage;
pub(crate) mod ticks;
pub(crate) mod vm_data;

use std::time::Duration;

use anyhow::Result;
use hearth_tests::wait;

/// [`wait::until_ok`] for a lease's expiry or a periodic report. They take many seconds, and each check starts a program.
fn wait_slowly(what: &str, seconds: u64, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    wait::until_ok(what, seconds, || {
        check().inspect_err(|_| std::thread::sleep(Duration::from_secs(1)))
    })
}
