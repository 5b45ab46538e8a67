//! Client workloads of the Chainfire benchmark, and their latency measurement.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    request_op::Request as Op,
    watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::sync::{Barrier, watch};
use tonic::transport::Channel;

use crate::bench::args::Load;
use crate::bench::cluster::{Cluster, MAX_RESPONSE_BYTES};
use crate::bench::measurement::{Measurement, SETTLE_TIME, micros_since, summarize_latencies};
use crate::bench::procfs::{Usage, load_average};

const VALUE_BYTES: usize = 256;
/// Number of keys that the workloads cycle through.
const KEY_COUNT: usize = 10_000;
/// Number of keys in one range read.
const RANGE_KEYS: usize = 1000;
/// Maximum time to wait for outstanding watch events after the last write.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Capacity of a watch's request stream, in messages.
const REQUEST_QUEUE_CAPACITY: usize = 4;
/// Distance between the keys at which two clients start. It is a prime, so that all start at different keys.
const CLIENT_KEY_STRIDE: usize = 7919;
const WATCHED_PREFIX: &str = "watched/";
/// The first key after those with `WATCHED_PREFIX`, because `0` is the byte after `/`.
const WATCHED_PREFIX_END: &str = "watched0";
/// Number of keys that the writer of the watch workload cycles through.
const WATCHED_KEY_COUNT: usize = 1000;
/// Stands in for the number of puts until the writer has finished. No watcher can reach it.
const STILL_WRITING: usize = usize::MAX;

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::bench) struct BenchCase {
    pub(in crate::bench) members: usize,
    pub(in crate::bench) load: Load,
    pub(in crate::bench) clients: usize,
}

fn key(key_number: usize) -> Bytes {
    Bytes::from(format!("bench/{:08}", key_number % KEY_COUNT))
}

fn value() -> Bytes {
    Bytes::from(vec![b'x'; VALUE_BYTES])
}

fn put(key_number: usize) -> PutRequest {
    PutRequest {
        key: key(key_number),
        value: value(),
        ..Default::default()
    }
}

/// Writes every key once, so that reads return data.
pub(in crate::bench) async fn fill(channels: &[Channel]) -> Result<()> {
    let workers = 50;
    let fills = (0..workers).map(|worker| {
        let mut kv = KvClient::new(channels[worker % channels.len()].clone());
        async move {
            for key_number in (worker..KEY_COUNT).step_by(workers) {
                kv.put(put(key_number)).await?;
            }
            Ok::<_, tonic::Status>(())
        }
    });
    futures::future::try_join_all(fills).await?;
    Ok(())
}

/// Runs one workload. Any failed request fails the benchmark.
pub(in crate::bench) async fn measure(
    cluster: &Cluster,
    channels: &[Channel],
    case: BenchCase,
    duration: Duration,
) -> Result<Measurement> {
    tokio::time::sleep(SETTLE_TIME).await;
    let load_average = load_average();
    let before = cluster.usage()?;
    let started = Instant::now();
    let (latencies_us, elapsed) = if case.load == Load::Watch {
        run_watchers(channels, case.clients, duration).await?
    } else {
        let latencies_us = run_clients(channels, case, duration).await?;
        (latencies_us, started.elapsed())
    };
    let after = cluster.usage()?;
    // The CPU time is that of this measurement alone. The memory is the current value.
    let resources = Usage {
        cpu: after.cpu.saturating_sub(before.cpu),
        ..after
    };
    summarize_latencies(latencies_us, elapsed, resources, load_average)
}

/// Runs closed-loop clients, which each send the next request as soon as the previous one completes. Returns
/// all latencies in microseconds.
async fn run_clients(channels: &[Channel], case: BenchCase, duration: Duration) -> Result<Vec<u32>> {
    let deadline = Instant::now() + duration;
    let workers = (0..case.clients).map(|worker| {
        let mut kv = KvClient::new(channels[worker % channels.len()].clone())
            .max_decoding_message_size(MAX_RESPONSE_BYTES);
        async move {
            let mut latencies_us = Vec::new();
            let mut key_number = worker * CLIENT_KEY_STRIDE;
            while Instant::now() < deadline {
                let sent_at = Instant::now();
                send_request(&mut kv, case.load, key_number).await?;
                latencies_us.push(micros_since(sent_at));
                key_number += 1;
            }
            Ok::<_, tonic::Status>(latencies_us)
        }
    });
    // Each client is a separate task, so that the load generator can use every core.
    let mut tasks = tokio::task::JoinSet::new();
    for worker in workers {
        tasks.spawn(worker);
    }
    let mut all_latencies_us = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        let latencies_us = joined??;
        all_latencies_us.extend(latencies_us);
    }
    Ok(all_latencies_us)
}

