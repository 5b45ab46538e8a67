//! Compares the state machine on a storage engine with `chainfire-core`'s in-memory store, which serves as
//! the model here. That store is itself checked by `chainfire-core/tests/model.rs`.
//!
//! Batching, crashes that lose writes, reclaiming, snapshots and migration from an earlier release must not
//! affect any read.

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{self as pb, request_op::Request as OpRequest};
use chainfire_core::{Command, EventRevision, KeyRange, Range, Store, storage::MemoryStore};
use kv_engine::{Batch, Engine, MemoryDisk};
use proptest::prelude::*;
use prost::Message;
use raft_host::{Committed, Payload, StateMachine};
use std::{ops::Bound, sync::Arc};

use crate::state::{
    clock::Clock,
    convert,
    hash::{hash_all, hash_kv},
    machine::{Machine, SharedState},
    record::{EventRecord, LogBody, LogRecord, META_KEY, MetaRecord, RECLAIM_KEY},
};

/// Leases record no grant index here, because these tests never raise the cluster's feature level.
const NO_GRANT_INDEX: u64 = 0;
/// Asks `state_hash_at` for the latest running hash, because no log reaches this index.
const LATEST_INDEX: u64 = u64::MAX;

/// A member without Raft: a disk, a state machine on it, and the log.
struct Member {
    disk: MemoryDisk,
    machine: Machine,
    shared: Arc<SharedState>,
    log: Vec<Vec<u8>>,
}

impl Member {
    fn new() -> Member {
        let disk = MemoryDisk::new();
        let (machine, shared) = open(&disk);
        Member {
            disk,
            machine,
            shared,
            log: Vec::new(),
        }
    }

    /// Applies all unapplied log entries in one batch.
    fn catch_up(&mut self) {
        let from = usize::try_from(self.machine.applied_index()).unwrap();
        let entries: Vec<Committed<'_>> = self
            .log
            .iter()
            .enumerate()
            .skip(from)
            .map(|(offset, data)| Committed {
                index: offset as u64 + 1,
                term: 1,
                payload: Payload::Command(data),
            })
            .collect();
        if !entries.is_empty() {
            self.machine.apply(&entries).unwrap();
        }
    }

    fn append(&mut self, bodies: &[LogBody]) {
        for body in bodies {
            let record = LogRecord {
                body: Some(body.clone()),
                caller: None,
            };
            self.log.push(record.encode_to_vec());
        }
    }

    fn reopen(&mut self) {
        (self.machine, self.shared) = open(&self.disk);
    }

    /// Reclaims all the space that compactions have freed.
    fn reclaim(&self) {
        while self.shared.reclaimer.step().unwrap() {}
    }
}

fn open(disk: &MemoryDisk) -> (Machine, Arc<SharedState>) {
    let event_ring_bytes = 1 << 16;
    Machine::open(Engine::memory(disk), Clock::start(), event_ring_bytes).unwrap()
}

/// In etcd's encoding, the range from `\0` to `\0` covers every key.
fn all_keys() -> KeyRange {
    KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

/// Asserts that reads at every revision return the same as the model.
fn assert_matches_model(member: &Member, model: &Store<MemoryStore>) {
    let store = member.shared.store();
    assert_eq!(store.revision(), model.revision());
    assert_eq!(store.compacted(), model.compacted());
    let keys = [
        all_keys(),
        KeyRange::new(Bytes::from_static(b"a"), Bytes::from_static(b"b")),
        KeyRange::single(Bytes::from_static(b"a\0")),
        KeyRange::single(Bytes::from_static(b"a")),
    ];
    // Revision 0 reads the latest state. The final iteration reads a revision that does not exist yet.
    for revision in 0..=model.revision() + 1 {
        for keys in &keys {
            let range = Range {
                revision,
                ..Range::for_keys(keys.clone())
            };
            let actual = store
                .plan(&range)
                .map(|plan| plan.fetch(&member.shared.tables).unwrap());
            let expected = model
                .plan(&range)
                .map(|plan| plan.fetch(model.storage()).unwrap());
            assert_eq!(actual, expected, "at {revision}");
        }
    }
    assert!(store.leases().iter().eq(model.leases().iter()));
}

/// Keys that are prefixes of each other and contain zero bytes, which the `history` keyspace must escape.
fn key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec![&b"a"[..], b"a\0", b"a\0\x01", b"ab", b"b"]).prop_map(Bytes::from_static)
}

