//! Tests that a scrub finds damage, that an assessment names every backup that it affects, and that the rest
//! of a damaged backup can be read.
//!
//! `files` lists the largest file first, so data chunks come before index chunks and manifests.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::TryStreamExt;
use hearth_backup::{BackupError, CHUNK_BYTES, Location, Repository, Salvaged};

use crate::support::{MIB, PASSPHRASE, PROJECT, back_up, files, flip_a_bit, noise, restore, temp_repository};

/// Returns the names of the damaged chunks.
async fn scrub(repository: &Repository) -> BTreeSet<String> {
    let mut damaged = BTreeSet::new();
    for slice in 0..=u8::MAX {
        damaged.extend(
            repository
                .scrub_slice(PROJECT, slice)
                .await
                .unwrap()
                .unwrap_or_default(),
        );
    }
    damaged
}

async fn damaged_backups(repository: &Repository, suspects: &BTreeSet<String>) -> Vec<String> {
    let assessment = repository.assess(PROJECT, suspects).await.unwrap();
    assessment.damaged_backups.into_keys().collect()
}

/// Makes every read of `path` fail with an I/O error, as a bad sector does. Address 0 is never mapped.
fn make_unreadable(path: &Path) {
    fs::remove_file(path).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", path).unwrap();
}

#[tokio::test]
async fn damage_to_a_chunk_marks_every_backup_that_shares_it_until_a_backup_repairs_it() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 4] = [
        ("flipped", flip_a_bit),
        ("truncated", |path| fs::write(path, b"short").unwrap()),
        ("removed", |path| fs::remove_file(path).unwrap()),
        ("unreadable", make_unreadable),
    ];
    let (directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    back_up(&repository, "first", &disk).await;
    let chunks = files(&directory.path().join("chunks"));
    back_up(&repository, "second", &disk).await;
    back_up(&repository, "unrelated", b"other").await;

    for (kind, chunk) in [("data", &chunks[0]), ("index", &chunks[1])] {
        for (name, damage) in damages {
            assert!(
                damaged_backups(&repository, &scrub(&repository).await)
                    .await
                    .is_empty()
            );
            damage(chunk);
            let suspects = scrub(&repository).await;
            let damaged = damaged_backups(&repository, &suspects).await;
            assert_eq!(damaged, ["first", "second"], "{name} {kind} chunk");

            back_up(&repository, "repair", &disk).await;
            assert!(damaged_backups(&repository, &suspects).await.is_empty(), "{name}");
            assert!(restore(&repository, "first").await == disk);
            repository.delete(PROJECT, "repair").await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_damaged_manifest_marks_its_backup_and_a_damaged_garbage_chunk_marks_none() {
    let (directory, repository) = temp_repository().await;
    back_up(&repository, "deleted", &noise(1, MIB)).await;
    back_up(&repository, "kept", b"other").await;
    repository.delete(PROJECT, "deleted").await.unwrap();
    flip_a_bit(&files(directory.path())[0]);
    let suspects = scrub(&repository).await;
    assert_eq!(suspects.len(), 1);
    let assessment = repository.assess(PROJECT, &suspects).await.unwrap();
    assert!(assessment.damaged_backups.is_empty() && assessment.damaged_objects.is_empty());

    for damage in [flip_a_bit, make_unreadable] {
        damage(&directory.path().join("backups").join(PROJECT).join("kept"));
        assert_eq!(damaged_backups(&repository, &suspects).await, ["kept"]);
    }
}

#[tokio::test]
async fn a_read_only_repository_keeps_a_damaged_chunk_and_still_reports_it() {
    let (directory, writable) = temp_repository().await;
    back_up(&writable, "first", &noise(1, MIB)).await;
    let chunk = files(directory.path()).remove(0);
    flip_a_bit(&chunk);
    let location = Location::Directory(directory.path().to_owned());
    let repository = Repository::open_read_only(&location, PASSPHRASE, "read-only".to_owned())
        .await
        .unwrap();
    let suspects = scrub(&repository).await;
    assert!(chunk.exists());
    assert_eq!(damaged_backups(&repository, &suspects).await, ["first"]);

    // Once the repository is writable again, a backup that knows the suspects replaces the chunk.
    let mut writer = writable.begin(PROJECT, "second").await.unwrap();
    writer.distrust(&suspects);
    let mut file = writer.file("disk", MIB as u64, None).await.unwrap();
    file.write(0, &noise(1, MIB)).await.unwrap();
    file.finish().await.unwrap();
    assert!(damaged_backups(&repository, &suspects).await.is_empty());
}

#[tokio::test]
async fn a_verifying_writer_repairs_a_flipped_bit_that_nobody_has_read() {
    let (directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    back_up(&repository, "first", &disk).await;
    flip_a_bit(&files(directory.path())[0]);
    for (id, adds_bytes) in [("repairing", true), ("reusing", false)] {
        let mut writer = repository.begin(PROJECT, id).await.unwrap();
        writer.verify_reused_chunks();
        let mut file = writer.file("disk", MIB as u64, None).await.unwrap();
        file.write(0, &disk).await.unwrap();
        file.finish().await.unwrap();
        let backup = writer.commit(serde_json::Value::Null).await.unwrap();
        assert_eq!(backup.added_bytes > 0, adds_bytes, "{id}");
        assert!(restore(&repository, "first").await == disk);
    }
}

#[tokio::test]
async fn salvage_reads_around_damage_and_tells_the_observer() {
    let (directory, repository) = temp_repository().await;
    let observed = Arc::new(Mutex::new(Vec::new()));
    let sink = observed.clone();
    repository.set_damage_observer(move |namespace, object| {
        sink.lock()
            .unwrap()
            .push((namespace.to_owned(), object.to_owned()));
    });
    // Only the first chunk is incompressible, so its file is the largest.
    let disk = [noise(1, CHUNK_BYTES), vec![7; MIB]].concat();
    let backup = back_up(&repository, "first", &disk).await;
    let chunks = files(&directory.path().join("chunks"));
    let salvage = async || -> Result<Vec<Salvaged>, BackupError> {
        repository.salvage(&backup, "disk").await?.try_collect().await
    };

    flip_a_bit(&chunks[0]);
    let boundary = CHUNK_BYTES as u64;
    let rest = Salvaged::Data(boundary, vec![7; MIB].into());
    assert!(salvage().await.unwrap() == [Salvaged::Lost(0..boundary), rest]);
    let object = chunks[0]
        .strip_prefix(directory.path())
        .unwrap()
        .to_str()
        .unwrap();
    assert_eq!(
        *observed.lock().unwrap(),
        [(PROJECT.to_owned(), object.to_owned())]
    );

    // Without its index, the whole file is lost.
    chunks[1..].iter().for_each(|chunk| flip_a_bit(chunk));
    assert_eq!(salvage().await.unwrap(), [Salvaged::Lost(0..disk.len() as u64)]);

    // An unmounted repository has lost nothing.
    fs::remove_file(directory.path().join("repository.json")).unwrap();
    assert!(matches!(salvage().await, Err(BackupError::NoRepository(_))));
    let assessment = repository.assess(PROJECT, &BTreeSet::new()).await;
    assert!(matches!(assessment, Err(BackupError::NoRepository(_))));
}
