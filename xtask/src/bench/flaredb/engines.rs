//! Compares FlareDB's storage engine with RocksDB, each single-threaded, on the workloads of `db_bench`.
//! RocksDB is measured with `db_bench` itself. Both use the same key, value, cache and memtable sizes, an
//! unsynced write-ahead log, and incompressible values.

use std::ops::Bound;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kv_engine::{Batch, Engine, EngineConfig};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::table::median;
use super::ycsb::VALUE_BYTES;

const DB_BENCH: &str = "/usr/bin/db_bench";
const LOADS: [&str; 3] = ["fillrandom", "readrandom", "seekrandom"];
/// Size of the key space, which is also the number of writes.
const KEYS: u32 = 200_000;
const READS: u32 = 50_000;
/// Number of pairs read after each seek.
const NEXTS: usize = 10;

/// Operations per second for each entry of `LOADS`.
type Rates = Vec<f64>;

pub(super) fn run(dir: &Path, rounds: usize) -> Result<()> {
    if !Path::new(DB_BENCH).exists() {
        println!("SKIPPED: the engine beside RocksDB: there is no db_bench (apt install rocksdb-tools)");
        return Ok(());
    }
    let folder = || tempfile::Builder::new().prefix("bench-").tempdir_in(dir);
    let round = |_| Ok((rocksdb(folder()?.path())?, engine(folder()?.path())?));
    let rounds: Vec<(Rates, Rates)> = (0..rounds).map(round).collect::<Result<_>>()?;
    println!("\n| load | RocksDB op/s | the engine op/s | ratio |\n|---|---|---|---|");
    for (at, load) in LOADS.iter().enumerate() {
        let theirs = median(&rounds, |round| round.0[at]);
        let ours = median(&rounds, |round| round.1[at]);
        println!("| {load} | {theirs:.0} | {ours:.0} | {:.2} |", ours / theirs);
    }
    Ok(())
}

fn rocksdb(dir: &Path) -> Result<Rates> {
    let EngineConfig {
        cache_bytes,
        memtable_bytes,
        ..
    } = EngineConfig::default();
    let settings = format!(
        "--benchmarks={} --num={KEYS} --reads={READS} --seek_nexts={NEXTS} --key_size=16 --value_size={VALUE_BYTES} \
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
    let said = String::from_utf8_lossy(&out.stdout);
    // A result line looks like `fillrandom   :       5.123 micros/op 195198 ops/sec ...`.
    let rate = |load: &&str| {
        said.lines()
            .find(|line| line.starts_with(load))?
            .split_whitespace()
            .nth(4)?
            .parse()
            .ok()
    };
    let rates: Option<Rates> = LOADS.iter().map(rate).collect();
    rates.with_context(|| format!("db_bench says something else: {said}"))
}

fn engine(dir: &Path) -> Result<Rates> {
    let engine = Engine::open(&dir.join("engine"), &EngineConfig::default())?;
    let keyspace = engine.keyspace("raw")?;
    let mut random = SmallRng::seed_from_u64(1);
    let noise: Vec<u8> = (0..1 << 20).map(|_| random.random()).collect();
    let mut values = noise.chunks_exact(VALUE_BYTES).cycle();
    let mut rate = |count: u32, operation: &mut dyn FnMut(&[u8]) -> Result<()>| {
        let began = Instant::now();
        (0..count).try_for_each(|_| operation(&u128::from(random.random_range(0..KEYS)).to_be_bytes()))?;
        anyhow::Ok(f64::from(count) / began.elapsed().as_secs_f64())
    };
    Ok(vec![
        rate(KEYS, &mut |key| {
            let mut batch = Batch::new();
            batch.put(
                &keyspace,
                key.to_vec(),
                values.next().unwrap_or_default().to_vec(),
            );
            Ok(engine.write(batch)?)
        })?,
        rate(READS, &mut |key| Ok(engine.get(&keyspace, key).map(drop)?))?,
        rate(READS, &mut |key| {
            let pairs = engine
                .snapshot()?
                .range(&keyspace, (Bound::Included(key), Bound::Unbounded))?;
            Ok(pairs.take(NEXTS).try_for_each(|pair| pair.map(drop))?)
        })?,
    ])
}
