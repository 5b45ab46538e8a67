//! Reads the keys of a source cluster in order. Transactional keys are read at one timestamp; raw keys
//! reflect the moment at which their page was read.
//!
//! A service safe point, which is TiKV's lease on old versions, keeps the source from garbage-collecting the
//! snapshot meanwhile.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{self, Mode};
use futures::{StreamExt, TryStreamExt, stream};
use hearth_service::clock::now_s;
use tokio::time::{Instant, sleep};

use super::{ApiVersion, Source};
use crate::error::describe_key_error;
use crate::remote::RemoteCluster;
use crate::router::StoreReply;
use crate::txn_status::Resolution;
use crate::wire::kvrpcpb as kv;
use crate::{Error, Item, LockResolver, Result};

/// Maximum number of pairs per scan. It is small because kvproto has no limit in bytes, and a value can be 8
/// MiB.
const MAX_SCAN_PAIRS: u32 = 256;
const MAX_CONCURRENT_TTL_READS: usize = 32;
/// TTL of the service safe point, which is how long it outlives an import that was killed.
const SAFE_POINT_TTL_S: i64 = 600;
/// Setting a service safe point with this TTL removes it.
const RELEASE_TTL_S: i64 = 0;
const SAFE_POINT_RENEW_INTERVAL: Duration = Duration::from_secs(60);
const SAFE_POINT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a running transaction may block the read.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The TTL of a key that never expires.
const NO_TTL: u64 = 0;

/// The state of the source that transactional keys are read from.
#[derive(Clone, Copy)]
struct Snapshot {
    ts: u64,
    safe_point_renewed_at: Instant,
}

impl Snapshot {
    fn new(ts: u64) -> Snapshot {
        Snapshot {
            ts,
            safe_point_renewed_at: Instant::now(),
        }
    }

    fn needs_renewal(self) -> bool {
        self.safe_point_renewed_at.elapsed() >= SAFE_POINT_RENEW_INTERVAL
    }
}

/// The result of an attempt to get past a lock.
#[derive(PartialEq, Eq)]
enum LockOutcome {
    /// The lock was removed or can be ignored, so the scan can continue.
    Cleared,
    /// The lock's transaction is still running and has to be waited for.
    MustWait,
}

/// The result of reading one page.
enum PageOutcome {
    Complete,
    /// The page ends early, and the next page starts at this lock.
    StoppedAtLock(Box<kv::LockInfo>),
}

/// The response to one scan request, which covers at most one region.
struct RegionScan {
    pairs: Vec<kv::KvPair>,
    /// Empty for the last region.
    region_end: Bytes,
}

/// A cursor over the keys to import.
pub(super) struct Reader {
    remote: RemoteCluster,
    mode: Mode,
    has_ttls: bool,
    /// Length of the keyspace prefix that is stripped from each key. 0 for API version 1.
    keyspace_prefix_len: usize,
    start: Bytes,
    /// Exclusive end key. Empty means unbounded.
    end: Bytes,
    /// `None` for raw keys, and before [`Reader::begin`] is called.
    snapshot: Option<Snapshot>,
    /// Start timestamps of the transactions that commit after the snapshot, whose locks can be ignored.
    bypassed_txns: Vec<u64>,
    /// Items that were fetched but not yet returned.
    page: VecDeque<Item>,
    /// Start of the next page. `None` after the last page, and before [`Reader::rewind`] is called.
    next_page_start: Option<Bytes>,
}

impl Reader {
    /// Connects to the source. No snapshot is taken until [`Reader::begin`].
    pub(super) async fn open(source: &Source) -> Result<Reader> {
        let remote = RemoteCluster::connect(source).await?;
        let mode = source.mode;
        let end = keys::prefix_end(&source.prefix);
        let (keyspace_prefix_len, start, end) = match source.api {
            // API V1 has no keyspaces, so keys are stored as they are.
            ApiVersion::V1 | ApiVersion::V1Ttl => (0, source.prefix.clone(), end),
            ApiVersion::V2 => {
                let keyspace = remote.keyspace(&source.keyspace).await?;
                let start = keys::prefixed(mode, keyspace, &source.prefix);
                let end = keys::prefixed_end(mode, keyspace, &end);
                (keys::PREFIX_BYTES, start, end)
            }
        };
        Ok(Reader {
            remote,
            mode,
            // Never query TTLs on a plain V1 cluster: it makes TiKV panic.
            has_ttls: mode == Mode::Raw && source.api != ApiVersion::V1,
            keyspace_prefix_len,
            start,
            end,
            snapshot: None,
            bypassed_txns: Vec::new(),
            page: VecDeque::new(),
            next_page_start: None,
        })
    }

