//! What became of transactions: asked at their keys, as every client does that meets a lock.

use bytes::Bytes;
use flaredb_core::tso::physical_ms;
use hearth_service::tls::Identity;
use tonic::transport::Channel;

use crate::remote::Remote;
use crate::router::{Attempt, Router};
use crate::wire::kvrpcpb as kv;
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Pd, Result};

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its time is not over: it may yet be committed.
    Running,
    /// It was committed at this timestamp.
    Committed(u64),
    /// It never will be.
    RolledBack,
}

/// A lock that stands in somebody's way.
#[derive(Clone, Debug)]
pub(crate) struct Met {
    pub(crate) key: Bytes,
    /// The key that decides over the transaction.
    pub(crate) primary: Bytes,
    /// The transaction.
    pub(crate) start_ts: u64,
    /// How long it holds, from `start_ts` on.
    pub(crate) ttl_ms: u64,
}

/// What to do after meeting a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// It is gone: try again.
    Removed,
    /// Its transaction will commit after the reader's timestamp: read past it.
    Bypass,
    /// Its transaction is running: try again later.
    Wait,
}

/// Asks for fates. A transaction whose time is over is ended by the question. Clones share connections.
#[derive(Clone)]
pub struct Fates(Stores);

/// Whose transactions they are.
#[derive(Clone)]
enum Stores {
    Own(Router),
    Remote(Remote),
}

impl Stores {
    /// One call at the region of `key`, repeated until it is answered.
    async fn call<T, F>(
        &self,
        key: &Bytes,
        attempt: impl Fn(TikvClient<Channel>, Option<kv::Context>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Attempt<T>>,
    {
        match self {
            Stores::Own(router) => router.call(key, true, attempt).await,
            Stores::Remote(remote) => Ok(remote.call(key, attempt).await?.0),
        }
    }
}

impl std::fmt::Debug for Fates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fates").finish_non_exhaustive()
    }
}

fn refused(error: &kv::KeyError) -> String {
    format!("cannot determine the transaction's status: {error:?}")
}

impl Fates {
    /// Asks as the holder of this certificate.
    pub fn new(pd: Pd, identity: Option<Identity>) -> Fates {
        Fates::with_router(Router::new(pd, identity))
    }

    pub(crate) fn with_router(router: Router) -> Fates {
        Fates(Stores::Own(router))
    }

    pub(crate) fn of_remote(remote: Remote) -> Fates {
        Fates(Stores::Remote(remote))
    }

    /// Removes a lock whose transaction is over. `ts` is the timestamp of the reader that met it, or 0 for a writer.
    pub(crate) async fn resolve(&self, lock: &kv::LockInfo, ts: u64, now: u64) -> Result<Resolution> {
        let lock = Met {
            key: lock.key.clone(),
            primary: lock.primary_lock.clone(),
            start_ts: lock.lock_version,
            ttl_ms: lock.lock_ttl,
        };
        let commit_ts = match self.met(&lock, ts, now).await? {
            Some(Fate::Committed(at)) => at,
            Some(Fate::RolledBack) => 0,
            Some(Fate::Running) => return Ok(Resolution::Wait),
            None => return Ok(Resolution::Bypass),
        };
        self.end(&lock.key, lock.start_ts, commit_ts).await?;
        Ok(Resolution::Removed)
    }

    /// The fate of the transaction `start_ts`, by the key that decides. `now`: a timestamp of now.
    #[hearth_service::boxed]
    pub async fn of(&self, primary: &Bytes, start_ts: u64, now: u64) -> Result<Fate> {
        let request = kv::CheckTxnStatusRequest {
            primary_key: primary.clone(),
            lock_ts: start_ts,
            current_ts: now,
            rollback_if_not_exist: true,
            ..Default::default()
        };
        let status = self.status(&request).await?;
        self.judge(status, start_ts, now).await
    }

    /// The same for a reader of the timestamp `ts` who has met the transaction's lock (0: for somebody who wants to write).
    /// `None`: it runs, and will be committed behind the reader. One whose time is not over is never ended.
    pub(crate) async fn met(&self, lock: &Met, ts: u64, now: u64) -> Result<Option<Fate>> {
        let end_ms = physical_ms(lock.start_ts).saturating_add(lock.ttl_ms);
        let request = kv::CheckTxnStatusRequest {
            primary_key: lock.primary.clone(),
            lock_ts: lock.start_ts,
            caller_start_ts: ts,
            current_ts: now,
            // Its other locks may be there before that of the key that decides.
            rollback_if_not_exist: end_ms < physical_ms(now),
            ..Default::default()
        };
        let status = self.status(&request).await?;
        let absent = status
            .error
            .as_ref()
            .is_some_and(|error| error.txn_not_found.is_some());
        if absent {
            return Ok(Some(Fate::Running));
        }
        if status.action() == kv::Action::MinCommitTsPushed {
            return Ok(None);
        }
        self.judge(status, lock.start_ts, now).await.map(Some)
    }

