//! Compares Chainfire, Hearth's etcd-compatible store, with etcd using etcd's `benchmark` tool, with 100
//! clients on 10 connections and 256-byte values.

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
const VALUE_BYTES: usize = 256;
const PAGE_SIZE: i64 = 500;
/// Number of watchers in each of the `WATCHES`. Every put causes one event for each.
const WATCHERS: usize = 1000;
const KEYS_PER_FILL_TXN: usize = 100;

/// One invocation of `benchmark`.
struct Load {
    name: &'static str,
    /// The arguments. They end with the option for the number of requests, whose value each run appends.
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

/// A cluster on which the loads are measured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    OneMember,
    ThreeMembers,
    /// One member with many more keys, which shows how the figures scale.
    ManyKeys,
}

impl Setup {
    fn members(self) -> usize {
        match self {
            Setup::OneMember | Setup::ManyKeys => 1,
            Setup::ThreeMembers => 3,
        }
    }

    fn keys(self) -> usize {
        match self {
            Setup::OneMember | Setup::ThreeMembers => KEY_COUNT,
            Setup::ManyKeys => KEY_COUNT * SCALE_FACTOR,
        }
    }

    fn title(self) -> String {
        match self {
            Setup::OneMember => "Chainfire, 1 member".to_owned(),
            Setup::ThreeMembers => "Chainfire, 3 members".to_owned(),
            Setup::ManyKeys => format!("Chainfire, {} keys", self.keys()),
        }
    }

    fn reads(self) -> &'static [Load] {
        match self {
            Setup::OneMember | Setup::ThreeMembers => &READS,
            Setup::ManyKeys => &[GET],
        }
    }
}

/// Adds the rows that compare Chainfire with etcd to `table`. `benchmark` is the path of etcd's tool.
pub(super) fn measure(
    table: &mut Table,
    programs: &Programs,
    benchmark: &Path,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let mut setups = [Setup::OneMember, Setup::ThreeMembers].repeat(rounds);
    setups.push(Setup::ManyKeys);
    for setup in setups {
        let title = setup.title();
        let keys = setup.keys();
        for (product, side) in [(Product::Etcd, Side::Peer), (Product::Chainfire, Side::Hearth)] {
            let cluster = Cluster::start(product, setup.members(), programs)?;
            // Filling and listing need only the first of the connections.
            let channel = runtime.block_on(cluster.connect())?.swap_remove(0);
            runtime.block_on(fill(channel.clone(), PREFIX, keys, VALUE_BYTES))?;
            let mut add_sample =
                |metric: &str, sample| table.add(&format!("{title}: {metric}"), side, sample);
            let run = |load: &Load| {
                run_benchmark(benchmark, &cluster, load, duration)
                    .with_context(|| format!("{product:?}, {}", load.name))
            };

            for load in setup.reads() {
                add_sample(load.name, run(load)?);
            }
            if setup.members() == 1 {
                let sample = runtime.block_on(measure_paged_list(&cluster, channel, keys, duration))?;
                add_sample("key in a paged list", sample);
            }
            // Measure memory before the writes, because the faster server would complete more of them and so
            // hold more data.
            if setup == Setup::ManyKeys {
                add_sample("memory, MiB", Sample::cost(cluster.usage()?.memory_mib));
            }
            if setup == Setup::OneMember {
                for load in &WATCHES {
                    add_sample(load.name, run(load)?);
                }
            }
            add_sample(PUT.name, run(&PUT)?);
        }
    }
    Ok(())
}

pub(super) fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:07}")
}

/// Writes the first `keys` keys under `prefix`, with random values.
pub(super) async fn fill(channel: Channel, prefix: &str, keys: usize, value_bytes: usize) -> Result<()> {
    let mut kv = KvClient::new(channel);
    let mut rng = SmallRng::seed_from_u64(1);
    for first in (0..keys).step_by(KEYS_PER_FILL_TXN) {
        let put = |number| {
            let mut value = vec![0_u8; value_bytes];
            rng.fill(value.as_mut_slice());
            Op::put(key(prefix, number), value)
        };
        let end = keys.min(first + KEYS_PER_FILL_TXN);
        let txn = Txn::new().then((first..end).map(put));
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
        let remaining_to_elapsed = remaining.div_duration_f64(started.elapsed());
        let requests_that_fit = (total_requests as f64 * remaining_to_elapsed) as usize;
        next_requests = requests_that_fit.max(load.initial_requests);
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
    let write_revision = write.into_inner().header.context("no header")?.revision;
    let list_revision = write_revision - 1;
    let started = Instant::now();
    let cpu_before = cluster.usage()?.cpu;
    let mut list_count = 0;
    while started.elapsed() < duration {
        let key_count = count_keys_in_pages(&mut kv, list_revision).await?;
        ensure!(key_count == keys, "a list had {key_count} of {keys} keys");
        list_count += 1;
    }
    let cpu = cluster.usage()?.cpu.saturating_sub(cpu_before);
    Ok(Sample::rate((list_count * keys) as f64 / cpu.as_secs_f64(), None))
}

/// Lists all keys under `PREFIX` at `revision`, page by page, and returns their number.
async fn count_keys_in_pages(kv: &mut KvClient<Channel>, revision: i64) -> Result<usize> {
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
    Ok(key_count)
}
