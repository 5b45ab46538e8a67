//! Tests of the engine's guarantees, on the disk and memory backends.
//!
//! The disk backend is built on fjall, an LSM tree. Some tests touch fjall's files directly: `lock`, the
//! directory `keyspaces`, the journals `N.jnl`, and `version`, the marker that fjall writes last when it
//! creates a database.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

#[path = "engine/checkpoints.rs"]
mod checkpoints;
#[path = "engine/export_guards.rs"]
mod export_guards;
#[path = "engine/missing_files.rs"]
mod missing_files;
#[path = "engine/model.rs"]
mod model;

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kv_engine::{Batch, Engine, EngineConfig, EngineError, Keyspace, MemoryDisk, ReclaimMode, Snapshot};
use proptest::prelude::*;

fn on_both_backends(test: impl Fn(Engine)) {
    test(Engine::memory(&MemoryDisk::new()));
    test(Engine::memory_buffered(&MemoryDisk::new(), 500));
    let dir = tempfile::tempdir().unwrap();
    test(Engine::open(dir.path(), &EngineConfig::default()).unwrap());
}

fn put(engine: &Engine, keyspace: &Keyspace, pairs: &[(&str, &str)]) {
    let mut batch = Batch::new();
    for (k, v) in pairs {
        batch.put(keyspace, k, v.as_bytes().to_vec());
    }
    engine.write(batch).unwrap();
}

fn read_all(snapshot: &Snapshot, keyspace: &Keyspace) -> Vec<(String, String)> {
    let text = |b: Bytes| String::from_utf8(b.to_vec()).unwrap();
    let range = snapshot
        .range(keyspace, (Bound::Unbounded, Bound::Unbounded))
        .unwrap();
    range
        .map(|pair| pair.map(|(k, v)| (text(k), text(v))).unwrap())
        .collect()
}

fn pairs(items: &[(&str, &str)]) -> Vec<(String, String)> {
    items
        .iter()
        .map(|(k, v)| (k.to_string(), v.to_string()))
        .collect()
}

#[test]
fn a_batch_spans_keyspaces_and_the_last_change_of_a_key_wins() {
    on_both_backends(|engine| {
        let a = engine.keyspace("a").unwrap();
        let b = engine.keyspace("b").unwrap();
        put(&engine, &a, &[("k1", "old"), ("k2", "old"), ("k3", "old")]);
        let mut batch = Batch::new();
        batch.put(&a, "k2", "put before the range delete");
        batch.put(&a, "k9", "outside");
        batch.delete_range(&a, (Bound::Included(b"k1"), Bound::Excluded(b"k3")));
        batch.put(&a, "k1", "put after it");
        batch.put(&b, "x", "1");
        batch.delete(&b, "x");
        batch.put(&b, "y", "2");
        engine.write(batch).unwrap();
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(
            read_all(&snapshot, &a),
            pairs(&[("k1", "put after it"), ("k3", "old"), ("k9", "outside")])
        );
        assert_eq!(read_all(&snapshot, &b), pairs(&[("y", "2")]));
        assert_eq!(engine.get(&b, b"x").unwrap(), None);
        assert!(engine.disk_bytes().unwrap() > 0);
    });
}

#[test]
fn ranges_iterate_in_both_directions_and_respect_prefixes() {
    on_both_backends(|engine| {
        let a = engine.keyspace("a").unwrap();
        put(
            &engine,
            &a,
            &[("a", "1"), ("b", "2"), ("ba", "3"), ("bz", "4"), ("c", "5")],
        );
        let snapshot = engine.snapshot().unwrap();
        let keys = |range: &mut dyn Iterator<Item = Result<(Bytes, Bytes), EngineError>>| -> Vec<Bytes> {
            range.map(|r| r.unwrap().0).collect()
        };
        assert_eq!(keys(&mut snapshot.prefix(&a, b"b").unwrap()), ["b", "ba", "bz"]);
        assert_eq!(
            keys(&mut snapshot.prefix(&a, b"b").unwrap().rev()),
            ["bz", "ba", "b"]
        );
        assert_eq!(keys(&mut snapshot.prefix(&a, b"").unwrap()).len(), 5);

        let bounds = (Bound::Excluded(&b"b"[..]), Bound::Included(&b"c"[..]));
        assert_eq!(keys(&mut snapshot.range(&a, bounds).unwrap()), ["ba", "bz", "c"]);
        let backwards = (Bound::Included(&b"c"[..]), Bound::Excluded(&b"a"[..]));
        assert_eq!(keys(&mut snapshot.range(&a, backwards).unwrap()).len(), 0);

        // Reading from both ends yields each key once.
        let mut both_ends = snapshot.prefix(&a, b"b").unwrap();
        assert_eq!(both_ends.next().unwrap().unwrap().0, "b");
        assert_eq!(both_ends.next_back().unwrap().unwrap().0, "bz");
        assert_eq!(both_ends.next().unwrap().unwrap().0, "ba");
        assert!(both_ends.next().is_none() && both_ends.next_back().is_none());

        // The prefix 0xFF is special, because no key follows all keys that start with it.
        put(&engine, &a, &[("\u{7f}", "after")]);
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(snapshot.prefix(&a, &[0xFF]).unwrap().count(), 0);
    });
}

