//! Small requests to one store share a stream (kvproto's `BatchCommands`), as client-go's do: a call of gRPC costs both sides
//! several times what the read of a key costs. Nothing waits for company: a message takes what has come since the one before.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::router::{ATTEMPT, stub};
use crate::wire::tikvpb::batch_commands_request::Request;
pub(crate) use crate::wire::tikvpb::batch_commands_request::request::Cmd as Asked;
pub(crate) use crate::wire::tikvpb::batch_commands_response::response::Cmd as Answered;
use crate::wire::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};

/// Requests without an answer on one stream, and as many that wait for their turn.
const MAX_OPEN: usize = 256;
/// A larger request gains nothing, and would hold up the others.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// A stream that is not used for so long is ended: a store that stops would cut it, perhaps just as it is used again.
const LINGER: Duration = Duration::from_millis(20);

type Reply = oneshot::Sender<Result<Answered, Status>>;

/// The shared stream to a store; it ends with the last clone.
#[derive(Clone)]
pub(crate) struct Batcher {
    calls: mpsc::Sender<(Asked, Reply)>,
    _carrier: Arc<JoinSet<()>>,
}

impl Batcher {
    pub(crate) fn new(connection: Channel) -> Batcher {
        let (calls, queue) = mpsc::channel(MAX_OPEN);
        let mut carrier = JoinSet::new();
        carrier.spawn(carry(connection, queue));
        Batcher {
            calls,
            _carrier: Arc::new(carrier),
        }
    }

    /// The answer; `None`: the request was not sent, and is to be made as a call of its own. After an error its fate is not known.
    pub(crate) async fn ask(&self, asked: Asked) -> Result<Option<Answered>, Status> {
        let (reply, answer) = oneshot::channel();
        if asked.encoded_len() > MAX_REQUEST_BYTES || self.calls.send((asked, reply)).await.is_err() {
            return Ok(None);
        }
        answer.await.ok().transpose()
    }
}

/// One stream after the other. A request whose reply is dropped was not sent.
async fn carry(connection: Channel, mut queue: mpsc::Receiver<(Asked, Reply)>) {
    let mut calls = Vec::new();
    while queue.recv_many(&mut calls, MAX_OPEN).await > 0 {
        if let Some(mut stream) = Stream::open(connection.clone()).await {
            stream.serve(&mut calls, &mut queue).await;
        }
        calls.clear();
    }
}

struct Stream {
    requests: mpsc::Sender<BatchCommandsRequest>,
    answers: Streaming<BatchCommandsResponse>,
    open: HashMap<u64, Reply>,
    last_id: u64,
}

impl Stream {
    async fn open(connection: Channel) -> Option<Stream> {
        let (requests, mut waiting) = mpsc::channel(MAX_OPEN);
        let body = futures::stream::poll_fn(move |context| waiting.poll_recv(context));
        // The store limits each answer, and how many share a message.
        let mut stub = stub(connection).max_decoding_message_size(usize::MAX);
        let answers = timeout(ATTEMPT, stub.batch_commands(body)).await.ok()?.ok()?;
        Some(Stream {
            requests,
            answers: answers.into_inner(),
            open: HashMap::new(),
            last_id: 0,
        })
    }

    /// Until the stream breaks, the store is silent, or nobody wants anything.
    async fn serve(&mut self, calls: &mut Vec<(Asked, Reply)>, queue: &mut mpsc::Receiver<(Asked, Reply)>) {
        let mut heard = Instant::now();
        while self.send(calls) {
            let room = MAX_OPEN - self.open.len();
            let patience = if self.open.is_empty() { LINGER } else { ATTEMPT };
            tokio::select! {
                biased;
                message = self.answers.message() => {
                    let Ok(Some(message)) = message else { return };
                    self.deliver(message);
                    heard = Instant::now();
                }
                1.. = queue.recv_many(calls, room) => {}
                () = sleep_until(heard + patience) => return,
            }
        }
    }

    /// `false`: the stream has ended.
    fn send(&mut self, calls: &mut Vec<(Asked, Reply)>) -> bool {
        // There is room: each message that waits holds an open request.
        let Ok(room) = self.requests.try_reserve() else {
            return calls.is_empty();
        };
        let mut message = BatchCommandsRequest::default();
        for (asked, reply) in calls.drain(..).filter(|(_, reply)| !reply.is_closed()) {
            self.last_id += 1;
            self.open.insert(self.last_id, reply);
            message.request_ids.push(self.last_id);
            message.requests.push(Request { cmd: Some(asked) });
        }
        if !message.requests.is_empty() {
            room.send(message);
        }
        true
    }

    fn deliver(&mut self, message: BatchCommandsResponse) {
        for (id, answer) in message.request_ids.into_iter().zip(message.responses) {
            if let Some(reply) = self.open.remove(&id) {
                // Its caller may have given up.
                let _ = reply.send(
                    answer
                        .cmd
                        .ok_or_else(|| Status::internal("the store's response is empty")),
                );
            }
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        for (_, reply) in self.open.drain() {
            let _ = reply.send(Err(Status::unavailable(
                "the stream to the store ended before the response",
            )));
        }
    }
}
