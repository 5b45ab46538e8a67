//! Transaction status queries and lock resolution.
//!
//! As in Percolator, a client that encounters a lock asks the region of the transaction's primary key for the
//! transaction's status, and then commits or rolls back the lock accordingly.

use bytes::Bytes;
use flaredb_core::tso::physical_ms;
use hearth_service::tls::Identity;
use tonic::transport::Channel;

use crate::remote::RemoteCluster;
use crate::router::{AttemptResult, CallKind, Router, StoreReply};
use crate::wire::kvrpcpb as kv;
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Pd, Result};

/// The read timestamp that a writer passes when it encounters a lock.
pub(crate) const NO_READ_TS: u64 = 0;
/// The commit timestamp that means a rollback in kvproto.
const ROLLBACK_TS: u64 = 0;

/// The status of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// The transaction may still commit.
    Running,
    /// The transaction committed at this timestamp.
    Committed(u64),
    /// The transaction was rolled back and can never commit.
    RolledBack,
}

/// A lock that blocks a read or a write.
#[derive(Clone, Debug)]
pub(crate) struct BlockingLock {
    pub(crate) key: Bytes,
    /// The transaction's primary key, whose state determines the transaction's status.
    pub(crate) primary: Bytes,
    /// The start timestamp, which identifies the transaction.
    pub(crate) start_ts: u64,
    /// The lock's time to live, counted from `start_ts`.
    pub(crate) ttl_ms: u64,
}

/// The status of a lock's transaction, as it concerns the caller that encountered the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LockStatus {
    /// The transaction is running, but the store has pushed its commit timestamp past the reader's
    /// timestamp. The reader cannot see its writes, whatever its outcome.
    PushedPastReader,
    /// The transaction has this status.
    Txn(TxnStatus),
}

/// What the caller should do after [`LockResolver::resolve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// The lock was removed. Retry at once.
    Removed,
    /// The transaction will commit after the reader's timestamp. Read past the lock.
    Bypass,
    /// The transaction is still running. Retry later.
    Wait,
}

/// Queries the status of transactions and resolves their locks. A query rolls back a transaction whose TTL
/// has expired. Clones share connections.
#[derive(Clone)]
pub struct LockResolver {
    stores: Stores,
}

/// The cluster that holds the transactions: this FlareDB, or the source of an import.
#[derive(Clone)]
enum Stores {
    Local(Router),
    Remote(RemoteCluster),
}

impl Stores {
    /// Sends a request to the region of `key`, with retries.
    async fn call<T, F>(
        &self,
        key: &Bytes,
        attempt: impl Fn(TikvClient<Channel>, Option<kv::Context>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        match self {
            Stores::Local(router) => router.call(key, CallKind::Idempotent, attempt).await,
            Stores::Remote(remote) => {
                let (reply, _region_end) = remote.call(key, attempt).await?;
                Ok(reply)
            }
        }
    }
}

impl std::fmt::Debug for LockResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LockResolver").finish_non_exhaustive()
    }
}

fn status_error_message(error: &kv::KeyError) -> String {
    format!("cannot determine the transaction's status: {error:?}")
}

impl LockResolver {
    /// Creates a resolver that authenticates with `identity`.
    pub fn new(pd: Pd, identity: Option<Identity>) -> LockResolver {
        LockResolver::with_router(Router::new(pd, identity))
    }

    pub(crate) fn with_router(router: Router) -> LockResolver {
        LockResolver {
            stores: Stores::Local(router),
        }
    }

    pub(crate) fn with_remote(remote: RemoteCluster) -> LockResolver {
        LockResolver {
            stores: Stores::Remote(remote),
        }
    }

    /// Removes a lock if its transaction has finished. `read_ts` is the timestamp of the reader that
    /// encountered the lock, or [`NO_READ_TS`] for a writer. `now` is a current timestamp.
    pub(crate) async fn resolve(&self, lock: &kv::LockInfo, read_ts: u64, now: u64) -> Result<Resolution> {
        let lock = BlockingLock {
            key: lock.key.clone(),
            primary: lock.primary_lock.clone(),
            start_ts: lock.lock_version,
            ttl_ms: lock.lock_ttl,
        };
        let commit_ts = match self.status_of_lock(&lock, read_ts, now).await? {
            LockStatus::Txn(TxnStatus::Committed(committed_at)) => committed_at,
            LockStatus::Txn(TxnStatus::RolledBack) => ROLLBACK_TS,
            LockStatus::Txn(TxnStatus::Running) => return Ok(Resolution::Wait),
            LockStatus::PushedPastReader => return Ok(Resolution::Bypass),
        };
        self.resolve_locks_in_region(&lock.key, lock.start_ts, commit_ts)
            .await?;
        Ok(Resolution::Removed)
    }

