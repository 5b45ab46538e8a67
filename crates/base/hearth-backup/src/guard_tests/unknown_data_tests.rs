//! Tests that unreadable or unrecognized data is neither deleted nor reused by a new backup.
//!
//! Each file of a backup is stored as data chunks, plus an index chunk that lists them. The helper `back_up`
//! stores one small file, and therefore one chunk of each kind.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::Value;

use super::{PASSPHRASE, PROJECT, back_up, chunk_id, new_repository};
use crate::chunk::object_name;
use crate::{BackupError, CHUNK_BYTES, Location, Manifest, Repository};

type Damage = fn(&Path);

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

fn truncate(path: &Path) {
    fs::write(path, "").unwrap();
}

fn lengthen(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    bytes.push(0);
    fs::write(path, bytes).unwrap();
}

/// Replaces the file with a symlink to itself. It is still listed, but reading it fails as on a failing disk,
/// even for root.
fn fail_reads(path: &Path) {
    remove(path);
    symlink(path, path).unwrap();
}

fn repair(path: &Path, contents: &[u8]) {
    hearth_disk::durable::write(path, contents, 0o600).unwrap();
}

/// Creates a backup of two files with two data chunks each. The chunks of `root` hold `a` and `b`, and those
/// of `volume` hold `c` and `d`.
async fn back_up_four_chunks(repository: &Repository) -> Manifest {
    let chunk_bytes = CHUNK_BYTES as u64;
    let mut backup = repository.begin(PROJECT, "four").await.unwrap();
    for (name, data) in [("root", b"ab"), ("volume", b"cd")] {
        let mut file = backup.file(name, 2 * chunk_bytes, None).await.unwrap();
        file.write(0, &data[..1]).await.unwrap();
        file.write(chunk_bytes, &data[1..]).await.unwrap();
        file.finish().await.unwrap();
    }
    backup.commit(Value::Null).await.unwrap()
}

#[tokio::test]
async fn nothing_is_collected_while_any_manifest_or_index_is_unreadable() {
    let (directory, repository) = new_repository().await;
    let backups = [
        back_up(&repository, "first", b"one").await,
        back_up_four_chunks(&repository).await,
        back_up(&repository, "last", b"two").await,
    ];
    // The deleted backup leaves garbage, which a collection would remove if it ran.
    back_up(&repository, "deleted", b"garbage").await;
    repository.delete(PROJECT, "deleted").await.unwrap();
    let chunks = repository.list_chunks(PROJECT).await.unwrap();

    // Damage each index and each manifest in turn. Collection must fail and remove nothing.
    let damages: [Damage; 2] = [truncate, fail_reads];
    for backup in &backups {
        let indexes = backup.files.iter().flat_map(|file| &file.index);
        let mut objects = Vec::from_iter(indexes.map(|chunk| object_name(PROJECT, &chunk.id)));
        objects.push(backup.object_name());
        for object in objects {
            let path = directory.path().join(&object);
            let intact = fs::read(&path).unwrap();
            for damage in damages {
                damage(&path);
                assert!(repository.collect_garbage(PROJECT).await.is_err(), "{object}");
                repair(&path, &intact);
                assert_eq!(repository.list_chunks(PROJECT).await.unwrap(), chunks, "{object}");
            }
        }
    }

    // A namespace whose only backup is unreadable must not be treated as empty.
    let mut writer = repository.begin("other", "only").await.unwrap();
    let mut file = writer.file("disk", 3, None).await.unwrap();
    file.write(0, b"one").await.unwrap();
    file.finish().await.unwrap();
    let only_backup = writer.commit(Value::Null).await.unwrap();
    truncate(&directory.path().join(only_backup.object_name()));
    repository.collect_garbage("other").await.unwrap_err();

    // Only the deleted backup's data chunk and index chunk are collected. A file that is not a chunk stays.
    let foreign = directory.path().join("chunks").join(PROJECT).join("notes");
    fs::write(&foreign, "not a chunk").unwrap();
    assert_eq!(repository.collect_garbage(PROJECT).await.unwrap().objects, 2);
    assert!(foreign.exists());
    // The other namespace still has its data chunk and its index chunk.
    assert_eq!(repository.list_chunks("other").await.unwrap().len(), 2);
    for backup in &backups {
        assert_eq!(repository.verify(backup).await.unwrap().damaged_chunks, 0);
    }
}

