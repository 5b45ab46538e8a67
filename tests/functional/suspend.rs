//! Tests that a guest that suspends itself to RAM is woken again. Guests that an earlier release started are
//! able to suspend, and would otherwise stay asleep.

use std::path::Path;

use anyhow::Result;
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform};

/// Boot sector that enters S3 at its first boot. It sets no waking vector, so the firmware boots it again on
/// wake-up. A flag in the CMOS tells it that this is the second boot, and it then prints `UP`.
#[rustfmt::skip]
const BOOT_CODE: &[u8] = &[
    0xfa, 0xb0, 0x50, 0xe6, 0x70, 0xe4, 0x71, // cli; in CMOS[0x50]
    0x84, 0xc0, 0x75, 0x0e,                   // jnz woken
    0xb0, 0x01, 0xe6, 0x71,                   // out CMOS[0x50], 1
    0xba, 0x04, 0x06, 0xb8, 0x00, 0x24, 0xef, // out PM1_CNT, SLP_EN | S3
    0xf4, 0xeb, 0xfd,                         // hlt forever
    0xba, 0xf8, 0x03,                         // woken:
    0xb0, b'U', 0xee, 0xb0, b'P', 0xee,       // out COM1, "UP"
    0xf4, 0xeb, 0xfd,                         // hlt forever
];

/// Deletes the VM that it creates.
pub(super) fn a_guest_that_suspends_itself_is_woken(platform: &Platform) -> Result<()> {
    create_sleeper_and_wait_for_wakeup(
        &|args| platform.hearth(args),
        platform.sandbox().path(),
        "--memory 64MiB",
    )?;
    // The guest ignores the power button.
    platform.hearth("vm stop sleeper --force --wait").ok()?;
    platform.hearth("vm delete sleeper --wait").ok().map(drop)
}

/// Creates the VM `sleeper` with `options`, and waits until it has suspended and woken.
pub(super) fn create_sleeper_and_wait_for_wakeup(
    hearth: &dyn Fn(&str) -> Cmd,
    directory: &Path,
    options: &str,
) -> Result<()> {
    // A disk of 1 MiB whose first sector ends with the boot signature.
    let mut disk = BOOT_CODE.to_vec();
    disk.resize(510, 0);
    disk.extend([0x55, 0xaa]);
    disk.resize(1 << 20, 0);
    let file = directory.join("sleeper.raw");
    std::fs::write(&file, disk)?;

    hearth("image import --name sleeper --format raw")
        .arg(file)
        .timeout_s(240)
        .ok()?;
    let create = hearth("vm create sleeper --image sleeper --disk 16MiB --wait-for running");
    create.words(options).timeout_s(240).ok()?;
    Console::open(hearth("vm console sleeper"))?.expect("UP", 240)
}
