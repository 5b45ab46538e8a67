//! Tests of the repository's individual safety checks. They use internals, because through the public
//! interface one check would mask the absence of another.

mod unknown_data_tests;

use std::fs;

use hearth_service::clock::now_ms;
use serde_json::{Value, json};

use crate::chunk::{ChunkId, object_name};
use crate::lock::{Lock, LockMode};
use crate::{BackupError, Location, Manifest, Repository};

const PASSPHRASE: &str = "correct horse";
/// The namespace of the tests' backups. A namespace has its own chunks and locks.
const PROJECT: &str = "project";

async fn new_repository() -> (tempfile::TempDir, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().to_owned());
    let repository = Repository::open_or_create(&location, PASSPHRASE, "test")
        .await
        .unwrap();
    (directory, repository)
}

/// Commits the backup `id`, with one file named `disk` that contains `data`.
async fn back_up(repository: &Repository, id: &str, data: &[u8]) -> Manifest {
    let mut backup = repository.begin(PROJECT, id).await.unwrap();
    let mut file = backup.file("disk", data.len() as u64, None).await.unwrap();
    file.write(0, data).await.unwrap();
    file.finish().await.unwrap();
    backup.commit(Value::Null).await.unwrap()
}

/// Returns the id of the chunk that holds `data`. The writer trims a chunk's trailing zeroes in blocks of
/// 4 KiB, so the stored chunk is `data` padded to that size.
fn chunk_id(repository: &Repository, data: &[u8]) -> ChunkId {
    let mut block = data.to_vec();
    block.resize(4096, 0);
    repository.key().hash_key(PROJECT).chunk_id(&block)
}

/// Stores `contents` correctly encrypted, so that reading it passes authentication.
async fn put_sealed(repository: &Repository, object: &str, contents: Vec<u8>) {
    let sealed = repository.key().seal(object, contents).unwrap();
    repository.store().put(object, sealed).await.unwrap();
}

#[tokio::test]
async fn damage_is_detected_and_never_causes_other_backups_to_lose_chunks() {
    let (directory, repository) = new_repository().await;
    let first = back_up(&repository, "first", b"one").await;
    let second = back_up(&repository, "second", b"two").await;
    check_corrupt_chunk_is_quarantined(&directory, &repository, &first, &second).await;
    check_newer_manifest_stops_collection(&repository, &second).await;
    check_damaged_index_stops_collection(&directory, &repository, &second).await;
    // The checks restore what they did to `second`, and no garbage collection has taken its chunks.
    assert_eq!(repository.verify(&second).await.unwrap().damaged_chunks, 0);
}

/// Corrupts the data chunk of `first`, which `second` does not share. Verification must then quarantine the
/// chunk, which means moving it to `damaged/`.
async fn check_corrupt_chunk_is_quarantined(
    directory: &tempfile::TempDir,
    repository: &Repository,
    first: &Manifest,
    second: &Manifest,
) {
    let id = chunk_id(repository, b"one");
    let chunk = object_name(PROJECT, &id);
    assert!(
        repository
            .read_chunk(PROJECT, id)
            .await
            .unwrap()
            .starts_with(b"one")
    );

    // Simulate a chunk that was corrupted in memory before it was encrypted: `one` became `ono`.
    put_sealed(repository, &chunk, zstd::bulk::compress(b"ono", 1).unwrap()).await;
    let error = repository.read_chunk(PROJECT, id).await.unwrap_err();
    assert!(
        error.to_string().contains("does not match its checksum"),
        "{error}"
    );

    // `verify_replacement` verifies `first` before the `replaced` backups would be deleted in its favor. It
    // skips the chunks that every replaced backup contains.
    let count_damaged = async |replaced: &[&Manifest]| {
        repository
            .verify_replacement(first, replaced)
            .await
            .unwrap()
            .damaged_chunks
    };
    // The only replaced backup contains the corrupt chunk, so the chunk is skipped.
    assert_eq!(count_damaged(&[first]).await, 0);
    // `second` lacks the chunk, so the chunk is read, whatever the order of the backups.
    assert_eq!(count_damaged(&[first, second]).await, 1);
    assert_eq!(count_damaged(&[second, first]).await, 1);
    // If no backup is replaced, nothing is skipped.
    assert_eq!(count_damaged(&[]).await, 1);

    // `first` still references the chunk, so garbage collection keeps the quarantined copy.
    assert_eq!(
        repository.collect_garbage(PROJECT).await.unwrap().objects,
        0,
        "the damaged chunk is quarantined, not deleted"
    );
    assert!(
        directory
            .path()
            .join("damaged")
            .join(PROJECT)
            .join(hex::encode(id))
            .exists()
    );
}

