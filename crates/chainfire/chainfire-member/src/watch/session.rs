//! One watch stream: drives the stream's state machine in `chainfire-core` (the *core*), and sends the
//! responses that it produces.
//!
//! The *hub* is the member's task that matches changes to watchers. It leaves a *mark* for a watcher whose
//! keys have changed.
//!
//! A client that does not read uses at most [`QUEUE_BYTES`] in the queue, one pending response
//! ([`PAGE_BYTES`], or one revision if that is larger), and the connection's buffers (one encoded response
//! and the send buffer). Further events are not kept in memory for it. Its watchers fall behind, and catch up
//! from storage when it reads again.
//!
//! A *catch-up permit* allows one read from storage; all streams share a few of them.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
    watch_request::RequestUnion,
};
use chainfire_core::{
    KeyRange, OpError,
    auth::Auth,
    watch::{CreateWatcher, Limits, PullOutcome, Response, ResponseKind, Stream as Core, WatchFilter},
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
    hub::{Hub, StreamRegistration},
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
const MIN_RESPONSE_COST: usize = 512;
/// The stream's requests are not read while this many control responses, such as create and cancel
/// acknowledgements, are waiting to be sent.
const MAX_CONTROL_RESPONSES: usize = 128;
/// Delay before each page from storage, taken while holding the catch-up permit. It leaves CPU time for
/// writes and for the client to process the previous page. Without it, server and client would use all CPUs
/// until the watcher has caught up.
const PAGE_PAUSE: Duration = Duration::from_millis(1);

/// A queued response with the permit for the queue space that it occupies, or the final error, which needs no
/// permit.
type Outgoing = (
    Result<Box<WatchResponse>, Box<Status>>,
    Option<OwnedSemaphorePermit>,
);
/// A future that yields a permit to read a page from storage, or `None` if the semaphore is closed.
type CatchUpPermitFuture = Pin<Box<dyn Future<Output = Option<OwnedSemaphorePermit>> + Send>>;

/// The stream has ended: the client disconnected, or was sent an error.
pub(super) struct StreamEnded;

/// Notifications that are rare compared with watch events.
enum Signal {
    ProgressDue,
    AuthChanged,
    LeaderLost,
    /// The client has dropped the response stream, or the member's state is gone.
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
    registration: StreamRegistration,
    catch_up_permits: Arc<Semaphore>,
    progress_ms: u64,
    /// The core may have a response ready.
    needs_pull: bool,
    /// The next response, held until the queue has space for it.
    pending_response: Option<Response>,
    /// Free space in the response queue, one permit per byte.
    queue_space: Arc<Semaphore>,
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
        // The extra slot is for the error that ends the stream.
        let (responses, queue) = mpsc::channel::<Outgoing>(QUEUE_BYTES / MIN_RESPONSE_COST + 1);
        let limits = Limits {
            watchers: node.config.max_watchers,
            page_bytes: PAGE_BYTES,
        };
        let session = Session {
            // The core starts at revision 0, and learns the hub's real revision with the first marks.
            core: Core::new(limits, 0),
            reader: Reader::new(node.shared.clone()),
            registration: hub.register_stream(),
            catch_up_permits: hub.catch_up_permits(),
            progress_ms: hub.progress_ms(),
            auth: node.shared.auth.changes(),
            node,
            credential,
            caller: None,
            needs_pull: false,
            pending_response: None,
            queue_space: Arc::new(Semaphore::new(QUEUE_BYTES)),
            responses,
        };
        // The queue space is released when the connection takes the response.
        let response_stream = ReceiverStream::new(queue).map(|(response, _permit)| match response {
            Ok(response) => Ok(*response),
            Err(status) => Err(*status),
        });
        (session, response_stream)
    }

    /// Merges the sources of all [`Signal`]s into one stream.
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
    ) -> Result<(), StreamEnded> {
        // Signals and requests are each wrapped in a `SelectAll`, which polls only the streams that were
        // woken. Polling them all on every event would take locks that many sessions share.
        let mut signals = self.signals(needs_leader);
        let mut requests = stream::select_all([Box::new(requests)]);
        let mut requests_open = true;
        let mut permit_request: Option<CatchUpPermitFuture> = None;
        loop {
            self.send_ready_responses().await?;
            if self.pending_response.is_some() {
                // The queue is full, so stop waiting for a catch-up permit. A client that does not read would
                // otherwise withhold the permit from other streams.
                permit_request = None;
            } else if self.core.needs_storage() && permit_request.is_none() {
                permit_request = Some(self.request_catch_up_permit());
            }
            let accepts_requests = requests_open && self.core.queued_response_count() < MAX_CONTROL_RESPONSES;
            let can_pull = self.pending_response.is_none();
            tokio::select! {
                request = requests.next(), if accepts_requests => match request.transpose() {
                    Ok(Some(request)) => self.handle_request(request).await,
                    // The client has closed its sending side, but still receives responses.
                    Ok(None) => requests_open = false,
                    Err(_) => return Err(StreamEnded),
                },
                // The queue has space for the pending response.
                permit = reserve_queue_space(&self.queue_space, self.pending_response.as_ref()) => {
                    self.send(permit)?;
                }
                () = self.registration.wait_for_mark() => self.needs_pull = true,
                // A progress request waits for the hub to reach a revision. The core learns the hub's
                // revision only in a pull, so without `can_pull` this branch would spin.
                () = self.registration.wait_for_revision(self.core.awaited_revision()), if can_pull => {
                    self.needs_pull = true;
                }
                permit = wait_for_catch_up_permit(permit_request.as_mut()), if can_pull => {
                    permit_request = None;
                    self.catch_up(permit.ok_or(StreamEnded)?).await?;
                }
                signal = signals.next() => match signal {
                    Some(Signal::ProgressDue) => {
                        self.core.notify_progress();
                        self.needs_pull = true;
                    }
                    Some(Signal::AuthChanged) => self.recheck_permissions(),
                    Some(Signal::LeaderLost) => {
                        self.fail(status(OpError::NoLeader));
                        return Err(StreamEnded);
                    }
                    Some(Signal::Closed) | None => return Err(StreamEnded),
                },
            }
        }
    }

    /// Returns a future that waits for a catch-up permit, and holds it for [`PAGE_PAUSE`] before yielding it.
    fn request_catch_up_permit(&self) -> CatchUpPermitFuture {
        let permits = self.catch_up_permits.clone();
        Box::pin(async move {
            let permit = permits.acquire_owned().await.ok();
            sleep(PAGE_PAUSE).await;
            permit
        })
    }

    /// Pulls responses from the core and sends them while the queue has space.
    async fn send_ready_responses(&mut self) -> Result<(), StreamEnded> {
        while self.needs_pull && self.pending_response.is_none() {
            self.registration.deliver_marks(&mut self.core);
            match self.core.pull(&self.reader) {
                Ok(PullOutcome::Response(response)) => self.pending_response = Some(response),
                Ok(PullOutcome::Again) => tokio::task::yield_now().await,
                Ok(PullOutcome::Idle) => self.needs_pull = false,
                Err(error) => return self.fail_on_storage_error(&error),
            }
            self.unregister_cancelled_watchers();
            self.recheck_permissions();
            if let Some(response) = &self.pending_response
                && let Ok(permit) = self
                    .queue_space
                    .clone()
                    .try_acquire_many_owned(queue_cost(response))
            {
                self.send(Some(permit))?;
            }
        }
        Ok(())
    }

    /// Reads one page from storage on a blocking thread. The core moves to that thread, and a placeholder
    /// takes its place meanwhile.
    async fn catch_up(&mut self, permit: OwnedSemaphorePermit) -> Result<(), StreamEnded> {
        self.registration.deliver_marks(&mut self.core);
        let zero_limits = Limits {
            watchers: 0,
            page_bytes: 0,
        };
        let placeholder = Core::new(zero_limits, 0);
        let mut core = std::mem::replace(&mut self.core, placeholder);
        self.reader.adjust_page_size();
        let reader = self.reader.clone();
        let read_task = tokio::task::spawn_blocking(move || {
            let result = core.pull_stored(&reader);
            (core, result)
        });
        let Ok((core, result)) = read_task.await else {
            return Err(StreamEnded);
        };
        drop(permit);
        self.core = core;
        self.needs_pull = true;
        match result {
            Ok(response) => self.pending_response = response,
            Err(error) => return self.fail_on_storage_error(&error),
        }
        self.unregister_cancelled_watchers();
        self.recheck_permissions();
        Ok(())
    }

    fn unregister_cancelled_watchers(&mut self) {
        for id in self.core.take_removed() {
            self.registration.remove_watcher(id);
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) {
        // The store publishes a revision before it sends any reply that mentions it. So the client cannot
        // have seen a revision newer than `current_revision`.
        let current_revision = self.node.shared.revision();
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create, current_revision).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.core.cancel(cancel.watch_id, current_revision);
                self.unregister_cancelled_watchers();
            }
            Some(RequestUnion::ProgressRequest(_)) => self.core.request_progress(current_revision),
            None => {}
        }
        self.needs_pull = true;
    }

    async fn create(&mut self, create: WatchCreateRequest, current_revision: i64) {
        // An empty key means the smallest possible key.
        let key = if create.key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            create.key
        };
        let keys = KeyRange::new(key, create.range_end);
        let permitted = self
            .authorize(&keys)
            .await
            .and_then(|()| self.registration.check_capacity());
        let has_filter = |filter: FilterType| create.filters.contains(&i32::from(filter));
        let create = CreateWatcher {
            watch_id: create.watch_id,
            filter: WatchFilter {
                keys,
                no_put: has_filter(FilterType::Noput),
                no_delete: has_filter(FilterType::Nodelete),
            },
            start_revision: create.start_revision,
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
        };
        if let Some(new_watcher) = self.core.create(create, current_revision, permitted) {
            // The hub marks changes after `matched_revision`. The core must look for earlier ones itself.
            let matched_revision = self
                .registration
                .add_watcher(new_watcher.watch_id, &new_watcher.keys);
            self.core
                .confirm_registration(new_watcher.watch_id, matched_revision);
        }
    }

    /// Checks that the stream's credential currently allows reading `keys`.
    async fn authorize(&mut self, keys: &KeyRange) -> Result<(), OpError> {
        let caller = self.node.caller(&self.credential).await?;
        caller.check_read(keys)?;
        self.caller = Some(caller);
        Ok(())
    }

    /// After an auth change, cancels the watchers whose keys the caller may no longer read.
    ///
    /// Call this after reading each page. The state machine publishes an auth change before any later event.
    /// So if the pending response holds events that the caller must not see, the change is visible here, and
    /// the response is dropped.
    fn recheck_permissions(&mut self) {
        if !self.auth.has_changed().unwrap_or(false) {
            return;
        }
        // Mark the change as seen.
        self.auth.borrow_and_update();
        let Some(caller) = &self.caller else { return };
        let current_revision = self.node.shared.revision();
        self.core
            .recheck_permissions(current_revision, |keys| caller.recheck_read(keys).is_ok());
        self.needs_pull = true;
        for id in self.core.take_removed() {
            self.registration.remove_watcher(id);
            let has_revoked_events = self.pending_response.as_ref().is_some_and(|response| {
                response.watch_id == id && matches!(response.kind, ResponseKind::Events { .. })
            });
            if has_revoked_events {
                self.pending_response = None;
            }
        }
    }

    /// Queues the pending response, using the queue space that `permit` reserves. `permit` is `None` if the
    /// queue's semaphore is closed, which ends the stream.
    fn send(&mut self, permit: Option<OwnedSemaphorePermit>) -> Result<(), StreamEnded> {
        let (Some(response), Some(permit)) = (self.pending_response.take(), permit) else {
            return Err(StreamEnded);
        };
        let response = Box::new(to_wire(&self.node, response));
        let metrics = &self.node.shared.activity;
        metrics.events.inc_by(response.events.len() as u64);
        // The channel cannot be full, because it has a slot for as many permits as can exist at once.
        self.responses
            .try_send((Ok(response), Some(permit)))
            .map_err(|_| StreamEnded)
    }

    /// Logs a storage failure and ends the stream with an error.
    fn fail_on_storage_error(&self, error: &StorageError) -> Result<(), StreamEnded> {
        self.fail(storage_status(error));
        Err(StreamEnded)
    }

    fn fail(&self, status: Status) {
        self.error_sender().send(status);
    }

    /// Returns a handle that can end the stream with an error.
    pub(super) fn error_sender(&self) -> ErrorSender {
        ErrorSender(self.responses.clone())
    }
}

