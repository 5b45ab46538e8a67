//! Tests that a lost file is damage, and that what an interrupted operation leaves is not.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_scrub::{CheckError, Reader};
use kv_engine::{Engine, EngineConfig, EngineError};

use super::{export_bytes, put};

fn open(dir: &Path) -> Engine {
    Engine::open(dir, &EngineConfig::default()).unwrap()
}

fn open_store_reader() -> Reader {
    Reader::Open {
        pace: None,
        is_cancelled: Arc::default(),
    }
}

/// Replaces the keyspace `a` with its own export, which moves it to a new directory.
fn reimport(engine: &Engine) {
    let keyspaces = [engine.keyspace("a").unwrap()];
    let bytes = export_bytes(engine, &keyspaces, 100);
    let mut import = engine.import(&keyspaces).unwrap();
    import.feed(&bytes).unwrap();
    import.finish().unwrap();
}

/// Creates an engine with one key in the keyspace `a`, whose directory is `keyspaces/2`.
fn create(dir: &Path) -> Engine {
    let engine = open(dir);
    put(&engine, &engine.keyspace("a").unwrap(), &[("k", "v")]);
    engine.persist().unwrap();
    engine
}

/// Leaves the fjall keyspace `a.1`, as an import does that is killed, and returns its directory.
fn leave_next_generation(dir: &Path) -> PathBuf {
    let db = fjall::Database::builder(dir).open().unwrap();
    let next = db.keyspace("a.1", fjall::KeyspaceCreateOptions::default).unwrap();
    next.path().to_owned()
}

fn assert_intact(dir: &Path) {
    kv_engine::verify(dir, &Reader::Closed).unwrap();
    let engine = open(dir);
    let a = engine.keyspace("a").unwrap();
    assert_eq!(engine.get(&a, b"k").unwrap().unwrap(), "v");
    kv_engine::verify(dir, &open_store_reader()).unwrap();
}

#[test]
fn a_missing_file_is_damage_and_nothing_else_is_deleted() {
    for name in [
        "keyspaces/3/current",
        "keyspaces/3",
        "keyspaces/1/current",
        "keyspaces/1",
        "keyspaces/0/current",
        "keyspaces/0",
        "keyspaces",
        "0.jnl",
    ] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("state");
        reimport(&create(&dir));
        let moved = root.path().join("moved");
        fs::rename(dir.join(name), &moved).unwrap();

        let opened = Engine::open(&dir, &EngineConfig::default());
        assert!(
            matches!(opened, Err(EngineError::Damaged { .. })),
            "{name}: {opened:?}"
        );
        let checked = kv_engine::verify(&dir, &Reader::Closed);
        assert!(
            matches!(checked, Err(CheckError::Damaged { .. })),
            "{name}: {checked:?}"
        );

        fs::rename(&moved, dir.join(name)).unwrap();
        assert_intact(&dir);
    }
}

#[test]
fn a_scrub_finds_a_keyspace_that_a_running_engine_has_lost() {
    let dir = tempfile::tempdir().unwrap();
    let _engine = create(dir.path());
    let current = dir.path().join("keyspaces/2/current");
    fs::remove_file(&current).unwrap();
    let checked = kv_engine::verify(dir.path(), &open_store_reader());
    assert!(
        matches!(&checked, Err(CheckError::Damaged { path, .. }) if *path == current),
        "{checked:?}"
    );
}

#[test]
fn an_unfinished_import_does_not_hide_a_lost_keyspace() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(dir.path()));
    leave_next_generation(dir.path());
    fs::remove_dir_all(dir.path().join("keyspaces/2")).unwrap();
    for _start in 0..2 {
        let opened = open(dir.path()).keyspace("a");
        assert!(matches!(opened, Err(EngineError::Damaged { .. })), "{opened:?}");
    }
}

#[test]
fn an_interrupted_creation_or_deletion_of_a_keyspace_is_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    reimport(&create(dir.path()));
    // Keyspace 2 was deleted, and keyspace 4 is not in the catalog yet.
    for id in [2, 4] {
        let keyspace_dir = dir.path().join(format!("keyspaces/{id}"));
        fs::create_dir_all(keyspace_dir.join("tables")).unwrap();
        fs::write(keyspace_dir.join("v0"), "partial").unwrap();
    }
    assert_intact(dir.path());
}

/// fjall's catalog may still list a generation that an earlier release has deleted after a restart.
#[test]
fn a_deleted_generation_that_the_catalog_lists_is_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(dir.path()));
    let next_generation = leave_next_generation(dir.path());
    fs::remove_dir_all(next_generation).unwrap();
    assert_intact(dir.path());
    reimport(&open(dir.path()));
    assert_intact(dir.path());
}

#[test]
fn an_import_after_interrupted_ones_survives_restarts() {
    for interruptions in 1..4 {
        let dir = tempfile::tempdir().unwrap();
        drop(create(dir.path()));
        for _ in 0..interruptions {
            leave_next_generation(dir.path());
            assert_intact(dir.path());
        }
        reimport(&open(dir.path()));
        assert_intact(dir.path());
        assert_intact(dir.path());
    }
}

#[test]
fn an_import_after_abandoned_ones_survives_restarts() {
    for abandoned in 1..4 {
        let dir = tempfile::tempdir().unwrap();
        let engine = create(dir.path());
        for _ in 0..abandoned {
            drop(engine.import(&[engine.keyspace("a").unwrap()]).unwrap());
        }
        drop(engine);
        reimport(&open(dir.path()));
        assert_intact(dir.path());
        assert_intact(dir.path());
    }
}

#[test]
fn an_engine_without_a_catalog_yet_is_not_damaged() {
    let dir = tempfile::tempdir().unwrap();
    drop(fjall::Database::builder(dir.path()).open().unwrap());
    fs::remove_dir_all(dir.path().join("keyspaces/0")).unwrap();
    drop(create(dir.path()));
    assert_intact(dir.path());
}

#[test]
fn a_scrub_during_imports_finds_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = create(dir.path());
    std::thread::scope(|scope| {
        let imports = scope.spawn(|| (0..30).for_each(|_| reimport(&engine)));
        while !imports.is_finished() {
            kv_engine::verify(dir.path(), &open_store_reader()).unwrap();
        }
    });
}
