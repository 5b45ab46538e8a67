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

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BenchCase {
    pub(super) members: usize,
    pub(super) load: Load,
    pub(super) clients: usize,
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
pub(super) async fn fill(channels: &[Channel]) -> Result<()> {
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
pub(super) async fn measure(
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
            // A prime stride makes the clients start at different keys.
            let mut key_number = worker * 7919;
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
        Load::Put => drop(kv.put(put(key_number)).await?),
        Load::Get | Load::SerializableGet => {
            let range = RangeRequest {
                key: key(key_number),
                serializable: load == Load::SerializableGet,
                ..Default::default()
            };
            kv.range(range).await?;
        }
        Load::Txn => drop(kv.txn(txn(key_number)).await?),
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
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Version.into(),
            key: key(key_number),
            target_union: Some(TargetUnion::Version(0)),
            range_end: Bytes::new(),
        }],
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
    const PREFIX: &[u8] = b"watched/";
    // Timestamps are in microseconds since `epoch`.
    let epoch = Instant::now();
    // The writer waits here with the watchers, so that no watcher misses an event.
    let watches_created = tokio::sync::Barrier::new(watchers + 1);

    // The number of events that each watcher must receive. It is `usize::MAX` until the writer has finished.
    let expected_events = tokio::sync::watch::Sender::new(usize::MAX);
    let watcher_tasks = (0..watchers).map(|watcher| {
        let mut client = WatchClient::new(channels[watcher % channels.len()].clone());
        let watches_created = &watches_created;
        let mut expected_events = expected_events.subscribe();
        async move {
            let (requests, stream) = tokio::sync::mpsc::channel(REQUEST_QUEUE_CAPACITY);
            let create = WatchCreateRequest {
                key: Bytes::from_static(PREFIX),
                // `0` is the byte after `/`, so this ends the prefix.
                range_end: Bytes::from_static(b"watched0"),
                ..Default::default()
            };
            let create = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            requests.send(create).await?;
            let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
            let mut responses = client.watch(stream).await?.into_inner();
            // The first response confirms that the watch exists.
            responses.message().await?;
            watches_created.wait().await;

            let mut latencies_us = Vec::new();
            while latencies_us.len() < *expected_events.borrow() {
                // Also wake up when the writer sets the count, because no further event may arrive.
                let message = tokio::select! {
                    message = responses.message() => message?,
                    _ = expected_events.changed() => continue,
                };
                let Some(message) = message else { break };
                for event in message.events {
                    // The writer stores the time of sending at the start of the value.
                    let timestamp = event.kv.and_then(|kv| kv.value.first_chunk().copied());
                    let sent_at_us = timestamp.map_or(0, u64::from_le_bytes);
                    let latency_us = timestamp_us(epoch).saturating_sub(sent_at_us);
                    latencies_us.push(u32::try_from(latency_us).unwrap_or(u32::MAX));
                }
            }
            anyhow::Ok(latencies_us)
        }
    });

    let write = async {
        watches_created.wait().await;
        let started = Instant::now();
        let mut kv = KvClient::new(channels[0].clone());
        let mut count = 0;
        while started.elapsed() < duration {
            let mut value = vec![b'x'; VALUE_BYTES];
            value[..8].copy_from_slice(&timestamp_us(epoch).to_le_bytes());
            let put = PutRequest {
                key: Bytes::from(format!("watched/{:04}", count % 1000)),
                value: value.into(),
                ..Default::default()
            };
            kv.put(put).await?;
            count += 1;
        }
        expected_events.send_replace(count);
        anyhow::Ok(started)
    };

    let watch = async {
        let latencies_by_watcher = futures::future::try_join_all(watcher_tasks).await?;
        anyhow::Ok(latencies_by_watcher.into_iter().flatten().collect::<Vec<u32>>())
    };
    let watch_and_write = futures::future::try_join(watch, write);
    let (latencies_us, started) = tokio::time::timeout(duration + EVENT_TIMEOUT, watch_and_write).await??;
    Ok((latencies_us, started.elapsed()))
}

fn timestamp_us(epoch: Instant) -> u64 {
    u64::try_from(epoch.elapsed().as_micros()).unwrap_or(u64::MAX)
}
