//! YCSB's core workloads (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010, table 2), with our own generator.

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

use super::super::cluster::{Usage, usage};
use super::super::loads::{SETTLE, figure, micros_since};
use super::{Figure, Servers, load_average};

/// Number of records that are loaded before a workload starts.
pub(super) const RECORDS: u64 = 50_000;
pub(super) const VALUE_BYTES: usize = 1_000;
/// Maximum scan length. Lengths are uniformly distributed.
pub(super) const MAX_SCAN: u64 = 100;
/// Skew parameter of the Zipfian distribution.
const THETA: f64 = 0.99;
/// Number of concurrent clients that load the records.
const FILLERS: u64 = 64;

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
pub(super) enum Kind {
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
    pub(super) const fn mix(self) -> &'static [(Kind, u8)] {
        match self {
            Workload::A => &[(Kind::Read, 50), (Kind::Update, 50)],
            Workload::B => &[(Kind::Read, 95), (Kind::Update, 5)],
            Workload::C => &[(Kind::Read, 100)],
            Workload::E => &[(Kind::Scan, 95), (Kind::Insert, 5)],
            Workload::F => &[(Kind::Read, 50), (Kind::ReadModifyWrite, 50)],
            Workload::Writes => &[(Kind::Update, 100)],
        }
    }

    fn choose(self, random: &mut SmallRng) -> Kind {
        let mut left = random.random_range(0..100_u8);
        for (kind, percent) in self.mix() {
            if left < *percent {
                return *kind;
            }
            left -= percent;
        }
        Kind::Read
    }
}

/// A scrambled Zipfian generator: a few records are popular, and they are spread over the key space (Gray et
/// al., "Quickly Generating Billion-Record Synthetic Databases", 1994).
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

    fn record(&self, random: &mut SmallRng) -> u64 {
        let u: f64 = random.random();
        let uz = u * self.zeta;
        let rank = if uz < 1.0 {
            0
        } else if uz < 1.0 + 0.5_f64.powf(THETA) {
            1
        } else {
            (RECORDS as f64 * (self.eta * u - self.eta + 1.0).powf(self.alpha)) as u64
        };
        scrambled(rank) % RECORDS
    }
}

/// Returns the FNV-1a hash of a number, as YCSB computes it.
fn scrambled(n: u64) -> u64 {
    n.to_le_bytes()
        .into_iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
}

fn key(record: u64) -> Vec<u8> {
    format!("user{:020}", scrambled(record)).into_bytes()
}

fn value() -> Vec<u8> {
    let mut random = SmallRng::seed_from_u64(1);
    (0..VALUE_BYTES)
        .map(|_| random.random_range(b'a'..=b'z'))
        .collect()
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
                let stub =
                    KvClient::new(channel).max_decoding_message_size(super::super::cluster::MAX_ANSWER_BYTES);
                Client::Etcd(Box::new(stub))
            }
            Database::FlareDb(clients) => Client::FlareDb(clients[number % clients.len()].clone()),
            Database::Engine { engine, keyspace, .. } => Client::Engine(engine.clone(), keyspace.clone()),
        })
    }
}

impl Client {
    async fn read(&mut self, key: Vec<u8>) -> Result<()> {
        let found = match self {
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
        ensure!(found, "a record is missing");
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
            Client::FlareDb(raw) => raw.put(&key, value, 0).await?,
            Client::Engine(engine, keyspace) => {
                let mut batch = Batch::new();
                batch.put(keyspace, key, value.clone());
                engine.write(batch)?;
            }
        }
        Ok(())
    }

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
                let picture = engine.snapshot()?;
                for pair in picture.range(keyspace, range)?.take(usize::try_from(count)?) {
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
    let fills = (0..FILLERS).map(|number| {
        let value = &value;
        async move {
            let mut client = database.client(usize::try_from(number)?)?;
            for record in (number..RECORDS).step_by(usize::try_from(FILLERS)?) {
                client.write(key(record), value).await?;
            }
            anyhow::Ok(())
        }
    });
    futures::future::try_join_all(fills).await?;
    Ok(())
}

/// Runs one workload. Any failed operation fails the benchmark.
pub(super) async fn measure(
    database: &Database,
    servers: Option<&Servers>,
    workload: Workload,
    clients: usize,
    length: Duration,
) -> Result<Figure> {
    tokio::time::sleep(SETTLE).await;
    let load_average = load_average();
    // The engine runs in this process, so its usage includes the client's.
    let pids = servers.map_or_else(|| vec![std::process::id()], Servers::pids);
    let before = usage(&pids)?;
    let zipfian = Zipfian::new();
    let value = Bytes::from(value());
    let started = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..clients {
        let client = database.client(number)?;
        let value = value.clone();
        // Each client is a separate task, so that the load generator can use every core.
        tasks.spawn(one_client(
            client,
            number,
            workload,
            zipfian,
            value,
            started + length,
        ));
    }
    let mut micros = Vec::new();
    while let Some(own) = tasks.join_next().await {
        micros.extend(own??);
    }
    let elapsed = started.elapsed();
    let after = usage(&pids)?;
    let used = Usage {
        cpu: after.cpu.saturating_sub(before.cpu),
        ..after
    };
    figure(micros, elapsed, used, load_average)
}

/// Number of the next record to insert, shared by all clients.
static INSERTED: AtomicU64 = AtomicU64::new(RECORDS);

async fn one_client(
    mut client: Client,
    number: usize,
    workload: Workload,
    zipfian: Zipfian,
    value: Bytes,
    end: Instant,
) -> Result<Vec<u32>> {
    let mut random = SmallRng::seed_from_u64(number as u64);
    let mut micros = Vec::new();
    while Instant::now() < end {
        let chosen = key(zipfian.record(&mut random));
        let kind = workload.choose(&mut random);
        let sent = Instant::now();
        match kind {
            Kind::Read => client.read(chosen).await?,
            Kind::Update => client.write(chosen, &value).await?,
            Kind::Scan => client.scan(chosen, random.random_range(1..=MAX_SCAN)).await?,
            Kind::Insert => {
                let new = INSERTED.fetch_add(1, Ordering::Relaxed);
                client.write(key(new), &value).await?;
            }
            Kind::ReadModifyWrite => {
                client.read(chosen.clone()).await?;
                client.write(chosen, &value).await?;
            }
        }
        micros.push(micros_since(sent));
        if matches!(client, Client::Engine(..)) {
            // Engine calls never await, so yield to let the other clients run.
            tokio::task::yield_now().await;
        }
    }
    Ok(micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_records_are_popular_and_the_mix_is_kept() {
        let zipfian = Zipfian::new();
        let mut random = SmallRng::seed_from_u64(7);
        let mut counts = std::collections::BTreeMap::<u64, u32>::new();
        for _ in 0..100_000 {
            *counts.entry(zipfian.record(&mut random)).or_default() += 1;
        }
        let mut by_count: Vec<u32> = counts.values().copied().collect();
        by_count.sort_unstable_by(|a, b| b.cmp(a));
        // With 50 000 records and a skew of 0.99, the most popular record gets about 1 in 11.7 requests.
        assert!((7_500..9_500).contains(&by_count[0]), "{}", by_count[0]);
        assert!(by_count.len() > 10_000, "{}", by_count.len());
        let updates = (0..10_000)
            .filter(|_| Workload::B.choose(&mut random) == Kind::Update)
            .count();
        assert!((400..600).contains(&updates), "{updates}");
        for workload in Workload::ALL {
            assert_eq!(workload.mix().iter().map(|(_, percent)| percent).sum::<u8>(), 100);
        }
    }
}
