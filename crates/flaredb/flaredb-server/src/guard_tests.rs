//! Tests of the checks that a replica makes when it applies an entry or a snapshot. The leader makes most of
//! them before it proposes the entry, so a client would notice a missing check only in a race with a split, a
//! merge or a garbage collection.
//!
//! A command for the wrong version or keys has a *stale* outcome and no effect. In a merge, the source region
//! is *frozen* until its target *absorbs* it. Keys that start with `r\0\0\0` are raw keys of the default
//! keyspace.

use std::sync::Arc;

use bytes::Bytes;
use flaredb_core::access::Access;
use flaredb_core::keys::{DEFAULT, Mode};
use flaredb_core::merge::PendingMerge;
use flaredb_core::raw::RawValue;
use flaredb_core::region::{Epoch, Region};
use flaredb_core::txn::{PessimisticLock, Prewrite};
use kv_engine::{Engine, MemoryDisk};
use prost::Message;
use raft_host::{Committed, MachineError, Payload, SnapshotSink, StateMachine};

use crate::machine::RegionMachine;
use crate::record::{Command, CommandAction, Expire, KeyRange, Outcome, Put, RawCas, RawWrite, Split};
use crate::registry::RegionRegistry;
use crate::tables::Tables;
use crate::txn_record::{Collect, Commit, Rollback, TxnAction, TxnCommand};

/// The epoch version of every test region. A split or a merge raises it by one.
const VERSION: u64 = 5;
const NOW_S: u64 = 100;
const NO_EXPIRY: u64 = 0;
/// Start timestamp of the transaction in [`all_writes_to`].
const START_TS: u64 = 10;
/// Size of the frame that ends a snapshot. It consists of only a frame header.
const END_FRAME_BYTES: usize = 9;

fn region(id: u64, start: &'static str, end: &'static str) -> Region {
    Region {
        id,
        start: start.into(),
        end: end.into(),
        epoch: Epoch {
            conf_ver: 1,
            version: VERSION,
        },
        ..Region::default()
    }
}

/// An in-memory store with a state machine for the first of its regions.
struct Replica {
    disk: MemoryDisk,
    tables: Tables,
    registry: Arc<RegionRegistry>,
    machine: RegionMachine,
}

impl Replica {
    fn new(regions: &[Region]) -> Self {
        let disk = MemoryDisk::new();
        let tables = Tables::open(Engine::memory(&disk)).unwrap();
        tables.bootstrap(regions).unwrap();
        let registry = Arc::<RegionRegistry>::default();
        let machine = RegionMachine::open(regions[0].id, tables.clone(), registry.clone()).unwrap();
        Self {
            disk,
            tables,
            registry,
            machine,
        }
    }

    /// Opens the state machine of another region on the same store.
    fn open(&self, id: u64) -> RegionMachine {
        RegionMachine::open(id, self.tables.clone(), self.registry.clone()).unwrap()
    }

    /// Applies a command that was proposed for the epoch version `version`.
    fn apply_at_version(
        &mut self,
        version: u64,
        action: Option<CommandAction>,
    ) -> Result<Outcome, MachineError> {
        let command = Command {
            version,
            now_s: NOW_S,
            action,
        }
        .encode_to_vec();
        let entry = Committed {
            index: self.machine.applied_index() + 1,
            term: 1,
            payload: Payload::Command(&command),
        };
        Ok(Outcome::decode(self.machine.apply(&[entry])?.remove(0))?)
    }

    fn apply(&mut self, action: CommandAction) -> Outcome {
        self.apply_at_version(VERSION, Some(action)).unwrap()
    }

    fn has_key(&self, key: &str) -> bool {
        self.tables
            .engine
            .get(&self.tables.raw, key.as_bytes())
            .unwrap()
            .is_some()
    }

    /// Returns the first chunk of a snapshot, which is all of it for these small regions.
    fn snapshot(&mut self) -> Bytes {
        let max_chunk_bytes = 1 << 20;
        let mut source = self.machine.snapshot().unwrap();
        source.next_chunk(max_chunk_bytes).unwrap().unwrap()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), MachineError> {
        let mut sink = self.machine.receive()?;
        sink.feed(snapshot)?;
        let snapshot_index = 50;
        self.machine.restore(snapshot_index, sink)
    }

