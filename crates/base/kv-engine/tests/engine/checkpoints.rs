//! Tests of checkpoints: the write-ahead rule, back-pressure, ingestion and what a crash leaves.

use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use kv_engine::{Batch, Engine, EngineConfig, EngineError, Keyspace, MAX_KEY_BYTES, MemoryDisk};

use crate::{export_bytes, on_both_backends, pairs, put, read_all};

/// Makes the next checkpoint stop in its sync of the log. The receiver reports that it has, and dropping the
/// sender lets it continue.
fn hold_next_checkpoint(engine: &Engine) -> (mpsc::Receiver<()>, mpsc::Sender<()>) {
    let (entered_tx, entered_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel();
    let release_rx = Mutex::new(release_rx);
    engine.set_write_ahead(Arc::new(move || {
        let _ = entered_tx.send(());
        let _ = release_rx.lock().unwrap().recv();
        Ok(())
    }));
    (entered_rx, release_tx)
}

/// Runs `action` while a `persist` has frozen everything written so far, and has not yet stored it.
pub(crate) fn during_a_checkpoint(engine: &Engine, action: impl FnOnce()) {
    std::thread::scope(|scope| {
        let (entered, release) = hold_next_checkpoint(engine);
        // An empty batch ensures that a checkpoint is needed.
        engine.write(Batch::new()).unwrap();
        scope.spawn(|| engine.persist().unwrap());
        entered.recv().unwrap();
        action();
        drop(release);
    });
}

fn open_with_buffer(path: &Path, buffer_bytes: u64) -> Engine {
    let config = EngineConfig {
        buffer_bytes,
        ..EngineConfig::default()
    };
    Engine::open(path, &config).unwrap()
}

fn open(path: &Path) -> Engine {
    Engine::open(path, &EngineConfig::default()).unwrap()
}

fn count(engine: &Engine, keyspace: &Keyspace) -> usize {
    read_all(&engine.snapshot().unwrap(), keyspace).len()
}

/// Puts the keys `0000` to `0399` with 1.6 MB of values, which is enough to be ingested.
fn put_many(engine: &Engine, keyspace: &Keyspace) {
    let mut batch = Batch::new();
    for n in 0..400 {
        batch.put(keyspace, format!("{n:04}"), vec![b'v'; 4000]);
    }
    engine.write(batch).unwrap();
}

/// Whether a journal holds one of the values of [`put_many`].
fn are_values_journaled(dir: &Path) -> bool {
    use std::io::Read;

    let mut start = Vec::new();
    let journal = std::fs::File::open(dir.join("0.jnl")).unwrap();
    journal.take(64 << 10).read_to_end(&mut start).unwrap();
    start.windows(16).any(|window| window == [b'v'; 16])
}

#[test]
fn each_checkpoint_syncs_the_log_once_before_it_writes() {
    let disk = MemoryDisk::new();
    let engine = Engine::memory_buffered(&disk, 1 << 20);
    let a = engine.append_only_keyspace("a").unwrap();
    engine.persist().unwrap();
    let syncs = Arc::new(AtomicUsize::new(0));
    let counted_syncs = syncs.clone();
    let observed_disk = disk.clone();
    engine.set_write_ahead(Arc::new(move || {
        assert_eq!(observed_disk.unsynced(), 0);
        counted_syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }));

    put(&engine, &a, &[("k", &"v".repeat(100))]);
    assert_eq!(syncs.load(Ordering::Relaxed), 0);
    engine.persist().unwrap();
    engine.persist().unwrap();
    assert_eq!(syncs.load(Ordering::Relaxed), 1);
}

#[test]
fn nothing_is_written_if_the_log_cannot_be_synced() {
    for persists in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let a = engine.append_only_keyspace("a").unwrap();
        engine.set_write_ahead(Arc::new(|| Err("the disk is gone".to_owned())));
        put_many(&engine, &a);
        if persists {
            assert!(matches!(engine.persist(), Err(EngineError::WriteAhead(_))));
            // The failure is final, but reads remain correct.
            engine.set_write_ahead(Arc::new(|| Ok(())));
            for outcome in [
                engine.persist(),
                engine.write(Batch::new()),
                engine.wait_for_room(),
            ] {
                assert!(matches!(outcome, Err(EngineError::WriteAhead(_))));
            }
            assert_eq!(count(&engine, &a), 400);
        }
        drop(engine);
        let engine = open(dir.path());
        assert_eq!(count(&engine, &engine.keyspace("a").unwrap()), 0);
    }
}

