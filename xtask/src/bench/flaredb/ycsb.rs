//! YCSB's core workloads (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010, table 2), with
//! our own generator.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use flaredb_client::Raw;
use kv_engine::{Batch, Engine, EngineConfig, Keyspace};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::servers::Servers;
use crate::bench::cluster::MAX_RESPONSE_BYTES;
use crate::bench::measurement::{Measurement, SETTLE_TIME, micros_since, summarize_latencies};
use crate::bench::procfs::{Usage, load_average, usage};

/// Number of records that are loaded before a workload starts.
pub(super) const RECORDS: u64 = 50_000;
pub(super) const VALUE_BYTES: usize = 1_000;
/// Maximum scan length. Lengths are uniformly distributed.
pub(super) const MAX_SCAN: u64 = 100;
/// Skew parameter of the Zipfian distribution.
const THETA: f64 = 0.99;
/// Number of concurrent clients that load the records.
const FILL_CLIENTS: u64 = 64;

/// A YCSB workload. `mix` lists its operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Workload {
    A,
    B,
    C,
    E,
    F,
    /// Updates only. This is not one of YCSB's workloads.
    Writes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    Read,
    Update,
    Scan,
    Insert,
    /// A read followed by an update of the same record, timed as one operation.
    ReadModifyWrite,
}

impl Workload {
    pub(super) const ALL: [Workload; 6] = [
        Workload::A,
        Workload::B,
        Workload::C,
        Workload::E,
        Workload::F,
        Workload::Writes,
    ];

    /// Returns each kind of operation with its share in percent.
    pub(super) const fn mix(self) -> &'static [(OperationKind, u8)] {
        match self {
            Workload::A => &[(OperationKind::Read, 50), (OperationKind::Update, 50)],
            Workload::B => &[(OperationKind::Read, 95), (OperationKind::Update, 5)],
            Workload::C => &[(OperationKind::Read, 100)],
            Workload::E => &[(OperationKind::Scan, 95), (OperationKind::Insert, 5)],
            Workload::F => &[(OperationKind::Read, 50), (OperationKind::ReadModifyWrite, 50)],
            Workload::Writes => &[(OperationKind::Update, 100)],
        }
    }

    /// Draws a kind of operation according to the shares in `mix`.
    fn choose(self, rng: &mut SmallRng) -> OperationKind {
        let mut remaining = rng.random_range(0..100_u8);
        for (kind, percent) in self.mix() {
            if remaining < *percent {
                return *kind;
            }
            remaining -= percent;
        }
        // Not reached, because the shares add up to 100.
        OperationKind::Read
    }
}

/// A scrambled Zipfian generator: a few records are popular, and they are spread over the key space (Gray et
/// al., "Quickly Generating Billion-Record Synthetic Databases", 1994). The formulas and their symbols are
/// the paper's.
#[derive(Clone, Copy, Debug)]
struct Zipfian {
    zeta: f64,
    alpha: f64,
    eta: f64,
}

impl Zipfian {
    fn new() -> Zipfian {
        let sum = |count: u64| (1..=count).map(|n| (n as f64).powf(-THETA)).sum::<f64>();
        let zeta = sum(RECORDS);
        Zipfian {
            zeta,
            alpha: 1.0 / (1.0 - THETA),
            eta: (1.0 - (2.0 / RECORDS as f64).powf(1.0 - THETA)) / (1.0 - sum(2) / zeta),
        }
    }

    fn next_record(&self, rng: &mut SmallRng) -> u64 {
        let u: f64 = rng.random();
        let uz = u * self.zeta;
        let rank = if uz < 1.0 {
            0
        } else if uz < 1.0 + 0.5_f64.powf(THETA) {
            1
        } else {
            (RECORDS as f64 * (self.eta * u - self.eta + 1.0).powf(self.alpha)) as u64
        };
        // Hashing the rank scrambles it, so that the popular records are not neighbours.
        fnv_hash(rank) % RECORDS
    }
}

/// Returns the FNV-1a hash of a number, as YCSB computes it.
fn fnv_hash(n: u64) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let mut hash = OFFSET_BASIS;
    for byte in n.to_le_bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(PRIME);
    }
    hash
}

