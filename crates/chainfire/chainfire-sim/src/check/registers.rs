//! Checks the registers (keys that get only single-key operations) for linearizability, independently of the
//! log. Any order that fits real time and the responses is accepted, and both possibilities of an unknown
//! outcome are searched. The search uses porcupine-rs.
//!
//! A register's key starts with `r/`.

use std::collections::BTreeMap;

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{compare::TargetUnion, request_op::Request};
use chainfire_member::simulation::{Command, CommandResponse};
use testkit::sim::registers::history::{self, Op};

use crate::ops::ClientRequest;
use crate::records::{Outcome, Record};

pub(super) fn check(records: &[Record]) -> Result<(), String> {
    // The history checker works on integers, so each distinct key and value gets a number.
    let mut numbers: BTreeMap<Bytes, u64> = BTreeMap::new();
    let mut intern = |bytes: &Bytes| {
        let next = numbers.len() as u64 + 1;
        *numbers.entry(bytes.clone()).or_insert(next)
    };
    let history: Vec<history::Record> = records
        .iter()
        .filter_map(|record| {
            let (key, op) = to_register_op(record, &mut intern)?;
            Some(history::Record {
                client: record.client,
                key: intern(&key),
                op,
                called_at: record.called_at,
                // An operation with an unknown outcome never returns, so it may take effect at any later
                // time.
                returned_at: (!matches!(record.outcome, Outcome::Unknown)).then_some(record.returned_at),
            })
        })
        .collect();
    history::check(&history)
}

/// Converts a record to a register operation. Returns `None` if it is not one, or if it certainly had no
/// effect.
fn to_register_op(record: &Record, intern: &mut impl FnMut(&Bytes) -> u64) -> Option<(Bytes, Op)> {
    let unknown = matches!(record.outcome, Outcome::Unknown);
    match &record.request {
        ClientRequest::Write(Command::Put(put)) if put.key.starts_with(b"r/") => {
            let may_have_applied = unknown || matches!(record.outcome, Outcome::Wrote(_));
            may_have_applied.then(|| (put.key.clone(), Op::Put(intern(&put.value))))
        }
        ClientRequest::Range(range) if range.key.starts_with(b"r/") => {
            let Outcome::Range(reply) = &record.outcome else {
                return None;
            };
            let observed = reply.kvs.first().map(|kv| intern(&kv.value));
            Some((range.key.clone(), Op::Get(observed)))
        }
        ClientRequest::Write(Command::Txn(txn)) => {
            // A compare-and-swap has one comparison of the value, and one put.
            let compare = txn.compare.first()?;
            let (Some(TargetUnion::Value(old)), Some(Request::RequestPut(put))) =
                (&compare.target_union, &txn.success.first()?.request)
            else {
                return None;
            };
            if !put.key.starts_with(b"r/") {
                return None;
            }
            let swapped = match &record.outcome {
                Outcome::Wrote(CommandResponse::Txn(reply)) => Some(reply.succeeded),
                // The search tries both results.
                _ if unknown => None,
                _ => return None,
            };
            Some((put.key.clone(), Op::Cas(intern(old), intern(&put.value), swapped)))
        }
        _ => None,
    }
}
