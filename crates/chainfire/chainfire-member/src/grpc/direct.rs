//! Serves `Range`, `Put`, `DeleteRange` and `Txn` on the listener's direct path, which bypasses the router.
//!
//! A request falls back to the router if this member is a learner or is still catching up, or if the message
//! is too large or malformed.

use bytes::Bytes;
use hearth_service::server::{UnaryFuture, UnaryReply, UnaryService};
use http::{Extensions, request::Parts};
use prost::Message;
use tonic::{Status, metadata::MetadataMap};

use crate::{
    auth::Credential,
    grpc::{call_metrics::CallMetrics, kv},
    node::Node,
};

const SERVICE: &str = "/etcdserverpb.KV/";

pub(crate) struct DirectKv {
    pub(crate) node: Node,
    pub(crate) metrics: CallMetrics,
}

impl DirectKv {
    /// Decodes the request and starts `handler`. Returns `None` to fall back to the router.
    ///
    /// `origin` holds what the listener knows about the connection, such as the client's certificate.
    fn start<Request, Reply, Call>(
        &self,
        request: &mut Parts,
        origin: &Extensions,
        message: Bytes,
        handler: fn(Node, Credential, Request) -> Call,
    ) -> Option<UnaryFuture>
    where
        Request: Message + Default + 'static,
        Reply: Message,
        Call: Future<Output = Result<Reply, Status>> + Send + 'static,
    {
        let request_bytes = message.len();
        let decoded = Request::decode(message).ok()?;
        let tracked_call = self.metrics.start(request.uri.path())?;
        let metadata = MetadataMap::from_headers(std::mem::take(&mut request.headers));
        let leader_check = self.node.require_leader(&metadata);
        let node = self.node.clone();
        let credential = Credential::new(origin, &metadata);
        Some(Box::pin(async move {
            let reply = match leader_check {
                Ok(()) => handler(node, credential, decoded).await,
                Err(status) => Err(status),
            };
            let encode = |reply: Reply| UnaryReply::new(reply.encoded_len(), |bytes| reply.encode_raw(bytes));
            let reply = reply.and_then(encode);
            tracked_call.end_unary(request_bytes, &reply);
            reply
        }))
    }
}

impl UnaryService for DirectKv {
    fn serves(&self, path: &str) -> bool {
        matches!(
            path.strip_prefix(SERVICE),
            Some("Range" | "Put" | "DeleteRange" | "Txn")
        )
    }

    fn call(&self, request: &mut Parts, origin: &Extensions, message: Bytes) -> Option<UnaryFuture> {
        let is_catching_up = !self.node.has_state();
        let needs_router =
            is_catching_up || self.node.is_learner() || message.len() > self.node.config.max_message_bytes();
        if needs_router {
            return None;
        }
        match request.uri.path().strip_prefix(SERVICE)? {
            "Range" => self.start(request, origin, message, kv::range),
            "Put" => self.start(request, origin, message, kv::put),
            "DeleteRange" => self.start(request, origin, message, kv::delete_range),
            "Txn" => self.start(request, origin, message, kv::txn),
            _ => None,
        }
    }
}
