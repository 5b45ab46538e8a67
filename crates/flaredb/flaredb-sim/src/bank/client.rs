//! A Percolator client that follows the same steps as TiKV's client-go. At random, it stalls or abandons a
//! transaction between two steps.
//!
//! An account is a list of numbers, and a branch is a group of accounts. Transfer `n` appends `n` to one
//! account and `-n` to another of the same branch. An audit reads all accounts of a branch.

use std::cell::RefCell;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb::{LockInfo, Op};
use flaredb_core::tso::{compose, physical_ms};
use flaredb_core::txn::{CheckStatus, Mutation, PessimisticLock, Prewrite};
use testkit::sim::SimRng;

use super::history::{History, TxnOutcome};
use super::{
    ACCOUNTS_PER_BRANCH, Database, TRANSACTIONS_PER_BRANCH, TxnCall, TxnCallResponse, account_key,
    append_element, decode_elements,
};

/// Maximum number of attempts at one call, and at resolving the locks on one key.
const MAX_ATTEMPTS: usize = 8;
const RETRY_DELAY_MS: u64 = 100;
/// The read timestamp that a writer passes when it resolves a lock. A writer has no read to protect, so it
/// does not push the lock's transaction to a later commit timestamp.
const NO_READ_TS: u64 = 0;
/// The commit timestamp of a transaction that is running or was rolled back.
const NOT_COMMITTED: u64 = 0;
/// The `min_commit_ts` with which a store answers a prewrite that does not use async commit.
const NOT_ASYNC_COMMIT: u64 = 0;
/// Maximum lock TTL. It is short, so that many locks expire while their clients are still running.
const MAX_TTL_MS: u64 = 800;

// The probabilities of the client's random choices.
const AUDIT_PER_MILLE: u64 = 300;
const PESSIMISTIC_PER_MILLE: u64 = 250;
const STALL_PER_MILLE: u64 = 30;
const SECONDARY_FIRST_PER_MILLE: u64 = 300;
const CRASH_PER_MILLE: u64 = 30;
const SEND_COMMIT_PER_MILLE: u64 = 850;

/// What a reader does next about a lock that blocked it.
enum LockAction {
    /// Read past the lock, whose transaction was pushed to commit after the read.
    Bypass,
    Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitProtocol {
    TwoPhases,
    Asynchronous,
    OnePhase,
}

/// A transfer that has read its accounts and is ready to commit.
struct Transfer {
    /// Template for the prewrite requests, without mutations.
    prewrite: Prewrite,
    /// The primary key's mutation comes first.
    mutations: Vec<Mutation>,
}

/// A bank client. Its methods return `None` when it gives up or simulates a crash. The outcome of the
/// transaction is then unknown.
#[derive(Debug)]
pub struct Client<'a, D> {
    database: D,
    history: &'a RefCell<History>,
    rng: SimRng,
}

impl<'a, D: Database> Client<'a, D> {
    /// Creates a client that records its operations and their results in `history`.
    pub fn new(database: D, history: &'a RefCell<History>, seed: u64) -> Self {
        let rng = SimRng::new(seed);
        Client {
            database,
            history,
            rng,
        }
    }

    /// Runs one random transaction: a transfer, or an audit of the current branch.
    pub async fn run_transaction(&mut self) {
        let branch = self.history.borrow().transaction_count() / TRANSACTIONS_PER_BRANCH;
        if self.rng.chance(AUDIT_PER_MILLE) {
            self.audit(branch).await;
            return;
        }
        let from = self.rng.below(ACCOUNTS_PER_BRANCH);
        // The offset is at least 1, so the two accounts differ.
        let to = (from + self.rng.between(1, ACCOUNTS_PER_BRANCH - 1)) % ACCOUNTS_PER_BRANCH;
        let accounts = [from, to].map(|account| branch * ACCOUNTS_PER_BRANCH + account);
        let txn_id = self.history.borrow_mut().begin_transfer(accounts);
        if let Some(outcome) = self.transfer(txn_id, accounts).await {
            self.history.borrow_mut().end(txn_id, outcome);
        }
    }