/// A put without a lease (0), or with lease 1, which [`body`] grants and revokes.
fn put() -> impl Strategy<Value = pb::PutRequest> {
    (key(), prop::collection::vec(any::<u8>(), 0..4), 0i64..2).prop_map(|(key, value, lease)| {
        pb::PutRequest {
            key,
            value: value.into(),
            lease,
            ..Default::default()
        }
    })
}

fn delete() -> impl Strategy<Value = pb::DeleteRangeRequest> {
    (key(), any::<bool>()).prop_map(|(key, is_range)| pb::DeleteRangeRequest {
        key,
        range_end: if is_range {
            Bytes::from_static(b"b")
        } else {
            Bytes::new()
        },
        ..Default::default()
    })
}

/// A transaction that writes and then reads a past revision. The read must see staged writes up to its
/// revision, and none after it.
fn txn() -> impl Strategy<Value = pb::TxnRequest> {
    (put(), 0i64..30).prop_map(|(put, revision)| {
        let read = pb::RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            revision,
            ..Default::default()
        };
        pb::TxnRequest {
            success: vec![
                pb::RequestOp {
                    request: Some(OpRequest::RequestPut(put)),
                },
                pb::RequestOp {
                    request: Some(OpRequest::RequestRange(read)),
                },
            ],
            ..Default::default()
        }
    })
}

fn body() -> impl Strategy<Value = LogBody> {
    prop_oneof![
        6 => put().prop_map(LogBody::Put),
        3 => delete().prop_map(LogBody::Delete),
        2 => txn().prop_map(LogBody::Txn),
        2 => (0i64..40).prop_map(|revision| LogBody::Compact(pb::CompactionRequest { revision, physical: false })),
        1 => Just(LogBody::Grant(pb::LeaseGrantRequest { id: 1, ttl: 10 })),
        1 => Just(LogBody::Revoke(pb::LeaseRevokeRequest { id: 1 })),
    ]
}

#[derive(Debug, Clone)]
enum Step {
    ApplyBatch(Vec<LogBody>),
    /// Runs this many reclaimer steps.
    Reclaim(usize),
    Persist,
    /// Crashes, keeping this many of the unsynced writes.
    Crash(usize),
    /// Moves the state to an empty member through a snapshot.
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec(body(), 1..5).prop_map(Step::ApplyBatch),
        3 => (1usize..4).prop_map(Step::Reclaim),
        1 => Just(Step::Persist),
        1 => (0usize..6).prop_map(Step::Crash),
        1 => Just(Step::Snapshot),
    ]
}

fn copy_via_snapshot(sender: &mut Member) -> Member {
    let mut receiver = Member::new();
    receiver.log = sender.log.clone();
    let mut source = sender.machine.snapshot().unwrap();
    let mut sink = receiver.machine.receive().unwrap();
    let chunk_bytes = 100;
    while let Some(chunk) = source.next_chunk(chunk_bytes).unwrap() {
        sink.feed(&chunk).unwrap();
    }
    let index = sender.machine.applied_index();
    receiver.machine.restore(index, sink).unwrap();
    receiver
}

