//! The guest `a` destroys its boot sector and is repaired from a rescue system. Its restart policy is
//! `never`.

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Platform, send_signal, wait};
use nix::sys::signal::Signal;

/// Expects that the VM `a` is running and has booted once.
pub(crate) fn check_rescue_repairs_guest(platform: &Platform) -> Result<()> {
    // The boot code is the first 440 bytes of the disk.
    log_in_after_boot(platform, 1)?
        .run("echo mine >/data/note; sync; dd if=/dev/zero of=/dev/vda bs=440 count=1 conv=fsync")?;

    // Crash the guest.
    let id = platform.vm("a")?["id"].as_str().context("no id")?.to_owned();
    send_signal(platform.guest_pid(&id)?, Signal::SIGKILL);
    wait::until_ok("the VM stays stopped", 60, || {
        platform
            .hearth("vm show a")
            .ok()?
            .expect_text(&["stopped", "policy is `never`"])
            .map(drop)
    })?;

    // Boot the VM from another image.
    platform
        .hearth("image import --name tools")
        .arg(platform.image())
        .ok()?;
    platform
        .hearth("vm rescue a --image tools --wait")
        .ok()?
        .expect_text(&["running (rescue)"])?;

    // The rescue image is in use, the VM cannot migrate, and invalid requests are refused.
    for (command, message) in [
        ("image delete tools", "`a`"),
        ("vm migrate a", "hearth vm unrescue"),
        ("vm rescue a --image ghost", "image `ghost` not found"),
        (
            "vm create c --image tiny --ha --restart never",
            "cannot be highly available",
        ),
        (
            "vm create c --image tiny --hypervisor xen",
            "does not have the hypervisor xen",
        ),
    ] {
        platform
            .hearth(command)
            .expect_failure()?
            .expect_text(&[message])?;
    }

    // The rescue system has its own `/data`, without the note. It sees the damaged disk as `vdb`, with the
    // serial number `rescued`, and copies its own boot code there.
    let mut rescue_shell = log_in_after_boot(platform, 2)?;
    let serial = rescue_shell.run("[ -e /data/note ] || cat /sys/block/vdb/serial")?;
    ensure!(serial == "rescued", "the rescue system sees `{serial}`");
    rescue_shell.run("dd if=/dev/vda of=/dev/vdb bs=440 count=1 conv=fsync")?;

    platform.hearth("vm unrescue a --wait").ok()?;
    let mut repaired_shell = log_in_after_boot(platform, 3)?;
    // `/data/boots` appears once the guest has mounted its disk.
    let note = repaired_shell.run("until [ -e /data/boots ]; do sleep 1; done; cat /data/note")?;
    drop(repaired_shell);
    ensure!(note == "mine", "the guest reads `{note}`");
    platform.hearth("image delete tools").ok().map(drop)
}

/// Waits until the guest has booted `boots` times in total, and logs in on its console.
fn log_in_after_boot(platform: &Platform, boots: usize) -> Result<Console> {
    let mut console = Console::open(platform.hearth("vm console a"))?;
    wait::until_true("the guest has booted", 120, || {
        Ok(console.text().matches("kernel is up").count() == boots)
    })?;
    console.log_in("a")?;
    Ok(console)
}
