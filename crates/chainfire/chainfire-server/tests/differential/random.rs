//! Deterministic generator of random requests.
//!
//! Throughout, `newest` is the store's current revision. As in etcd's API, an empty range end selects a
//! single key, the range end `\0` means "to the last key", and 0 means "not set" for revisions, limits and
//! leases.

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{self as pb, compare::TargetUnion, request_op::Request as Op};

/// Size of a value that exceeds the request size limit.
const OVERSIZED_VALUE_BYTES: usize = 1_700_000;
/// Upper bound on the size of a valid value.
const MAX_VALUE_BYTES: u64 = 300_000;

/// Transactions at this depth contain no nested transactions.
pub const MAX_TXN_DEPTH: u64 = 3;

pub struct Random {
    state: u64,
    /// If set, no generated range ends before it begins.
    pub avoid_inverted_ranges: bool,
    /// The most recently generated key.
    last_key: Bytes,
}

impl Random {
    pub fn new(seed: u64) -> Random {
        Random {
            // Spread small seeds over all bits, and avoid the state 0, which xorshift never leaves.
            state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            avoid_inverted_ranges: false,
            last_key: Bytes::new(),
        }
    }

    pub fn below(&mut self, end: u64) -> u64 {
        // xorshift64
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        (self.state >> 11) % end
    }

