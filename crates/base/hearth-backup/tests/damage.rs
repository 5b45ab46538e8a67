//! Tests that damaged data is detected, reported, and never reused by a new backup.
//!
//! The disks in these tests are small, so each backup has one data chunk, and one index chunk that lists it.

use std::fs;
use std::path::Path;

use hearth_backup::{BackupError, Location, Repository};
use hearth_service::volatile::Volatility;

use crate::support::{MIB, PASSPHRASE, PROJECT, back_up, files, flip_a_bit, noise, restore, temp_repository};

#[tokio::test]
async fn a_base_with_a_missing_or_truncated_chunk_is_rejected_and_a_full_backup_repairs_it() {
    let (directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    let first = back_up(&repository, "first", &disk).await;
    // `files` lists the largest file first, which is the only data chunk.
    let chunk = files(directory.path()).remove(0);
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 2] = [
        ("removed", |path| fs::remove_file(path).unwrap()),
        ("truncated", |path| fs::write(path, b"short").unwrap()),
    ];
    for (id, damage) in damages {
        damage(&chunk);
        // A base is the earlier backup that an incremental one starts from.
        let backup = repository.begin(PROJECT, id).await.unwrap();
        let error = backup.check_base(&first).await.unwrap_err().to_string();
        assert!(error.contains("is missing or truncated"), "{error}");
        backup.abort().await;
        // A full backup of the same disk uploads the chunk again, which also repairs `first`.
        back_up(&repository, id, &disk).await;
        assert!(restore(&repository, "first").await == disk);
    }
}

#[tokio::test]
async fn verification_finds_a_flipped_bit_and_the_next_backup_repairs_it() {
    let (directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    let first = back_up(&repository, "first", &disk).await;
    // `files` lists the largest file first.
    let data_chunk = files(directory.path()).remove(0);
    flip_a_bit(&data_chunk);
    let report = repository.verify(&first).await.unwrap();
    assert_eq!(report.chunks, 2, "one data chunk and one index chunk");
    assert_eq!(report.damaged_chunks, 1);
    assert!(
        report.problems[0].contains("is truncated or modified"),
        "{report:?}"
    );
    // Verification has moved the damaged chunk away, so the next backup uploads it again.
    back_up(&repository, "second", &disk).await;
    assert_eq!(repository.verify(&first).await.unwrap().damaged_chunks, 0);
}

#[tokio::test]
async fn an_unreadable_manifest_is_listed_and_blocks_garbage_collection() {
    let (directory, repository) = temp_repository().await;
    back_up(&repository, "a", b"one").await;
    back_up(&repository, "b", b"two").await;
    let backups = directory.path().join("backups").join(PROJECT);
    // A manifest is authenticated together with its name, so the copy is unreadable.
    fs::copy(backups.join("a"), backups.join("b")).unwrap();
    let listing = repository.list(PROJECT).await.unwrap();
    assert_eq!(listing.backups[0].id.as_str(), "a");
    assert_eq!(listing.unreadable[0].0.as_str(), "b");
    assert!(matches!(
        repository.collect_garbage(PROJECT).await,
        Err(BackupError::Damaged { .. })
    ));

    // Once `b` is deleted, its two chunks are collected.
    repository.delete(PROJECT, "b").await.unwrap();
    assert_eq!(repository.collect_garbage(PROJECT).await.unwrap().objects, 2);
    assert_eq!(restore(&repository, "a").await, b"one");
}

#[tokio::test]
async fn a_missing_or_newer_repository_is_not_treated_as_empty() {
    let (directory, repository) = temp_repository().await;
    back_up(&repository, "a", b"one").await;
    let key_file = directory.path().join("repository.json");
    let location = Location::Directory(directory.path().to_owned());

    // The key file has a newer format version.
    let text = fs::read_to_string(&key_file).unwrap();
    fs::write(&key_file, text.replace("\"version\": 1", "\"version\": 2")).unwrap();
    let newer = Repository::open_or_create(&location, PASSPHRASE, "test").await;
    assert!(matches!(newer, Err(BackupError::Version(_))));

    // The key file is missing.
    fs::remove_file(&key_file).unwrap();
    assert!(matches!(
        repository.list(PROJECT).await,
        Err(BackupError::NoRepository(_))
    ));
    assert!(matches!(
        repository.begin(PROJECT, "b").await,
        Err(BackupError::NoRepository(_))
    ));
    // A new key could not decrypt the existing data, so none may be created.
    let keyless = Repository::open_or_create(&location, PASSPHRASE, "test").await;
    assert!(matches!(keyless, Err(BackupError::Damaged { .. })));
    assert!(!key_file.exists());
}

#[tokio::test]
async fn systemd_tmpfiles_leaves_a_repository_in_var_tmp_alone() {
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    if Volatility::of(directory.path()) != Some(Volatility::VarTmp) {
        return test_env::unsupported("/var/tmp is not on a disk");
    }
    let location = Location::Directory(directory.path().join("backups"));
    let repository = Repository::open_or_create(&location, "a passphrase", "test")
        .await
        .unwrap();
    // A tmpfiles.d rule that deletes files of any age in the directory. The rule's own file is in there too,
    // so its disappearance will show that the cleaning ran.
    let rule = directory.path().join("clean.conf");
    fs::write(&rule, format!("e {} - - - 0", directory.path().display())).unwrap();
    // The backups need some contents, and the rule's file is at hand.
    let back_up_into = async |namespace| {
        let mut writer = repository.begin(namespace, "backup").await.unwrap();
        writer
            .add_file("file", fs::File::open(&rule).unwrap())
            .await
            .unwrap();
        writer.commit(serde_json::Value::Null).await.unwrap();
    };
    // The exemption must cover both the existing files and those that are written later.
    back_up_into("before").await;
    location.exempt_from_cleaning().await.unwrap();
    back_up_into("after").await;

    let Ok(status) = std::process::Command::new("systemd-tmpfiles")
        .arg("--clean")
        .arg(&rule)
        .status()
    else {
        return test_env::skip("systemd-tmpfiles is not installed");
    };
    assert!(status.success() && !rule.exists());
    for namespace in ["before", "after"] {
        let backup = repository.manifest(namespace, "backup").await.unwrap();
        assert_eq!(repository.verify(&backup).await.unwrap().damaged_chunks, 0);
    }
}
