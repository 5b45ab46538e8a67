//! Compares the watch events of Chainfire and etcd. Each server has one stream, with the same watchers on it.
//!
//! Events arrive asynchronously, so they are compared only at sync points. Once Chainfire reports with a
//! progress notification that it has delivered everything, etcd must deliver the same to each watcher within
//! a timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use chainfire_client::wire::{
    etcdserverpb::{self as pb, WatchResponse, watch_client::WatchClient, watch_request::RequestUnion},
    mvccpb::Event,
};
use tokio::{sync::mpsc, task::JoinHandle, time::Instant};
use tokio_stream::wrappers::ReceiverStream;

use super::{known, server::Server};

/// Id of a dummy watcher that is created when a stream is opened, because etcd sends the response headers
/// only with its first response.
const INITIAL_WATCH_ID: i64 = 1_000_000;

/// Number of consecutive equal comparisons that are required when progress notifications are unavailable.
const REQUIRED_EQUAL_POLLS: u32 = 3;

/// What one watcher has received since the last sync point.
#[derive(Debug, Default, PartialEq, Clone)]
pub struct WatcherLog {
    /// Creation and cancellation responses, formatted as text.
    pub control: Vec<String>,
    pub events: Vec<Event>,
}

/// Where a watcher's latest response with events ended.
#[derive(Debug)]
struct LastDelivery {
    revision: i64,
    /// Whether the response was a fragment, so that more events of `revision` may follow.
    is_fragment: bool,
}

/// What one stream has received.
#[derive(Debug, Default)]
struct StreamLog {
    watchers: BTreeMap<i64, WatcherLog>,
    /// The revision of the latest progress notification.
    progress_revision: i64,
    /// Descriptions of revisions that were split across responses without the `fragment` flag, or delivered
    /// out of order.
    split_revisions: Vec<String>,
    /// By watcher id.
    last_deliveries: BTreeMap<i64, LastDelivery>,
}

impl StreamLog {
    fn record(&mut self, reply: WatchResponse) {
        let id = reply.watch_id;
        let is_control = reply.created || reply.canceled;
        let is_progress = !is_control && reply.events.is_empty();
        if is_progress {
            self.progress_revision = reply.header.unwrap_or_default().revision;
            return;
        }
        let watcher_log = self.watchers.entry(id).or_default();
        if is_control {
            watcher_log.control.push(format!(
                "created {} canceled {} compacted {} reason {:?}",
                reply.created,
                reply.canceled,
                reply.compact_revision,
                known::comparable_cancel_reason(&reply.cancel_reason, reply.compact_revision)
            ));
        }
        if let Some(first_revision) = reply.events.first().and_then(revision_of)
            && let Some(last_revision) = reply.events.last().and_then(revision_of)
        {
            // A response may continue the revision of the previous response only if that was a fragment.
            if let Some(previous) = self.last_deliveries.get(&id)
                && first_revision <= previous.revision
                && !previous.is_fragment
            {
                self.split_revisions.push(format!(
                    "watcher {id}: revision {first_revision} after {}",
                    previous.revision
                ));
            }
            let delivery = LastDelivery {
                revision: last_revision,
                is_fragment: reply.fragment,
            };
            self.last_deliveries.insert(id, delivery);
        }
        watcher_log.events.extend(reply.events);
    }
}

fn revision_of(event: &Event) -> Option<i64> {
    event.kv.as_ref().map(|kv| kv.mod_revision)
}