async fn send_request(
    kv: &mut KvClient<Channel>,
    load: Load,
    key_number: usize,
) -> Result<(), tonic::Status> {
    match load {
        Load::Put => {
            kv.put(put(key_number)).await?;
        }
        Load::Get | Load::SerializableGet => {
            let range = RangeRequest {
                key: key(key_number),
                serializable: load == Load::SerializableGet,
                ..Default::default()
            };
            kv.range(range).await?;
        }
        Load::Txn => {
            kv.txn(txn(key_number)).await?;
        }
        Load::Range1000 => {
            let first = key_number % (KEY_COUNT - RANGE_KEYS);
            let range = RangeRequest {
                key: key(first),
                range_end: key(first + RANGE_KEYS),
                ..Default::default()
            };
            let reply = kv.range(range).await?.into_inner();
            if reply.kvs.len() != RANGE_KEYS {
                return Err(tonic::Status::internal("a range of 1000 keys had another length"));
            }
        }
        // Measured by `run_watchers`.
        Load::Watch => {}
    }
    Ok(())
}

/// Returns a transaction that overwrites a key if it exists, and reads it either way.
fn txn(key_number: usize) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    let read = RangeRequest {
        key: key(key_number),
        ..Default::default()
    };
    let key_exists = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        key: key(key_number),
        target_union: Some(TargetUnion::Version(0)),
        range_end: Bytes::new(),
    };
    TxnRequest {
        compare: vec![key_exists],
        success: vec![
            op(Op::RequestPut(put(key_number))),
            op(Op::RequestRange(read.clone())),
        ],
        failure: vec![op(Op::RequestRange(read))],
    }
}

/// Runs `watchers` watchers on one prefix while one writer writes continuously. Latency is measured from
/// sending a put to receiving its event. Returns the latencies in microseconds and the elapsed time.
async fn run_watchers(
    channels: &[Channel],
    watchers: usize,
    duration: Duration,
) -> Result<(Vec<u32>, Duration)> {
    let workload = WatchWorkload {
        epoch: Instant::now(),
        watches_created: Barrier::new(watchers + 1),
        total_puts: watch::Sender::new(STILL_WRITING),
    };
    let watcher_runs = (0..watchers).map(|watcher| workload.run_watcher(&channels[watcher % channels.len()]));
    let all_watchers = futures::future::try_join_all(watcher_runs);
    let writer = workload.run_writer(&channels[0], duration);
    let watchers_and_writer = futures::future::try_join(all_watchers, writer);
    let (latencies_by_watcher, writes_started_at) =
        tokio::time::timeout(duration + EVENT_TIMEOUT, watchers_and_writer).await??;
    let latencies_us: Vec<u32> = latencies_by_watcher.into_iter().flatten().collect();
    Ok((latencies_us, writes_started_at.elapsed()))
}

/// What the writer and the watchers share.
struct WatchWorkload {
    /// The origin of the timestamps in the values.
    epoch: Instant,
    /// The writer waits here with the watchers, so that no watcher misses an event.
    watches_created: Barrier,
    /// The number of puts, and so of the events that each watcher must receive.
    total_puts: watch::Sender<usize>,
}

impl WatchWorkload {
    /// Receives the event of every put, and returns the latencies in microseconds.
    async fn run_watcher(&self, channel: &Channel) -> Result<Vec<u32>> {
        let mut client = WatchClient::new(channel.clone());
        let mut total_puts = self.total_puts.subscribe();
        let (requests, request_queue) = tokio::sync::mpsc::channel(REQUEST_QUEUE_CAPACITY);
        requests.send(create_watch_request()).await?;
        let request_stream = tokio_stream::wrappers::ReceiverStream::new(request_queue);
        let mut responses = client.watch(request_stream).await?.into_inner();
        // The first response confirms that the watch exists.
        responses.message().await?;
        self.watches_created.wait().await;

        let mut latencies_us = Vec::new();
        while latencies_us.len() < *total_puts.borrow() {
            // The last event may arrive before the writer announces the total. So the announcement must
            // also wake this loop.
            let message = tokio::select! {
                message = responses.message() => message?,
                _ = total_puts.changed() => continue,
            };
            let Some(message) = message else { break };
            for event in message.events {
                let timestamp = event.kv.and_then(|kv| kv.value.first_chunk().copied());
                let sent_at_us = timestamp.map_or(0, u64::from_le_bytes);
                let latency_us = self.now_us().saturating_sub(sent_at_us);
                latencies_us.push(u32::try_from(latency_us).unwrap_or(u32::MAX));
            }
        }
        Ok(latencies_us)
    }

    /// Writes values that start with the time of sending. Returns the instant at which the writes began.
    async fn run_writer(&self, channel: &Channel, duration: Duration) -> Result<Instant> {
        self.watches_created.wait().await;
        let started_at = Instant::now();
        let mut kv = KvClient::new(channel.clone());
        let mut put_count = 0;
        while started_at.elapsed() < duration {
            let mut value = vec![b'x'; VALUE_BYTES];
            let timestamp = self.now_us().to_le_bytes();
            value[..timestamp.len()].copy_from_slice(&timestamp);
            let request = PutRequest {
                key: Bytes::from(format!("{WATCHED_PREFIX}{:04}", put_count % WATCHED_KEY_COUNT)),
                value: value.into(),
                ..Default::default()
            };
            kv.put(request).await?;
            put_count += 1;
        }
        self.total_puts.send_replace(put_count);
        Ok(started_at)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

fn create_watch_request() -> WatchRequest {
    let create = WatchCreateRequest {
        key: Bytes::from_static(WATCHED_PREFIX.as_bytes()),
        range_end: Bytes::from_static(WATCHED_PREFIX_END.as_bytes()),
        ..Default::default()
    };
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}