/// Converts the state to what an earlier release would have written. Such a state has no `history` and `keys`
/// keyspaces, no links from events to previous versions, and no running hash.
fn downgrade_layout(member: &mut Member) {
    member.reclaim();
    let tables = member.shared.tables.clone();
    let mut batch = Batch::new();
    let all = (Bound::Unbounded, Bound::Unbounded);
    batch.delete_range(&tables.history, all);
    batch.delete_range(&tables.keys, all);
    let snapshot = tables.engine.snapshot().unwrap();
    for pair in snapshot.range(&tables.revisions, all).unwrap() {
        let (key, value) = pair.unwrap();
        let record = EventRecord {
            prev_main: 0,
            prev_sub: 0,
            ..EventRecord::decode(value).unwrap()
        };
        batch.put(&tables.revisions, key, record.encode_to_vec());
    }
    drop(snapshot);
    batch.delete(&tables.meta, RECLAIM_KEY);
    let meta = tables.meta().unwrap().unwrap();
    let meta = MetaRecord {
        applied: meta.applied,
        revision: meta.revision,
        compacted: meta.compacted,
        ..MetaRecord::default()
    };
    batch.put(&tables.meta, META_KEY, meta.encode_to_vec());
    tables.engine.write(batch).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn whatever_happens_to_the_engine_reads_are_those_of_the_core(steps in prop::collection::vec(step(), 1..25)) {
        let mut member = Member::new();
        let mut model = Store::new(MemoryStore::default());
        let mut replies = Vec::new();
        for step in steps {
            match step {
                Step::ApplyBatch(bodies) => {
                    member.append(&bodies);
                    for body in bodies {
                        let command: Command = convert::command(body, NO_GRANT_INDEX).unwrap();
                        replies.push(model.apply(&command).unwrap().reply);
                    }
                    member.catch_up();
                }
                Step::Reclaim(steps) => {
                    for _ in 0..steps {
                        member.shared.reclaimer.step().unwrap();
                    }
                }
                Step::Persist => { member.machine.checkpoint()().unwrap(); }
                Step::Crash(kept_writes) => {
                    member.disk.crash(kept_writes);
                    member.reopen();
                    member.catch_up();
                }
                Step::Snapshot => member = copy_via_snapshot(&mut member),
            }
            assert_matches_model(&member, &model);
        }

        // Every checksum must match that of a member that only applied the log, however far each has
        // reclaimed.
        let mut reference = Member::new();
        reference.log = member.log.clone();
        reference.catch_up();
        let has_writes = model.revision() > 1;
        if has_writes {
            for revision in model.compacted().max(1)..=model.revision() {
                prop_assert_eq!(
                    hash_kv(&member.shared.tables, revision).unwrap(),
                    hash_kv(&reference.shared.tables, revision).unwrap()
                );
            }
            prop_assert_eq!(
                member.shared.state_hash_at(LATEST_INDEX).unwrap(),
                reference.shared.state_hash_at(LATEST_INDEX).unwrap()
            );
        }

        // Reclaiming all compacted space changes neither the reads nor the checksum.
        let hash = hash_all(&reference.shared.tables).unwrap();
        member.reclaim();
        reference.reclaim();
        assert_matches_model(&member, &model);
        prop_assert_eq!(hash_all(&reference.shared.tables).unwrap(), hash);
        prop_assert_eq!(hash_all(&member.shared.tables).unwrap(), hash);

        // The bytes counted against the quota equal the bytes stored.
        let stored = stored_bytes(&member);
        prop_assert_eq!(member.shared.live_bytes(), stored);
        prop_assert_eq!(reference.shared.live_bytes(), stored);

        // A state from an earlier release is migrated, even if crashes interrupt the migration.
        if member.machine.applied_index() > 0 {
            downgrade_layout(&mut member);
            member.machine.checkpoint()().unwrap();
            // Each reopening starts the migration, and each crash keeps only its first writes.
            for kept_writes in 0..3 {
                member.reopen();
                member.disk.crash(kept_writes);
            }
            member.reopen();
            assert_matches_model(&member, &model);
            prop_assert_eq!(hash_all(&member.shared.tables).unwrap(), hash);
            prop_assert_eq!(member.shared.live_bytes(), stored);
            // The old layout had no running hash, so the hash starts at the migration.
            let state_hash = member.shared.state_hash_at(LATEST_INDEX).unwrap();
            prop_assert_eq!(state_hash.since, member.machine.applied_index());
        }
    }
}