#[test]
fn a_slow_checkpoint_causes_a_backlog_and_then_blocks_writers_but_not_readers() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with_buffer(dir.path(), 1000);
    let a = engine.keyspace("a").unwrap();
    let value = "v".repeat(1000);
    std::thread::scope(|scope| {
        let (entered, release) = hold_next_checkpoint(&engine);
        put(&engine, &a, &[("frozen", &value)]);
        entered.recv().unwrap();
        put(&engine, &a, &[("1", &value)]);
        assert!(!engine.is_backlogged());
        put(&engine, &a, &[("2", &value)]);
        assert!(engine.is_backlogged());
        put(&engine, &a, &[("3", &value.repeat(8))]);
        assert!(engine.data_bytes().unwrap() > 11_000);

        let waiter = scope.spawn(|| engine.wait_for_room().unwrap());
        let writer = scope.spawn(|| put(&engine, &a, &[("blocked", "")]));
        for _ in 0..100 {
            std::thread::yield_now();
            assert_eq!(count(&engine, &a), 4);
        }
        assert!(!waiter.is_finished() && !writer.is_finished());
        drop(release);
    });
    assert!(!engine.is_backlogged());
    assert_eq!(count(&engine, &a), 5);
}

#[test]
fn a_crash_keeps_append_only_puts_in_the_order_of_declaration() {
    // For each number of surviving writes: the keys in `first`, `second` and `meta`.
    let expected = [
        ["old", "", ""],
        ["new old", "", ""],
        ["new old", "new", ""],
        ["new", "new", "new"],
    ];
    for (surviving_writes, expected) in expected.into_iter().enumerate() {
        let disk = MemoryDisk::new();
        let engine = Engine::memory_buffered(&disk, 1000);
        let first = engine.append_only_keyspace("first").unwrap();
        let second = engine.append_only_keyspace("second").unwrap();
        let meta = engine.keyspace("meta").unwrap();
        put(&engine, &first, &[("old", "")]);
        engine.persist().unwrap();

        // Only `second` is large, but it must not get ahead of `first`.
        let mut batch = Batch::new();
        batch.put(&meta, "new", "");
        batch.put(&second, "new", vec![b'v'; 1000]);
        batch.put(&first, "new", "");
        batch.delete(&first, "old");
        engine.write(batch).unwrap();
        put(&engine, &meta, &[("buffered", "")]);
        drop(engine);
        assert_eq!(disk.unsynced(), 3);

        disk.crash(surviving_writes);
        let snapshot = Engine::memory(&disk).snapshot().unwrap();
        let keys = [first, second, meta].map(|keyspace| {
            let keys: Vec<String> = read_all(&snapshot, &keyspace)
                .into_iter()
                .map(|(key, _)| key)
                .collect();
            keys.join(" ")
        });
        assert_eq!(keys, expected);
    }
}

#[test]
fn ingested_puts_skip_the_journal_and_keep_their_order_with_journaled_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let a = engine.append_only_keyspace("a").unwrap();
    let delete = |key: &'static str| {
        let mut batch = Batch::new();
        batch.delete(&a, key);
        engine.write(batch).unwrap();
    };
    put(&engine, &a, &[("0001", "journaled"), ("0002", "journaled")]);
    engine.persist().unwrap();
    delete("0001");
    engine.persist().unwrap();
    put_many(&engine, &a);
    delete("0002");
    engine.persist().unwrap();
    delete("0003");
    drop(engine);
    assert!(!are_values_journaled(dir.path()));

    for _ in 0..2 {
        let engine = open(dir.path());
        engine.keyspace("a").unwrap();
        assert_eq!(engine.get(&a, b"0001").unwrap().unwrap().len(), 4000);
        assert_eq!(count(&engine, &a), 398);
        engine.reclaim(kv_engine::ReclaimMode::Now).unwrap();
    }
}

