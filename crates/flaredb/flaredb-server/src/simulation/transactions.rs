//! A store's transactional request handling, on a log and a timestamp source that the simulator supplies.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::{self, CheckStatus, PessimisticLock, Prewrite};
use prost::Message;

use super::{Planted, Stand};
use crate::early_commit::EarlyCommit;
use crate::mvcc::Mvcc;
use crate::record::{Act, Command, Outcome};
use crate::txn_apply::error_to_wire;
use crate::txn_record::{Commit, Fate, Resolve, Rollback, TxnAct, TxnCommand, TxnOutcome};

/// A kvproto request for one key. It is safe to repeat.
#[derive(Clone, Debug)]
pub enum Call {
    /// Reads at a timestamp, ignoring the locks of the listed transactions.
    Get(u64, Vec<u64>),
    /// Takes a pessimistic lock.
    Claim(PessimisticLock),
    /// Prewrites. The other fields are whether to commit in one phase, and the `max_commit_ts` of a one-phase
    /// or async commit.
    Prewrite(Prewrite, bool, u64),
    /// Commits, given the start and commit timestamps.
    Commit(u64, u64),
    /// Rolls back the transaction with this start timestamp.
    Rollback(u64),
    /// Checks a transaction's status at its primary key.
    Check(CheckStatus),
    /// Checks a secondary lock of the async commit with this start timestamp.
    Secondary(u64),
    /// Resolves a lock, given the start and commit timestamps. A commit timestamp of 0 rolls it back.
    Resolve(u64, u64),
}

/// The response to any [`Call`].
#[derive(Clone, Debug, Default)]
pub struct Said {
    /// The first error.
    pub error: Option<kv::KeyError>,
    /// The value that was read or locked, or empty if there is none.
    pub value: Bytes,
    /// The lock that a status check found.
    pub lock: Option<kv::LockInfo>,
    /// The commit timestamp, or 0 if the transaction is not committed.
    pub commit_ts: u64,
    /// The minimum commit timestamp with which an async-commit prewrite was sealed, or 0.
    pub min_commit_ts: u64,
    /// Whether the transaction's minimum commit timestamp was pushed past the caller's.
    pub is_pushed: bool,
}

/// The leader of a region, as one request sees it. A result of `None` means that there was no response.
pub trait Leader {
    /// Proposes a log entry and returns the state machine's response.
    fn propose(&self, entry: Bytes) -> impl Future<Output = Option<Bytes>>;
    /// Waits for a read barrier and returns the store to read from.
    fn confirm(&self) -> impl Future<Output = Option<Stand>>;
    /// Fetches a timestamp from the placement driver.
    fn timestamp(&self) -> impl Future<Output = u64>;
}

/// A request that a store has admitted.
#[derive(Debug)]
pub struct Request<L> {
    /// The leader that serves the request.
    pub leader: L,
    /// The region's ID.
    pub region: u64,
    /// The region version at which the request was admitted.
    pub version: u64,
    /// The bug to inject, if any.
    pub planted: Option<Planted>,
}

impl<L: Leader> Request<L> {
    /// Serves a call. Returns `None` if there is no response or a region error.
    pub async fn serve(&self, key: &Bytes, call: Call) -> Option<Said> {
        let keys = vec![key.clone()];
        let act = match call {
            Call::Get(ts, passed) => return self.get(key, ts, &passed).await,
            Call::Prewrite(prewrite, one_phase, max_commit_ts) => {
                return self.prewrite(prewrite, one_phase, max_commit_ts).await.map(said);
            }
            Call::Claim(claim) => TxnAct::Claim(claim),
            Call::Commit(start_ts, commit_ts) => TxnAct::Commit(Commit {
                keys,
                start_ts,
                commit_ts,
            }),
            Call::Rollback(start_ts) => TxnAct::Rollback(Rollback { keys, start_ts }),
            Call::Check(check) => TxnAct::Check(check),
            Call::Secondary(start_ts) => TxnAct::Secondaries(Rollback { keys, start_ts }),
            Call::Resolve(start_ts, commit_ts) => {
                let fates = vec![Fate { start_ts, commit_ts }];
                TxnAct::Resolve(Resolve { keys, fates })
            }
        };
        self.put_through(act).await.map(said)
    }

    async fn put_through(&self, act: TxnAct) -> Option<TxnOutcome> {
        let command = Command {
            version: self.version,
            now_s: 1,
            act: Some(Act::Txn(TxnCommand { act: Some(act) })),
        };
        let answer = self.leader.propose(command.encode_to_vec().into()).await?;
        Outcome::decode(answer).ok()?.txn
    }

    async fn prewrite(&self, prewrite: Prewrite, one_phase: bool, max_commit_ts: u64) -> Option<TxnOutcome> {
        let early = EarlyCommit::of(&prewrite, one_phase, max_commit_ts);
        let start_ts = prewrite.start_ts;
        let outcome = self.put_through(TxnAct::Prewrite(prewrite)).await?;
        let Some(early) = early.filter(|_| outcome.errors.is_empty()) else {
            return Some(outcome);
        };
        let now_ts = match self.planted {
            Some(Planted::CommitInThePast) => start_ts + 1,
            _ => self.leader.timestamp().await,
        };
        match early.act(now_ts) {
            Some(TxnAct::Secondaries(_)) if self.planted == Some(Planted::LateSealFallsBack) => Some(outcome),
            Some(act) => Some(early.outcome(now_ts, self.put_through(act).await?)),
            None => Some(outcome),
        }
    }

    async fn get(&self, key: &Bytes, ts: u64, passed: &[u64]) -> Option<Said> {
        let tables = self.leader.confirm().await?.tables;
        let picture = tables.engine.snapshot().ok()?;
        let region = tables.region_in(&picture, self.region).ok()?;
        region.filter(|region| region.epoch.version == self.version)?;
        let mvcc = Mvcc::new(&tables, &picture);
        let mut found = txn::get(&mvcc, key, ts, passed).ok()?;
        if let (Err(txn::KeyError::Locked(_, lock)), Some(Planted::ReadPastLocks)) = (&found, self.planted) {
            found = txn::get(&mvcc, key, ts, &[lock.start_ts]).ok()?;
        }
        Some(Said {
            error: found.as_ref().err().map(error_to_wire),
            value: found.ok().flatten().unwrap_or_default(),
            ..Said::default()
        })
    }
}

fn said(outcome: TxnOutcome) -> Said {
    Said {
        is_pushed: outcome.action() == kv::Action::MinCommitTsPushed,
        error: outcome.errors.into_iter().next(),
        value: outcome
            .values
            .into_iter()
            .find_map(|found| found.value)
            .unwrap_or_default(),
        lock: outcome.locks.into_iter().next(),
        commit_ts: outcome.commit_ts,
        min_commit_ts: outcome.number,
    }
}
