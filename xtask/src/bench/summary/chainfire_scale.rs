//! Compares Chainfire with etcd at the extremes: a lone client, watchers that resume behind a long history,
//! small calls beside a large deletion, and a large store. Only the lone client gets more than one round.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use chainfire_client::prefix_end;
use chainfire_client::wire::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, StatusRequest,
    WatchCreateRequest, WatchRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::future::{try_join, try_join_all};
use futures::{StreamExt, stream};
use tonic::transport::Channel;

use super::chainfire::{fill, key};
use crate::bench::args::Load;
use crate::bench::chainfire::loads::{self, BenchCase};
use crate::bench::cluster::{Cluster, Product};
use crate::bench::measurement::wait_until_idle;
use crate::bench::procfs::proc_field_mib;
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

const PRODUCTS: [(Product, Side); 2] = [(Product::Etcd, Side::Peer), (Product::Chainfire, Side::Hearth)];
/// Size of the clusters that have more than one member.
const MEMBERS: usize = 3;
const BULK_PREFIX: &str = "bulk/";
const QUIET_PREFIX: &str = "quiet/";
const SMALL_VALUE_BYTES: usize = 16;
const LARGE_VALUE_BYTES: usize = 1024;

/// Number of keys in 100 MiB of history, of which Chainfire keeps only the newest 8 MiB in memory.
const HISTORY_KEYS: usize = (100 << 20) / LARGE_VALUE_BYTES;
const WATCHERS: usize = 1000;
/// The revision of a store's first write.
const FIRST_REVISION: i64 = 2;
/// Maximum time for all watchers to catch up. It allows for a server that reads the history once for each.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1800);

const DELETED_KEYS: usize = 100_000;
/// Pause between two small calls of one kind to one member.
const CALL_INTERVAL: Duration = Duration::from_millis(5);
const LEASE_TTL_S: i64 = 600;

/// Number of keys in 1 GiB of data.
const LARGE_STORE_KEYS: usize = (1 << 30) / LARGE_VALUE_BYTES;

pub(super) fn measure(
    table: &mut Table,
    programs: &Programs,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        for (product, side) in PRODUCTS.repeat(rounds) {
            let cluster = Cluster::start(product, MEMBERS, programs)?;
            let measured = measure_one_client(table, side, &cluster, duration).await;
            measured.with_context(|| format!("{product:?}, one client"))?;
        }
        for (product, side) in PRODUCTS {
            let cluster = Cluster::start(product, 1, programs)?;
            let measured = measure_resuming_watchers(table, side, &cluster).await;
            measured.with_context(|| format!("{product:?}, resuming watchers"))?;
        }
        for (product, side) in PRODUCTS {
            let cluster = Cluster::start(product, MEMBERS, programs)?;
            let measured = measure_calls_beside_deletion(table, side, &cluster).await;
            measured.with_context(|| format!("{product:?}, large deletion"))?;
        }
        for (product, side) in PRODUCTS {
            let cluster = Cluster::start(product, 1, programs)?;
            let measured = measure_memory(table, side, &cluster).await;
            measured.with_context(|| format!("{product:?}, large store"))?;
        }
        Ok(())
    })
}

/// Returns the first of the connections that leads to the leader.
async fn find_leader(channels: &[Channel]) -> Result<Channel> {
    for channel in channels {
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let status = maintenance.status(StatusRequest::default()).await?.into_inner();
        if status.header.context("no header")?.member_id == status.leader {
            return Ok(channel.clone());
        }
    }
    bail!("no member is the leader")
}

