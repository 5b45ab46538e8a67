//! A simple key-value interface over raw or transactional keys, for tools. Each write of a transactional key
//! is a separate transaction.

use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{KeyspaceId, Mode, prefixed};
use tokio::time::{Instant, sleep};

use crate::error::describe_key_error;
use crate::router::{CALL_TIMEOUT, CallKind, StoreReply};
use crate::txn_status::{NO_READ_TS, Resolution};
use crate::wire::kvrpcpb as kv;
use crate::{Error, KeyspaceCursor, LockResolver, Raw, Result};

/// TTL of a write's lock. FlareDB's stores take a lock even for a one-phase commit, and it remains if the
/// store fails before it commits.
const LOCK_TTL_MS: u64 = 5_000;
/// Delay between attempts while another transaction holds the key.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The condition under which a write is applied.
enum Precondition<'a> {
    Unconditional,
    /// The key has this value. `None` means that it is absent.
    ValueIs(Option<&'a [u8]>),
}

/// The raw or the transactional keys of a keyspace. Clones share connections.
#[derive(Clone, Debug)]
pub struct Kv {
    raw: Raw,
    mode: Mode,
}

impl Raw {
    /// Returns a handle to the keys of one mode in this keyspace, sharing this client's connections.
    pub fn kv(&self, mode: Mode) -> Kv {
        let raw = self.clone();
        Kv { raw, mode }
    }
}

impl Kv {
    pub fn keyspace(&self) -> KeyspaceId {
        self.raw.keyspace
    }

