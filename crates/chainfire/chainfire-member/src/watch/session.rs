//! One watch stream: drives the pure core and sends the responses that it produces.
//!
//! A client that does not read uses at most [`QUEUE_BYTES`] in the queue, one pending response
//! ([`PAGE_BYTES`], or one revision if that is larger), and the connection's buffers (one encoded response
//! and the send buffer). Further events are not kept in memory for it. Its watchers fall behind, and catch up
//! from storage when it reads again.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
    watch_request::RequestUnion,
};
use chainfire_core::{
    KeyRange, OpError,
    auth::Auth,
    watch::{Create, Interest, Limits, Pull, Response, Say, Stream as Core},
};
use futures::{
    FutureExt, Stream, StreamExt,
    stream::{self, BoxStream, SelectAll},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{Instant, interval_at, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{
    hub::{Hub, Seat},
    reader::Reader,
};
use crate::{
    auth::{Caller, Credential},
    node::Node,
    state::error::StorageError,
    status::{status, storage_status},
};

/// Approximate limit on the bytes of events in one response.
const PAGE_BYTES: usize = 64 << 10;
/// Limit on the bytes of responses queued for one stream.
const QUEUE_BYTES: usize = 64 << 10;
/// Minimum cost of a response in the queue. It bounds the number of queued responses.
const MIN_BYTES: usize = 512;
/// The stream's requests are not read while this many control responses, such as create and cancel
/// acknowledgements, are waiting to be sent.
const MAX_ANNOUNCEMENTS: usize = 128;
/// Delay before each page from storage, taken while holding the catch-up permit. It leaves CPU time for
/// writes and for the client to process the previous page. Without it, server and client would use all CPUs
/// until the watcher has caught up.
const PAGE_PAUSE: Duration = Duration::from_millis(1);

/// A queued response, with the permit for the queue space that it occupies.
type Outgoing = (
    Result<Box<WatchResponse>, Box<Status>>,
    Option<OwnedSemaphorePermit>,
);
/// A future that yields a permit to read a page from storage.
type Turn = Pin<Box<dyn Future<Output = Option<OwnedSemaphorePermit>> + Send>>;

/// The stream has ended: the client disconnected, or was sent an error.
pub(super) struct Gone;

/// Notifications that are rare compared with watch events.
enum Signal {
    ProgressDue,
    AuthChanged,
    LeaderLost,
    Closed,
}

pub(super) struct Session {
    node: Node,
    credential: Credential,
    /// The caller as resolved for the most recently created watcher.
    caller: Option<Caller>,
    auth: watch::Receiver<Arc<Auth>>,
    core: Core,
    reader: Reader,
    seat: Seat,
    catch_ups: Arc<Semaphore>,
    progress_ms: u64,
    /// The core may have a response ready.
    busy: bool,
    /// The next response, held until the queue has space for it.
    hand: Option<Response>,
    /// Free space in the response queue, one permit per byte.
    queue: Arc<Semaphore>,
    responses: mpsc::Sender<Outgoing>,
}

impl Session {
    /// Returns a new session and the stream of responses for the client.
    pub(super) fn new(
        node: Node,
        hub: &Hub,
        credential: Credential,
    ) -> (
        Session,
        impl Stream<Item = Result<WatchResponse, Status>> + Send + use<>,
    ) {
        let (responses, queue) = mpsc::channel::<Outgoing>(QUEUE_BYTES / MIN_BYTES + 1);
        let limits = Limits {
            watchers: node.config.max_watchers,
            page_bytes: PAGE_BYTES,
        };
        let session = Session {
            core: Core::new(limits, 0),
            reader: Reader::new(node.shared.clone()),
            seat: hub.join(),
            catch_ups: hub.catch_ups(),
            progress_ms: hub.progress_ms(),
            auth: node.shared.auth.changes(),
            node,
            credential,
            caller: None,
            busy: false,
            hand: None,
            queue: Arc::new(Semaphore::new(QUEUE_BYTES)),
            responses,
        };
        // The queue space is released when the connection takes the response.
        let heard = ReceiverStream::new(queue).map(|(response, _share)| match response {
            Ok(response) => Ok(*response),
            Err(status) => Err(*status),
        });
        (session, heard)
    }

    fn signals(&self, needs_leader: bool) -> SelectAll<BoxStream<'static, Signal>> {
        let period = progress_period(self.progress_ms);
        let mut timer = interval_at(Instant::now() + period, period);
        let progress =
            stream::poll_fn(move |context| timer.poll_tick(context).map(|_| Some(Signal::ProgressDue)));
        let auth = stream::unfold(self.auth.clone(), |mut auth| async move {
            let signal = auth
                .changed()
                .await
                .map_or(Signal::Closed, |()| Signal::AuthChanged);
            Some((signal, auth))
        });
        let leader_lost = self
            .node
            .clone()
            .leader_lost(needs_leader)
            .map(|()| Signal::LeaderLost);
        let responses = self.responses.clone();
        let closed = async move {
            responses.closed().await;
            Signal::Closed
        };
        stream::select_all([
            progress.boxed(),
            auth.boxed(),
            stream::once(leader_lost).boxed(),
            stream::once(closed).boxed(),
        ])
    }

    pub(super) async fn run(
        mut self,
        requests: Streaming<WatchRequest>,
        needs_leader: bool,
    ) -> Result<(), Gone> {
        // `SelectAll` polls only the streams that were woken. Polling them all on every event would take
        // locks that many sessions share.
        let mut signals = self.signals(needs_leader);
        let mut requests = stream::select_all([Box::new(requests)]);
        let mut requests_open = true;
        let mut turn: Option<Turn> = None;
        loop {
            self.fill().await?;
            if self.hand.is_some() {
                // Stop waiting for a permit. A client that does not read would otherwise withhold it from
                // other streams.
                turn = None;
            } else if self.core.wants_storage() && turn.is_none() {
                let catch_ups = self.catch_ups.clone();
                turn = Some(Box::pin(async move {
                    let turn = catch_ups.acquire_owned().await.ok();
                    sleep(PAGE_PAUSE).await;
                    turn
                }));
            }
            let listening = requests_open && self.core.announcements() < MAX_ANNOUNCEMENTS;
            tokio::select! {
                request = requests.next(), if listening => match request.transpose() {
                    Ok(Some(request)) => self.take(request).await,
                    // The client has closed its sending side, but still receives responses.
                    Ok(None) => requests_open = false,
                    Err(_) => return Err(Gone),
                },
                share = share(&self.queue, self.hand.as_ref()) => self.send(share)?,
                () = self.seat.marked() => self.busy = true,
                // While a response is pending the core gets no marks, so this branch would be ready again
                // immediately.
                () = self.seat.reached(self.core.awaits()), if self.hand.is_none() => self.busy = true,
                held = async { turn.as_mut()?.await }, if turn.is_some() && self.hand.is_none() => {
                    turn = None;
                    let Some(held) = held else { return Err(Gone) };
                    self.catch_up(held).await?;
                }
                signal = signals.next() => match signal {
                    Some(Signal::ProgressDue) => {
                        self.core.notify_progress();
                        self.busy = true;
                    }
                    Some(Signal::AuthChanged) => self.judge(),
                    Some(Signal::LeaderLost) => {
                        self.fail(status(OpError::NoLeader));
                        return Err(Gone);
                    }
                    Some(Signal::Closed) | None => return Err(Gone),
                },
            }
        }
    }

    /// Pulls responses from the core and sends them while the queue has space.
    async fn fill(&mut self) -> Result<(), Gone> {
        while self.busy && self.hand.is_none() {
            self.seat.feed(&mut self.core);
            match self.core.pull(&self.reader) {
                Ok(Pull::Response(response)) => self.hand = Some(response),
                Ok(Pull::Again) => tokio::task::yield_now().await,
                Ok(Pull::Idle) => self.busy = false,
                Err(error) => return self.broken(&error),
            }
            self.withdraw();
            self.judge();
            if let Some(response) = &self.hand
                && let Ok(share) = self.queue.clone().try_acquire_many_owned(cost(response))
            {
                self.send(Some(share))?;
            }
        }
        Ok(())
    }

    /// Reads one page from storage on a blocking thread. The core moves to that thread, and a placeholder
    /// takes its place meanwhile.
    async fn catch_up(&mut self, turn: OwnedSemaphorePermit) -> Result<(), Gone> {
        self.seat.feed(&mut self.core);
        let limits = Limits {
            watchers: 0,
            page_bytes: 0,
        };
        let mut core = std::mem::replace(&mut self.core, Core::new(limits, 0));
        self.reader.pace();
        let reader = self.reader.clone();
        let read = tokio::task::spawn_blocking(move || {
            let said = core.pull_stored(&reader);
            (core, said)
        });
        let Ok((core, said)) = read.await else {
            return Err(Gone);
        };
        drop(turn);
        self.core = core;
        self.busy = true;
        match said {
            Ok(response) => self.hand = response,
            Err(error) => return self.broken(&error),
        }
        self.withdraw();
        self.judge();
        Ok(())
    }

    fn withdraw(&mut self) {
        for id in self.core.take_withdrawn() {
            self.seat.withdraw(id);
        }
    }

    async fn take(&mut self, request: WatchRequest) {
        // A revision is published before any reply that mentions it is sent, so this is never older than one
        // that the client has seen.
        let now = self.node.shared.revision();
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create, now).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.core.cancel(cancel.watch_id, now);
                self.withdraw();
            }
            Some(RequestUnion::ProgressRequest(_)) => self.core.request_progress(now),
            None => {}
        }
        self.busy = true;
    }

    async fn create(&mut self, create: WatchCreateRequest, now: i64) {
        // An empty key means the smallest possible key.
        let key = if create.key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            create.key
        };
        let keys = KeyRange::new(key, create.range_end);
        let permitted = self.admit(&keys).await.and_then(|()| self.seat.room());
        let has = |filter: FilterType| create.filters.contains(&i32::from(filter));
        let create = Create {
            watch_id: create.watch_id,
            interest: Interest {
                keys,
                no_put: has(FilterType::Noput),
                no_delete: has(FilterType::Nodelete),
            },
            start_revision: create.start_revision,
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
        };
        if let Some(enrol) = self.core.create(create, now, permitted) {
            let matched = self.seat.enrol(enrol.watch_id, &enrol.keys);
            self.core.enrolled(enrol.watch_id, matched);
        }
    }

    /// Checks that the stream's credential currently allows reading `keys`.
    async fn admit(&mut self, keys: &KeyRange) -> Result<(), OpError> {
        let caller = self.node.caller(&self.credential).await?;
        caller.read(keys)?;
        self.caller = Some(caller);
        Ok(())
    }

    /// After an auth change, cancels the watchers whose keys the caller may no longer read.
    ///
    /// Call it after reading each page. The state machine publishes an auth change before any later event, so
    /// this also drops a pending response that the caller must not see.
    fn judge(&mut self) {
        if !self.auth.has_changed().unwrap_or(false) {
            return;
        }
        self.auth.borrow_and_update();
        let Some(caller) = &self.caller else { return };
        let now = self.node.shared.revision();
        self.core.recheck(now, |keys| caller.still_reads(keys).is_ok());
        self.busy = true;
        for id in self.core.take_withdrawn() {
            self.seat.withdraw(id);
            let about_it = |response: &mut Response| {
                response.watch_id == id && matches!(response.say, Say::Events { .. })
            };
            let _kept_back = self.hand.take_if(about_it);
        }
    }

    /// Queues the pending response, using the queue space that `permit` reserves.
    fn send(&mut self, share: Option<OwnedSemaphorePermit>) -> Result<(), Gone> {
        let (Some(response), Some(share)) = (self.hand.take(), share) else {
            return Err(Gone);
        };
        let response = Box::new(wire(&self.node, response));
        self.node
            .shared
            .activity
            .events
            .inc_by(response.events.len() as u64);
        // The channel cannot be full, because it has a slot for as many permits as can exist at once.
        self.responses
            .try_send((Ok(response), Some(share)))
            .map_err(|_| Gone)
    }

    /// Logs a storage failure and ends the stream with an error.
    fn broken(&self, error: &StorageError) -> Result<(), Gone> {
        self.fail(storage_status(error));
        Err(Gone)
    }

    fn fail(&self, status: Status) {
        self.last_word().say(status);
    }

    /// Returns a handle that can end the stream with an error.
    pub(super) fn last_word(&self) -> LastWord {
        LastWord(self.responses.clone())
    }
}

