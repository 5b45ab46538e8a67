//! A store's transactional request handling, on a log and a timestamp source that the simulator supplies.
//!
//! A one-phase or async commit is an *early commit*: the store completes it as part of the prewrite. For an
//! async commit, that means to *seal* the locks, which fixes their minimum commit timestamp.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::{self, CheckStatus, PessimisticLock, Prewrite};
use prost::Message;
use tonic::Status;

use super::{PlantedBug, SimulatedStore};
use crate::decide::{self, Replica};
use crate::early_commit::EarlyCommit;
use crate::mvcc::Mvcc;
use crate::record::{Command, CommandAction, Outcome};
use crate::session::{ReadKeys, Release, Sessions};
use crate::store::{ReadView, Refusal};
use crate::tables::Tables;
use crate::txn_apply::error_to_wire;
use crate::txn_record::{Commit, Resolve, Rollback, TxnAction, TxnDecision, TxnOutcome};

/// A kvproto request for one key. It is safe to repeat.
#[derive(Clone, Debug)]
pub enum TxnCall {
    /// Reads a value, given the read timestamp and the start timestamps of the transactions whose locks are
    /// ignored.
    Get(u64, Vec<u64>),
    /// Takes a pessimistic lock.
    PessimisticLock(PessimisticLock),
    /// Prewrites, given the request, whether to commit in one phase, and the `max_commit_ts` of an early
    /// commit.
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

/// The response to any [`TxnCall`].
#[derive(Clone, Debug, Default)]
pub struct TxnCallResponse {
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

/// Interval at which a request checks whether the latches that it waits for have been released.
const LATCH_POLL_MS: u64 = 2;
/// Number of such checks after which the request gives up.
const MAX_LATCH_POLLS: u32 = 250;

/// The Raft host of the store that serves a request. A result of `None` or `false` means that there was no
/// response.
pub trait Host {
    /// Returns the current term if the store leads the request's region.
    fn leader_term(&self) -> Option<u64>;
    /// Proposes a log entry and returns the state machine's response.
    fn propose(&self, entry: Bytes) -> impl Future<Output = Option<Bytes>>;
    fn read_barrier(&self) -> impl Future<Output = bool>;
    /// Fetches a timestamp from the placement driver.
    fn timestamp(&self) -> impl Future<Output = u64>;
    /// Sleeps for `ms` milliseconds.
    fn pause(&self, ms: u64) -> impl Future<Output = ()>;
}

/// A request that a store has admitted.
#[derive(Debug)]
pub struct Request<H> {
    pub store: SimulatedStore,
    pub host: H,
    /// The region's ID.
    pub region: u64,
    /// The region's version when the store admitted the request. At another version, the request fails.
    pub version: u64,
    /// Whether the store knows that the cluster's upgrade is finalized.
    pub may_decide: bool,
}

impl<H: Host> Replica for Request<H> {
    const TWO_ROUND_COMMITS: u32 = 2;

    fn store_id(&self) -> u64 {
        self.store.store
    }

    fn region_id(&self) -> u64 {
        self.region
    }

    fn tables(&self) -> &Tables {
        &self.store.tables
    }

    fn sessions(&self) -> &Sessions {
        &self.store.registry.sessions
    }

    fn may_decide(&self) -> bool {
        self.may_decide
    }

    fn leader_term(&self) -> Result<u64, Refusal> {
        self.host.leader_term().ok_or_else(region_error)
    }

    fn view(&self) -> Result<ReadView, Refusal> {
        let snapshot = self.tables().snapshot()?;
        let region = self.tables().region_in(&snapshot, self.region)?;
        let region = region.filter(|region| region.epoch.version == self.version);
        let region = region.ok_or_else(region_error)?;
        Ok(ReadView { snapshot, region })
    }

    async fn propose(&self, action: CommandAction) -> Result<Outcome, Refusal> {
        let command = Command {
            version: self.version,
            now_s: 1,
            action: Some(action),
        };
        let response = self.host.propose(command.encode_to_vec().into()).await;
        match response.and_then(|response| Outcome::decode(response).ok()) {
            None => Err(Status::deadline_exceeded("the outcome is unknown").into()),
            Some(outcome) if outcome.stale => Err(region_error()),
            Some(outcome) => Ok(outcome),
        }
    }

    async fn read_barrier(&self) -> Result<(), Refusal> {
        let has_passed = self.host.read_barrier().await;
        has_passed.then_some(()).ok_or_else(region_error)
    }

    async fn timestamp(&self) -> Result<u64, Refusal> {
        Ok(self.host.timestamp().await)
    }