fn key(record: u64) -> Vec<u8> {
    format!("user{:020}", fnv_hash(record)).into_bytes()
}

fn value() -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(1);
    (0..VALUE_BYTES).map(|_| rng.random_range(b'a'..=b'z')).collect()
}

/// The database that receives the operations.
pub(super) enum Database {
    Etcd(Vec<Channel>),
    /// Each client has its own connections.
    FlareDb(Vec<Raw>),
    Engine {
        engine: Engine,
        keyspace: Keyspace,
        /// Keeps the data directory for as long as the engine exists.
        _dir: TempDir,
    },
}

/// One client's handle to a `Database`.
enum Client {
    Etcd(Box<KvClient<Channel>>),
    FlareDb(Raw),
    Engine(Engine, Keyspace),
}

impl Database {
    /// Opens the engine with the settings that a store uses.
    pub(super) fn engine(dir: &Path) -> Result<Database> {
        let dir = tempfile::Builder::new().prefix("bench-").tempdir_in(dir)?;
        let engine = Engine::open(&dir.path().join("engine"), &EngineConfig::default())?;
        let keyspace = engine.keyspace("raw")?;
        Ok(Database::Engine {
            engine,
            keyspace,
            _dir: dir,
        })
    }

    fn client(&self, number: usize) -> Result<Client> {
        Ok(match self {
            Database::Etcd(channels) => {
                let channel = channels[number % channels.len()].clone();
                let stub = KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                Client::Etcd(Box::new(stub))
            }
            Database::FlareDb(clients) => Client::FlareDb(clients[number % clients.len()].clone()),
            Database::Engine { engine, keyspace, .. } => Client::Engine(engine.clone(), keyspace.clone()),
        })
    }
}

impl Client {
    async fn read(&mut self, key: Vec<u8>) -> Result<()> {
        let exists = match self {
            Client::Etcd(kv) => {
                let range = RangeRequest {
                    key: key.into(),
                    ..Default::default()
                };
                !kv.range(range).await?.into_inner().kvs.is_empty()
            }
            Client::FlareDb(raw) => raw.get(&key).await?.is_some(),
            Client::Engine(engine, keyspace) => engine.get(keyspace, &key)?.is_some(),
        };
        ensure!(exists, "a record is missing");
        Ok(())
    }

    async fn write(&mut self, key: Vec<u8>, value: &Bytes) -> Result<()> {
        match self {
            Client::Etcd(kv) => {
                let put = PutRequest {
                    key: key.into(),
                    value: value.clone(),
                    ..Default::default()
                };
                kv.put(put).await?;
            }
            // A TTL of 0 means that the key never expires.
            Client::FlareDb(raw) => raw.put(&key, value, 0).await?,
            Client::Engine(engine, keyspace) => {
                let mut batch = Batch::new();
                batch.put(keyspace, key, value.clone());
                engine.write(batch)?;
            }
        }
        Ok(())
    }

    /// Reads up to `count` pairs. The range has no end, which etcd writes as `\0` and FlareDB as an empty
    /// key.
    async fn scan(&mut self, from: Vec<u8>, count: u64) -> Result<()> {
        match self {
            Client::Etcd(kv) => {
                let range = RangeRequest {
                    key: from.into(),
                    range_end: Bytes::from_static(b"\0"),
                    limit: i64::try_from(count)?,
                    ..Default::default()
                };
                kv.range(range).await?;
            }
            Client::FlareDb(raw) => drop(raw.scan(&from, b"", usize::try_from(count)?).await?),
            Client::Engine(engine, keyspace) => {
                let range = (
                    std::ops::Bound::Included(from.as_slice()),
                    std::ops::Bound::Unbounded,
                );
                let snapshot = engine.snapshot()?;
                for pair in snapshot.range(keyspace, range)?.take(usize::try_from(count)?) {
                    pair?;
                }
            }
        }
        Ok(())
    }
}

/// Writes every record once.
pub(super) async fn fill(database: &Database) -> Result<()> {
    let value = Bytes::from(value());
    let fills = (0..FILL_CLIENTS).map(|number| {
        let value = &value;
        async move {
            let mut client = database.client(usize::try_from(number)?)?;
            for record in (number..RECORDS).step_by(usize::try_from(FILL_CLIENTS)?) {
                client.write(key(record), value).await?;
            }
            anyhow::Ok(())
        }
    });
    futures::future::try_join_all(fills).await?;
    Ok(())
}