#[test]
fn a_snapshot_does_not_see_later_writes() {
    on_both_backends(|engine| {
        let a = engine.keyspace("a").unwrap();
        put(&engine, &a, &[("k", "before")]);
        let snapshot = engine.snapshot().unwrap();
        put(&engine, &a, &[("k", "after"), ("l", "new")]);
        assert_eq!(read_all(&snapshot, &a), pairs(&[("k", "before")]));
        assert_eq!(snapshot.get(&a, b"l").unwrap(), None);
        assert_eq!(engine.get(&a, b"k").unwrap().unwrap(), "after");
    });
}

#[test]
fn bad_names_and_keys_are_refused() {
    on_both_backends(|engine| {
        for name in ["", "a.b", "A", "#generations"] {
            assert!(
                matches!(engine.keyspace(name), Err(EngineError::Name(_))),
                "{name}"
            );
        }
        let a = engine.keyspace("a").unwrap();
        let mut batch = Batch::new();
        batch.put(&a, "", "v");
        assert!(matches!(engine.write(batch), Err(EngineError::Key(0))));
    });
}

fn export_bytes(engine: &Engine, keyspaces: &[Keyspace], chunk_bytes: usize) -> Vec<u8> {
    let mut export = engine.snapshot().unwrap().export(keyspaces);
    let mut bytes = Vec::new();
    while let Some(chunk) = export.next_chunk(chunk_bytes).unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

#[test]
fn an_import_replaces_everything_in_one_step_or_not_at_all() {
    let source = Engine::memory(&MemoryDisk::new());
    let a = source.keyspace("a").unwrap();
    let b = source.keyspace("b").unwrap();
    put(&source, &a, &[("1", "one"), ("2", "two"), ("3", "three")]);
    put(&source, &b, &[("x", "y")]);
    let bytes = export_bytes(&source, &[a.clone(), b.clone()], 10);

    // The target has old data in `a`, which the import replaces, and in `other`, which it does not cover.
    on_both_backends(|engine| {
        let a = engine.keyspace("a").unwrap();
        let b = engine.keyspace("b").unwrap();
        let other = engine.keyspace("other").unwrap();
        put(&engine, &a, &[("stale", "1")]);
        put(&engine, &other, &[("kept", "1")]);
        let before = engine.snapshot().unwrap();

        attempt_failing_imports(&engine, &a, &b, &bytes);
        assert_eq!(
            read_all(&engine.snapshot().unwrap(), &a),
            pairs(&[("stale", "1")])
        );

        // A complete import succeeds, wherever the stream is split.
        let mut import = engine.import(&[a.clone(), b.clone()]).unwrap();
        for piece in bytes.chunks(7) {
            import.feed(piece).unwrap();
        }
        import.finish().unwrap();
        let after = engine.snapshot().unwrap();
        assert_eq!(
            read_all(&after, &a),
            pairs(&[("1", "one"), ("2", "two"), ("3", "three")])
        );
        assert_eq!(read_all(&after, &b), pairs(&[("x", "y")]));
        assert_eq!(read_all(&after, &other), pairs(&[("kept", "1")]));
        assert_eq!(
            read_all(&before, &a),
            pairs(&[("stale", "1")]),
            "a snapshot outlives an import"
        );

        // The imported keyspace is writable: it now has three imported pairs and a new one.
        put(&engine, &a, &[("4", "four")]);
        assert_eq!(read_all(&engine.snapshot().unwrap(), &a).len(), 4);
    });
}

/// Imports the export `bytes` three times: dropped halfway, truncated, and with a flipped bit.
fn attempt_failing_imports(engine: &Engine, a: &Keyspace, b: &Keyspace, bytes: &[u8]) {
    let mut dropped = engine.import(&[a.clone(), b.clone()]).unwrap();
    dropped.feed(&bytes[..bytes.len() / 2]).unwrap();
    drop(dropped);

    let mut short = engine.import(&[a.clone(), b.clone()]).unwrap();
    short.feed(&bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(short.finish(), Err(EngineError::Import(_))));

    let mut flipped = bytes.to_vec();
    let first_value_offset = 20;
    flipped[first_value_offset] ^= 1;
    let mut damaged = engine.import(&[a.clone(), b.clone()]).unwrap();
    assert!(matches!(damaged.feed(&flipped), Err(EngineError::Import(_))));
    drop(damaged);
}

#[test]
fn synced_data_survives_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig::default();
    let engine = Engine::open(dir.path(), &config).unwrap();
    let a = engine.keyspace("a").unwrap();
    // `k` reaches the disk through an import of the keyspace's own export, and `l` through a later write.
    put(&engine, &a, &[("k", "v")]);
    let bytes = export_bytes(&engine, std::slice::from_ref(&a), 100);
    let mut import = engine.import(std::slice::from_ref(&a)).unwrap();
    import.feed(&bytes).unwrap();
    import.finish().unwrap();
    put(&engine, &a, &[("l", "w")]);
    engine.persist().unwrap();

    // The database can be opened again only after the first engine is dropped.
    assert!(matches!(
        Engine::open(dir.path(), &config),
        Err(EngineError::Locked { .. })
    ));
    drop(engine);
    let engine = Engine::open(dir.path(), &config).unwrap();
    let a = engine.keyspace("a").unwrap();
    assert_eq!(
        read_all(&engine.snapshot().unwrap(), &a),
        pairs(&[("k", "v"), ("l", "w")])
    );
}

