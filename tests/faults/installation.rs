//! Faults during a bare-metal installation, on a network that has a third-party DHCP server.
//!
//! Covers: kindling-installer, kindling-server::metal

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, Metal};
use hearth_tests::{metal_image, send};
use nix::sys::signal::Signal;

/// When to cut the power: a console message, and the maximum delay after it in milliseconds.
const MOMENTS: [(&str, u32); 9] = [
    ("verify begun", 2000),
    ("disk begun", 100),
    ("partition begun", 500),
    ("format begun", 1000),
    ("copy begun", 3000),
    ("configure begun", 200),
    ("boot begun", 400),
    ("node07 at", 3000),
    ("node07 at", 8000),
];

#[test]
fn nothing_that_goes_wrong_touches_another_disk_or_keeps_a_machine_out() -> Result<()> {
    if test_env::requires_full("installing through 20 power cuts") {
        return Ok(());
    }
    let cuts = 20_u32;
    let files = metal_image()?;
    Machines::scenario(2, &[metal::NEED], |machines| {
        let first = machines.get(1)?;
        let leases = machines.path().join("foreign.leases");
        let foreign = machines.get(2)?.run("dnsmasq")
            .words("--keep-in-foreground --user=root --pid-file= --conf-file= --port=0 --no-ping --dhcp-ignore-clid")
            .arg("--dhcp-range=10.90.0.207,10.90.0.207,infinite")
            .arg(format!("--dhcp-leasefile={}", leases.display()));
        foreign.into_command().stdin(Stdio::null()).spawn()?;
        metal::lead_here(first, &files, "--proxy")?;
        let mut metal = Metal::new(machines, 7, Firmware::Bios, 1)?;
        wrong_things(first, &mut metal)?;
        power_cuts(first, &mut metal, cuts)?;

        let known = first.done("-o json node machines")?.json()?;
        ensure!(
            known.as_array().map(Vec::len) == Some(2) && known[1]["address"] == "10.90.0.207",
            "{known}"
        );
        send(first.pid("supervisor")?, Signal::SIGSTOP);
        send(first.pid("kindling")?, Signal::SIGKILL);
        metal.switch_on(&["DISK7"])?;
        metal.until_says("node07 runs").context("without Kindling")
    })
}

fn approve(first: &Machine, metal: &Metal) -> Result<()> {
    first
        .done(&format!(
            "metal approve {} --as node07 --disk DISK7 --wipe",
            metal.mac
        ))
        .map(drop)
}

/// Checks that no disk is written in three cases: the machine is not approved, the approved disk is missing,
/// and one byte of the system image is corrupt.
fn wrong_things(first: &Machine, metal: &mut Metal) -> Result<()> {
    let disk = fs::File::options().write(true).open(metal.disk("DISK7")?)?;
    disk.write_all_at(b"somebody's", 4096)?;
    let written = disk.metadata()?.modified()?;
    metal.switch_on(&["DISK7"])?;
    metal.until_says("booting from the local disk")?;
    metal.cut_power();

    approve(first, metal)?;
    metal.switch_on(&["EXTRA", "SWAPPED"])?;
    metal.until_says("there is no disk with the serial number `DISK7`")?;
    ensure!(
        metal.is_untouched("EXTRA")? && metal.is_untouched("SWAPPED")?,
        "another disk was written to"
    );

    let system = fs::File::options()
        .read(true)
        .write(true)
        .open(first.data().join("metal/system.tar.gz"))?;
    let mut byte = [0];
    let middle = system.metadata()?.len() / 2;
    system.read_exact_at(&mut byte, middle)?;
    system.write_all_at(&[byte[0] ^ 1], middle)?;
    start(first, metal)?;
    metal.until_says("does not match the signed manifest")?;
    let last = &metal.shown(first)?["last"];
    ensure!(last["step"] == "verify" && last["outcome"] == "failed", "{last}");
    metal.cut_power();
    ensure!(disk.metadata()?.modified()? == written, "the disk was written to");
    Ok(system.write_all_at(&byte, middle)?)
}

/// Powers the machine on and returns whether it starts an installation, as opposed to booting from its disk.
/// If it lost power before its secret reached the disk, it needs approval again, which this function gives.
fn start(first: &Machine, metal: &mut Metal) -> Result<bool> {
    metal.switch_on(&["DISK7"])?;
    let says = |words: &str| metal.console().contains(words);
    metal.until("the machine has started", || {
        Ok(["waiting for `hearth metal approve", "verify begun", "node07 at"]
            .into_iter()
            .any(says))
    })?;
    if says("waiting for `hearth metal approve") {
        let shown = metal.shown(first)?;
        ensure!(shown["state"] == "doubted", "{shown}");
        println!("approved again after {}", shown["last"]["step"]);
        approve(first, metal)?;
    }
    Ok(!says("node07 at"))
}

fn power_cuts(first: &Machine, metal: &mut Metal, cuts: u32) -> Result<()> {
    let mut has_system = false;
    for cut in 0..cuts as usize {
        let installs = start(first, metal)?;
        ensure!(
            !(installs && has_system),
            "the machine is being installed a second time"
        );
        let (moment, within_ms) = if installs {
            MOMENTS[cut * MOMENTS.len() / cuts as usize]
        } else {
            MOMENTS[MOMENTS.len() - 1]
        };
        metal.until_says(moment)?;
        let later_ms = std::time::UNIX_EPOCH.elapsed()?.subsec_micros() % within_ms;
        std::thread::sleep(Duration::from_millis(later_ms.into()));
        metal.cut_power();
        let console = metal.console();
        has_system |= console.contains("node07 at");
        println!(
            "cut {cut}: {later_ms} ms after `{moment}`, at `{}`",
            console.lines().last().unwrap_or_default().trim()
        );
    }
    start(first, metal)?;
    metal.until_says("node07 runs")
}
