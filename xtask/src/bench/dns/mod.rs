//! `cargo xtask bench dns`: runs `dnsperf` with the same zones and queries against NSD, Knot and FlashDNS in
//! turn.
//!
//! The server under test has the first core to itself. `dnsperf`, Chainfire and the record editor share the
//! second. The metric is queries answered per second of the server's CPU time, including kernel time, because
//! other work on the host affects it least. FlashDNS runs with its default and optional features enabled
//! (cookies, counters, rate limiting, forwarding).
//!
//! All three serve copies of the zones: NSD and Knot from zone files, and FlashDNS as a secondary of Knot.
//! Concurrent edits are RFC 2136 updates of the queried zone for Knot, and address changes of running VMs for
//! FlashDNS. NSD does not accept edits.

mod dnsperf_report;
mod flood;
mod load;
mod primary;
mod servers;
mod stored;
mod udp_paths;
mod veth;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};

use load::{Editor, Latency, Load, Rate};
use servers::{DnsEnv, Product, SETTLE_TIME, Server};

use crate::bench::args::BenchArgs;
use crate::bench::cluster::{Cluster, Product as StoreProduct};
use crate::bench::measurement::median;
use crate::bench::procfs::load_average;
use crate::bench::programs::{Programs, resolve_programs};
use crate::bench::summary::table::{SCALE_FACTOR, Sample, Side, Table};

/// Default zone sizes, in records.
const ZONE_SIZES: [usize; 3] = [1_000, 100_000, 1_000_000];
/// The base zone size of the summary table, in records.
const SUMMARY_ZONE_RECORDS: usize = 100_000;
/// Edits are measured on one zone only: the largest that does not exceed this size.
const MAX_EDITED_ZONE_RECORDS: usize = 100_000;
/// The core that runs everything except the server under test.
const CLIENT_CORE: usize = 1;
/// Required programs, each with its Debian package.
const REQUIRED_PROGRAMS: [(&str, &str); 6] = [
    ("/usr/bin/dnsperf", "dnsperf"),
    ("/usr/bin/nsupdate", "bind9-dnsutils"),
    ("/usr/bin/taskset", "util-linux"),
    ("/usr/sbin/ethtool", "ethtool"),
    ("/usr/sbin/nsd", "nsd"),
    ("/usr/sbin/knotd", "knot"),
];

/// The parameters of one measurement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BenchCase {
    records: usize,
    /// The kind of queries to send.
    load: Load,
    /// Whether the zone is edited during the queries.
    is_edited: bool,
}

/// The CPU time that a server's startup took, and its memory afterwards.
struct StartupCost {
    cpu_seconds: f64,
    memory_mib: f64,
}

/// Each list has one entry per round.
#[derive(Default)]
struct Measurements {
    rates: BTreeMap<(BenchCase, Product), Vec<Rate>>,
    latencies: BTreeMap<(BenchCase, Product), Vec<Latency>>,
    startup_costs: BTreeMap<Product, Vec<StartupCost>>,
    load_averages: Vec<f64>,
}

fn check_programs() -> Result<()> {
    for (program, package) in REQUIRED_PROGRAMS {
        ensure!(
            Path::new(program).is_file(),
            "{program} is missing (apt install {package})"
        );
    }
    Ok(())
}

/// Checks that the required programs are installed, and pins this thread to `CLIENT_CORE` to leave the first
/// core to the servers.
fn prepare() -> Result<()> {
    check_programs()?;
    pin_to_client_core()
}

fn pin_to_client_core() -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(CLIENT_CORE)?;
    let this_thread = Pid::from_raw(0);
    sched_setaffinity(this_thread, &cpus).context("two cores are needed")?;
    Ok(())
}

