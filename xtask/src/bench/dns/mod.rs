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

mod load;
mod primary;
mod servers;
mod stored;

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

use super::summary::{
    LARGE,
    table::{Sample, Table},
};
use super::{
    BenchArgs,
    cluster::{Cluster, Programs},
    load_average,
    table::median,
};
use load::{Editor, Latency, Load, Rate};
use servers::{Place, Product, Server};

/// Default zone sizes, in records.
const SIZES: [usize; 3] = [1_000, 100_000, 1_000_000];
/// The largest zone with at most this many records is also measured during edits.
const EDITED: usize = 100_000;
/// Time for background work to finish after a server starts answering. FlashDNS uses it to sync with
/// Chainfire.
const SETTLE: Duration = Duration::from_secs(3);
/// The core that runs everything except the server under test.
const OTHER_CORE: usize = 1;
/// Required programs, each with its Debian package.
const PROGRAMS: [(&str, &str); 5] = [
    ("/usr/bin/dnsperf", "dnsperf"),
    ("/usr/bin/nsupdate", "bind9-dnsutils"),
    ("/usr/bin/taskset", "util-linux"),
    ("/usr/sbin/nsd", "nsd"),
    ("/usr/sbin/knotd", "knot"),
];

/// The parameters of one measurement: the zone size, the kind of query, and whether edits run concurrently.
type Cell = (usize, Load, bool);

#[derive(Default)]
struct Figures {
    rates: BTreeMap<(Cell, Product), Vec<Rate>>,
    latencies: BTreeMap<(Cell, Product), Vec<Latency>>,
    /// For each round, the CPU seconds that startup took and the memory in MiB afterwards.
    starts: BTreeMap<Product, Vec<(f64, f64)>>,
    load_averages: Vec<f64>,
}

fn check_programs() -> Result<()> {
    for (program, package) in PROGRAMS {
        ensure!(
            Path::new(program).is_file(),
            "{program} is missing (apt install {package})"
        );
    }
    Ok(())
}

/// Checks that the required programs are installed, and pins this thread to `OTHER_CORE` to leave the first
/// core to the servers.
fn prepare() -> Result<()> {
    check_programs()?;
    let mut own = CpuSet::new();
    own.set(OTHER_CORE)?;
    sched_setaffinity(Pid::from_raw(0), &own).context("two cores are needed")?;
    Ok(())
}