#[test]
fn a_corruption_error_names_the_directory_and_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig::default();
    let engine = Engine::open(dir.path(), &config).unwrap();
    let a = engine.keyspace("a").unwrap();
    put(&engine, &a, &[("k", "v")]);
    engine.persist().unwrap();
    drop(engine);
    std::fs::write(dir.path().join("version"), b"garbage").unwrap();
    let error = Engine::open(dir.path(), &config).unwrap_err().to_string();
    assert!(error.contains(dir.path().to_str().unwrap()), "{error}");
    // The remedy follows a semicolon.
    assert!(error.contains("; "), "{error}");
}

/// Tests each state that a process can leave behind if it is killed while creating a database.
#[test]
fn an_incompletely_created_database_is_recreated() {
    for leftover_files in [
        &["lock"][..],
        &["lock", "keyspaces/"],
        &["lock", "keyspaces/", "0.jnl"],
        &["lock", "keyspaces/", "0.jnl", "version"],
    ] {
        let dir = tempfile::tempdir().unwrap();
        for name in leftover_files {
            let path = dir.path().join(name);
            if name.ends_with('/') {
                std::fs::create_dir(path).unwrap();
            } else {
                std::fs::write(path, "").unwrap();
            }
        }
        // The first open recreates the database, and the second shows that the result is complete.
        for _ in 0..2 {
            let engine = Engine::open(dir.path(), &EngineConfig::default())
                .unwrap_or_else(|error| panic!("{leftover_files:?}: {error}"));
            let a = engine.keyspace("a").unwrap();
            put(&engine, &a, &[("k", "v")]);
            engine.persist().unwrap();
        }
    }
}

#[test]
fn a_database_that_another_process_is_creating_is_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let journal = dir.path().join("0.jnl");
    std::fs::write(&journal, "").unwrap();
    let lock = std::fs::File::create(dir.path().join("lock")).unwrap();
    lock.lock().unwrap();
    let error = Engine::open(dir.path(), &EngineConfig::default()).unwrap_err();
    assert!(matches!(error, EngineError::Locked { .. }), "{error}");
    assert!(journal.exists());

    lock.unlock().unwrap();
    Engine::open(dir.path(), &EngineConfig::default()).unwrap();
}

