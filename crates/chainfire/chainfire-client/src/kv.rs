//! Keys and values: get, list, put, delete.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::{
    Client, Error, Op, Result, Txn,
    conn::{CallKind, kv_stub, request},
    wire::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
            RangeStreamResponse, ResponseHeader,
        },
        mvccpb,
    },
};

/// Keys fetched per request by [`Client::list`].
pub const PAGE_KEYS: i64 = 500;
/// Maximum number of times that [`Client::list`] restarts because its revision was compacted.
pub const MAX_LIST_RESTARTS: usize = 5;

/// Maximum wait for the next message of a streamed range.
const STREAM_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// As the revision of a read, selects the current state.
const LATEST_REVISION: i64 = 0;
const NO_LEASE: i64 = 0;

/// A stored key-value pair with its revision metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// Revision at which the key was created.
    pub create_revision: i64,
    /// Revision of the last change. Compare against it to guard an update.
    pub mod_revision: i64,
    /// Starts at 1 and is incremented by every put.
    pub version: i64,
    /// ID of the lease that the key is attached to, or 0 for none.
    pub lease: i64,
}

impl KeyValue {
    /// Returns the key as text, replacing invalid UTF-8.
    pub fn key_text(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(&self.key)
    }
}

impl From<mvccpb::KeyValue> for KeyValue {
    fn from(kv: mvccpb::KeyValue) -> KeyValue {
        KeyValue {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

/// The result of reading one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetOutcome {
    /// Store revision in the response header.
    pub revision: i64,
    /// The pair, if the key exists.
    pub kv: Option<KeyValue>,
}

/// All pairs under a prefix at one revision, in key order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Revision at which the list was read. Start a watch at the next revision.
    pub revision: i64,
    pub kvs: Vec<KeyValue>,
}

/// The result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PutOutcome {
    /// Revision created by the put.
    pub revision: i64,
}

/// The result of a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeleteOutcome {
    /// Store revision after the delete. It is unchanged if nothing was deleted.
    pub revision: i64,
    /// Number of keys deleted.
    pub deleted: i64,
}

/// Returns the exclusive end of the range that contains exactly the keys with this prefix. If no key sorts
/// after them all, returns `\0`, which means an unbounded range.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

/// Returns the first key and exclusive end of a prefix range. The empty prefix means all keys.
pub(crate) fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    if prefix.is_empty() {
        return (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    }
    (Bytes::copy_from_slice(prefix), prefix_end(prefix))
}

