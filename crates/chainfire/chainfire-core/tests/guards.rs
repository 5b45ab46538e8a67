//! Tests of the checks that prevent wrongful deletes and partial writes. Each case triggers only one check.

use std::convert::Infallible;

use chainfire_core::storage::MemoryStore;
use chainfire_core::timers::{LeaseTimers, Renewal};
use chainfire_core::{
    Alarm, AlarmChange, AlarmKind, Command, DeleteRange, KeyRange, LeaseRef, MAX_LEASE_TTL_S, Op, OpError,
    Put, Range, Reply, SavedLease, SavedState, Store, Txn, check,
};

type TestStore = Store<MemoryStore>;

fn apply(store: &mut TestStore, command: Command) -> Reply {
    store.apply(&command).unwrap().reply
}

/// Applies a command. Returns why it was refused, or `None` if it succeeded.
fn refusal(store: &mut TestStore, command: Command) -> Option<OpError> {
    match apply(store, command) {
        Reply::Refused(error) => Some(error),
        _ => None,
    }
}

fn store_after(commands: impl IntoIterator<Item = Command>) -> TestStore {
    let mut store = Store::new(MemoryStore::default());
    for command in commands {
        assert_eq!(refusal(&mut store, command), None);
    }
    store
}

/// Grants a lease. The generation tells apart leases that have had the same ID.
fn grant(id: i64, generation: u64) -> Command {
    Command::LeaseGrant {
        id,
        ttl_s: 60,
        generation,
    }
}

fn put(key: &'static str) -> Put {
    Put {
        key: key.into(),
        ..Put::default()
    }
}

fn put_with_lease(key: &'static str, lease: i64) -> Put {
    Put {
        key: key.into(),
        lease,
        ..Put::default()
    }
}

fn delete(key: &'static str) -> DeleteRange {
    DeleteRange {
        keys: KeyRange::single(key.into()),
        prev_kv: false,
    }
}

fn on_success(success: Vec<Op>) -> Txn {
    Txn {
        success,
        ..Txn::default()
    }
}

fn on_failure(failure: Vec<Op>) -> Txn {
    Txn {
        failure,
        ..Txn::default()
    }
}

fn has_key(store: &TestStore, key: &'static str) -> bool {
    let range = Range::for_keys(KeyRange::single(key.into()));
    store.range(&range).unwrap().count == 1
}

#[test]
fn an_expiry_applies_only_to_the_matching_lease_generation() {
    for (granted_generation, expired_generation, is_match) in [
        (9, 9, true),
        (9, 8, false),
        (9, 10, false),
        // Generation 0 marks a lease from an earlier release. It is not a wildcard.
        (9, 0, false),
        (0, 9, false),
        (0, 0, true),
    ] {
        let case = format!("{granted_generation} {expired_generation}");
        // Lease 1 is under test. Lease 2 is the control, and is always named by its correct generation.
        let control_generation = 5;
        let mut store = store_after([
            grant(1, granted_generation),
            grant(2, control_generation),
            Command::Put(put_with_lease("first", 1)),
            Command::Put(put_with_lease("second", 2)),
        ]);
        let lease_ref = |id, generation| LeaseRef {
            id,
            generation: Some(generation),
        };

        // A checkpoint of the remaining time is subject to the same check as an expiry.
        let remaining_s = 30;
        let checkpoint = Command::LeaseCheckpoint {
            leases: vec![(lease_ref(1, expired_generation), remaining_s)],
        };
        apply(&mut store, checkpoint);
        let is_checkpointed = store.leases().get(1).unwrap().remaining_s == remaining_s;
        assert_eq!(is_checkpointed, is_match, "{case}");

        let leases = vec![lease_ref(2, control_generation), lease_ref(1, expired_generation)];
        apply(&mut store, Command::LeaseExpire { leases });
        assert_eq!(has_key(&store, "first"), !is_match, "{case}");
        assert!(!has_key(&store, "second"));
    }
}