#[tokio::test]
async fn every_chunk_of_a_base_must_have_its_recorded_size() {
    let (directory, repository) = new_repository().await;
    let base = back_up_four_chunks(&repository).await;
    let size_bytes = base.files[0].size_bytes;

    // A base is the earlier backup that an incremental one starts from. Damage to any of its data chunks must
    // fail both the check of the whole base and the start of the affected file.
    let damages: [Damage; 3] = [remove, truncate, lengthen];
    for (name, data) in [("root", b"a"), ("root", b"b"), ("volume", b"c"), ("volume", b"d")] {
        let object = object_name(PROJECT, &chunk_id(&repository, data));
        let path = directory.path().join(&object);
        let intact = fs::read(&path).unwrap();
        for damage in damages {
            damage(&path);
            let mut next = repository.begin(PROJECT, "next").await.unwrap();
            let check_result = next.check_base(&base).await;
            assert!(
                matches!(check_result, Err(BackupError::Damaged { .. })),
                "{check_result:?}"
            );
            let file_result = next.file(name, size_bytes, base.file(name)).await.map(drop);
            assert!(
                matches!(file_result, Err(BackupError::Damaged { .. })),
                "{file_result:?}"
            );
            next.abort().await;
            repair(&path, &intact);
        }
    }

    let mut next = repository.begin(PROJECT, "next").await.unwrap();
    next.check_base(&base).await.unwrap();
    // A chunk is damaged after the check. Writing one byte into that chunk needs the rest of it, and fails.
    let base_chunk = object_name(PROJECT, &chunk_id(&repository, b"a"));
    truncate(&directory.path().join(base_chunk));
    let mut file = next.file("root", size_bytes, base.file("root")).await.unwrap();
    file.write(1, b"x").await.unwrap_err();
    // After one failed write, every later step fails too.
    file.write(CHUNK_BYTES as u64, b"x").await.unwrap_err();
    file.finish().await.unwrap_err();
    assert!(next.file("volume", size_bytes, None).await.is_err());
    next.commit(Value::Null).await.unwrap_err();
}

#[tokio::test]
async fn verification_distinguishes_damage_from_io_errors_and_destroys_no_chunk() {
    let (directory, repository) = new_repository().await;
    let old = back_up(&repository, "old", b"one").await;
    let new = back_up_four_chunks(&repository).await;
    let path = |object: String| directory.path().join(object);
    // The last data chunk of `new`.
    let chunk = path(object_name(PROJECT, &chunk_id(&repository, b"d")));
    let intact = fs::read(&chunk).unwrap();

    // A read error says nothing about the chunk, so it is not reported as damage.
    fail_reads(&chunk);
    let result = repository.verify(&new).await;
    assert!(matches!(result, Err(BackupError::Unavailable(_))), "{result:?}");
    repair(&chunk, &intact);

    // Verification moves a damaged chunk into the directory `damaged`. A file of that name makes the move
    // fail, and the chunk must then stay in place.
    fs::write(directory.path().join("damaged"), "").unwrap();
    lengthen(&chunk);
    assert_eq!(repository.verify(&new).await.unwrap().damaged_chunks, 1);
    assert!(chunk.exists());

    // `verify_replacement` skips the data chunks that all the listed backups contain. With the index of `old`
    // damaged, its chunks are unknown. Nothing is skipped, and the chunk that is still damaged is found.
    truncate(&path(object_name(PROJECT, &old.files[0].index[0].id)));
    let report = repository.verify_replacement(&new, &[&new, &old]).await.unwrap();
    assert_eq!(report.damaged_chunks, 1);
    repair(&chunk, &intact);
    assert_eq!(repository.verify(&new).await.unwrap().damaged_chunks, 0);

    // Compared with itself, `new` has no data chunk to read. A damaged index must be found nonetheless.
    truncate(&path(object_name(PROJECT, &new.files[1].index[0].id)));
    let report = repository.verify_replacement(&new, &[&new]).await.unwrap();
    assert_eq!(report.damaged_chunks, 1, "indexes are always read");

    // A missing key file is what an unmounted repository looks like.
    remove(&directory.path().join("repository.json"));
    let unmounted = repository.verify(&new).await;
    assert!(matches!(unmounted, Err(BackupError::NoRepository(_))));
    let namespaces = repository.namespaces().await;
    assert!(matches!(namespaces, Err(BackupError::NoRepository(_))));
}

