//! Bulk loading of sorted keys into a keyspace that no other client writes to. Each request covers keys of
//! one region, and is safe to repeat.
//!
//! A keyspace has two modes, raw and transactional. Each mode has its own key prefix and its own kind of
//! write request, so a batch never mixes them.

use std::time::Duration;

use flaredb_core::keys::{KeyspaceId, Mode, prefix};
use flaredb_core::region::Region;
use flaredb_core::tso::physical_ms;
use hearth_service::tls::Identity;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::error::describe_key_error;
use crate::router::{CallKind, RequestTarget, Router, StoreReply};
use crate::txn_status::NO_READ_TS;
use crate::wire::kvrpcpb as kv;
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Item, LockResolver, Pd, Result};

/// Maximum number of keys per request.
const MAX_BATCH_KEYS: usize = 1_024;
/// Maximum size of a request. A single larger value is sent alone.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// TTL of the locks that an interrupted load leaves behind. The next attempt has to wait until they expire,
/// because no other client resolves them.
const LOCK_TTL_MS: u64 = 5_000;
/// How long to keep retrying while stores are unavailable or the locks of an earlier attempt block the write.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one write request.
enum WriteOutcome {
    /// This many leading items were written.
    Written(usize),
    /// The locks of an earlier, interrupted load blocked the write. The request has to be repeated.
    Blocked,
}

/// Buffers items and writes them in batches.
pub(crate) struct BulkWriter {
    router: Router,
    resolver: LockResolver,
    keyspace: KeyspaceId,
    /// Items not yet written. All have the same mode, and their keys include the keyspace's prefix.
    pending: Vec<Item>,
    pending_bytes: usize,
}

impl BulkWriter {
    pub(crate) fn new(pd: &Pd, identity: Option<Identity>, keyspace: KeyspaceId) -> BulkWriter {
        BulkWriter {
            router: Router::new(pd.clone(), identity.clone()),
            resolver: LockResolver::new(pd.clone(), identity),
            keyspace,
            pending: Vec::new(),
            pending_bytes: 0,
        }
    }

    /// Buffers an item, first flushing the buffer if it is full or holds the other mode.
    pub(crate) async fn add(&mut self, item: Item) -> Result<()> {
        let size = item.key.len() + item.value.len();
        let is_other_mode = self.pending.first().is_some_and(|first| first.mode != item.mode);
        if is_other_mode
            || self.pending.len() >= MAX_BATCH_KEYS
            || self.pending_bytes + size > MAX_BATCH_BYTES
        {
            self.flush().await?;
        }
        let key = [prefix(item.mode, self.keyspace).as_slice(), &item.key].concat();
        self.pending_bytes += size;
        self.pending.push(Item {
            key: key.into(),
            ..item
        });
        Ok(())
    }

