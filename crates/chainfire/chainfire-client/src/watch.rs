//! Watches on a key or a prefix that resume automatically when the stream breaks.
//!
//! ```text
//! Waiting --backoff over--> Opening --accepted--> Open
//!    ^                         |                   |
//!    +-------------------------+-------------------+  stream broke or no leader: try the next endpoint
//!
//! Opening, Open --> Done: revision compacted (reported once), permission denied or request rejected
//! ```
//!
//! Each new stream starts at the revision after the last one delivered, so no event is lost or repeated.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt;
use hearth_types::Backoff;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::{
    Client, Error, KeyValue, Result,
    conn::{request, watch_stub},
    error::{AttemptFailure, classify_status},
    kv::{prefix_range, revision_of},
    login::{self, Login},
    wire::{
        etcdserverpb::{
            WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
            watch_request::RequestUnion,
        },
        mvccpb,
    },
};

/// Delays before a broken stream is reopened.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Time limit for a member to accept a watch.
const OPEN_DEADLINE: Duration = Duration::from_secs(5);
/// As a start revision, starts the watch after the server's current revision.
const FROM_NOW: i64 = 0;
/// Capacity of a stream's request queue, which carries the create request and progress requests.
const REQUEST_QUEUE_CAPACITY: usize = 4;

/// The key range, start revision and options of a watch.
#[derive(Debug, Clone)]
pub struct WatchOptions {
    key: Bytes,
    range_end: Bytes,
    from_revision: i64,
    prev_kv: bool,
}

impl WatchOptions {
    /// Watches all keys under a prefix, starting now.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> WatchOptions {
        let (key, range_end) = prefix_range(prefix.as_ref());
        WatchOptions {
            key,
            range_end,
            from_revision: FROM_NOW,
            prev_kv: false,
        }
    }

    /// Watches one key, starting now.
    pub fn key(key: impl AsRef<[u8]>) -> WatchOptions {
        let key = Bytes::copy_from_slice(key.as_ref());
        WatchOptions {
            key,
            range_end: Bytes::new(),
            from_revision: FROM_NOW,
            prev_kv: false,
        }
    }

    /// Starts at `revision` (inclusive). 0 means now.
    #[must_use]
    pub fn from_revision(mut self, revision: i64) -> WatchOptions {
        self.from_revision = revision;
        self
    }

    /// Includes the previous key-value pair in each event, unless it has been compacted.
    #[must_use]
    pub fn with_prev(mut self) -> WatchOptions {
        self.prev_kv = true;
        self
    }
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// A key was put.
    Put {
        /// The new key-value pair.
        kv: KeyValue,
        /// The previous pair, if it was requested, existed and has not been compacted.
        prev: Option<KeyValue>,
    },
    /// A key was deleted, either explicitly or with its lease.
    Delete {
        key: Bytes,
        /// Revision of the deletion.
        mod_revision: i64,
        /// The previous pair, if it was requested and has not been compacted.
        prev: Option<KeyValue>,
    },
}

impl WatchEvent {
    /// The key that changed.
    pub fn key(&self) -> &Bytes {
        match self {
            WatchEvent::Put { kv, .. } => &kv.key,
            WatchEvent::Delete { key, .. } => key,
        }
    }
}

/// An update from a [`Watcher`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Changes in order. All changes of one revision come in one batch; a batch may span revisions.
    Events {
        /// Revision of the last change in the batch.
        revision: i64,
        events: Vec<WatchEvent>,
    },
    /// Everything up to this revision has been delivered.
    Progress { revision: i64 },
    /// The requested revisions have been compacted and the watcher has ended. List again and watch from the
    /// revision of that list.
    Compacted {
        /// Oldest revision that can be watched from.
        revision: i64,
    },
}

/// An ordered stream of changes without gaps.
pub struct Watcher {
    client: Client,
    options: WatchOptions,
    /// First revision not yet delivered. For a watch that starts now, it is [`FROM_NOW`] until the server
    /// reports its current revision.
    next_revision: i64,
    state: State,
    backoff: Backoff,
}

