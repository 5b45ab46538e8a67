//! Tests of the safety checks in the offline tools:
//!
//! - the validation of a backup whose checksum is correct, which tests that flip bits cannot reach
//! - the checks on a restore's target directory
//! - the choice of the member whose data a recovery uses (the *survivor*)
//!
//! A `bump` is the amount by which a restore or recovery raises the revision.

use std::fs;
use std::path::Path;

use kv_engine::{Batch, Engine, Keyspace, MemoryDisk};
use sha2::{Digest, Sha256};

use super::format::{BackupHeader, DIGEST_BYTES, MAGIC, StateSnapshot};
use super::recover::choose_survivor;
use super::{
    BackupError, Condition, Inspection, OfflineError, RecoverOptions, RestoreOptions, build, check_backup,
    data_dir, inspect, restore,
};
use crate::Config;

// The header fields that are consistent with an empty store.
const EMPTY_REVISION: i64 = 1;
const EMPTY_APPLIED_INDEX: u64 = 0;

fn valid_backup() -> Vec<u8> {
    empty_backup(EMPTY_REVISION, EMPTY_APPLIED_INDEX)
}

/// Builds the backup of an empty store, with the given header fields.
fn empty_backup(revision: i64, applied: u64) -> Vec<u8> {
    encode_backup(&Engine::memory(&MemoryDisk::new()), Vec::new(), revision, applied)
}

/// Builds a backup whose only record is in `keyspace_name` and cannot be decoded.
fn backup_with_malformed_record(keyspace_name: &str) -> Vec<u8> {
    let garbage: &'static [u8] = b"\xff";
    let engine = Engine::memory(&MemoryDisk::new());
    let keyspace = engine.keyspace(keyspace_name).unwrap();
    let mut batch = Batch::new();
    batch.put(&keyspace, garbage, garbage);
    engine.write(batch).unwrap();
    encode_backup(&engine, vec![keyspace], EMPTY_REVISION, EMPTY_APPLIED_INDEX)
}

/// Encodes `keyspaces` as a backup with a valid checksum and the given header fields.
fn encode_backup(engine: &Engine, keyspaces: Vec<Keyspace>, revision: i64, applied: u64) -> Vec<u8> {
    let header = BackupHeader {
        revision,
        applied,
        ..BackupHeader::default()
    };
    let snapshot = StateSnapshot {
        header,
        snapshot: engine.snapshot().unwrap(),
        keyspaces,
    };
    let mut bytes = Vec::new();
    let result = snapshot.write(|chunk| std::io::Write::write_all(&mut bytes, chunk));
    assert!(result.is_ok());
    bytes
}

/// Applies `edit` to a valid backup and recomputes the checksum.
fn edited_backup(edit: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut bytes = valid_backup();
    bytes.truncate(bytes.len() - DIGEST_BYTES as usize);
    edit(&mut bytes);
    let digest = Sha256::digest(&bytes);
    [&bytes[..], &digest[..]].concat()
}

/// The configuration of `m1`, the only member of its cluster.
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
    // The unedited backup passes, so each failure below is caused by its edit.
    check(edited_backup(|_| ())).unwrap();
    assert!(matches!(
        // The format number follows the magic.
        check(edited_backup(|bytes| bytes[MAGIC.len()] += 1)),
        Err(BackupError::NewerFormat { .. })
    ));
    assert!(matches!(
        // The file starts with the magic.
        check(edited_backup(|bytes| bytes[0] += 1)),
        Err(BackupError::NotABackup { .. })
    ));

    // The padding is not zero, or the header contradicts the content.
    for (case, bytes) in [
        (
            "data after its end",
            edited_backup(|bytes| *bytes.last_mut().unwrap() = 1),
        ),
        (
            "another revision",
            empty_backup(EMPTY_REVISION + 1, EMPTY_APPLIED_INDEX),
        ),
        (
            "another entry",
            empty_backup(EMPTY_REVISION, EMPTY_APPLIED_INDEX + 1),
        ),
    ] {
        assert!(matches!(check(bytes), Err(BackupError::Damaged { .. })), "{case}");
    }

    // A record that cannot be decoded is refused in each of these keyspaces, as is an unknown keyspace.
    for keyspace in ["revisions", "history", "keys", "leases", "members", "unknown"] {
        let bytes = backup_with_malformed_record(keyspace);
        assert!(
            matches!(check(bytes), Err(BackupError::Content { .. })),
            "{keyspace}"
        );
    }
}