    /// Simulates a power cut and returns the IDs of the regions that survive it.
    fn durable_regions(self) -> Vec<u64> {
        let surviving_unsynced_writes = 0;
        self.disk.crash(surviving_unsynced_writes);
        let regions = Tables::open(Engine::memory(&self.disk))
            .unwrap()
            .regions()
            .unwrap();
        regions.iter().map(|region| region.id).collect()
    }
}

fn put(key: &'static str, expires_at_s: u64) -> CommandAction {
    let value = RawValue {
        expires_at_s,
        value: "value".into(),
    }
    .encode();
    CommandAction::Raw(RawWrite {
        puts: vec![Put {
            key: key.into(),
            value,
        }],
        ..RawWrite::default()
    })
}

fn txn(action: TxnAction) -> CommandAction {
    CommandAction::Txn(TxnCommand { action: Some(action) })
}

/// Returns one command of each kind that writes to `key`. Range commands cover `c..key`.
fn all_writes_to(key: &'static str) -> Vec<CommandAction> {
    let keys = || vec![Bytes::from(key)];
    let range = || KeyRange {
        start: "c".into(),
        end: key.into(),
    };
    let mut prewrite = Prewrite {
        start_ts: START_TS,
        mutations: vec![Default::default()],
        ..Prewrite::default()
    };
    prewrite.mutations[0].key = key.into();
    let commit = || Commit {
        keys: keys(),
        start_ts: START_TS,
        commit_ts: START_TS + 1,
    };
    vec![
        put(key, NO_EXPIRY),
        CommandAction::Raw(RawWrite {
            deletes: keys(),
            ..RawWrite::default()
        }),
        CommandAction::Raw(RawWrite {
            ranges: vec![range()],
            ..RawWrite::default()
        }),
        CommandAction::Cas(RawCas {
            key: key.into(),
            expected: None,
            value: None,
        }),
        txn(TxnAction::Prewrite(prewrite)),
        // `Claim` takes a pessimistic lock.
        txn(TxnAction::Claim(PessimisticLock {
            keys: keys(),
            start_ts: START_TS,
            for_update_ts: START_TS,
            ..PessimisticLock::default()
        })),
        txn(TxnAction::Commit(commit())),
        txn(TxnAction::Seal(commit())),
        txn(TxnAction::Rollback(Rollback {
            keys: keys(),
            start_ts: START_TS,
        })),
        txn(TxnAction::Destroy(range())),
        txn(TxnAction::Collect(Collect {
            safe_point: 1,
            keys: keys(),
            limit: 10,
        })),
    ]
}

#[test]
fn write_is_stale_unless_version_and_range_match_and_no_merge_is_pending() {
    let serving = region(1, "b", "m");
    let frozen = Region {
        merging: Some(PendingMerge::default()),
        ..serving.clone()
    };
    for (region, version, key, is_stale) in [
        (&serving, VERSION, "d", false),
        (&serving, VERSION - 1, "d", true), // an older version
        (&serving, VERSION + 1, "d", true), // a newer version
        (&serving, VERSION, "x", true),     // a key outside the region
        (&frozen, VERSION, "d", true),      // a pending merge
    ] {
        for action in all_writes_to(key) {
            let outcome = Replica::new(std::slice::from_ref(region))
                .apply_at_version(version, Some(action.clone()))
                .unwrap();
            assert_eq!(
                outcome.stale, is_stale,
                "{action:?} in version {version} of {region:?}"
            );
        }
    }
}

/// A command from a later release decodes without an action, and must stop the replica.
#[test]
fn unknown_command_stops_the_replica() {
    for unknown in [None, Some(CommandAction::Txn(TxnCommand { action: None }))] {
        Replica::new(&[region(1, "b", "m")])
            .apply_at_version(VERSION, unknown)
            .unwrap_err();
    }
}

