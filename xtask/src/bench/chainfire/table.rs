//! Prints the Chainfire benchmark's results as a table, with the caveats that apply to them.

use std::collections::BTreeMap;

use super::loads::BenchCase;
use crate::bench::args::BenchArgs;
use crate::bench::cluster::Product;
use crate::bench::measurement::{Measurement, median};

pub(super) type Measurements = BTreeMap<(BenchCase, Product), Vec<Measurement>>;

/// Returns one product's median rate and its formatted columns of a row.
fn product_columns(measurements: &[Measurement]) -> (f64, String) {
    let rate = median(measurements, |measurement| measurement.per_second);
    let text = format!(
        "{rate:.0} | {:.2} / {:.2} | {:.0} | {:.0}",
        median(measurements, |measurement| f64::from(measurement.p50_us)) / 1000.0,
        median(measurements, |measurement| f64::from(measurement.p99_us)) / 1000.0,
        median(measurements, |measurement| measurement.cpu_us),
        median(measurements, |measurement| measurement.memory_mib),
    );
    (rate, text)
}

/// Prints a row for every case that was measured for both etcd and Chainfire.
pub(super) fn print(measurements: &Measurements, args: &BenchArgs, etcd_version_line: &str) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let build = if cfg!(debug_assertions) {
        "without optimisation: it takes the servers' cores, use `cargo xtask-release`"
    } else {
        "with optimisation"
    };
    println!(
        "median of {} interleaved rounds of {} s; {cores} cores shared by client and servers; the client was built \
         {build}; peer: {etcd_version_line}",
        args.rounds(),
        args.seconds()
    );
    println!(
        "operations per second | p50 / p99 ms | servers' processor microseconds an operation | servers' memory MiB"
    );
    println!();
    println!(
        "| members | load | etcd op/s | ms | cpu us | MiB | chainfire op/s | ms | cpu us | MiB | ratio | load average |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|---|");
    // The load average that persisted through all rounds of the busiest case.
    let mut sustained_load: f64 = 0.0;
    for ((case, product), etcd_results) in measurements {
        if *product != Product::Etcd {
            continue;
        }
        let Some(chainfire_results) = measurements.get(&(*case, Product::Chainfire)) else {
            continue;
        };
        let (etcd_rate, etcd_columns) = product_columns(etcd_results);
        let (chainfire_rate, chainfire_columns) = product_columns(chainfire_results);
        let load_averages = || {
            etcd_results
                .iter()
                .chain(chainfire_results)
                .map(|measurement| measurement.load_average)
        };
        let min_load = load_averages().fold(f64::INFINITY, f64::min);
        let max_load = load_averages().fold(0.0, f64::max);
        sustained_load = sustained_load.max(min_load);
        println!(
            "| {} | {:?}, {} | {etcd_columns} | {chainfire_columns} | {:.2} | {min_load:.1} to {max_load:.1} |",
            case.members,
            case.load,
            case.clients,
            chainfire_rate / etcd_rate
        );
    }
    // The benchmark itself raises the load average, so only a much higher value indicates other work on the
    // host.
    if sustained_load > 3.0 * cores as f64 {
        println!(
            "The machine was busy with other work (load average at least {sustained_load:.1}): the ratios mean little."
        );
    }
}
