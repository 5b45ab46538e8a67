//! Compares Chainfire with etcd using etcd's `benchmark` tool, with 100 clients on 10 connections and
//! 256-byte values.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chainfire_client::wire::etcdserverpb::{RangeRequest, TxnRequest, kv_client::KvClient};
use chainfire_client::{Op, Txn, prefix_end};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tonic::transport::Channel;

use crate::bench::cluster::{Cluster, Product};
use crate::bench::programs::Programs;
use crate::bench::summary::table::{SCALE_FACTOR, Sample, Side, Table};

/// Number of keys written before the workloads start.
const KEY_COUNT: usize = 20_000;
const PREFIX: &str = "key/";
const PAGE_SIZE: i64 = 500;
/// Number of watchers in each of the `WATCHES`. Every put causes one event for each.
const WATCHERS: usize = 1000;
const KEYS_PER_FILL_TXN: usize = 100;

/// One invocation of `benchmark`.
struct Load {
    name: &'static str,
    /// The arguments, ending with the option that takes the number of requests.
    arguments: &'static str,
    /// Number of requests in the short first run, from which the rate is estimated.
    initial_requests: usize,
    operations_per_request: usize,
}

const GET: Load = Load {
    name: "get",
    arguments: "range key/0000000 --total",
    initial_requests: 3000,
    operations_per_request: 1,
};
const READS: [Load; 3] = [
    GET,
    Load {
        name: "serializable get",
        arguments: "range key/0000000 --consistency s --total",
        initial_requests: 3000,
        operations_per_request: 1,
    },
    Load {
        name: "range of 1000 keys",
        arguments: "range key/0000000 key/0001000 --total",
        initial_requests: 100,
        operations_per_request: 1,
    },
];
const WATCHES: [Load; 2] = [
    Load {
        name: "watch event, 1000 watchers on 10 streams",
        arguments: "watch-latency --streams 10 --watchers-per-stream 100 --val-size 256 --put-rate 100000 --put-total",
        initial_requests: 50,
        operations_per_request: WATCHERS,
    },
    Load {
        name: "watch event, 1000 watchers on 1000 streams",
        arguments: "watch-latency --streams 1000 --watchers-per-stream 1 --val-size 256 --put-rate 100000 --put-total",
        initial_requests: 50,
        operations_per_request: WATCHERS,
    },
];
const PUT: Load = Load {
    name: "put",
    arguments: "put --key-size 8 --val-size 256 --key-space-size 100000 --total",
    initial_requests: 2000,
    operations_per_request: 1,
};

pub(super) fn measure(
    table: &mut Table,
    programs: &Programs,
    benchmark: &Path,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    // Each round measures one and three members. A last run on one member has more keys, to show scaling.
    let regular_cases = std::iter::repeat_n([(1, KEY_COUNT), (3, KEY_COUNT)], rounds).flatten();
    let scaling_case = (1, KEY_COUNT * SCALE_FACTOR);
    for (members, keys) in regular_cases.chain([scaling_case]) {
        let is_scaling_case = keys != KEY_COUNT;
        let title = if is_scaling_case {
            format!("Chainfire, {keys} keys")
        } else if members == 1 {
            "Chainfire, 1 member".to_owned()
        } else {
            format!("Chainfire, {members} members")
        };
        for product in [Product::Etcd, Product::Chainfire] {
            let cluster = Cluster::start(product, members, programs)?;
            let channel = runtime.block_on(cluster.connect())?.swap_remove(0);
            runtime.block_on(fill(channel.clone(), keys))?;
            let side = match product {
                Product::Chainfire => Side::Hearth,
                Product::Etcd => Side::Peer,
            };
            let mut add = |metric: &str, sample| table.add(&format!("{title}: {metric}"), side, sample);
            let run = |load: &Load| {
                run_benchmark(benchmark, &cluster, load, duration)
                    .with_context(|| format!("{product:?}, {}", load.name))
            };

            let reads: &[Load] = if is_scaling_case { &[GET] } else { &READS };
            for load in reads {
                add(load.name, run(load)?);
            }
            if members == 1 {
                let sample = runtime.block_on(measure_paged_list(&cluster, channel, keys, duration))?;
                add("key in a paged list", sample);
            }
            // Measure memory before the writes, because the faster server would complete more of them and so
            // hold more data.
            add("memory, MiB", Sample::cost(cluster.usage()?.memory_mib));
            if members == 1 && !is_scaling_case {
                for load in &WATCHES {
                    add(load.name, run(load)?);
                }
            }
            add(PUT.name, run(&PUT)?);
        }
    }
    Ok(())
}