    async fn wait_for(&self, release: &Release) -> bool {
        for _ in 0..MAX_LATCH_POLLS {
            self.host.pause(LATCH_POLL_MS).await;
            if release.has_happened() {
                return true;
            }
        }
        false
    }
}

fn region_error() -> Refusal {
    Refusal::Region(Box::default())
}

impl<H: Host> Request<H> {
    /// Serves a call. Returns `None` if there is no response or a region error.
    pub async fn serve(&self, key: &Bytes, call: TxnCall) -> Option<TxnCallResponse> {
        let keys = vec![key.clone()];
        let action = match call {
            TxnCall::Get(ts, ignored_locks) => return self.get(key, ts, &ignored_locks).await,
            TxnCall::Prewrite(prewrite, one_phase, max_commit_ts) => {
                let outcome = self.prewrite(prewrite, one_phase, max_commit_ts).await?;
                return Some(to_response(outcome));
            }
            TxnCall::PessimisticLock(lock) => TxnAction::Claim(lock),
            TxnCall::Commit(start_ts, commit_ts) => TxnAction::Commit(Commit {
                keys,
                start_ts,
                commit_ts,
            }),
            TxnCall::Rollback(start_ts) => TxnAction::Rollback(Rollback { keys, start_ts }),
            TxnCall::Check(check) => TxnAction::Check(check),
            // The check needs the same arguments as a rollback, and so shares its message type.
            TxnCall::Secondary(start_ts) => TxnAction::Secondaries(Rollback { keys, start_ts }),
            TxnCall::Resolve(start_ts, commit_ts) => {
                let decisions = vec![TxnDecision { start_ts, commit_ts }];
                TxnAction::Resolve(Resolve { keys, decisions })
            }
        };
        self.propose_txn(action).await.map(to_response)
    }

    async fn propose_txn(&self, action: TxnAction) -> Option<TxnOutcome> {
        let early_commit = None;
        decide::execute(self, action, early_commit).await.ok()
    }

    /// Writes the locks, and then completes an early commit as the real handler does.
    async fn prewrite(&self, prewrite: Prewrite, one_phase: bool, max_commit_ts: u64) -> Option<TxnOutcome> {
        let early_commit = EarlyCommit::for_prewrite(&prewrite, one_phase, max_commit_ts);
        let start_ts = prewrite.start_ts;
        let prewritten = decide::execute(self, TxnAction::Prewrite(prewrite), early_commit.as_ref())
            .await
            .ok()?;
        if !prewritten.errors.is_empty() || prewritten.has_committed_early() {
            return Some(prewritten);
        }
        let Some(early_commit) = early_commit else {
            // This is an ordinary two-phase commit, which the client completes.
            return Some(prewritten);
        };

        let now_ts = match self.store.planted {
            Some(PlantedBug::CommitInThePast) => start_ts + 1,
            _ => self.host.timestamp().await,
        };
        let Some(action) = early_commit.action(now_ts) else {
            // A one-phase commit is past its `max_commit_ts`. The client falls back to a two-phase commit.
            return Some(prewritten);
        };
        // An async commit past its `max_commit_ts` must be rolled back by a check of its secondary locks. The
        // planted bug skips that check.
        let is_late_async_commit = matches!(action, TxnAction::Secondaries(_));
        if is_late_async_commit && self.store.planted == Some(PlantedBug::LateSealFallsBack) {
            return Some(prewritten);
        }
        let applied = self.propose_txn(action).await?;
        Some(early_commit.outcome(now_ts, applied))
    }

    async fn get(&self, key: &Bytes, ts: u64, ignored_locks: &[u64]) -> Option<TxnCallResponse> {
        let is_untracked = match self.store.planted {
            Some(PlantedBug::UntrackedRead) => self.host.leader_term().is_some(),
            Some(PlantedBug::UntrackedFollowerRead) => self.host.leader_term().is_none(),
            _ => false,
        };
        // A read of the newest values is not tracked.
        let tracked_ts = if is_untracked { u64::MAX } else { ts };
        let keys = ReadKeys::Listed(std::slice::from_ref(key));
        let view = decide::view_at(self, tracked_ts, keys).await.ok()?;
        let mvcc = Mvcc::new(self.tables(), &view.snapshot);
        let mut result = txn::get(&mvcc, key, ts, ignored_locks).ok()?;
        if self.store.planted == Some(PlantedBug::ReadPastLocks)
            && let Err(txn::KeyError::Locked(_, lock)) = &result
        {
            result = txn::get(&mvcc, key, ts, &[lock.start_ts]).ok()?;
        }
        let mut response = TxnCallResponse::default();
        match result {
            Ok(value) => response.value = value.unwrap_or_default(),
            Err(error) => response.error = Some(error_to_wire(&error)),
        }
        Some(response)
    }
}

fn to_response(outcome: TxnOutcome) -> TxnCallResponse {
    TxnCallResponse {
        is_pushed: outcome.action() == kv::Action::MinCommitTsPushed,
        min_commit_ts: outcome.min_commit_ts(),
        error: outcome.errors.into_iter().next(),
        value: outcome
            .values
            .into_iter()
            .find_map(|entry| entry.value)
            .unwrap_or_default(),
        lock: outcome.locks.into_iter().next(),
        commit_ts: outcome.commit_ts,
    }
}