#[test]
fn a_database_without_its_marker_is_refused_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig::default();
    let engine = Engine::open(dir.path(), &config).unwrap();
    let a = engine.keyspace("a").unwrap();
    put(&engine, &a, &[("k", "v")]);
    engine.persist().unwrap();
    drop(engine);

    // The marker is either missing or empty. Once it is restored, the data is still there.
    let marker = dir.path().join("version");
    let content = std::fs::read(&marker).unwrap();
    for leaves_empty_file in [false, true] {
        std::fs::remove_file(&marker).unwrap();
        if leaves_empty_file {
            std::fs::write(&marker, "").unwrap();
        }
        let error = Engine::open(dir.path(), &config).unwrap_err();
        assert!(matches!(error, EngineError::Damaged { .. }), "{error}");
        std::fs::write(&marker, &content).unwrap();
    }
    let engine = Engine::open(dir.path(), &config).unwrap();
    let a = engine.keyspace("a").unwrap();
    assert_eq!(engine.get(&a, b"k").unwrap().unwrap(), "v");
}

#[test]
fn a_crash_of_the_memory_disk_keeps_a_prefix() {
    let disk = MemoryDisk::new();
    let engine = Engine::memory(&disk);
    let a = engine.keyspace("a").unwrap();
    put(&engine, &a, &[("0", "synced")]);
    engine.persist().unwrap();
    for n in 1..=5 {
        put(&engine, &a, &[(&n.to_string(), "unsynced")]);
    }
    assert_eq!(disk.unsynced(), 5);
    let surviving_unsynced_writes = 2;
    disk.crash(surviving_unsynced_writes);
    assert!(matches!(engine.get(&a, b"0"), Err(EngineError::Crashed)));
    let engine = Engine::memory(&disk);
    let keys: Vec<String> = read_all(&engine.snapshot().unwrap(), &a)
        .into_iter()
        .map(|(k, _)| k)
        .collect();
    assert_eq!(keys, ["0", "1", "2"]);
}

/// One change in a random batch. Keys and values are single bytes.
#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    Delete(u8),
    DeleteRange(u8, u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0u8..20, any::<u8>()).prop_map(|(k, v)| Step::Put(k, v)),
        1 => (0u8..20).prop_map(Step::Delete),
        1 => (0u8..20, 0u8..20).prop_map(|(a, b)| Step::DeleteRange(a, b)),
    ]
}

fn batch_of(steps: &[Step], keyspace: &Keyspace) -> Batch {
    let mut batch = Batch::new();
    for step in steps {
        match *step {
            Step::Put(key, value) => batch.put(keyspace, vec![key], vec![value]),
            Step::Delete(key) => batch.delete(keyspace, vec![key]),
            Step::DeleteRange(start, end) => {
                batch.delete_range(keyspace, (Bound::Included(&[start]), Bound::Excluded(&[end])));
            }
        }
    }
    batch
}