impl std::fmt::Debug for Watcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watcher")
            .field("options", &self.options)
            .field("next", &self.next_revision)
            .finish_non_exhaustive()
    }
}

type OpenFuture = Pin<Box<dyn Future<Output = std::result::Result<OpenStream, Status>> + Send>>;

/// See the diagram in the module's header. `endpoint` is an index into the client's endpoints.
enum State {
    Waiting {
        until: Instant,
    },
    Opening {
        endpoint: usize,
        opening: OpenFuture,
    },
    Open {
        endpoint: usize,
        stream: Box<OpenStream>,
    },
    Done(Error),
}

struct OpenStream {
    requests: mpsc::Sender<WatchRequest>,
    replies: Streaming<WatchResponse>,
    /// The server's response to the create request, until it has been handled.
    create_response: Option<WatchResponse>,
}

impl Client {
    /// Watches all keys under `prefix` from `from_revision` on (inclusive; 0: from now on).
    pub fn watch(&self, prefix: impl AsRef<[u8]>, from_revision: i64) -> Watcher {
        self.watch_with(WatchOptions::prefix(prefix).from_revision(from_revision))
    }

    /// Creates a watcher from `options`. Nothing is sent before the first [`Watcher::next`].
    pub fn watch_with(&self, options: WatchOptions) -> Watcher {
        let next_revision = options.from_revision;
        let state = State::Waiting {
            until: Instant::now(),
        };
        Watcher {
            client: self.clone(),
            options,
            next_revision,
            state,
            backoff: RECONNECT_BACKOFF,
        }
    }
}

impl Watcher {
    /// Returns the next update. Broken streams are resumed transparently. An error (permission denied, or an
    /// invalid request) ends the watcher.
    ///
    /// Cancel-safe: dropping the future loses no update.
    #[hearth_service::boxed]
    pub async fn next(&mut self) -> Result<WatchUpdate> {
        loop {
            match &mut self.state {
                State::Done(error) => return Err(error.clone()),
                State::Waiting { until } => {
                    sleep_until(*until).await;
                    let (endpoint, channel) = self.client.current();
                    let login = self.client.login().cloned();
                    let options = self.options.clone();
                    let opening = Box::pin(open_stream(channel, login, options, self.next_revision));
                    self.state = State::Opening { endpoint, opening };
                }
                State::Opening { endpoint, opening } => {
                    let endpoint = *endpoint;
                    match opening.await {
                        Ok(stream) => {
                            let stream = Box::new(stream);
                            self.state = State::Open { endpoint, stream };
                        }
                        Err(status) => self.handle_stream_error(endpoint, &status),
                    }
                }
                State::Open { endpoint, stream } => {
                    let endpoint = *endpoint;
                    let reply = match stream.create_response.take() {
                        Some(create_response) => Some(Ok(create_response)),
                        None => stream.replies.next().await,
                    };
                    match reply {
                        Some(Ok(reply)) => {
                            if let Some(update) = self.handle_response(endpoint, reply) {
                                return Ok(update);
                            }
                        }
                        Some(Err(status)) => self.handle_stream_error(endpoint, &status),
                        None => {
                            self.handle_stream_error(endpoint, &Status::unavailable("the watch stream ended"))
                        }
                    }
                }
            }
        }
    }

    /// Asks the server to send [`WatchUpdate::Progress`] once all current events have been delivered. Does
    /// nothing if the stream is not open or the request queue is full.
    pub fn request_progress(&self) {
        if let State::Open { stream, .. } = &self.state {
            let progress_request = WatchRequest {
                request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            };
            let _ = stream.requests.try_send(progress_request);
        }
    }

    /// Returns the first revision not yet delivered, or 0 if the watch starts now and the server has not yet
    /// reported its current revision.
    pub fn next_revision(&self) -> i64 {
        self.next_revision
    }

    /// Schedules a reconnect to the next endpoint at the same revision, or ends the watcher if the error is
    /// final.
    fn handle_stream_error(&mut self, endpoint: usize, status: &Status) {
        let needs_new_token = login::discard_rejected_token(self.client.login(), status.message());
        self.state = match classify_status(status) {
            AttemptFailure::Final(error) if !needs_new_token => State::Done(error),
            _ => {
                tracing::debug!(%status, next = self.next_revision, "watch stream broke; resuming");
                self.client.rotate(endpoint);
                let until = Instant::now() + self.backoff.next_delay();
                State::Waiting { until }
            }
        };
    }

