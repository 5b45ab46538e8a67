//! Tests of chunks that the host of the data has hashed and compressed.

use std::fs;

use futures::TryStreamExt;
use hearth_backup::{BackupError, BackupWriter, CHUNK_BYTES, EncodedChunk, Manifest, Presence, codec};
use serde_json::json;

use crate::support::{MIB, PROJECT, back_up, files, flip_a_bit, noise, restore, temp_repository};

/// Commits a backup whose file `disk` is one chunk with `contents`.
async fn commit(
    mut writer: BackupWriter,
    contents: &[u8],
    compressed: Option<Vec<u8>>,
) -> Result<Manifest, BackupError> {
    let id = writer.uploader().hash_key().chunk_id(contents);
    let mut file = writer.file("disk", contents.len() as u64, None).await?;
    file.write_chunk(0, EncodedChunk { id, compressed }).await?;
    file.finish().await?;
    writer.commit(json!({})).await
}

async fn presence(writer: &BackupWriter, contents: &[u8]) -> Presence {
    let uploader = writer.uploader();
    uploader.presence(uploader.hash_key().chunk_id(contents)).await
}

#[tokio::test]
async fn a_chunk_is_needed_until_something_confirms_it() {
    let (_directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    let compressed = codec::compress(&disk).unwrap();

    let writer = repository.begin(PROJECT, "a").await.unwrap();
    assert_eq!(presence(&writer, &disk).await, Presence::Missing);
    let without_contents = commit(writer, &disk, None).await;
    assert!(
        without_contents
            .unwrap_err()
            .to_string()
            .contains("were not sent")
    );

    let writer = repository.begin(PROJECT, "a").await.unwrap();
    let first = commit(writer, &disk, Some(compressed.clone())).await.unwrap();
    assert_eq!(repository.verify(&first).await.unwrap().damaged_chunks, 0);
    let chunks = repository.read_compressed(&first, "disk").await.unwrap();
    assert!(chunks.try_collect::<Vec<_>>().await.unwrap() == [(0, compressed.clone())]);
    // Both ways of writing give the same chunks.
    assert_eq!(back_up(&repository, "b", &disk).await.added_bytes, 0);

    let writer = repository.begin(PROJECT, "c").await.unwrap();
    let compressed_bytes = u32::try_from(compressed.len()).unwrap();
    assert_eq!(
        presence(&writer, &disk).await,
        Presence::Unconfirmed { compressed_bytes }
    );
    writer.check_base(&first).await.unwrap();
    assert_eq!(presence(&writer, &disk).await, Presence::Stored);
    assert_eq!(commit(writer, &disk, None).await.unwrap().added_bytes, 0);
    assert!(restore(&repository, "c").await == disk);
}

#[tokio::test]
async fn a_chunk_that_was_compressed_differently_keeps_its_recorded_size() {
    let (_directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    let without_checksum = zstd::bulk::compress(&disk, 3).unwrap();
    let writer = repository.begin(PROJECT, "old").await.unwrap();
    let old = commit(writer, &disk, Some(without_checksum)).await.unwrap();

    let new = back_up(&repository, "new", &disk).await;
    assert_eq!(new.files, old.files);
    let writer = repository.begin(PROJECT, "next").await.unwrap();
    writer.check_base(&old).await.unwrap();
}

#[tokio::test]
async fn a_damaged_chunk_is_needed_again_and_is_not_sent_to_a_restore() {
    let (directory, repository) = temp_repository().await;
    let disk = noise(1, MIB);
    let first = back_up(&repository, "first", &disk).await;
    flip_a_bit(&files(&directory.path().join("chunks"))[0]);
    let chunks = repository.read_compressed(&first, "disk").await.unwrap();
    let read = chunks.try_collect::<Vec<_>>().await;
    assert!(matches!(read, Err(BackupError::Damaged { .. })));

    let begin_verifying = async || {
        let mut writer = repository.begin(PROJECT, "second").await.unwrap();
        writer.verify_reused_chunks();
        writer
    };
    assert!(commit(begin_verifying().await, &disk, None).await.is_err());
    let writer = begin_verifying().await;
    assert_eq!(presence(&writer, &disk).await, Presence::Missing);
    commit(writer, &disk, Some(codec::compress(&disk).unwrap()))
        .await
        .unwrap();
    assert!(restore(&repository, "first").await == disk);
}

#[tokio::test]
async fn verification_finds_contents_that_do_not_match_their_id() {
    let (_directory, repository) = temp_repository().await;
    let writer = repository.begin(PROJECT, "a").await.unwrap();
    let other = codec::compress(b"two").unwrap();
    let backup = commit(writer, b"one", Some(other)).await.unwrap();
    assert_eq!(repository.verify(&backup).await.unwrap().damaged_chunks, 1);
}

#[tokio::test]
async fn a_chunk_must_start_at_a_boundary_inside_its_file() {
    let (directory, repository) = temp_repository().await;
    for offset in [512, 2 * CHUNK_BYTES as u64] {
        let mut writer = repository.begin(PROJECT, "a").await.unwrap();
        let chunk = EncodedChunk {
            id: writer.uploader().hash_key().chunk_id(b"one"),
            compressed: Some(codec::compress(b"one").unwrap()),
        };
        let mut file = writer.file("disk", 2 * CHUNK_BYTES as u64, None).await.unwrap();
        assert!(matches!(
            file.write_chunk(offset, chunk).await,
            Err(BackupError::Invalid(_))
        ));
        assert!(file.finish().await.is_err());
    }
    assert!(fs::read_dir(directory.path().join("chunks")).is_err());
}

#[test]
fn a_changed_bit_in_an_incompressible_chunk_fails_its_decompression() {
    let mut compressed = codec::compress(&noise(1, 4096)).unwrap();
    compressed[2000] ^= 1;
    assert!(codec::decompress(&compressed).is_err());
}