/// Sends the error that ends a stream. Clients reconnect after an error, but close their watchers if a stream
/// ends without one.
pub(super) struct ErrorSender(mpsc::Sender<Outgoing>);

impl ErrorSender {
    pub(super) fn send(&self, status: Status) {
        // The channel has one more slot than responses can occupy, so there is always space for the error.
        let _ = self.0.try_send((Err(Box::new(status)), None));
    }
}

/// The queue space that a response occupies.
fn queue_cost(response: &Response) -> u32 {
    let bytes = response.size_bytes().clamp(MIN_RESPONSE_COST, QUEUE_BYTES);
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Waits for queue space for the pending response. Never resolves if there is none.
async fn reserve_queue_space(
    queue: &Arc<Semaphore>,
    pending_response: Option<&Response>,
) -> Option<OwnedSemaphorePermit> {
    match pending_response {
        Some(response) => queue.clone().acquire_many_owned(queue_cost(response)).await.ok(),
        None => std::future::pending().await,
    }
}

/// Waits for the catch-up permit that was requested. Never resolves if there is no request.
async fn wait_for_catch_up_permit(request: Option<&mut CatchUpPermitFuture>) -> Option<OwnedSemaphorePermit> {
    match request {
        Some(request) => request.await,
        None => std::future::pending().await,
    }
}

/// The interval of progress notifications, with up to 10 % jitter so that streams do not all send at once.
fn progress_period(progress_ms: u64) -> Duration {
    let jitter = rand::random::<u64>() % (progress_ms / 10 + 1);
    Duration::from_millis(progress_ms + jitter)
}

/// Formats the reason why a watcher was cancelled.
///
/// etcd formats a permission error as Go prints a gRPC error. A standalone member, which runs outside a
/// Hearth cluster, does the same. All other reasons stay unchanged, because Hearth's clients compare them
/// exactly.
fn cancel_reason(node: &Node, reason: &str) -> String {
    if node.config.is_standalone() && reason == OpError::PermissionDenied.text() {
        format!("rpc error: code = PermissionDenied desc = {reason}")
    } else {
        reason.to_owned()
    }
}

fn to_wire(node: &Node, response: Response) -> WatchResponse {
    let base = WatchResponse {
        header: node.header_at(response.revision),
        watch_id: response.watch_id,
        ..Default::default()
    };
    match response.kind {
        ResponseKind::Created => WatchResponse {
            created: true,
            ..base
        },
        ResponseKind::Refused { reason } => WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: cancel_reason(node, reason),
            ..base
        },
        ResponseKind::Canceled {
            reason,
            compact_revision,
        } => WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason: cancel_reason(node, reason),
            ..base
        },
        ResponseKind::Progress => base,
        ResponseKind::Events { events, fragment } => WatchResponse {
            events: events
                .into_iter()
                .map(|entry| crate::state::convert::event(entry.event, entry.prev))
                .collect(),
            fragment,
            ..base
        },
    }
}