    /// Returns the status of the transaction `start_ts` whose primary key is `primary`. `now` is a current
    /// timestamp.
    #[hearth_service::boxed]
    pub async fn txn_status(&self, primary: &Bytes, start_ts: u64, now: u64) -> Result<TxnStatus> {
        let request = kv::CheckTxnStatusRequest {
            primary_key: primary.clone(),
            lock_ts: start_ts,
            current_ts: now,
            rollback_if_not_exist: true,
            ..Default::default()
        };
        let status = self.check_txn_status(&request).await?;
        self.interpret_status(status, start_ts, now).await
    }

    /// Returns the status of the transaction that holds `lock`. `read_ts` is the timestamp of the reader that
    /// encountered the lock, or [`NO_READ_TS`] for a writer.
    ///
    /// A transaction whose TTL has not expired is never rolled back.
    pub(crate) async fn status_of_lock(
        &self,
        lock: &BlockingLock,
        read_ts: u64,
        now: u64,
    ) -> Result<LockStatus> {
        let expires_at_ms = physical_ms(lock.start_ts).saturating_add(lock.ttl_ms);
        let request = kv::CheckTxnStatusRequest {
            primary_key: lock.primary.clone(),
            lock_ts: lock.start_ts,
            caller_start_ts: read_ts,
            current_ts: now,
            // Secondary locks may be written before the primary lock, so a missing primary justifies a
            // rollback only after the TTL has expired.
            rollback_if_not_exist: expires_at_ms < physical_ms(now),
            ..Default::default()
        };
        let status = self.check_txn_status(&request).await?;
        let is_primary_missing = status
            .error
            .as_ref()
            .is_some_and(|error| error.txn_not_found.is_some());
        if is_primary_missing {
            // The primary lock may still be written.
            return Ok(LockStatus::Txn(TxnStatus::Running));
        }
        if status.action() == kv::Action::MinCommitTsPushed {
            return Ok(LockStatus::PushedPastReader);
        }
        let txn_status = self.interpret_status(status, lock.start_ts, now).await?;
        Ok(LockStatus::Txn(txn_status))
    }

    /// Resolves a transaction's remaining locks in the region of `key`: commits them at `commit_ts`, or rolls
    /// them back if `commit_ts` is [`ROLLBACK_TS`].
    pub(crate) async fn resolve_locks_in_region(
        &self,
        key: &Bytes,
        start_ts: u64,
        commit_ts: u64,
    ) -> Result<()> {
        let error = self
            .stores
            .call(key, |mut stub, context| async move {
                let request = kv::ResolveLockRequest {
                    context,
                    start_version: start_ts,
                    commit_version: commit_ts,
                    ..Default::default()
                };
                let reply = stub.kv_resolve_lock(request).await?.into_inner();
                Ok(StoreReply::new(reply.region_error, reply.error))
            })
            .await?;
        match error {
            Some(error) => Err(Error::Invalid(status_error_message(&error))),
            None => Ok(()),
        }
    }

    /// Derives a transaction's status from the response for its primary key. For an expired async-commit
    /// transaction, this also checks the secondary keys.
    async fn interpret_status(
        &self,
        status: kv::CheckTxnStatusResponse,
        start_ts: u64,
        now: u64,
    ) -> Result<TxnStatus> {
        if let Some(error) = &status.error {
            return Err(Error::Invalid(status_error_message(error)));
        }
        let Some(lock) = status.lock_info else {
            // Older TiKV releases report a running transaction only by its TTL, without the lock.
            let has_ttl = status.lock_ttl > 0;
            return Ok(match status.commit_version {
                ROLLBACK_TS if has_ttl => TxnStatus::Running,
                ROLLBACK_TS => TxnStatus::RolledBack,
                committed_at => TxnStatus::Committed(committed_at),
            });
        };
        // The primary key is still locked. The store itself rolls back an expired two-phase transaction. An
        // expired async-commit transaction may have committed, which only its secondary keys can tell.
        let expires_at_ms = physical_ms(start_ts).saturating_add(lock.lock_ttl);
        let is_expired = expires_at_ms < physical_ms(now);
        if !lock.use_async_commit || !is_expired {
            return Ok(TxnStatus::Running);
        }
        self.async_commit_status(&lock, start_ts).await
    }

