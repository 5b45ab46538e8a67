//! Completes a prewrite that also commits: one-phase commit (1PC) or async commit. This module does no I/O.
//!
//! Usually the leader chooses the timestamp and completes the commit in the prewrite's own log entry (see
//! [`crate::decide`]). Where it cannot, or for a retry, a second round follows.
//!
//! For that round, the store fetches a fresh timestamp after the prewrite's locks are applied. What happens
//! next depends on whether that timestamp exceeds the request's `max_commit_ts`:
//!
//! - Within the limit, 1PC commits the locks. Async commit seals them, which fixes their minimum commit
//!   timestamp.
//! - Above the limit, 1PC falls back to a two-phase commit by the client. Async commit fails.
//!
//! The locks are visible before the timestamp is fetched. A reader that missed the locks therefore has an
//! earlier timestamp, and is right not to see the transaction.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::{self, Change, Op, Prewrite, Reader};

use crate::txn_record::{Commit, Rollback, TxnAction, TxnOutcome};

/// The work that remains after a 1PC or async-commit prewrite has written its locks.
#[derive(Debug)]
pub(crate) struct EarlyCommit {
    keys: Vec<Bytes>,
    start_ts: u64,
    /// Upper limit for the commit timestamp, or 0 for no limit.
    max_commit_ts: u64,
    is_async: bool,
}

impl EarlyCommit {
    /// Returns `None` for an ordinary two-phase commit.
    pub(crate) fn for_prewrite(
        prewrite: &Prewrite,
        one_phase: bool,
        max_commit_ts: u64,
    ) -> Option<EarlyCommit> {
        if !one_phase && !prewrite.async_commit {
            return None;
        }
        let locked = prewrite.mutations.iter().filter(|m| m.op() != Op::CheckAbsent);
        Some(EarlyCommit {
            keys: locked.map(|m| m.key.clone()).collect(),
            start_ts: prewrite.start_ts,
            max_commit_ts,
            is_async: prewrite.async_commit,
        })
    }

    pub(crate) fn is_late(&self, now_ts: u64) -> bool {
        self.max_commit_ts != 0 && now_ts > self.max_commit_ts
    }

    /// Returns the changes and the outcome of prewriting and committing at `commit_ts` in one round.
    pub(crate) fn complete<R: Reader>(
        &self,
        reader: &R,
        mut prewritten: Vec<Change>,
        commit_ts: u64,
    ) -> Result<(Vec<Change>, TxnOutcome), R::Error> {
        let mut outcome = TxnOutcome::default();
        if self.is_async {
            txn::seal_prewritten(&mut prewritten, commit_ts);
            outcome.number = commit_ts;
            return Ok((prewritten, outcome));
        }
        outcome.commit_ts = commit_ts;
        Ok((txn::commit_prewritten(reader, prewritten, commit_ts)?, outcome))
    }

    /// Returns the command to propose for the fresh timestamp `now_ts`, or `None` if the client must fall
    /// back to two-phase commit.
    pub(crate) fn action(&self, now_ts: u64) -> Option<TxnAction> {
        let keys = self.keys.clone();
        let start_ts = self.start_ts;
        if self.is_late(now_ts) {
            if !self.is_async {
                return None;
            }
            // An async commit cannot fall back. A reader that finds the primary lock sealed and these locks
            // unsealed rolls the transaction back, so the client must not commit it afterwards.
            //
            // The store therefore proposes that reader's check of the secondary locks itself. The check rolls
            // the transaction back for good, unless an earlier attempt of this prewrite has sealed the locks.
            let check_secondaries = TxnAction::Secondaries(Rollback { keys, start_ts });
            return Some(check_secondaries);
        }
        let commit = Commit {
            keys,
            start_ts,
            commit_ts: now_ts,
        };
        Some(if self.is_async {
            TxnAction::Seal(commit)
        } else {
            TxnAction::Commit(commit)
        })
    }

    /// Derives the prewrite's outcome from `applied`, the outcome of the command from [`EarlyCommit::action`].
    pub(crate) fn outcome(&self, now_ts: u64, applied: TxnOutcome) -> TxnOutcome {
        let is_commit_ts_expired = applied
            .errors
            .iter()
            .any(|error| error.commit_ts_expired.is_some());
        if is_commit_ts_expired {
            // A reader has pushed the minimum commit timestamp past `now_ts`. An empty outcome is that of a
            // plain prewrite, so the client falls back to two-phase commit with a new timestamp.
            return TxnOutcome::default();
        }
        if !self.is_late(now_ts) {
            return applied;
        }

        // A late async commit succeeds only if an earlier attempt has sealed or committed its keys. The check
        // reports a sealed lock with `use_async_commit`, and a `commit_ts` of 0 if nothing is committed.
        let sealed_locks = applied.locks.iter().filter(|lock| lock.use_async_commit);
        let sealed_ts = sealed_locks.map(|lock| lock.min_commit_ts).max().unwrap_or(0);
        let earlier_attempt_ts = sealed_ts.max(applied.commit_ts);
        if earlier_attempt_ts != 0 {
            // Reply as a successful seal does, with the minimum commit timestamp in `number`.
            return TxnOutcome {
                number: earlier_attempt_ts,
                ..TxnOutcome::default()
            };
        }
        let too_late = kv::KeyError {
            // The transaction's locks are gone. JuiceFS restarts a transaction only if the message contains
            // TiKV's name for this error.
            retryable: "the transaction could not be committed before its max_commit_ts; restart it (TxnLockNotFound)"
                .to_owned(),
            ..Default::default()
        };
        TxnOutcome {
            errors: vec![too_late],
            ..TxnOutcome::default()
        }
    }
}
