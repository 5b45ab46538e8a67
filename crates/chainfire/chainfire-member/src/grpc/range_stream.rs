//! `RangeStream` (etcd 3.7): streams a range in chunks, so that only a few chunks are in memory at a time.
//!
//! ```text
//!   first page pins the revision ──> chunk: pairs ──> chunk: pairs ──> last chunk: pairs, header, more,
//!   count
//! ```

use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{KeyRange, KeyValue, OpError, Range, RangeOutcome, SortOrder, SortTarget, check};
use hearth_service::tasks::Kind;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

use crate::{auth::Caller, config::DEFAULT_REQUEST_BYTES, node::Node, state::convert, status::status};

/// Maximum number of chunks buffered for a slow client.
const PIECE_QUEUE: usize = 2;
const PIECE_PAIRS: usize = 1024;
/// A chunk ends once it reaches this size, so its last pair may exceed the limit.
const PIECE_BYTES: usize = DEFAULT_REQUEST_BYTES;

type Piece = Result<pb::RangeStreamResponse, Status>;

/// Validates a request. Custom sort orders and revision filters are rejected with etcd's messages.
pub(crate) fn check(message: pb::RangeRequest) -> Result<Range, Status> {
    let range = convert::range(message).map_err(status)?;
    check::range(&range).map_err(status)?;
    // As in etcd, only the natural key order is supported.
    let as_they_lie = match range.sort_order {
        SortOrder::None => true,
        SortOrder::Ascend => range.sort_target == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !as_they_lie {
        return Err(Status::unimplemented(
            "RangeStream does not support custom sort orders",
        ));
    }
    let bounds = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if bounds.iter().any(|bound| *bound != 0) {
        return Err(Status::unimplemented(
            "RangeStream does not support revision filters",
        ));
    }
    Ok(range)
}

/// Spawns the task that streams the range. It runs until the client has received everything or disconnects,
/// even during shutdown.
pub(crate) fn start(node: &Node, caller: Caller, range: Range) -> impl Stream<Item = Piece> + Send + use<> {
    let (pieces, stream) = mpsc::channel(PIECE_QUEUE);
    let node = node.clone();
    let tasks = node.tasks.clone();
    tasks.spawn("range stream", Kind::Background, async move {
        answer(&node, &caller, range, &pieces).await;
        Ok(())
    });
    ReceiverStream::new(stream)
}

async fn answer(node: &Node, caller: &Caller, range: Range, pieces: &mpsc::Sender<Piece>) {
    let mut answer = Answer {
        node,
        rest: range.keys.clone(),
        revision: range.revision,
        left: u64::try_from(range.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(u64::MAX),
        range,
        header: 0,
        sent: 0,
    };
    loop {
        // Check after each read, so that a revoked permission ends the stream.
        let piece = answer.next().await.and_then(|piece| {
            caller.still_reads(&answer.range.keys).map_err(status)?;
            Ok(piece)
        });
        let (piece, over) = match piece {
            Ok((piece, over)) => (Ok(piece), over),
            Err(error) => (Err(error), true),
        };
        if pieces.send(piece).await.is_err() || over {
            return;
        }
    }
}

/// The progress of one streamed range.
struct Answer<'a> {
    node: &'a Node,
    range: Range,
    /// The part of the range that has not been sent yet.
    rest: KeyRange,
    /// The revision at which every chunk is read. For a read of the latest revision, it is 0 or less until
    /// the first chunk pins it.
    revision: i64,
    /// The store's revision when the first chunk was read; 0 until then.
    header: i64,
    /// Number of pairs that the request's limit still allows.
    left: u64,
    sent: i64,
}

impl Answer<'_> {
    /// Returns the next chunk, and whether it is the last.
    async fn next(&mut self) -> Result<(pb::RangeStreamResponse, bool), Status> {
        if self.range.count_only {
            let counted = self.count(self.range.keys.clone()).await?;
            self.header = counted.revision;
            return Ok((self.last(Vec::new(), false, counted.count), true));
        }
        // A sort target without an order implies ascending order, which requires reading all pairs at once.
        if self.range.sort_target != SortTarget::Key {
            let all = self.node.read(&self.range).await?;
            self.header = all.revision;
            return Ok((self.last(all.kvs, all.more, all.count), true));
        }
        let (kvs, more) = self.page().await?;
        let pairs = u64::try_from(kvs.len()).unwrap_or(u64::MAX);
        self.left = self.left.saturating_sub(pairs);
        self.sent += i64::try_from(kvs.len()).unwrap_or(0);
        if let Some(last) = kvs.last() {
            self.rest = self.rest.after(&last.key);
        }
        if more && self.left > 0 {
            let reply = pb::RangeResponse {
                kvs: kvs.into_iter().map(convert::kv).collect(),
                ..Default::default()
            };
            return Ok((piece(reply), false));
        }
        let unsent = if more {
            self.count(self.rest.clone()).await?.count
        } else {
            0
        };
        Ok((self.last(kvs, more, self.sent + unsent), true))
    }

    /// Counts the keys of a range at the stream's revision.
    async fn count(&self, keys: KeyRange) -> Result<RangeOutcome, Status> {
        let range = Range {
            count_only: true,
            revision: self.revision,
            ..Range::of(keys)
        };
        self.node.read(&range).await
    }

    /// Reads the next pairs on a blocking thread. Also returns whether more follow.
    async fn page(&mut self) -> Result<(Vec<KeyValue>, bool), Status> {
        let limit = usize::try_from(self.left).unwrap_or(usize::MAX).min(PIECE_PAIRS);
        let page = self
            .node
            .shared
            .store()
            .page(&self.rest, self.revision, limit)
            .map_err(status)?;
        if self.header == 0 {
            self.header = page.now;
            if self.revision <= 0 {
                self.revision = page.now;
            }
        }
        let keys_only = self.range.keys_only;
        let fetched = self
            .node
            .scan(move |tables| page.fetch(tables, keys_only, PIECE_BYTES));
        // Data at the pinned revision can only disappear through a compaction past it.
        fetched.await?.ok_or_else(|| status(OpError::Compacted))
    }

    fn last(&self, kvs: Vec<KeyValue>, more: bool, count: i64) -> pb::RangeStreamResponse {
        piece(pb::RangeResponse {
            header: self.node.header_at(self.header),
            kvs: kvs.into_iter().map(convert::kv).collect(),
            more,
            count,
        })
    }
}

fn piece(reply: pb::RangeResponse) -> pb::RangeStreamResponse {
    pb::RangeStreamResponse {
        range_response: Some(reply),
    }
}