#[test]
fn transaction_at_or_before_safe_point_is_rejected() {
    for (safe_point, is_refused) in [(START_TS - 1, false), (START_TS, true)] {
        let starts_transaction = |action: &CommandAction| {
            matches!(
                action,
                CommandAction::Txn(TxnCommand {
                    action: Some(TxnAction::Prewrite(_) | TxnAction::Claim(_))
                })
            )
        };
        for action in all_writes_to("d").into_iter().filter(starts_transaction) {
            let mut replica = Replica::new(&[region(1, "b", "m")]);
            // Collect garbage twice. The region records the safe point in `collected`, and the second, much
            // earlier safe point must not lower it again.
            for collect_ts in [safe_point, 1] {
                replica.apply(txn(TxnAction::Collect(Collect {
                    safe_point: collect_ts,
                    keys: Vec::new(),
                    limit: 1,
                })));
            }
            assert_eq!(replica.tables.regions().unwrap()[0].collected, safe_point);
            let errors = replica.apply(action).txn.unwrap().errors;
            assert_eq!(
                errors.iter().any(|error| error.abort.contains("too old")),
                is_refused,
                "{errors:?}"
            );
        }
    }
}

#[test]
fn expiry_skips_renewed_values_and_keys_outside_the_region() {
    let mut replica = Replica::new(&[region(1, "b", "m")]);
    // `c` and `k` have expired, but the split below moves `k` to region 2.
    let keys = [("c", NOW_S), ("d", NOW_S + 1), ("e", NO_EXPIRY), ("k", NOW_S)];
    for (key, expires_at_s) in keys {
        replica.apply(put(key, expires_at_s));
    }
    replica.apply(CommandAction::Split(Split {
        split_key: "h".into(),
        new_region_id: 2,
    }));
    let expire = Expire {
        keys: keys.iter().map(|(key, _)| Bytes::from(*key)).collect(),
    };
    replica
        .apply_at_version(VERSION + 1, Some(CommandAction::Expire(expire)))
        .unwrap();
    let stored_keys = |replica: &Replica| -> Vec<&'static str> {
        keys.iter()
            .map(|(key, _)| *key)
            .filter(|key| replica.has_key(key))
            .collect()
    };
    assert_eq!(stored_keys(&replica), ["d", "e", "k"]);

    // Removing region 1 leaves the key of region 2.
    replica.machine.remove().unwrap();
    assert_eq!(stored_keys(&replica), ["k"]);
    assert_eq!(replica.durable_regions(), [2]);
}

#[test]
fn a_split_is_durable_before_the_new_region_starts() {
    let mut replica = Replica::new(&[region(1, "b", "m")]);
    replica.apply(CommandAction::Split(Split {
        split_key: "h".into(),
        new_region_id: 2,
    }));
    assert_eq!(replica.durable_regions(), [1, 2]);
}

#[test]
fn restore_rejects_incomplete_foreign_and_overlapping_snapshots() {
    let snapshot_of = |region| {
        let mut sender = Replica::new(&[region]);
        sender.apply(put("d", NO_EXPIRY));
        sender.snapshot().to_vec()
    };
    // The sender of every snapshot has the key `d`.
    let complete = snapshot_of(region(1, "b", "m"));
    let end_frame = &complete[complete.len() - END_FRAME_BYTES..];
    let mut invalid_snapshots = vec![
        // Of another region.
        snapshot_of(region(3, "b", "c")),
        // Overlapping the local region 2.
        snapshot_of(region(1, "b", "z")),
        // With a trailing byte.
        [&complete[..], &[0]].concat(),
        // With the end frame repeated.
        [&complete[..], end_frame].concat(),
    ];

    // Truncated at every length.
    invalid_snapshots.extend((0..complete.len()).map(|length| complete[..length].to_vec()));

    // The receiver has the key `e`. A rejected snapshot leaves its data unchanged.
    let mut replica = Replica::new(&[region(1, "c", "m"), region(2, "m", "z")]);
    replica.apply(put("e", NO_EXPIRY));
    for snapshot in &invalid_snapshots {
        replica.restore(snapshot).unwrap_err();
        assert!(replica.has_key("e"));
        assert!(!replica.has_key("d"));
    }

    // The valid snapshot replaces the data, durably.
    replica.restore(&complete).unwrap();
    assert!(replica.has_key("d"));
    assert!(!replica.has_key("e"));
    assert_eq!(replica.disk.unsynced(), 0);
}

