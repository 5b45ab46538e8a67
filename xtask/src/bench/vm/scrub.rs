//! Measures how much a node's scrub slows a guest that reads its disk as fast as it can.
//!
//! A scrub reads in short bursts. The benchmark samples the read counters of QEMU and of the agents, and
//! compares the guest's mean rate with its rate in the pauses between the bursts.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cli::{CleanupGuard, Hearth, NAME};
use crate::bench::measurement::percentile;
use crate::bench::procfs::{device_read_bytes, find_process};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
const ROUND_DURATION: Duration = Duration::from_secs(10);
/// Fills the volume, and then keeps reading it in the background.
const GUEST_LOAD: &str = "until [ -b /dev/vdb ]; do sleep 1; done; \
    dd if=/dev/urandom of=/tmp/block bs=1M count=32 && \
    for i in $(seq 0 32 1023); do dd if=/tmp/block of=/dev/vdb bs=1M seek=$i oflag=direct conv=fsync || exit; done; \
    (while dd if=/dev/vdb of=/dev/null bs=1M iflag=direct; do :; done) </dev/null >/dev/null 2>&1 &";

/// What was read in one interval.
#[derive(Clone, Copy)]
struct Sample {
    seconds: f64,
    guest_bytes: f64,
    scrub_bytes: f64,
}

fn take_samples(qemu: u32, agents: &[u32]) -> Result<Vec<Sample>> {
    let started_at = Instant::now();
    let read_totals = || -> Result<Sample> {
        let agent_bytes = agents.iter().map(|pid| device_read_bytes(*pid));
        Ok(Sample {
            seconds: started_at.elapsed().as_secs_f64(),
            guest_bytes: device_read_bytes(qemu)?,
            scrub_bytes: agent_bytes.sum::<Result<f64>>()?,
        })
    };
    let mut samples = Vec::new();
    let mut before = read_totals()?;
    while started_at.elapsed() < ROUND_DURATION {
        thread::sleep(SAMPLE_INTERVAL);
        let after = read_totals()?;
        samples.push(Sample {
            seconds: after.seconds - before.seconds,
            guest_bytes: after.guest_bytes - before.guest_bytes,
            scrub_bytes: after.scrub_bytes - before.scrub_bytes,
        });
        before = after;
    }
    Ok(samples)
}

fn mib_per_second(samples: &[Sample], bytes: fn(&Sample) -> f64) -> f64 {
    let seconds: f64 = samples.iter().map(|sample| sample.seconds).sum();
    samples.iter().map(bytes).sum::<f64>() / seconds / f64::from(1 << 20)
}

/// Returns the samples without a read of the scrub. A read is counted when it starts, so the sample before
/// must have none either.
fn pauses(samples: &[Sample]) -> Vec<Sample> {
    let quiet_pairs = samples
        .windows(2)
        .filter(|pair| pair.iter().all(|sample| sample.scrub_bytes == 0.0));
    quiet_pairs.map(|pair| pair[1]).collect()
}

pub(super) fn run(hearth: Hearth<'_>, rounds: usize) -> Result<()> {
    hearth
        .command(&format!("volume create {NAME} --size 1GiB --wait"))
        .ok()?;
    let _volume = CleanupGuard::volume(hearth);
    let vm = hearth.create_vm()?;
    hearth
        .command(&format!("vm start {NAME} --wait-for guest"))
        .ok()?;
    hearth
        .command(&format!("volume attach {NAME} {NAME} --wait"))
        .ok()?;
    hearth
        .command(&format!("vm exec {NAME} -- sh -c"))
        .arg(GUEST_LOAD)
        .ok()?;
    let qemu = find_process("qemu-system", vm.view["id"].as_str().context("the VM has no id")?)?;
    let agents = hearth.service_pids("agent")?;

    let mut ratios = Vec::new();
    println!("\nMiB/s    scrub    guest   guest in the scrub's pauses");
    for _ in 0..rounds {
        let samples = take_samples(qemu, &agents)?;
        let scrub_rate = mib_per_second(&samples, |sample| sample.scrub_bytes);
        if scrub_rate < 1.0 {
            println!("SKIPPED: no scrub is running; set `plasmavmc.scrub_interval_s` to 1");
            return Ok(());
        }
        let guest_rate = mib_per_second(&samples, |sample| sample.guest_bytes);
        let undisturbed_rate = mib_per_second(&pauses(&samples), |sample| sample.guest_bytes);
        ensure!(undisturbed_rate > 0.0, "the guest is not reading");
        println!("{scrub_rate:>14.0} {guest_rate:>8.0} {undisturbed_rate:>8.0}");
        ratios.push(guest_rate / undisturbed_rate);
    }
    let [median, min, max] = [50, 0, 100].map(|percent| percentile(&ratios, percent));
    println!("the guest keeps {median:.2} of its rate ({min:.2} to {max:.2})");
    Ok(())
}