async fn fill(channel: Channel, keys: usize) -> Result<()> {
    let mut kv = KvClient::new(channel);
    let mut rng = SmallRng::seed_from_u64(1);
    for first in (0..keys).step_by(KEYS_PER_FILL_TXN) {
        let put = |n| Op::put(format!("{PREFIX}{n:07}"), rng.random::<[u8; 256]>());
        let txn = Txn::new().then((first..first + KEYS_PER_FILL_TXN).map(put));
        kv.txn(TxnRequest::from(txn)).await?;
    }
    Ok(())
}

/// Measures operations per CPU-second of the servers. `benchmark` takes a request count rather than a
/// duration, so it is run repeatedly until the time is up.
fn run_benchmark(benchmark: &Path, cluster: &Cluster, load: &Load, duration: Duration) -> Result<Sample> {
    let started = Instant::now();
    let cpu_before = cluster.usage()?.cpu;
    let mut total_requests = 0;
    let mut next_requests = load.initial_requests;
    // The request count and p99 latency of the largest run, whose latency is the one reported.
    let mut largest_run_requests = 0;
    let mut largest_run_p99_ms = 0.0;
    loop {
        let output = Command::new(benchmark)
            .args(["--conns", "10", "--clients", "100"])
            .args(["--endpoints", &cluster.endpoints().join(",")])
            .args(load.arguments.split(' '))
            .arg(next_requests.to_string())
            .output()?;
        let report = String::from_utf8_lossy(&output.stdout);
        // The report has an error distribution only if requests failed.
        ensure!(
            output.status.success() && !report.contains("Error distribution"),
            "benchmark failed: {report}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        if next_requests > largest_run_requests {
            largest_run_requests = next_requests;
            largest_run_p99_ms = p99_ms(&report).with_context(|| format!("no p99 in {report}"))?;
        }
        total_requests += next_requests;
        let Some(remaining) = duration.checked_sub(started.elapsed()) else {
            break;
        };
        // Size the next run so that it fills the remaining time at the rate so far.
        let estimate = total_requests as f64 * remaining.div_duration_f64(started.elapsed());
        next_requests = load.initial_requests.max(estimate as usize);
    }
    let cpu = cluster.usage()?.cpu.saturating_sub(cpu_before);
    let operations = total_requests * load.operations_per_request;
    let per_cpu_second = operations as f64 / cpu.as_secs_f64();
    Ok(Sample::rate(per_cpu_second, Some(largest_run_p99_ms)))
}

/// Parses the last line of the form `  99% in 0.0238 secs.`. The last is used because the watch command
/// reports its puts first.
fn p99_ms(report: &str) -> Option<f64> {
    let rest = report
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix("99% in "))?;
    let seconds: f64 = rest.split(' ').next()?.parse().ok()?;
    Some(seconds * 1000.0)
}

/// Measures keys listed per CPU-second. It lists as Kubernetes does: in pages, at a revision that is no
/// longer the latest.
async fn measure_paged_list(
    cluster: &Cluster,
    channel: Channel,
    keys: usize,
    duration: Duration,
) -> Result<Sample> {
    let mut kv = KvClient::new(channel);
    // Write an unrelated key, and list at the revision before it.
    let write = kv
        .txn(TxnRequest::from(Txn::new().then([Op::put("other", "")])))
        .await?;
    let revision = write.into_inner().header.context("no header")?.revision - 1;
    let started = Instant::now();
    let cpu_before = cluster.usage()?.cpu;
    let mut lists = 0;
    while started.elapsed() < duration {
        let mut request = RangeRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX.as_bytes()),
            limit: PAGE_SIZE,
            revision,
            ..RangeRequest::default()
        };
        let mut key_count = 0;
        loop {
            let page = kv.range(request.clone()).await?.into_inner();
            key_count += page.kvs.len();
            let Some(last) = page.kvs.last() else { break };
            if !page.more {
                break;
            }
            // Appending a zero byte gives the smallest key after the last one.
            request.key = [&last.key[..], &[0]].concat().into();
        }
        ensure!(key_count == keys, "a list had {key_count} of {keys} keys");
        lists += 1;
    }
    let cpu = cluster.usage()?.cpu.saturating_sub(cpu_before);
    Ok(Sample::rate((lists * keys) as f64 / cpu.as_secs_f64(), None))
}
