//! Tests for the VM backups that retention keeps in addition to those selected by the `--keep-*` options.

use serde_json::json;

use super::*;

/// Builds a backup from a string of words. Words with a slash are file names; `boots` and `fails` set the
/// boot test result. The empty string is an untested backup without volumes.
fn backup(words: &str, created_at_ms: i64) -> (Manifest, Metadata) {
    let files = words.split(' ').filter(|word| word.contains('/'));
    let files = files.map(|name| json!({"name": name, "size_bytes": 0, "stored_bytes": 0, "index": []}));
    let booted = if words.contains("boots") {
        Some(true)
    } else if words.contains("fails") {
        Some(false)
    } else {
        None
    };
    let manifest = json!({
        "version": 1, "namespace": "project", "id": "id", "files": Vec::from_iter(files), "added_bytes": 0,
        "metadata": {
            "version": 1, "project": "default", "vm": "web", "vm_id": uuid::Uuid::nil(), "created_at_ms": created_at_ms,
            "description": "", "consistency": "", "checkpoint": "", "incremental": false, "read_bytes": 0, "config": null,
            "volumes": [], "security_rules": {}, "omitted": [],
            "verification": {"intact": true, "booted": booted, "detail": "", "at_ms": 0},
        },
    });
    let manifest = serde_json::from_value(manifest).unwrap();
    let metadata = Metadata::from_manifest(&manifest).unwrap();
    (manifest, metadata)
}

#[test]
fn the_last_backup_of_each_disk_and_the_last_that_booted_are_kept() {
    let keep_one = Retention {
        last: 1,
        ..Retention::default()
    };
    // The backups are given oldest first, and a backup's index is also its creation time. `deleted` lists the
    // indexes of the backups that retention must delete, newest first.
    let assert_deleted_at = |now_ms: i64, oldest_first: [&str; 3], deleted: &[usize]| {
        let mut backups = Vec::new();
        for (words, created_at_ms) in oldest_first.iter().zip(0..) {
            backups.push(backup(words, created_at_ms));
        }
        assert_eq!(
            expired(&Candidate::from_vm_backups(&backups), keep_one, now_ms),
            deleted,
            "{oldest_first:?} at {now_ms}"
        );
    };
    let after_all_ms = 9;

    assert_deleted_at(after_all_ms, ["", "", ""], &[1, 0]);
    // At time 1, the third backup is dated in the future, so it does not count.
    assert_deleted_at(1, ["", "", ""], &[0]);
    // The second backup is the last copy of a volume, or of the TPM state.
    assert_deleted_at(after_all_ms, ["volume/a", "volume/a", "volume/b"], &[0]);
    assert_deleted_at(after_all_ms, ["state/tpm", "state/tpm", ""], &[0]);
    // The last backup that booted stays only if a boot test has failed.
    assert_deleted_at(after_all_ms, ["boots", "boots", ""], &[1, 0]);
    assert_deleted_at(after_all_ms, ["boots", "boots", "fails"], &[0]);
    // The last tested backup then stays too.
    assert_deleted_at(after_all_ms, ["boots", "fails", ""], &[]);
}

#[test]
fn a_backup_of_a_newer_release_is_not_read() {
    let (mut manifest, _) = backup("", 0);
    manifest.metadata["version"] = (crate::metadata::VERSION + 1).into();
    Metadata::from_manifest(&manifest).unwrap_err();
}

#[test]
fn a_restore_holds_older_backups_until_that_same_restore_is_confirmed() {
    // The cluster was restored at time 100. The schedule has confirmed no restore, or a different one.
    let restored_at_ms = Some(100);
    for confirmed_restore_ms in [None, Some(50), Some(150)] {
        let hold = RestoreHold::new(restored_at_ms, confirmed_restore_ms);
        assert!(hold.protects(99), "{confirmed_restore_ms:?}");
        assert!(!hold.protects(100), "{confirmed_restore_ms:?}");
    }

    // There is no hold once this restore is confirmed, or if the cluster was never restored.
    let confirmed_restore_ms = Some(100);
    assert!(!RestoreHold::new(restored_at_ms, confirmed_restore_ms).protects(99));
    assert!(!RestoreHold::new(None, confirmed_restore_ms).protects(99));
}

#[test]
fn a_volume_is_known_by_its_serial_number_and_not_by_its_name() {
    let with_serial = |name: &str, serial: &str, created_at_ms: i64| {
        let (manifest, mut metadata) = backup(&format!("volume/{name}"), created_at_ms);
        let identity = json!({"uuid": metadata.vm_id, "revision": 0, "serials": {name: serial}, "nics": []});
        metadata.identity = serde_json::from_value(identity).unwrap();
        (manifest, metadata)
    };
    let backups = [
        backup("volume/data", 0),
        with_serial("data", "1", 1),
        with_serial("next", "2", 2),
        with_serial("data", "2", 3),
    ];
    let keep_one = Retention {
        last: 1,
        ..Retention::default()
    };
    assert_eq!(
        expired(&Candidate::from_vm_backups(&backups), keep_one, 9),
        [2, 0]
    );
}