    /// Like [`Self::below`], but signed.
    pub fn signed_below(&mut self, end: u64) -> i64 {
        self.below(end).cast_signed()
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn pick(&mut self, from: &[&'static [u8]]) -> Bytes {
        let n = usize::try_from(self.below(from.len() as u64)).unwrap();
        Bytes::from_static(from[n])
    }

    pub fn one_of(&mut self, words: &[&str]) -> String {
        let n = usize::try_from(self.below(words.len() as u64)).unwrap();
        words[n].to_owned()
    }

    /// Generates a key, mostly one of a few so that requests collide. Rarely it is empty, which is invalid.
    pub fn key(&mut self) -> Bytes {
        self.last_key = match self.below(80) {
            0 => Bytes::new(),
            1 => self.pick(&[b"\0", b"\xff", b"\xff\xff", b"a\0", b"c\xff"]),
            2..=15 => Bytes::from(format!("k{:02}", self.below(40))),
            _ => self.pick(&[b"a", b"aa", b"ab", b"b", b"b\0", b"c", b"d"]),
        };
        self.last_key.clone()
    }

    /// Generates the end of a range that starts at the most recently generated key.
    pub fn range_end(&mut self) -> Bytes {
        let end = self.pick(&[
            b"", b"", b"", b"", b"b", b"c", b"z", b"\0", b"a", b"k20", b"l", b"\xff", b"\0\0",
        ]);
        let is_inverted = end != "\0" && end <= self.last_key;
        if self.avoid_inverted_ranges && is_inverted {
            return Bytes::new();
        }
        end
    }

    /// Generates either 0 (the latest) or a revision near `newest`, sometimes slightly in the future.
    fn revision(&mut self, newest: i64) -> i64 {
        if self.one_in(2) {
            0
        } else {
            (newest + 2 - self.signed_below(30)).max(0)
        }
    }

    pub fn lease_id(&mut self) -> i64 {
        1 + self.signed_below(6)
    }

    /// Generates a lease ID, or more often 0 for no lease.
    fn lease_id_or_none(&mut self) -> i64 {
        if self.one_in(3) { self.lease_id() } else { 0 }
    }

    /// Generates a bound on the revisions of a range's pairs, or more often 0 for no bound.
    fn revision_filter(&mut self, newest: i64) -> i64 {
        if self.one_in(6) {
            (newest - self.signed_below(20)).max(0)
        } else {
            0
        }
    }

    /// Generates a value of a protobuf enum that has `variant_count` variants.
    fn enum_value(&mut self, variant_count: u64) -> i32 {
        i32::try_from(self.below(variant_count)).unwrap()
    }

    pub fn range(&mut self, newest: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key(),
            range_end: self.range_end(),
            limit: if self.one_in(2) { self.signed_below(5) } else { 0 },
            revision: self.revision(newest),
            sort_order: self.enum_value(3),
            sort_target: self.enum_value(5),
            serializable: self.one_in(4),
            keys_only: self.one_in(4),
            count_only: self.one_in(6),
            min_mod_revision: self.revision_filter(newest),
            max_mod_revision: self.revision_filter(newest),
            min_create_revision: self.revision_filter(newest),
            max_create_revision: self.revision_filter(newest),
        }
    }

    /// Generates a value that is mostly tiny, rarely large, and very rarely too large.
    fn value(&mut self) -> Bytes {
        match self.below(400) {
            0 => {
                let length = usize::try_from(self.below(MAX_VALUE_BYTES)).unwrap();
                Bytes::from(vec![b'L'; length])
            }
            1 if self.one_in(20) => Bytes::from(vec![b'X'; OVERSIZED_VALUE_BYTES]),
            _ => self.pick(&[b"", b"x", b"y", b"zz"]),
        }
    }

    pub fn put(&mut self) -> pb::PutRequest {
        let ignore_value = self.one_in(8);
        let ignore_lease = self.one_in(8);
        pb::PutRequest {
            key: self.key(),
            // Occasionally set a value or lease together with its `ignore_` flag, which is an error.
            value: if ignore_value && !self.one_in(8) {
                Bytes::new()
            } else {
                self.value()
            },
            lease: if ignore_lease && !self.one_in(8) {
                0
            } else {
                self.lease_id_or_none()
            },
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    /// Generates a delete request to be sent on its own.
    pub fn delete(&mut self) -> pb::DeleteRangeRequest {
        let mut key = self.key();
        let range_end = self.range_end();
        // A client without a certificate may not delete the keys of Hearth's services, which start with `/`.
        // Of the generated keys, those that start with `\0` sort before them, so move such a range's start.
        if key.starts_with(b"\0") && !range_end.is_empty() {
            key = Bytes::from_static(b"a");
        }
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.one_in(2),
        }
    }

    /// Generates a delete request for a transaction. An open-ended or inverted range becomes a single key,
    /// because etcd 3.4 handles those in accidental ways in a transaction.
    fn delete_in_txn(&mut self) -> pb::DeleteRangeRequest {
        let mut delete = self.delete();
        let is_open_ended = delete.range_end == "\0";
        let is_inverted = delete.range_end <= delete.key;
        if is_open_ended || is_inverted {
            delete.range_end = Bytes::new();
        }
        delete
    }

    /// Returns either `revision` or 0, which is the revision of a missing key.
    fn revision_or_missing(&mut self, revision: i64) -> i64 {
        if self.one_in(2) { 0 } else { revision }
    }

    fn compare(&mut self, newest: i64) -> pb::Compare {
        use pb::compare::CompareTarget as Target;
        let recent_revision = (newest - self.signed_below(10)).max(0);
        let (target, value) = match self.below(5) {
            0 => (Target::Version, TargetUnion::Version(self.signed_below(4))),
            1 => (
                Target::Create,
                TargetUnion::CreateRevision(self.revision_or_missing(recent_revision)),
            ),
            2 => (
                Target::Mod,
                TargetUnion::ModRevision(self.revision_or_missing(recent_revision)),
            ),
            3 => (Target::Value, TargetUnion::Value(self.pick(&[b"", b"x", b"y"]))),
            _ => (Target::Lease, TargetUnion::Lease(self.lease_id_or_none())),
        };
        pb::Compare {
            result: self.enum_value(4),
            target: target.into(),
            key: self.key(),
            target_union: if self.one_in(10) { None } else { Some(value) },
            range_end: self.range_end(),
        }
    }

    fn ops(&mut self, newest: i64, depth: u64) -> Vec<pb::RequestOp> {
        // Occasionally exceed the limit of 128 operations.
        let count = if self.one_in(150) { 130 } else { self.below(4) };
        (0..count).map(|_| self.op(newest, depth)).collect()
    }

    fn op(&mut self, newest: i64, depth: u64) -> pb::RequestOp {
        // Choices 6 and 7 nest a transaction, so they are left out at the maximum depth.
        let choices = if depth < MAX_TXN_DEPTH { 8 } else { 6 };
        let request = match self.below(choices) {
            0 | 1 => Op::RequestRange(self.range(newest)),
            2..=4 => Op::RequestPut(self.put()),
            5 => Op::RequestDeleteRange(self.delete_in_txn()),
            _ => Op::RequestTxn(self.txn(newest, depth + 1)),
        };
        // Rarely leave the operation empty, which is invalid.
        pb::RequestOp {
            request: if self.one_in(100) { None } else { Some(request) },
        }
    }

    pub fn txn(&mut self, newest: i64, depth: u64) -> pb::TxnRequest {
        let compares = self.below(3);
        pb::TxnRequest {
            compare: (0..compares).map(|_| self.compare(newest)).collect(),
            success: self.ops(newest, depth),
            failure: self.ops(newest, depth),
        }
    }

    /// Generates a watch request with random options. It normally uses the new `id`, but occasionally reuses
    /// the previous one to provoke an error.
    pub fn watcher(&mut self, newest: i64, id: i64) -> pb::WatchCreateRequest {
        let mut filters = Vec::new();
        // The values of etcd's `FilterType`.
        let no_put = 0;
        let no_delete = 1;
        for filter in [no_put, no_delete] {
            if self.one_in(5) {
                filters.push(filter);
            }
        }
        pb::WatchCreateRequest {
            key: self.key(),
            range_end: self.range_end(),
            // In the past, in the future, at the beginning, or now.
            start_revision: match self.below(6) {
                0 => (newest - self.signed_below(40)).max(1),
                1 => newest + 1 + self.signed_below(10),
                2 => 1,
                _ => 0,
            },
            progress_notify: false,
            filters,
            prev_kv: self.one_in(2),
            watch_id: if id > 1 && self.one_in(10) { id - 1 } else { id },
            fragment: self.one_in(3),
        }
    }
}