/// Sums the logical size of the events that the engine holds.
fn stored_bytes(member: &Member) -> u64 {
    let tables = &member.shared.tables;
    let snapshot = tables.engine.snapshot().unwrap();
    let events = tables
        .events_in(&snapshot, EventRevision { main: 0, sub: 0 })
        .unwrap();
    events
        .map(|pair| {
            let kv = pair.unwrap().1.kv;
            crate::state::storage::logical_bytes(kv.key.len(), kv.value.len())
        })
        .sum()
}

/// Some keys have enough versions to make the history scan seek. Their neighbours must not be skipped.
#[test]
fn historical_reads_seek_past_keys_with_many_versions() {
    let mut member = Member::new();
    let mut model = Store::new(MemoryStore::default());
    let put = |key: &'static str, n: usize| {
        LogBody::Put(pb::PutRequest {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from(n.to_string()),
            ..Default::default()
        })
    };
    // `a` gets 40 versions and `a\0` gets 80, both above `SEEK_AFTER_VERSIONS`. Their neighbours `0` and `ab`
    // get three each.
    let mut bodies = Vec::new();
    for n in 0..120 {
        bodies.push(put(if n % 3 == 0 { "a" } else { "a\0" }, n));
        if n % 40 == 0 {
            bodies.push(put("ab", n));
            bodies.push(put("0", n));
        }
    }
    member.append(&bodies);
    member.catch_up();
    for body in bodies {
        model
            .apply(&convert::command(body, NO_GRANT_INDEX).unwrap())
            .unwrap();
    }
    assert_matches_model(&member, &model);
}

/// The batch is sorted several times while it grows. Later changes must still override earlier ones, and a
/// read inside the batch must find the staged values.
#[test]
fn a_large_batch_keeps_the_order_of_its_changes() {
    let mut member = Member::new();
    let mut model = Store::new(MemoryStore::default());
    let put = |number: usize| {
        LogBody::Put(pb::PutRequest {
            key: format!("a{}", number % 1500).into(),
            value: number.to_string().into(),
            prev_kv: true,
            ..Default::default()
        })
    };
    let delete = LogBody::Delete(pb::DeleteRangeRequest {
        key: "a1".into(),
        range_end: "a9".into(),
        prev_kv: true,
    });
    let bodies: Vec<LogBody> = (0..2000)
        .map(put)
        .chain([delete])
        .chain((2000..2100).map(put))
        .collect();
    member.append(&bodies);
    member.catch_up();
    for body in bodies {
        let command = convert::command(body, NO_GRANT_INDEX).unwrap();
        model.apply(&command).unwrap();
    }

    // Reopening builds the index from the stored keys.
    member.machine.checkpoint()().unwrap();
    member.reopen();
    for revision in [0, 1024, 2001, 2002] {
        let range = Range {
            revision,
            ..Range::for_keys(all_keys())
        };
        let actual = member.shared.store().range(&range).unwrap();
        assert_eq!(actual, model.range(&range).unwrap(), "at {revision}");
    }
}

/// A token from the old cluster must never be valid in the new one, even if it was issued after the backup.
/// Tokens carry the auth revision, so a restore must advance it along with the store's revision.
#[test]
fn rebase_invalidates_tokens_of_the_old_cluster() {
    let mut member = Member::new();
    let before = member.shared.store().auth().revision();
    // A restore turns the state into the initial state of a new cluster with this call.
    let new_log_index = 1;
    let skipped_revisions = 1000;
    member.machine.rebase(new_log_index, skipped_revisions).unwrap();
    assert_eq!(member.shared.store().auth().revision(), before + 1000);
    let (_, reopened) = open(&member.disk);
    assert_eq!(reopened.store().auth().revision(), before + 1000);
}