/// An open watch stream to one server, and the task that records its responses.
struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    log: Arc<Mutex<StreamLog>>,
    reader: JoinHandle<()>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Stream {
    async fn open(server: &Server) -> Stream {
        let (requests, queue) = mpsc::channel(64);
        let initial_watch = pb::WatchCreateRequest {
            key: "opener".into(),
            watch_id: INITIAL_WATCH_ID,
            ..Default::default()
        };
        let request = RequestUnion::CreateRequest(initial_watch);
        requests.send(to_watch_request(request)).await.unwrap();
        let mut stub = WatchClient::new(server.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut replies = stub.watch(ReceiverStream::new(queue)).await.unwrap().into_inner();
        let log = Arc::new(Mutex::new(StreamLog::default()));
        let shared = log.clone();
        #[expect(clippy::disallowed_methods, reason = "tests have no supervised tasks")]
        let reader = tokio::spawn(async move {
            while let Ok(Some(reply)) = replies.message().await {
                shared.lock().unwrap().record(reply);
            }
        });
        Stream {
            requests,
            log,
            reader,
        }
    }

    async fn send(&self, request: RequestUnion) {
        self.requests.send(to_watch_request(request)).await.unwrap();
    }
}

fn to_watch_request(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}

/// The watch streams of both servers.
pub struct WatchStreams {
    chainfire: Stream,
    etcd: Stream,
    timeout: Duration,
    /// Ids of the watchers that both servers have cancelled.
    canceled: BTreeSet<i64>,
    /// The highest start revision of any watcher.
    max_start_revision: i64,
    /// Number of events that have been compared.
    pub events: usize,
}

impl WatchStreams {
    pub async fn open(chainfire: &Server, etcd: &Server, timeout: Duration) -> WatchStreams {
        WatchStreams {
            timeout,
            chainfire: Stream::open(chainfire).await,
            etcd: Stream::open(etcd).await,
            canceled: BTreeSet::new(),
            max_start_revision: 0,
            events: 0,
        }
    }

    pub async fn create(&mut self, create: &pb::WatchCreateRequest) {
        self.max_start_revision = self.max_start_revision.max(create.start_revision);
        let request = || RequestUnion::CreateRequest(create.clone());
        self.chainfire.send(request()).await;
        self.etcd.send(request()).await;
    }

    /// Whether both servers have cancelled this watcher.
    pub fn is_canceled(&self, id: i64) -> bool {
        self.canceled.contains(&id)
    }

    pub async fn cancel(&self, watch_id: i64) {
        if self.is_canceled(watch_id) {
            return;
        }
        let cancel = pb::WatchCancelRequest { watch_id };
        self.chainfire.send(RequestUnion::CancelRequest(cancel)).await;
        self.etcd.send(RequestUnion::CancelRequest(cancel)).await;
    }

    /// Waits until both servers have delivered everything up to `revision`, and compares what they delivered.
    pub async fn compare(&mut self, revision: i64) -> Result<(), String> {
        let deadline = Instant::now() + self.timeout;
        let has_future_watcher = revision < self.max_start_revision;
        if has_future_watcher {
            return self.wait_until_stable(deadline).await;
        }
        self.wait_for_chainfire_progress(revision, deadline).await?;
        // Chainfire has delivered everything. Give etcd until the deadline to deliver the same.
        while !self.try_sync()? {
            if Instant::now() > deadline {
                return Err(self.describe_difference());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// Waits for a new progress notification from Chainfire that reaches `revision`. Chainfire responds in
    /// order, so the notification follows the responses to all earlier requests.
    async fn wait_for_chainfire_progress(&self, revision: i64, deadline: Instant) -> Result<(), String> {
        // Forget earlier notifications.
        self.chainfire.log.lock().unwrap().progress_revision = 0;
        let progress_request = || RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.chainfire.send(progress_request()).await;
        let mut requested_at = Instant::now();
        while self.chainfire.log.lock().unwrap().progress_revision < revision {
            if Instant::now() > deadline {
                return Err(format!(
                    "Chainfire never reported progress up to revision {revision}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            // Repeat the request, because Chainfire sends no progress notification while a watcher lags.
            if requested_at.elapsed() > Duration::from_millis(100) {
                requested_at = Instant::now();
                self.chainfire.send(progress_request()).await;
            }
        }
        Ok(())
    }

    /// Waits until both streams have been equal for several consecutive polls. This is the fallback while a
    /// watcher waits for a future revision, because no progress notifications are sent then.
    async fn wait_until_stable(&mut self, deadline: Instant) -> Result<(), String> {
        let mut equal_polls = 0;
        while equal_polls < REQUIRED_EQUAL_POLLS {
            equal_polls = if self.try_sync()? { equal_polls + 1 } else { 0 };
            if Instant::now() > deadline {
                return Err(self.describe_difference());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns whether both streams have received the same since the last sync point. If so, clears their
    /// logs, which makes this the new sync point.
    fn try_sync(&mut self) -> Result<bool, String> {
        let mut chainfire = self.chainfire.log.lock().unwrap();
        let mut etcd = self.etcd.log.lock().unwrap();
        if !chainfire.split_revisions.is_empty() {
            return Err(format!(
                "Chainfire split revisions: {:?}",
                chainfire.split_revisions
            ));
        }
        if chainfire.watchers != etcd.watchers {
            return Ok(false);
        }
        for (id, watcher_log) in &chainfire.watchers {
            self.events += watcher_log.events.len();
            // This matches the text that `StreamLog::record` writes.
            let was_canceled = watcher_log
                .control
                .iter()
                .any(|line| line.contains("canceled true"));
            if was_canceled {
                self.canceled.insert(*id);
            }
        }
        chainfire.watchers.clear();
        etcd.watchers.clear();
        Ok(true)
    }

    /// Describes the first watcher for which the two streams differ.
    fn describe_difference(&self) -> String {
        let chainfire_log = self.chainfire.log.lock().unwrap();
        let etcd_log = self.etcd.log.lock().unwrap();
        let ids: BTreeSet<_> = chainfire_log
            .watchers
            .keys()
            .chain(etcd_log.watchers.keys())
            .collect();
        for id in ids {
            let chainfire = chainfire_log.watchers.get(id);
            let etcd = etcd_log.watchers.get(id);
            if chainfire != etcd {
                return format!("watcher {id}:\n  Chainfire {chainfire:?}\n  etcd      {etcd:?}");
            }
        }
        String::new()
    }
}