/// Adds the rows that compare FlashDNS with Knot to the summary table.
pub(super) fn summarize(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    length: Duration,
) -> Result<()> {
    prepare()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    for (records, rounds) in [(EDITED, rounds), (EDITED * LARGE, 1)] {
        let store = Cluster::start(super::Product::Chainfire, 1, programs)?;
        runtime.block_on(store.connect())?;
        let place = Place::new(&store, programs, &[records])?;
        servers::copy_zones(&place, &runtime)?;
        for product in std::iter::repeat_n([Product::Knot, Product::FlashDns], rounds).flatten() {
            let server = Server::start(product, &place)?;
            server.serves(&place)?;
            std::thread::sleep(SETTLE);
            let mut add = |what: &str, sample| {
                let name = format!("FlashDNS, {records} records: {what}");
                table.add(&name, product == Product::FlashDns, sample);
            };
            for (what, load) in [("UDP query", Load::Found), ("TCP query", Load::Stream)] {
                let rate = load::flood(&server, &place.questions(records, load), load, length)?;
                add(what, Sample::rate(rate.per_cpu_second, None));
            }
            add("memory, MiB", Sample::cost(server.memory_mib()?));
        }
    }
    Ok(())
}

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    check_programs()?;
    let programs = super::programs(args)?;
    // This benchmark enters new namespaces, so it runs on its own thread to keep the main thread out of them.
    let ended = std::thread::scope(|scope| scope.spawn(|| primary::run(args, &programs)).join());
    ended.map_err(|_| anyhow::anyhow!("the benchmark of primary zones panicked"))??;
    if args.primary_only {
        return Ok(());
    }
    prepare()?;
    let sizes = if args.records.is_empty() {
        SIZES.to_vec()
    } else {
        args.records.clone()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _entered = runtime.enter();
    stored::run(&programs, &runtime, sizes.iter().copied().max().unwrap_or(1))?;
    let store = Cluster::start(super::Product::Chainfire, 1, &programs)?;
    runtime.block_on(store.connect())?;
    let place = Place::new(&store, &programs, &sizes)?;
    servers::copy_zones(&place, &runtime)?;

    let edited = sizes.iter().copied().filter(|size| *size <= EDITED).max();
    let length = Duration::from_secs(args.seconds());
    let mut figures = Figures::default();
    for round in 1..=args.rounds() {
        for product in Product::ALL {
            let load_average = load_average();
            eprintln!("round {round}: {product:?}, load average {load_average:.2}");
            figures.load_averages.push(load_average);
            let server = Server::start(product, &place)?;
            server.serves(&place)?;
            std::thread::sleep(SETTLE);
            let start = (server.cpu()?.as_secs_f64(), server.memory_mib()?);
            figures.starts.entry(product).or_default().push(start);
            for size in &sizes {
                for load in Load::ALL {
                    let mut measure = |is_edited: bool| -> Result<()> {
                        let questions = place.questions(*size, load);
                        // The editor is dropped after each case, which discards the edits that the server has
                        // not processed yet.
                        let mut editor =
                            Editor::new(&server, &place, &runtime, edited.filter(|_| is_edited))?;
                        let (rate, latency) =
                            load::measure(&server, &questions, load, length, editor.as_mut())
                                .with_context(|| format!("{product:?}, {size} records, {load:?}"))?;
                        let cell = ((*size, load, is_edited), product);
                        figures.rates.entry(cell).or_default().push(rate);
                        figures.latencies.entry(cell).or_default().push(latency);
                        Ok(())
                    };
                    measure(false)?;
                    if edited == Some(*size) && product.takes_edits() {
                        measure(true)?;
                    }
                }
            }
        }
    }
    print(&figures, args);
    Ok(())
}

fn print(figures: &Figures, args: &BenchArgs) {
    let loads = &figures.load_averages;
    println!(
        "median of {} interleaved rounds of {} s; load average {:.1} to {:.1}; {}",
        args.rounds(),
        args.seconds(),
        loads.iter().copied().fold(f64::INFINITY, f64::min),
        loads.iter().copied().fold(0.0, f64::max),
        servers::versions()
    );
    println!(
        "Thousand questions for a second of the server's processor; p50 / p99 in microseconds at {} a second",
        load::PACE
    );
    println!();
    println!(
        "| records | asked | edits a second | NSD | us | Knot | us | FlashDNS | us | FlashDNS to Knot |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|");
    let cells: BTreeSet<Cell> = figures.rates.keys().map(|(cell, _)| *cell).collect();
    for cell in cells {
        let rate = |product| {
            let rates = figures.rates.get(&(cell, product))?;
            Some(median(rates, |rate| rate.per_cpu_second / 1000.0))
        };
        let (records, load, _) = cell;
        let edits = Product::ALL.into_iter().filter_map(|product| {
            let rates = figures.rates.get(&(cell, product))?;
            Some(median(rates, |rate| rate.edits_per_second))
        });
        let edits = edits.fold(f64::INFINITY, f64::min);
        let mut line = format!("| {records} | {} | {edits:.0} |", load.name());
        for product in Product::ALL {
            let latencies = figures.latencies.get(&(cell, product));
            line += &match rate(product).zip(latencies) {
                Some((rate, latencies)) => format!(
                    " {rate:.0} | {:.0} / {:.0} |",
                    median(latencies, |latency| latency.p50_us),
                    median(latencies, |latency| latency.p99_us)
                ),
                None => " - | - |".to_owned(),
            };
        }
        let ratio = rate(Product::FlashDns).zip(rate(Product::Knot));
        println!(
            "{line} {:.2} |",
            ratio.map_or(f64::NAN, |(flashdns, knot)| flashdns / knot)
        );
    }
    println!();
    for (product, starts) in &figures.starts {
        println!(
            "{product:?}: started with {:.2} s of processor time, {:.0} MiB",
            median(starts, |(cpu, _)| *cpu),
            median(starts, |(_, memory)| *memory)
        );
    }
}
