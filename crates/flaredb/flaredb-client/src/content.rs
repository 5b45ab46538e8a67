//! Iterates over the contents of a keyspace in key order.
//!
//! Transactional keys are read as of one timestamp. Raw keys have no versions, so each reflects the moment at
//! which its page was read.
//!
//! A page ends early at the lock of an unfinished transaction, which the store reports as an `Obstacle`. The
//! cursor then looks up that transaction's status. If the transaction cannot be visible at the cursor's
//! timestamp, it is *bypassed*: later requests tell the store to ignore its locks.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{KeyspaceId, Mode, PREFIX_BYTES, bounds, prefix, prefixed, prefixed_end};
use hearth_service::tls::Identity;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::pd::next_start;
use crate::router::{CallKind, Router, StoreReply};
use crate::txn_status::{BlockingLock, LockStatus};
use crate::wire::errorpb;
use crate::wire::own::content_client::ContentClient;
use crate::wire::own::{Obstacle, ReadReply, ReadRequest};
use crate::{Error, LockResolver, Pd, Result, TxnStatus};

/// Maximum response size: a full page plus one value of the maximum size.
const MAX_REPLY_BYTES: usize = 32 << 20;
/// How long to keep retrying while stores are unavailable or a running transaction blocks the read.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of bypassed transactions to remember. Above it, the set is cleared and their status is
/// queried again when needed.
const MAX_BYPASSED_TXNS: usize = 4_096;

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// Whether the key is raw or transactional.
    pub mode: Mode,
    /// The key, without the keyspace's prefix.
    pub key: Bytes,
    pub value: Bytes,
    /// Expiry time of a raw value, in Unix seconds. 0: never expires.
    pub ends_at_s: u64,
}

/// The result of reading one page.
enum PageOutcome {
    /// The next page can be read at once.
    Ready,
    /// The next page starts at this lock of a running transaction, which has to be waited for.
    Blocked(BlockingLock),
}

/// A cursor that reads a keyspace from its first key to its last, raw keys first.
pub struct KeyspaceCursor {
    router: Router,
    resolver: LockResolver,
    keyspace: KeyspaceId,
    ts: u64,
    /// Start timestamps of the transactions whose locks a reader at `ts` can ignore.
    bypassed_txns: BTreeSet<u64>,
    /// Items that were fetched but not yet returned.
    page: VecDeque<Item>,
    /// Start of the next page. `None` after the last page.
    next_page: Option<(Mode, Bytes)>,
    /// Prefixed end key of a range scan. `None` when reading the whole keyspace.
    end: Option<Bytes>,
}

impl std::fmt::Debug for KeyspaceCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyspaceCursor")
            .field("keyspace", &self.keyspace)
            .field("ts", &self.ts)
            .finish_non_exhaustive()
    }
}

impl KeyspaceCursor {
    /// Creates a cursor that authenticates with `identity`. `ts` must be a timestamp that the placement
    /// driver issued and that has not been garbage-collected.
    pub fn new(pd: &Pd, identity: Option<Identity>, keyspace: KeyspaceId, ts: u64) -> KeyspaceCursor {
        let (start, _) = bounds(Mode::Raw, keyspace);
        KeyspaceCursor {
            router: Router::new(pd.clone(), identity.clone()),
            resolver: LockResolver::new(pd.clone(), identity),
            keyspace,
            ts,
            bypassed_txns: BTreeSet::new(),
            page: VecDeque::new(),
            next_page: Some((Mode::Raw, start)),
            end: None,
        }
    }

    /// Creates a cursor over the keys of one mode in `start..end`. An empty `end` is unbounded.
    pub(crate) fn range(
        router: Router,
        keyspace: KeyspaceId,
        mode: Mode,
        start: &[u8],
        end: &[u8],
        ts: u64,
    ) -> KeyspaceCursor {
        let start = prefixed(mode, keyspace, start);
        let end = prefixed_end(mode, keyspace, end);
        let next_page = if start < end { Some((mode, start)) } else { None };
        KeyspaceCursor {
            resolver: LockResolver::with_router(router.clone()),
            router,
            keyspace,
            ts,
            bypassed_txns: BTreeSet::new(),
            page: VecDeque::new(),
            next_page,
            end: Some(end),
        }
    }

