//! The second half of a prewrite that also commits: in one phase, or asynchronously. No I/O.
//!
//! ```text
//!   locks are in the log --> a timestamp of now --> in time:  commit them (one phase), or seal them (asynchronous)
//!                                               '-> too late: the client commits (one phase), or it fails (asynchronous)
//! ```
//! The locks can be seen before the timestamp is taken, so it is later than that of every reader who has not seen them.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::{Op, Prewrite};

use crate::txn_record::{Commit, Rollback, TxnAct, TxnOutcome};

/// What is left to do when a prewrite has its locks.
#[derive(Debug)]
pub(crate) struct EarlyCommit {
    keys: Vec<Bytes>,
    start_ts: u64,
    /// 0: any time.
    max_commit_ts: u64,
    is_async: bool,
}

impl EarlyCommit {
    /// `None`: the client commits in two phases.
    pub(crate) fn of(prewrite: &Prewrite, one_phase: bool, max_commit_ts: u64) -> Option<EarlyCommit> {
        let locked = prewrite.mutations.iter().filter(|m| m.op() != Op::CheckAbsent);
        (one_phase || prewrite.async_commit).then(|| EarlyCommit {
            keys: locked.map(|m| m.key.clone()).collect(),
            start_ts: prewrite.start_ts,
            max_commit_ts,
            is_async: prewrite.async_commit,
        })
    }

    fn is_late(&self, now_ts: u64) -> bool {
        self.max_commit_ts != 0 && now_ts > self.max_commit_ts
    }

    /// What goes through the log. `None`: nothing, and the client commits in two phases.
    pub(crate) fn act(&self, now_ts: u64) -> Option<TxnAct> {
        let keys = self.keys.clone();
        let start_ts = self.start_ts;
        if self.is_late(now_ts) {
            // Whoever finds the primary sealed and these not rolls the transaction back, so its client must not commit it. Asking as
            // such a reader does ends it for good, unless an earlier attempt has sealed them.
            return self
                .is_async
                .then_some(TxnAct::Secondaries(Rollback { keys, start_ts }));
        }
        let commit = Commit {
            keys,
            start_ts,
            commit_ts: now_ts,
        };
        Some(if self.is_async {
            TxnAct::Seal(commit)
        } else {
            TxnAct::Commit(commit)
        })
    }

    /// The prewrite's outcome, by that of [`EarlyCommit::act`].
    pub(crate) fn outcome(&self, now_ts: u64, applied: TxnOutcome) -> TxnOutcome {
        if applied
            .errors
            .iter()
            .any(|error| error.commit_ts_expired.is_some())
        {
            // A reader has pushed it behind the timestamp: the client commits in two phases, with a new one.
            return TxnOutcome::default();
        }
        if !self.is_late(now_ts) {
            return applied;
        }
        let seals = applied.locks.iter().filter(|lock| lock.use_async_commit);
        let sealed_ts = seals.fold(applied.commit_ts, |latest, lock| latest.max(lock.min_commit_ts));
        let too_late = (sealed_ts == 0).then(|| kv::KeyError {
            // Its locks are gone, and JuiceFS restarts a transaction only if the message has TiKV's name for that.
            retryable: "the transaction could not be committed before its max_commit_ts; restart it (TxnLockNotFound)"
                .to_owned(),
            ..Default::default()
        });
        TxnOutcome {
            number: sealed_ts,
            errors: too_late.into_iter().collect(),
            ..TxnOutcome::default()
        }
    }
}