/// Returns a sink of `machine` that holds a whole snapshot of the empty region `sent`.
fn receive(machine: &mut RegionMachine, sent: &Region) -> Box<dyn SnapshotSink> {
    let mut sink = machine.receive().unwrap();
    sink.feed(&Replica::new(std::slice::from_ref(sent)).snapshot())
        .unwrap();
    sink
}

#[test]
fn chunks_of_an_abandoned_transfer_are_not_part_of_the_next() {
    let sent = region(1, "b", "m");
    let mut replica = Replica::new(std::slice::from_ref(&sent));
    let mut abandoned = replica.machine.receive().unwrap();
    for chunk in [b"one", b"two"] {
        abandoned.feed(chunk).unwrap();
    }
    drop(abandoned);

    let mut sender = Replica::new(&[sent]);
    sender.apply(put("d", NO_EXPIRY));
    replica.restore(&sender.snapshot()).unwrap();
    assert!(replica.has_key("d"));
}

/// Returns region 1, and its neighbour 2, which is frozen for a merge into it.
fn target_and_frozen_source() -> [Region; 2] {
    let target = region(1, "r\0\0\0b", "r\0\0\0m");
    let source = Region {
        merging: Some(PendingMerge {
            target: target.id,
            epoch: target.epoch,
        }),
        ..region(2, "r\0\0\0m", "r\0\0\0z")
    };
    [target, source]
}

#[test]
fn a_snapshot_is_refused_while_an_overlapping_one_waits_for_its_restore() {
    let replica = Replica::new(&[region(1, "a", "b")]);
    let mut before_split = receive(&mut replica.open(2), &region(2, "c", "z"));
    let mut upper_half = receive(&mut replica.open(3), &region(3, "m", "z"));
    assert!(before_split.can_restore().unwrap());
    assert!(!before_split.ends_other_groups());
    assert!(!upper_half.can_restore().unwrap());
    drop(before_split);
    assert!(upper_half.can_restore().unwrap());
}

#[test]
fn a_snapshot_absorbs_no_region_that_waits_for_its_own_restore() {
    let [target, source] = target_and_frozen_source();
    let mut replica = Replica::new(&[target.clone(), source.clone()]);
    let mut of_source = receive(&mut replica.open(source.id), &source);
    // The target has absorbed the source, and has split that range off again.
    let after_merge = Region {
        absorbed: vec![source.id],
        ..target
    };
    let mut of_target = receive(&mut replica.machine, &after_merge);
    assert!(of_source.can_restore().unwrap());
    assert!(!of_target.can_restore().unwrap());
    drop(of_source);
    assert!(of_target.can_restore().unwrap());
    assert!(of_target.ends_other_groups());
}

#[test]
fn a_worker_does_not_bring_back_a_region_that_was_absorbed_meanwhile() {
    let [target, source] = target_and_frozen_source();
    let mut replica = Replica::new(&[target, source.clone()]);
    let mut source_machine = replica.open(source.id);
    let mut sink = receive(&mut source_machine, &source);
    assert!(sink.can_restore().unwrap());
    replica.apply(CommandAction::Absorb(source));
    let write = Some(put("r\0\0\0n", NO_EXPIRY));
    replica.apply_at_version(VERSION + 1, write).unwrap();

    let thaw = Command {
        version: VERSION,
        now_s: NOW_S,
        action: Some(CommandAction::Thaw(Default::default())),
    };
    let entry = Committed {
        index: 1,
        term: 1,
        payload: Payload::Command(&thaw.encode_to_vec()),
    };
    source_machine.apply_slow(entry).unwrap();
    source_machine.restore(50, sink).unwrap();
    assert!(replica.has_key("r\0\0\0n"));
    assert_eq!(replica.registry.get(2), None);
    assert_eq!(replica.durable_regions(), [1]);
}