/// Gives the manifest of `second` a newer format version, and restores the manifest afterwards.
async fn check_newer_manifest_stops_collection(repository: &Repository, second: &Manifest) {
    let mut newer = second.clone();
    newer.version += 1;
    put_sealed(
        repository,
        &second.object_name(),
        serde_json::to_vec(&newer).unwrap(),
    )
    .await;
    assert!(matches!(
        repository.manifest(PROJECT, "second").await,
        Err(BackupError::Version(_))
    ));
    assert!(matches!(
        repository.collect_garbage(PROJECT).await,
        Err(BackupError::Version(_))
    ));
    let intact = serde_json::to_vec(second).unwrap();
    put_sealed(repository, &second.object_name(), intact).await;
}

/// Overwrites the chunk that holds the index of `second`'s file, and restores the chunk afterwards.
async fn check_damaged_index_stops_collection(
    directory: &tempfile::TempDir,
    repository: &Repository,
    second: &Manifest,
) {
    let index_path = directory
        .path()
        .join(object_name(PROJECT, &second.files[0].index[0].id));
    let intact = fs::read(&index_path).unwrap();
    fs::write(&index_path, "damaged").unwrap();
    assert!(matches!(
        repository.collect_garbage(PROJECT).await,
        Err(BackupError::Damaged { .. })
    ));
    fs::write(&index_path, intact).unwrap();
}

/// Tries every operation that takes a lock in `mode`, and returns their outcomes. The backup `first` must
/// exist.
async fn try_operations_that_lock(repository: &Repository, mode: LockMode) -> Vec<Result<(), BackupError>> {
    if mode == LockMode::Exclusive {
        return vec![repository.collect_garbage(PROJECT).await.map(drop)];
    }
    let begin_result = match repository.begin(PROJECT, "second").await {
        Ok(writer) => {
            writer.abort().await;
            Ok(())
        }
        Err(error) => Err(error),
    };
    let metadata_result = repository.set_metadata(PROJECT, "first", Value::Null).await;
    vec![begin_result, metadata_result.map(drop)]
}

#[tokio::test]
async fn a_lock_excludes_others_until_it_has_expired() {
    let (_directory, repository) = new_repository().await;
    back_up(&repository, "first", b"one").await;
    let object = format!("locks/{PROJECT}/other");
    // Each case plants the lock of another holder, in mode `held` and last refreshed `age_minutes` ago.
    for (held, age_minutes, requested, is_granted) in [
        (LockMode::Shared, 0, LockMode::Shared, true),
        (LockMode::Shared, 0, LockMode::Exclusive, false),
        (LockMode::Exclusive, 0, LockMode::Shared, false),
        (LockMode::Exclusive, 0, LockMode::Exclusive, false),
        // A lock expires after 15 minutes.
        (LockMode::Shared, 14, LockMode::Exclusive, false),
        (LockMode::Exclusive, 16, LockMode::Exclusive, true),
    ] {
        let refreshed_at_ms = now_ms() - age_minutes * 60_000;
        let record = json!({
            "exclusive": held == LockMode::Exclusive,
            "holder": "other",
            "process": "1",
            "refreshed_at_ms": refreshed_at_ms,
        });
        put_sealed(&repository, &object, record.to_string().into_bytes()).await;
        let outcomes = try_operations_that_lock(&repository, requested).await;
        assert!(
            outcomes.iter().all(|outcome| outcome.is_ok() == is_granted),
            "{record}: {outcomes:?}"
        );
    }
    // An unreadable lock may belong to a running backup, so it is not ignored.
    repository
        .store()
        .put(&object, b"unreadable".to_vec())
        .await
        .unwrap();
    assert!(matches!(
        Lock::acquire(&repository, PROJECT, LockMode::Exclusive).await,
        Err(BackupError::Damaged { .. })
    ));
}

