//! A Percolator client that follows the same steps as TiKV's client-go. At random, it stalls or abandons a
//! transaction between two steps.

use std::cell::RefCell;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb::{LockInfo, Op};
use flaredb_core::tso::{compose, physical_ms};
use flaredb_core::txn::{CheckStatus, Mutation, PessimisticLock, Prewrite};
use testkit::sim::SimRng;

use super::history::{End, History};
use super::{ACCOUNTS, Call, Database, Said, TRANSACTIONS_PER_BRANCH, appended, elements, key};

/// Maximum number of attempts at one call, and at resolving the locks on one key.
const ATTEMPTS: usize = 8;
const PAUSE_MS: u64 = 100;
/// Maximum lock TTL. It is short, so that many locks expire while their clients are still running.
const MAX_TTL_MS: u64 = 800;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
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
    pub async fn act(&mut self) {
        let branch = self.history.borrow().transactions() / TRANSACTIONS_PER_BRANCH;
        if self.rng.chance(300) {
            self.audit(branch).await;
            return;
        }
        let from = self.rng.below(ACCOUNTS);
        let to = (from + self.rng.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let accounts = [from, to].map(|account| branch * ACCOUNTS + account);
        let number = self.history.borrow_mut().begin(Some(accounts));
        if let Some(end) = self.transfer(number, accounts).await {
            self.history.borrow_mut().end(number, end);
        }
    }

    /// Audits every branch that was used. Returns whether all of them could be read.
    pub async fn audit_all(&mut self) -> bool {
        let last = self.history.borrow().transactions() / TRANSACTIONS_PER_BRANCH;
        for branch in 0..=last {
            if self.audit(branch).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Reads all accounts of a branch at one timestamp.
    async fn audit(&mut self, branch: u64) -> Option<()> {
        let number = self.history.borrow_mut().begin(None);
        let ts = self.timestamp().await;
        for account in branch * ACCOUNTS..(branch + 1) * ACCOUNTS {
            self.read(number, account, ts).await?;
        }
        self.note("Audited");
        self.history.borrow_mut().end(number, End::Committed(ts));
        Some(())
    }

    fn note(&self, kind: &'static str) {
        self.history.borrow_mut().note(kind);
    }

    async fn timestamp(&self) -> u64 {
        let before = self.history.borrow().latest_ts();
        let ts = self.database.timestamp().await;
        self.history.borrow_mut().stamped(before, ts);
        ts
    }

    /// Sends a call, sometimes after a random stall, and retries it until there is a response.
    async fn call(&mut self, key: &Bytes, call: Call) -> Option<Said> {
        if self.rng.chance(30) {
            self.database.pause(self.rng.below(MAX_TTL_MS)).await;
        }
        for _ in 0..ATTEMPTS {
            if let Some(said) = self.database.attempt(key, &call).await {
                return Some(said);
            }
            self.database.pause(PAUSE_MS).await;
        }
        None
    }

    async fn read(&mut self, number: i64, account: u64, ts: u64) -> Option<Bytes> {
        let mut passed = Vec::new();
        for _ in 0..ATTEMPTS {
            let said = self.call(&key(account), Call::Get(ts, passed.clone())).await?;
            let Some(error) = said.error else {
                self.history
                    .borrow_mut()
                    .read(number, account, ts, elements(&said.value));
                return Some(said.value);
            };
            let lock = error.locked?;
            if self.resolve(&lock, ts).await? {
                passed.push(lock.lock_version);
            }
        }
        None
    }

    /// Resolves a lock if its transaction has ended, and otherwise waits briefly. Returns `true` if the
    /// transaction was pushed to commit after `ts`, so that the reader may bypass the lock.
    async fn resolve(&mut self, lock: &LockInfo, ts: u64) -> Option<bool> {
        let start_ts = lock.lock_version;
        let now_ts = self.timestamp().await;
        let is_expired = physical_ms(start_ts) + lock.lock_ttl < physical_ms(now_ts);
        let check = CheckStatus {
            primary: lock.primary_lock.clone(),
            start_ts,
            caller_start_ts: ts,
            now_ts,
            roll_back_absent: is_expired,
            for_pessimistic: false,
            verify_primary: true,
        };
        let status = self.call(&lock.primary_lock, Call::Check(check)).await?;
        let commit_ts = match status.lock {
            _ if status.is_pushed => {
                self.note("LockPushed");
                return Some(true);
            }
            None if status.error.is_none() => status.commit_ts,
            Some(primary) if primary.use_async_commit && is_expired => self.fate_of_sealed(&primary).await?,
            _ => {
                self.database.pause(PAUSE_MS).await;
                return Some(false);
            }
        };
        self.call(&lock.key, Call::Resolve(start_ts, commit_ts)).await?;
        self.note(if commit_ts == 0 {
            "LockRolledBack"
        } else {
            "LockCommitted"
        });
        Some(false)
    }

    /// Determines the commit timestamp of an async-commit transaction from its secondaries. Returns 0 if it
    /// was rolled back.
    ///
    /// If every key is still locked, the transaction is committed at the highest `min_commit_ts`. Otherwise
    /// the first unlocked key has the outcome.
    async fn fate_of_sealed(&mut self, primary: &LockInfo) -> Option<u64> {
        let mut latest = primary.min_commit_ts;
        for key in &primary.secondaries {
            let said = self.call(key, Call::Secondary(primary.lock_version)).await?;
            match said.lock {
                Some(lock) => latest = latest.max(lock.min_commit_ts),
                None => return Some(said.commit_ts),
            }
        }
        Some(latest)
    }

    async fn transfer(&mut self, number: i64, accounts: [u64; 2]) -> Option<End> {
        let start_ts = self.timestamp().await;
        let claimed = self.rng.chance(250);
        let mut prewrite = Prewrite {
            primary: key(accounts[0]),
            secondaries: vec![key(accounts[1])],
            start_ts,
            ttl_ms: self.rng.between(1, MAX_TTL_MS) >> self.rng.below(3),
            min_commit_ts: start_ts + 1,
            ..Prewrite::default()
        };
        let mut mutations = Vec::new();
        for (account, element) in accounts.into_iter().zip([number, -number]) {
            let value = if claimed {
                self.claim(&mut prewrite, key(account)).await
            } else {
                self.read(number, account, start_ts).await
            };
            let Some(value) = value else {
                return Some(End::Aborted);
            };
            mutations.push(Mutation {
                op: flaredb_core::txn::Op::Put.into(),
                key: key(account),
                value: appended(&value, element),
                claimed,
            });
        }
        let end = self.commit(&Transfer { prewrite, mutations }).await?;
        if claimed && end != End::Aborted {
            self.note("Pessimistic");
        }
        Some(end)
    }

    /// Takes a pessimistic lock on `key` and returns its latest value.
    async fn claim(&mut self, of: &mut Prewrite, key: Bytes) -> Option<Bytes> {
        of.for_update_ts = self.timestamp().await;
        of.min_commit_ts = of.for_update_ts + 1;
        let claim = PessimisticLock {
            keys: vec![key.clone()],
            primary: of.primary.clone(),
            start_ts: of.start_ts,
            ttl_ms: of.ttl_ms,
            for_update_ts: of.for_update_ts,
            min_commit_ts: of.min_commit_ts,
            ..PessimisticLock::default()
        };
        let said = self.call(&key, Call::Claim(claim)).await?;
        let Some(error) = said.error else {
            return Some(said.value);
        };
        self.resolve(&error.locked?, 0).await;
        None
    }

    async fn commit(&mut self, transfer: &Transfer) -> Option<End> {
        let Prewrite {
            primary,
            secondaries,
            start_ts,
            ..
        } = &transfer.prewrite;
        let way = match self.rng.below(5) {
            0 if self.database.are_together(primary, &secondaries[0]).await => Way::OnePhase,
            0..=2 => Way::Asynchronous,
            _ => Way::TwoPhases,
        };
        let max_commit_ts = self.timestamp().await + compose(MAX_TTL_MS >> self.rng.below(6), 0);
        let mut batches: Vec<_> = transfer
            .mutations
            .chunks(if way == Way::OnePhase { 2 } else { 1 })
            .collect();
        // Real clients send the prewrites concurrently, so the secondary sometimes arrives first.
        batches.rotate_left(self.rng.chance(300).into());
        let mut seals = Vec::new();
        for batch in batches {
            let prewrite = Prewrite {
                mutations: batch.to_vec(),
                async_commit: way == Way::Asynchronous,
                ..transfer.prewrite.clone()
            };
            let call = Call::Prewrite(prewrite, way == Way::OnePhase, max_commit_ts);
            let said = self.call(&batch[0].key, call).await?;
            if let Some(error) = said.error {
                return self.abort(transfer, &batch[0].key, error.locked).await;
            }
            if said.commit_ts != 0 {
                self.note("OnePhase");
                return Some(End::Committed(said.commit_ts));
            }
            seals.push(said.min_commit_ts);
            // Sometimes simulate a client crash after a prewrite.
            if self.rng.chance(30) {
                return None;
            }
        }
        // A `min_commit_ts` of 0 means that the prewrite did not use async commit, so the primary needs a
        // second phase.
        let end = if seals.contains(&0) {
            self.commit_primary(primary, *start_ts).await?
        } else {
            self.note("Asynchronous");
            End::Committed(seals.into_iter().max()?)
        };
        for mutation in &transfer.mutations {
            // Skip some commits, so that other clients find the locks and resolve them.
            if let (End::Committed(at), true) = (end, self.rng.chance(850)) {
                self.call(&mutation.key, Call::Commit(*start_ts, at)).await;
            }
        }
        Some(end)
    }

    /// Aborts after a prewrite was refused. An earlier attempt at the same prewrite may have succeeded, or
    /// may still be in flight, so the abort is certain only once that key is rolled back.
    async fn abort(&mut self, transfer: &Transfer, refused: &Bytes, met: Option<LockInfo>) -> Option<End> {
        let start_ts = transfer.prewrite.start_ts;
        let asked = self.call(refused, Call::Secondary(start_ts)).await?;
        if asked.lock.is_some() || asked.commit_ts != 0 {
            return None;
        }
        for other in transfer.mutations.iter().filter(|other| other.key != refused) {
            self.call(&other.key, Call::Rollback(start_ts)).await;
        }
        // Readers ignore pessimistic locks, so writers have to resolve them.
        if let Some(lock) = met.filter(|lock| lock.lock_type() == Op::PessimisticLock) {
            self.resolve(&lock, 0).await;
        }
        Some(End::Aborted)
    }

    async fn commit_primary(&mut self, primary: &Bytes, start_ts: u64) -> Option<End> {
        for _ in 0..ATTEMPTS {
            let commit_ts = self.timestamp().await;
            let said = self.call(primary, Call::Commit(start_ts, commit_ts)).await?;
            match said.error {
                None => {
                    self.note("TwoPhases");
                    return Some(End::Committed(said.commit_ts));
                }
                Some(error) if error.commit_ts_expired.is_some() => {}
                Some(_) => return Some(End::Aborted),
            }
        }
        None
    }
}
