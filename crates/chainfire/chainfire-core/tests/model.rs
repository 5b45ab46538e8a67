//! Compares the store with a simple reference model that keeps a full copy of all pairs for each revision.
use std::collections::BTreeMap;

use bytes::Bytes;
use chainfire_core::storage::RevisionReader;
use chainfire_core::{
    Command, Compare, CompareOp, CompareTarget, DeleteRange, Event, EventKind, EventRevision, KeyRange,
    KeyValue, LeaseRef, Op, OpError, OpReply, Put, Range, Reply, SavedLease, SavedState, Store, Txn, Version,
    check, storage::MemoryStore,
};
use proptest::prelude::*;

const NEVER_COMPACTED: i64 = -1;
const NO_LEASE: i64 = 0;
const NO_LIMIT: i64 = 0;

type Pairs = BTreeMap<Bytes, KeyValue>;

/// The reference model.
struct Model {
    /// The pairs of each revision, with revision 1 at index 0.
    history: Vec<Pairs>,
    /// The oldest readable revision, or `NEVER_COMPACTED`.
    compacted: i64,
    /// The IDs of the live leases.
    leases: Vec<i64>,
}

impl Model {
    fn new() -> Model {
        Model {
            history: vec![Pairs::new()],
            compacted: NEVER_COMPACTED,
            leases: Vec::new(),
        }
    }

    fn revision(&self) -> i64 {
        self.history.len() as i64
    }

    fn pairs_at(&self, revision: i64) -> &Pairs {
        &self.history[revision as usize - 1]
    }

    fn current_pairs(&self) -> &Pairs {
        self.history.last().unwrap()
    }

    fn put(pairs: &mut Pairs, put: &Put, revision: i64) {
        let old = pairs.get(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            value: if put.ignore_value {
                old.unwrap().value.clone()
            } else {
                put.value.clone()
            },
            lease: if put.ignore_lease {
                old.unwrap().lease
            } else {
                put.lease
            },
        };
        pairs.insert(put.key.clone(), kv);
    }

    /// Returns the number of deleted keys.
    fn delete(pairs: &mut Pairs, keys: &KeyRange) -> i64 {
        let before = pairs.len();
        pairs.retain(|key, _| !keys.contains(key));
        (before - pairs.len()) as i64
    }

    fn put_error(&self, put: &Put) -> Option<OpError> {
        if put.lease != NO_LEASE && !self.leases.contains(&put.lease) {
            return Some(OpError::LeaseNotFound);
        }
        let needs_existing_key = put.ignore_value || put.ignore_lease;
        if needs_existing_key && !self.current_pairs().contains_key(&put.key) {
            return Some(OpError::KeyNotFound);
        }
        None
    }
}

fn pairs_in(pairs: &Pairs, keys: &KeyRange) -> Vec<KeyValue> {
    pairs
        .values()
        .filter(|kv| keys.contains(&kv.key))
        .cloned()
        .collect()
}

/// Generates a value of one digit, so that comparisons often find it equal.
fn arb_value() -> impl Strategy<Value = Bytes> {
    (0u8..5).prop_map(|digit| Bytes::from(vec![b'0' + digit]))
}

fn arb_key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["a", "b", "ba", "c", "d"]).prop_map(|key| Bytes::from_static(key.as_bytes()))
}

fn arb_range() -> impl Strategy<Value = KeyRange> {
    // As in etcd, an end of "" selects a single key, and "\0" leaves the range unbounded.
    let end = prop::sample::select(vec!["", "b", "c", "z", "\0", "a"]);
    (arb_key(), end).prop_map(|(key, end)| KeyRange::new(key, Bytes::from_static(end.as_bytes())))
}

/// What a put takes over from the key's previous version.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Keep {
    Nothing,
    Value,
    Lease,
}

