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

/// The phases of a VM's start, in milliseconds.
struct StartPhases {
    /// From accepting the request to the node's first report.
    until_report_ms: f64,
    /// From there to QEMU's start.
    preparing_ms: f64,
    /// From there to the end of the operation.
    starting_ms: f64,
}

impl StartPhases {
    fn total_ms(&self) -> f64 {
        self.until_report_ms + self.preparing_ms + self.starting_ms
    }
}

pub(super) fn run(hearth: Hearth<'_>, bare: &BareQemu, rounds: usize) -> Result<()> {
    let mut hearth_starts = Vec::new();
    let mut bare_times_ms = Vec::new();
    let mut overheads_ms = Vec::new();
    for _ in 0..rounds {
        let bare_ms = bare.time_start()?;
        let vm = hearth.create_vm()?;
        let operation_id = vm.view["operation"].as_str().context("no operation")?;
        let operation = hearth.json(&format!("op show {operation_id}"))?;
        let phases = start_phases(&operation)?;
        overheads_ms.push(phases.total_ms() - bare_ms);
        bare_times_ms.push(bare_ms);
        hearth_starts.push(phases);
    }

    let times_of = |time: fn(&StartPhases) -> f64| -> Vec<f64> { hearth_starts.iter().map(time).collect() };
    println!("\nstart, in milliseconds           p50 / p99");
    for (label, times) in [
        ("until the node reports", times_of(|start| start.until_report_ms)),
        ("image, disk, network", times_of(|start| start.preparing_ms)),
        ("QEMU, until it is reported", times_of(|start| start.starting_ms)),
        ("from request to running", times_of(StartPhases::total_ms)),
        ("bare QEMU command", bare_times_ms),
        ("overhead", overheads_ms),
    ] {
        println!(
            "{label:<28} {:>7.0} / {:.0}",
            percentile(&times, 50),
            percentile(&times, 99)
        );
    }
    Ok(())
}

/// Computes the phases from the timestamps of an operation's steps.
fn start_phases(operation: &Value) -> Result<StartPhases> {
    let steps = operation["steps"].as_array().context("no steps")?;
    let time_of_step = |name: &str| {
        let step = steps.iter().find(|step| step["name"] == name)?;
        OffsetDateTime::parse(step["at"].as_str()?, &Rfc3339).ok()
    };
    let done = time_of_step("done").with_context(|| format!("it is not done: {operation}"))?;
    // A step that was too short to be reported takes the time of a later one, so its phase counts as zero.
    let starting = time_of_step("starting").unwrap_or(done);
    let preparing = time_of_step("preparing").unwrap_or(starting);
    let accepted = time_of_step("accepted").unwrap_or(done);
    let ms_between = |from: OffsetDateTime, to: OffsetDateTime| (to - from).as_seconds_f64() * 1000.0;
    Ok(StartPhases {
        until_report_ms: ms_between(accepted, preparing),
        preparing_ms: ms_between(preparing, starting),
        starting_ms: ms_between(starting, done),
    })
}
