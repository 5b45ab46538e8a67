//! Compares watch events. Each server has one stream, with the same watchers on it.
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
const OPENER: i64 = 1_000_000;

/// Number of consecutive equal comparisons that are required when progress notifications are unavailable.
const SETTLED: u32 = 3;

/// What one watcher has received since the last sync point.
#[derive(Debug, Default, PartialEq, Clone)]
pub struct Told {
    /// Creation and cancellation responses, formatted as text.
    pub control: Vec<String>,
    pub events: Vec<Event>,
}

/// What one stream has received.
#[derive(Debug, Default)]
struct Seen {
    told: BTreeMap<i64, Told>,
    /// The revision of the latest progress notification.
    progress: i64,
    /// Descriptions of revisions that were split across responses without the `fragment` flag, or delivered
    /// out of order.
    torn: Vec<String>,
    /// For each watcher, the last revision received, and whether another fragment of it follows.
    last: BTreeMap<i64, (i64, bool)>,
}

impl Seen {
    fn take(&mut self, reply: WatchResponse) {
        let id = reply.watch_id;
        if !(reply.created || reply.canceled) && reply.events.is_empty() {
            self.progress = reply.header.unwrap_or_default().revision;
            return;
        }
        let told = self.told.entry(id).or_default();
        if reply.created || reply.canceled {
            told.control.push(format!(
                "created {} canceled {} compacted {} reason {:?}",
                reply.created,
                reply.canceled,
                reply.compact_revision,
                known::reason(&reply.cancel_reason, reply.compact_revision)
            ));
        }
        let revision = |event: Option<&Event>| {
            event
                .and_then(|event| event.kv.as_ref())
                .map(|kv| kv.mod_revision)
        };
        if let (Some(first), Some(newest)) = (revision(reply.events.first()), revision(reply.events.last())) {
            if let Some((last, in_pieces)) = self.last.get(&id)
                && first <= *last
                && !in_pieces
            {
                self.torn
                    .push(format!("watcher {id}: revision {first} after {last}"));
            }
            self.last.insert(id, (newest, reply.fragment));
        }
        told.events.extend(reply.events);
    }
}