#[test]
fn a_restore_requires_a_valid_backup_and_an_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    let configs = [config(dir.path())];
    let member_dir = &configs[0].service.data_dir;
    let restore_from = |bytes: Vec<u8>| {
        let path = dir.path().join("backup");
        fs::write(&path, bytes).unwrap();
        restore(&path, &configs, &RestoreOptions { bump: 1, token: None })
    };
    // The header's revision does not match the content.
    restore_from(empty_backup(EMPTY_REVISION + 1, EMPTY_APPLIED_INDEX)).unwrap_err();
    assert!(!member_dir.exists());

    // The data directory already holds a file.
    fs::create_dir(member_dir).unwrap();
    fs::write(member_dir.join("data"), "kept").unwrap();
    assert!(matches!(
        restore_from(valid_backup()),
        Err(OfflineError::NotEmpty { .. })
    ));
    fs::remove_file(member_dir.join("data")).unwrap();

    // A restore builds the new data in a staging directory and then swaps it in. Another restore was
    // interrupted between these two steps.
    let foreign_staging = data_dir::create_staging(member_dir).unwrap();
    data_dir::mark_complete(&foreign_staging, "another-restore").unwrap();
    assert!(matches!(
        restore_from(valid_backup()),
        Err(OfflineError::Interrupted { .. })
    ));
    fs::remove_dir_all(foreign_staging).unwrap();

    // Repeating a successful restore changes nothing.
    assert_eq!(restore_from(valid_backup()).unwrap().members, ["m1"]);
    fs::write(member_dir.join("written-since"), "kept").unwrap();
    assert_eq!(restore_from(valid_backup()).unwrap().already_restored, ["m1"]);
    assert!(member_dir.join("written-since").exists());
}

/// The configurations of the members `m1`, `m2` and `m3` of one cluster.
fn three_members(dir: &Path) -> [Config; 3] {
    let mut base = config(dir);
    let first = base.chainfire.members[0].clone();
    for number in [2, 3] {
        let mut member = first.clone();
        member.name = format!("m{number}");
        member.client = format!("127.0.0.1:{number}1");
        member.peer = format!("127.0.0.1:{number}2");
        base.chainfire.members.push(member);
    }
    ["m1", "m2", "m3"].map(|name| {
        let mut member_config = base.clone();
        member_config.chainfire.member = name.to_owned();
        member_config.service.data_dir = dir.join(name);
        member_config
    })
}

