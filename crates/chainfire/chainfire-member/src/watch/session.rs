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

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
    watch_request::RequestUnion,
};
use chainfire_core::{
    KeyRange, OpError,
    auth::Auth,
    watch::{CreateWatcher, Limits, PullOutcome, Response, ResponseKind, Stream as CoreStream, WatchFilter},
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

/// An item in the queue to the client: a response, or the error that ends the stream.
struct Outgoing {
    result: Result<Box<WatchResponse>, Box<Status>>,
    /// The queue space that a response occupies. An error occupies none.
    space: Option<OwnedSemaphorePermit>,
}

/// A future that yields a permit to read a page from storage. It fails if the semaphore is closed.
type CatchUpPermitFuture = Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, StreamEnded>> + Send>>;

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
    auth_changes: watch::Receiver<Arc<Auth>>,
    core: CoreStream,
    reader: Reader,
    registration: StreamRegistration,
    catch_up_permits: Arc<Semaphore>,
    progress_interval_ms: u64,
    /// Set after anything that can give the core a response, and cleared when the core reports none.
    may_have_response: bool,
    /// The next response, held until the queue has space for it.
    pending_response: Option<Response>,
    /// Free space in the response queue, one permit per byte.
    queue_space: Arc<Semaphore>,
    response_queue: mpsc::Sender<Outgoing>,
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
        let (response_queue, receiver) = mpsc::channel::<Outgoing>(QUEUE_BYTES / MIN_RESPONSE_COST + 1);
        let limits = Limits {
            watchers: node.config.max_watchers,
            page_bytes: PAGE_BYTES,
        };
        let session = Session {
            // The core starts at revision 0, and learns the hub's real revision with the first marks.
            core: CoreStream::new(limits, 0),
            reader: hub.reader(),
            registration: hub.register_stream(),
            catch_up_permits: hub.catch_up_permits(),
            progress_interval_ms: hub.progress_ms(),
            auth_changes: node.shared.auth.changes(),
            node,
            credential,
            caller: None,
            may_have_response: false,
            pending_response: None,
            queue_space: Arc::new(Semaphore::new(QUEUE_BYTES)),
            response_queue,
        };
        let response_stream = ReceiverStream::new(receiver).map(|outgoing| {
            // The connection takes the response now, which releases its queue space.
            let Outgoing {
                result,
                space: _space,
            } = outgoing;
            match result {
                Ok(response) => Ok(*response),
                Err(status) => Err(*status),
            }
        });
        (session, response_stream)
    }

    /// Merges the sources of all [`Signal`]s into one stream.
    fn signals(&self, needs_leader: bool) -> SelectAll<BoxStream<'static, Signal>> {
        let period = progress_period(self.progress_interval_ms);
        let mut timer = interval_at(Instant::now() + period, period);
        let progress = stream::poll_fn(move |context| {
            ready!(timer.poll_tick(context));
            Poll::Ready(Some(Signal::ProgressDue))
        });
        let auth = stream::unfold(self.auth_changes.clone(), |mut auth_changes| async move {
            let signal = match auth_changes.changed().await {
                Ok(()) => Signal::AuthChanged,
                Err(_) => Signal::Closed,
            };
            Some((signal, auth_changes))
        });
        let leader_lost = self
            .node
            .clone()
            .leader_lost(needs_leader)
            .map(|()| Signal::LeaderLost);
        let response_queue = self.response_queue.clone();
        let closed = async move {
            response_queue.closed().await;
            Signal::Closed
        };
        stream::select_all([
            progress.boxed(),
            auth.boxed(),
            stream::once(leader_lost).boxed(),
            stream::once(closed).boxed(),
        ])
    }

    /// Serves the stream until it ends. With `needs_leader`, a lasting loss of the leader ends it too.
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
            // Only one response is held at a time, so the core is not asked for another until that is queued.
            let may_ask_core = self.pending_response.is_none();
            tokio::select! {
                request = requests.next(), if accepts_requests => match request {
                    Some(Ok(request)) => self.handle_request(request).await,
                    Some(Err(_)) => return Err(StreamEnded),
                    // The client has closed its sending side, but still receives responses.
                    None => requests_open = false,
                },
                space = reserve_queue_space(&self.queue_space, self.pending_response.as_ref()) => {
                    self.queue_pending_response(space?)?;
                }
                () = self.registration.wait_for_mark() => self.may_have_response = true,
                // A client's progress request is answered once the hub has reached a certain revision. The
                // core stops awaiting that revision only when it is asked for its next response. While it
                // cannot be asked, this branch would be ready again and again, so it is disabled.
                () = self.registration.wait_for_revision(self.core.awaited_revision()), if may_ask_core => {
                    self.may_have_response = true;
                }
                permit = wait_for_catch_up_permit(permit_request.as_mut()), if may_ask_core => {
                    permit_request = None;
                    self.catch_up(permit?).await?;
                }
                signal = signals.next() => match signal {
                    Some(Signal::ProgressDue) => {
                        self.core.notify_progress();
                        self.may_have_response = true;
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
            let permit = permits.acquire_owned().await.map_err(|_| StreamEnded);
            sleep(PAGE_PAUSE).await;
            permit
        })
    }

    /// Pulls responses from the core and sends them while the queue has space.
    async fn send_ready_responses(&mut self) -> Result<(), StreamEnded> {
        while self.may_have_response && self.pending_response.is_none() {
            self.registration.deliver_marks(&mut self.core);
            match self.core.pull(&self.reader) {
                Ok(PullOutcome::Response(response)) => self.pending_response = Some(response),
                Ok(PullOutcome::Again) => tokio::task::yield_now().await,
                Ok(PullOutcome::Idle) => self.may_have_response = false,
                Err(error) => return self.fail_on_storage_error(&error),
            }
            self.unregister_cancelled_watchers();
            self.recheck_permissions();
            if let Some(space) = self.try_reserve_queue_space() {
                self.queue_pending_response(space)?;
            }
        }
        Ok(())
    }

    /// Reserves queue space for the pending response, if there is such a response and it fits now.
    fn try_reserve_queue_space(&self) -> Option<OwnedSemaphorePermit> {
        let cost = queue_cost(self.pending_response.as_ref()?);
        self.queue_space.clone().try_acquire_many_owned(cost).ok()
    }

    /// Reads one page from storage on a blocking thread. The core moves to that thread, and a placeholder
    /// takes its place meanwhile.
    async fn catch_up(&mut self, permit: OwnedSemaphorePermit) -> Result<(), StreamEnded> {
        self.registration.deliver_marks(&mut self.core);
        let zero_limits = Limits {
            watchers: 0,
            page_bytes: 0,
        };
        let placeholder = CoreStream::new(zero_limits, 0);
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
        self.may_have_response = true;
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
            Some(RequestUnion::CreateRequest(create)) => self.create_watcher(create, current_revision).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.core.cancel(cancel.watch_id, current_revision);
                self.unregister_cancelled_watchers();
            }
            Some(RequestUnion::ProgressRequest(_)) => self.core.request_progress(current_revision),
            None => {}
        }
        self.may_have_response = true;
    }

    async fn create_watcher(&mut self, request: WatchCreateRequest, current_revision: i64) {
        // An empty key means the smallest possible key.
        let key = if request.key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            request.key
        };
        let keys = KeyRange::new(key, request.range_end);
        // The core is told of a refusal too, because it builds the response that reports it.
        let admission = self
            .authorize(&keys)
            .await
            .and_then(|()| self.registration.check_capacity());
        let has_filter = |filter: FilterType| request.filters.contains(&i32::from(filter));
        let watcher = CreateWatcher {
            watch_id: request.watch_id,
            filter: WatchFilter {
                keys,
                no_put: has_filter(FilterType::Noput),
                no_delete: has_filter(FilterType::Nodelete),
            },
            start_revision: request.start_revision,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
        };
        if let Some(new_watcher) = self.core.create(watcher, current_revision, admission) {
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
        if !self.auth_changes.has_changed().unwrap_or(false) {
            return;
        }
        // Mark the change as seen.
        self.auth_changes.borrow_and_update();
        let Some(caller) = &self.caller else { return };
        let current_revision = self.node.shared.revision();
        self.core
            .recheck_permissions(current_revision, |keys| caller.recheck_read(keys).is_ok());
        self.may_have_response = true;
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

    /// Moves the pending response into the queue, where it occupies the reserved `space`.
    fn queue_pending_response(&mut self, space: OwnedSemaphorePermit) -> Result<(), StreamEnded> {
        let Some(response) = self.pending_response.take() else {
            return Err(StreamEnded);
        };
        let response = Box::new(to_wire(&self.node, response));
        let metrics = &self.node.shared.activity;
        metrics.events.inc_by(response.events.len() as u64);
        let outgoing = Outgoing {
            result: Ok(response),
            space: Some(space),
        };
        // Each response occupies at least `MIN_RESPONSE_COST` of the queue space. The channel has a slot for
        // each such share, so it cannot be full.
        self.response_queue.try_send(outgoing).map_err(|_| StreamEnded)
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
        ErrorSender(self.response_queue.clone())
    }
}