#[test]
fn a_region_absorbs_only_a_neighbor_that_is_frozen_on_this_store() {
    // Regions merge only within a keyspace.
    let target = region(1, "r\0\0\0b", "r\0\0\0m");
    let source = region(2, "r\0\0\0m", "r\0\0\0z");
    let merging = PendingMerge {
        target: 1,
        epoch: source.epoch,
    };
    let frozen = Region {
        merging: Some(merging),
        ..source.clone()
    };
    // The command always says that the source is frozen. Only the local replica of the source differs.
    for (local_source, is_absorbed) in [(&frozen, true), (&source, false)] {
        let mut replica = Replica::new(&[target.clone(), local_source.clone()]);
        let outcome = replica.apply_at_version(VERSION, Some(CommandAction::Absorb(frozen.clone())));
        assert_eq!(outcome.is_ok(), is_absorbed, "{outcome:?}");
        replica.machine.checkpoint()().unwrap();
        let only_target_remains = replica.durable_regions() == [1];
        assert_eq!(only_target_remains, is_absorbed);
    }
}

#[test]
fn store_does_not_join_a_region_from_an_outdated_description() {
    const STORE: u64 = 7;

    // The store has removed its replica of region 1 at `conf_ver` 1, and still has region 2.
    let member = flaredb_core::region::Replica {
        store: STORE,
        learner: false,
    };
    let removed = Region {
        replicas: vec![member],
        ..region(1, "b", "m")
    };
    let mut replica = Replica::new(std::slice::from_ref(&removed));
    replica.machine.remove().unwrap();
    let registry = RegionRegistry::default();
    registry.set(&region(2, "m", "z"));
    let added_again = Region {
        epoch: Epoch {
            conf_ver: 2,
            version: VERSION,
        },
        ..removed.clone()
    };
    let may_join = |description: &Region| {
        crate::groups::may_join(&replica.tables, &registry, STORE, description).unwrap()
    };
    assert!(may_join(&added_again), "{added_again:?}");

    let from_before_removal = removed;
    let overlapping_region_2 = Region {
        end: "n".into(),
        ..added_again.clone()
    };
    let without_this_store = Region {
        replicas: Vec::new(),
        ..added_again
    };
    for description in [from_before_removal, overlapping_region_2, without_this_store] {
        assert!(!may_join(&description), "{description:?}");
    }
}

#[test]
fn one_key_outside_the_region_rejects_the_whole_batch() {
    // The region covers `b..m`, so it contains `d` and `e`, but not `x`.
    for (second_key, is_stale) in [("e", false), ("x", true)] {
        let keys = [Bytes::from("d"), Bytes::from(second_key)];
        let puts = keys.clone().map(|key| Put {
            key,
            value: Bytes::new(),
        });
        let ranges = keys.clone().map(|end| KeyRange {
            start: "c".into(),
            end,
        });
        for action in [
            CommandAction::Raw(RawWrite {
                puts: puts.to_vec(),
                ..RawWrite::default()
            }),
            CommandAction::Raw(RawWrite {
                deletes: keys.to_vec(),
                ..RawWrite::default()
            }),
            CommandAction::Raw(RawWrite {
                ranges: ranges.to_vec(),
                ..RawWrite::default()
            }),
            txn(TxnAction::Collect(Collect {
                safe_point: 1,
                keys: keys.to_vec(),
                limit: 10,
            })),
        ] {
            let outcome = Replica::new(&[region(1, "b", "m")]).apply(action.clone());
            assert_eq!(outcome.stale, is_stale, "{action:?}");
        }
    }
}

/// Returns two conditional deletions of the key `d`. Both delete it only if its value has expired: the
/// compare-and-swap expects no value, and an expired value counts as none.
fn conditional_removals() -> [CommandAction; 2] {
    [
        CommandAction::Expire(Expire {
            keys: vec!["d".into()],
        }),
        CommandAction::Cas(RawCas {
            key: "d".into(),
            expected: None,
            value: None,
        }),
    ]
}

