//! `RangeStream` (etcd 3.7): streams a range in chunks, so that only a few chunks are in memory at a time.
//!
//! ```text
//!   chunk: pairs ──> chunk: pairs ──> last chunk: pairs, header, more, count
//! ```
//!
//! The first chunk *pins* the revision: every later chunk is read at the same one.

use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::{KeyRange, KeyValue, OpError, Range, RangeOutcome, SortOrder, SortTarget, check};
use hearth_service::tasks::Kind;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

use crate::{auth::Caller, config::DEFAULT_REQUEST_BYTES, node::Node, state::convert, status::status};

/// Maximum number of chunks buffered for a slow client.
const CHUNK_QUEUE_CAPACITY: usize = 2;
const MAX_CHUNK_PAIRS: usize = 1024;
/// A chunk ends once it reaches this size, so its last pair may exceed the limit.
const TARGET_CHUNK_BYTES: usize = DEFAULT_REQUEST_BYTES;

type ChunkResult = Result<pb::RangeStreamResponse, Status>;

/// Validates a request. Custom sort orders and revision filters are rejected with etcd's messages.
pub(crate) fn check(message: pb::RangeRequest) -> Result<Range, Status> {
    let range = convert::range(message).map_err(status)?;
    check::range(&range).map_err(status)?;
    // As in etcd, only the natural key order is supported.
    let is_natural_order = match range.sort_order {
        SortOrder::None => true,
        SortOrder::Ascend => range.sort_target == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !is_natural_order {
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

/// Spawns the task that streams the range. The task runs until the client has received everything or has
/// disconnected, even during shutdown.
pub(crate) fn start(
    node: &Node,
    caller: Caller,
    range: Range,
) -> impl Stream<Item = ChunkResult> + Send + use<> {
    let (sender, stream) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let node = node.clone();
    let tasks = node.tasks.clone();
    tasks.spawn("range stream", Kind::Background, async move {
        stream_chunks(&node, &caller, range, &sender).await;
        Ok(())
    });
    ReceiverStream::new(stream)
}

async fn stream_chunks(node: &Node, caller: &Caller, range: Range, sender: &mpsc::Sender<ChunkResult>) {
    // A limit of 0 or less means no limit.
    let remaining_limit = if range.limit > 0 {
        range.limit.cast_unsigned()
    } else {
        u64::MAX
    };
    let mut cursor = RangeCursor {
        node,
        remaining_keys: range.keys.clone(),
        revision: range.revision,
        remaining_limit,
        range,
        header_revision: 0,
        sent_pairs: 0,
    };
    loop {
        // Check after each read, so that a revoked permission ends the stream.
        let chunk = cursor.next().await.and_then(|chunk| {
            caller.recheck_read(&cursor.range.keys).map_err(status)?;
            Ok(chunk)
        });
        let is_last = match &chunk {
            Ok(chunk) => chunk.is_last,
            Err(_) => true,
        };
        let response = chunk.map(|chunk| pb::RangeStreamResponse {
            range_response: Some(chunk.reply),
        });
        if sender.send(response).await.is_err() || is_last {
            return;
        }
    }
}

/// One message of the stream.
struct Chunk {
    reply: pb::RangeResponse,
    is_last: bool,
}

/// The progress of one streamed range.
struct RangeCursor<'a> {
    node: &'a Node,
    range: Range,
    /// The part of the range that has not been sent yet.
    remaining_keys: KeyRange,
    /// The revision at which every chunk is read. For a read of the latest revision, it is 0 or less until
    /// the first chunk pins it.
    revision: i64,
    /// The store's revision when the first chunk was read; 0 until then.
    header_revision: i64,
    /// Number of pairs that the request's limit still allows.
    remaining_limit: u64,
    sent_pairs: i64,
}

impl RangeCursor<'_> {
    /// Reads the next chunk and advances the cursor past it.
    async fn next(&mut self) -> Result<Chunk, Status> {
        if self.range.count_only {
            let outcome = self.count(self.range.keys.clone()).await?;
            self.header_revision = outcome.revision;
            let more = false;
            return Ok(self.final_chunk(Vec::new(), more, outcome.count));
        }
        // With a sort target other than the key, etcd sorts in ascending order even if the request names no
        // order. Sorting needs all pairs at once, so they are sent in a single chunk.
        if self.range.sort_target != SortTarget::Key {
            let all = self.node.read(&self.range).await?;
            self.header_revision = all.revision;
            return Ok(self.final_chunk(all.kvs, all.more, all.count));
        }

        let (kvs, more) = self.read_page().await?;
        let pairs = u64::try_from(kvs.len()).unwrap_or(u64::MAX);
        self.remaining_limit = self.remaining_limit.saturating_sub(pairs);
        self.sent_pairs += i64::try_from(kvs.len()).unwrap_or(0);
        if let Some(last) = kvs.last() {
            self.remaining_keys = self.remaining_keys.after(&last.key);
        }
        if more && self.remaining_limit > 0 {
            let reply = pb::RangeResponse {
                kvs: kvs.into_iter().map(convert::kv).collect(),
                ..Default::default()
            };
            return Ok(Chunk {
                reply,
                is_last: false,
            });
        }

        // The final count covers the whole range, including the keys that the limit cut off.
        let unsent = if more {
            self.count(self.remaining_keys.clone()).await?.count
        } else {
            0
        };
        Ok(self.final_chunk(kvs, more, self.sent_pairs + unsent))
    }

    /// Counts the keys of a range at the stream's revision.
    async fn count(&self, keys: KeyRange) -> Result<RangeOutcome, Status> {
        let range = Range {
            count_only: true,
            revision: self.revision,
            ..Range::for_keys(keys)
        };
        self.node.read(&range).await
    }

    /// Reads the next pairs on a blocking thread. Also returns whether more follow.
    async fn read_page(&mut self) -> Result<(Vec<KeyValue>, bool), Status> {
        let limit = usize::try_from(self.remaining_limit)
            .unwrap_or(usize::MAX)
            .min(MAX_CHUNK_PAIRS);
        let page = self
            .node
            .shared
            .store()
            .page(&self.remaining_keys, self.revision, limit)
            .map_err(status)?;
        let is_first_chunk = self.header_revision == 0;
        if is_first_chunk {
            self.header_revision = page.store_revision;
            let wants_latest = self.revision <= 0;
            if wants_latest {
                self.revision = page.store_revision;
            }
        }
        let keys_only = self.range.keys_only;
        let fetched = self
            .node
            .scan(move |tables| page.fetch(tables, keys_only, TARGET_CHUNK_BYTES))
            .await?;
        // `None` means that the pinned revision has been compacted since the stream began.
        fetched.ok_or_else(|| status(OpError::Compacted))
    }

    fn final_chunk(&self, kvs: Vec<KeyValue>, more: bool, count: i64) -> Chunk {
        let reply = pb::RangeResponse {
            header: self.node.header_at(self.header_revision),
            kvs: kvs.into_iter().map(convert::kv).collect(),
            more,
            count,
        };
        Chunk { reply, is_last: true }
    }
}
