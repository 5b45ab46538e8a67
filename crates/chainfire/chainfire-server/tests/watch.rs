//! Tests of the Watch service at the message level. One script runs against a Chainfire member and, if it is
//! installed, against Debian's etcd; the two transcripts must be equal. Guarantees that only Chainfire makes
//! have separate tests.

use std::{
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT, free_ports};
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    self as pb, WatchCreateRequest, WatchResponse, kv_client::KvClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

/// An empty store is at revision 1.
const FIRST_WRITE_REVISION: i64 = 2;

/// Both directions of one watch stream.
struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    replies: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(channel: &Channel) -> Stream {
        let (requests, queue) = mpsc::channel(16);
        let mut stub = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        // etcd sends the response headers only with its first response, so opening a stream without a request
        // would block. Queue the creation of a dummy watcher first, and cancel that watcher afterwards.
        let warm_up_id = 77;
        let first = create_request("warm-up", |create| create.watch_id = warm_up_id);
        requests.send(first).await.unwrap();
        let replies = stub.watch(ReceiverStream::new(queue)).await.unwrap().into_inner();
        let mut stream = Stream { requests, replies };
        assert!(stream.next().await.created);
        stream.cancel(warm_up_id).await;
        assert!(stream.next().await.canceled);
        stream
    }

    async fn send(&self, request: RequestUnion) {
        self.requests
            .send(pb::WatchRequest {
                request_union: Some(request),
            })
            .await
            .unwrap();
    }

    async fn create(&self, key: &'static str, customize: impl FnOnce(&mut WatchCreateRequest)) {
        self.requests.send(create_request(key, customize)).await.unwrap();
    }

    async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))
            .await;
    }

    async fn next(&mut self) -> WatchResponse {
        timeout(WAIT_TIMEOUT, self.replies.message())
            .await
            .expect("no response")
            .unwrap()
            .expect("the stream ended")
    }

    /// Reads `count` transcript lines: one for each event, and one for each response without events. Servers
    /// may batch events differently, so the transcript ignores response boundaries.
    async fn lines(&mut self, count: usize) -> Vec<String> {
        let mut lines = Vec::new();
        while lines.len() < count {
            let reply = self.next().await;
            let mut flags = String::new();
            if reply.created {
                flags += "created ";
            }
            if reply.canceled {
                flags += "canceled ";
            }
            if reply.compact_revision != 0 {
                flags += &format!("compacted {} ", reply.compact_revision);
            }
            if reply.events.is_empty() {
                lines.push(format!("{} {flags}", reply.watch_id));
            }
            for event in reply.events {
                // In etcd's protocol, event type 0 is a put.
                let event_type = if event.r#type == 0 { "put" } else { "delete" };
                let kv = event.kv.unwrap();
                let prev = event
                    .prev_kv
                    .map(|prev| format!(" prev {:?}@{}", prev.value, prev.mod_revision));
                lines.push(format!(
                    "{} {flags}{event_type} {:?}={:?}@{} created {} version {}{}",
                    reply.watch_id,
                    kv.key,
                    kv.value,
                    kv.mod_revision,
                    kv.create_revision,
                    kv.version,
                    prev.unwrap_or_default()
                ));
            }
        }
        assert_eq!(lines.len(), count, "{lines:#?}");
        lines
    }
}