#[tokio::test]
async fn nothing_is_written_to_a_replaced_unmounted_or_read_only_repository() {
    let (directory, repository) = new_repository().await;
    back_up(&repository, "first", b"one").await;
    let location = Location::Directory(directory.path().to_owned());
    let refusal_message = "a drill".to_owned();
    let read_only = Repository::open_read_only(&location, PASSPHRASE, refusal_message)
        .await
        .unwrap();
    assert!(matches!(
        read_only.delete(PROJECT, "first").await,
        Err(BackupError::Refused(_))
    ));
    assert!(matches!(
        read_only.begin(PROJECT, "second").await,
        Err(BackupError::Refused(_))
    ));

    // `repository.json` is the key file, which holds the repository's id and its encrypted key. Give it
    // another id, as if another repository had replaced this one.
    let key_file = directory.path().join("repository.json");
    let original_key_file = fs::read_to_string(&key_file).unwrap();
    fs::write(&key_file, original_key_file.replace(repository.id(), "another")).unwrap();
    for outcome in [
        repository.delete(PROJECT, "first").await,
        repository.begin(PROJECT, "second").await.map(drop),
        repository.collect_garbage(PROJECT).await.map(drop),
        repository.change_passphrase("another one").await,
        repository.manifest(PROJECT, "absent").await.map(drop),
        repository.ids(PROJECT).await.map(drop),
    ] {
        assert!(
            matches!(outcome, Err(BackupError::NoRepository(_))),
            "{outcome:?}"
        );
    }

    // The key file disappears during a backup, as if the file system had been unmounted.
    fs::write(&key_file, &original_key_file).unwrap();
    let backup = repository.begin(PROJECT, "second").await.unwrap();
    fs::remove_file(&key_file).unwrap();
    assert!(matches!(
        backup.commit(Value::Null).await,
        Err(BackupError::NoRepository(_))
    ));
    fs::write(&key_file, &original_key_file).unwrap();
    assert_eq!(repository.ids(PROJECT).await.unwrap(), ["first"]);
}

#[tokio::test]
async fn backup_with_an_invalid_or_failed_write_is_never_committed() {
    let (directory, repository) = new_repository().await;
    let base_data = b"four";
    let base = back_up(&repository, "base", base_data).await;
    let size_bytes = base_data.len() as u64;

    // A file either starts from a base, which is the same file in an earlier backup, or starts empty.
    let base_file = base.file("disk");
    let no_base = None;
    let mut backup = repository.begin(PROJECT, "wrong").await.unwrap();
    assert!(
        backup.file("disk", size_bytes - 1, base_file).await.is_err(),
        "a file must not be smaller than its base"
    );
    let unchanged_file = backup.file("disk", size_bytes, base_file).await.unwrap();
    unchanged_file.finish().await.unwrap();
    assert!(
        backup.file("disk", size_bytes, no_base).await.is_err(),
        "a file name must be unique"
    );

    // The offsets of writes must ascend, so the second write fails. That fails the whole backup.
    let mut file = backup.file("other", size_bytes, no_base).await.unwrap();
    file.write(2, b"ab").await.unwrap();
    file.write(0, b"ab").await.unwrap_err();
    drop(file);
    backup.commit(Value::Null).await.unwrap_err();

    // A directory in place of the chunk makes its upload fail.
    let mut backup = repository.begin(PROJECT, "failed").await.unwrap();
    let chunk = object_name(PROJECT, &chunk_id(&repository, b"data"));
    fs::create_dir_all(directory.path().join(chunk)).unwrap();
    let mut file = backup.file("disk", size_bytes, no_base).await.unwrap();
    file.write(0, b"data").await.unwrap();
    file.finish().await.unwrap_err();
    backup.commit(Value::Null).await.unwrap_err();
    assert_eq!(repository.ids(PROJECT).await.unwrap(), ["base"]);
}