fn arb_put() -> impl Strategy<Value = Put> {
    let keep = (0u8..6).prop_map(|roll| match roll {
        0 => Keep::Value,
        1 => Keep::Lease,
        _ => Keep::Nothing,
    });
    // Half of the rolls yield no lease.
    let lease = (0i64..4).prop_map(|roll| match roll {
        1 | 2 => roll,
        _ => NO_LEASE,
    });
    (arb_key(), arb_value(), lease, any::<bool>(), keep).prop_map(|(key, value, lease, prev_kv, keep)| Put {
        key,
        value: if keep == Keep::Value { Bytes::new() } else { value },
        lease: if keep == Keep::Lease { NO_LEASE } else { lease },
        prev_kv,
        ignore_value: keep == Keep::Value,
        ignore_lease: keep == Keep::Lease,
    })
}

fn arb_compare() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        (0i64..3).prop_map(CompareTarget::Version),
        (0i64..9).prop_map(CompareTarget::Create),
        (0i64..9).prop_map(CompareTarget::Mod),
        arb_value().prop_map(CompareTarget::Value),
        (0i64..3).prop_map(CompareTarget::Lease),
    ];
    let op = prop::sample::select(vec![
        CompareOp::Equal,
        CompareOp::Greater,
        CompareOp::Less,
        CompareOp::NotEqual,
    ]);
    (arb_range(), op, target).prop_map(|(keys, op, target)| Compare { keys, op, target })
}

fn arb_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        arb_put().prop_map(Op::Put),
        arb_range().prop_map(|keys| Op::Delete(DeleteRange { keys, prev_kv: false })),
        arb_range().prop_map(|keys| Op::Range(Range::for_keys(keys))),
    ]
}

fn arb_command() -> impl Strategy<Value = Command> {
    let compares = prop::collection::vec(arb_compare(), 0..3);
    let ops = || prop::collection::vec(arb_op(), 0..4);
    let txn = (compares, ops(), ops()).prop_map(|(compare, success, failure)| {
        Command::Txn(Txn {
            compare,
            success,
            failure,
        })
    });
    prop_oneof![
        4 => arb_put().prop_map(Command::Put),
        2 => arb_range().prop_map(|keys| Command::Delete(DeleteRange { keys, prev_kv: true })),
        4 => txn,
        1 => (0i64..20).prop_map(|revision| Command::Compact { revision }),
        1 => (1i64..3).prop_map(|id| Command::LeaseGrant { id, ttl_s: 5, generation: 0 }),
        1 => (1i64..3).prop_map(|id| Command::LeaseRevoke { id }),
    ]
}

fn compare_holds(pairs: &Pairs, compare: &Compare) -> bool {
    let mut matching = pairs_in(pairs, &compare.keys);
    // If no key exists, a value comparison fails, and the numeric fields compare as 0.
    if matching.is_empty() {
        if matches!(compare.target, CompareTarget::Value(_)) {
            return false;
        }
        matching.push(KeyValue::default());
    }
    matching.into_iter().all(|kv| {
        let ordering = match &compare.target {
            CompareTarget::Version(value) => kv.version.cmp(value),
            CompareTarget::Create(value) => kv.create_revision.cmp(value),
            CompareTarget::Mod(value) => kv.mod_revision.cmp(value),
            CompareTarget::Value(value) => kv.value.cmp(value),
            CompareTarget::Lease(value) => kv.lease.cmp(value),
        };
        match compare.op {
            CompareOp::Equal => ordering.is_eq(),
            CompareOp::NotEqual => ordering.is_ne(),
            CompareOp::Greater => ordering.is_gt(),
            CompareOp::Less => ordering.is_lt(),
        }
    })
}