fn apply_to_model(steps: &[Step], model: &mut BTreeMap<u8, u8>) {
    for step in steps {
        match *step {
            Step::Put(key, value) => {
                model.insert(key, value);
            }
            Step::Delete(key) => {
                model.remove(&key);
            }
            Step::DeleteRange(start, end) => model.retain(|key, _| !(start..end).contains(key)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn both_backends_match_a_model_map(
        batches in prop::collection::vec(prop::collection::vec(step(), 0..12), 1..12)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let engines = [
            Engine::memory(&MemoryDisk::new()),
            Engine::open(dir.path(), &EngineConfig::default()).unwrap(),
        ];
        let mut model: BTreeMap<u8, u8> = BTreeMap::new();
        for steps in &batches {
            for engine in &engines {
                let keyspace = engine.keyspace("a").unwrap();
                engine.write(batch_of(steps, &keyspace)).unwrap();
            }
            apply_to_model(steps, &mut model);
            for engine in &engines {
                let keyspace = engine.keyspace("a").unwrap();
                let snapshot = engine.snapshot().unwrap();
                let range = snapshot.range(&keyspace, (Bound::Unbounded, Bound::Unbounded)).unwrap();
                let actual: Vec<(u8, u8)> = range.map(Result::unwrap).map(|(k, v)| (k[0], v[0])).collect();
                let expected: Vec<(u8, u8)> = model.iter().map(|(k, v)| (*k, *v)).collect();
                prop_assert_eq!(actual, expected);
            }
        }
    }
}

/// Returns the total size of all files except the journals, and the number of journals.
fn disk_usage(directory: &std::path::Path) -> (u64, usize) {
    let paths = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut bytes = 0;
    let mut journals = 0;
    for path in paths {
        if path.is_dir() {
            let (nested_bytes, _) = disk_usage(&path);
            bytes += nested_bytes;
        } else if path.extension().is_some_and(|extension| extension == "jnl") {
            journals += 1;
        } else {
            bytes += path.metadata().map_or(0, |file| file.len());
        }
    }
    (bytes, journals)
}

#[test]
fn deleted_data_frees_its_space_and_the_rest_survives() {
    for mode in [ReclaimMode::Background, ReclaimMode::Now] {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
            let keyspaces = ["large", "small"].map(|name| engine.keyspace(name).unwrap());
            (engine, keyspaces)
        };
        let (engine, [large, small]) = open();
        // The engine rewrites the key `#flush` to force a flush. A caller's value for it must survive that.
        let surviving_pairs = [("#flush", "1"), ("z", "2")];
        put(&engine, &small, &surviving_pairs);
        put(&engine, &large, &surviving_pairs);
        write_and_delete_80_mb(&engine, &large);

        // Restart, to check that the deleted data is found without the in-memory deletion counts.
        drop(engine);
        let (engine, _) = open();
        engine.reclaim(mode).unwrap();
        // A background pass may leave 4 MiB of the 80 MB. Of the journals, only the active one remains.
        assert!(engine.data_bytes().unwrap() < 5 << 20);
        drop(engine);
        let (bytes, journals) = disk_usage(dir.path());
        assert!(
            bytes < 5 << 20 && journals == 1,
            "{mode:?}: {bytes} bytes, {journals} journals"
        );

        let (engine, keyspaces) = open();
        for keyspace in keyspaces {
            assert_eq!(
                read_all(&engine.snapshot().unwrap(), &keyspace),
                pairs(&surviving_pairs)
            );
        }
    }
}

/// Writes 20,000 values of 4,000 bytes, then deletes them. The journal compresses only larger values, so
/// these fill more than one journal file.
fn write_and_delete_80_mb(engine: &Engine, large: &Keyspace) {
    let value = Bytes::from(vec![7; 4000]);
    for first in (0..20_000).step_by(100) {
        let mut batch = Batch::new();
        for n in first..first + 100 {
            batch.put(large, format!("k{n:05}"), value.clone());
        }
        engine.write(batch).unwrap();
    }
    let mut batch = Batch::new();
    batch.delete_range(large, (Bound::Included(b"k"), Bound::Excluded(b"l")));
    engine.write(batch).unwrap();
}

#[test]
fn snapshots_see_whole_batches_while_memtables_are_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
    let [a, b] = ["a", "b"].map(|name| engine.keyspace(name).unwrap());
    put(&engine, &b, &[("0", "first")]);
    let first_snapshot = engine.snapshot().unwrap();
    std::thread::scope(|scope| {
        // Each batch writes its round number to one key of `a`, then to 10,000 keys of `b`.
        let writer = scope.spawn(|| {
            for round in 0..20 {
                let mut batch = Batch::new();
                batch.put(&a, "0", round.to_string());
                for n in 0..10_000 {
                    batch.put(&b, n.to_string(), round.to_string());
                }
                engine.write(batch).unwrap();
            }
        });
        // Each reclaim pass flushes the memtables.
        scope.spawn(|| {
            for _ in 0..5 {
                engine.reclaim(ReclaimMode::Now).unwrap();
            }
        });
        // The first and the last key of a batch must always be from the same round.
        while !writer.is_finished() {
            let snapshot = engine.snapshot().unwrap();
            assert_eq!(
                snapshot.get(&a, b"0").unwrap(),
                snapshot.get(&b, b"9999").unwrap()
            );
        }
    });
    assert_eq!(read_all(&first_snapshot, &b), pairs(&[("0", "first")]));
}

#[test]
fn an_open_snapshot_postpones_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
    let a = engine.keyspace("a").unwrap();
    put(&engine, &a, &[("k", "first")]);
    let snapshot = engine.snapshot().unwrap();
    put(&engine, &a, &[("k", &"x".repeat(1 << 20))]);
    // A value that is overwritten in the write buffer would never reach the disk.
    engine.persist().unwrap();
    put(&engine, &a, &[("k", "last")]);
    engine.reclaim(ReclaimMode::Now).unwrap();
    // The overwritten 1 MiB value still takes its full size. A compaction would have compressed or dropped
    // it.
    assert!(engine.data_bytes().unwrap() > 1 << 20);

    drop(snapshot);
    engine.reclaim(ReclaimMode::Now).unwrap();
    assert!(engine.data_bytes().unwrap() < 1 << 16);
}

/// Returns the number of bytes that this thread has read from files.
fn bytes_read() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
    let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "))?;
    count.parse().ok()
}