    /// Audits every branch that was used. Returns whether all of them could be read.
    pub async fn audit_all(&mut self) -> bool {
        let last = self.history.borrow().transaction_count() / TRANSACTIONS_PER_BRANCH;
        for branch in 0..=last {
            if self.audit(branch).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Reads all accounts of a branch at one timestamp. Returns `None` if an account could not be read.
    async fn audit(&mut self, branch: u64) -> Option<()> {
        let txn_id = self.history.borrow_mut().begin_audit();
        let ts = self.timestamp().await;
        for account in branch * ACCOUNTS_PER_BRANCH..(branch + 1) * ACCOUNTS_PER_BRANCH {
            self.read(txn_id, account, ts).await?;
        }
        self.count_event("Audited");
        self.history.borrow_mut().end(txn_id, TxnOutcome::Committed(ts));
        Some(())
    }

    fn count_event(&self, kind: &'static str) {
        self.history.borrow_mut().count_event(kind);
    }

    async fn timestamp(&self) -> u64 {
        let latest_issued = self.history.borrow().latest_ts();
        let ts = self.database.timestamp().await;
        self.history.borrow_mut().record_timestamp(latest_issued, ts);
        ts
    }

    /// Sends a call, sometimes after a random stall, and retries it until there is a response.
    async fn call(&mut self, key: &Bytes, call: TxnCall) -> Option<TxnCallResponse> {
        if self.rng.chance(STALL_PER_MILLE) {
            self.database.pause(self.rng.below(MAX_TTL_MS)).await;
        }
        for _ in 0..MAX_ATTEMPTS {
            if let Some(response) = self.database.attempt(key, &call).await {
                return Some(response);
            }
            self.database.pause(RETRY_DELAY_MS).await;
        }
        None
    }

    /// Reads an account at `ts`, resolving the locks that are in the way, and records the read.
    async fn read(&mut self, txn_id: i64, account: u64, ts: u64) -> Option<Bytes> {
        let mut bypassed_locks = Vec::new();
        for _ in 0..MAX_ATTEMPTS {
            let response = self
                .call(&account_key(account), TxnCall::Get(ts, bypassed_locks.clone()))
                .await?;
            let Some(error) = response.error else {
                self.history
                    .borrow_mut()
                    .record_read(txn_id, account, ts, decode_elements(&response.value));
                return Some(response.value);
            };
            // A lock is the only error that a retry can get past.
            let lock = error.locked?;
            match self.resolve(&lock, ts).await? {
                LockAction::Bypass => bypassed_locks.push(lock.lock_version),
                LockAction::Retry => {}
            }
        }
        None
    }

    /// Resolves a lock if its transaction has ended, and otherwise waits briefly. Returns `None` if a request
    /// fails.
    async fn resolve(&mut self, lock: &LockInfo, read_ts: u64) -> Option<LockAction> {
        let start_ts = lock.lock_version;
        let now_ts = self.timestamp().await;
        let is_expired = physical_ms(start_ts) + lock.lock_ttl < physical_ms(now_ts);
        let check = CheckStatus {
            primary: lock.primary_lock.clone(),
            start_ts,
            caller_start_ts: read_ts,
            now_ts,
            roll_back_absent: is_expired,
            for_pessimistic: false,
            verify_primary: true,
        };
        let status = self.call(&lock.primary_lock, TxnCall::Check(check)).await?;
        if status.is_pushed {
            self.count_event("LockPushed");
            return Some(LockAction::Bypass);
        }
        let is_primary_unlocked = status.lock.is_none() && status.error.is_none();
        let commit_ts = if is_primary_unlocked {
            // The transaction has committed or was rolled back.
            status.commit_ts
        } else if let Some(primary_lock) = status.lock
            && primary_lock.use_async_commit
            && is_expired
        {
            // An expired async-commit transaction may have committed even though its primary is still locked.
            self.async_commit_ts(&primary_lock).await?
        } else {
            // The transaction is still running, or its status could not be determined.
            self.database.pause(RETRY_DELAY_MS).await;
            return Some(LockAction::Retry);
        };
        self.call(&lock.key, TxnCall::Resolve(start_ts, commit_ts))
            .await?;
        self.count_event(if commit_ts == NOT_COMMITTED {
            "LockRolledBack"
        } else {
            "LockCommitted"
        });
        Some(LockAction::Retry)
    }

    /// Determines the commit timestamp of an async-commit transaction from its secondaries. Returns
    /// [`NOT_COMMITTED`] if it was rolled back.
    ///
    /// If every key is still locked, the transaction is committed at the highest `min_commit_ts`. Otherwise
    /// the first unlocked key has the outcome.
    async fn async_commit_ts(&mut self, primary: &LockInfo) -> Option<u64> {
        let mut latest = primary.min_commit_ts;
        for key in &primary.secondaries {
            let response = self.check_or_roll_back(key, primary.lock_version).await?;
            match response.lock {
                Some(lock) => latest = latest.max(lock.min_commit_ts),
                None => return Some(response.commit_ts),
            }
        }
        Some(latest)
    }

    /// Returns the lock or the commit timestamp that the transaction `start_ts` has on `key`. If it has
    /// neither, the store rolls the key back, so that a late prewrite fails.
    async fn check_or_roll_back(&mut self, key: &Bytes, start_ts: u64) -> Option<TxnCallResponse> {
        self.call(key, TxnCall::Secondary(start_ts)).await
    }

    /// Returns a random lock TTL. It is halved up to twice, so that short TTLs are more likely.
    fn random_ttl_ms(&mut self) -> u64 {
        let ttl_ms = self.rng.between(1, MAX_TTL_MS);
        let halvings = self.rng.below(3);
        ttl_ms >> halvings
    }

    async fn transfer(&mut self, txn_id: i64, accounts: [u64; 2]) -> Option<TxnOutcome> {
        let start_ts = self.timestamp().await;
        let is_pessimistic = self.rng.chance(PESSIMISTIC_PER_MILLE);
        let mut prewrite = Prewrite {
            primary: account_key(accounts[0]),
            secondaries: vec![account_key(accounts[1])],
            start_ts,
            ttl_ms: self.random_ttl_ms(),
            min_commit_ts: start_ts + 1,
            ..Prewrite::default()
        };
        let mut mutations = Vec::new();
        for (account, element) in accounts.into_iter().zip([txn_id, -txn_id]) {
            let value = if is_pessimistic {
                self.lock_for_update(&mut prewrite, account_key(account)).await
            } else {
                self.read(txn_id, account, start_ts).await
            };
            // Nothing has been prewritten yet, so a failure here is certainly an abort.
            let Some(value) = value else {
                return Some(TxnOutcome::Aborted);
            };
            mutations.push(Mutation {
                op: flaredb_core::txn::Op::Put.into(),
                key: account_key(account),
                value: append_element(&value, element),
                has_pessimistic_lock: is_pessimistic,
            });
        }
        let outcome = self.commit(&Transfer { prewrite, mutations }).await?;
        if is_pessimistic && outcome != TxnOutcome::Aborted {
            self.count_event("Pessimistic");
        }
        Some(outcome)
    }

    /// Takes a pessimistic lock on `key` and returns its latest value. Sets the timestamps in `prewrite` to
    /// match the lock.
    async fn lock_for_update(&mut self, prewrite: &mut Prewrite, key: Bytes) -> Option<Bytes> {
        prewrite.for_update_ts = self.timestamp().await;
        prewrite.min_commit_ts = prewrite.for_update_ts + 1;
        let lock_request = PessimisticLock {
            keys: vec![key.clone()],
            primary: prewrite.primary.clone(),
            start_ts: prewrite.start_ts,
            ttl_ms: prewrite.ttl_ms,
            for_update_ts: prewrite.for_update_ts,
            min_commit_ts: prewrite.min_commit_ts,
            ..PessimisticLock::default()
        };
        let response = self.call(&key, TxnCall::PessimisticLock(lock_request)).await?;
        let Some(error) = response.error else {
            return Some(response.value);
        };
        // Give up, but first resolve the conflicting lock for the sake of later transactions.
        let conflicting_lock = error.locked?;
        self.resolve(&conflicting_lock, NO_READ_TS).await;
        None
    }

    /// Picks one-phase commit, async commit or two-phase commit, with odds of 1 : 2 : 2. One-phase commit
    /// needs both keys in one region, and is otherwise replaced by async commit.
    async fn choose_protocol(&mut self, primary: &Bytes, secondary: &Bytes) -> CommitProtocol {
        let roll = self.rng.below(5);
        if roll == 0 && self.database.in_same_region(primary, secondary).await {
            CommitProtocol::OnePhase
        } else if roll <= 2 {
            CommitProtocol::Asynchronous
        } else {
            CommitProtocol::TwoPhases
        }
    }

    /// Returns a random `max_commit_ts`, the deadline of an async or one-phase commit. It is often too tight:
    /// a one-phase commit then falls back to two phases, and an async commit fails.
    async fn random_max_commit_ts(&mut self) -> u64 {
        let now_ts = self.timestamp().await;
        let halvings = self.rng.below(6);
        let allowed_ms = MAX_TTL_MS >> halvings;
        let logical = 0;
        now_ts + compose(allowed_ms, logical)
    }

    async fn commit(&mut self, transfer: &Transfer) -> Option<TxnOutcome> {
        let Prewrite {
            primary,
            secondaries,
            start_ts,
            ..
        } = &transfer.prewrite;
        let protocol = self.choose_protocol(primary, &secondaries[0]).await;
        let is_one_phase = protocol == CommitProtocol::OnePhase;
        let max_commit_ts = self.random_max_commit_ts().await;

        // Phase one: prewrite both keys.
        let keys_per_request = if is_one_phase { 2 } else { 1 };
        let mut batches: Vec<_> = transfer.mutations.chunks(keys_per_request).collect();
        // Real clients send the prewrites concurrently, so the secondary sometimes arrives first.
        if self.rng.chance(SECONDARY_FIRST_PER_MILLE) {
            batches.rotate_left(1);
        }
        let mut min_commit_timestamps = Vec::new();
        for batch in batches {
            let prewrite = Prewrite {
                mutations: batch.to_vec(),
                async_commit: protocol == CommitProtocol::Asynchronous,
                ..transfer.prewrite.clone()
            };
            let call = TxnCall::Prewrite(prewrite, is_one_phase, max_commit_ts);
            let response = self.call(&batch[0].key, call).await?;
            if let Some(error) = response.error {
                return self.abort(transfer, &batch[0].key, error.locked).await;
            }
            let has_committed_in_one_phase = response.commit_ts != NOT_COMMITTED;
            if has_committed_in_one_phase {
                self.count_event("OnePhase");
                return Some(TxnOutcome::Committed(response.commit_ts));
            }
            min_commit_timestamps.push(response.min_commit_ts);
            // Sometimes simulate a client crash after a prewrite.
            if self.rng.chance(CRASH_PER_MILLE) {
                return None;
            }
        }

        // Phase two. An async commit is complete once all keys are prewritten. Otherwise, committing the
        // primary decides.
        let is_async_commit = !min_commit_timestamps.contains(&NOT_ASYNC_COMMIT);
        let outcome = if is_async_commit {
            self.count_event("Asynchronous");
            TxnOutcome::Committed(min_commit_timestamps.into_iter().max()?)
        } else {
            self.commit_primary(primary, *start_ts).await?
        };
        self.commit_remaining_locks(transfer, outcome).await;
        Some(outcome)
    }

    /// Replaces the locks of a committed transfer with commit records. Skips some at random, so that other
    /// clients find those locks and resolve them.
    async fn commit_remaining_locks(&mut self, transfer: &Transfer, outcome: TxnOutcome) {
        let start_ts = transfer.prewrite.start_ts;
        for mutation in &transfer.mutations {
            let sends_commit = self.rng.chance(SEND_COMMIT_PER_MILLE);
            if sends_commit && let TxnOutcome::Committed(commit_ts) = outcome {
                self.call(&mutation.key, TxnCall::Commit(start_ts, commit_ts))
                    .await;
            }
        }
    }

    /// Aborts after a prewrite was refused. An earlier attempt at the same prewrite may have succeeded, or
    /// may still be in flight, so the abort is certain only once that key is rolled back.
    async fn abort(
        &mut self,
        transfer: &Transfer,
        refused_key: &Bytes,
        conflicting_lock: Option<LockInfo>,
    ) -> Option<TxnOutcome> {
        let start_ts = transfer.prewrite.start_ts;
        let status = self.check_or_roll_back(refused_key, start_ts).await?;
        let has_earlier_attempt_succeeded = status.lock.is_some() || status.commit_ts != NOT_COMMITTED;
        if has_earlier_attempt_succeeded {
            // The transaction may still commit, so its outcome is unknown.
            return None;
        }
        for other in transfer.mutations.iter().filter(|other| other.key != refused_key) {
            self.call(&other.key, TxnCall::Rollback(start_ts)).await;
        }
        // Readers ignore pessimistic locks, so writers have to resolve them.
        if let Some(lock) = conflicting_lock
            && lock.lock_type() == Op::PessimisticLock
        {
            self.resolve(&lock, NO_READ_TS).await;
        }
        Some(TxnOutcome::Aborted)
    }

    async fn commit_primary(&mut self, primary: &Bytes, start_ts: u64) -> Option<TxnOutcome> {
        for _ in 0..MAX_ATTEMPTS {
            let commit_ts = self.timestamp().await;
            let response = self.call(primary, TxnCall::Commit(start_ts, commit_ts)).await?;
            match response.error {
                None => {
                    self.count_event("TwoPhases");
                    return Some(TxnOutcome::Committed(response.commit_ts));
                }
                // A reader has pushed the minimum commit timestamp. Retry with a newer one.
                Some(error) if error.commit_ts_expired.is_some() => {}
                Some(_) => return Some(TxnOutcome::Aborted),
            }
        }
        None
    }
}
