//! `cargo xtask-release bench flaredb`: runs YCSB's core workloads A, B, C, E and F on this host against
//! FlareDB with one and with three stores, three-member etcd, PostgreSQL, and FlareDB's storage engine alone.
//! It then compares that engine with RocksDB.
//!
//! Values are 1000 bytes, and keys follow YCSB's scrambled Zipfian distribution. FlareDB's resource usage
//! includes its placement driver and one Chainfire member. All client connections are plaintext. PostgreSQL
//! is driven by its own client, pgbench, which is written in C and uses less of the shared cores than this
//! client. The engine runs in the client's process, and its writes return once they are in its buffer.

mod engines;
mod go_clients;
pub(super) mod go_ycsb;
mod postgres;
pub(super) mod scale;
mod servers;
mod ycsb;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};

use postgres::Postgres;
use servers::{FlareDbCluster, Servers};
use ycsb::{Database, Workload};

use crate::bench::args::BenchArgs;
use crate::bench::cluster::{Cluster, Product};
use crate::bench::measurement::{Measurement, median};
use crate::bench::procfs::load_average;
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

/// Default number of concurrent clients.
const DEFAULT_CLIENTS: usize = 64;

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum System {
    Etcd,
    Postgres,
    OneStore,
    ThreeStores,
    Engine,
}

const SYSTEMS: [(System, &str); 5] = [
    (System::Etcd, "etcd, 3 members"),
    (System::Postgres, "PostgreSQL"),
    (System::OneStore, "FlareDB, 1 store"),
    (System::ThreeStores, "FlareDB, 3 stores"),
    (System::Engine, "the engine alone"),
];

/// The result of every round, by workload, number of clients and system.
type Measurements = BTreeMap<(Workload, usize, System), Vec<Measurement>>;

pub(super) fn run(args: &BenchArgs, programs: &Programs) -> Result<()> {
    let client_counts = if args.clients.is_empty() {
        vec![DEFAULT_CLIENTS]
    } else {
        args.clients.clone()
    };
    let duration = Duration::from_secs(args.seconds());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut measurements = Measurements::new();
    for round in 1..=args.rounds() {
        for (system, name) in SYSTEMS {
            eprintln!("round {round}: {name}, load average {:.2}", load_average());
            let mut record = |workload, clients, measurement| {
                measurements
                    .entry((workload, clients, system))
                    .or_default()
                    .push(measurement);
            };
            // pgbench generates PostgreSQL's load. All other systems use this program's YCSB client.
            if system == System::Postgres {
                let Some(server) = Postgres::start(&args.postgres, programs)? else {
                    eprintln!(
                        "SKIPPED: no PostgreSQL in {} (apt install postgresql)",
                        args.postgres.display()
                    );
                    continue;
                };
                for workload in Workload::ALL {
                    for clients in &client_counts {
                        record(workload, *clients, server.measure(workload, *clients, duration)?);
                    }
                }
                continue;
            }
            runtime.block_on(async {
                let (database, servers) = start(system, programs).await?;
                ycsb::fill(&database).await.context("filling")?;
                for workload in Workload::ALL {
                    for clients in &client_counts {
                        let measurement =
                            ycsb::measure(&database, servers.as_ref(), workload, *clients, duration)
                                .await
                                .with_context(|| format!("{name}, {workload:?}"))?;
                        record(workload, *clients, measurement);
                    }
                }
                anyhow::Ok(())
            })?;
        }
    }
    print(&measurements, args);
    engines::run(&programs.dir, args.rounds())
}

/// Adds the rows that compare three FlareDB stores with three etcd members to the summary table.
pub(super) fn summarize(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut systems = Vec::new();
        for (system, side) in [(System::Etcd, Side::Peer), (System::ThreeStores, Side::Hearth)] {
            let (database, servers) = start(system, programs).await?;
            ycsb::fill(&database).await.context("filling")?;
            systems.push((side, database, servers));
        }
        let interleaved_workloads = std::iter::repeat_n([Workload::A, Workload::F], rounds).flatten();
        for workload in interleaved_workloads {
            for (side, database, servers) in &systems {
                let measurement =
                    ycsb::measure(database, servers.as_ref(), workload, DEFAULT_CLIENTS, duration).await?;
                let title = format!("FlareDB, 3 stores: YCSB {workload:?}");
                let p99_ms = f64::from(measurement.p99_us) / 1000.0;
                let ops_per_cpu_second = 1e6 / measurement.cpu_us;
                table.add(&title, *side, Sample::rate(ops_per_cpu_second, Some(p99_ms)));
                table.add(
                    &format!("{title}, a second"),
                    *side,
                    Sample::rate(measurement.per_second, None),
                );
            }
        }
        Ok(())
    })
}

/// Starts a system and connects to it. The engine runs in this process, so it has no servers.
async fn start(system: System, programs: &Programs) -> Result<(Database, Option<Servers>)> {
    Ok(match system {
        System::OneStore | System::ThreeStores => {
            let store_count = if system == System::OneStore { 1 } else { 3 };
            let cluster = FlareDbCluster::start(store_count, programs)?;
            let database = Database::FlareDb(cluster.open().await?);
            (database, Some(Servers::FlareDb(cluster)))
        }
        System::Engine => (Database::engine(&programs.dir)?, None),
        // PostgreSQL never gets here, because `run` starts it separately.
        System::Etcd | System::Postgres => {
            let cluster = Cluster::start(Product::Etcd, 3, programs)?;
            let database = Database::Etcd(cluster.connect().await?);
            (database, Some(Servers::Etcd(cluster)))
        }
    })
}

fn print(measurements: &Measurements, args: &BenchArgs) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    println!(
        "median of {} interleaved rounds of {} s; {} records of {} bytes; {cores} cores shared by client and servers",
        args.rounds(),
        args.seconds(),
        ycsb::RECORDS,
        ycsb::VALUE_BYTES
    );
    println!();
    println!(
        "| workload, clients | database | op/s | p50 / p99 ms | servers' cpu us/op | op per cpu-second | MiB | etcd = 1 | load average |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    for ((workload, clients, system), results) in measurements {
        let rate = |measurements: &[Measurement]| median(measurements, |measurement| measurement.per_second);
        let etcd = measurements.get(&(*workload, *clients, System::Etcd));
        let ratio = etcd.map_or(f64::NAN, |etcd| rate(results) / rate(etcd));
        let name = SYSTEMS
            .iter()
            .find(|(candidate, _)| candidate == system)
            .map_or("", |(_, name)| name);
        let p50_ms = median(results, |measurement| f64::from(measurement.p50_us)) / 1000.0;
        let p99_ms = median(results, |measurement| f64::from(measurement.p99_us)) / 1000.0;
        let cpu_us = median(results, |measurement| measurement.cpu_us);
        let ops_per_cpu_second = 1e6 / cpu_us;
        let memory_mib = median(results, |measurement| measurement.memory_mib);
        let load_average = median(results, |measurement| measurement.load_average);
        println!(
            "| {workload:?}, {clients} | {name} | {:.0} | {p50_ms:.2} / {p99_ms:.2} | {cpu_us:.0} | \
             {ops_per_cpu_second:.0} | {memory_mib:.0} | {ratio:.2} | {load_average:.1} |",
            rate(results),
        );
    }
}