/// The client talks to the leader, so that the figures do not depend on which member won the election.
async fn measure_one_client(
    table: &mut Table,
    side: Side,
    cluster: &Cluster,
    duration: Duration,
) -> Result<()> {
    let channels = cluster.connect().await?;
    loads::fill(&channels).await?;
    let leader = [find_leader(&channels).await?];
    for (load, name) in [(Load::Put, "put"), (Load::Get, "get")] {
        let case = BenchCase {
            members: MEMBERS,
            load,
            clients: 1,
        };
        let measurement = loads::measure(cluster, &leader, case, duration).await?;
        let title = format!("Chainfire, {MEMBERS} members, one client: {name}");
        let p99_ms = f64::from(measurement.p99_us) / 1000.0;
        table.add(&title, side, Sample::rate(1e6 / measurement.cpu_us, Some(p99_ms)));
        let latency = Sample::cost(f64::from(measurement.p50_us));
        table.add(&format!("{title}, median latency, us"), side, latency);
    }
    Ok(())
}

/// Each watcher has its own stream and its own key, whose only event follows the whole history.
async fn measure_resuming_watchers(table: &mut Table, side: Side, cluster: &Cluster) -> Result<()> {
    let channels = cluster.connect().await?;
    fill(channels[0].clone(), BULK_PREFIX, HISTORY_KEYS, LARGE_VALUE_BYTES).await?;
    fill(channels[0].clone(), QUIET_PREFIX, WATCHERS, SMALL_VALUE_BYTES).await?;
    for (name, is_prefix) in [("keys", false), ("prefixes", true)] {
        wait_until_idle(&cluster.pids())?;
        let cpu_before = cluster.usage()?.cpu;
        let watchers = (0..WATCHERS).map(|number| {
            let key = key(QUIET_PREFIX, number);
            let range_end = is_prefix.then(|| prefix_end(key.as_bytes()));
            let create = WatchCreateRequest {
                key: key.into(),
                range_end: range_end.unwrap_or_default(),
                start_revision: FIRST_REVISION,
                ..WatchCreateRequest::default()
            };
            receive_first_event(channels[number % channels.len()].clone(), create)
        });
        let caught_up = tokio::time::timeout(RESUME_TIMEOUT, try_join_all(watchers)).await;
        caught_up.context("the watchers did not catch up")??;
        let cpu = cluster.usage()?.cpu.saturating_sub(cpu_before);
        let title =
            format!("Chainfire, 100 MiB of history: {WATCHERS} watchers of quiet {name} resume, CPU-s");
        table.add(&title, side, Sample::cost(cpu.as_secs_f64()));
    }
    Ok(())
}

async fn receive_first_event(channel: Channel, create: WatchCreateRequest) -> Result<()> {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    // The request stream stays open, as a real client's does.
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        ensure!(
            !response.canceled,
            "a watch was canceled: {}",
            response.cancel_reason
        );
        if !response.events.is_empty() {
            return Ok(());
        }
    }
    bail!("a watch stream ended without an event")
}

/// A call that has nothing to do with the deleted keys.
#[derive(Clone, Copy)]
enum SmallCall {
    Get { serializable: bool },
    Renewal { lease: i64 },
}

impl SmallCall {
    async fn send(self, channel: Channel) -> Result<()> {
        match self {
            SmallCall::Get { serializable } => {
                let request = RangeRequest {
                    key: key(QUIET_PREFIX, 0).into(),
                    serializable,
                    ..RangeRequest::default()
                };
                KvClient::new(channel).range(request).await?;
            }
            SmallCall::Renewal { lease } => {
                let requests = stream::iter([LeaseKeepAliveRequest { id: lease }]);
                let mut leases = LeaseClient::new(channel);
                let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
                let response = responses.message().await?.context("a renewal had no response")?;
                ensure!(response.ttl > 0, "the lease has expired");
            }
        }
        Ok(())
    }

    /// Repeats the call on all `members` at once until `done` is set, and returns the longest wait.
    async fn longest_wait(self, members: &[Channel], done: &AtomicBool) -> Result<Duration> {
        let callers = members.iter().map(|channel| async move {
            let mut longest = Duration::ZERO;
            while !done.load(Ordering::Relaxed) {
                let sent_at = Instant::now();
                self.send(channel.clone()).await?;
                longest = longest.max(sent_at.elapsed());
                tokio::time::sleep(CALL_INTERVAL).await;
            }
            anyhow::Ok(longest)
        });
        let waits = try_join_all(callers).await?;
        Ok(waits.into_iter().max().unwrap_or_default())
    }
}