#[test]
fn conditional_removal_sees_a_renewal_in_the_same_apply_batch() {
    for removal in conditional_removals() {
        for (expires_at_s, is_kept) in [(NOW_S + 1, true), (NOW_S, false)] {
            let mut replica = Replica::new(&[region(1, "b", "m")]);
            // `d` has expired. One batch then rewrites it and tries the removal. The key must survive only if
            // the rewrite has moved its expiry into the future.
            replica.apply(put("d", NOW_S));
            let commands = [put("d", expires_at_s), removal.clone()].map(|action| {
                let command = Command {
                    version: VERSION,
                    now_s: NOW_S,
                    action: Some(action),
                };
                command.encode_to_vec()
            });
            let first_index = replica.machine.applied_index() + 1;
            let entries = commands
                .iter()
                .zip(first_index..)
                .map(|(command, index)| Committed {
                    index,
                    term: 1,
                    payload: Payload::Command(command),
                });
            replica.machine.apply(&Vec::from_iter(entries)).unwrap();
            assert_eq!(replica.has_key("d"), is_kept, "{removal:?}");
        }
    }
}

#[test]
fn an_unreadable_value_is_neither_expired_nor_absent() {
    for removal in conditional_removals() {
        let mut replica = Replica::new(&[region(1, "b", "m")]);
        replica.apply(CommandAction::Raw(RawWrite {
            puts: vec![Put {
                key: "d".into(),
                // A stored value needs at least the eight bytes of its expiry time.
                value: "short".into(),
            }],
            ..RawWrite::default()
        }));
        replica.apply_at_version(VERSION, Some(removal)).unwrap_err();
        assert!(replica.has_key("d"));
    }
}

#[test]
fn a_region_with_a_learner_does_not_split() {
    for learner in [false, true] {
        let mut replica = Replica::new(&[Region {
            replicas: vec![flaredb_core::region::Replica { store: 7, learner }],
            ..region(1, "b", "m")
        }]);
        let outcome = replica.apply(CommandAction::Split(Split {
            split_key: "h".into(),
            new_region_id: 2,
        }));
        let is_refused = !outcome.refused.is_empty();
        assert_eq!(is_refused, learner);
    }
}

#[test]
fn removing_an_absorbed_replica_leaves_its_keys_to_the_target() {
    let [target, frozen] = target_and_frozen_source();
    let absorb = Some(CommandAction::Absorb(frozen.clone()));

    // A store that lacks the source cannot absorb it.
    let mut without_source = Replica::new(std::slice::from_ref(&target));
    without_source
        .apply_at_version(VERSION, absorb.clone())
        .unwrap_err();

    // Both state machines share a registry, through which the source learns that it was absorbed.
    let mut replica = Replica::new(&[target, frozen]);
    let mut source = replica.open(2);
    replica.apply_at_version(VERSION, absorb).unwrap();

    // The target writes a key in the source's former range. Removing the source must not delete it.
    replica
        .apply_at_version(VERSION + 1, Some(put("r\0\0\0n", NO_EXPIRY)))
        .unwrap();
    assert!(source.has_ended());
    source.remove().unwrap();
    assert!(replica.has_key("r\0\0\0n"));
}

#[test]
fn tenant_accesses_only_regions_entirely_within_its_keyspace() {
    let tenant = Access::Some([DEFAULT].into());
    // A raw key starts with `r` and a three-byte keyspace ID, which is 0 for `DEFAULT`.
    let keyspace_0 = "r\0\0\0";
    let keyspace_1 = "r\0\0\x01";
    let within_keyspace_1 = "r\0\0\x01a";
    let keyspace_2 = "r\0\0\x02";
    let unbounded = "";
    for (start, end, mode, is_permitted) in [
        (keyspace_0, keyspace_1, Mode::Raw, true),
        // The region holds raw keys, but the request is transactional.
        (keyspace_0, keyspace_1, Mode::Txn, false),
        // These regions are in the next keyspace, or reach into it.
        (keyspace_1, keyspace_2, Mode::Raw, false),
        (keyspace_0, within_keyspace_1, Mode::Raw, false),
        (keyspace_0, unbounded, Mode::Raw, false),
    ] {
        let region = region(1, start, end);
        let permitted = crate::store::authorize(&region, &tenant, mode);
        assert_eq!(permitted.is_ok(), is_permitted, "{region:?}, {mode:?}");
    }
}