struct Stream {
    asks: mpsc::Sender<pb::WatchRequest>,
    seen: Arc<Mutex<Seen>>,
    reader: JoinHandle<()>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Stream {
    async fn open(server: &Server) -> Stream {
        let (asks, queue) = mpsc::channel(64);
        let opener = pb::WatchCreateRequest {
            key: "opener".into(),
            watch_id: OPENER,
            ..Default::default()
        };
        let request = RequestUnion::CreateRequest(opener);
        asks.send(ask(request)).await.unwrap();
        let mut stub = WatchClient::new(server.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut replies = stub.watch(ReceiverStream::new(queue)).await.unwrap().into_inner();
        let seen = Arc::new(Mutex::new(Seen::default()));
        let shared = seen.clone();
        #[expect(clippy::disallowed_methods, reason = "tests have no supervised tasks")]
        let reader = tokio::spawn(async move {
            while let Ok(Some(reply)) = replies.message().await {
                shared.lock().unwrap().take(reply);
            }
        });
        Stream { asks, seen, reader }
    }

    async fn ask(&self, request: RequestUnion) {
        self.asks.send(ask(request)).await.unwrap();
    }
}

fn ask(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}

/// The watch streams of both servers.
pub struct Watching {
    ours: Stream,
    theirs: Stream,
    patience: Duration,
    /// Ids of the watchers that both servers have cancelled.
    ended: BTreeSet<i64>,
    /// The highest start revision of any watcher.
    future: i64,
    pub events: usize,
}

impl Watching {
    pub async fn open(ours: &Server, theirs: &Server, patience: Duration) -> Watching {
        Watching {
            patience,
            ours: Stream::open(ours).await,
            theirs: Stream::open(theirs).await,
            ended: BTreeSet::new(),
            future: 0,
            events: 0,
        }
    }

    pub async fn create(&mut self, create: &pb::WatchCreateRequest) {
        self.future = self.future.max(create.start_revision);
        let request = || RequestUnion::CreateRequest(create.clone());
        self.ours.ask(request()).await;
        self.theirs.ask(request()).await;
    }

    /// Whether both servers have cancelled this watcher.
    pub fn has_ended(&self, id: i64) -> bool {
        self.ended.contains(&id)
    }

    pub async fn cancel(&self, watch_id: i64) {
        if self.has_ended(watch_id) {
            return;
        }
        let cancel = pb::WatchCancelRequest { watch_id };
        self.ours.ask(RequestUnion::CancelRequest(cancel)).await;
        self.theirs.ask(RequestUnion::CancelRequest(cancel)).await;
    }

    /// Waits until both servers have delivered everything up to `revision`, and compares what they delivered.
    pub async fn compare(&mut self, revision: i64) -> Result<(), String> {
        let end = Instant::now() + self.patience;
        if revision < self.future {
            return self.settle(end).await;
        }
        // Chainfire responds in order, so the progress notification follows the responses to all earlier
        // requests.
        self.ours.seen.lock().unwrap().progress = 0;
        let progress = || RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.ours.ask(progress()).await;
        let mut asked = Instant::now();
        while self.ours.seen.lock().unwrap().progress < revision {
            if Instant::now() > end {
                return Err(format!(
                    "Chainfire never reported progress up to revision {revision}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            // Repeat the request, because Chainfire sends no progress notification while a watcher lags.
            if asked.elapsed() > Duration::from_millis(100) {
                asked = Instant::now();
                self.ours.ask(progress()).await;
            }
        }
        while !self.equal_now()? {
            if Instant::now() > end {
                let ours = self.ours.seen.lock().unwrap();
                let theirs = self.theirs.seen.lock().unwrap();
                return Err(difference(&ours.told, &theirs.told));
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// Waits until both streams have been equal for several consecutive polls. This is the fallback while a
    /// watcher waits for a future revision, because no progress notifications are sent then.
    async fn settle(&mut self, end: Instant) -> Result<(), String> {
        let mut equal = 0;
        while equal < SETTLED {
            equal = if self.equal_now()? { equal + 1 } else { 0 };
            if Instant::now() > end {
                let ours = self.ours.seen.lock().unwrap();
                let theirs = self.theirs.seen.lock().unwrap();
                return Err(difference(&ours.told, &theirs.told));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns whether both streams have received the same since the last sync point. If so, clears their
    /// logs, which makes this the new sync point.
    fn equal_now(&mut self) -> Result<bool, String> {
        let mut ours = self.ours.seen.lock().unwrap();
        let mut theirs = self.theirs.seen.lock().unwrap();
        if !ours.torn.is_empty() {
            return Err(format!("Chainfire split revisions: {:?}", ours.torn));
        }
        if ours.told != theirs.told {
            return Ok(false);
        }
        self.events += ours.told.values().map(|told| told.events.len()).sum::<usize>();
        let ended = |told: &Told| told.control.iter().any(|line| line.contains("canceled true"));
        let ended = ours.told.iter().filter(|(_, told)| ended(told));
        self.ended.extend(ended.map(|(id, _)| *id));
        ours.told.clear();
        theirs.told.clear();
        Ok(true)
    }
}

fn difference(ours: &BTreeMap<i64, Told>, theirs: &BTreeMap<i64, Told>) -> String {
    let ids: BTreeSet<_> = ours.keys().chain(theirs.keys()).collect();
    for id in ids {
        let ours = ours.get(id);
        let theirs = theirs.get(id);
        if ours != theirs {
            return format!("watcher {id}:\n  Chainfire {ours:?}\n  etcd      {theirs:?}");
        }
    }
    String::new()
}