fn apply_and_check_reply(model: &mut Model, command: &Command, reply: &Reply) {
    let next_revision = model.revision() + 1;
    let mut pairs = model.current_pairs().clone();
    match command {
        Command::Put(put) => match model.put_error(put) {
            Some(error) => assert_eq!(*reply, Reply::Refused(error)),
            None => {
                let prev = if put.prev_kv {
                    pairs.get(&put.key).cloned()
                } else {
                    None
                };
                Model::put(&mut pairs, put, next_revision);
                let Reply::Put(outcome) = reply else {
                    panic!("{reply:?}")
                };
                assert_eq!(outcome.revision, next_revision);
                assert_eq!(&outcome.prev_kv, &prev);
            }
        },
        Command::Delete(delete) => {
            let prev = pairs_in(&pairs, &delete.keys);
            let deleted = Model::delete(&mut pairs, &delete.keys);
            let Reply::Delete(outcome) = reply else {
                panic!("{reply:?}")
            };
            assert_eq!(outcome.deleted, deleted);
            assert_eq!(&outcome.prev_kvs, &prev);
        }
        Command::Txn(txn) => apply_txn_and_check_reply(model, &mut pairs, txn, reply),
        Command::Compact { revision } => {
            let expected = if *revision <= model.compacted {
                Reply::Refused(OpError::Compacted)
            } else if *revision > model.revision() {
                Reply::Refused(OpError::FutureRevision)
            } else {
                model.compacted = *revision;
                Reply::Compacted {
                    revision: model.revision(),
                }
            };
            assert_eq!(*reply, expected);
        }
        Command::LeaseGrant { id, ttl_s, .. } if model.leases.contains(id) => {
            assert_eq!(*reply, Reply::Refused(OpError::LeaseExists), "{ttl_s}");
        }
        Command::LeaseGrant { id, .. } => model.leases.push(*id),
        Command::LeaseRevoke { id } if model.leases.contains(id) => {
            model.leases.retain(|lease| lease != id);
            pairs.retain(|_, kv| kv.lease != *id);
        }
        Command::LeaseRevoke { .. } => assert_eq!(*reply, Reply::Refused(OpError::LeaseNotFound)),
        Command::LeaseExpire { .. }
        | Command::LeaseCheckpoint { .. }
        | Command::Auth(_)
        | Command::Alarm(_) => {
            unreachable!("not generated")
        }
    }
    // Only a command that changes a pair creates a revision.
    if pairs != *model.current_pairs() {
        model.history.push(pairs);
    }
}

