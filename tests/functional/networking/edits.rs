//! Moves both guests into the private network `wide`, which is widened in between, and rebuilds them.
//!
//! Expects that `a` and `b` are running, and that the file `/data/note` of `a` says `mine`.

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use hearth_tests::guest::{Console, wait_for_echo};

use super::nics::{PING_REPLIED, ping_command};
use super::wait_for_output;

const FLOATING_IP: &str = "192.0.2.10";
/// Prints `note=TEXT.` once the guest has mounted its root disk.
const SHOW_NOTE: &str = "[ -e /data/boots ] && echo note=$(cat /data/note 2>/dev/null).";

fn log_in(platform: &Platform, vm: &str) -> Result<Console> {
    let mut console = Console::open(platform.hearth(&format!("vm console {vm}")))?;
    console.log_in(vm)?;
    Ok(console)
}

pub(super) fn readdress_and_rebuild(platform: &Platform) -> Result<()> {
    readdress(platform).context("a new address")?;
    rebuild_from_image(platform).context("a rebuild from an image")?;
    undo_and_clone(platform).context("a rebuild from a clone")
}

/// `b` stays reachable until its reboot, and its floating IP follows it into the other network.
fn readdress(platform: &Platform) -> Result<()> {
    for command in [
        "network create wide --subnet 10.21.1.0/24",
        &format!("ip-pool create public --range {FLOATING_IP}"),
        "floating-ip create site --vm b",
    ] {
        platform.hearth(command).ok()?;
    }
    let old_address = platform.address("b")?;
    platform
        .hearth("vm nic update b 0 --network wide --address 10.21.1.5 --wait")
        .ok()?;
    wait_for_echo(old_address, 30)?;

    platform.hearth("vm reboot b --wait").ok()?;
    wait_for_echo(FLOATING_IP.parse()?, 120)?;
    wait_for_output(
        &mut log_in(platform, "b")?,
        "ip -4 address show eth0",
        "10.21.1.5/24",
    )?;

    platform
        .hearth("network update wide --subnet 10.21.0.0/23")
        .ok()?;
    wait_for_echo(FLOATING_IP.parse()?, 30)?;
    platform.hearth("floating-ip detach site").ok()?;
    platform.hearth("floating-ip delete site").ok()?;
    platform.hearth("ip-pool delete public").ok().map(drop)
}

/// `a` loses its note and keeps its data disk. It boots into the part of `wide` that `b` does not know yet.
fn rebuild_from_image(platform: &Platform) -> Result<()> {
    platform.hearth("vm update a --data-disk 1MiB --wait").ok()?;
    let write_marker = "[ -b /dev/vdb ] && echo kept | dd of=/dev/vdb conv=fsync && echo written-$?";
    wait_for_output(&mut log_in(platform, "a")?, write_marker, "written-0")?;

    for command in [
        "vm update a --data-disk 2MiB --wait",
        "vm nic update a 0 --network wide --address 10.21.0.5 --wait",
        "vm rebuild a --image tiny --wait",
    ] {
        platform.hearth(command).ok()?;
    }

    let mut a = log_in(platform, "a")?;
    wait_for_output(&mut a, SHOW_NOTE, "note=.")?;
    wait_for_output(&mut a, "head -n 1 /dev/vdb", "kept")?;
    wait_for_output(&mut a, "cat /sys/block/vdb/size", "4096")?;
    wait_for_output(&mut a, "ip -4 address show eth0", "10.21.0.5/23")?;
    wait_for_output(&mut a, "ip route", "default via 10.21.1.1")?;
    wait_for_output(&mut a, &ping_command("10.21.1.5"), PING_REPLIED)?;
    wait_for_output(&mut a, "nslookup b.default.hearth.internal", "10.21.1.5")
}

/// The old disk of `a` comes back from the trash, and `b` gets a clone of it.
fn undo_and_clone(platform: &Platform) -> Result<()> {
    platform.hearth("vm stop a --wait").ok()?;
    platform.hearth("trash restore a --overwrite").ok()?;
    platform.hearth("vm rebuild b --clone a --wait").ok()?;
    let address = platform.address("b")?;
    ensure!(address.to_string() == "10.21.1.5", "the rebuild gave b {address}");
    wait_for_output(&mut log_in(platform, "b")?, SHOW_NOTE, "note=mine.")
}