#[test]
fn a_get_does_not_read_a_whole_filter_that_exceeds_the_cache() {
    if bytes_read().is_none() {
        test_env::unsupported("the kernel does not count the bytes that a thread reads");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let config = EngineConfig {
        cache_bytes: 32 << 10,
        ..EngineConfig::default()
    };
    let engine = Engine::open(dir.path(), &config).unwrap();
    // An ingested table has the options of level 1. The filter of this one takes 75 kB.
    let a = engine.append_only_keyspace("a").unwrap();
    let key = |n: u32| format!("{n:020}");
    let mut batch = Batch::new();
    for n in 0..60_000 {
        batch.put(&a, key(n), "v");
    }
    engine.write(batch).unwrap();
    engine.persist().unwrap();

    let before = bytes_read().unwrap();
    for n in (0..60_000).step_by(600) {
        assert_eq!(engine.get(&a, key(n).as_bytes()).unwrap().unwrap(), "v");
    }
    let bytes_per_get = (bytes_read().unwrap() - before) / 100;
    assert!(bytes_per_get < 20_000, "{bytes_per_get} bytes per get");
}

#[test]
fn space_is_reclaimed_on_a_nearly_full_disk() {
    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use nix::sched::{CloneFlags, unshare};

    if unshare(CloneFlags::CLONE_NEWNS).is_err() {
        test_env::unsupported("only root may mount the small disk of this test");
        return;
    }

    // Mount a tmpfs of 80 MiB that is visible only in this thread's new mount namespace.
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path();
    let none = None::<&str>;
    let tmpfs = Some("tmpfs");
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(tmpfs, disk, tmpfs, MsFlags::empty(), Some("size=80m")).unwrap();
    let free_bytes = || {
        let stat = nix::sys::statvfs::statvfs(disk).unwrap();
        stat.blocks_available() * stat.fragment_size()
    };
    let engine = Engine::open(&disk.join("state"), &EngineConfig::default()).unwrap();
    let a = engine.keyspace("a").unwrap();

    // Store a table of 15 MiB. The open snapshot makes the reclaim pass flush the value but skip the
    // compaction, which would compress it.
    put(&engine, &a, &[("kept", "v")]);
    let snapshot = engine.snapshot().unwrap();
    put(&engine, &a, &[("large", &"x".repeat(15 << 20))]);
    engine.reclaim(ReclaimMode::Now).unwrap();
    drop(snapshot);

    // Turn the 15 MiB into dead data, and fill the disk until only 8 MiB are free.
    put(&engine, &a, &[("large", "")]);
    let filler_bytes = usize::try_from(free_bytes() - (8 << 20)).unwrap();
    std::fs::write(disk.join("filler"), vec![1; filler_bytes]).unwrap();

    assert!(!engine.has_headroom(), "trimming a Raft log could fill this disk");
    engine.reclaim(ReclaimMode::Now).unwrap();
    assert_eq!(
        read_all(&engine.snapshot().unwrap(), &a),
        pairs(&[("kept", "v"), ("large", "")])
    );
    drop(engine);
    // The 15 MiB were freed, in addition to the 8 MiB.
    assert!(free_bytes() > 20 << 20, "{} bytes are free", free_bytes());
    umount2(disk, MntFlags::MNT_DETACH).unwrap();
}

#[test]
fn persisted_and_imported_data_survives_a_power_cut() {
    // `begin` runs this test again under `strace`, and only that inner run gets a scenario. The traced system
    // calls must show that all files are durable at each `acknowledge`.
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    // The check also objects to a file that is replaced before earlier writes are durable. That is harmless
    // for this file, because fjall writes it while it creates a keyspace that is still empty.
    scenario.allow_any_order("keyspaces/*/current");

    let engine = Engine::open(&scenario.dir().join("state"), &EngineConfig::default()).unwrap();
    let keyspaces = [engine.keyspace("a").unwrap()];
    for value in ["first", "second"] {
        put(&engine, &keyspaces[0], &[("key", value)]);
        engine.persist().unwrap();
        scenario.acknowledge(value);
    }

    let mut export = engine.snapshot().unwrap().export(&keyspaces);
    let mut import = engine.import(&keyspaces).unwrap();
    while let Some(chunk) = export.next_chunk(1024).unwrap() {
        import.feed(&chunk).unwrap();
    }
    import.finish().unwrap();
    scenario.acknowledge("import");
}