fn apply_txn_and_check_reply(model: &Model, pairs: &mut Pairs, txn: &Txn, reply: &Reply) {
    let succeeded = txn.compare.iter().all(|compare| compare_holds(pairs, compare));
    let ops = if succeeded { &txn.success } else { &txn.failure };
    for op in ops {
        if let Op::Put(put) = op
            && let Some(error) = model.put_error(put)
        {
            // A put may lack both its lease and its key, so either error is accepted.
            assert!(
                matches!(
                    reply,
                    Reply::Refused(OpError::LeaseNotFound | OpError::KeyNotFound)
                ),
                "{error}"
            );
            return;
        }
    }
    let Reply::Txn(outcome) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(outcome.succeeded, succeeded);
    let next_revision = model.revision() + 1;
    for (op, reply) in ops.iter().zip(&outcome.replies) {
        match (op, reply) {
            (Op::Put(put), OpReply::Put(_)) => Model::put(pairs, put, next_revision),
            (Op::Delete(delete), OpReply::Delete(outcome)) => {
                assert_eq!(Model::delete(pairs, &delete.keys), outcome.deleted);
            }
            (Op::Range(range), OpReply::Range(outcome)) => {
                assert_eq!(outcome.kvs, pairs_in(pairs, &range.keys));
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Checks that a read of `keys` matches the model at every readable revision, and fails at the others.
fn check_history(store: &Store<MemoryStore>, model: &Model, keys: &KeyRange, limit: i64) {
    for revision in 1..=model.revision() + 1 {
        let read = store.range(&Range {
            revision,
            limit,
            ..Range::for_keys(keys.clone())
        });
        if revision > model.revision() {
            assert!(read.is_err(), "a future revision must not be readable");
            continue;
        }
        if revision < model.compacted {
            assert!(read.is_err(), "a compacted revision must not be readable");
            continue;
        }
        let expected = pairs_in(model.pairs_at(revision), keys);
        let read = read.unwrap();
        let returned_count = if limit == NO_LIMIT {
            expected.len()
        } else {
            expected.len().min(limit as usize)
        };
        assert_eq!(read.kvs, expected[..returned_count]);
        assert_eq!(read.count, expected.len() as i64);
        assert_eq!(read.more, returned_count < expected.len());
    }
}

/// Checks the events that one command produced. The model must already have applied the command.
fn check_events(model: &Model, changes: &[(i64, Vec<Event>)]) -> Result<(), TestCaseError> {
    for (revision, events) in changes {
        for event in events {
            prop_assert_eq!(event.kv.mod_revision, *revision);
            // Only the pair of a delete event has version 0.
            prop_assert_eq!(event.kind == EventKind::Delete, event.kv.version == 0);
            // An event points to the revision of the pair that it replaced.
            let replaced = model.pairs_at(*revision - 1).get(&event.kv.key);
            let replaced_revision = replaced.map(|kv| kv.mod_revision);
            prop_assert_eq!(event.prev.map(|prev| prev.main), replaced_revision);
        }
    }
    Ok(())
}

/// Checks that each lease lists exactly the keys that are attached to it in the model.
fn check_lease_keys(store: &Store<MemoryStore>, model: &Model) -> Result<(), TestCaseError> {
    for (id, lease) in store.leases().iter() {
        let attached_pairs = model.current_pairs().values().filter(|kv| kv.lease == id);
        let attached_keys: Vec<&Bytes> = attached_pairs.map(|kv| &kv.key).collect();
        prop_assert_eq!(lease.keys.iter().collect::<Vec<_>>(), attached_keys);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// `keys` and `limit` define the read that is checked after each command.
    #[test]
    fn the_store_does_what_the_model_does(
        commands in prop::collection::vec(arb_command(), 1..40),
        keys in arb_range(),
        limit in 0i64..3,
        reclaim_limits in prop::collection::vec(0usize..4, 40),
    ) {
        let mut store = Store::new(MemoryStore::default());
        let mut model = Model::new();
        let mut progress = ReclaimProgress::new();
        for (command, reclaim_limit) in commands.iter().zip(reclaim_limits) {
            // A malformed transaction is rejected before it is proposed, so it never reaches the store.
            if let Command::Txn(txn) = command && check::txn(txn).is_err() {
                continue;
            }
            let revision_before = store.revision();
            let applied = store.apply(command).unwrap();
            apply_and_check_reply(&mut model, command, &applied.reply);
            prop_assert_eq!(store.revision(), model.revision());

            // Even a put of an unchanged value is an event, so the revision advances exactly when there are
            // events.
            let event_count: usize = applied.changes.iter().map(|(_, events)| events.len()).sum();
            prop_assert_eq!(store.revision() > revision_before, event_count > 0);
            check_events(&model, &applied.changes)?;

            // Reclamation lags behind the commands by a random amount.
            reclaim(&mut store, &mut progress, reclaim_limit);
            check_history(&store, &model, &keys, limit);
        }
        check_history(&store, &model, &keys, limit);
        check_lease_keys(&store, &model)?;

        // After full reclamation, storage holds only the events that a read or a watcher can still see.
        let events_per_step = 1;
        while reclaim(&mut store, &mut progress, events_per_step) {}
        check_history(&store, &model, &keys, limit);
        prop_assert_eq!(store.storage().len(), count_visible_events(&store, &model));

        // The storage, the saved state and the live keys are enough to rebuild the same store.
        let reopened = reopen(&store);
        check_history(&reopened, &model, &keys, limit);
        let reopened_leases: Vec<_> = reopened.leases().iter().collect();
        prop_assert_eq!(reopened_leases, store.leases().iter().collect::<Vec<_>>());
    }
}

fn reopen(store: &Store<MemoryStore>) -> Store<MemoryStore> {
    let saved = SavedState {
        revision: store.revision(),
        compacted: store.compacted(),
        leases: store
            .leases()
            .iter()
            .map(|(id, lease)| SavedLease {
                id,
                generation: lease.generation,
                ttl_s: lease.ttl_s,
                remaining_s: lease.remaining_s,
            })
            .collect(),
        alarms: vec![],
    };
    let everything = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let live: Vec<(Bytes, Version)> = store
        .index()
        .range(&everything)
        .map(|(key, version)| (key.clone(), version))
        .collect();
    Store::open(store.storage().clone(), saved, live.into_iter().map(Ok)).unwrap()
}

/// The progress of reclamation, which deletes the events that a compaction has made invisible. It works in
/// passes over the storage. A compaction that happens during a pass is handled by the next pass.
struct ReclaimProgress {
    /// Where the current pass resumes.
    next: EventRevision,
    /// The compacted revision that the current pass works towards.
    target: i64,
    /// The compacted revision of the last completed pass.
    completed: i64,
}

impl ReclaimProgress {
    fn new() -> ReclaimProgress {
        ReclaimProgress {
            next: EventRevision { main: 0, sub: 0 },
            target: 0,
            completed: NEVER_COMPACTED,
        }
    }
}

/// Scans up to `limit` events for reclamation. Returns whether another call with this limit has work to do.
fn reclaim(store: &mut Store<MemoryStore>, progress: &mut ReclaimProgress, limit: usize) -> bool {
    let compacted = store.compacted();
    if limit == 0 || progress.completed >= compacted {
        return false;
    }
    let is_between_passes = progress.target <= progress.completed;
    if is_between_passes {
        progress.target = compacted;
    }
    match store.storage_mut().reclaim(progress.next, progress.target, limit) {
        Some(resume_at) => progress.next = resume_at,
        None => {
            // The pass is complete. It kept the events of its target revision, so the next pass starts there.
            progress.completed = progress.target;
            progress.next = EventRevision {
                main: progress.target,
                sub: 0,
            };
        }
    }
    progress.completed < compacted
}

/// Counts the events that a read or a watcher can still see at some readable revision.
fn count_visible_events(store: &Store<MemoryStore>, model: &Model) -> usize {
    // A store that was never compacted is readable from its first revision, which is 1.
    let compacted = store.compacted().max(1);
    // Of the events before the compacted revision, only the pairs that are live at that revision remain.
    let older_live_pairs = model
        .pairs_at(compacted)
        .values()
        .filter(|kv| kv.mod_revision < compacted)
        .count();
    // All events from the compacted revision on remain.
    let first_kept = EventRevision {
        main: compacted,
        sub: 0,
    };
    let later_events = store.storage().scan(first_kept, usize::MAX).unwrap().len();
    older_live_pairs + later_events
}

#[test]
fn nested_conditions_see_the_state_before_the_first_write_and_reads_see_the_writes() {
    let mut store = Store::new(MemoryStore::default());
    let key = Bytes::from_static(b"k");
    let write = Op::Put(Put {
        key: key.clone(),
        value: Bytes::from_static(b"v"),
        ..Put::default()
    });
    // A missing key compares as if its create revision were 0.
    let key_is_absent = Compare {
        keys: KeyRange::single(key.clone()),
        op: CompareOp::Equal,
        target: CompareTarget::Create(0),
    };
    let read = Op::Range(Range::for_keys(KeyRange::single(key)));
    let nested = Op::Txn(Txn {
        compare: vec![key_is_absent],
        success: vec![read],
        failure: vec![],
    });
    let txn = Txn {
        compare: vec![],
        success: vec![write, nested],
        failure: vec![],
    };
    let Reply::Txn(outcome) = store.apply(&Command::Txn(txn)).unwrap().reply else {
        panic!("refused")
    };
    let OpReply::Txn(nested) = &outcome.replies[1] else {
        panic!("{outcome:?}")
    };
    assert!(
        nested.succeeded,
        "the condition must be evaluated before the write"
    );
    assert_eq!(nested.revision, 0, "etcd leaves a nested header empty");
    let OpReply::Range(range) = &nested.replies[0] else {
        panic!("{nested:?}")
    };
    assert_eq!(range.kvs.len(), 1, "the read sees the write");
    assert_eq!(range.revision, 2, "the read sees the write");
}

#[test]
fn an_invalid_read_aborts_a_transaction_without_writes() {
    let mut store = Store::new(MemoryStore::default());
    let write = Op::Put(Put {
        key: Bytes::from_static(b"k"),
        ..Put::default()
    });
    let future_read = Op::Range(Range {
        revision: 99,
        ..Range::for_keys(KeyRange::single(Bytes::from_static(b"k")))
    });
    let txn = Txn {
        compare: vec![],
        success: vec![write, future_read],
        failure: vec![],
    };
    let applied = store.apply(&Command::Txn(txn)).unwrap();
    assert_eq!(applied.reply, Reply::Refused(OpError::FutureRevision));
    assert_eq!(store.revision(), 1);
    assert_eq!(store.storage().len(), 0);
    assert_eq!(applied.changes.len(), 0);
}

#[test]
fn a_batch_of_expired_leases_makes_one_revision_for_each_lease_with_keys() {
    let mut store = Store::new(MemoryStore::default());
    for id in 1..=3 {
        store
            .apply(&Command::LeaseGrant {
                id,
                ttl_s: 1,
                generation: 0,
            })
            .unwrap();
    }
    for (key, lease) in [("a", 1), ("b", 1), ("c", 2)] {
        let put = Put {
            key: Bytes::from_static(key.as_bytes()),
            lease,
            ..Put::default()
        };
        store.apply(&Command::Put(put)).unwrap();
    }
    let unknown_lease = 99;
    let leases = [1, 2, 3, unknown_lease].map(|id| LeaseRef { id, generation: None });
    let applied = store
        .apply(&Command::LeaseExpire {
            leases: leases.to_vec(),
        })
        .unwrap();
    assert_eq!(applied.reply, Reply::Expired { ended: 3 });
    assert_eq!(applied.ended_leases, [1, 2, 3]);
    let events_per_revision: Vec<(i64, usize)> = applied
        .changes
        .iter()
        .map(|(revision, events)| (*revision, events.len()))
        .collect();
    // The puts ended at revision 4. Lease 1 had two keys, lease 2 had one, and lease 3 had none.
    assert_eq!(events_per_revision, [(5, 2), (6, 1)]);
}

#[test]
fn stale_expiry_and_checkpoint_skip_a_new_lease_with_the_same_id() {
    let mut store = Store::new(MemoryStore::default());
    let grant = |generation| Command::LeaseGrant {
        id: 1,
        ttl_s: 60,
        generation,
    };
    let lease_ref = |generation| LeaseRef { id: 1, generation };
    let stale_generation = 7;
    let current_generation = 9;
    store.apply(&grant(stale_generation)).unwrap();
    store.apply(&Command::LeaseRevoke { id: 1 }).unwrap();
    store.apply(&grant(current_generation)).unwrap();

    let remaining_s = 30;
    let checkpoint = |generation| Command::LeaseCheckpoint {
        leases: vec![(lease_ref(generation), remaining_s)],
    };
    let applied = store.apply(&checkpoint(Some(stale_generation))).unwrap();
    assert_eq!(applied.checkpoints, []);
    // A remaining time of 0 means that the lease has no checkpoint.
    assert_eq!(store.leases().get(1).unwrap().remaining_s, 0);
    let applied = store.apply(&checkpoint(Some(current_generation))).unwrap();
    assert_eq!(applied.checkpoints.len(), 1);
    assert_eq!(store.leases().get(1).unwrap().remaining_s, remaining_s);

    let expire = |generation| Command::LeaseExpire {
        leases: vec![lease_ref(generation)],
    };
    assert_eq!(
        store.apply(&expire(Some(stale_generation))).unwrap().reply,
        Reply::Expired { ended: 0 }
    );
    assert!(store.leases().get(1).is_some(), "the new lease must survive");
    let applied = store.apply(&expire(Some(current_generation))).unwrap();
    assert_eq!(applied.ended_leases, [1]);

    let next_generation = 11;
    store.apply(&grant(next_generation)).unwrap();
    assert_eq!(
        store.apply(&expire(None)).unwrap().ended_leases,
        [1],
        "an expiry from an earlier release has no generation and matches any"
    );
}
