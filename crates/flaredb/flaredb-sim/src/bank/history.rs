//! The history of a bank run, and four checks of it:
//!
//! - Timestamps are unique and increasing.
//! - The accounts in each audit sum to zero.
//! - Each read sees exactly the transfers that committed at or before its timestamp.
//! - The dependency graph has no cycle that snapshot isolation forbids (Adya's thesis, 4.3). The `adya` crate
//!   checks this without using timestamps.
//!
//! An account is a list of numbers, and transfer `n` appends `n` to one account and `-n` to another of the
//! same branch (a group of accounts). An audit is a read-only transaction that reads all accounts of a
//! branch.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

/// Time limit for the cycle search. A search that times out fails the check.
const CYCLE_SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The outcome of a transaction, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    /// Committed at this timestamp.
    Committed(u64),
    Aborted,
}

#[derive(Debug)]
struct Read {
    account: u64,
    ts: u64,
    list: Vec<i64>,
}

#[derive(Debug, Default)]
struct Transaction {
    reads: Vec<Read>,
    /// Pairs of account and appended element. Empty for an audit.
    appends: Vec<(u64, i64)>,
    /// `None` if the outcome is unknown.
    outcome: Option<TxnOutcome>,
}

/// All transactions of a run.
#[derive(Debug, Default)]
pub struct History {
    transactions: BTreeMap<i64, Transaction>,
    /// Transaction IDs in real-time order. Each appears once when its transaction begins, and again when it
    /// ends.
    begins_and_ends: Vec<i64>,
    timestamps: BTreeSet<u64>,
    /// The first timestamp that was issued twice or out of order.
    bad_timestamp: Option<u64>,
    event_counts: BTreeMap<&'static str, u64>,
    ended_count: u64,
}

impl History {
    /// Returns the number of transactions that began.
    pub fn transaction_count(&self) -> u64 {
        self.transactions.len() as u64
    }

    /// Returns the number of transactions that are known to have committed or aborted.
    pub fn ended_count(&self) -> u64 {
        self.ended_count
    }