    /// Takes the snapshot and protects it from garbage collection.
    pub(super) async fn begin(&mut self) -> Result<()> {
        if self.mode == Mode::Txn {
            self.snapshot = Some(Snapshot::new(self.remote.timestamp().await?));
        }
        self.renew_safe_point().await
    }

    /// Returns the snapshot's timestamp. `None` for raw keys, which are read without a snapshot.
    pub(super) fn timestamp(&self) -> Option<u64> {
        self.snapshot.map(|snapshot| snapshot.ts)
    }

    /// Renews the service safe point. TiKV serves a garbage-collected snapshot without an error, so a
    /// successful renewal is also the proof that everything read so far is complete.
    pub(super) async fn renew_safe_point(&mut self) -> Result<()> {
        let Some(ts) = self.timestamp() else { return Ok(()) };
        let readable_from = self
            .remote
            .update_service_safe_point(ts, SAFE_POINT_TTL_S)
            .await?;
        if readable_from > ts {
            return Err(Error::Invalid(
                "the snapshot was garbage-collected during the import".to_owned(),
            ));
        }
        self.snapshot = Some(Snapshot::new(ts));
        Ok(())
    }

    /// Removes the service safe point. If that fails, the safe point expires by its TTL.
    pub(super) async fn release_safe_point(&self) {
        if let Some(ts) = self.timestamp() {
            let released = tokio::time::timeout(
                SAFE_POINT_RELEASE_TIMEOUT,
                self.remote.update_service_safe_point(ts, RELEASE_TTL_S),
            )
            .await;
            if !matches!(released, Ok(Ok(_))) {
                tracing::debug!("the source keeps old versions for some minutes more");
            }
        }
    }

    /// Restarts the scan at the first key.
    pub(super) fn rewind(&mut self) {
        self.page.clear();
        self.next_page_start = Some(self.start.clone());
    }