    /// Ends the watcher if the server refuses the watch, and otherwise schedules a reconnect.
    fn handle_cancellation(&mut self, endpoint: usize, reply: WatchResponse) {
        let reason = reply.cancel_reason;
        // A rejected create request has both `created` and `canceled` set. With only `canceled`, the server
        // dropped an established watch.
        let is_rejected = reply.created && !reason.is_empty();
        let needs_new_token = login::discard_rejected_token(self.client.login(), &reason);
        if needs_new_token {
            // The reconnect signs in again.
            self.handle_stream_error(endpoint, &Status::unavailable(reason));
        } else if reason.contains("permission denied") {
            self.state = State::Done(Error::PermissionDenied);
        } else if is_rejected {
            self.state = State::Done(Error::Etcd {
                code: tonic::Code::InvalidArgument,
                message: reason,
            });
        } else {
            self.handle_stream_error(endpoint, &Status::unavailable(reason));
        }
    }

    /// Processes one response. Returns `None` if it contains no update for the caller.
    fn handle_response(&mut self, endpoint: usize, reply: WatchResponse) -> Option<WatchUpdate> {
        let revision = revision_of(reply.header.as_ref());
        if reply.compact_revision > 0 {
            self.state = State::Done(Error::Compacted);
            return Some(WatchUpdate::Compacted {
                revision: reply.compact_revision,
            });
        }
        if reply.canceled {
            self.handle_cancellation(endpoint, reply);
            return None;
        }

        self.backoff.reset();
        if reply.created {
            // Pin a watch "from now" to a revision, so that a reconnect misses nothing in between.
            if self.next_revision == FROM_NOW {
                self.next_revision = revision + 1;
            }
            return None;
        }

        let changed_pairs = reply.events.iter().filter_map(|event| event.kv.as_ref());
        let Some(last_revision) = changed_pairs.map(|kv| kv.mod_revision).max() else {
            // A response without events is a progress notification.
            self.next_revision = self.next_revision.max(revision + 1);
            return Some(WatchUpdate::Progress { revision });
        };
        self.next_revision = last_revision + 1;
        Some(WatchUpdate::Events {
            revision: last_revision,
            events: reply.events.into_iter().filter_map(event_from_proto).collect(),
        })
    }
}

/// Opens a watch stream, and waits for the server's response to the create request.
async fn open_stream(
    channel: tonic::transport::Channel,
    login: Option<Arc<Login>>,
    options: WatchOptions,
    start_revision: i64,
) -> std::result::Result<OpenStream, Status> {
    let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let create = WatchCreateRequest {
        key: options.key,
        range_end: options.range_end,
        start_revision,
        prev_kv: options.prev_kv,
        progress_notify: true,
        ..Default::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    requests
        .try_send(create)
        .map_err(|_| Status::internal("the watch request queue is full"))?;

    let open = async move {
        let authenticated = login::sign_in(login.as_ref(), channel).await?;
        let mut replies = watch_stub(authenticated)
            .watch(request(ReceiverStream::new(queue)))
            .await?
            .into_inner();
        let create_response = replies.next().await.transpose()?;
        Ok(OpenStream {
            requests,
            replies,
            create_response,
        })
    };
    match timeout(OPEN_DEADLINE, open).await {
        Ok(result) => result,
        Err(_) => Err(Status::unavailable("the watch was not accepted in time")),
    }
}

fn event_from_proto(event: mvccpb::Event) -> Option<WatchEvent> {
    let is_delete = event.r#type == i32::from(mvccpb::event::EventType::Delete);
    let kv = event.kv?;
    let prev = event.prev_kv.map(KeyValue::from);
    Some(if is_delete {
        WatchEvent::Delete {
            key: kv.key,
            mod_revision: kv.mod_revision,
            prev,
        }
    } else {
        WatchEvent::Put { kv: kv.into(), prev }
    })
}