    /// Writes all buffered items, one region at a time. Gives up after `RETRY_TIMEOUT` without progress.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        let items = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        let mut rest = items.as_slice();
        let mut last_progress_at = Instant::now();
        while let Some(first) = rest.first() {
            let result = self.put_leading_items(first, rest).await;
            let has_timed_out = last_progress_at.elapsed() >= RETRY_TIMEOUT;
            match result {
                Ok(WriteOutcome::Blocked | WriteOutcome::Written(0)) => {
                    if has_timed_out {
                        let message = format!("a transaction holds the key `{}`", first.key.escape_ascii());
                        return Err(Error::Unavailable(message));
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(WriteOutcome::Written(count)) => {
                    rest = rest.get(count..).unwrap_or_default();
                    last_progress_at = Instant::now();
                }
                Err(Error::Unavailable(_)) if !has_timed_out => sleep(RETRY_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes the leading `items` that are in the same region as `first`, which is the first of them.
    async fn put_leading_items(&self, first: &Item, items: &[Item]) -> Result<WriteOutcome> {
        let now = self.router.pd().timestamp().await?;
        match first.mode {
            Mode::Raw => self.put_raw(first, items, now).await,
            Mode::Txn => self.put_txn(first, items, now).await,
        }
    }

    /// Writes the leading raw items that are in the region of `first`. The store takes TTLs, so the items'
    /// expiry times are converted with the timestamp `now`.
    async fn put_raw(&self, first: &Item, items: &[Item], now: u64) -> Result<WriteOutcome> {
        let now_s = physical_ms(now) / 1_000;
        let put = |target: RequestTarget| {
            let batch = leading_items_in(&target.region, items);
            // Skip values that have already expired. An `ends_at_s` of 0 means no expiry, and gives a TTL
            // of 0, which means the same.
            let unexpired = batch
                .iter()
                .filter(|item| item.ends_at_s == 0 || item.ends_at_s > now_s);
            let (pairs, ttls): (Vec<_>, Vec<_>) = unexpired
                .map(|item| (to_kv_pair(item), item.ends_at_s.saturating_sub(now_s)))
                .unzip();
            // Skipped values count as written, so that the caller moves past them.
            let count = batch.len();
            let all_expired = pairs.is_empty();
            let mut stub = TikvClient::new(target.connection);
            let request = kv::RawBatchPutRequest {
                context: Some(target.context),
                pairs,
                ttls,
                ..Default::default()
            };
            async move {
                if all_expired {
                    let no_region_error = None;
                    return Ok(StoreReply::new(no_region_error, count));
                }
                let reply = stub.raw_batch_put(request).await?.into_inner();
                Ok::<_, Status>(StoreReply {
                    region_error: reply.region_error,
                    error: reply.error,
                    value: count,
                })
            }
        };
        let (count, _) = self.router.call_at(&first.key, CallKind::Idempotent, put).await?;
        Ok(WriteOutcome::Written(count))
    }

    /// Writes the leading transactional items that are in the region of `first`, with a one-phase commit.
    async fn put_txn(&self, first: &Item, items: &[Item], start_ts: u64) -> Result<WriteOutcome> {
        let put = |target: RequestTarget| {
            let batch = leading_items_in(&target.region, items);
            let mut stub = TikvClient::new(target.connection);
            let mutations = batch.iter().map(|item| kv::Mutation {
                op: kv::Op::Put.into(),
                key: item.key.clone(),
                value: item.value.clone(),
                ..Default::default()
            });
            let request = kv::PrewriteRequest {
                context: Some(target.context),
                mutations: mutations.collect(),
                primary_lock: first.key.clone(),
                start_version: start_ts,
                lock_ttl: LOCK_TTL_MS,
                txn_size: batch.len() as u64,
                try_one_pc: true,
                ..Default::default()
            };
            let count = batch.len();
            async move {
                let reply = stub.kv_prewrite(request).await?.into_inner();
                Ok::<_, Status>(StoreReply::new(reply.region_error, (count, reply.errors)))
            }
        };
        let ((count, errors), _) = self.router.call_at(&first.key, CallKind::Idempotent, put).await?;
        if errors.is_empty() {
            return Ok(WriteOutcome::Written(count));
        }
        self.resolve_locks(&errors).await?;
        Ok(WriteOutcome::Blocked)
    }

    /// Resolves the blocking locks whose transactions have finished or expired. Fails on any error other than
    /// a lock.
    async fn resolve_locks(&self, errors: &[kv::KeyError]) -> Result<()> {
        let now = self.router.pd().timestamp().await?;
        for error in errors {
            let Some(lock) = &error.locked else {
                return Err(Error::Invalid(describe_key_error(error)));
            };
            self.resolver.resolve(lock, NO_READ_TS, now).await?;
        }
        Ok(())
    }
}

/// Returns the leading items that are in `region`.
fn leading_items_in<'a>(region: &Region, items: &'a [Item]) -> &'a [Item] {
    let count = items.iter().take_while(|item| region.contains(&item.key)).count();
    items.get(..count).unwrap_or_default()
}

fn to_kv_pair(item: &Item) -> kv::KvPair {
    kv::KvPair {
        key: item.key.clone(),
        value: item.value.clone(),
        ..Default::default()
    }
}