#[test]
fn ingested_puts_survive_a_restart_after_an_abandoned_import() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let keyspaces = [engine.append_only_keyspace("a").unwrap()];
    put(&engine, &keyspaces[0], &[("imported", "")]);
    let bytes = export_bytes(&engine, &keyspaces, 100);
    drop(engine.import(&keyspaces).unwrap());

    // The second import is dropped only after the third has started.
    let mut superseded = engine.import(&keyspaces).unwrap();
    superseded.feed(&bytes).unwrap();
    let mut import = engine.import(&keyspaces).unwrap();
    import.feed(&bytes).unwrap();
    drop(superseded);
    import.finish().unwrap();
    put_many(&engine, &keyspaces[0]);
    drop(engine);
    assert!(!are_values_journaled(dir.path()));

    let engine = open(dir.path());
    assert_eq!(count(&engine, &engine.keyspace("a").unwrap()), 401);
}

#[test]
fn puts_survive_in_a_generation_that_an_earlier_release_cleared() {
    let dir = tempfile::tempdir().unwrap();
    // Release 42771329 leaves this after an abandoned import and a complete one.
    let db = fjall::Database::builder(dir.path()).open().unwrap();
    let keyspace = |name| db.keyspace(name, fjall::KeyspaceCreateOptions::default).unwrap();
    keyspace("a.1").clear().unwrap();
    keyspace("#generations").insert("a", 1u64.to_le_bytes()).unwrap();
    drop(db);

    let engine = open(dir.path());
    put_many(&engine, &engine.append_only_keyspace("a").unwrap());
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(count(&engine, &engine.keyspace("a").unwrap()), 400);
}

#[test]
fn an_import_discards_buffered_writes_and_switches_all_keyspaces_at_once() {
    on_both_backends(|engine| {
        let keyspaces = ["a", "b"].map(|name| engine.keyspace(name).unwrap());
        let write_both = |value: &'static str| {
            let mut batch = Batch::new();
            for keyspace in &keyspaces {
                batch.put(keyspace, "k", value);
            }
            engine.write(batch).unwrap();
        };
        write_both("imported");
        let mut import = engine.import(&keyspaces).unwrap();
        import.feed(&export_bytes(&engine, &keyspaces, 100)).unwrap();
        write_both("discarded");

        std::thread::scope(|scope| {
            let finish = scope.spawn(|| import.finish().unwrap());
            while !finish.is_finished() {
                let snapshot = engine.snapshot().unwrap();
                assert_eq!(
                    read_all(&snapshot, &keyspaces[0]),
                    read_all(&snapshot, &keyspaces[1])
                );
            }
        });
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(read_all(&snapshot, &keyspaces[0]), pairs(&[("k", "imported")]));
    });
}

#[test]
fn a_range_deletion_buffers_no_stored_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let a = engine.keyspace("a").unwrap();
    put_many(&engine, &a);
    engine.persist().unwrap();
    let bytes_before = engine.data_bytes().unwrap();
    let mut batch = Batch::new();
    batch.delete_range(&a, (Bound::Excluded(b"0000"), Bound::Excluded(b"0399")));
    engine.write(batch).unwrap();
    assert!(engine.data_bytes().unwrap() < bytes_before + 200);
    assert_eq!(count(&engine, &a), 2);
}

#[test]
fn the_longest_key_can_be_a_bound() {
    on_both_backends(|engine| {
        let a = engine.keyspace("a").unwrap();
        let key = "k".repeat(MAX_KEY_BYTES);
        put(&engine, &a, &[(&key, ""), ("l", "")]);
        engine.persist().unwrap();
        let snapshot = engine.snapshot().unwrap();
        for bounds in [
            (Bound::Unbounded, Bound::Included(key.as_bytes())),
            (Bound::Excluded(key.as_bytes()), Bound::Unbounded),
        ] {
            assert_eq!(snapshot.range(&a, bounds).unwrap().count(), 1);
        }
    });
}

#[test]
fn ingested_data_survives_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    // fjall writes this file while it creates a keyspace, when the order does not matter.
    scenario.allow_any_order("keyspaces/*/current");
    // On closing, fjall removes replaced tables of its own metadata. A start removes any that come back.
    scenario.ignore("keyspaces/0/tables/*");
    let engine = open(&scenario.dir().join("state"));
    let a = engine.append_only_keyspace("a").unwrap();
    let meta = engine.keyspace("meta").unwrap();
    put_many(&engine, &a);
    put(&engine, &meta, &[("applied", "1")]);
    engine.persist().unwrap();
    // fjall goes on to move the new table to another level. The check would object to the unfinished file of
    // that step, on which nothing depends yet. Closing the engine waits for the step.
    drop(engine);
    scenario.acknowledge("ingest");
}
