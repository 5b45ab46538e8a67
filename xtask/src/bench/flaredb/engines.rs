//! Compares FlareDB's storage engine with RocksDB, each single-threaded, on the workloads of `db_bench`.
//! RocksDB is measured with `db_bench` itself. Both use the same key, value, cache and memtable sizes, and
//! incompressible values. RocksDB writes an unsynced write-ahead log. The engine only buffers a write, so its
//! fill is timed up to the end of a last checkpoint. That also empties the buffer for the reads.

use std::ops::Bound;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kv_engine::{Batch, Engine, EngineConfig};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::ycsb::VALUE_BYTES;
use crate::bench::measurement::median;

const DB_BENCH: &str = "/usr/bin/db_bench";
const LOADS: [&str; 3] = ["fillrandom", "readrandom", "seekrandom"];
/// Size of the key space, which is also the number of writes.
const KEY_COUNT: u32 = 200_000;
const READ_COUNT: u32 = 50_000;
/// Number of pairs read after each seek.
const PAIRS_PER_SEEK: usize = 10;

/// Operations per second for each entry of `LOADS`.
type Rates = Vec<f64>;

pub(super) fn run(dir: &Path, rounds: usize) -> Result<()> {
    if !Path::new(DB_BENCH).exists() {
        println!("SKIPPED: the engine beside RocksDB: there is no db_bench (apt install rocksdb-tools)");
        return Ok(());
    }
    let temp_dir = || tempfile::Builder::new().prefix("bench-").tempdir_in(dir);
    let mut rocksdb_rounds = Vec::new();
    let mut engine_rounds = Vec::new();
    for _ in 0..rounds {
        let rocksdb_dir = temp_dir()?;
        rocksdb_rounds.push(measure_rocksdb(rocksdb_dir.path())?);
        let engine_dir = temp_dir()?;
        engine_rounds.push(measure_engine(engine_dir.path())?);
    }
    println!("\n| load | RocksDB op/s | the engine op/s | ratio |\n|---|---|---|---|");
    for (index, load) in LOADS.iter().enumerate() {
        let rocksdb_rate = median(&rocksdb_rounds, |rates| rates[index]);
        let engine_rate = median(&engine_rounds, |rates| rates[index]);
        println!(
            "| {load} | {rocksdb_rate:.0} | {engine_rate:.0} | {:.2} |",
            engine_rate / rocksdb_rate
        );
    }
    Ok(())
}

fn measure_rocksdb(dir: &Path) -> Result<Rates> {
    let EngineConfig {
        cache_bytes,
        memtable_bytes,
        ..
    } = EngineConfig::default();
    let settings = format!(
        "--benchmarks={} --num={KEY_COUNT} --reads={READ_COUNT} --seek_nexts={PAIRS_PER_SEEK} --key_size=16 --value_size={VALUE_BYTES} \
         --cache_size={cache_bytes} --write_buffer_size={memtable_bytes} --bloom_bits=10 --compression_type=none",
        LOADS.join(",")
    );
    let out = Command::new(DB_BENCH)
        .args(settings.split(' '))
        .arg("--db")
        .arg(dir)
        .output()?;
    ensure!(
        out.status.success(),
        "db_bench: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    let report = String::from_utf8_lossy(&out.stdout);
    let rates: Option<Rates> = LOADS.iter().map(|load| parse_rate(&report, load)).collect();
    rates.with_context(|| format!("cannot parse db_bench's report: {report}"))
}

/// Returns the operations per second of `load` in a report of `db_bench`.
fn parse_rate(report: &str, load: &str) -> Option<f64> {
    // A result line looks like `fillrandom   :       5.123 micros/op 195198 ops/sec ...`.
    let line = report.lines().find(|line| line.starts_with(load))?;
    let ops_per_second = line.split_whitespace().nth(4)?;
    ops_per_second.parse().ok()
}

fn measure_engine(dir: &Path) -> Result<Rates> {
    let engine = Engine::open(&dir.join("engine"), &EngineConfig::default())?;
    let keyspace = engine.keyspace("raw")?;
    let mut rng = SmallRng::seed_from_u64(1);
    // The values are slices of 1 MiB of random bytes.
    let noise: Vec<u8> = (0..1 << 20).map(|_| rng.random()).collect();
    let mut values = noise.chunks_exact(VALUE_BYTES).cycle();

    let fill_started_at = Instant::now();
    rate_on_random_keys(&mut rng, KEY_COUNT, |key| {
        let value = values.next().unwrap_or_default();
        let mut batch = Batch::new();
        batch.put(&keyspace, key, value.to_vec());
        Ok(engine.write(batch)?)
    })?;
    engine.persist()?;
    let fill_rate = f64::from(KEY_COUNT) / fill_started_at.elapsed().as_secs_f64();
    let read_rate = rate_on_random_keys(&mut rng, READ_COUNT, |key| {
        engine.get(&keyspace, key)?;
        Ok(())
    })?;
    let seek_rate = rate_on_random_keys(&mut rng, READ_COUNT, |key| {
        let from_key = (Bound::Included(key), Bound::Unbounded);
        let pairs = engine.snapshot()?.range(&keyspace, from_key)?;
        for pair in pairs.take(PAIRS_PER_SEEK) {
            pair?;
        }
        Ok(())
    })?;
    Ok(vec![fill_rate, read_rate, seek_rate])
}

/// Runs `operation` on `count` random keys of 16 bytes, and returns the operations per second.
fn rate_on_random_keys(
    rng: &mut SmallRng,
    count: u32,
    mut operation: impl FnMut(&[u8]) -> Result<()>,
) -> Result<f64> {
    let started_at = Instant::now();
    for _ in 0..count {
        let key_number: u32 = rng.random_range(0..KEY_COUNT);
        operation(&u128::from(key_number).to_be_bytes())?;
    }
    Ok(f64::from(count) / started_at.elapsed().as_secs_f64())
}
