//! Scale tests with many watchers and many leases against real members. They assert the properties that must
//! hold at any size, and print the measurements.
//!
//! `test_env::size` chooses between two sizes. The first is small and is the default. The second applies to
//! `./test --full`, and is the size in docs/benchmarks.md.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT};
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    self as pb, WatchCreateRequest, WatchRequest, kv_client::KvClient, lease_client::LeaseClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{StreamExt, stream};
use hearth_service::tasks::{Kind, Tasks};
use nix::sys::signal::Signal;
use test_env::wait;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

/// Creates a channel that has its own connection.
fn connect(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy()
}

/// Returns the resident memory of a process, in KiB.
fn resident_kib(pid: u32) -> usize {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = text.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the CPU time that a process has used, or zero if it has exited.
fn cpu_time(pid: u32) -> Duration {
    let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return Duration::ZERO;
    };
    // The fields are counted from the one after the command name, and a tick is 10 ms; see proc_pid_stat(5).
    let (_, after_name) = text.rsplit_once(')').unwrap();
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let user_ticks: u64 = fields[11].parse().unwrap();
    let system_ticks: u64 = fields[12].parse().unwrap();
    Duration::from_millis((user_ticks + system_ticks) * 10)
}

/// Formats the p50 and p99 of `times`.
fn format_percentiles(times: &mut [Duration]) -> String {
    if times.is_empty() {
        return "no samples".to_owned();
    }
    times.sort();
    let percentile = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
    format!(
        "p50 {:.2} ms, p99 {:.2} ms of {}",
        percentile(50).as_secs_f64() * 1e3,
        percentile(99).as_secs_f64() * 1e3,
        times.len()
    )
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

/// Returns the revision of the write.
async fn put(kv: &mut KvClient<Channel>, key: String, value: Bytes) -> i64 {
    let put = pb::PutRequest {
        key: key.into(),
        value,
        ..Default::default()
    };
    kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

// Start revisions of a watch.
const FROM_NOW: i64 = 0;
const FIRST_WRITE_REVISION: i64 = 2;

fn watch_key_request(watch_id: i64, key: String) -> WatchRequest {
    create_watch_request(WatchCreateRequest {
        key: key.into(),
        watch_id,
        start_revision: FROM_NOW,
        ..Default::default()
    })
}

/// Watches all keys under `directory/`.
fn watch_directory_request(watch_id: i64, directory: &str, start_revision: i64) -> WatchRequest {
    create_watch_request(WatchCreateRequest {
        key: format!("{directory}/").into(),
        // `0` is the character after `/`.
        range_end: format!("{directory}0").into(),
        watch_id,
        start_revision,
        ..Default::default()
    })
}

fn create_watch_request(create: WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// The id of the watcher of the key `w/N`. Ids start at 1, because id 0 would let the server choose.
fn key_watch_id(key_number: usize) -> i64 {
    i64::try_from(key_number + 1).unwrap()
}

/// The two directions of a watch stream. The sender must be kept, because dropping it ends the requests.
type WatchStream = (mpsc::Sender<WatchRequest>, Streaming<pb::WatchResponse>);

/// Opens a watch stream, and waits until each of `watchers` has been created on it.
async fn open_watch_stream(channel: &Channel, watchers: Vec<WatchRequest>) -> WatchStream {
    let (requests, queue) = mpsc::channel(16);
    let mut stub = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut replies = stub.watch(ReceiverStream::new(queue)).await.unwrap().into_inner();
    for watcher in watchers {
        requests.send(watcher).await.unwrap();
        let reply = timeout(WAIT_TIMEOUT, replies.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert!(reply.created && !reply.canceled, "{reply:?}");
    }
    (requests, replies)
}

/// The events received by the watchers that read their streams.
#[derive(Default)]
struct ReceivedEvents {
    /// The revisions that each watcher received, in order, by watch id.
    revisions: Mutex<BTreeMap<i64, Vec<i64>>>,
    /// The time from each put to the arrival of its event.
    latencies: Mutex<Vec<Duration>>,
    events: AtomicUsize,
}

/// Records the events of a stream until it ends. Each value begins with the time at which it was sent, in
/// microseconds since `start`.
async fn record_events(watch: WatchStream, received: Arc<ReceivedEvents>, start: Instant) {
    let (_requests, mut replies) = watch;
    while let Ok(Some(reply)) = replies.message().await {
        let now = start.elapsed();
        let count = reply.events.len();
        let mut revisions = received.revisions.lock().unwrap();
        let mut latencies = received.latencies.lock().unwrap();
        for event in reply.events {
            let kv = event.kv.unwrap();
            let sent = u64::from_be_bytes(kv.value[..8].try_into().unwrap());
            latencies.push(now.saturating_sub(Duration::from_micros(sent)));
            revisions.entry(reply.watch_id).or_default().push(kv.mod_revision);
        }
        drop((revisions, latencies));
        received.events.fetch_add(count, Ordering::SeqCst);
    }
}

/// Writes `count` revisions concurrently.
async fn write_history(address: &str, count: usize) {
    let kv = KvClient::new(connect(address));
    stream::iter(0..count)
        .for_each_concurrent(256, |n| {
            let mut kv = kv.clone();
            async move {
                put(&mut kv, format!("load/{}", n % 1000), Bytes::from(vec![b'x'; 64])).await;
            }
        })
        .await;
}

/// Performs `count` puts in sequence. Returns the latency of each put, and its key and revision. Each value
/// begins with the time since `start`, from which `record_events` computes the latency of the event.
async fn timed_puts(
    kv: &mut KvClient<Channel>,
    count: usize,
    start: Instant,
    key: impl Fn(usize) -> String,
) -> (Vec<Duration>, Vec<(String, i64)>) {
    let mut times = Vec::new();
    let mut written = Vec::new();
    for n in 0..count {
        let sent = start.elapsed();
        let mut value = vec![b'x'; 1024];
        value[..8].copy_from_slice(&u64::try_from(sent.as_micros()).unwrap().to_be_bytes());
        let revision = put(kv, key(n), value.into()).await;
        times.push(start.elapsed() - sent);
        written.push((key(n), revision));
    }
    (times, written)
}

const WATCHERS_PER_STREAM: usize = 10;
const STREAMS_PER_CONNECTION: usize = 100;
/// Id of the watcher that watches all keys under `w/`.
const PREFIX_WATCH_ID: i64 = 1_000_000;
/// Memory budget for one stream and its watchers, from SPECIFICATION.md.
const STREAM_BUDGET_KIB: usize = 40;
/// Memory budget for a client that has stopped reading, from SPECIFICATION.md.
const STUCK_CLIENT_BUDGET_KIB: usize = 384;
/// Fixed memory budget (event ring, engine, allocator), with a margin for unoptimised builds.
const BASE_BUDGET_KIB: usize = 128 << 10;

/// Three kinds of watchers share one member. *Healthy* watchers read their events at once, *stuck* clients do
/// not read until the end of the test, and one *lagging* watcher starts `backlog` revisions in the past.
#[tokio::test(flavor = "multi_thread")]
async fn stuck_and_lagging_watchers_do_not_block_others_and_use_bounded_memory() {
    let watchers: usize = test_env::size(500, 10_000);
    let backlog: usize = test_env::size(5_000, 500_000);
    let puts: usize = test_env::size(300, 3_000);
    // One stream in a hundred never reads.
    let stuck_clients = (watchers / 100 / WATCHERS_PER_STREAM).max(2);
    let cluster = Cluster::start(1).await;
    let address = cluster.members[0].client.clone();
    let pid = cluster.members[0].pid();
    let tasks = Tasks::new();
    let start = Instant::now();

    // Write the backlog, and measure latency and memory without any watchers.
    write_history(&address, backlog).await;
    println!("{backlog} revisions written in {:.1?}", start.elapsed());
    let mut kv = KvClient::new(connect(&address));
    let (mut idle_latencies, _) = timed_puts(&mut kv, puts, start, |n| format!("quiet/{n}")).await;
    let baseline_kib = resident_kib(pid);

    let (received, _channels) = start_healthy_watchers(&tasks, &address, watchers, start).await;
    let mut stuck_streams = open_stuck_streams(&address, stuck_clients).await;
    let with_watchers_kib = resident_kib(pid);

    let (_requests, backlog_events_received) = start_lagging_watcher(&tasks, &address, backlog).await;

    // Write to the watched keys while the lagging watcher catches up. The closure runs before each put, so
    // it also records how many puts were made before that watcher had caught up.
    let puts_during_catch_up = AtomicUsize::new(0);
    let (mut loaded_latencies, written) = timed_puts(&mut kv, puts, start, |n| {
        if backlog_events_received.load(Ordering::SeqCst) < backlog {
            puts_during_catch_up.store(n, Ordering::SeqCst);
        }

        // The prime factor scatters consecutive puts over the watchers.
        format!("w/{}", n * 7919 % watchers)
    })
    .await;
    common::eventually("every event arrives", async || {
        // Each put reaches the watcher of its key and the watcher of the prefix.
        received.events.load(Ordering::SeqCst) >= 2 * puts
    })
    .await;
    let final_kib = resident_kib(pid);

    let expected = expected_revisions_by_watcher(&written);
    assert_eq!(*received.revisions.lock().unwrap(), expected);
    wait::until_async("all watchers catch up", WAIT_TIMEOUT * 10, async || {
        let received_count = backlog_events_received.load(Ordering::SeqCst);
        wait::require(received_count >= backlog, || {
            format!("{received_count} events received")
        })
    })
    .await;

    print_watch_latencies(
        watchers,
        &mut idle_latencies,
        &mut loaded_latencies,
        puts_during_catch_up.into_inner(),
        &received,
    );
    // The two extra streams are those of the prefix watcher and the lagging watcher.
    let streams = watchers.div_ceil(WATCHERS_PER_STREAM) + 2;
    println!(
        "resident KiB: {baseline_kib} before, {with_watchers_kib} with {streams} streams and {stuck_clients} stuck ones, {final_kib} after the \
         load; load average {}",
        load_average()
    );
    let budget_kib = BASE_BUDGET_KIB + streams * STREAM_BUDGET_KIB + stuck_clients * STUCK_CLIENT_BUDGET_KIB;
    assert!(
        final_kib <= baseline_kib + budget_kib,
        "{final_kib} KiB, {baseline_kib} before"
    );

    check_stuck_client_catches_up(&mut stuck_streams, puts, &expected).await;
    drop(stuck_streams);
    drop(cluster);
    tasks.stop("end of test");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
}

/// Starts one watcher for each key, and one for the whole prefix. Returns their events and connections.
async fn start_healthy_watchers(
    tasks: &Tasks,
    address: &str,
    watchers: usize,
    start: Instant,
) -> (Arc<ReceivedEvents>, Vec<Channel>) {
    let received = Arc::new(ReceivedEvents::default());
    let mut channels = Vec::new();
    for first_key in (0..watchers).step_by(WATCHERS_PER_STREAM) {
        let stream_number = first_key / WATCHERS_PER_STREAM;
        if stream_number.is_multiple_of(STREAMS_PER_CONNECTION) {
            channels.push(connect(address));
        }
        let key_numbers = first_key..watchers.min(first_key + WATCHERS_PER_STREAM);
        let creates = key_numbers.map(|n| watch_key_request(key_watch_id(n), format!("w/{n}")));
        let watching = open_watch_stream(channels.last().unwrap(), creates.collect()).await;
        let received = received.clone();
        tasks.spawn("watcher", Kind::Background, async move {
            record_events(watching, received, start).await;
            Ok(())
        });
    }
    let prefix_stream = open_watch_stream(
        &connect(address),
        vec![watch_directory_request(PREFIX_WATCH_ID, "w", FROM_NOW)],
    )
    .await;
    let prefix_received = received.clone();
    tasks.spawn("watcher of everything", Kind::Background, async move {
        record_events(prefix_stream, prefix_received, start).await;
        Ok(())
    });
    (received, channels)
}

/// Stuck clients never read. Each has its own connection, and each of its watchers matches every event.
async fn open_stuck_streams(address: &str, stuck_clients: usize) -> Vec<WatchStream> {
    let mut stuck_streams = Vec::new();
    for _ in 0..stuck_clients {
        let creates = (1..=WATCHERS_PER_STREAM as i64)
            .map(|id| watch_directory_request(id, "w", FROM_NOW))
            .collect();
        stuck_streams.push(open_watch_stream(&connect(address), creates).await);
    }
    stuck_streams
}

/// Watches the whole history. Returns the sender that keeps the stream open, and the count of received
/// events.
async fn start_lagging_watcher(
    tasks: &Tasks,
    address: &str,
    backlog: usize,
) -> (mpsc::Sender<WatchRequest>, Arc<AtomicUsize>) {
    let (requests, mut lagging) = open_watch_stream(
        &connect(address),
        vec![watch_directory_request(1, "load", FIRST_WRITE_REVISION)],
    )
    .await;
    let lag_started = Instant::now();
    let backlog_events_received = Arc::new(AtomicUsize::new(0));
    let event_count = backlog_events_received.clone();
    tasks.spawn("lagging watcher", Kind::Background, async move {
        let mut expected_revision = FIRST_WRITE_REVISION;
        while let Ok(Some(reply)) = lagging.message().await {
            for event in reply.events {
                assert_eq!(
                    event.kv.unwrap().mod_revision,
                    expected_revision,
                    "a gap, or out of order"
                );
                expected_revision += 1;
                event_count.fetch_add(1, Ordering::SeqCst);
            }
            if event_count.load(Ordering::SeqCst) == backlog {
                println!("caught up {backlog} revisions in {:.1?}", lag_started.elapsed());
            }
        }
        Ok(())
    });
    (requests, backlog_events_received)
}

/// Each watcher must receive every matching event exactly once, in order.
fn expected_revisions_by_watcher(written: &[(String, i64)]) -> BTreeMap<i64, Vec<i64>> {
    let mut expected: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    for (key, revision) in written {
        let key_number: usize = key.strip_prefix("w/").unwrap().parse().unwrap();
        expected
            .entry(key_watch_id(key_number))
            .or_default()
            .push(*revision);
        expected.entry(PREFIX_WATCH_ID).or_default().push(*revision);
    }
    expected
}

/// The first `puts_during_catch_up` of the loaded latencies were measured while a watcher lagged.
fn print_watch_latencies(
    watchers: usize,
    idle_latencies: &mut [Duration],
    loaded_latencies: &mut [Duration],
    puts_during_catch_up: usize,
    received: &ReceivedEvents,
) {
    println!("put without watchers: {}", format_percentiles(idle_latencies));
    println!(
        "put beside {watchers} watchers while one catches up: {}, after it: {}",
        format_percentiles(&mut loaded_latencies[..puts_during_catch_up].to_vec()),
        format_percentiles(&mut loaded_latencies[puts_during_catch_up..].to_vec())
    );
    println!(
        "put beside {watchers} watchers: {}",
        format_percentiles(loaded_latencies)
    );
    println!(
        "event: {}",
        format_percentiles(&mut received.latencies.lock().unwrap())
    );
}

/// When a stuck client finally reads, it must receive every event.
async fn check_stuck_client_catches_up(
    stuck_streams: &mut [WatchStream],
    puts: usize,
    expected: &BTreeMap<i64, Vec<i64>>,
) {
    let (_requests, replies) = stuck_streams.first_mut().unwrap();
    let mut delivered: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    // Each of the stream's watchers gets every put.
    while delivered.values().map(Vec::len).sum::<usize>() < WATCHERS_PER_STREAM * puts {
        let reply = timeout(WAIT_TIMEOUT, replies.message())
            .await
            .expect("a lost event")
            .unwrap()
            .unwrap();
        let revisions = reply
            .events
            .into_iter()
            .map(|event| event.kv.unwrap().mod_revision);
        delivered.entry(reply.watch_id).or_default().extend(revisions);
    }
    assert!(
        delivered
            .values()
            .all(|revisions| *revisions == expected[&PREFIX_WATCH_ID])
    );
}

/// Shared bookkeeping for the leases that the test keeps alive.
struct RenewalTracker {
    ttl: Duration,
    /// For each lease, the time at which its last confirmed renewal was sent. The position in this list is
    /// the lease's *index*, which `renewed_lease_id` turns into its id.
    last_renewed_at: Mutex<Vec<Instant>>,
    /// Descriptions of the leases that expired before their TTL had passed. Any entry fails the test.
    expired_early: Mutex<Vec<String>>,
    /// Leases that expired because the test itself renewed them too late, on an overloaded host.
    renewed_too_late: Mutex<BTreeSet<usize>>,
    renewals: AtomicUsize,
}

impl RenewalTracker {
    /// Records the reply to the renewal of lease `index` that was sent at `sent_at`.
    fn record_reply(&self, index: usize, sent_at: Instant, reply: &pb::LeaseKeepAliveResponse) {
        self.renewals.fetch_add(1, Ordering::Relaxed);
        let mut last_renewed_at = self.last_renewed_at.lock().unwrap();
        let earliest_expiry = last_renewed_at[index] + self.ttl;
        let lease_exists = reply.ttl > 0;
        if lease_exists {
            last_renewed_at[index] = sent_at;
        } else if Instant::now() < earliest_expiry {
            let remaining = earliest_expiry - Instant::now();
            self.expired_early
                .lock()
                .unwrap()
                .push(format!("{index}: {remaining:?} early"));
        } else {
            self.renewed_too_late.lock().unwrap().insert(index);
        }
    }
}

/// First id of the leases that the test renews. The *abandoned* leases, which are granted but never renewed,
/// have ids from 1.
const FIRST_RENEWED_ID: usize = 1_000_000;

fn renewed_lease_id(index: usize) -> i64 {
    i64::try_from(FIRST_RENEWED_ID + index).unwrap()
}

async fn grant(address: &str, ids: impl Iterator<Item = i64>, ttl_s: i64) {
    let stub = LeaseClient::new(connect(address));
    stream::iter(ids)
        .for_each_concurrent(256, |id| {
            let mut stub = stub.clone();
            async move {
                let grant = pb::LeaseGrantRequest { ttl: ttl_s, id };
                stub.lease_grant(grant).await.unwrap();
            }
        })
        .await;
}

/// Renews each of the given leases once every third of its TTL. Moves on to the next member whenever the
/// stream fails.
async fn renew_leases(
    endpoints: Vec<String>,
    mut endpoint_number: usize,
    indices: Vec<usize>,
    tracker: Arc<RenewalTracker>,
) {
    let interval = tracker.ttl / 3 / u32::try_from(indices.len()).unwrap();
    loop {
        endpoint_number += 1;
        let address = &endpoints[endpoint_number % endpoints.len()];
        let (requests, queue) = mpsc::channel(64);
        let mut stub = LeaseClient::new(connect(address));
        let opened = stub.lease_keep_alive(ReceiverStream::new(queue));
        let Ok(Ok(replies)) = timeout(Duration::from_secs(2), opened).await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let mut replies = replies.into_inner();
        // Replies arrive in the order of the requests. Each entry is a lease's index and the time of sending.
        let in_flight = Mutex::new(VecDeque::new());
        let send_renewals = async {
            let mut next_send = Instant::now();
            for index in indices.iter().cycle() {
                in_flight.lock().unwrap().push_back((*index, Instant::now()));
                let request = pb::LeaseKeepAliveRequest {
                    id: renewed_lease_id(*index),
                };
                if requests.send(request).await.is_err() {
                    return;
                }
                next_send += interval;
                tokio::time::sleep_until(next_send).await;
            }
        };
        let receive_replies = async {
            // A paused member never responds, so time out. The timeout is longer than an election.
            while let Ok(Ok(Some(reply))) = timeout(Duration::from_secs(2), replies.message()).await {
                let (index, sent_at) = in_flight.lock().unwrap().pop_front().unwrap();
                assert_eq!(reply.id, renewed_lease_id(index));
                tracker.record_reply(index, sent_at, &reply);
            }
        };
        // Either half ends only when the stream has failed.
        tokio::select! {
            () = send_renewals => {}
            () = receive_replies => {}
        }
    }
}

/// Sleeps briefly, then measures the latency of one put. A member that was briefly idle responds more slowly
/// than one that handles back-to-back puts. All lease measurements therefore use the same pause, so that they
/// are comparable.
///
/// Returns `None` if the put fails or times out.
async fn paced_put(kv: &mut KvClient<Channel>) -> Option<Duration> {
    let pause_ms = test_env::size(50, 10);
    sleep(Duration::from_millis(pause_ms)).await;
    let put = pb::PutRequest {
        key: "beside".into(),
        value: vec![b'x'; 1024].into(),
        ..Default::default()
    };
    let sent = Instant::now();
    timeout(Duration::from_secs(5), kv.put(put)).await.ok()?.ok()?;
    Some(sent.elapsed())
}

/// Measures paced puts through a follower. Failed puts are left out.
async fn paced_puts(cluster: &Cluster) -> Vec<Duration> {
    let follower = (cluster.leader().await + 1) % 3;
    let mut kv = KvClient::new(connect(&cluster.members[follower].client));
    let mut times = Vec::new();
    let put_count: usize = test_env::size(20, 3_000);
    for _ in 0..put_count {
        if let Some(latency) = paced_put(&mut kv).await {
            times.push(latency);
        }
    }
    times
}

/// Measures the CPU cost of the renewals in the steady state.
async fn print_renewal_cpu_cost(cluster: &Cluster, tracker: &RenewalTracker) {
    let pids: Vec<u32> = cluster.members.iter().map(|member| member.pid()).collect();
    let total_cpu_time = |pids: &[u32]| pids.iter().map(|pid| cpu_time(*pid)).sum::<Duration>();
    let window = Duration::from_secs(test_env::size(2, 20));
    let cpu_before = total_cpu_time(&pids);
    let renewals_before = tracker.renewals.load(Ordering::Relaxed);
    sleep(window).await;
    let renewals = tracker.renewals.load(Ordering::Relaxed) - renewals_before;
    let percent = (total_cpu_time(&pids) - cpu_before).as_secs_f64() / window.as_secs_f64() * 100.0;
    println!("{renewals} renewals in {window:?}: {percent:.1} % of a core, three members together");
}

/// Returns `false` if the member does not answer.
async fn has_expired(address: &str, id: i64) -> bool {
    let mut stub = LeaseClient::new(connect(address));
    let request = stub.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false });
    let Ok(Ok(reply)) = timeout(Duration::from_secs(5), request).await else {
        return false;
    };
    // A lease that does not exist has the TTL -1.
    reply.get_ref().ttl < 0
}

/// Returns `None` if the member does not answer.
async fn live_lease_ids(address: &str) -> Option<BTreeSet<i64>> {
    let mut stub = LeaseClient::new(connect(address));
    let listing = timeout(
        Duration::from_secs(5),
        stub.lease_leases(pb::LeaseLeasesRequest {}),
    );
    let listing = listing.await.ok()?.ok()?.into_inner();
    Some(listing.leases.into_iter().map(|lease| lease.id).collect())
}

/// Returns whether the member confirms that none of the `abandoned_count` abandoned leases is left.
async fn abandoned_leases_are_gone(address: &str, abandoned_count: usize) -> bool {
    // Listing all leases is expensive, so first ask only for the abandoned lease that was requested last.
    let last_abandoned_id = i64::try_from(abandoned_count).unwrap();
    if !has_expired(address, last_abandoned_id).await {
        return false;
    }
    let Some(live_ids) = live_lease_ids(address).await else {
        return false;
    };
    live_ids.iter().all(|id| *id >= renewed_lease_id(0))
}

struct ExpiryMeasurements {
    put_latencies: Vec<Duration>,
    failed_puts: usize,
    /// The time from the last grant until no abandoned lease was left.
    all_expired_after: Duration,
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_survive_leader_changes_and_expire_without_renewal() {
    let renewed_count: usize = test_env::size(120, 50_000);
    let abandoned_count: usize = test_env::size(500, 50_000);
    let ttl_s: i64 = test_env::size(6, 60);
    let ttl = Duration::from_secs(ttl_s.unsigned_abs());
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints();
    let tasks = Tasks::new();
    let mut idle_latencies = paced_puts(&cluster).await;

    // Grant the leases that must survive, and measure what renewing them costs.
    let grants_started_at = Instant::now();
    let tracker = Arc::new(RenewalTracker {
        ttl,
        last_renewed_at: Mutex::new(vec![grants_started_at; renewed_count]),
        expired_early: Mutex::default(),
        renewed_too_late: Mutex::default(),
        renewals: AtomicUsize::new(0),
    });
    grant_and_keep_renewing(&tasks, &endpoints, &tracker, renewed_count, ttl_s).await;
    println!(
        "{renewed_count} leases granted in {:.1?}",
        grants_started_at.elapsed()
    );

    print_renewal_cpu_cost(&cluster, &tracker).await;
    let mut loaded_latencies = paced_puts(&cluster).await;

    // Grant leases that are never renewed. Then kill one leader, and pause the next one for twice the TTL.
    grant(
        &endpoints[0],
        (1..=abandoned_count).map(|id| i64::try_from(id).unwrap()),
        ttl_s,
    )
    .await;
    let all_granted_at = Instant::now();
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    sleep(Duration::from_secs(2)).await;
    cluster.members[leader].start();
    cluster.ready().await;
    let leader = cluster.leader().await;
    println!("leader {leader} is paused for {:?}", ttl * 2);
    cluster.members[leader].signal(Signal::SIGSTOP);

    // The abandoned leases must expire although the old leader is paused.
    let running_member = endpoints[(leader + 1) % 3].clone();
    let mut running_member_kv = KvClient::new(connect(&running_member));
    let mut expiry = measure_expiry(
        &running_member,
        &mut running_member_kv,
        abandoned_count,
        ttl,
        all_granted_at,
    )
    .await;
    cluster.members[leader].signal(Signal::SIGCONT);
    sleep(ttl / 2).await;
    cluster.ready().await;

    println!("put beside no lease: {}", format_percentiles(&mut idle_latencies));
    println!(
        "put beside {renewed_count} kept leases: {}",
        format_percentiles(&mut loaded_latencies)
    );
    println!(
        "put from the pause of the leader on, elections and expiry included: {}; {} failed",
        format_percentiles(&mut expiry.put_latencies),
        expiry.failed_puts
    );
    println!(
        "{abandoned_count} abandoned leases of {ttl:?} gone {:.1?} after the last grant, with two changes of leader; load \
         average {}",
        expiry.all_expired_after,
        load_average()
    );
    check_renewed_leases_survived(&cluster, &endpoints, &tracker).await;
    tasks.stop("end of test");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
}

/// Grants the leases in batches, and starts renewing each batch as soon as it is granted.
async fn grant_and_keep_renewing(
    tasks: &Tasks,
    endpoints: &[String],
    tracker: &Arc<RenewalTracker>,
    renewed_count: usize,
    ttl_s: i64,
) {
    let renewer_count = 12;
    for renewer in 0..renewer_count {
        // The renewers divide the leases evenly: each takes every twelfth one.
        let indices: Vec<usize> = (renewer..renewed_count).step_by(renewer_count).collect();
        let grants_sent_at = Instant::now();
        grant(
            &endpoints[0],
            indices.iter().map(|index| renewed_lease_id(*index)),
            ttl_s,
        )
        .await;
        // The grant counts as the first renewal.
        for index in &indices {
            tracker.last_renewed_at.lock().unwrap()[*index] = grants_sent_at;
        }
        let renewer_tasks = tasks.clone();
        let endpoints = endpoints.to_vec();
        let tracker = tracker.clone();
        tasks.spawn("lease renewer", Kind::Background, async move {
            tokio::select! {
                () = renewer_tasks.stopping() => {}
                () = renew_leases(endpoints, renewer, indices, tracker) => {}
            }
            Ok(())
        });
    }
}

/// Measures puts through `running_member` while the old leader is paused. Returns when twice the TTL has
/// passed and the abandoned leases are gone.
async fn measure_expiry(
    running_member: &str,
    running_member_kv: &mut KvClient<Channel>,
    abandoned_count: usize,
    ttl: Duration,
    all_granted_at: Instant,
) -> ExpiryMeasurements {
    let paused_at = Instant::now();
    let mut all_expired_after = None;
    let mut last_checked_at = paused_at;
    let mut latencies_during_expiry = Vec::new();
    let mut failed = 0;
    let check_interval = ttl / 60;
    while paused_at.elapsed() < ttl * 2 || all_expired_after.is_none() {
        if all_expired_after.is_none() && last_checked_at.elapsed() > check_interval {
            if abandoned_leases_are_gone(running_member, abandoned_count).await {
                all_expired_after = Some(all_granted_at.elapsed());
            }
            last_checked_at = Instant::now();
        }
        match paced_put(running_member_kv).await {
            Some(latency) => latencies_during_expiry.push(latency),
            None => failed += 1,
        }
        // With two leader changes, allow twice the TTL, plus time for the elections and for a busy host.
        assert!(
            all_granted_at.elapsed() < ttl * 2 + WAIT_TIMEOUT * 2,
            "abandoned leases did not expire"
        );
    }
    ExpiryMeasurements {
        put_latencies: latencies_during_expiry,
        failed_puts: failed,
        all_expired_after: all_expired_after.unwrap(),
    }
}

async fn check_renewed_leases_survived(cluster: &Cluster, endpoints: &[String], tracker: &RenewalTracker) {
    assert!(
        tracker.renewals.load(Ordering::Relaxed) > 0,
        "no lease was renewed"
    );
    let early = tracker.expired_early.lock().unwrap().clone();
    assert!(early.is_empty(), "revoked early: {early:?}\n{}", cluster.logs());
    // Every lease that was renewed in time must still exist, on every member.
    let renewed_too_late = tracker.renewed_too_late.lock().unwrap().clone();
    println!(
        "{} leases were renewed too late by this test",
        renewed_too_late.len()
    );
    for address in endpoints {
        let live_ids = live_lease_ids(address).await.unwrap();
        assert!(!live_ids.is_empty(), "no lease was kept alive");
        let last_renewed_at = tracker.last_renewed_at.lock().unwrap().clone();
        for (index, renewed_at) in last_renewed_at.iter().enumerate() {
            let alive = live_ids.contains(&renewed_lease_id(index));
            let may_have_expired = renewed_at.elapsed() > tracker.ttl || renewed_too_late.contains(&index);
            assert!(alive || may_have_expired, "{index} is gone");
        }
    }
}