#[test]
fn a_grant_needs_a_free_id_and_a_ttl_within_the_limit() {
    let mut store = store_after([grant(1, 7), Command::Put(put_with_lease("key", 1))]);
    let before = store.leases().get(1).cloned();
    assert_eq!(refusal(&mut store, grant(1, 8)), Some(OpError::LeaseExists));
    assert_eq!(store.leases().get(1).cloned(), before);
    // ID 0 is reserved for keys without a lease.
    assert_eq!(refusal(&mut store, grant(0, 8)), Some(OpError::LeaseNotFound));

    let with_ttl = |ttl_s| Command::LeaseGrant {
        id: 2,
        ttl_s,
        generation: 8,
    };
    assert_eq!(
        refusal(&mut store, with_ttl(MAX_LEASE_TTL_S + 1)),
        Some(OpError::LeaseTtlTooLarge)
    );
    assert_eq!(refusal(&mut store, with_ttl(MAX_LEASE_TTL_S)), None);
}

#[test]
fn a_key_detached_from_a_lease_survives_its_revocation() {
    let mut store = store_after([grant(1, 1), grant(2, 2)]);
    for key in ["stays", "detached", "moved", "recreated"] {
        apply(&mut store, Command::Put(put_with_lease(key, 1)));
    }
    apply(&mut store, Command::Put(put("detached")));
    apply(&mut store, Command::Put(put_with_lease("moved", 2)));
    apply(&mut store, Command::Delete(delete("recreated")));
    apply(&mut store, Command::Put(put("recreated")));
    apply(&mut store, Command::LeaseRevoke { id: 1 });
    assert!(!has_key(&store, "stays"));
    for key in ["detached", "moved", "recreated"] {
        assert!(has_key(&store, key), "{key}");
    }
}

#[test]
fn a_reopened_store_keeps_lease_generations_and_alarms() {
    let alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member: 0,
    };
    let saved = SavedState {
        revision: 1,
        // The store has never been compacted.
        compacted: -1,
        leases: vec![SavedLease {
            id: 1,
            generation: 9,
            ttl_s: 60,
            remaining_s: 0,
        }],
        alarms: vec![alarm],
    };
    let no_keys = std::iter::empty::<Result<_, Infallible>>();
    let mut store = Store::open(MemoryStore::default(), saved, no_keys).unwrap();
    assert_eq!(store.leases().get(1).unwrap().generation, 9);

    // The restored alarm blocks writes until it is cleared.
    let write = Command::Put(put("key"));
    assert_eq!(refusal(&mut store, write.clone()), Some(OpError::Corrupt));
    apply(&mut store, Command::Alarm(AlarmChange::Clear(alarm)));
    assert_eq!(refusal(&mut store, write), None);
}

#[test]
fn a_refused_operation_leaves_no_earlier_write_of_its_transaction() {
    let keep_value = |key| Put {
        ignore_value: true,
        ..put(key)
    };
    let keep_lease = |key| Put {
        ignore_lease: true,
        ..put(key)
    };
    let long_key = |bytes: usize| Put {
        key: vec![b'k'; bytes].into(),
        ..Put::default()
    };
    let read_at = |revision| {
        Op::Range(Range {
            revision,
            ..Range::for_keys(KeyRange::single("old".into()))
        })
    };
    // Each case starts with lease 1 and the key `old`. Revision 2 is the only readable one.
    for (op, expected) in [
        (Op::Put(put_with_lease("new", 1)), None),
        (Op::Put(put_with_lease("new", 2)), Some(OpError::LeaseNotFound)),
        (Op::Put(keep_value("old")), None),
        (Op::Put(keep_value("new")), Some(OpError::KeyNotFound)),
        (Op::Put(keep_lease("old")), None),
        (Op::Put(keep_lease("new")), Some(OpError::KeyNotFound)),
        (Op::Put(long_key(check::MAX_KEY_BYTES)), None),
        (
            Op::Put(long_key(check::MAX_KEY_BYTES + 1)),
            Some(OpError::RequestTooLarge),
        ),
        (read_at(2), None),
        (read_at(1), Some(OpError::Compacted)),
        (read_at(3), Some(OpError::FutureRevision)),
        (Op::Unset, Some(OpError::KeyNotFound)),
    ] {
        // Run the operation after another write, both nested and directly. A put also runs alone.
        let mut commands = Vec::new();
        if let Op::Put(standalone_put) = &op {
            commands.push(Command::Put(standalone_put.clone()));
        }
        for last in [Op::Txn(on_success(vec![op.clone()])), op] {
            commands.push(Command::Txn(on_success(vec![Op::Put(put("first")), last])));
        }
        for command in commands {
            let mut store = store_after([
                grant(1, 1),
                Command::Put(put("old")),
                Command::Compact { revision: 2 },
            ]);
            assert_eq!(refusal(&mut store, command), expected);
            let wrote_nothing = store.storage().len() == 1;
            let is_refused = expected.is_some();
            assert_eq!(wrote_nothing, is_refused, "{expected:?}");
        }
    }
}

