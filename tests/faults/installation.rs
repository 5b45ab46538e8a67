//! Faults during a bare-metal installation, on a network that has a third-party DHCP server.
//!
//! `first` runs the cluster, including Kindling, the netboot service. A second machine runs the DHCP server.
//! `metal` is an emulated machine that is installed as node07, on the disk with the serial number `DISK7`.
//!
//! Covers: kindling-installer, kindling-server::metal

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, MetalMachine};
use hearth_tests::{metal_image, send_signal};
use nix::sys::signal::Signal;

/// The installed system prints this on its console early in its boot.
const SYSTEM_BOOTING: &str = "node07 at";
const AWAITING_APPROVAL: &str = "waiting for `hearth metal approve";

/// The serial number of the disk that the system is installed on.
const TARGET_DISK: &str = "DISK7";
const POWER_CUTS: usize = 20;

/// The power is cut at a random time after the console shows `message`.
#[derive(Clone, Copy)]
struct CutPoint {
    message: &'static str,
    max_delay_ms: u32,
}

const fn cut_after(message: &'static str, max_delay_ms: u32) -> CutPoint {
    CutPoint {
        message,
        max_delay_ms,
    }
}

const DURING_SYSTEM_BOOT: CutPoint = cut_after(SYSTEM_BOOTING, 8000);
/// The steps of an installation, in order.
const CUT_POINTS: [CutPoint; 9] = [
    cut_after("verify begun", 2000),
    cut_after("disk begun", 100),
    cut_after("partition begun", 500),
    cut_after("format begun", 1000),
    cut_after("copy begun", 3000),
    cut_after("configure begun", 200),
    cut_after("boot begun", 400),
    cut_after(SYSTEM_BOOTING, 3000),
    DURING_SYSTEM_BOOT,
];

/// What a machine starts after it is powered on.
#[derive(PartialEq, Eq)]
enum Started {
    Installer,
    InstalledSystem,
}

#[test]
fn installation_faults_never_touch_other_disks_or_lock_a_machine_out() -> Result<()> {
    if test_env::requires_full("installing through 20 power cuts") {
        return Ok(());
    }
    let image_dir = metal_image()?;
    Machines::scenario(2, &[metal::NEEDS_DNSMASQ], |machines| {
        let first = machines.get(1)?;
        start_third_party_dhcp(machines)?;
        // With `--proxy`, Kindling offers only the boot files, and leaves the addresses to the other server.
        metal::start_netboot_cluster(first, &image_dir, "--proxy")?;
        let machine_number = 7;
        let cpus = 1;
        let mut metal = MetalMachine::new(machines, machine_number, Firmware::Bios, cpus)?;
        check_refused_installations(first, &mut metal)?;
        check_power_cuts(first, &mut metal)?;

        // The machine has joined the cluster once, with the address from the third-party DHCP server.
        let machine_list = first.hearth_ok("-o json node machines")?.json()?;
        ensure!(machine_list.as_array().map(Vec::len) == Some(2), "{machine_list}");
        ensure!(machine_list[1]["address"] == "10.90.0.207", "{machine_list}");

        // An installed machine boots without Kindling. The suspended supervisor cannot restart Kindling.
        send_signal(first.pid("supervisor")?, Signal::SIGSTOP);
        send_signal(first.pid("kindling")?, Signal::SIGKILL);
        metal.power_on(&[TARGET_DISK])?;
        metal
            .wait_for_console_text("node07 runs")
            .context("without Kindling")
    })
}

/// Starts a DHCP server on the second machine. It has only one address to offer, 10.90.0.207.
fn start_third_party_dhcp(machines: &Machines) -> Result<()> {
    let leases = machines.path().join("foreign.leases");
    let dnsmasq = machines
        .get(2)?
        .run("dnsmasq")
        .words("--keep-in-foreground --user=root --pid-file= --conf-file=")
        // `--port=0` turns DNS off. `--dhcp-ignore-clid` identifies a client by its MAC address alone.
        .words("--port=0 --no-ping --dhcp-ignore-clid")
        .arg("--dhcp-range=10.90.0.207,10.90.0.207,infinite")
        .arg(format!("--dhcp-leasefile={}", leases.display()));
    dnsmasq.into_command().stdin(Stdio::null()).spawn()?;
    Ok(())
}

fn approve(first: &Machine, metal: &MetalMachine) -> Result<()> {
    first
        .hearth_ok(&format!(
            "metal approve {} --as node07 --disk {TARGET_DISK} --wipe",
            metal.mac
        ))
        .map(drop)
}

