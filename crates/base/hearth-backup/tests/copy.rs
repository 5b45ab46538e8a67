//! Tests of copies between two repositories.

use hearth_backup::{BackupError, CHUNK_BYTES, CopyBase, CopySource, Manifest, Repository};
use serde_json::Value;

use crate::support::{MIB, PROJECT, back_up, files, flip_a_bit, noise, restore, temp_repository};

/// Returns the copy, and the number of bytes that were read for it.
async fn copy(
    repository: &Repository,
    backup: &Manifest,
    base: Option<(&Manifest, &Manifest)>,
    destination: &Repository,
) -> Result<(Manifest, usize), BackupError> {
    let source = CopySource {
        repository,
        backup,
        base: base.map(|(original, copy)| CopyBase { original, copy }),
    };
    let mut writer = destination.begin(PROJECT, &backup.id).await?;
    let read_bytes = writer.copy_files(source, &|_| Box::pin(async {})).await?;
    Ok((writer.commit(Value::Null).await?, read_bytes as usize))
}

#[tokio::test]
async fn a_copy_reads_only_the_chunks_that_differ_from_its_base() {
    let (_source_dir, source) = temp_repository().await;
    let (_destination_dir, destination) = temp_repository().await;
    let mut disk = noise(1, 3 * CHUNK_BYTES + MIB);
    let first = back_up(&source, "first", &disk).await;
    let (first_copy, read_bytes) = copy(&source, &first, None, &destination).await.unwrap();
    assert_eq!(read_bytes, disk.len());
    assert!(restore(&destination, "first").await == disk);

    // Chunk 0 stays, chunk 1 loses all but its first MiB, chunk 2 becomes a hole, and chunk 3 grows.
    disk[CHUNK_BYTES + MIB..3 * CHUNK_BYTES].fill(0);
    disk.extend(noise(2, MIB));
    let second = back_up(&source, "second", &disk).await;
    let base = Some((&first, &first_copy));
    let (second_copy, read_bytes) = copy(&source, &second, base, &destination).await.unwrap();
    assert_eq!(read_bytes, 3 * MIB);
    assert!(restore(&destination, "second").await == disk);

    // A file that is smaller than its base is read whole.
    disk.truncate(MIB);
    let third = back_up(&source, "third", &disk).await;
    let base = Some((&second, &second_copy));
    copy(&source, &third, base, &destination).await.unwrap();
    assert!(restore(&destination, "third").await == disk);
}

#[tokio::test]
async fn damage_in_the_backup_fails_a_copy_and_damage_in_its_base_is_repaired() {
    let (source_dir, source) = temp_repository().await;
    let (destination_dir, destination) = temp_repository().await;
    let disk = noise(1, MIB);
    let first = back_up(&source, "first", &disk).await;
    let second = back_up(&source, "second", &disk).await;
    let (first_copy, _) = copy(&source, &first, None, &destination).await.unwrap();

    std::fs::remove_file(&files(&destination_dir.path().join("chunks"))[0]).unwrap();
    let base = Some((&first, &first_copy));
    copy(&source, &second, base, &destination).await.unwrap();
    assert!(restore(&destination, "first").await == disk);

    let third = back_up(&source, "third", &disk).await;
    flip_a_bit(&files(&source_dir.path().join("chunks"))[0]);
    let error = copy(&source, &third, None, &destination).await.unwrap_err();
    assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    assert_eq!(destination.ids(PROJECT).await.unwrap(), ["first", "second"]);
}
