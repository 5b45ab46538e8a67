//! Client workloads of the Chainfire benchmark, and their latency measurement.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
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

use super::cluster::{Cluster, Usage};
use super::{Cell, Figure, Load, load_average};

const VALUE_BYTES: usize = 256;
/// Number of keys that the workloads cycle through.
const KEYS: usize = 10_000;
/// Number of keys in one range read.
const RANGE_KEYS: usize = 1000;
/// Idle time before each measurement.
pub(super) const SETTLE: Duration = Duration::from_secs(1);
/// Maximum time to wait for outstanding watch events after the last write.
const EVENT_PATIENCE: Duration = Duration::from_secs(20);
/// Capacity of a watch's request stream, in messages.
const REQUEST_QUEUE: usize = 4;

pub(super) fn key(n: usize) -> Bytes {
    Bytes::from(format!("bench/{:08}", n % KEYS))
}

fn value() -> Bytes {
    Bytes::from(vec![b'x'; VALUE_BYTES])
}

fn put(n: usize) -> PutRequest {
    PutRequest {
        key: key(n),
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
            for n in (worker..KEYS).step_by(workers) {
                kv.put(put(n)).await?;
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
    cell: Cell,
    length: Duration,
) -> Result<Figure> {
    tokio::time::sleep(SETTLE).await;
    let load_average = load_average();
    let before = cluster.usage()?;
    let started = Instant::now();
    let (micros, elapsed) = if cell.load == Load::Watch {
        watch(channels, cell.clients, length).await?
    } else {
        let micros = request(channels, cell, length).await?;
        (micros, started.elapsed())
    };
    let after = cluster.usage()?;
    let used = Usage {
        cpu: after.cpu.saturating_sub(before.cpu),
        ..after
    };
    figure(micros, elapsed, used, load_average)
}

/// Computes a measurement from the request latencies and the servers' resource usage over the same period.
pub(super) fn figure(
    mut micros: Vec<u32>,
    elapsed: Duration,
    used: Usage,
    load_average: f64,
) -> Result<Figure> {
    ensure!(!micros.is_empty(), "no request was answered");
    micros.sort_unstable();
    let at = |percent: usize| {
        micros
            .get((micros.len() - 1) * percent / 100)
            .copied()
            .unwrap_or(0)
    };
    Ok(Figure {
        per_second: micros.len() as f64 / elapsed.as_secs_f64(),
        p50_us: at(50),
        p99_us: at(99),
        cpu_us: used.cpu.as_secs_f64() * 1e6 / micros.len() as f64,
        memory_mib: used.memory_mib,
        load_average,
    })
}

pub(super) fn micros_since(sent: Instant) -> u32 {
    u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX)
}

/// Runs closed-loop clients, which each send the next request as soon as the previous one completes. Returns
/// all latencies in microseconds.
async fn request(channels: &[Channel], cell: Cell, length: Duration) -> Result<Vec<u32>> {
    let end = Instant::now() + length;
    let workers = (0..cell.clients).map(|worker| {
        let mut kv = KvClient::new(channels[worker % channels.len()].clone())
            .max_decoding_message_size(super::cluster::MAX_ANSWER_BYTES);
        // Each client is spawned as a separate task, so that the load generator can use every core.
        async move {
            let mut micros = Vec::new();
            let mut n = worker * 7919;
            while Instant::now() < end {
                let sent = Instant::now();
                one(&mut kv, cell.load, n).await?;
                micros.push(micros_since(sent));
                n += 1;
            }
            Ok::<_, tonic::Status>(micros)
        }
    });
    let mut tasks = tokio::task::JoinSet::new();
    for worker in workers {
        tasks.spawn(worker);
    }
    let mut all = Vec::new();
    while let Some(micros) = tasks.join_next().await {
        all.extend(micros??);
    }
    Ok(all)
}

async fn one(kv: &mut KvClient<Channel>, load: Load, n: usize) -> Result<(), tonic::Status> {
    match load {
        Load::Put => drop(kv.put(put(n)).await?),
        Load::Get | Load::SerializableGet => {
            let range = RangeRequest {
                key: key(n),
                serializable: load == Load::SerializableGet,
                ..Default::default()
            };
            kv.range(range).await?;
        }
        Load::Txn => drop(kv.txn(txn(n)).await?),
        Load::Range1000 => {
            let first = n % (KEYS - RANGE_KEYS);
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
        // Measured by `watch`.
        Load::Watch => {}
    }
    Ok(())
}

fn txn(n: usize) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    let read = RangeRequest {
        key: key(n),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Version.into(),
            key: key(n),
            target_union: Some(TargetUnion::Version(0)),
            range_end: Bytes::new(),
        }],
        success: vec![op(Op::RequestPut(put(n))), op(Op::RequestRange(read.clone()))],
        failure: vec![op(Op::RequestRange(read))],
    }
}