#[tokio::test]
async fn copy_refuses_an_occupied_destination_and_resumes_after_an_interruption() {
    let (directory, repository) = new_repository().await;
    let backup = back_up(&repository, "first", b"one").await;
    let source = Location::Directory(directory.path().to_owned());
    let key_file = fs::read_to_string(directory.path().join("repository.json")).unwrap();
    let other_key_file = key_file.replace(repository.id(), "another");

    // Each case puts one foreign file at the destination. The copy must fail and leave only that file there.
    for (object, contents) in [
        ("repository.json", other_key_file.as_str()),
        ("repository.json", "unreadable"),
        ("backups/project/first", "a manifest"),
        ("chunks/project/00/00", "a chunk"),
    ] {
        let occupied = tempfile::tempdir().unwrap();
        let path = occupied.path().join(object);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, contents).unwrap();
        let destination = Location::Directory(occupied.path().to_owned());
        assert!(source.copy_to(&destination).await.is_err(), "{object}");
        assert_eq!(fs::read_to_string(&path).unwrap(), contents);
        assert_eq!(fs::read_dir(occupied.path()).unwrap().count(), 1, "{object}");
    }

    check_interrupted_copy(&directory, &repository, &source, &backup).await;
}

/// An interrupted copy leaves no manifest whose chunks are missing, and can be resumed.
async fn check_interrupted_copy(
    directory: &tempfile::TempDir,
    repository: &Repository,
    source: &Location,
    backup: &Manifest,
) {
    let empty = tempfile::tempdir().unwrap();
    let destination = Location::Directory(empty.path().to_owned());
    let object = object_name(PROJECT, &chunk_id(repository, b"one"));
    let chunk = directory.path().join(object);
    let intact = fs::read(&chunk).unwrap();
    fail_reads(&chunk);
    source.copy_to(&destination).await.unwrap_err();
    assert!(!empty.path().join(backup.object_name()).exists());
    repair(&chunk, &intact);
    source.copy_to(&destination).await.unwrap();
    let copy = Repository::open(&destination, PASSPHRASE, "test").await.unwrap();
    assert_eq!(copy.ids(PROJECT).await.unwrap(), ["first"]);
    assert_eq!(copy.verify(backup).await.unwrap().damaged_chunks, 0);
}

#[tokio::test]
async fn every_entry_point_rejects_invalid_names_passphrases_and_sizes() {
    let (_directory, repository) = new_repository().await;
    back_up(&repository, "first", b"one").await;
    // A namespace or a backup id may have up to 128 characters.
    let too_long = "a".repeat(129);
    for name in ["", ".", "a/b", too_long.as_str()] {
        for outcome in [
            repository.begin(name, "second").await.map(drop),
            repository.begin(PROJECT, name).await.map(drop),
            repository.manifest(name, "first").await.map(drop),
            repository.delete(name, "first").await,
            repository.collect_garbage(name).await.map(drop),
            repository.stored_bytes(name).await.map(drop),
        ] {
            assert!(
                matches!(outcome, Err(BackupError::Invalid(_))),
                "{name}: {outcome:?}"
            );
        }
    }
    let longest_valid = &too_long[1..];
    repository.stored_bytes(longest_valid).await.unwrap();

    // A passphrase needs 8 characters, and a directory needs an absolute path.
    let short = repository.change_passphrase("1234567").await;
    assert!(matches!(short, Err(BackupError::Invalid(_))));
    let relative = Location::Directory("backups".into()).repository_id().await;
    assert!(matches!(relative, Err(BackupError::Invalid(_))));

    // The same data has different chunk ids in different namespaces.
    assert_ne!(
        repository.key().hash(PROJECT, b"one"),
        repository.key().hash("other", b"one")
    );

    // An object that is too large to be read again must not replace a readable one.
    let max_object_bytes = 16 << 20;
    let oversized = repository
        .store()
        .put("backups/project/first", vec![0; max_object_bytes + 1])
        .await;
    assert!(matches!(oversized, Err(BackupError::Invalid(_))));
    repository.manifest(PROJECT, "first").await.unwrap();
}