    /// The current value of a key.
    #[hearth_service::boxed]
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.mode {
            Mode::Raw => self.raw.get(key).await,
            Mode::Txn => {
                let now = self.raw.pd().timestamp().await?;
                self.txn_read(key, now).await
            }
        }
    }

    /// Sets a key, or deletes it if `value` is `None`. Only raw keys can have a TTL; 0 means no TTL.
    #[hearth_service::boxed]
    pub async fn set(&self, key: &[u8], value: Option<&[u8]>, ttl_s: u64) -> Result<()> {
        match (self.mode, value) {
            (Mode::Raw, Some(value)) => self.raw.put(key, value, ttl_s).await,
            (Mode::Raw, None) => self.raw.delete(key).await,
            (Mode::Txn, _) => {
                self.txn_write(key, Precondition::Unconditional, value, ttl_s)
                    .await?;
                Ok(())
            }
        }
    }

    /// Like [`Kv::set`], but atomically and only if the current value is `expected`. Returns whether the
    /// value matched.
    #[hearth_service::boxed]
    pub async fn compare_and_set(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: Option<&[u8]>,
        ttl_s: u64,
    ) -> Result<bool> {
        match self.mode {
            Mode::Raw => {
                let outcome = self.raw.compare_and_swap(key, expected, value, ttl_s).await?;
                Ok(outcome.swapped)
            }
            Mode::Txn => {
                self.txn_write(key, Precondition::ValueIs(expected), value, ttl_s)
                    .await
            }
        }
    }

    /// Scans the keys in `start..end` in ascending order. An empty `end` is unbounded. Transactional keys are
    /// read at one timestamp.
    #[hearth_service::boxed]
    pub async fn scan(&self, start: &[u8], end: &[u8]) -> Result<KeyspaceCursor> {
        let ts = match self.mode {
            // Raw keys have no versions, so the timestamp is unused.
            Mode::Raw => 0,
            Mode::Txn => self.raw.pd().timestamp().await?,
        };
        Ok(KeyspaceCursor::range(
            self.raw.router.clone(),
            self.keyspace(),
            self.mode,
            start,
            end,
            ts,
        ))
    }

    /// Reads a transactional key as of `ts`, resolving or waiting for the locks that are in the way.
    async fn txn_read(&self, key: &[u8], ts: u64) -> Result<Option<Bytes>> {
        let key = &prefixed(Mode::Txn, self.keyspace(), key);
        let deadline = Instant::now() + CALL_TIMEOUT;
        // Start timestamps of the transactions that commit after `ts`. The store ignores their locks.
        let mut bypassed_txns = Vec::new();
        loop {
            let locks_to_ignore = &bypassed_txns;
            let call = self
                .raw
                .router
                .call(key, CallKind::Idempotent, |mut stub, context| async move {
                    let request = kv::GetRequest {
                        context: context.map(|context| kv::Context {
                            resolved_locks: locks_to_ignore.clone(),
                            ..context
                        }),
                        key: key.clone(),
                        version: ts,
                        ..Default::default()
                    };
                    let mut reply = stub.kv_get(request).await?.into_inner();
                    Ok(StoreReply::new(reply.region_error.take(), reply))
                });
            let reply = Box::pin(call).await?;
            let Some(error) = reply.error else {
                let value = if reply.not_found { None } else { Some(reply.value) };
                return Ok(value);
            };
            let resolution = self.prepare_retry(&error, ts, deadline).await?;
            if resolution == Resolution::Bypass
                && let Some(lock) = &error.locked
            {
                let start_ts = lock.lock_version;
                bypassed_txns.push(start_ts);
            }
        }
    }

    /// Writes a key in a one-phase-commit transaction, restarting it after a conflict. Returns `false` if
    /// the precondition does not hold.
    async fn txn_write(
        &self,
        key: &[u8],
        precondition: Precondition<'_>,
        value: Option<&[u8]>,
        ttl_s: u64,
    ) -> Result<bool> {
        if ttl_s != 0 {
            return Err(Error::Invalid("only raw keys can have a TTL".to_owned()));
        }
        let op = if value.is_some() { kv::Op::Put } else { kv::Op::Del };
        let mutation = &kv::Mutation {
            op: op.into(),
            key: prefixed(Mode::Txn, self.keyspace(), key),
            value: Bytes::copy_from_slice(value.unwrap_or_default()),
            ..Default::default()
        };
        let deadline = Instant::now() + CALL_TIMEOUT;
        loop {
            let start_ts = self.raw.pd().timestamp().await?;
            // If another transaction writes the key after this read, the prewrite at `start_ts` conflicts.
            if let Precondition::ValueIs(expected) = precondition
                && self.txn_read(key, start_ts).await?.as_deref() != expected
            {
                return Ok(false);
            }
            let call = self.raw.router.call(
                &mutation.key,
                CallKind::AtMostOnce,
                |mut stub, context| async move {
                    let request = kv::PrewriteRequest {
                        context,
                        mutations: vec![mutation.clone()],
                        primary_lock: mutation.key.clone(),
                        start_version: start_ts,
                        lock_ttl: LOCK_TTL_MS,
                        txn_size: 1,
                        try_one_pc: true,
                        ..Default::default()
                    };
                    let reply = stub.kv_prewrite(request).await?.into_inner();
                    Ok(StoreReply::new(reply.region_error, reply.errors))
                },
            );
            let errors = Box::pin(call).await?;
            let Some(error) = errors.first() else {
                // Without errors, the one-phase commit has succeeded.
                return Ok(true);
            };
            // A writer cannot bypass a lock, so it has no read timestamp and no use for the resolution.
            self.prepare_retry(error, NO_READ_TS, deadline).await?;
        }
    }

    /// Handles a key error before the next attempt. Fails if the error is not retryable or the deadline has
    /// passed.
    ///
    /// Returns `Removed` if the lock was removed, and `Bypass` if a reader at `read_ts` may ignore the lock.
    /// Otherwise it sleeps for `RETRY_INTERVAL` and returns `Wait`.
    async fn prepare_retry(
        &self,
        error: &kv::KeyError,
        read_ts: u64,
        deadline: Instant,
    ) -> Result<Resolution> {
        let is_retryable = error.locked.is_some() || error.conflict.is_some() || !error.retryable.is_empty();
        if !is_retryable {
            return Err(Error::Invalid(describe_key_error(error)));
        }
        if Instant::now() >= deadline {
            return Err(Error::Unavailable("another transaction holds the key".to_owned()));
        }
        if let Some(lock) = &error.locked {
            let resolver = LockResolver::with_router(self.raw.router.clone());
            let now = self.raw.pd().timestamp().await?;
            let resolution = Box::pin(resolver.resolve(lock, read_ts, now)).await?;
            if resolution != Resolution::Wait {
                return Ok(resolution);
            }
        }
        sleep(RETRY_INTERVAL).await;
        Ok(Resolution::Wait)
    }
}
