//! Measures how long a VM takes to start.
//!
//! For Hearth, this is the duration of the VM's operation, from accepting the request to the report that the
//! guest is running, with the image already in the node's cache. For plain QEMU, it ends when the monitor
//! reports that the guest is running. The two are measured alternately.

use anyhow::{Context, Result};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::bare::BareQemu;
use super::cli::Hearth;
use crate::bench::measurement::percentile;

pub(super) fn run(hearth: Hearth<'_>, bare: &BareQemu, rounds: usize) -> Result<()> {
    let mut hearth_ms = Vec::new();
    let mut bare_ms = Vec::new();
    for _ in 0..rounds {
        bare_ms.push(bare.time_start()?);
        let vm = hearth.create_vm()?;
        let operation = vm.view["operation"].as_str().context("no operation")?;
        hearth_ms.push(step_durations_ms(&hearth.json(&format!("op show {operation}"))?)?);
    }
    let column = |n: usize| {
        hearth_ms
            .iter()
            .filter_map(|steps| steps.get(n).copied())
            .collect::<Vec<_>>()
    };
    let totals: Vec<f64> = hearth_ms.iter().map(|steps| steps.iter().sum()).collect();
    let overhead = totals
        .iter()
        .zip(&bare_ms)
        .map(|(hearth_ms, bare_ms)| hearth_ms - bare_ms)
        .collect();
    println!("\nstart, in milliseconds           p50 / p99");
    for (label, times) in [
        ("until the node reports", column(0)),
        ("image, disk, network", column(1)),
        ("QEMU, until it is reported", column(2)),
        ("from request to running", totals),
        ("bare QEMU command", bare_ms),
        ("overhead", overhead),
    ] {
        println!(
            "{label:<28} {:>7.0} / {:.0}",
            percentile(&times, 50),
            percentile(&times, 99)
        );
    }
    Ok(())
}

/// Returns three durations in milliseconds: from acceptance to the first report, from there to QEMU's start,
/// and from there to completion. A step that was too short to be reported counts as zero.
fn step_durations_ms(operation: &Value) -> Result<Vec<f64>> {
    let steps = operation["steps"].as_array().context("no steps")?;
    let time_of_step = |name: &str| {
        let step = steps.iter().find(|step| step["name"] == name)?;
        OffsetDateTime::parse(step["at"].as_str()?, &Rfc3339).ok()
    };
    let done = time_of_step("done").with_context(|| format!("it is not done: {operation}"))?;
    let starting = time_of_step("starting").unwrap_or(done);
    let times = [
        time_of_step("accepted").unwrap_or(done),
        time_of_step("preparing").unwrap_or(starting),
        starting,
        done,
    ];
    let duration_ms = |pair: &[OffsetDateTime]| match pair {
        [from, to] => (*to - *from).as_seconds_f64() * 1000.0,
        _ => 0.0,
    };
    Ok(times.windows(2).map(duration_ms).collect())
}
