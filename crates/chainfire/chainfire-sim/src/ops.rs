//! Generates the random operations of the simulated clients. `rng.chance(n)` is true n times in 1000.

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    self as pb, compare::CompareResult, compare::CompareTarget, compare::TargetUnion,
    range_request::SortOrder, range_request::SortTarget, request_op::Request,
};
use chainfire_member::simulation::Command;
use testkit::sim::SimRng;

/// Number of keys that all clients share.
const KEY_COUNT: u64 = 6;
/// Maximum nesting of generated transactions. The outermost has depth 0.
const MAX_TXN_DEPTH: u64 = 2;
/// Number of registers in use at a time. A register is a key that gets only single-key operations.
const REGISTER_COUNT: u64 = 2;
/// The registers move to fresh keys at this interval. Otherwise, an operation with an unknown outcome would
/// slow down the linearizability search for the rest of the run.
const REGISTER_EPOCH_US: u64 = 4_000_000;

/// A client's request.
#[derive(Clone, Debug)]
pub(crate) enum ClientRequest {
    /// A command that is proposed to the Raft log.
    Write(Command),
    /// A range read, which is linearizable unless the message says otherwise.
    Range(pb::RangeRequest),
    /// A linearizable, read-only transaction.
    Read(pb::TxnRequest),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TxnKind {
    ReadOnly,
    ReadWrite,
}

/// Generates operations from recently observed revisions, leases and values.
#[derive(Debug)]
pub(crate) struct OpGenerator {
    rng: SimRng,
    next_value: u64,
    /// The newest revision in any response so far.
    pub(crate) revision: i64,
    /// Ids of the leases that clients believe to exist.
    pub(crate) leases: Vec<i64>,
    next_lease: i64,
    /// Ids of revoked leases, which may be granted again.
    pub(crate) revoked_leases: Vec<i64>,
    /// The last value written to each register.
    registers: Vec<Bytes>,
}

/// Returns the shared key with this number.
fn key(number: u64) -> Bytes {
    format!("k/{number}").into()
}

fn value_equals(key: Bytes, value: Bytes) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::Value(value)),
    }
}

impl OpGenerator {
    pub(crate) fn new(rng: SimRng) -> OpGenerator {
        OpGenerator {
            rng,
            next_value: 1,
            revision: 1,
            leases: Vec::new(),
            next_lease: 1,
            revoked_leases: Vec::new(),
            registers: vec![Bytes::new(); usize::try_from(REGISTER_COUNT).unwrap_or(1)],
        }
    }

    pub(crate) fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    /// Stops attaching keys to a lease and revoking it.
    pub(crate) fn stop_using_lease(&mut self, id: i64) {
        self.leases.retain(|other| *other != id);
    }

    /// Generates the next operation. `now` is the true time, in microseconds.
    pub(crate) fn next(&mut self, now: u64) -> ClientRequest {
        match self.rng.below(100) {
            0..=15 => ClientRequest::Write(Command::Put(self.put())),
            16..=21 => ClientRequest::Write(Command::Delete(self.delete())),
            22..=35 => self.txn_or_read(),
            36..=57 => ClientRequest::Range(self.range()),
            58..=65 => ClientRequest::Range(pb::RangeRequest {
                serializable: true,
                ..self.range()
            }),
            66..=68 => ClientRequest::Write(Command::Compact(self.compaction())),
            69..=74 => ClientRequest::Write(self.grant()),
            75..=76 => self.revoke(),
            _ => self.register_operation(now),
        }
    }

    /// Returns a value that no other operation writes.
    fn unique_value(&mut self) -> Bytes {
        self.next_value += 1;
        format!("v{}", self.next_value).into()
    }

    fn any_key(&mut self) -> Bytes {
        key(self.rng.below(KEY_COUNT))
    }