    /// Ends what is left of a transaction in the region of `key`, by its fate: `commit_ts`, or 0 when it was rolled back.
    pub(crate) async fn end(&self, key: &Bytes, start_ts: u64, commit_ts: u64) -> Result<()> {
        let error = self
            .0
            .call(key, |mut stub, context| async move {
                let request = kv::ResolveLockRequest {
                    context,
                    start_version: start_ts,
                    commit_version: commit_ts,
                    ..Default::default()
                };
                let reply = stub.kv_resolve_lock(request).await?.into_inner();
                Ok((reply.region_error, String::new(), reply.error))
            })
            .await?;
        error.map_or(Ok(()), |error| Err(Error::Invalid(refused(&error))))
    }

    async fn judge(&self, status: kv::CheckTxnStatusResponse, start_ts: u64, now: u64) -> Result<Fate> {
        if let Some(error) = &status.error {
            return Err(Error::Invalid(refused(error)));
        }
        let Some(lock) = status.lock_info else {
            return Ok(match status.commit_version {
                // Older TiKV releases report a running transaction only by its TTL.
                0 if status.lock_ttl > 0 => Fate::Running,
                0 => Fate::RolledBack,
                at => Fate::Committed(at),
            });
        };
        let end_ms = physical_ms(start_ts).saturating_add(lock.lock_ttl);
        if !lock.use_async_commit || end_ms >= physical_ms(now) {
            return Ok(Fate::Running);
        }
        // Committed without a commit: when all its keys are sealed, at the latest seal.
        let mut latest = lock.min_commit_ts;
        for key in &lock.secondaries {
            let found = self.secondary(key, start_ts).await?;
            match (found.locks.first(), found.commit_ts) {
                // In TiKV such a transaction has fallen back to two phases, and its other keys do not decide it.
                (Some(lock), _) if !lock.use_async_commit && matches!(self.0, Stores::Remote(_)) => {
                    return Ok(Fate::Running);
                }
                (Some(sealed), _) => latest = latest.max(sealed.min_commit_ts),
                (None, 0) => return Ok(Fate::RolledBack),
                (None, at) => return Ok(Fate::Committed(at)),
            }
        }
        Ok(Fate::Committed(latest))
    }

    async fn status(&self, request: &kv::CheckTxnStatusRequest) -> Result<kv::CheckTxnStatusResponse> {
        self.0
            .call(&request.primary_key, |mut stub, context| async move {
                let request = kv::CheckTxnStatusRequest {
                    context,
                    ..request.clone()
                };
                let reply = stub.kv_check_txn_status(request).await?.into_inner();
                Ok((reply.region_error.clone(), String::new(), reply))
            })
            .await
    }

    async fn secondary(&self, key: &Bytes, start_ts: u64) -> Result<kv::CheckSecondaryLocksResponse> {
        let reply = self
            .0
            .call(key, |mut stub, context| async move {
                let request = kv::CheckSecondaryLocksRequest {
                    context,
                    keys: vec![key.clone()],
                    start_version: start_ts,
                };
                let reply = stub.kv_check_secondary_locks(request).await?.into_inner();
                Ok((reply.region_error.clone(), String::new(), reply))
            })
            .await?;
        match &reply.error {
            Some(error) => Err(Error::Invalid(refused(error))),
            None => Ok(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::tso::compose;

    use super::*;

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
                min_commit_ts: 9,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn a_transaction_is_over_only_when_its_status_proves_it() {
        // No lock has secondary keys, so nothing connects to this listener.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let pd = Pd::connect(&[listener.local_addr().unwrap().to_string()], None).unwrap();
        let fates = Fates::new(pd, None);
        let start_ts = compose(1_000, 0);
        let now = compose(1_100, 0);
        let failed = kv::CheckTxnStatusResponse {
            error: Some(kv::KeyError::default()),
            ..Default::default()
        };
        for (status, expected) in [
            (failed, None),
            (unlocked(0, 0), Some(Fate::RolledBack)),
            (unlocked(0, 1), Some(Fate::Running)),
            (unlocked(7, 0), Some(Fate::Committed(7))),
            (locked(false, 99), Some(Fate::Running)),
            (locked(true, 100), Some(Fate::Running)),
            (locked(true, 99), Some(Fate::Committed(9))),
        ] {
            let fate = fates.judge(status.clone(), start_ts, now).await;
            assert_eq!(fate.ok(), expected, "{status:?}");
        }
    }
}
