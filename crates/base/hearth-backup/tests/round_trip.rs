//! Round-trip tests: backups restore to exactly what was written.

use hearth_backup::{BackupError, CHUNK_BYTES, FileWriter, Keyring, Location, Manifest, Repository, Sealer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::support::{MIB, PASSPHRASE, PROJECT, back_up, files, noise, restore, temp_repository};

/// Writes the same random ranges of data and zeroes to `file` and to its in-memory copy `disk`.
async fn write_random_ranges(rng: &mut StdRng, file: &mut FileWriter<'_>, disk: &mut [u8]) {
    let mut offset = 0;
    loop {
        // The gaps and lengths produce adjacent, unaligned and chunk-aligned writes.
        let to_next_chunk = CHUNK_BYTES - offset % CHUNK_BYTES;
        let gaps = [0, 1, 70_000, to_next_chunk];
        offset += gaps[rng.random_range(0..gaps.len())];
        if offset >= disk.len() {
            break;
        }

        let lengths = [1, 4097, MIB, CHUNK_BYTES];
        let length = lengths[rng.random_range(0..lengths.len())].min(disk.len() - offset);
        let data = if rng.random_bool(0.4) {
            file.zero(offset as u64, length as u64).await.unwrap();
            vec![0; length]
        } else {
            let data = noise(rng.random(), length);
            file.write(offset as u64, &data).await.unwrap();
            data
        };
        disk[offset..offset + length].copy_from_slice(&data);
        offset += length;
    }
}

/// Checks that reading parts of `backup` yields the same bytes as its in-memory copy `disk`.
async fn check_range_reads(repository: &Repository, backup: &Manifest, disk: &[u8], context: &str) {
    for (case, start, length) in [
        ("empty", 0, 0),
        ("unaligned", 70_001, CHUNK_BYTES),
        ("across a chunk boundary", CHUNK_BYTES - 1, 2),
        ("past the end", disk.len() - 9, MIB),
    ] {
        let end = start + length;
        let stream = repository
            .read_range(backup, "disk", start as u64..end as u64)
            .await
            .unwrap();
        let parts: Vec<_> = futures::TryStreamExt::try_collect(stream).await.unwrap();
        assert!(
            parts.concat() == disk[start..end.min(disk.len())],
            "{context}: {case}"
        );
    }
}

/// Takes incremental backups of a growing disk, deletes them in random order, and compares each restore with
/// an in-memory copy.
pub(crate) async fn check_random_history(repository: &Repository, seed: u64, rounds: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut disk = vec![0; 2 * CHUNK_BYTES + 512];
    // The id and the expected contents of each backup that has not been deleted.
    let mut retained: Vec<(String, Vec<u8>)> = Vec::new();
    // The latest backup, which the next one starts from.
    let mut base: Option<Manifest> = None;
    for round in 0..rounds {
        // The disk grows in about half of the rounds.
        let growth_bytes = rng.random_range(0..2_usize) * (MIB + 512);
        disk.extend_from_slice(&vec![0; growth_bytes]);
        let mut backup = repository.begin(PROJECT, &format!("b{round}")).await.unwrap();
        let base_file = base.as_ref().and_then(|base| base.file("disk"));
        let mut file = backup.file("disk", disk.len() as u64, base_file).await.unwrap();
        write_random_ranges(&mut rng, &mut file, &mut disk).await;
        file.finish().await.unwrap();
        let manifest = backup.commit(json!(round)).await.unwrap();
        check_range_reads(
            repository,
            &manifest,
            &disk,
            &format!("seed {seed}, round {round}"),
        )
        .await;
        base = Some(manifest);

        // Deleting a random older backup must leave the others intact.
        if retained.len() > 1 {
            let (id, _) = retained.remove(rng.random_range(0..retained.len()));
            repository.delete(PROJECT, &id).await.unwrap();
            repository.collect_garbage(PROJECT).await.unwrap();
        }
        retained.push((format!("b{round}"), disk.clone()));
        for (id, expected) in &retained {
            assert!(
                restore(repository, id).await == *expected,
                "seed {seed}, round {round}: {id} differs"
            );
        }
    }

    // Verify and delete the remaining backups. One garbage collection frees everything.
    assert_eq!(repository.namespaces().await.unwrap(), [PROJECT]);
    let listing = repository.list(PROJECT).await.unwrap();
    assert_eq!(listing.backups.len(), retained.len());
    for backup in listing.backups {
        assert_eq!(repository.verify(&backup).await.unwrap().problems, [""; 0]);
        repository.delete(PROJECT, &backup.id).await.unwrap();
    }
    assert!(repository.collect_garbage(PROJECT).await.unwrap().objects > 0);
    assert_eq!(repository.collect_garbage(PROJECT).await.unwrap().objects, 0);
}

#[tokio::test]
async fn incremental_backups_restore_after_other_backups_are_deleted() {
    let (directory, repository) = temp_repository().await;
    // One seed normally, and 30 in the full test run.
    for seed in 0..test_env::size(1, 30) {
        let rounds = 6;
        check_random_history(&repository, seed, rounds).await;
        // The history ends by deleting everything, which leaves only the key file.
        assert_eq!(
            files(directory.path()),
            [directory.path().join("repository.json")]
        );
    }
}

#[tokio::test]
async fn data_is_deduplicated_compressed_and_encrypted() {
    let (directory, repository) = temp_repository().await;
    // `noise` repeats one random block of 64 KiB, so a chunk of it compresses to just over that size.
    let mut disk = [
        noise(1, CHUNK_BYTES),
        vec![0; 2 * CHUNK_BYTES],
        noise(1, CHUNK_BYTES),
    ]
    .concat();
    let first = back_up(&repository, "first", &disk).await;
    // Zeroes are not stored, and the two equal chunks are stored once.
    assert!((64 << 10..128 << 10).contains(&first.added_bytes), "{first:?}");
    assert_eq!(back_up(&repository, "same", &disk).await.added_bytes, 0);
    // Changing a few bytes of the zeroes adds only one tiny chunk and a new index.
    disk[CHUNK_BYTES..][..11].copy_from_slice(b"secret-data");
    let changed = back_up(&repository, "changed", &disk).await;
    assert!((1..1024).contains(&changed.added_bytes));

    // No stored file contains plaintext: neither `secret-data`, nor the `secret-name` that `back_up` puts
    // into the metadata.
    for path in files(directory.path()) {
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
        assert!(
            !text.contains("secret-") && !text.contains(PASSPHRASE),
            "{path:?}"
        );
    }

    // Other namespaces stay empty, and duplicate or malformed names are refused.
    assert!(repository.list("other").await.unwrap().backups.is_empty());
    let duplicate = repository.begin(PROJECT, "first").await;
    assert!(matches!(duplicate, Err(BackupError::AlreadyExists(_))));
    for name in ["", "..", "../project", "a/b", "a.tmp"] {
        assert!(
            matches!(repository.list(name).await, Err(BackupError::Invalid(_))),
            "{name}"
        );
        assert!(
            matches!(
                repository.delete(PROJECT, name).await,
                Err(BackupError::Invalid(_))
            ),
            "{name}"
        );
    }
}

#[tokio::test]
async fn only_the_current_passphrase_opens_the_repository() {
    let (directory, repository) = temp_repository().await;
    back_up(&repository, "b", b"contents").await;
    repository.change_passphrase("another one").await.unwrap();
    let location = Location::Directory(directory.path().to_owned());
    let with_old_passphrase = Repository::open_or_create(&location, PASSPHRASE, "elsewhere").await;
    assert!(matches!(
        with_old_passphrase,
        Err(BackupError::WrongPassphrase(_))
    ));
    let reopened = Repository::open(&location, "another one", "elsewhere")
        .await
        .unwrap();
    assert_eq!(reopened.id(), repository.id());
    assert_eq!(restore(&reopened, "b").await, b"contents");
}

#[tokio::test]
async fn garbage_collection_is_blocked_by_writers_and_removes_uncommitted_chunks() {
    let (directory, repository) = temp_repository().await;
    let mut backup = repository.begin(PROJECT, "b").await.unwrap();
    let mut file = backup.file("disk", 100, None).await.unwrap();
    file.write(0, b"data").await.unwrap();
    file.finish().await.unwrap();
    assert!(matches!(
        repository.collect_garbage(PROJECT).await,
        Err(BackupError::Locked(_))
    ));

    // A write beyond the end of a second file makes the whole backup fail.
    let mut file = backup.file("second", 100, None).await.unwrap();
    assert!(file.write(99, b"too long").await.is_err());
    assert!(file.finish().await.is_err());
    assert!(backup.commit(json!(null)).await.is_err());
    // The failed commit has dropped the writer, which releases its lock in the background.
    while !files(&directory.path().join("locks")).is_empty() {
        tokio::task::yield_now().await;
    }
    // The first file's data chunk and index chunk are collected, which leaves only the key file.
    assert_eq!(repository.collect_garbage(PROJECT).await.unwrap().objects, 2);
    assert_eq!(files(directory.path()).len(), 1);
}

#[test]
fn a_sealed_secret_opens_only_with_its_key_and_name() {
    let key = [7; 32];
    let other_key = [8; 32];
    let sealer = |key: [u8; 32]| Sealer::new(Keyring::new(key));
    let sealed = sealer(key).seal("target", b"secret").unwrap();
    assert_eq!(sealer(key).open("target", &sealed).unwrap(), b"secret");
    assert_eq!(sealer(key).open("other", &sealed), None);
    assert_eq!(sealer(other_key).open("target", &sealed), None);
}

/// Only lower bounds on the duration are asserted, so a slow machine cannot fail this test.
#[tokio::test]
async fn parallel_chunks_share_the_bandwidth_limits() {
    let (_directory, repository) = temp_repository().await;
    // Each chunk compresses to just over 64 KiB.
    let disk = [1, 2, 3].map(|seed| noise(seed, CHUNK_BYTES)).concat();
    // At this rate, the three chunks take two seconds in each direction.
    let bytes_per_second = 96 << 10;
    repository.limit_bandwidth(bytes_per_second, bytes_per_second);
    let start = tokio::time::Instant::now();
    back_up(&repository, "one", &disk).await;
    assert!(start.elapsed().as_secs() >= 2);
    let start = tokio::time::Instant::now();
    assert!(restore(&repository, "one").await == disk);
    assert!(start.elapsed().as_secs() >= 2);
}
