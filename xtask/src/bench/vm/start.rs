//! Measures how long a VM takes to start.
//!
//! For Hearth, this is the duration of the VM's operation, from accepting the request to the report that the
//! guest is running, with the image already in the node's cache. For plain QEMU, it ends when the monitor
//! reports that the guest is running. The two are measured alternately.

use anyhow::{Context, Result};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::bare::Bare;
use super::{Hearth, percentile};

pub(super) fn run(hearth: Hearth<'_>, bare: &Bare, rounds: usize) -> Result<()> {
    let (mut ours, mut theirs): (Vec<Vec<f64>>, Vec<f64>) = Default::default();
    for _ in 0..rounds {
        theirs.push(bare.time_start()?);
        let vm = hearth.create_vm()?;
        let operation = vm.show["operation"].as_str().context("no operation")?;
        ours.push(steps(&hearth.json(&format!("op show {operation}"))?)?);
    }
    let column = |n: usize| {
        ours.iter()
            .filter_map(|steps| steps.get(n).copied())
            .collect::<Vec<_>>()
    };
    let all: Vec<f64> = ours.iter().map(|steps| steps.iter().sum()).collect();
    let overhead = all
        .iter()
        .zip(&theirs)
        .map(|(ours, theirs)| ours - theirs)
        .collect();
    println!("\nstart, in milliseconds           p50 / p99");
    for (what, times) in [
        ("until the node reports", column(0)),
        ("image, disk, network", column(1)),
        ("QEMU, until it is reported", column(2)),
        ("from request to running", all),
        ("bare QEMU command", theirs),
        ("overhead", overhead),
    ] {
        println!(
            "{what:<28} {:>7.0} / {:.0}",
            percentile(&times, 50),
            percentile(&times, 99)
        );
    }
    Ok(())
}

/// Returns three durations in milliseconds: from acceptance to the first report, from there to QEMU's start,
/// and from there to completion. A step that was too short to be reported counts as zero.
fn steps(operation: &Value) -> Result<Vec<f64>> {
    let steps = operation["steps"].as_array().context("no steps")?;
    let at = |name: &str| {
        let step = steps.iter().find(|step| step["name"] == name)?;
        OffsetDateTime::parse(step["at"].as_str()?, &Rfc3339).ok()
    };
    let done = at("done").with_context(|| format!("it is not done: {operation}"))?;
    let starting = at("starting").unwrap_or(done);
    let times = [
        at("accepted").unwrap_or(done),
        at("preparing").unwrap_or(starting),
        starting,
        done,
    ];
    let length = |pair: &[OffsetDateTime]| match pair {
        [from, to] => (*to - *from).as_seconds_f64() * 1000.0,
        _ => 0.0,
    };
    Ok(times.windows(2).map(length).collect())
}
