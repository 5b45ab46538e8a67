//! Multiplexes small requests to one store over a shared stream (kvproto's `BatchCommands`), as client-go
//! does.
//!
//! A separate gRPC call costs both sides several times as much as reading a key. Requests are never delayed
//! to fill a batch: each message carries whatever was queued since the previous one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::router::{ATTEMPT_TIMEOUT, stub};
use crate::wire::tikvpb::batch_commands_request::Request;
pub(crate) use crate::wire::tikvpb::batch_commands_request::request::Cmd as BatchedRequest;
pub(crate) use crate::wire::tikvpb::batch_commands_response::response::Cmd as BatchedResponse;
use crate::wire::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};

/// Maximum number of requests in flight on one stream. It is also the capacity of the queue in front of the
/// stream.
const MAX_IN_FLIGHT: usize = 256;
/// Larger requests are not batched: they gain nothing from it and would delay the others.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// An idle stream is closed after this long. A store that shuts down cuts the streams that are still open,
/// and a request that is sent at that moment would fail.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

type ReplySender = oneshot::Sender<Result<BatchedResponse, Status>>;
/// A request that has not been sent yet, with the channel for its response.
type QueuedCall = (BatchedRequest, ReplySender);

/// Handle to the shared stream to one store. The background task is aborted when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Batcher {
    calls: mpsc::Sender<QueuedCall>,
    _task: Arc<JoinSet<()>>,
}

impl Batcher {
    pub(crate) fn new(connection: Channel) -> Batcher {
        let (calls, queue) = mpsc::channel(MAX_IN_FLIGHT);
        let mut task = JoinSet::new();
        task.spawn(run_streams(connection, queue));
        Batcher {
            calls,
            _task: Arc::new(task),
        }
    }

    /// Sends a request and returns its response.
    ///
    /// `Ok(None)` means that the request was not sent, and the caller should make a unary call instead. After
    /// an error, the request may or may not have been applied.
    pub(crate) async fn call(&self, request: BatchedRequest) -> Result<Option<BatchedResponse>, Status> {
        let (reply, response) = oneshot::channel();
        if request.encoded_len() > MAX_REQUEST_BYTES {
            return Ok(None);
        }
        let is_queued = self.calls.send((request, reply)).await.is_ok();
        if !is_queued {
            return Ok(None);
        }
        match response.await {
            Ok(result) => result.map(Some),
            // The background task dropped the request without sending it.
            Err(_) => Ok(None),
        }
    }
}

/// Opens a stream whenever requests are queued, and serves it until it ends. Dropping a request's reply
/// sender tells the caller that the request was not sent.
async fn run_streams(connection: Channel, mut queue: mpsc::Receiver<QueuedCall>) {
    let mut calls = Vec::new();
    while queue.recv_many(&mut calls, MAX_IN_FLIGHT).await > 0 {
        if let Some(mut stream) = Stream::open(connection.clone()).await {
            stream.serve(&mut calls, &mut queue).await;
        }
        // Calls that are left over were not sent. Their callers fall back to unary calls.
        calls.clear();
    }
}

/// One open `BatchCommands` stream. Dropping it fails the requests in flight.
struct Stream {
    requests: mpsc::Sender<BatchCommandsRequest>,
    responses: Streaming<BatchCommandsResponse>,
    /// The requests that await a response, by request ID.
    in_flight: HashMap<u64, ReplySender>,
    last_id: u64,
}

impl Stream {
    /// Opens a stream. Returns `None` if the store refuses it or does not respond in time.
    async fn open(connection: Channel) -> Option<Stream> {
        let (requests, mut request_rx) = mpsc::channel(MAX_IN_FLIGHT);
        let body = futures::stream::poll_fn(move |context| request_rx.poll_recv(context));
        // No limit is needed here: the store limits the size of each response and the number of responses per
        // message.
        let mut stub = stub(connection).max_decoding_message_size(usize::MAX);
        let Ok(Ok(responses)) = timeout(ATTEMPT_TIMEOUT, stub.batch_commands(body)).await else {
            return None;
        };
        Some(Stream {
            requests,
            responses: responses.into_inner(),
            in_flight: HashMap::new(),
            last_id: 0,
        })
    }

    /// Sends requests and delivers responses until the stream breaks, the store stops responding, or the
    /// stream is idle. `calls` holds the calls that have been taken from `queue` but not yet sent.
    async fn serve(&mut self, calls: &mut Vec<QueuedCall>, queue: &mut mpsc::Receiver<QueuedCall>) {
        let mut last_response_at = Instant::now();
        loop {
            let is_open = self.send(calls);
            if !is_open {
                return;
            }
            let free_slots = MAX_IN_FLIGHT - self.in_flight.len();
            let max_silence = if self.in_flight.is_empty() {
                IDLE_TIMEOUT
            } else {
                ATTEMPT_TIMEOUT
            };
            tokio::select! {
                biased;
                message = self.responses.message() => {
                    let Ok(Some(message)) = message else { return };
                    self.deliver(message);
                    last_response_at = Instant::now();
                }
                // Takes at least one new call, which the next iteration sends. If there is no free slot,
                // `recv_many` returns 0 at once. That does not match `1..`, so `select!` waits for the other
                // branches.
                1.. = queue.recv_many(calls, free_slots) => {}
                () = sleep_until(last_response_at + max_silence) => return,
            }
        }
    }

    /// Sends the queued calls as one message. Returns `false` if there are calls to send but the stream has
    /// ended.
    fn send(&mut self, calls: &mut Vec<QueuedCall>) -> bool {
        // The channel cannot be full, because each message in it holds at least one in-flight request. An
        // error therefore means that the sending half of the stream is closed.
        let Ok(permit) = self.requests.try_reserve() else {
            // With nothing to send, go on: responses may still arrive.
            return calls.is_empty();
        };
        let mut message = BatchCommandsRequest::default();
        for (request, reply) in calls.drain(..) {
            let has_caller_left = reply.is_closed();
            if has_caller_left {
                continue;
            }
            self.last_id += 1;
            self.in_flight.insert(self.last_id, reply);
            message.request_ids.push(self.last_id);
            message.requests.push(Request { cmd: Some(request) });
        }
        if !message.requests.is_empty() {
            permit.send(message);
        }
        true
    }

    fn deliver(&mut self, message: BatchCommandsResponse) {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            if let Some(reply) = self.in_flight.remove(&id) {
                let result = response
                    .cmd
                    .ok_or_else(|| Status::internal("the store's response is empty"));
                // The caller may have stopped waiting.
                let _ = reply.send(result);
            }
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        for (_, reply) in self.in_flight.drain() {
            let _ = reply.send(Err(Status::unavailable(
                "the stream to the store ended before the response",
            )));
        }
    }
}