/// Runs one workload. Any failed operation fails the benchmark. `servers` is `None` for the engine alone.
pub(super) async fn measure(
    database: &Database,
    servers: Option<&Servers>,
    workload: Workload,
    clients: usize,
    duration: Duration,
) -> Result<Measurement> {
    tokio::time::sleep(SETTLE_TIME).await;
    let load_average = load_average();
    // The engine runs in this process, so its usage includes the client's.
    let pids = servers.map_or_else(|| vec![std::process::id()], Servers::pids);
    let before = usage(&pids)?;
    let zipfian = Zipfian::new();
    let value = Bytes::from(value());
    let started = Instant::now();
    let deadline = started + duration;
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..clients {
        let client = database.client(number)?;
        let value = value.clone();
        // Each client is a separate task, so that the load generator can use every core.
        tasks.spawn(run_client(client, number, workload, zipfian, value, deadline));
    }
    let mut latencies_us = Vec::new();
    while let Some(client_result) = tasks.join_next().await {
        latencies_us.extend(client_result??);
    }
    let elapsed = started.elapsed();
    let after = usage(&pids)?;
    let resources = Usage {
        cpu: after.cpu.saturating_sub(before.cpu),
        ..after
    };
    summarize_latencies(latencies_us, elapsed, resources, load_average)
}

/// Number of the next record to insert, shared by all clients.
static NEXT_INSERT_RECORD: AtomicU64 = AtomicU64::new(RECORDS);

/// Runs operations one after another until `deadline`, and returns their latencies in microseconds.
async fn run_client(
    mut client: Client,
    number: usize,
    workload: Workload,
    zipfian: Zipfian,
    value: Bytes,
    deadline: Instant,
) -> Result<Vec<u32>> {
    let mut rng = SmallRng::seed_from_u64(number as u64);
    let mut latencies_us = Vec::new();
    while Instant::now() < deadline {
        let record_key = key(zipfian.next_record(&mut rng));
        let kind = workload.choose(&mut rng);
        let sent_at = Instant::now();
        match kind {
            OperationKind::Read => client.read(record_key).await?,
            OperationKind::Update => client.write(record_key, &value).await?,
            OperationKind::Scan => client.scan(record_key, rng.random_range(1..=MAX_SCAN)).await?,
            OperationKind::Insert => {
                let new_record = NEXT_INSERT_RECORD.fetch_add(1, Ordering::Relaxed);
                client.write(key(new_record), &value).await?;
            }
            OperationKind::ReadModifyWrite => {
                client.read(record_key.clone()).await?;
                client.write(record_key, &value).await?;
            }
        }
        latencies_us.push(micros_since(sent_at));
        if matches!(client, Client::Engine(..)) {
            // Engine calls never await, so yield to let the other clients run.
            tokio::task::yield_now().await;
        }
    }
    Ok(latencies_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_zipfian_and_operations_follow_the_mix() {
        let zipfian = Zipfian::new();
        let mut rng = SmallRng::seed_from_u64(7);
        let mut counts = std::collections::BTreeMap::<u64, u32>::new();
        for _ in 0..100_000 {
            *counts.entry(zipfian.next_record(&mut rng)).or_default() += 1;
        }
        let mut by_count: Vec<u32> = counts.values().copied().collect();
        by_count.sort_unstable_by(|a, b| b.cmp(a));
        // With 50 000 records and a skew of 0.99, the most popular record gets about 1 in 11.7 requests.
        assert!((7_500..9_500).contains(&by_count[0]), "{}", by_count[0]);
        assert!(by_count.len() > 10_000, "{}", by_count.len());

        // Workload B has 5 % updates, so about 500 are expected.
        let updates = (0..10_000)
            .filter(|_| Workload::B.choose(&mut rng) == OperationKind::Update)
            .count();
        assert!((400..600).contains(&updates), "{updates}");

        for workload in Workload::ALL {
            assert_eq!(workload.mix().iter().map(|(_, percent)| percent).sum::<u8>(), 100);
        }
    }
}