async fn measure_calls_beside_deletion(table: &mut Table, side: Side, cluster: &Cluster) -> Result<()> {
    let channels = cluster.connect().await?;
    let members = &channels[..MEMBERS];
    let leader = find_leader(members).await?;
    fill(leader.clone(), BULK_PREFIX, DELETED_KEYS, SMALL_VALUE_BYTES).await?;
    fill(leader.clone(), QUIET_PREFIX, 1, SMALL_VALUE_BYTES).await?;
    wait_until_idle(&cluster.pids())?;
    let grant = LeaseGrantRequest {
        ttl: LEASE_TTL_S,
        id: 0,
    };
    let granted = LeaseClient::new(leader.clone()).lease_grant(grant).await?;
    let lease = granted.into_inner().id;

    let calls = [
        ("serializable get", SmallCall::Get { serializable: true }),
        ("get", SmallCall::Get { serializable: false }),
        ("lease renewal", SmallCall::Renewal { lease }),
    ];
    let done = AtomicBool::new(false);
    let callers = try_join_all(calls.map(|(_, call)| call.longest_wait(members, &done)));
    let deletion = async {
        let result = delete_bulk_keys(leader, members).await;
        done.store(true, Ordering::Relaxed);
        result
    };
    let (waits, deletion_time) = try_join(callers, deletion).await?;

    let title = format!("Chainfire, {MEMBERS} members, deleting {DELETED_KEYS} keys");
    let milliseconds = |time: Duration| Sample::cost(time.as_secs_f64() * 1000.0);
    table.add(
        &format!("{title}: the deletion, ms"),
        side,
        milliseconds(deletion_time),
    );
    for ((name, _), wait) in calls.into_iter().zip(waits) {
        table.add(&format!("{title}: longest {name}, ms"), side, milliseconds(wait));
    }
    Ok(())
}

/// Deletes the keys under `BULK_PREFIX`, and returns the time until all `members` have applied the deletion.
async fn delete_bulk_keys(leader: Channel, members: &[Channel]) -> Result<Duration> {
    let started = Instant::now();
    let request = DeleteRangeRequest {
        key: BULK_PREFIX.into(),
        range_end: prefix_end(BULK_PREFIX.as_bytes()),
        ..DeleteRangeRequest::default()
    };
    let deleted = KvClient::new(leader)
        .delete_range(request)
        .await?
        .into_inner()
        .deleted;
    ensure!(
        usize::try_from(deleted)? == DELETED_KEYS,
        "{deleted} of {DELETED_KEYS} keys were deleted"
    );
    // A member answers a linearizable read of a deleted key only once it has caught up.
    for channel in members {
        let last_key = RangeRequest {
            key: key(BULK_PREFIX, DELETED_KEYS - 1).into(),
            ..RangeRequest::default()
        };
        KvClient::new(channel.clone()).range(last_key).await?;
    }
    Ok(started.elapsed())
}

async fn measure_memory(table: &mut Table, side: Side, cluster: &Cluster) -> Result<()> {
    let channel = cluster.connect().await?.swap_remove(0);
    fill(channel, BULK_PREFIX, LARGE_STORE_KEYS, LARGE_VALUE_BYTES).await?;
    let pids = cluster.pids();
    wait_until_idle(&pids)?;
    // etcd maps its database file, whose pages are resident memory but not anonymous memory.
    for (name, field) in [("memory", "VmRSS:"), ("anonymous memory", "RssAnon:")] {
        let mib = proc_field_mib(pids[0], "status", field)?;
        table.add(
            &format!("Chainfire, 1 GiB of data: {name}, MiB"),
            side,
            Sample::cost(mib),
        );
    }
    Ok(())
}