    /// Generates a key and a range end that select one key, several keys, or all keys.
    fn key_range(&mut self) -> (Bytes, Bytes) {
        let start = self.rng.below(KEY_COUNT);
        match self.rng.below(4) {
            0 => ("k/".into(), "k0".into()),
            1 => (key(start), key(start + self.rng.below(KEY_COUNT))),
            2 if self.rng.chance(300) => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => (key(start), Bytes::new()),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let lease = if self.rng.chance(350) {
            self.rng.pick(&self.leases).copied().unwrap_or(0)
        } else {
            0
        };
        let ignore_value = self.rng.chance(80);
        let ignore_lease = lease == 0 && self.rng.chance(80);
        let value = self.unique_value();
        pb::PutRequest {
            key: self.any_key(),
            value: if ignore_value { Bytes::new() } else { value },
            lease,
            prev_kv: self.rng.chance(400),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = if self.rng.chance(700) {
            (self.any_key(), Bytes::new())
        } else {
            // Stay within the shared keys, because registers must not be deleted.
            let start = self.rng.below(KEY_COUNT);
            (key(start), key(start + 1 + self.rng.below(KEY_COUNT - 1)))
        };
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.rng.chance(400),
        }
    }

    /// Generates a revision near the newest known one: usually in the past, sometimes just in the future.
    fn nearby_revision(&mut self) -> i64 {
        let distance = i64::try_from(self.rng.below(40)).unwrap_or(0);
        (self.revision - distance + 2).max(1)
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.key_range();
        let mut range = pb::RangeRequest {
            key,
            range_end,
            keys_only: self.rng.chance(100),
            count_only: self.rng.chance(80),
            ..Default::default()
        };
        if self.rng.chance(250) {
            range.revision = self.nearby_revision();
        }
        if self.rng.chance(250) {
            range.limit = i64::try_from(self.rng.between(1, 4)).unwrap_or(1);
        }
        if self.rng.chance(250) {
            let descend = self.rng.chance(500);
            range.sort_order = if descend {
                SortOrder::Descend
            } else {
                SortOrder::Ascend
            }
            .into();
            let targets = [
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ];
            range.sort_target = self.rng.pick(&targets).copied().unwrap_or(SortTarget::Key).into();
        }
        if self.rng.chance(80) {
            range.min_mod_revision = self.nearby_revision();
        }
        if self.rng.chance(80) {
            range.max_create_revision = self.nearby_revision();
        }
        range
    }

    fn compare(&mut self) -> pb::Compare {
        let (target, target_union) = match self.rng.below(5) {
            0 => {
                let version = i64::try_from(self.rng.below(4)).unwrap_or(0);
                (CompareTarget::Version, TargetUnion::Version(version))
            }
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(self.nearby_revision()),
            ),
            2 => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(self.nearby_revision()),
            ),
            3 => {
                // A recently written value, so that the comparison sometimes holds.
                let value = format!("v{}", self.next_value.saturating_sub(self.rng.below(12)));
                (CompareTarget::Value, TargetUnion::Value(value.into()))
            }
            // Version 0 tests whether the key exists.
            _ => (CompareTarget::Version, TargetUnion::Version(0)),
        };
        let results = [
            CompareResult::Equal,
            CompareResult::Greater,
            CompareResult::Less,
            CompareResult::NotEqual,
        ];
        let (key, range_end) = if self.rng.chance(800) {
            (self.any_key(), Bytes::new())
        } else {
            self.key_range()
        };
        pb::Compare {
            result: self
                .rng
                .pick(&results)
                .copied()
                .unwrap_or(CompareResult::Equal)
                .into(),
            target: target.into(),
            key,
            range_end,
            target_union: Some(target_union),
        }
    }

    fn ops(&mut self, depth: u64, kind: TxnKind) -> Vec<pb::RequestOp> {
        let count = self.rng.below(4);
        let mut key_number = self.rng.below(KEY_COUNT);
        let ops = (0..count).map(|_| {
            let request = match self.rng.below(10) {
                0..=4 if kind == TxnKind::ReadWrite => {
                    // Write consecutive keys to make duplicates rare, because a transaction may write each
                    // key only once.
                    key_number += 1;
                    let key = key(key_number % KEY_COUNT);
                    Request::RequestPut(pb::PutRequest { key, ..self.put() })
                }
                5..=6 if kind == TxnKind::ReadWrite => {
                    key_number += 1;
                    Request::RequestDeleteRange(pb::DeleteRangeRequest {
                        key: key(key_number % KEY_COUNT),
                        range_end: Bytes::new(),
                        prev_kv: self.rng.chance(300),
                    })
                }
                7 if depth < MAX_TXN_DEPTH => Request::RequestTxn(self.txn(depth + 1, kind)),
                _ => {
                    let mut range = self.range();
                    range.revision = 0;
                    Request::RequestRange(range)
                }
            };
            pb::RequestOp {
                request: Some(request),
            }
        });
        ops.collect()
    }

    fn txn(&mut self, depth: u64, kind: TxnKind) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: (0..self.rng.below(3)).map(|_| self.compare()).collect(),
            success: self.ops(depth, kind),
            failure: self.ops(depth, kind),
        }
    }

    /// Generates a transaction that puts a key, and then compares the key with the new value in a nested
    /// transaction. The comparison must see the state before the put.
    fn put_then_nested_compare(&mut self) -> pb::TxnRequest {
        let put = self.put();
        let compare = value_equals(put.key.clone(), put.value.clone());
        let nested = pb::TxnRequest {
            compare: vec![compare],
            ..Default::default()
        };
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        pb::TxnRequest {
            compare: Vec::new(),
            success: vec![op(Request::RequestPut(put)), op(Request::RequestTxn(nested))],
            failure: Vec::new(),
        }
    }

    fn txn_or_read(&mut self) -> ClientRequest {
        let txn = match self.rng.below(10) {
            0..=1 => self.put_then_nested_compare(),
            2 => self.txn(0, TxnKind::ReadOnly),
            _ => self.txn(0, TxnKind::ReadWrite),
        };
        if chainfire_member::simulation::Member::is_read_only(&txn) {
            ClientRequest::Read(txn)
        } else {
            ClientRequest::Write(Command::Txn(txn))
        }
    }

    fn compaction(&mut self) -> pb::CompactionRequest {
        pb::CompactionRequest {
            revision: self.nearby_revision(),
            physical: self.rng.chance(500),
        }
    }

    fn grant(&mut self) -> Command {
        let reused_id = if self.rng.chance(300) {
            self.revoked_leases.pop()
        } else {
            None
        };
        let id = reused_id.unwrap_or_else(|| {
            self.next_lease += 1;
            self.next_lease
        });
        // Some TTLs are long enough for the leader to checkpoint their remaining time for its successor.
        let ttl = if self.rng.chance(200) {
            self.rng.between(10, 12)
        } else {
            self.rng.between(1, 4)
        };
        let ttl = i64::try_from(ttl).unwrap_or(2);
        Command::Grant(pb::LeaseGrantRequest { ttl, id })
    }

    fn revoke(&mut self) -> ClientRequest {
        match self.rng.pick(&self.leases).copied() {
            Some(id) => ClientRequest::Write(Command::Revoke(pb::LeaseRevokeRequest { id })),
            None => ClientRequest::Write(self.grant()),
        }
    }

    /// Generates a put, a get or a compare-and-swap of one register.
    fn register_operation(&mut self, now: u64) -> ClientRequest {
        let slot = self.rng.below(REGISTER_COUNT);
        let epoch = now / REGISTER_EPOCH_US;
        let key: Bytes = format!("r/{}", epoch * REGISTER_COUNT + slot).into();
        let value = self.unique_value();
        let last = self.registers.get_mut(usize::try_from(slot).unwrap_or(0));
        let old = last.as_ref().map(|last| (**last).clone()).unwrap_or_default();
        let record_write = |value: &Bytes| {
            if let Some(last) = last {
                *last = value.clone();
            }
        };
        match self.rng.below(10) {
            0..=3 => {
                record_write(&value);
                ClientRequest::Write(Command::Put(pb::PutRequest {
                    key,
                    value,
                    ..Default::default()
                }))
            }
            4..=7 => ClientRequest::Range(pb::RangeRequest {
                key,
                ..Default::default()
            }),
            _ => {
                record_write(&value);
                let compare = value_equals(key.clone(), old);
                let put = Request::RequestPut(pb::PutRequest {
                    key,
                    value,
                    ..Default::default()
                });
                ClientRequest::Write(Command::Txn(pb::TxnRequest {
                    compare: vec![compare],
                    success: vec![pb::RequestOp { request: Some(put) }],
                    failure: Vec::new(),
                }))
            }
        }
    }
}