    /// Returns how often each notable case occurred, such as a one-phase commit or the rollback of another
    /// client's lock.
    pub fn event_counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.event_counts
    }

    pub(super) fn count_event(&mut self, kind: &'static str) {
        *self.event_counts.entry(kind).or_default() += 1;
    }

    pub(super) fn latest_ts(&self) -> u64 {
        self.timestamps.last().copied().unwrap_or(0)
    }

    /// Records that the oracle issued `ts`. It must be unique and greater than `latest_issued`, the latest
    /// timestamp at the time of the request.
    pub(super) fn record_timestamp(&mut self, latest_issued: u64, ts: u64) {
        if ts <= latest_issued || !self.timestamps.insert(ts) {
            self.bad_timestamp.get_or_insert(ts);
        }
    }

    /// Records the start of a transfer between `accounts`. Returns the transaction's ID.
    pub(super) fn begin_transfer(&mut self, accounts: [u64; 2]) -> i64 {
        let [from, to] = accounts;
        let txn_id = self.begin();
        self.transactions.entry(txn_id).or_default().appends = vec![(from, txn_id), (to, -txn_id)];
        txn_id
    }

    /// Records the start of an audit. Returns the transaction's ID.
    pub(super) fn begin_audit(&mut self) -> i64 {
        self.begin()
    }

    fn begin(&mut self) -> i64 {
        let txn_id = self.transaction_count().cast_signed() + 1;
        self.transactions.insert(txn_id, Transaction::default());
        self.begins_and_ends.push(txn_id);
        txn_id
    }

    pub(super) fn record_read(&mut self, txn_id: i64, account: u64, ts: u64, list: Vec<i64>) {
        self.transactions
            .entry(txn_id)
            .or_default()
            .reads
            .push(Read { account, ts, list });
    }

    pub(super) fn end(&mut self, txn_id: i64, outcome: TxnOutcome) {
        self.transactions.entry(txn_id).or_default().outcome = Some(outcome);
        self.begins_and_ends.push(txn_id);
        self.ended_count += 1;
    }

    /// Runs all checks, and returns the first violation of snapshot isolation.
    pub fn check(&self) -> Result<(), String> {
        if let Some(ts) = self.bad_timestamp {
            return Err(format!(
                "the timestamp {ts} was given twice, or after a later one"
            ));
        }
        self.check_sums()?;
        self.check_snapshots()?;
        self.check_cycles()
    }

    fn check_sums(&self) -> Result<(), String> {
        let is_audit = |txn: &Transaction| txn.appends.is_empty();
        let finished_audits = self
            .transactions
            .values()
            .filter(|txn| is_audit(txn) && txn.outcome.is_some());
        for audit in finished_audits {
            let sum: i64 = audit.reads.iter().flat_map(|read| &read.list).sum();
            if sum != 0 {
                return Err(format!(
                    "the accounts of a snapshot sum to {sum}: {:?}",
                    audit.reads
                ));
            }
        }
        Ok(())
    }

    fn check_snapshots(&self) -> Result<(), String> {
        // A read may or may not see a transfer whose outcome is unknown, so such transfers are left out.
        let mut appends_by_account: BTreeMap<u64, Vec<(i64, TxnOutcome)>> = BTreeMap::new();
        for txn in self.transactions.values() {
            let Some(outcome) = txn.outcome else { continue };
            for (account, element) in &txn.appends {
                appends_by_account
                    .entry(*account)
                    .or_default()
                    .push((*element, outcome));
            }
        }
        for read in self.transactions.values().flat_map(|txn| &txn.reads) {
            for (element, outcome) in appends_by_account.get(&read.account).into_iter().flatten() {
                let is_visible = matches!(outcome, TxnOutcome::Committed(at) if *at <= read.ts);
                if read.list.contains(element) != is_visible {
                    return Err(format!("{element} is {outcome:?}, and there was a {read:?}"));
                }
            }
        }
        Ok(())
    }

    /// Converts the history to Jepsen's format, which has one operation for the beginning of a transaction
    /// and one for its end. Each transaction counts as a process of its own.
    fn operations(&self) -> Vec<Value> {
        // A transaction with an unknown outcome never ends, so it gets an end after all the others.
        let unfinished = self.transactions.iter().filter(|(_, txn)| txn.outcome.is_none());
        let unfinished_ids = unfinished.map(|(txn_id, _)| txn_id);

        let mut begun = BTreeSet::new();
        let mut operations = Vec::new();
        for txn_id in self.begins_and_ends.iter().chain(unfinished_ids) {
            let txn = &self.transactions[txn_id];
            let is_begin = begun.insert(*txn_id);
            let kind = if is_begin {
                "invoke"
            } else {
                match txn.outcome {
                    Some(TxnOutcome::Committed(_)) => "ok",
                    Some(TxnOutcome::Aborted) => "fail",
                    // Jepsen's type for an unknown outcome.
                    None => "info",
                }
            };

            let mut steps = Vec::new();
            for read in &txn.reads {
                // Only the end of a committed transaction reports what was read.
                let has_committed = !is_begin && matches!(txn.outcome, Some(TxnOutcome::Committed(_)));
                let list = if has_committed { Some(&read.list) } else { None };
                steps.push(json!(["r", read.account, list]));
            }
            for (account, element) in &txn.appends {
                steps.push(json!(["append", account, element]));
            }
            operations.push(json!({"type": kind, "process": txn_id, "value": steps}));
        }
        operations
    }

    fn check_cycles(&self) -> Result<(), String> {
        let history = adya::History::from_json(&Value::from(self.operations()).to_string())
            .map_err(|e| e.to_string())?;
        let options = adya::Opts {
            models: vec!["strong-snapshot-isolation".into()],
            timeout: CYCLE_SEARCH_TIMEOUT,
            ..adya::Opts::default()
        };
        let report = adya::check(&history, adya::Workload::ListAppend, &options);
        if report.valid == adya::Valid::True {
            return Ok(());
        }
        let first = report.anomalies.values().flatten().next();
        Err(format!(
            "{:?}: {}",
            report.anomaly_types,
            first.map_or("", |anomaly| &anomaly.explanation)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE_AUDIT_TS: u64 = 5;
    const AUDIT_TS: u64 = 10;
    const AFTER_AUDIT_TS: u64 = 15;

    // What an audit may read from the two accounts. The transfer has the ID 1, so it appends 1 and -1.
    const WHOLE_TRANSFER: [&[i64]; 2] = [&[1], &[-1]];
    const HALF_TRANSFER: [&[i64]; 2] = [&[1], &[]];
    const NO_TRANSFER: [&[i64]; 2] = [&[], &[]];

    /// Builds a history of one transfer between two accounts, followed by an audit that reads `lists`.
    fn audited_history(outcome: Option<TxnOutcome>, lists: [&[i64]; 2]) -> History {
        let mut history = History::default();
        let transfer = history.begin_transfer([0, 1]);
        if let Some(outcome) = outcome {
            history.end(transfer, outcome);
        }
        let audit = history.begin_audit();
        for (account, list) in (0..).zip(lists) {
            history.record_read(audit, account, AUDIT_TS, list.to_vec());
        }
        history.end(audit, TxnOutcome::Committed(AUDIT_TS));
        history
    }

    /// Returns the names of the checks that reject the [`audited_history`].
    fn failed_checks(outcome: Option<TxnOutcome>, lists: [&[i64]; 2]) -> Vec<&'static str> {
        let history = audited_history(outcome, lists);
        let verdicts = [
            ("sums", history.check_sums()),
            ("snapshots", history.check_snapshots()),
            ("cycles", history.check_cycles()),
        ];
        let failures = verdicts.into_iter().filter(|(_, verdict)| verdict.is_err());
        failures.map(|(name, _)| name).collect()
    }

    #[test]
    fn each_check_detects_its_own_anomalies() {
        let committed_at = |ts| Some(TxnOutcome::Committed(ts));
        let unknown_outcome = None;
        assert!(failed_checks(committed_at(BEFORE_AUDIT_TS), WHOLE_TRANSFER).is_empty());
        assert!(failed_checks(unknown_outcome, WHOLE_TRANSFER).is_empty());
        assert_eq!(
            failed_checks(committed_at(BEFORE_AUDIT_TS), HALF_TRANSFER),
            ["sums", "snapshots", "cycles"],
            "half a transfer"
        );
        assert_eq!(
            failed_checks(Some(TxnOutcome::Aborted), WHOLE_TRANSFER),
            ["snapshots", "cycles"],
            "an aborted read"
        );
        assert_eq!(
            failed_checks(committed_at(AFTER_AUDIT_TS), WHOLE_TRANSFER),
            ["snapshots"],
            "a read of the future"
        );
        // The timestamps allow this read, but the transfer had ended before the audit began.
        assert_eq!(
            failed_checks(committed_at(AFTER_AUDIT_TS), NO_TRANSFER),
            ["cycles"],
            "a stale read"
        );
    }
}
