//! Measures how many bytes a migration sends, with and without a replica on its target.
//!
//! The agents count the disk data. As a check from outside, the benchmark also counts all bytes on the loopback
//! interface, which include the guest's memory and the idle cluster's traffic.

use anyhow::{Context, Result};

use super::cli::{CleanupGuard, Hearth, NAME};
use crate::bench::measurement::percentile;

const MIB: f64 = (1 << 20) as f64;
/// The guest changes one block of 64 KiB in each of the volume's first 512 MiB.
const CHANGED_MIB: f64 = 32.0;
const FILL: &str = "until [ -b /dev/vdb ]; do sleep 1; done; \
    dd if=/dev/urandom of=/tmp/block bs=1M count=8 && \
    for i in $(seq 0 8 1023); do dd if=/tmp/block of=/dev/vdb bs=1M seek=$i oflag=direct conv=fsync || exit; done";
const CHANGE: &str = "until [ -b /dev/vdb ]; do sleep 1; done; \
    for i in $(seq 0 16 8191); do dd if=/dev/urandom of=/dev/vdb bs=64k count=1 seek=$i oflag=direct || exit; done; sync";

fn loopback_mib() -> Result<f64> {
    let devices = std::fs::read_to_string("/proc/net/dev")?;
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let received = counters.and_then(|counters| counters.split_whitespace().next());
    Ok(received
        .context("there is no loopback interface")?
        .parse::<f64>()?
        / MIB)
}

fn run_in_guest(hearth: Hearth<'_>, script: &str) -> Result<()> {
    hearth
        .command(&format!("vm start {NAME} --wait-for guest"))
        .ok()?;
    hearth
        .command(&format!("vm exec {NAME} -- sh -c"))
        .arg(script)
        .ok()?;
    Ok(())
}

/// Migrates the VM, and returns the MiB on the loopback interface until `then` has run as well.
fn migrate(hearth: Hearth<'_>, then: Option<&str>) -> Result<f64> {
    let before = loopback_mib()?;
    hearth.command(&format!("vm migrate {NAME} --wait")).ok()?;
    if let Some(command) = then {
        hearth.command(command).ok()?;
    }
    Ok(loopback_mib()? - before)
}

fn spread(values: &[f64]) -> String {
    let [median, min, max] = [50, 0, 100].map(|percent| percentile(values, percent));
    format!("{median:.2} ({min:.2} to {max:.2})")
}

pub(super) fn run(hearth: Hearth<'_>, rounds: usize) -> Result<()> {
    hearth
        .command(&format!("volume create {NAME} --size 1GiB --wait"))
        .ok()?;
    let _volume = CleanupGuard::volume(hearth);
    let _vm = hearth.create_vm()?;
    hearth
        .command(&format!("volume attach {NAME} {NAME} --wait"))
        .ok()?;
    run_in_guest(hearth, FILL)?;
    println!(
        "\nwithout a replica, running: {:.0} MiB on the loopback interface",
        migrate(hearth, None)?
    );

    hearth
        .command(&format!(
            "vm replication set {NAME} --every 1d --wait --timeout 600"
        ))
        .ok()?;
    let replicate = format!("vm replication run {NAME} --wait --timeout 600");
    for state in ["running", "stopped"] {
        let mut ratios = Vec::new();
        let mut totals = Vec::new();
        for _ in 0..rounds {
            // What the guest writes while it boots is not part of the change.
            run_in_guest(hearth, "sync")?;
            hearth.command(&replicate).ok()?;
            run_in_guest(hearth, CHANGE)?;
            if state == "stopped" {
                hearth.command(&format!("vm stop {NAME} --force --wait")).ok()?;
            }
            totals.push(migrate(hearth, Some(&replicate))?);
            let replication = hearth.json(&format!("vm replication show {NAME}"))?;
            let sent_bytes = replication["migration_transferred_bytes"].as_f64();
            ratios.push(sent_bytes.context("the migration has not used the replica")? / MIB / CHANGED_MIB);
        }
        println!(
            "to the replica, {state}: disk data is {} times the {CHANGED_MIB} MiB that changed; \
             {} MiB on the loopback interface until the new replica is current",
            spread(&ratios),
            spread(&totals)
        );
    }
    Ok(())
}
