//! `cargo xtask-release bench flaredb`: runs YCSB's core workloads A, B, C, E and F on this host against
//! FlareDB with one and with three stores, three-member etcd, PostgreSQL, and FlareDB's storage engine alone.
//! It then compares that engine with RocksDB.
//!
//! Values are 1000 bytes, and keys follow YCSB's scrambled Zipfian distribution. FlareDB's resource usage
//! includes its placement driver and one Chainfire member. All client connections are plaintext. PostgreSQL
//! is driven by its own client, pgbench, which is written in C and uses less of the shared cores than this
//! client. The engine runs in the client's process and never syncs.

mod engines;
mod postgres;
mod servers;
mod ycsb;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};

use super::cluster::{Cluster, Programs};
use super::summary::table::{Sample, Table};
use super::table::median;
use super::{BenchArgs, Figure, Product, load_average};
use postgres::Postgres;
use servers::Stores;
use ycsb::{Database, Workload};

/// Default number of concurrent clients.
const CLIENTS: usize = 64;

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    Etcd,
    Postgres,
    OneStore,
    ThreeStores,
    Engine,
}

const PEERS: [(Peer, &str); 5] = [
    (Peer::Etcd, "etcd, 3 members"),
    (Peer::Postgres, "PostgreSQL"),
    (Peer::OneStore, "FlareDB, 1 store"),
    (Peer::ThreeStores, "FlareDB, 3 stores"),
    (Peer::Engine, "the engine alone"),
];

type Figures = BTreeMap<(Workload, usize, Peer), Vec<Figure>>;

pub(super) fn run(args: &BenchArgs, programs: &Programs) -> Result<()> {
    let clients = if args.clients.is_empty() {
        vec![CLIENTS]
    } else {
        args.clients.clone()
    };
    let length = Duration::from_secs(args.seconds());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut figures = Figures::new();
    for round in 1..=args.rounds() {
        for (peer, name) in PEERS {
            eprintln!("round {round}: {name}, load average {:.2}", load_average());
            let mut note = |workload, clients, figure| {
                figures.entry((workload, clients, peer)).or_default().push(figure);
            };
            if peer == Peer::Postgres {
                let Some(server) = Postgres::start(&args.postgres, programs)? else {
                    eprintln!(
                        "SKIPPED: no PostgreSQL in {} (apt install postgresql)",
                        args.postgres.display()
                    );
                    continue;
                };
                for workload in Workload::ALL {
                    for clients in &clients {
                        note(workload, *clients, server.measure(workload, *clients, length)?);
                    }
                }
                continue;
            }
            runtime.block_on(async {
                let (database, servers) = start(peer, programs).await?;
                ycsb::fill(&database).await.context("filling")?;
                for workload in Workload::ALL {
                    for clients in &clients {
                        let figure = ycsb::measure(&database, servers.as_ref(), workload, *clients, length);
                        note(
                            workload,
                            *clients,
                            figure.await.with_context(|| format!("{name}, {workload:?}"))?,
                        );
                    }
                }
                anyhow::Ok(())
            })?;
        }
    }
    print(&figures, args);
    engines::run(&programs.dir, args.rounds())
}

/// Adds the rows that compare three FlareDB stores with three etcd members to the summary table.
pub(super) fn summarize(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    length: Duration,
) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut both = Vec::new();
        for peer in [Peer::Etcd, Peer::ThreeStores] {
            let (database, servers) = start(peer, programs).await?;
            ycsb::fill(&database).await.context("filling")?;
            both.push((peer == Peer::ThreeStores, database, servers));
        }
        for workload in std::iter::repeat_n([Workload::A, Workload::F], rounds).flatten() {
            for (is_ours, database, servers) in &both {
                let figure = ycsb::measure(database, servers.as_ref(), workload, CLIENTS, length).await?;
                let title = format!("FlareDB, 3 stores: YCSB {workload:?}");
                let p99_ms = f64::from(figure.p99_us) / 1000.0;
                table.add(&title, *is_ours, Sample::rate(1e6 / figure.cpu_us, Some(p99_ms)));
                table.add(
                    &format!("{title}, a second"),
                    *is_ours,
                    Sample::rate(figure.per_second, None),
                );
            }
        }
        Ok(())
    })
}

/// The server processes of a database, which are stopped on drop.
enum Servers {
    Etcd(Cluster),
    FlareDb(Stores),
}

impl Servers {
    fn pids(&self) -> Vec<u32> {
        match self {
            Servers::Etcd(cluster) => cluster.pids(),
            Servers::FlareDb(stores) => stores.pids(),
        }
    }
}

async fn start(peer: Peer, programs: &Programs) -> Result<(Database, Option<Servers>)> {
    Ok(match peer {
        Peer::OneStore | Peer::ThreeStores => {
            let stores = Stores::start(if peer == Peer::OneStore { 1 } else { 3 }, programs)?;
            (stores.open().await?, Some(Servers::FlareDb(stores)))
        }
        Peer::Engine => (Database::engine(&programs.dir)?, None),
        Peer::Etcd | Peer::Postgres => {
            let cluster = Cluster::start(Product::Etcd, 3, programs)?;
            let database = Database::Etcd(cluster.connect().await?);
            (database, Some(Servers::Etcd(cluster)))
        }
    })
}

fn print(figures: &Figures, args: &BenchArgs) {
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
    for ((workload, clients, peer), own) in figures {
        let rate = |figures: &[Figure]| median(figures, |figure| figure.per_second);
        let etcd = figures.get(&(*workload, *clients, Peer::Etcd));
        let ratio = etcd.map_or(f64::NAN, |etcd| rate(own) / rate(etcd));
        let name = PEERS
            .iter()
            .find(|(known, _)| known == peer)
            .map_or("", |(_, name)| name);
        let cpu_us = median(own, |figure| figure.cpu_us);
        println!(
            "| {workload:?}, {clients} | {name} | {:.0} | {:.2} / {:.2} | {cpu_us:.0} | {:.0} | {:.0} | {ratio:.2} | {:.1} |",
            rate(own),
            median(own, |figure| f64::from(figure.p50_us)) / 1000.0,
            median(own, |figure| f64::from(figure.p99_us)) / 1000.0,
            1e6 / cpu_us,
            median(own, |figure| figure.memory_mib),
            median(own, |figure| figure.load_average),
        );
    }
}