    /// Returns the next item, or `None` at the end. After an error, the next call resumes at the same
    /// position.
    #[hearth_service::boxed]
    pub async fn next(&mut self) -> Result<Option<Item>> {
        let mut last_progress_at = Instant::now();
        loop {
            if let Some(item) = self.page.pop_front() {
                return Ok(Some(item));
            }
            let Some((mode, from)) = self.next_page.clone() else {
                return Ok(None);
            };
            let retry_reason = match self.read_page(mode, &from).await {
                Ok(PageOutcome::Ready) => {
                    last_progress_at = Instant::now();
                    continue;
                }
                Ok(PageOutcome::Blocked(lock)) => format!(
                    "a transaction started at timestamp {} holds the key `{}`",
                    lock.start_ts,
                    lock.key.escape_ascii()
                ),
                Err(Error::Unavailable(reason)) => reason,
                Err(error) => return Err(error),
            };
            if last_progress_at.elapsed() >= RETRY_TIMEOUT {
                return Err(Error::Unavailable(retry_reason));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Buffers the page that starts at `from`, advances the cursor, and resolves the locks that the store
    /// reported.
    async fn read_page(&mut self, mode: Mode, from: &Bytes) -> Result<PageOutcome> {
        let bypassed_txns: Vec<u64> = self.bypassed_txns.iter().copied().collect();
        let (reply, route) = self
            .router
            .call_at(from, CallKind::Idempotent, |target| {
                let request = ReadRequest {
                    region: target.region.id,
                    version: target.region.epoch.version,
                    start: from.clone(),
                    ts: self.ts,
                    passed: bypassed_txns.clone(),
                    end: self.end.clone().unwrap_or_default(),
                };
                let stub = ContentClient::new(target.connection);
                async move {
                    let mut stub = stub.max_decoding_message_size(MAX_REPLY_BYTES);
                    let reply = stub
                        .read(request)
                        .await
                        .map_err(explain_unimplemented)?
                        .into_inner();
                    let region_error = decode_region_error(&reply)?;
                    Ok(StoreReply::new(region_error, reply))
                }
            })
            .await?;

        // Buffer the entries, without their prefix, up to the end of the range or of this mode's keys.
        let end = self.end.clone().unwrap_or_else(|| {
            let (_, keyspace_end) = bounds(mode, self.keyspace);
            keyspace_end
        });
        let key_prefix = prefix(mode, self.keyspace);
        for entry in reply.entries {
            if !entry.key.starts_with(&key_prefix) {
                return Err(Error::Invalid(
                    "a store returned a key of another keyspace".to_owned(),
                ));
            }
            if entry.key >= end {
                break;
            }
            self.page.push_back(Item {
                mode,
                key: entry.key.slice(PREFIX_BYTES..),
                value: entry.value,
                ends_at_s: entry.ends_at_s,
            });
        }

        // Continue in the same region, in the next region, or in the next mode.
        let is_region_exhausted = reply.next.is_empty();
        let resume_key = if is_region_exhausted {
            next_start(&route)
        } else {
            Some(reply.next)
        };
        self.next_page = match resume_key.filter(|key| *key < end) {
            Some(key) => Some((mode, key)),
            None => self.start_of_next_mode(mode),
        };
        self.resolve_locks(reply.obstacles).await
    }

    /// Returns where to continue after the last key of `finished`. A range scan stays within one mode.
    fn start_of_next_mode(&self, finished: Mode) -> Option<(Mode, Bytes)> {
        let is_range_scan = self.end.is_some();
        if is_range_scan || finished == Mode::Txn {
            return None;
        }
        let (txn_start, _) = bounds(Mode::Txn, self.keyspace);
        Some((Mode::Txn, txn_start))
    }

    /// Resolves the locks that block the read.
    ///
    /// A transaction that committed at or before `ts` has its locks resolved, which makes its values
    /// readable. One that was rolled back, or that commits after `ts`, is bypassed. The status query also
    /// pushes a running transaction's commit timestamp past `ts` where possible, and rolls back one whose TTL
    /// has expired.
    async fn resolve_locks(&mut self, obstacles: Vec<Obstacle>) -> Result<PageOutcome> {
        if obstacles.is_empty() {
            return Ok(PageOutcome::Ready);
        }
        if self.bypassed_txns.len() > MAX_BYPASSED_TXNS {
            self.bypassed_txns.clear();
        }
        let now = self.router.pd().timestamp().await?;
        let mut checked_txns = BTreeSet::new();
        let mut outcome = PageOutcome::Ready;
        for obstacle in obstacles {
            let is_first_lock_of_txn = checked_txns.insert(obstacle.start_ts);
            if !is_first_lock_of_txn {
                continue;
            }
            let lock = BlockingLock {
                key: obstacle.key,
                primary: obstacle.primary,
                start_ts: obstacle.start_ts,
                ttl_ms: obstacle.ttl_ms,
            };
            match self.resolver.status_of_lock(&lock, self.ts, now).await? {
                LockStatus::Txn(TxnStatus::Running) => outcome = PageOutcome::Blocked(lock),
                LockStatus::Txn(TxnStatus::Committed(commit_ts)) if commit_ts <= self.ts => {
                    self.resolver
                        .resolve_locks_in_region(&lock.key, lock.start_ts, commit_ts)
                        .await?;
                }
                // None of these transactions is visible at `ts`.
                LockStatus::Txn(TxnStatus::Committed(_) | TxnStatus::RolledBack)
                | LockStatus::PushedPastReader => {
                    self.bypassed_txns.insert(lock.start_ts);
                }
            }
        }
        Ok(outcome)
    }
}

/// Replaces the bare `Unimplemented` status of an older store with a message that says what to do.
fn explain_unimplemented(status: Status) -> Status {
    if status.code() == Code::Unimplemented {
        return Status::unimplemented("a store runs a release without backup support; upgrade all stores");
    }
    status
}

/// Decodes the reply's region error. Empty bytes mean that there is none.
fn decode_region_error(reply: &ReadReply) -> std::result::Result<Option<errorpb::Error>, Status> {
    if reply.region_error.is_empty() {
        return Ok(None);
    }
    let error = errorpb::Error::decode(reply.region_error.clone())
        .map_err(|_| Status::internal("cannot decode a store's response"))?;
    Ok(Some(error))
}