#[test]
fn compaction_only_advances_and_stops_at_the_current_revision() {
    let mut store = store_after([Command::Put(put("a")), Command::Put(put("b"))]);
    // The two puts have brought the store to revision 3.
    for (revision, expected) in [
        (4, Some(OpError::FutureRevision)),
        (3, None),
        (3, Some(OpError::Compacted)),
        (2, Some(OpError::Compacted)),
    ] {
        assert_eq!(refusal(&mut store, Command::Compact { revision }), expected);
    }
    assert_eq!(store.compacted(), 3);
}

#[test]
fn a_transaction_with_a_write_anywhere_is_not_read_only() {
    for (op, is_read_only) in [
        (Op::Range(Range::for_keys(KeyRange::single("key".into()))), true),
        (Op::Put(put("key")), false),
        (Op::Delete(delete("key")), false),
    ] {
        for txn in [on_success(vec![op.clone()]), on_failure(vec![op])] {
            assert_eq!(txn.is_read_only(), is_read_only, "{txn:?}");
            assert_eq!(on_success(vec![Op::Txn(txn)]).is_read_only(), is_read_only);
        }
    }
}

#[test]
fn the_failure_branch_is_checked_like_the_success_branch() {
    let write = |key| Op::Put(put(key));
    let nested_delete = Op::Txn(on_failure(vec![Op::Delete(delete("a"))]));
    for (ops, expected) in [
        (vec![write("a"), write("b")], Ok(())),
        (vec![write("a"), write("a")], Err(OpError::DuplicateKey)),
        (vec![write("a"), nested_delete], Err(OpError::DuplicateKey)),
        (vec![write("")], Err(OpError::EmptyKey)),
        (vec![Op::Delete(delete(""))], Err(OpError::EmptyKey)),
    ] {
        assert_eq!(check::txn(&on_success(ops.clone())), expected);
        assert_eq!(check::txn(&on_failure(ops)), expected);
    }
}

#[test]
fn zero_bytes_count_twice_against_the_key_limit() {
    let zeros = |bytes: usize| Put {
        key: vec![0_u8; bytes].into(),
        ..Put::default()
    };
    let longest = check::MAX_KEY_BYTES / 2;
    assert_eq!(check::put(&zeros(longest)), Ok(()));
    assert_eq!(check::put(&zeros(longest + 1)), Err(OpError::RequestTooLarge));
}

#[test]
fn a_lease_whose_expiry_may_be_in_the_log_is_not_renewed() {
    let mut timers = LeaseTimers::default();
    let lease = 1;
    let ttl_s = 60;
    let deadline_ms = 60_000;
    let max_leases = 1;
    let cost_budget = 1;
    let cost_of = |_lease: i64| 1_usize;
    let expire_one_at =
        |timers: &mut LeaseTimers, now_ms| timers.expire(now_ms, max_leases, cost_budget, cost_of);

    // The lease expires. The proposal of its expiry fails, but may still be committed.
    timers.set(lease, ttl_s, 0);
    assert_eq!(expire_one_at(&mut timers, deadline_ms), [lease]);
    timers.retry_expiry(&[lease], deadline_ms);
    assert_eq!(timers.renew(lease, deadline_ms), Renewal::Unknown);
    // Clearing a checkpoint does not make the lease renewable again either.
    timers.checkpoint_cleared(lease);
    assert_eq!(timers.renew(lease, deadline_ms), Renewal::Unknown);

    // The next lease with this ID does not inherit the old deadline.
    timers.set(lease, ttl_s, deadline_ms);
    let next_deadline_ms = 120_000;
    assert!(expire_one_at(&mut timers, next_deadline_ms - 1).is_empty());
    assert_eq!(timers.renew(lease, next_deadline_ms - 1), Renewal::Renewed);
}
