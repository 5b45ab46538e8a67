//! Checks the registers (keys that get only single-key operations) for linearizability, independently of the
//! log. The check searches, with porcupine-rs, for any order that fits real time and the responses. An
//! operation whose outcome is unknown may or may not have taken effect, and the search tries both.
//!
//! A register's key starts with `r/`.

use std::collections::BTreeMap;

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{compare::TargetUnion, request_op::Request};
use chainfire_member::simulation::{Command, CommandResponse};
use testkit::sim::registers::history::{self, Op};

use crate::ops::ClientRequest;
use crate::records::{Outcome, Record};

const REGISTER_PREFIX: &[u8] = b"r/";

pub(super) fn check(records: &[Record]) -> Result<(), String> {
    // The history checker works on integers, so each distinct key and value gets a number.
    let mut numbers: BTreeMap<Bytes, u64> = BTreeMap::new();
    let mut intern = |bytes: &Bytes| {
        let next = numbers.len() as u64 + 1;
        *numbers.entry(bytes.clone()).or_insert(next)
    };
    let mut register_records = Vec::new();
    for record in records {
        let Some((key, op)) = to_register_op(record, &mut intern) else {
            continue;
        };
        // An operation with an unknown outcome never returns, so it may take effect at any later time.
        let returned_at = match record.outcome {
            Outcome::Unknown => None,
            _ => Some(record.returned_at),
        };
        register_records.push(history::Record {
            client: record.client,
            key: intern(&key),
            op,
            called_at: record.called_at,
            returned_at,
        });
    }
    history::check(&register_records)
}

/// Converts a record to a register's key and operation. Returns `None` if the record is not about a register,
/// or if it neither returned a value nor can have had an effect.
fn to_register_op(record: &Record, intern: &mut impl FnMut(&Bytes) -> u64) -> Option<(Bytes, Op)> {
    match &record.request {
        ClientRequest::Write(Command::Put(put)) if put.key.starts_with(REGISTER_PREFIX) => {
            let may_have_applied = matches!(record.outcome, Outcome::Wrote(_) | Outcome::Unknown);
            if !may_have_applied {
                return None;
            }
            Some((put.key.clone(), Op::Put(intern(&put.value))))
        }
        ClientRequest::Range(range) if range.key.starts_with(REGISTER_PREFIX) => {
            let Outcome::Range(reply) = &record.outcome else {
                return None;
            };
            let observed = reply.kvs.first().map(|kv| intern(&kv.value));
            Some((range.key.clone(), Op::Get(observed)))
        }
        ClientRequest::Write(Command::Txn(txn)) => {
            // A compare-and-swap has one comparison of the value, and one put.
            let Some(TargetUnion::Value(old)) = &txn.compare.first()?.target_union else {
                return None;
            };
            let Some(Request::RequestPut(put)) = &txn.success.first()?.request else {
                return None;
            };
            if !put.key.starts_with(REGISTER_PREFIX) {
                return None;
            }
            let swapped = match &record.outcome {
                Outcome::Wrote(CommandResponse::Txn(reply)) => Some(reply.succeeded),
                // Whether the swap happened is unknown, so the search tries both results.
                Outcome::Unknown => None,
                // The transaction was dropped or refused.
                _ => return None,
            };
            Some((put.key.clone(), Op::Cas(intern(old), intern(&put.value), swapped)))
        }
        _ => None,
    }
}