pub(crate) fn revision_of(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Client {
    /// Reads the current value of `key`. The read is linearizable.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        Ok(self.get_at(key, LATEST_REVISION).await?.kv)
    }

    /// Reads `key` at `revision` (0 means the current one), and also returns the revision of the response.
    pub async fn get_at(&self, key: impl AsRef<[u8]>, revision: i64) -> Result<GetOutcome> {
        let range = RangeRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            revision,
            ..Default::default()
        };
        let reply = self.range(range).await?;
        let kv = reply.kvs.into_iter().next().map(KeyValue::from);
        Ok(GetOutcome {
            revision: revision_of(reply.header.as_ref()),
            kv,
        })
    }

    /// Sends a raw etcd range request.
    #[hearth_service::boxed]
    pub async fn range(&self, range: RangeRequest) -> Result<RangeResponse> {
        if let Some(overlay) = &self.overlay {
            return overlay.range(range).await;
        }
        self.call(CallKind::Idempotent, |channel| {
            let message = request(range.clone());
            async move { Ok(kv_stub(channel).range(message).await?.into_inner()) }
        })
        .await
    }

    /// Lists all pairs under `prefix`, fetched page by page at one revision.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Listing> {
        self.list_prefix(prefix.as_ref()).await
    }

    #[hearth_service::boxed]
    async fn list_prefix(&self, prefix: &[u8]) -> Result<Listing> {
        let mut restarts = 0;
        loop {
            let mut kvs = Vec::new();
            match self.list_pages(prefix, |page| kvs.extend(page)).await {
                // The revision was compacted between two pages. Restart at a newer revision.
                Err(Error::Compacted) if restarts < MAX_LIST_RESTARTS => restarts += 1,
                Err(error) => return Err(error),
                Ok(revision) => return Ok(Listing { revision, kvs }),
            }
        }
    }

    /// Passes all pairs under `prefix` to `on_page`, page by page in key order, and returns the revision at
    /// which they were read. Fails with [`Error::Compacted`] if that revision is compacted meanwhile.
    ///
    /// The keys after the first page are fetched as one stream (etcd 3.7's RangeStream), because the server
    /// counts all remaining keys for every page, which makes plain paging quadratic. If the server does not
    /// support the stream, or the stream breaks, the client requests the next page.
    pub async fn list_pages(
        &self,
        prefix: impl AsRef<[u8]>,
        mut on_page: impl FnMut(Vec<KeyValue>),
    ) -> Result<i64> {
        let (key, range_end) = prefix_range(prefix.as_ref());
        let mut remaining = RangeRequest {
            key,
            range_end,
            ..Default::default()
        };
        let mut deliver_and_advance = |remaining: &mut RangeRequest, page: RangeResponse| {
            if let Some(last) = page.kvs.last() {
                // Continue at the smallest key after `last`, which is `last` with a zero byte appended.
                remaining.key = [&last.key[..], &[0]].concat().into();
            }
            on_page(page.kvs.into_iter().map(KeyValue::from).collect());
        };

        loop {
            // Read one page. Normally the loop runs at most twice: for the first page, and to confirm that
            // the stream has delivered the rest.
            let page = self
                .range(RangeRequest {
                    limit: PAGE_KEYS,
                    ..remaining.clone()
                })
                .await?;
            // The first page fixes the revision of all later reads.
            if remaining.revision == LATEST_REVISION {
                remaining.revision = revision_of(page.header.as_ref());
            }
            let has_more = page.more && !page.kvs.is_empty();
            deliver_and_advance(&mut remaining, page);
            if !has_more {
                return Ok(remaining.revision);
            }

            // Stream the rest of the range.
            let Ok(mut stream) = self.range_stream(&remaining).await else {
                continue;
            };
            // Stream errors are ignored: the next page request either confirms the end of the range or
            // returns the error.
            while let Ok(Ok(Some(chunk))) = timeout(STREAM_MESSAGE_TIMEOUT, stream.message()).await {
                deliver_and_advance(&mut remaining, chunk.range_response.unwrap_or_default());
            }
        }
    }

    #[hearth_service::boxed]
    async fn range_stream(&self, range: &RangeRequest) -> Result<tonic::Streaming<RangeStreamResponse>> {
        self.call(CallKind::Idempotent, |channel| {
            let message = request(range.clone());
            async move { Ok(kv_stub(channel).range_stream(message).await?.into_inner()) }
        })
        .await
    }

    /// Stores `value` at `key`, without a lease.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<PutOutcome> {
        self.put_with_lease(key, value, NO_LEASE).await
    }

    /// Stores `value` at `key` and attaches the key to `lease` (0 for no lease).
    pub async fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: i64,
    ) -> Result<PutOutcome> {
        let put = PutRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: Bytes::copy_from_slice(value.as_ref()),
            lease,
            ..Default::default()
        };
        self.send_put(put).await
    }

    #[hearth_service::boxed]
    async fn send_put(&self, put: PutRequest) -> Result<PutOutcome> {
        // A dry run simulates only transactions, so the put is wrapped in one.
        if self.is_dry_run() {
            let outcome = self
                .txn(Txn::new().then([Op::put_with_lease(put.key, put.value, put.lease)]))
                .await?;
            return Ok(PutOutcome {
                revision: outcome.revision,
            });
        }
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(put.clone());
                async move { Ok(kv_stub(channel).put(message).await?.into_inner()) }
            })
            .await?;
        Ok(PutOutcome {
            revision: revision_of(reply.header.as_ref()),
        })
    }

    /// Deletes one key. A missing key is not an error.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<DeleteOutcome> {
        self.delete_range(Bytes::copy_from_slice(key.as_ref()), Bytes::new())
            .await
    }

    /// Deletes all keys under `prefix`.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<DeleteOutcome> {
        let (key, end) = prefix_range(prefix.as_ref());
        self.delete_range(key, end).await
    }

    /// Deletes the keys from `key` up to `range_end`, or only `key` if `range_end` is empty.
    #[hearth_service::boxed]
    async fn delete_range(&self, key: Bytes, range_end: Bytes) -> Result<DeleteOutcome> {
        let delete = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        let reply = self
            .call(CallKind::Write, |channel| {
                let message = request(delete.clone());
                async move { Ok(kv_stub(channel).delete_range(message).await?.into_inner()) }
            })
            .await?;
        Ok(DeleteOutcome {
            revision: revision_of(reply.header.as_ref()),
            deleted: reply.deleted,
        })
    }

    /// Discards the history before `revision`.
    #[hearth_service::boxed]
    pub async fn compact(&self, revision: i64) -> Result<()> {
        self.call(CallKind::Write, |channel| {
            let message = request(CompactionRequest {
                revision,
                physical: false,
            });
            async move { Ok(kv_stub(channel).compact(message).await?.into_inner()) }
        })
        .await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::prefix_end;

    #[test]
    fn prefix_end_is_the_smallest_key_outside() {
        assert_eq!(prefix_end(b"a").as_ref(), b"b");
        assert_eq!(prefix_end(b"a\xff").as_ref(), b"b");
        assert_eq!(prefix_end(b"\xff\xff").as_ref(), b"\0");
        assert_eq!(prefix_end(b"").as_ref(), b"\0");
    }
}