#[test]
fn a_recovery_chooses_the_most_up_to_date_intact_member() {
    use Condition::{Damaged, Empty, Running, Sound};
    let dir = tempfile::tempdir().unwrap();
    let configs = three_members(dir.path());
    // `m1` has the longest log. The logs of `m2` and `m3` end in a later term, and that of `m2` is longer. So
    // `m2` is the most up to date.
    let last_terms = [1, 2, 2];
    let last_indexes = [9, 6, 5];
    // Describes the data directories of `m1`, `m2` and `m3` as having these logs and the given conditions.
    let inspections = |conditions: [Condition; 3]| -> Vec<Inspection> {
        let inspection = |index: usize| Inspection {
            condition: conditions[index],
            last_term: last_terms[index],
            last_index: last_indexes[index],
            ..inspect(&configs[index])
        };
        (0..3).map(inspection).collect()
    };
    // Returns the chosen member's name, or a label for the error.
    let describe_choice = |inspected: &[Inspection], survivor: Option<&str>, force: bool| {
        let options = RecoverOptions {
            bump: 1,
            survivor: survivor.map(str::to_owned),
            force,
            incarnation: "new".to_owned(),
            stamp: "now".to_owned(),
        };
        match choose_survivor(&configs, inspected, &options) {
            Ok(best) => best.chainfire.member.clone(),
            Err(OfflineError::Running { .. }) => "running".to_owned(),
            Err(OfflineError::MajorityIntact { .. }) => "majority left".to_owned(),
            Err(OfflineError::NoSurvivor { .. }) => "no survivor".to_owned(),
            Err(error) => panic!("{error}"),
        }
    };

    let forced = true;
    let unforced = false;
    let any_survivor = None;
    for (conditions, requested_survivor, force, expected) in [
        // The only intact member is chosen.
        ([Sound, Damaged, Empty], any_survivor, unforced, "m1"),
        // An intact majority needs no recovery, unless it is forced.
        ([Sound, Sound, Empty], any_survivor, unforced, "majority left"),
        ([Sound, Sound, Sound], any_survivor, forced, "m2"),
        // A requested survivor is used even if it is behind, but not if it is damaged.
        ([Sound, Sound, Sound], Some("m3"), forced, "m3"),
        ([Sound, Damaged, Empty], Some("m2"), forced, "no survivor"),
        // Force does not help if no member is intact, or if a member is still running.
        ([Empty, Damaged, Empty], any_survivor, forced, "no survivor"),
        ([Sound, Empty, Running], any_survivor, forced, "running"),
    ] {
        assert_eq!(
            describe_choice(&inspections(conditions), requested_survivor, force),
            expected,
            "{conditions:?}"
        );
    }

    // The log of `m2` lists four members, although the configuration lists only three. The two intact members
    // are therefore not a majority, and the recovery needs no force.
    let mut grown = inspections([Sound, Sound, Empty]);
    grown[1].members = vec![String::new(); 4];
    assert_eq!(describe_choice(&grown, any_survivor, unforced), "m2");
}

#[test]
fn a_new_cluster_is_built_only_from_distinct_members_of_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    // Changes the configuration of the second member, and checks all three.
    let check_after = |change: fn(&mut Config)| {
        let mut configs = three_members(dir.path());
        change(&mut configs[1]);
        build::check_configs(&configs)
    };
    check_after(|_| ()).unwrap();
    // A duplicate member, another cluster, and another member list.
    let changes: [fn(&mut Config); 3] = [
        |second| second.chainfire.member = "m1".to_owned(),
        |second| second.chainfire.cluster = "other".to_owned(),
        |second| second.chainfire.members[2].name = "m4".to_owned(),
    ];
    for change in changes {
        assert!(matches!(
            check_after(change),
            Err(OfflineError::InconsistentConfigs(_))
        ));
    }
}

#[test]
fn a_restore_with_other_options_does_not_adopt_the_directory_of_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let configs = [config(dir.path())];
    let path = dir.path().join("backup");
    fs::write(&path, valid_backup()).unwrap();
    let restore_with = |options: RestoreOptions| restore(&path, &configs, &options);
    restore_with(RestoreOptions { bump: 1, token: None }).unwrap();

    // The token is a label that tells apart restores of the same backup. Another bump or token makes it a
    // different restore, which finds the directory in use.
    let other_bump = restore_with(RestoreOptions { bump: 2, token: None });
    assert!(matches!(other_bump, Err(OfflineError::NotEmpty { .. })));
    let other_token = restore_with(RestoreOptions {
        bump: 1,
        token: Some("again".to_owned()),
    });
    assert!(matches!(other_token, Err(OfflineError::NotEmpty { .. })));

    // The token becomes part of the incarnation, a suffix of the cluster's name that may not contain `#`.
    let invalid_token = restore_with(RestoreOptions {
        bump: 1,
        token: Some("a#b".to_owned()),
    });
    assert!(matches!(invalid_token, Err(OfflineError::Incarnation(_))));
}
