//! The checks of a backup that its checksum hides from a test with flipped bits, and those of a restore's target.

use std::fs;
use std::path::Path;

use kv_engine::{Batch, Engine, MemoryDisk};
use sha2::{Digest, Sha256};

use super::format::{BackupHeader, DIGEST_BYTES, MAGIC, Picture};
use super::{BackupError, OfflineError, RestoreOptions, check_backup, folder, restore};
use crate::Config;

/// A backup with a valid checksum. Without records, it is right at revision 1 and entry 0.
fn backup(revision: i64, applied: u64, record: Option<(&str, &'static [u8], &'static [u8])>) -> Vec<u8> {
    let engine = Engine::memory(&MemoryDisk::new());
    let mut keyspaces = Vec::new();
    if let Some((keyspace, key, value)) = record {
        keyspaces.push(engine.keyspace(keyspace).unwrap());
        let mut batch = Batch::new();
        batch.put(&keyspaces[0], key, value);
        engine.write(batch).unwrap();
    }
    let header = BackupHeader {
        revision,
        applied,
        ..BackupHeader::default()
    };
    let picture = Picture {
        header,
        snapshot: engine.snapshot().unwrap(),
        keyspaces,
    };
    let mut bytes = Vec::new();
    assert!(
        picture
            .write(|piece| std::io::Write::write_all(&mut bytes, piece))
            .is_ok()
    );
    bytes
}

/// Changes a right backup, and gives it the checksum of the result.
fn edited(edit: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut bytes = backup(1, 0, None);
    bytes.truncate(bytes.len() - DIGEST_BYTES as usize);
    edit(&mut bytes);
    let digest = Sha256::digest(&bytes);
    [&bytes[..], &digest[..]].concat()
}

fn config(dir: &Path) -> Config {
    let text = format!(
        r#"
        service = {{ name = "m1", data_dir = "{}/member" }}
        tls = {{ ca = "/unused", cert = "/unused", key = "/unused" }}
        [chainfire]
        member = "m1"
        cluster = "test"
        listen_client = "127.0.0.1:1"
        listen_peer = "127.0.0.1:2"
        members = [{{ name = "m1", client = "127.0.0.1:1", peer = "127.0.0.1:2" }}]
        "#,
        dir.display()
    );
    fs::write(dir.join("conf.toml"), text).unwrap();
    hearth_service::config::load(&dir.join("conf.toml")).unwrap()
}

#[test]
fn a_backup_with_a_valid_checksum_is_still_checked() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let check = |bytes: Vec<u8>| {
        fs::write(&path, bytes).unwrap();
        check_backup(&path)
    };
    check(edited(|_| ())).unwrap();
    assert!(matches!(
        check(edited(|bytes| bytes[MAGIC.len()] += 1)),
        Err(BackupError::Newer { .. })
    ));
    assert!(matches!(
        check(edited(|bytes| bytes[0] += 1)),
        Err(BackupError::NotOne { .. })
    ));
    for (case, bytes) in [
        (
            "data after its end",
            edited(|bytes| *bytes.last_mut().unwrap() = 1),
        ),
        ("another revision", backup(2, 0, None)),
        ("another entry", backup(1, 1, None)),
    ] {
        assert!(matches!(check(bytes), Err(BackupError::Damaged { .. })), "{case}");
    }
    for keyspace in ["revisions", "history", "keys", "leases", "members", "unknown"] {
        let bytes = backup(1, 0, Some((keyspace, b"\xff", b"\xff")));
        assert!(
            matches!(check(bytes), Err(BackupError::Content { .. })),
            "{keyspace}"
        );
    }
}

#[test]
fn a_restore_takes_only_a_right_backup_and_an_unused_directory() {
    let dir = tempfile::tempdir().unwrap();
    let configs = [config(dir.path())];
    let member = &configs[0].service.data_dir;
    let run = |bytes: Vec<u8>| {
        let path = dir.path().join("backup");
        fs::write(&path, bytes).unwrap();
        restore(&path, &configs, &RestoreOptions { bump: 1, token: None })
    };
    run(backup(2, 0, None)).unwrap_err();
    assert!(!member.exists());

    fs::create_dir(member).unwrap();
    fs::write(member.join("data"), "kept").unwrap();
    assert!(matches!(
        run(backup(1, 0, None)),
        Err(OfflineError::NotEmpty { .. })
    ));
    fs::remove_file(member.join("data")).unwrap();

    let other = folder::begin(member).unwrap();
    folder::complete(&other, "another-restore").unwrap();
    assert!(matches!(
        run(backup(1, 0, None)),
        Err(OfflineError::Interrupted { .. })
    ));
    fs::remove_dir_all(other).unwrap();

    assert_eq!(run(backup(1, 0, None)).unwrap().members, ["m1"]);
    fs::write(member.join("written-since"), "kept").unwrap();
    assert_eq!(run(backup(1, 0, None)).unwrap().already, ["m1"]);
    assert!(member.join("written-since").exists());
}
