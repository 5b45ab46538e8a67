//! What became of transactions: asked at their keys, as every client does that meets a lock.

use bytes::Bytes;
use flaredb_core::tso::physical_ms;
use hearth_service::tls::Identity;

use crate::router::Router;
use crate::wire::kvrpcpb as kv;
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

/// Asks for fates. A transaction whose time is over is ended by the question. Clones share connections.
#[derive(Clone)]
pub struct Fates(Router);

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
        Fates(Router::new(pd, identity))
    }

    /// The fate of the transaction `start_ts`, by the key that decides. `now`: a timestamp of now.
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
            .call(key, true, |mut stub, context| async move {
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
                (Some(sealed), _) => latest = latest.max(sealed.min_commit_ts),
                (None, 0) => return Ok(Fate::RolledBack),
                (None, at) => return Ok(Fate::Committed(at)),
            }
        }
        Ok(Fate::Committed(latest))
    }

    async fn status(&self, request: &kv::CheckTxnStatusRequest) -> Result<kv::CheckTxnStatusResponse> {
        self.0
            .call(&request.primary_key, true, |mut stub, context| async move {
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
            .call(key, true, |mut stub, context| async move {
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
