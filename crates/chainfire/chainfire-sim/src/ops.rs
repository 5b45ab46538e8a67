//! Generates the random operations of the simulated clients. `rng.chance(n)` is true n times in 1000.
//!
//! There are two groups of keys. The *shared keys* `k/N` get every kind of operation. The *registers* `r/N`
//! get only single-key operations, so that a separate checker can search their history for linearizability.

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    self as pb, compare::CompareResult, compare::CompareTarget, compare::TargetUnion,
    range_request::SortOrder, range_request::SortTarget, request_op::Request,
};
use chainfire_member::simulation::Command;
use testkit::sim::SimRng;

/// Value of a put's `lease` field that attaches no lease.
const NO_LEASE: i64 = 0;
/// Number of keys that all clients share.
const KEY_COUNT: u64 = 6;
/// Maximum nesting of generated transactions. The outermost has depth 0.
const MAX_TXN_DEPTH: u64 = 2;
/// Number of registers in use at a time.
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
    ReadTxn(pb::TxnRequest),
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
    last_value_number: u64,
    /// The newest revision in any response so far.
    pub(crate) known_revision: i64,
    /// Ids of the leases that clients believe to exist.
    pub(crate) leases: Vec<i64>,
    last_lease_id: i64,
    /// Ids of revoked leases, which may be granted again.
    pub(crate) revoked_leases: Vec<i64>,
    /// The last value that was sent to each register. A compare-and-swap expects this value.
    register_values: Vec<Bytes>,
}

/// Returns the shared key with this number.
fn shared_key(number: u64) -> Bytes {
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
            last_value_number: 1,
            known_revision: 1,
            leases: Vec::new(),
            last_lease_id: 1,
            revoked_leases: Vec::new(),
            register_values: vec![Bytes::new(); usize::try_from(REGISTER_COUNT).unwrap_or(1)],
        }
    }

    pub(crate) fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    /// Forgets a lease, so that later operations neither attach keys to it nor revoke it.
    pub(crate) fn stop_using_lease(&mut self, id: i64) {
        self.leases.retain(|other| *other != id);
    }

    /// Generates the next operation. `now` is the simulator's time, in microseconds.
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
        self.last_value_number += 1;
        format!("v{}", self.last_value_number).into()
    }

    fn any_key(&mut self) -> Bytes {
        shared_key(self.rng.below(KEY_COUNT))
    }

    /// Generates a key and a range end that select one key, several keys, or all keys.
    fn key_range(&mut self) -> (Bytes, Bytes) {
        let start = self.rng.below(KEY_COUNT);
        match self.rng.below(4) {
            // All shared keys.
            0 => ("k/".into(), "k0".into()),
            // Some shared keys, or an empty range.
            1 => (shared_key(start), shared_key(start + self.rng.below(KEY_COUNT))),
            // The whole store, including the registers.
            2 if self.rng.chance(300) => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            // One key.
            _ => (shared_key(start), Bytes::new()),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let lease = if self.rng.chance(350) {
            self.rng.pick(&self.leases).copied().unwrap_or(NO_LEASE)
        } else {
            NO_LEASE
        };
        let ignore_value = self.rng.chance(80);
        let ignore_lease = lease == NO_LEASE && self.rng.chance(80);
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
            let end = start + 1 + self.rng.below(KEY_COUNT - 1);
            (shared_key(start), shared_key(end))
        };
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.rng.chance(400),
        }
    }

    /// Generates a revision near the newest known one: usually in the past, sometimes just in the future.
    fn nearby_revision(&mut self) -> i64 {
        let furthest_future = self.known_revision + 2;
        let distance = i64::try_from(self.rng.below(40)).unwrap_or(0);
        (furthest_future - distance).max(1)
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
            let order = if self.rng.chance(500) {
                SortOrder::Descend
            } else {
                SortOrder::Ascend
            };
            range.sort_order = order.into();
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
                let value = format!("v{}", self.last_value_number.saturating_sub(self.rng.below(12)));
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
        let result = self.rng.pick(&results).copied().unwrap_or(CompareResult::Equal);
        pb::Compare {
            result: result.into(),
            target: target.into(),
            key,
            range_end,
            target_union: Some(target_union),
        }
    }

    /// Generates the operations of one branch of a transaction.
    fn ops(&mut self, depth: u64, kind: TxnKind) -> Vec<pb::RequestOp> {
        let count = self.rng.below(4);
        // Writes go to consecutive keys. That makes duplicates rare, which matters because a transaction that
        // writes a key twice is refused.
        let mut key_number = self.rng.below(KEY_COUNT);
        let mut ops = Vec::new();
        for _ in 0..count {
            // A draw whose guard does not hold becomes a range read.
            let request = match self.rng.below(10) {
                0..=4 if kind == TxnKind::ReadWrite => {
                    key_number += 1;
                    let key = shared_key(key_number % KEY_COUNT);
                    Request::RequestPut(pb::PutRequest { key, ..self.put() })
                }
                5..=6 if kind == TxnKind::ReadWrite => {
                    key_number += 1;
                    Request::RequestDeleteRange(pb::DeleteRangeRequest {
                        key: shared_key(key_number % KEY_COUNT),
                        range_end: Bytes::new(),
                        prev_kv: self.rng.chance(300),
                    })
                }
                7 if depth < MAX_TXN_DEPTH => Request::RequestTxn(self.txn(depth + 1, kind)),
                _ => {
                    let mut range = self.range();
                    // Within a transaction, always read the latest revision.
                    range.revision = 0;
                    Request::RequestRange(range)
                }
            };
            ops.push(pb::RequestOp {
                request: Some(request),
            });
        }
        ops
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
        // A transaction that may write can still turn out to have no write.
        if chainfire_member::simulation::Member::is_read_only(&txn) {
            ClientRequest::ReadTxn(txn)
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
        let id = match reused_id {
            Some(id) => id,
            None => {
                self.last_lease_id += 1;
                self.last_lease_id
            }
        };
        // Some TTLs are long enough for the leader to checkpoint their remaining time for its successor.
        let ttl = if self.rng.chance(200) {
            self.rng.between(10, 12)
        } else {
            self.rng.between(1, 4)
        };
        let ttl = i64::try_from(ttl).unwrap_or(2);
        Command::Grant(pb::LeaseGrantRequest { ttl, id })
    }

    /// Revokes a known lease, or grants a lease if none is known.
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
        let slot = usize::try_from(slot).unwrap_or(0);
        match self.rng.below(10) {
            0..=3 => {
                self.replace_register_value(slot, value.clone());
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
                let old_value = self.replace_register_value(slot, value.clone());
                let compare = value_equals(key.clone(), old_value);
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

    /// Remembers the value that is sent to a register, and returns the one that was sent before.
    fn replace_register_value(&mut self, slot: usize, value: Bytes) -> Bytes {
        match self.register_values.get_mut(slot) {
            Some(last_value) => std::mem::replace(last_value, value),
            None => Bytes::new(),
        }
    }
}
