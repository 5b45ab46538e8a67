//! Iterates over the contents of a keyspace in key order.
//!
//! Transactional keys are read as of one timestamp. Raw keys have no versions, so each reflects the moment at
//! which its page was read.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{KeyspaceId, Mode, PREFIX_BYTES, bounds, prefix, prefixed, prefixed_end};
use hearth_service::tls::Identity;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::fate::Met;
use crate::pd::next_start;
use crate::router::Router;
use crate::wire::errorpb;
use crate::wire::own::content_client::ContentClient;
use crate::wire::own::{Obstacle, ReadReply, ReadRequest};
use crate::{Error, Fate, Fates, Pd, Result};

/// Maximum response size: a full page plus one value of the maximum size.
const MAX_REPLY_BYTES: usize = 32 << 20;
/// How long to keep retrying while stores are unavailable or a running transaction blocks the read.
const PATIENCE: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of bypassed transactions to remember. Above it, the set is cleared and their status is
/// queried again when needed.
const MAX_PASSED: usize = 4_096;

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

/// A cursor that reads a keyspace from its first key to its last, raw keys first.
pub struct Content {
    router: Router,
    fates: Fates,
    keyspace: KeyspaceId,
    ts: u64,
    /// Start timestamps of the transactions whose locks a reader at `ts` can ignore.
    passed: BTreeSet<u64>,
    /// Items that were fetched but not yet returned.
    page: VecDeque<Item>,
    /// Start of the next page. `None` after the last page.
    next: Option<(Mode, Bytes)>,
    /// Prefixed end key of a range scan. `None` when reading the whole keyspace.
    end: Option<Bytes>,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content")
            .field("keyspace", &self.keyspace)
            .field("ts", &self.ts)
            .finish_non_exhaustive()
    }
}

impl Content {
    /// Creates a cursor that authenticates with `identity`. `ts` must be a timestamp that the placement
    /// driver issued and that has not been garbage-collected.
    pub fn new(pd: &Pd, identity: Option<Identity>, keyspace: KeyspaceId, ts: u64) -> Content {
        let (start, _) = bounds(Mode::Raw, keyspace);
        Content {
            router: Router::new(pd.clone(), identity.clone()),
            fates: Fates::new(pd.clone(), identity),
            keyspace,
            ts,
            passed: BTreeSet::new(),
            page: VecDeque::new(),
            next: Some((Mode::Raw, start)),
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
    ) -> Content {
        let start = prefixed(mode, keyspace, start);
        let end = prefixed_end(mode, keyspace, end);
        Content {
            fates: Fates::with_router(router.clone()),
            router,
            keyspace,
            ts,
            passed: BTreeSet::new(),
            page: VecDeque::new(),
            next: (start < end).then_some((mode, start)),
            end: Some(end),
        }
    }

    /// Returns the next item, or `None` at the end. After an error, the next call resumes at the same
    /// position.
    #[hearth_service::boxed]
    pub async fn next(&mut self) -> Result<Option<Item>> {
        let mut began = Instant::now();
        loop {
            if let Some(item) = self.page.pop_front() {
                return Ok(Some(item));
            }
            let Some((mode, from)) = self.next.clone() else {
                return Ok(None);
            };
            let why = match self.read(mode, &from).await {
                Ok(None) => {
                    began = Instant::now();
                    continue;
                }
                Ok(Some(lock)) => format!(
                    "a transaction started at timestamp {} holds the key `{}`",
                    lock.start_ts,
                    lock.key.escape_ascii()
                ),
                Err(Error::Unavailable(why)) => why,
                Err(error) => return Err(error),
            };
            if began.elapsed() >= PATIENCE {
                return Err(Error::Unavailable(why));
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads a page. Returns a lock of a running transaction that has to be waited for.
    async fn read(&mut self, mode: Mode, from: &Bytes) -> Result<Option<Met>> {
        let passed: Vec<u64> = self.passed.iter().copied().collect();
        let (reply, route) = self
            .router
            .call_at(from, true, |place| {
                let request = ReadRequest {
                    region: place.region.id,
                    version: place.region.epoch.version,
                    start: from.clone(),
                    ts: self.ts,
                    passed: passed.clone(),
                    end: self.end.clone().unwrap_or_default(),
                };
                let stub = ContentClient::new(place.connection);
                async move {
                    let mut stub = stub.max_decoding_message_size(MAX_REPLY_BYTES);
                    let reply = stub.read(request).await.map_err(known)?.into_inner();
                    Ok((region_error(&reply)?, String::new(), reply))
                }
            })
            .await?;
        let own = prefix(mode, self.keyspace);
        let end = self.end.clone().unwrap_or_else(|| bounds(mode, self.keyspace).1);
        for entry in reply.entries {
            if !entry.key.starts_with(&own) {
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
        let behind = if reply.next.is_empty() {
            next_start(&route)
        } else {
            Some(reply.next)
        };
        self.next = match behind.filter(|next| *next < end) {
            Some(next) => Some((mode, next)),
            None if mode == Mode::Raw && self.end.is_none() => {
                Some((Mode::Txn, bounds(Mode::Txn, self.keyspace).0))
            }
            None => None,
        };
        self.clear(reply.obstacles).await
    }

    /// Resolves the locks that block the read. Returns the lock of a transaction that is still running, if
    /// there is one.
    ///
    /// A transaction that committed at or before `ts` has its locks resolved, which makes its values
    /// readable. One that was rolled back, or that commits after `ts`, is bypassed. The status query also
    /// pushes a running transaction's commit timestamp past `ts` where possible, and rolls back one whose TTL
    /// has expired.
    async fn clear(&mut self, obstacles: Vec<Obstacle>) -> Result<Option<Met>> {
        if obstacles.is_empty() {
            return Ok(None);
        }
        if self.passed.len() > MAX_PASSED {
            self.passed.clear();
        }
        let now = self.router.pd().timestamp().await?;
        let mut asked = BTreeSet::new();
        let mut running = None;
        for found in obstacles {
            if !asked.insert(found.start_ts) {
                continue;
            }
            let lock = Met {
                key: found.key,
                primary: found.primary,
                start_ts: found.start_ts,
                ttl_ms: found.ttl_ms,
            };
            match self.fates.met(&lock, self.ts, now).await? {
                Some(Fate::Running) => running = Some(lock),
                Some(Fate::Committed(at)) if at <= self.ts => {
                    self.fates.end(&lock.key, lock.start_ts, at).await?;
                }
                Some(Fate::Committed(_) | Fate::RolledBack) | None => {
                    self.passed.insert(lock.start_ts);
                }
            }
        }
        Ok(running)
    }
}

/// Replaces the bare `Unimplemented` status of an older store with a message that says what to do.
fn known(status: Status) -> Status {
    if status.code() == Code::Unimplemented {
        return Status::unimplemented("a store runs a release without backup support; upgrade all stores");
    }
    status
}

fn region_error(reply: &ReadReply) -> std::result::Result<Option<errorpb::Error>, Status> {
    if reply.region_error.is_empty() {
        return Ok(None);
    }
    let error = errorpb::Error::decode(reply.region_error.clone());
    error
        .map(Some)
        .map_err(|_| Status::internal("cannot decode a store's response"))
}