/// Runs `watchers` watchers on one prefix while one writer writes continuously. Latency is measured from
/// sending a put to receiving its event. Returns the latencies in microseconds and the elapsed time.
async fn watch(channels: &[Channel], watchers: usize, length: Duration) -> Result<(Vec<u32>, Duration)> {
    const PREFIX: &[u8] = b"watched/";
    let epoch = Instant::now();
    let created = tokio::sync::Barrier::new(watchers + 1);
    let written = AtomicBool::new(false);
    // The number of events that each watcher must receive. The writer sets it when it has finished.
    let total = tokio::sync::watch::Sender::new(usize::MAX);
    let listen = (0..watchers).map(|n| {
        let mut client = WatchClient::new(channels[n % channels.len()].clone());
        let created = &created;
        let mut total = total.subscribe();
        async move {
            let (requests, stream) = tokio::sync::mpsc::channel(REQUEST_QUEUE);
            let create = WatchCreateRequest {
                key: Bytes::from_static(PREFIX),
                range_end: Bytes::from_static(b"watched0"),
                ..Default::default()
            };
            let create = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            requests.send(create).await?;
            let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
            let mut responses = client.watch(stream).await?.into_inner();
            responses.message().await?;
            created.wait().await;
            let mut micros = Vec::new();
            while micros.len() < *total.borrow() {
                let message = tokio::select! {
                    message = responses.message() => message?,
                    _ = total.changed() => continue,
                };
                let Some(message) = message else { break };
                for event in message.events {
                    let sent: Option<[u8; 8]> = event
                        .kv
                        .and_then(|kv| kv.value.get(..8).and_then(|v| v.try_into().ok()));
                    let sent = sent.map_or(0, u64::from_le_bytes);
                    let now = u64::try_from(epoch.elapsed().as_micros()).unwrap_or(u64::MAX);
                    micros.push(u32::try_from(now.saturating_sub(sent)).unwrap_or(u32::MAX));
                }
            }
            anyhow::Ok(micros)
        }
    });
    let write = async {
        created.wait().await;
        let started = Instant::now();
        let mut kv = KvClient::new(channels[0].clone());
        let mut count = 0;
        while started.elapsed() < length {
            let mut value = vec![b'x'; VALUE_BYTES];
            let sent = u64::try_from(epoch.elapsed().as_micros()).unwrap_or(u64::MAX);
            value[..8].copy_from_slice(&sent.to_le_bytes());
            let put = PutRequest {
                key: Bytes::from(format!("watched/{:04}", count % 1000)),
                value: value.into(),
                ..Default::default()
            };
            kv.put(put).await?;
            count += 1;
        }
        total.send_replace(count);
        written.store(true, Ordering::Relaxed);
        anyhow::Ok(started)
    };
    let listen = async {
        let all = futures::future::try_join_all(listen).await?;
        anyhow::Ok(all.into_iter().flatten().collect::<Vec<u32>>())
    };
    let both = async { futures::future::try_join(listen, write).await };
    let (micros, started) = tokio::time::timeout(length + EVENT_PATIENCE, both).await??;
    Ok((micros, started.elapsed()))
}