/// Adds the rows that compare FlashDNS with Knot to the summary table.
pub(super) fn summarize(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    prepare()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    // The larger zone only shows how the figures scale, so it is measured once.
    for (records, rounds) in [
        (SUMMARY_ZONE_RECORDS, rounds),
        (SUMMARY_ZONE_RECORDS * SCALE_FACTOR, 1),
    ] {
        let store = Cluster::start(StoreProduct::Chainfire, 1, programs)?;
        // Wait until the store serves reads. The connections are not needed.
        runtime.block_on(store.connect())?;
        let env = DnsEnv::new(&store, programs, &[records])?;
        servers::copy_zones(&env, &runtime)?;
        let interleaved_products = std::iter::repeat_n([Product::Knot, Product::FlashDns], rounds).flatten();
        for product in interleaved_products {
            let server = Server::start(product, &env)?;
            server.wait_until_serving(&env)?;
            std::thread::sleep(SETTLE_TIME);
            let mut add = |metric: &str, sample| {
                let name = format!("FlashDNS, {records} records: {metric}");
                let side = if product == Product::FlashDns {
                    Side::Hearth
                } else {
                    Side::Peer
                };
                table.add(&name, side, sample);
            };
            for (metric, load) in [("UDP query", Load::Found), ("TCP query", Load::FoundOverTcp)] {
                let rate = load::measure_throughput(&server, &env.query_file(records, load), load, duration)?;
                add(metric, Sample::rate(rate.per_cpu_second, None));
            }
            add("memory, MiB", Sample::cost(server.memory_mib()?));
        }
    }
    Ok(())
}