fn create_request(key: &'static str, customize: impl FnOnce(&mut WatchCreateRequest)) -> pb::WatchRequest {
    let mut create = WatchCreateRequest {
        key: Bytes::from_static(key.as_bytes()),
        ..Default::default()
    };
    customize(&mut create);
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// Returns the revision of the write.
async fn put(kv: &mut KvClient<Channel>, key: &'static str, value: &'static str) -> i64 {
    let put = pb::PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(value.as_bytes()),
        ..Default::default()
    };
    kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

async fn delete(kv: &mut KvClient<Channel>, key: &'static str) {
    let delete = pb::DeleteRangeRequest {
        key: Bytes::from_static(key.as_bytes()),
        ..Default::default()
    };
    kv.delete_range(delete).await.unwrap();
}

/// Runs the script against a fresh server, and returns the transcript. The server confirms each creation and
/// each cancellation of a watcher, which adds one line.
async fn run_script(channel: Channel) -> Vec<String> {
    let mut kv = KvClient::new(channel.clone());
    let mut stream = Stream::open(&channel).await;
    let mut transcript = Vec::new();
    let end = Bytes::from_static(b"b");

    // Watch the keys from `a` to `b`, starting now. The watcher sees only the second put.
    assert_eq!(put(&mut kv, "a1", "one").await, FIRST_WRITE_REVISION);
    stream.create("a", |create| create.range_end = end.clone()).await;
    transcript.extend(stream.lines(1).await);
    put(&mut kv, "a1", "two").await;
    transcript.extend(stream.lines(1).await);

    // Watch the same keys from the first write, with previous values.
    stream
        .create("a", |create| {
            create.range_end = end.clone();
            create.start_revision = FIRST_WRITE_REVISION;
            create.prev_kv = true;
        })
        .await;
    // The confirmation is followed by both earlier puts.
    transcript.extend(stream.lines(3).await);

    // Cancel the first watcher, to which the server gave the id 0. Then watch one key, and filter out puts.
    let first_watch_id = 0;
    let chosen_watch_id = 9;
    stream.cancel(first_watch_id).await;
    transcript.extend(stream.lines(1).await);
    stream
        .create("a1", |create| {
            create.watch_id = chosen_watch_id;
            create.start_revision = FIRST_WRITE_REVISION;
            create.filters = vec![pb::watch_create_request::FilterType::Noput.into()];
        })
        .await;
    transcript.extend(stream.lines(1).await);
    delete(&mut kv, "a1").await;
    // Both remaining watchers get the delete, in either order.
    let mut delete_events = stream.lines(2).await;
    delete_events.sort();
    transcript.extend(delete_events);

    // Reusing a watch id that is taken is refused. Cancelling an id that does not exist gets no response.
    stream
        .create("a", |create| create.watch_id = chosen_watch_id)
        .await;
    transcript.extend(stream.lines(1).await);
    stream.cancel(1234).await;

    // A watch that starts at a future revision gets no earlier event.
    stream.create("f", |create| create.start_revision = 6).await;
    transcript.extend(stream.lines(1).await);
    assert_eq!(put(&mut kv, "f", "too early").await, 5);
    assert_eq!(put(&mut kv, "f", "in time").await, 6);
    transcript.extend(stream.lines(1).await);

    // A watch from a compacted revision is first confirmed and then cancelled.
    kv.compact(pb::CompactionRequest {
        revision: 5,
        physical: true,
    })
    .await
    .unwrap();
    stream
        .create("a", |create| {
            create.range_end = end;
            create.start_revision = 3;
        })
        .await;
    transcript.extend(stream.lines(2).await);

    // Request a progress notification after all events have been delivered.
    stream
        .send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
        .await;
    let progress = stream.next().await;
    transcript.push(format!(
        "progress {} at {}",
        progress.watch_id,
        progress.header.unwrap().revision
    ));
    transcript
}

/// A running etcd process; killed when dropped.
struct Etcd(Child);

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the process and a channel to it, or `None` if etcd is not installed.
fn start_etcd(dir: &std::path::Path) -> Option<(Etcd, Channel)> {
    let ports = free_ports(2);
    let client_url = format!("http://127.0.0.1:{}", ports[0]);
    let peer_url = format!("http://127.0.0.1:{}", ports[1]);
    let child = Command::new("etcd")
        .args([
            "--data-dir",
            dir.to_str().unwrap(),
            "--name",
            "one",
            "--log-level",
            "error",
        ])
        .args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
        ])
        .args([
            "--listen-peer-urls",
            &peer_url,
            "--initial-advertise-peer-urls",
            &peer_url,
        ])
        .args(["--initial-cluster", &format!("one={peer_url}")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    Some((
        Etcd(child),
        Endpoint::from_shared(client_url).unwrap().connect_lazy(),
    ))
}

fn channel(cluster: &Cluster) -> Channel {
    Endpoint::from_shared(format!("http://{}", cluster.members[0].client))
        .unwrap()
        .connect_lazy()
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_transcript_matches_etcd() {
    let cluster = Cluster::start(1).await;
    let chainfire_transcript = run_script(channel(&cluster)).await;
    let dir = tempfile::tempdir().unwrap();
    let Some((_etcd_process, etcd_channel)) = start_etcd(dir.path()) else {
        println!(
            "SKIPPED: the comparison, etcd is not installed (apt install etcd-server)\n{chainfire_transcript:#?}"
        );
        return;
    };
    common::eventually("etcd serves", async || {
        KvClient::new(etcd_channel.clone())
            .range(pb::RangeRequest {
                key: "x".into(),
                ..Default::default()
            })
            .await
            .is_ok()
    })
    .await;
    let etcd_transcript = run_script(etcd_channel).await;
    assert_eq!(chainfire_transcript, etcd_transcript);
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_watcher_blocks_no_other_and_catches_up_from_storage() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(channel(&cluster));
    // This watcher has its own connection and does not read, so flow control blocks the server's sends to it.
    let mut stuck = Stream::open(&channel(&cluster)).await;
    stuck
        .create("k", |create| create.start_revision = FIRST_WRITE_REVISION)
        .await;
    let value: &'static str = "x".repeat(64 * 1024).leak();
    let started = std::time::Instant::now();
    // Write more than the member's in-memory event buffer, its send queues and the connection's flow control
    // windows can hold together. The stuck watcher must later be served from storage.
    for _ in 0..400 {
        put(&mut kv, "k", value).await;
    }
    println!(
        "400 puts of 64 KiB beside a stuck watcher: {:?}",
        started.elapsed()
    );

    // A new watcher gets its event at once.
    let mut healthy = Stream::open(&channel(&cluster)).await;
    healthy.create("k", |_| {}).await;
    assert!(healthy.next().await.created);
    put(&mut kv, "k", "now").await;
    let lines = timeout(Duration::from_secs(2), healthy.lines(1))
        .await
        .expect("the stuck watcher blocked another one");
    assert_eq!(lines.len(), 1);

    // When the stuck watcher finally reads, it gets every event once, in order.
    assert!(stuck.next().await.created);
    // There were 400 large puts and a small one.
    let end_revision = FIRST_WRITE_REVISION + 401;
    let mut expected_revision = FIRST_WRITE_REVISION;
    while expected_revision < end_revision {
        for event in stuck.next().await.events {
            assert_eq!(event.kv.unwrap().mod_revision, expected_revision);
            expected_revision += 1;
        }
    }
}

/// Number of keys that `put_large_keys` writes: three transactions of 64 puts.
const LARGE_KEY_COUNT: usize = 3 * 64;

#[tokio::test(flavor = "multi_thread")]
async fn large_revision_is_fragmented_only_on_request() {
    const UNFRAGMENTED_WATCH: i64 = 1;
    const FRAGMENTED_WATCH: i64 = 2;
    let cluster = Cluster::start(1).await;
    let channel = channel(&cluster);
    let mut kv = KvClient::new(channel.clone());
    let mut stream = Stream::open(&channel).await;

    // Two watchers ask for previous values, so deleting all keys gives each a very large revision.
    let end = Bytes::from_static(b"l");
    put_large_keys(&mut kv).await;
    stream
        .create("k", |create| {
            create.watch_id = UNFRAGMENTED_WATCH;
            create.range_end = end.clone();
            create.prev_kv = true;
        })
        .await;
    stream
        .create("k", |create| {
            create.watch_id = FRAGMENTED_WATCH;
            create.range_end = end.clone();
            create.prev_kv = true;
            create.fragment = true;
        })
        .await;
    assert!(stream.next().await.created);
    assert!(stream.next().await.created);
    let all = pb::DeleteRangeRequest {
        key: Bytes::from_static(b"k"),
        range_end: end,
        prev_kv: false,
    };
    kv.delete_range(all).await.unwrap();

    // Read until both watchers have all delete events. Record the number of events in each response.
    let mut unfragmented_sizes = Vec::new();
    let mut fragmented_sizes = Vec::new();
    let mut fragment_flags = Vec::new();
    while unfragmented_sizes.iter().sum::<usize>() < LARGE_KEY_COUNT
        || fragmented_sizes.iter().sum::<usize>() < LARGE_KEY_COUNT
    {
        let reply = stream.next().await;
        if reply.watch_id == UNFRAGMENTED_WATCH {
            unfragmented_sizes.push(reply.events.len());
        } else {
            fragmented_sizes.push(reply.events.len());
            fragment_flags.push(reply.fragment);
        }
    }
    assert_eq!(
        unfragmented_sizes,
        [LARGE_KEY_COUNT],
        "all events of a revision in one response"
    );
    assert!(fragmented_sizes.len() > 1, "{fragmented_sizes:?}");
    // The flag `fragment` means that more follows, so every response but the last has it.
    let (last_flag, earlier_flags) = fragment_flags.split_last().unwrap();
    assert!(
        !*last_flag && earlier_flags.iter().all(|flag| *flag),
        "{fragment_flags:?}"
    );
}

/// Writes `LARGE_KEY_COUNT` keys that start with `k`.
async fn put_large_keys(kv: &mut KvClient<Channel>) {
    let value = Bytes::from(vec![b'x'; 14 * 1024]);
    // Deleting these keys under a `prev_kv` watch creates one revision whose events exceed the maximum
    // request size.
    for part in 0..3 {
        let puts = (0..64).map(|n| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: Bytes::from(format!("k{part}{n:02}")),
                value: value.clone(),
                ..Default::default()
            })),
        });
        kv.txn(pb::TxnRequest {
            success: puts.collect(),
            ..Default::default()
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_health_reports_serving() {
    let cluster = Cluster::start(1).await;
    let mut stub = tonic_health::pb::health_client::HealthClient::new(channel(&cluster));
    common::eventually("serving", async || {
        let request = tonic_health::pb::HealthCheckRequest {
            service: String::new(),
        };
        let response = stub.check(request).await;
        response.is_ok_and(|response| {
            response.into_inner().status() == tonic_health::pb::health_check_response::ServingStatus::Serving
        })
    })
    .await;
}
