//! Bulk loading of sorted keys into a keyspace that no other client writes to. Each request covers keys of
//! one region, and is safe to repeat.

use std::time::Duration;

use flaredb_core::keys::{KeyspaceId, Mode, prefix};
use flaredb_core::region::Region;
use flaredb_core::tso::physical_ms;
use hearth_service::tls::Identity;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::router::{Place, Router};
use crate::wire::kvrpcpb as kv;
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Fates, Item, Pd, Result};

/// Maximum number of keys per request.
const MAX_KEYS: usize = 1_024;
/// Maximum size of a request. A single larger value is sent alone.
const MAX_BYTES: usize = 1 << 20;
/// TTL of the locks that an interrupted load leaves behind. The next attempt has to wait until they expire,
/// because no other client resolves them.
const LOCK_TTL_MS: u64 = 5_000;
/// How long to keep retrying while stores are unavailable or the locks of an earlier attempt block the write.
const PATIENCE: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_millis(100);

/// Buffers items and writes them in batches.
pub(crate) struct Fill {
    router: Router,
    fates: Fates,
    keyspace: KeyspaceId,
    /// Items not yet written. All have the same mode, and their keys include the keyspace's prefix.
    waiting: Vec<Item>,
    bytes: usize,
}

impl Fill {
    pub(crate) fn new(pd: &Pd, identity: Option<Identity>, keyspace: KeyspaceId) -> Fill {
        Fill {
            router: Router::new(pd.clone(), identity.clone()),
            fates: Fates::new(pd.clone(), identity),
            keyspace,
            waiting: Vec::new(),
            bytes: 0,
        }
    }

    /// Buffers an item, first flushing the buffer if it is full or holds the other mode.
    pub(crate) async fn add(&mut self, item: Item) -> Result<()> {
        let size = item.key.len() + item.value.len();
        let another = self.waiting.first().is_some_and(|first| first.mode != item.mode);
        if another || self.waiting.len() >= MAX_KEYS || self.bytes + size > MAX_BYTES {
            self.flush().await?;
        }
        let key = [prefix(item.mode, self.keyspace).as_slice(), &item.key].concat();
        self.bytes += size;
        self.waiting.push(Item {
            key: key.into(),
            ..item
        });
        Ok(())
    }

    /// Writes all buffered items.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        let items = std::mem::take(&mut self.waiting);
        self.bytes = 0;
        let mut rest = items.as_slice();
        let mut began = Instant::now();
        while let Some(first) = rest.first() {
            let now = self.router.pd().timestamp().await;
            let done = match (now, first.mode) {
                (Err(error), _) => Err(error),
                (Ok(now), Mode::Raw) => self.put_raw(first, rest, now).await,
                (Ok(now), Mode::Txn) => self.put_txn(first, rest, now).await,
            };
            match done {
                Ok(0) if began.elapsed() >= PATIENCE => {
                    let why = format!("a transaction holds the key `{}`", first.key.escape_ascii());
                    return Err(Error::Unavailable(why));
                }
                Err(Error::Unavailable(_)) | Ok(0) if began.elapsed() < PATIENCE => sleep(PAUSE).await,
                Ok(count) => {
                    rest = rest.get(count..).unwrap_or_default();
                    began = Instant::now();
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes the leading raw items that are in the region of `first`. Returns their number.
    async fn put_raw(&self, first: &Item, items: &[Item], now: u64) -> Result<usize> {
        let now_s = physical_ms(now) / 1_000;
        let put = |place: Place| {
            let own = within(&place.region, items);
            // Skip values that have already expired.
            let living = own
                .iter()
                .filter(|item| item.ends_at_s == 0 || item.ends_at_s > now_s);
            let (pairs, ttls): (Vec<_>, Vec<_>) = living
                .map(|item| (pair(item), item.ends_at_s.saturating_sub(now_s)))
                .unzip();
            let count = own.len();
            let empty = pairs.is_empty();
            let mut stub = TikvClient::new(place.connection);
            let request = kv::RawBatchPutRequest {
                context: Some(place.context),
                pairs,
                ttls,
                ..Default::default()
            };
            async move {
                if empty {
                    return Ok((None, String::new(), count));
                }
                let reply = stub.raw_batch_put(request).await?.into_inner();
                Ok::<_, Status>((reply.region_error, reply.error, count))
            }
        };
        let (count, _) = self.router.call_at(&first.key, true, put).await?;
        Ok(count)
    }

    /// Writes the leading transactional items that are in the region of `first`, with a one-phase commit.
    /// Returns their number, or 0 if the locks of an earlier attempt blocked the write and the caller should
    /// retry.
    async fn put_txn(&self, first: &Item, items: &[Item], start_ts: u64) -> Result<usize> {
        let put = |place: Place| {
            let own = within(&place.region, items);
            let mut stub = TikvClient::new(place.connection);
            let mutations = own.iter().map(|item| kv::Mutation {
                op: kv::Op::Put.into(),
                key: item.key.clone(),
                value: item.value.clone(),
                ..Default::default()
            });
            let request = kv::PrewriteRequest {
                context: Some(place.context),
                mutations: mutations.collect(),
                primary_lock: first.key.clone(),
                start_version: start_ts,
                lock_ttl: LOCK_TTL_MS,
                txn_size: own.len() as u64,
                try_one_pc: true,
                ..Default::default()
            };
            let count = own.len();
            async move {
                let reply = stub.kv_prewrite(request).await?.into_inner();
                Ok::<_, Status>((reply.region_error, String::new(), (count, reply.errors)))
            }
        };
        let ((count, errors), _) = self.router.call_at(&first.key, true, put).await?;
        if errors.is_empty() {
            return Ok(count);
        }
        self.clear(&errors).await?;
        Ok(0)
    }

    /// Resolves the blocking locks whose transactions have finished or expired. Fails on any error other than
    /// a lock.
    async fn clear(&self, errors: &[kv::KeyError]) -> Result<()> {
        let now = self.router.pd().timestamp().await?;
        for error in errors {
            let Some(found) = &error.locked else {
                return Err(Error::Invalid(described(error)));
            };
            self.fates.resolve(found, 0, now).await?;
        }
        Ok(())
    }
}

/// Returns the leading items that are in `region`.
fn within<'a>(region: &Region, items: &'a [Item]) -> &'a [Item] {
    let own = items.iter().take_while(|item| region.contains(&item.key));
    items.get(..own.count()).unwrap_or_default()
}

fn pair(item: &Item) -> kv::KvPair {
    kv::KvPair {
        key: item.key.clone(),
        value: item.value.clone(),
        ..Default::default()
    }
}

pub(crate) fn described(error: &kv::KeyError) -> String {
    match &error.conflict {
        Some(conflict) => format!(
            "another client is writing to the database; stop it and retry (key `{}`)",
            conflict.key.escape_ascii()
        ),
        None if !error.abort.is_empty() => error.abort.clone(),
        None => format!("{error:?}"),
    }
}