/// Runs three benchmarks in turn:
///
/// 1. `primary::run` compares FlashDNS with Knot on queries and dynamic updates of primary zones.
/// 2. `stored::run` measures FlashDNS's startup cost when Chainfire holds many records.
/// 3. The rest of this function compares the query rates and latencies of NSD, Knot and FlashDNS.
pub(super) fn run(args: &BenchArgs) -> Result<()> {
    check_programs()?;
    let programs = resolve_programs(args)?;
    // The benchmark of primary zones enters new Linux namespaces. It runs on its own thread to keep the main
    // thread out of them.
    let thread_result = std::thread::scope(|scope| scope.spawn(|| primary::run(args, &programs)).join());
    thread_result.map_err(|_| anyhow::anyhow!("the benchmark of primary zones panicked"))??;
    if args.primary_only {
        return Ok(());
    }

    prepare()?;
    let sizes = if args.records.is_empty() {
        ZONE_SIZES.to_vec()
    } else {
        args.records.clone()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _entered = runtime.enter();
    let largest_size = sizes.iter().copied().max().unwrap_or(1);
    stored::run(&programs, &runtime, largest_size)?;

    let store = Cluster::start(StoreProduct::Chainfire, 1, &programs)?;
    // Wait until the store serves reads. The connections are not needed.
    runtime.block_on(store.connect())?;
    let env = DnsEnv::new(&store, &programs, &sizes)?;
    servers::copy_zones(&env, &runtime)?;

    let duration = Duration::from_secs(args.seconds());
    let mut measurements = Measurements::default();
    for round in 1..=args.rounds() {
        for product in Product::ALL {
            let host_load = load_average();
            eprintln!("round {round}: {product:?}, load average {host_load:.2}");
            measurements.load_averages.push(host_load);
            let server = Server::start(product, &env)?;
            server.wait_until_serving(&env)?;
            std::thread::sleep(SETTLE_TIME);
            let startup_cost = StartupCost {
                cpu_seconds: server.cpu_time()?.as_secs_f64(),
                memory_mib: server.memory_mib()?,
            };
            measurements
                .startup_costs
                .entry(product)
                .or_default()
                .push(startup_cost);
            for case in cases(product, &sizes) {
                let BenchCase {
                    records,
                    load,
                    is_edited,
                } = case;
                let query_file = env.query_file(records, load);
                // The editor is dropped after each case, which discards the edits that the server has not
                // processed yet.
                let mut editor = if is_edited {
                    Editor::new(&server, &env, &runtime, records)?
                } else {
                    None
                };
                let (rate, latency) = load::measure(&server, &query_file, load, duration, editor.as_mut())
                    .with_context(|| format!("{product:?}, {records} records, {load:?}"))?;
                let key = (case, product);
                measurements.rates.entry(key).or_default().push(rate);
                measurements.latencies.entry(key).or_default().push(latency);
            }
        }
    }
    print(&measurements, args);
    Ok(())
}

/// Returns the cases to measure on `product`, for zones of the given sizes.
fn cases(product: Product, sizes: &[usize]) -> Vec<BenchCase> {
    let edited_size = sizes
        .iter()
        .copied()
        .filter(|size| *size <= MAX_EDITED_ZONE_RECORDS)
        .max();
    let mut cases = Vec::new();
    for &records in sizes {
        for load in Load::ALL {
            let case = BenchCase {
                records,
                load,
                is_edited: false,
            };
            cases.push(case);
            if edited_size == Some(records) && product.accepts_edits() {
                cases.push(BenchCase {
                    is_edited: true,
                    ..case
                });
            }
        }
    }
    cases
}

fn print(measurements: &Measurements, args: &BenchArgs) {
    let load_averages = &measurements.load_averages;
    println!(
        "median of {} interleaved rounds of {} s; load average {:.1} to {:.1}; {}",
        args.rounds(),
        args.seconds(),
        load_averages.iter().copied().fold(f64::INFINITY, f64::min),
        load_averages.iter().copied().fold(0.0, f64::max),
        servers::versions()
    );
    println!(
        "Rate: thousands of queries per server CPU second. Latency: p50 / p99 in microseconds at {} queries/s",
        load::LATENCY_QUERIES_PER_SECOND
    );
    println!();
    println!(
        "| records | query type | edits/s | NSD rate | latency | Knot rate | latency | FlashDNS rate | latency | FlashDNS / Knot |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|");
    let cases: BTreeSet<BenchCase> = measurements.rates.keys().map(|(case, _)| *case).collect();
    for case in cases {
        print_row(measurements, case);
    }
    println!();
    for (product, costs) in &measurements.startup_costs {
        println!(
            "{product:?}: started with {:.2} s of processor time, {:.0} MiB",
            median(costs, |cost| cost.cpu_seconds),
            median(costs, |cost| cost.memory_mib)
        );
    }
}

/// Prints the case, its lowest edit rate, each product's rate and latency, and the ratio of FlashDNS to Knot.
fn print_row(measurements: &Measurements, case: BenchCase) {
    let mut kilo_rates = BTreeMap::new();
    let mut lowest_edit_rate = f64::INFINITY;
    let mut product_cells = Vec::new();
    for product in Product::ALL {
        let key = (case, product);
        let (Some(rates), Some(latencies)) = (measurements.rates.get(&key), measurements.latencies.get(&key))
        else {
            // NSD is not measured during edits.
            product_cells.extend(["-".to_owned(), "-".to_owned()]);
            continue;
        };
        let kilo_rate = median(rates, |rate| rate.per_cpu_second / 1000.0);
        kilo_rates.insert(product, kilo_rate);
        lowest_edit_rate = lowest_edit_rate.min(median(rates, |rate| rate.edits_per_second));
        let p50 = median(latencies, |latency| latency.p50_us);
        let p99 = median(latencies, |latency| latency.p99_us);
        product_cells.extend([format!("{kilo_rate:.0}"), format!("{p50:.0} / {p99:.0}")]);
    }
    let rate_of = |product: Product| kilo_rates.get(&product).copied().unwrap_or(f64::NAN);
    let ratio = rate_of(Product::FlashDns) / rate_of(Product::Knot);
    println!(
        "| {} | {} | {lowest_edit_rate:.0} | {} | {ratio:.2} |",
        case.records,
        case.load.name(),
        product_cells.join(" | ")
    );
}