/// Checks that no disk is written in three cases: the machine is not approved, the approved disk is missing,
/// and one byte of the system image is corrupt.
fn check_refused_installations(first: &Machine, metal: &mut MetalMachine) -> Result<()> {
    // The machine is not approved, and its disk holds somebody's data.
    let disk = fs::File::options().write(true).open(metal.disk(TARGET_DISK)?)?;
    disk.write_all_at(b"somebody's", 4096)?;
    let modified_at = disk.metadata()?.modified()?;
    metal.power_on(&[TARGET_DISK])?;
    metal.wait_for_console_text("booting from the local disk")?;
    metal.cut_power();

    // The machine is approved, but has two other disks in place of `DISK7`.
    approve(first, metal)?;
    metal.power_on(&["EXTRA", "SWAPPED"])?;
    metal.wait_for_console_text("there is no disk with the serial number `DISK7`")?;
    ensure!(
        metal.is_untouched("EXTRA")? && metal.is_untouched("SWAPPED")?,
        "another disk was written to"
    );

    // The system image is corrupt.
    let system_image = fs::File::options()
        .read(true)
        .write(true)
        .open(first.data().join("metal/system.tar.gz"))?;
    let mut original_byte = [0];
    let middle = system_image.metadata()?.len() / 2;
    system_image.read_exact_at(&mut original_byte, middle)?;
    system_image.write_all_at(&[original_byte[0] ^ 1], middle)?;
    boot_machine(first, metal)?;
    metal.wait_for_console_text("does not match the signed manifest")?;
    let last_report = &metal.inventory_record(first)?["last"];
    ensure!(
        last_report["step"] == "verify" && last_report["outcome"] == "failed",
        "{last_report}"
    );
    metal.cut_power();
    ensure!(
        disk.metadata()?.modified()? == modified_at,
        "the disk was written to"
    );

    // Repair the image for the checks that follow.
    system_image.write_all_at(&original_byte, middle)?;
    Ok(())
}

/// Powers the machine on, and waits until the installer or the installed system has started.
///
/// An approved machine proves its identity with a secret. If it lost power before the secret reached its
/// disk, it registers with a new secret and becomes `doubted`. This function then approves it again.
fn boot_machine(first: &Machine, metal: &mut MetalMachine) -> Result<Started> {
    metal.power_on(&[TARGET_DISK])?;
    let console_contains = |words: &str| metal.console().contains(words);
    metal.wait_until("the machine has started", || {
        Ok([AWAITING_APPROVAL, "verify begun", SYSTEM_BOOTING]
            .into_iter()
            .any(console_contains))
    })?;
    if console_contains(AWAITING_APPROVAL) {
        let machine = metal.inventory_record(first)?;
        ensure!(machine["state"] == "doubted", "{machine}");
        println!("approved again after {}", machine["last"]["step"]);
        approve(first, metal)?;
    }
    if console_contains(SYSTEM_BOOTING) {
        Ok(Started::InstalledSystem)
    } else {
        Ok(Started::Installer)
    }
}

/// Cuts the power repeatedly. Once the installed system has booted, no installation may start again.
fn check_power_cuts(first: &Machine, metal: &mut MetalMachine) -> Result<()> {
    let mut has_system = false;
    for cut in 0..POWER_CUTS {
        let is_installing = boot_machine(first, metal)? == Started::Installer;
        ensure!(
            !(is_installing && has_system),
            "the machine is being installed a second time"
        );

        // Spread the cuts evenly over the steps of the installation. An installed system is cut while it
        // boots.
        let CutPoint {
            message,
            max_delay_ms,
        } = if is_installing {
            CUT_POINTS[cut * CUT_POINTS.len() / POWER_CUTS]
        } else {
            DURING_SYSTEM_BOOT
        };
        metal.wait_for_console_text(message)?;
        // The clock's microseconds serve as a random number.
        let delay_ms = std::time::UNIX_EPOCH.elapsed()?.subsec_micros() % max_delay_ms;
        std::thread::sleep(Duration::from_millis(delay_ms.into()));
        metal.cut_power();
        let console = metal.console();
        has_system |= console.contains(SYSTEM_BOOTING);
        println!(
            "cut {cut}: {delay_ms} ms after `{message}`, at `{}`",
            console.lines().last().unwrap_or_default().trim()
        );
    }
    boot_machine(first, metal)?;
    metal.wait_for_console_text("node07 runs")
}