    /// Determines the status of an async-commit transaction from its secondary keys. It counts as committed
    /// once all its keys are prewritten, at the largest `min_commit_ts` of their locks.
    async fn async_commit_status(&self, primary_lock: &kv::LockInfo, start_ts: u64) -> Result<TxnStatus> {
        let mut commit_ts = primary_lock.min_commit_ts;
        for key in &primary_lock.secondaries {
            let reply = self.check_secondary_lock(key, start_ts).await?;
            let Some(secondary_lock) = reply.locks.first() else {
                // The key has no lock, so it is already committed or rolled back. That decides the status.
                return Ok(match reply.commit_ts {
                    ROLLBACK_TS => TxnStatus::RolledBack,
                    committed_at => TxnStatus::Committed(committed_at),
                });
            };
            // In TiKV, a secondary lock without the async-commit flag means that the transaction fell back to
            // two-phase commit. Its secondary keys then do not determine its status.
            let is_remote = matches!(self.stores, Stores::Remote(_));
            if is_remote && !secondary_lock.use_async_commit {
                return Ok(TxnStatus::Running);
            }
            commit_ts = commit_ts.max(secondary_lock.min_commit_ts);
        }
        Ok(TxnStatus::Committed(commit_ts))
    }

    async fn check_txn_status(
        &self,
        request: &kv::CheckTxnStatusRequest,
    ) -> Result<kv::CheckTxnStatusResponse> {
        self.stores
            .call(&request.primary_key, |mut stub, context| async move {
                let request = kv::CheckTxnStatusRequest {
                    context,
                    ..request.clone()
                };
                let reply = stub.kv_check_txn_status(request).await?.into_inner();
                Ok(StoreReply::new(reply.region_error.clone(), reply))
            })
            .await
    }

    async fn check_secondary_lock(
        &self,
        key: &Bytes,
        start_ts: u64,
    ) -> Result<kv::CheckSecondaryLocksResponse> {
        let reply = self
            .stores
            .call(key, |mut stub, context| async move {
                let request = kv::CheckSecondaryLocksRequest {
                    context,
                    keys: vec![key.clone()],
                    start_version: start_ts,
                };
                let reply = stub.kv_check_secondary_locks(request).await?.into_inner();
                Ok(StoreReply::new(reply.region_error.clone(), reply))
            })
            .await?;
        match &reply.error {
            Some(error) => Err(Error::Invalid(status_error_message(error))),
            None => Ok(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::tso::compose;

    use super::*;

    const MIN_COMMIT_TS: u64 = 9;
    /// Values for the `use_async_commit` argument of `locked`.
    const ASYNC_COMMIT: bool = true;
    const TWO_PHASE: bool = false;

    fn unlocked(commit_version: u64, lock_ttl: u64) -> kv::CheckTxnStatusResponse {
        kv::CheckTxnStatusResponse {
            commit_version,
            lock_ttl,
            ..Default::default()
        }
    }

    fn locked(use_async_commit: bool, lock_ttl: u64) -> kv::CheckTxnStatusResponse {
        kv::CheckTxnStatusResponse {
            lock_info: Some(kv::LockInfo {
                use_async_commit,
                lock_ttl,
                min_commit_ts: MIN_COMMIT_TS,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn transaction_is_finished_only_when_its_status_proves_it() {
        // No lock has secondary keys, so nothing connects to this listener.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let pd = Pd::connect(&[listener.local_addr().unwrap().to_string()], None).unwrap();
        let resolver = LockResolver::new(pd, None);
        // The transaction started 100 ms ago, so a TTL of 99 ms has expired and one of 100 ms has not.
        let start_ts = compose(1_000, 0);
        let now = compose(1_100, 0);
        let failed = kv::CheckTxnStatusResponse {
            error: Some(kv::KeyError::default()),
            ..Default::default()
        };
        // An expected status of `None` stands for an error.
        for (status, expected) in [
            (failed, None),
            // Without a lock, the commit timestamp decides, or else the TTL.
            (unlocked(0, 0), Some(TxnStatus::RolledBack)),
            (unlocked(0, 1), Some(TxnStatus::Running)),
            (unlocked(7, 0), Some(TxnStatus::Committed(7))),
            // An expired two-phase lock is left for the store to roll back.
            (locked(TWO_PHASE, 99), Some(TxnStatus::Running)),
            // An async commit is decided here, but only once its lock has expired.
            (locked(ASYNC_COMMIT, 100), Some(TxnStatus::Running)),
            (
                locked(ASYNC_COMMIT, 99),
                Some(TxnStatus::Committed(MIN_COMMIT_TS)),
            ),
        ] {
            let txn_status = resolver.interpret_status(status.clone(), start_ts, now).await;
            assert_eq!(txn_status.ok(), expected, "{status:?}");
        }
    }
}
