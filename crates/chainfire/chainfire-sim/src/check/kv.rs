//! Checks the key-value history. Acknowledged writes must follow both log order and real-time order. A read
//! must equal the model's state at its revision, and a linearizable read must not be older than anything
//! acknowledged before it began.
//!
//! The *model* is a simple reference store on which the Raft log was replayed. A command is *dropped* if its
//! client was told that it will never be applied.

use std::collections::BTreeMap;

use chainfire_core::OpError;

use crate::ops::ClientRequest;
use crate::records::{NOT_APPLIED, Outcome, Record, RunHistory, revision_of};
use crate::replay::Replay;

pub(super) fn check(history: &RunHistory<'_>, replay: &Replay) -> Result<(), String> {
    check_dropped_not_applied(history, replay)?;
    for record in history.operations {
        check_response(record, replay).map_err(|reason| format!("{reason}: {record:?}"))?;
    }
    check_real_time_order(history.operations)?;
    check_monotonic_reads(history.operations)
}

/// Checks that no command that was reported as dropped appears in the log.
fn check_dropped_not_applied(history: &RunHistory<'_>, replay: &Replay) -> Result<(), String> {
    for (index, entry) in &replay.log {
        if let Some(command) = &entry.command
            && history.dropped.contains(command)
        {
            return Err(format!(
                "entry {index} was applied although it was reported as dropped"
            ));
        }
    }
    Ok(())
}

fn require(holds: bool, reason: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(reason.to_owned()) }
}

/// Checks one response against the model, independently of the other operations.
fn check_response(record: &Record, replay: &Replay) -> Result<(), String> {
    match (&record.request, &record.outcome) {
        (ClientRequest::Write(_), Outcome::Wrote(answer)) => {
            let matches_log = replay.results.get(&record.log_index) == Some(&Ok(answer.clone()));
            require(matches_log, "the response differs from the log's result")?;
        }
        // A write that was refused before it reached the log has no result to compare with.
        (ClientRequest::Write(_), Outcome::Refused(error)) if record.log_index != NOT_APPLIED => {
            let matches_log = replay.results.get(&record.log_index) == Some(&Err(*error));
            require(matches_log, "the response differs from the log's result")?;
        }
        (ClientRequest::Range(range), Outcome::Range(reply)) => {
            let revision = checked_read_revision(record, replay)?;
            // A request for revision 0 reads the latest state.
            let was_compacted =
                range.revision > 0 && range.revision < replay.compact_revision_at(record.called_at);
            // A serializable read may come from a member that has not applied the compaction yet.
            if was_compacted && !range.serializable {
                return Err("the read succeeded although its revision was compacted".to_owned());
            }
            let expected = replay.model.range_at(range, revision);
            if expected.as_ref() != Some(reply) {
                return Err(format!("at revision {revision}, the model returns {expected:?}"));
            }
        }
        (ClientRequest::ReadTxn(txn), Outcome::ReadTxn(reply)) => {
            let revision = checked_read_revision(record, replay)?;
            let expected = replay.model.read_txn_at(txn, revision);
            if expected.as_ref() != Some(reply) {
                return Err(format!("at revision {revision}, the model returns {expected:?}"));
            }
        }
        (ClientRequest::Range(range), Outcome::Refused(OpError::Compacted)) => {
            let is_compacted = range.revision < replay.compact_revision_at(record.returned_at);
            require(is_compacted, "a readable revision was reported as compacted")?;
        }
        // `check_real_time_order` checks that the revision really was in the future.
        (ClientRequest::Range(_), Outcome::Refused(OpError::FutureRevision)) => {}
        (ClientRequest::Range(_) | ClientRequest::ReadTxn(_), Outcome::Refused(error)) => {
            return Err(format!("a read was refused with {error}"));
        }
        // The other outcomes, such as dropped or unknown ones, have no response to check.
        _ => {}
    }
    Ok(())
}

/// Returns the revision in a read's response, after checking that it existed when the read returned.
fn checked_read_revision(record: &Record, replay: &Replay) -> Result<i64, String> {
    let revision = revision_of(&record.outcome).unwrap_or(0);
    let created_at = usize::try_from(revision)
        .ok()
        .and_then(|index| replay.revision_times.get(index));
    match created_at {
        Some(at) if *at <= record.returned_at => Ok(revision),
        Some(_) => Err(format!("revision {revision} was created after the read returned")),
        None => Err(format!("revision {revision} never existed")),
    }
}

/// Whether an operation must see everything that was acknowledged before it.
fn is_linearizable(record: &Record) -> bool {
    match &record.request {
        ClientRequest::Range(range) => !range.serializable,
        ClientRequest::Write(_) | ClientRequest::ReadTxn(_) => true,
    }
}

/// Checks real-time order. The revisions of linearizable operations and the log indices of writes never
/// decrease, and an acknowledged revision is never reported as a future one.
fn check_real_time_order(records: &[Record]) -> Result<(), String> {
    let mut answered: Vec<&Record> = records
        .iter()
        .filter(|record| revision_of(&record.outcome).is_some())
        .collect();
    answered.sort_by_key(|record| record.returned_at);
    let mut answered = answered.into_iter().peekable();
    let mut calls: Vec<&Record> = records.iter().filter(|record| is_linearizable(record)).collect();
    calls.sort_by_key(|record| record.called_at);

    // Walk through the calls in time order. Before each call, take in the responses that preceded it, and
    // keep their highest revision and log index.
    let mut known_revision = 0;
    let mut known_index = 0;
    for record in calls {
        while let Some(earlier) = answered.next_if(|earlier| earlier.returned_at < record.called_at) {
            // A serializable response also proves that its revision was committed.
            known_revision = known_revision.max(revision_of(&earlier.outcome).unwrap_or(0));
            known_index = known_index.max(earlier.log_index);
        }

        if let Some(observed) = revision_of(&record.outcome)
            && observed < known_revision
        {
            return Err(format!(
                "revision {known_revision} was known before this operation began, but it saw {observed}: {record:?}"
            ));
        }
        if record.log_index != NOT_APPLIED && record.log_index < known_index {
            return Err(format!(
                "entry {known_index} was acknowledged before this operation began: {record:?}"
            ));
        }
        if let ClientRequest::Range(range) = &record.request
            && matches!(record.outcome, Outcome::Refused(OpError::FutureRevision))
            && range.revision <= known_revision
        {
            return Err(format!(
                "revision {known_revision} was already known, but this read reported a future revision: {record:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that the revisions of the reads served by one process of a member never decrease. This includes
/// serializable reads.
fn check_monotonic_reads(records: &[Record]) -> Result<(), String> {
    let mut newest_by_process: BTreeMap<(u64, u64), i64> = BTreeMap::new();
    let mut reads: Vec<&Record> = records
        .iter()
        .filter(|record| matches!(record.outcome, Outcome::Range(_) | Outcome::ReadTxn(_)))
        .collect();
    // In the simulator, a read returns at the moment at which it is evaluated. The order of the responses is
    // therefore the order of evaluation.
    reads.sort_by_key(|record| record.returned_at);
    for record in reads {
        let revision = revision_of(&record.outcome).unwrap_or(0);
        // The generation changes when the node's process restarts.
        let process = (record.node, record.generation);
        let newest = newest_by_process.entry(process).or_default();
        if revision < *newest {
            return Err(format!(
                "the member had already responded with revision {newest}: {record:?}"
            ));
        }
        *newest = revision;
    }
    Ok(())
}