    /// Returns the next item, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Item>> {
        let started_at = Instant::now();
        loop {
            if self.snapshot.is_some_and(Snapshot::needs_renewal) {
                self.renew_safe_point().await?;
            }
            if let Some(item) = self.page.pop_front() {
                return Ok(Some(item));
            }
            let Some(from) = self.next_page_start.clone() else {
                return Ok(None);
            };
            let PageOutcome::StoppedAtLock(lock) = Box::pin(self.read_page(&from)).await? else {
                continue;
            };
            // The items before the lock are returned first. The next page then starts at the lock.
            if !self.page.is_empty() {
                continue;
            }
            let outcome = Box::pin(self.resolve_lock(&lock)).await?;
            if outcome == LockOutcome::MustWait {
                if started_at.elapsed() >= LOCK_WAIT_TIMEOUT {
                    let message = format!("a transaction holds the key `{}`", lock.key.escape_ascii());
                    return Err(Error::Unavailable(message));
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Tries to resolve or bypass a lock.
    async fn resolve_lock(&mut self, lock: &kv::LockInfo) -> Result<LockOutcome> {
        // Only transactional keys have locks, so there is a snapshot.
        let ts = self.timestamp().unwrap_or_default();
        let now = self.remote.timestamp().await?;
        let resolution = LockResolver::with_remote(self.remote.clone())
            .resolve(lock, ts, now)
            .await?;
        match resolution {
            Resolution::Removed => Ok(LockOutcome::Cleared),
            Resolution::Bypass => {
                let start_ts = lock.lock_version;
                self.bypassed_txns.push(start_ts);
                Ok(LockOutcome::Cleared)
            }
            Resolution::Wait => Ok(LockOutcome::MustWait),
        }
    }

    /// Buffers the page that starts at `from`, up to the first locked key, and advances the cursor.
    async fn read_page(&mut self, from: &Bytes) -> Result<PageOutcome> {
        let RegionScan {
            mut pairs,
            region_end,
        } = match self.snapshot {
            Some(snapshot) => self.txn_scan(from, snapshot.ts).await?,
            None => self.raw_scan(from).await?,
        };
        // Drop the first pair that has an error, and all that follow it.
        let mut error = None;
        if let Some(index) = pairs.iter().position(|pair| pair.error.is_some()) {
            error = pairs[index].error.take();
            pairs.truncate(index);
        }

        // Decide where the next page starts.
        let after_last = pairs.last().map(|last| smallest_key_after(&last.key));
        let is_page_full = pairs.len() >= MAX_SCAN_PAIRS as usize;
        let is_last_region = region_end.is_empty();
        let next_page_start = if error.is_some() {
            // Try the key with the error again. If it was the first key, repeat the same scan.
            Some(after_last.unwrap_or_else(|| from.clone()))
        } else if is_page_full {
            after_last
        } else if is_last_region {
            None
        } else {
            Some(region_end)
        };

        self.buffer_pairs(pairs, from).await?;
        self.next_page_start = next_page_start.filter(|start| self.is_before_end(start));
        match error {
            None => Ok(PageOutcome::Complete),
            Some(kv::KeyError {
                locked: Some(lock), ..
            }) => Ok(PageOutcome::StoppedAtLock(Box::new(lock))),
            Some(other) => Err(Error::Invalid(describe_key_error(&other))),
        }
    }

    /// Reads the TTLs of the pairs that a scan from `from` returned, checks their order, and buffers them.
    async fn buffer_pairs(&mut self, pairs: Vec<kv::KvPair>, from: &Bytes) -> Result<()> {
        let keys: Vec<Bytes> = pairs.iter().map(|pair| pair.key.clone()).collect();
        let ttls: Vec<Option<u64>> = stream::iter(keys)
            .map(|key| self.ttl_if_present(key))
            .buffered(MAX_CONCURRENT_TTL_READS)
            .try_collect()
            .await?;

        let mut previous_key: Option<Bytes> = None;
        for (pair, ttl_s) in pairs.into_iter().zip(ttls) {
            let is_ascending = previous_key.is_none_or(|previous| previous < pair.key);
            previous_key = Some(pair.key.clone());
            let is_in_range = pair.key >= *from && self.is_before_end(&pair.key);
            if !is_ascending || !is_in_range {
                // `ImportError::Source` puts "cannot read the source: " in front of this message.
                return Err(Error::Invalid(
                    "it returned keys out of order, or outside the range".to_owned(),
                ));
            }
            let Some(ttl_s) = ttl_s else {
                // The key has expired or was deleted since the scan.
                continue;
            };
            self.page.push_back(Item {
                mode: self.mode,
                key: pair.key.slice(self.keyspace_prefix_len..),
                value: pair.value,
                ends_at_s: flaredb_core::raw::expiry_time(ttl_s, now_s()),
            });
        }
        Ok(())
    }

    fn is_before_end(&self, key: &Bytes) -> bool {
        self.end.is_empty() || *key < self.end
    }

    /// Scans transactional keys in the region of `from`.
    async fn txn_scan(&self, from: &Bytes, ts: u64) -> Result<RegionScan> {
        let scan = self.remote.call(from, |mut stub, context| async move {
            let request = kv::ScanRequest {
                context: context.map(|context| kv::Context {
                    resolved_locks: self.bypassed_txns.clone(),
                    ..context
                }),
                start_key: from.clone(),
                end_key: self.end.clone(),
                limit: MAX_SCAN_PAIRS,
                version: ts,
                ..Default::default()
            };
            let reply = stub.kv_scan(request).await?.into_inner();
            // If the response as a whole has an error, its pairs are incomplete and must not be used. They
            // are replaced by one pair that carries the error, so that the caller handles both kinds alike.
            let pairs = match reply.error {
                None => reply.pairs,
                Some(error) => vec![kv::KvPair {
                    error: Some(error),
                    ..Default::default()
                }],
            };
            Ok(StoreReply::new(reply.region_error, pairs))
        });
        let (pairs, region_end) = scan.await?;
        Ok(RegionScan { pairs, region_end })
    }

    /// Scans raw keys in the region of `from`.
    async fn raw_scan(&self, from: &Bytes) -> Result<RegionScan> {
        let scan = self.remote.call(from, |mut stub, context| async move {
            let request = kv::RawScanRequest {
                context,
                start_key: from.clone(),
                end_key: self.end.clone(),
                limit: MAX_SCAN_PAIRS,
                ..Default::default()
            };
            let reply = stub.raw_scan(request).await?.into_inner();
            Ok(StoreReply::new(reply.region_error, reply.kvs))
        });
        let (pairs, region_end) = scan.await?;
        Ok(RegionScan { pairs, region_end })
    }

    /// Returns a key's remaining TTL in seconds, which may be [`NO_TTL`], or `None` if the key is gone.
    async fn ttl_if_present(&self, key: Bytes) -> Result<Option<u64>> {
        if !self.has_ttls {
            return Ok(Some(NO_TTL));
        }
        let key = &key;
        let call = self.remote.call(key, |mut stub, context| async move {
            let request = kv::RawGetKeyTtlRequest {
                context,
                key: key.clone(),
                ..Default::default()
            };
            let reply = stub.raw_get_key_ttl(request).await?.into_inner();
            Ok(StoreReply {
                region_error: reply.region_error,
                error: reply.error,
                value: if reply.not_found { None } else { Some(reply.ttl) },
            })
        });
        let (ttl_s, _region_end) = Box::pin(call).await?;
        Ok(ttl_s)
    }
}

fn smallest_key_after(key: &[u8]) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}