/// Sends the error that ends a stream. Clients reconnect after an error, but close their watchers if a stream
/// ends without one.
pub(super) struct LastWord(mpsc::Sender<Outgoing>);

impl LastWord {
    pub(super) fn say(&self, status: Status) {
        // The channel has one more slot than responses can occupy, so there is always space for the error.
        let _ = self.0.try_send((Err(Box::new(status)), None));
    }
}

/// The queue space that a response occupies.
fn cost(response: &Response) -> u32 {
    let bytes = response.weight().clamp(MIN_BYTES, QUEUE_BYTES);
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Waits for queue space for the pending response. Never resolves if there is none.
async fn share(queue: &Arc<Semaphore>, hand: Option<&Response>) -> Option<OwnedSemaphorePermit> {
    match hand {
        Some(response) => queue.clone().acquire_many_owned(cost(response)).await.ok(),
        None => std::future::pending().await,
    }
}

/// The interval of progress notifications, with up to 10 % jitter so that streams do not all send at once.
fn progress_period(progress_ms: u64) -> Duration {
    let jitter = rand::random::<u64>() % (progress_ms / 10 + 1);
    Duration::from_millis(progress_ms + jitter)
}

/// etcd formats a permission error as Go prints a gRPC error, and a standalone member does the same. Hearth's
/// clients compare the other reasons exactly.
fn cancel_reason(node: &Node, reason: &str) -> String {
    if node.config.is_standalone() && reason == OpError::PermissionDenied.text() {
        format!("rpc error: code = PermissionDenied desc = {reason}")
    } else {
        reason.to_owned()
    }
}

fn wire(node: &Node, response: Response) -> WatchResponse {
    let plain = WatchResponse {
        header: node.header_at(response.revision),
        watch_id: response.watch_id,
        ..Default::default()
    };
    match response.say {
        Say::Created => WatchResponse {
            created: true,
            ..plain
        },
        Say::Refused { reason } => WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: cancel_reason(node, reason),
            ..plain
        },
        Say::Canceled {
            reason,
            compact_revision,
        } => WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason: cancel_reason(node, reason),
            ..plain
        },
        Say::Progress => plain,
        Say::Events { events, fragment } => WatchResponse {
            events: events
                .into_iter()
                .map(|told| crate::state::convert::event(told.event, told.prev))
                .collect(),
            fragment,
            ..plain
        },
    }
}