/// Sends the error that ends a stream. Clients reconnect after an error, but close their watchers if a stream
/// ends without one.
pub(super) struct ErrorSender(mpsc::Sender<Outgoing>);

impl ErrorSender {
    pub(super) fn send(&self, status: Status) {
        // The channel has one more slot than responses can occupy, so there is always space for the error.
        let _ = self.0.try_send(Outgoing {
            result: Err(Box::new(status)),
            space: None,
        });
    }
}

/// The queue space that a response occupies.
fn queue_cost(response: &Response) -> u32 {
    let bytes = response.size_bytes().clamp(MIN_RESPONSE_COST, QUEUE_BYTES);
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Waits for queue space for the pending response. Never resolves if no response is pending.
async fn reserve_queue_space(
    queue_space: &Arc<Semaphore>,
    pending_response: Option<&Response>,
) -> Result<OwnedSemaphorePermit, StreamEnded> {
    let Some(response) = pending_response else {
        return std::future::pending().await;
    };
    let space = queue_space.clone().acquire_many_owned(queue_cost(response)).await;
    space.map_err(|_| StreamEnded)
}

/// Waits for the catch-up permit that was requested. Never resolves if there is no request.
async fn wait_for_catch_up_permit(
    request: Option<&mut CatchUpPermitFuture>,
) -> Result<OwnedSemaphorePermit, StreamEnded> {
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
/// etcd formats the errors of its permission check as Go prints a gRPC error, and its client logs in again
/// only if it finds that form. A standalone member, which runs outside a Hearth cluster, does the same. In a
/// Hearth cluster all reasons stay unchanged, because Hearth's clients compare them exactly.
fn cancel_reason(is_standalone: bool, reason: &str) -> String {
    let auth_errors = [
        OpError::PermissionDenied,
        OpError::InvalidAuthToken,
        OpError::AuthOldRevision,
        OpError::UserEmpty,
    ];
    match auth_errors.into_iter().find(|error| error.text() == reason) {
        Some(error) if is_standalone => format!("rpc error: code = {:?} desc = {reason}", error.code()),
        _ => reason.to_owned(),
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
            cancel_reason: cancel_reason(node.config.is_standalone(), reason),
            ..base
        },
        ResponseKind::Canceled {
            reason,
            compact_revision,
        } => WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason: cancel_reason(node.config.is_standalone(), reason),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standalone_member_formats_auth_errors_as_etcd_does() {
        for (error, prefix) in [
            (
                OpError::PermissionDenied,
                "rpc error: code = PermissionDenied desc = ",
            ),
            (
                OpError::InvalidAuthToken,
                "rpc error: code = Unauthenticated desc = ",
            ),
            (
                OpError::AuthOldRevision,
                "rpc error: code = InvalidArgument desc = ",
            ),
            (OpError::UserEmpty, "rpc error: code = InvalidArgument desc = "),
            (OpError::Compacted, ""),
        ] {
            assert_eq!(cancel_reason(true, error.text()), format!("{prefix}{error}"));
            assert_eq!(cancel_reason(false, error.text()), error.text());
        }
    }
}
