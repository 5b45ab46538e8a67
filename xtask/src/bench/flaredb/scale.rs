//! Measures how one store's CPU time for a small read grows with the data. Each size has a new cluster and
//! one round.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use flaredb_client::{Mode, Pair};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::go_clients;
use super::servers::FlareDbCluster;
use crate::bench::measurement::wait_until_idle;
use crate::bench::procfs::usage;
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

const FEW_KEYS: u64 = 10_000;
const KEYS_PER_BATCH: usize = 10_000;
const FEW_ROWS: u64 = 100;
const MANY_ROWS: u64 = 200_000;

/// Adds the rows to `table`. `many_keys` is the number of raw keys in the large store.
pub(in crate::bench) fn measure(
    table: &mut Table,
    programs: &Programs,
    many_keys: u64,
    duration: Duration,
) -> Result<()> {
    let scan = go_clients::build("scan", programs)?;
    let runtime = tokio::runtime::Runtime::new()?;
    add_rows(table, "raw get", [FEW_KEYS, many_keys], |keys| {
        let cluster = FlareDbCluster::start(1, programs)?;
        runtime.block_on(get_cpu_us(&cluster, keys, duration))
    })?;
    add_rows(
        table,
        "transactional scan of 10 rows",
        [FEW_ROWS, MANY_ROWS],
        |rows| {
            let cluster = FlareDbCluster::start(1, programs)?;
            runtime.block_on(cluster.open())?;
            scan_cpu_us(&cluster, &scan, rows, duration)
        },
    )
}

/// Adds the cost of `operation` at both sizes, and the factor between them.
fn add_rows(
    table: &mut Table,
    operation: &str,
    sizes: [u64; 2],
    cpu_us_at: impl Fn(u64) -> Result<f64>,
) -> Result<()> {
    let [few, many] = sizes;
    let few_us = cpu_us_at(few)?;
    let many_us = cpu_us_at(many)?;
    let mut add = |keys: u64, unit: &str, value: f64| {
        let title = format!("FlareDB, {keys} keys: {operation}, {unit}");
        table.add(&title, Side::Hearth, Sample::cost(value));
    };
    add(few, "CPU us", few_us);
    add(many, "CPU us", many_us);
    add(many, &format!("times the cost among {few}"), many_us / few_us);
    Ok(())
}

/// Returns a key of 16 bytes. Multiplying by a large odd number scatters the keys, and repeats none.
fn key(number: u64) -> Bytes {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into()
}

async fn get_cpu_us(cluster: &FlareDbCluster, keys: u64, duration: Duration) -> Result<f64> {
    let raw = cluster.open().await?.swap_remove(0);
    let mut pairs = (0..keys).map(|number| Pair {
        key: key(number),
        value: Bytes::from_static(b"value"),
    });
    loop {
        let mut batch: Vec<Pair> = pairs.by_ref().take(KEYS_PER_BATCH).collect();
        if batch.is_empty() {
            break;
        }
        // Sorting groups the keys by region. Every batch still spans the whole key space.
        batch.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        raw.put_all(&batch, 0).await?;
    }

    let pids = cluster.store_pids();
    wait_until_idle(&pids)?;
    let mut rng = SmallRng::seed_from_u64(1);
    let cpu_before = usage(&pids)?.cpu;
    let started = Instant::now();
    let mut gets = 0_u32;
    while started.elapsed() < duration {
        let value = raw.get(&key(rng.random_range(0..keys))).await?;
        ensure!(value.is_some(), "a key is missing");
        gets += 1;
    }
    let cpu = usage(&pids)?.cpu.saturating_sub(cpu_before);
    Ok(cpu.as_secs_f64() * 1e6 / f64::from(gets))
}

fn scan_cpu_us(cluster: &FlareDbCluster, scan: &Path, rows: u64, duration: Duration) -> Result<f64> {
    let pd_flag = format!("-pd={}", cluster.v1_address(Mode::Txn));
    go_clients::run(Command::new(scan).arg(&pd_flag).arg(format!("-fill={rows}")))?;
    let pids = cluster.store_pids();
    wait_until_idle(&pids)?;
    let duration_flag = format!("-for={}s", duration.as_secs());
    go_clients::cpu_us_per_operation(Command::new(scan).args([pd_flag, duration_flag]), &pids)
}
