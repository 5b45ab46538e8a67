//! The transactional calls of a store, over a log and a clock that the simulator supplies.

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

/// A call of kvproto about a key; it may be made again.
#[derive(Clone, Debug)]
pub enum Call {
    /// Reads at a timestamp, past the locks of these transactions.
    Get(u64, Vec<u64>),
    /// Takes a pessimistic lock.
    Claim(PessimisticLock),
    /// Locks and writes; whether it commits at once, and the latest timestamp for a commit without the client.
    Prewrite(Prewrite, bool, u64),
    /// Commits: start and commit timestamp.
    Commit(u64, u64),
    /// Rolls a transaction back.
    Rollback(u64),
    /// Asks at the primary.
    Check(CheckStatus),
    /// Asks at a secondary of an asynchronous commit.
    Secondary(u64),
    /// Ends a lock by its transaction's fate: start and commit timestamp (0: rolled back).
    Resolve(u64, u64),
}

/// What the answers to all of them have.
#[derive(Clone, Debug, Default)]
pub struct Said {
    /// The first error.
    pub error: Option<kv::KeyError>,
    /// What was read or claimed; empty: nothing.
    pub value: Bytes,
    /// The lock that was asked for.
    pub lock: Option<kv::LockInfo>,
    /// When it was committed; 0: it was not.
    pub commit_ts: u64,
    /// Of a prewrite: the seal of an asynchronous commit; 0: none.
    pub min_commit_ts: u64,
    /// It will be committed behind who asked.
    pub is_pushed: bool,
}

/// The leader of a region, as one request sees it. `None` is always: no answer.
pub trait Leader {
    /// Puts an entry through the log; the machine's answer.
    fn propose(&self, entry: Bytes) -> impl Future<Output = Option<Bytes>>;
    /// The store, once a read is confirmed.
    fn confirm(&self) -> impl Future<Output = Option<Stand>>;
    /// A timestamp from the placement driver.
    fn timestamp(&self) -> impl Future<Output = u64>;
}

/// A request that a store has admitted.
#[derive(Debug)]
pub struct Request<L> {
    /// Where.
    pub leader: L,
    /// Its region's number.
    pub region: u64,
    /// And version.
    pub version: u64,
    /// A bug of the store.
    pub planted: Option<Planted>,
}

impl<L: Leader> Request<L> {
    /// Answers a call. `None`: no answer, or an error of the region.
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
