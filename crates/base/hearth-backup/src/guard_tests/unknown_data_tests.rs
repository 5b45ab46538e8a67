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
fn make_unreadable(path: &Path) {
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
    let damages: [Damage; 2] = [truncate, make_unreadable];
    for backup in &backups {
        let mut manifest_and_indexes = Vec::new();
        for file in &backup.files {
            for index_chunk in &file.index {
                manifest_and_indexes.push(object_name(PROJECT, &index_chunk.id));
            }
        }
        manifest_and_indexes.push(backup.object_name());

        for object in manifest_and_indexes {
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

    // `PROJECT` is a namespace, which is collected on its own. In a second namespace, the only backup becomes
    // unreadable. That namespace must not be treated as empty.
    let mut writer = repository.begin("other", "only").await.unwrap();
    let mut file = writer.file("disk", 3, None).await.unwrap();
    file.write(0, b"one").await.unwrap();
    file.finish().await.unwrap();
    let only_backup = writer.commit(Value::Null).await.unwrap();
    truncate(&directory.path().join(only_backup.object_name()));
    repository.collect_garbage("other").await.unwrap_err();

    // `PROJECT` is intact again. Its collection removes two objects: the deleted backup's data chunk and
    // index chunk. A file that is not a chunk stays.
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
    for (file_name, data) in [("root", b"a"), ("root", b"b"), ("volume", b"c"), ("volume", b"d")] {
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
            let file_result = next
                .file(file_name, size_bytes, base.file(file_name))
                .await
                .map(drop);
            assert!(
                matches!(file_result, Err(BackupError::Damaged { .. })),
                "{file_result:?}"
            );
            next.abort().await;
            repair(&path, &intact);
        }
    }

    check_damage_during_a_backup(&directory, &repository, &base).await;
}

/// Damages a chunk of `base` after the new backup has checked it. `base` comes from [`back_up_four_chunks`].
async fn check_damage_during_a_backup(
    directory: &tempfile::TempDir,
    repository: &Repository,
    base: &Manifest,
) {
    let size_bytes = base.files[0].size_bytes;
    let mut next = repository.begin(PROJECT, "next").await.unwrap();
    next.check_base(base).await.unwrap();
    let first_chunk_of_root = object_name(PROJECT, &chunk_id(repository, b"a"));
    truncate(&directory.path().join(first_chunk_of_root));

    // Writing one byte into that chunk needs the rest of its contents, and fails.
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
    let one_chunk = back_up(&repository, "old", b"one").await;
    let four_chunks = back_up_four_chunks(&repository).await;
    let path_of = |object: String| directory.path().join(object);
    // The last data chunk of `four_chunks`.
    let chunk_path = path_of(object_name(PROJECT, &chunk_id(&repository, b"d")));
    let intact = fs::read(&chunk_path).unwrap();

    // A read error says nothing about the chunk, so it is not reported as damage.
    make_unreadable(&chunk_path);
    let result = repository.verify(&four_chunks).await;
    assert!(matches!(result, Err(BackupError::Unavailable(_))), "{result:?}");
    repair(&chunk_path, &intact);

    // Verification moves a damaged chunk into the directory `damaged`. A file of that name makes the move
    // fail, and the chunk must then stay in place.
    fs::write(directory.path().join("damaged"), "").unwrap();
    lengthen(&chunk_path);
    assert_eq!(repository.verify(&four_chunks).await.unwrap().damaged_chunks, 1);
    assert!(chunk_path.exists());

    // `verify_replacement` verifies a backup, but skips the data chunks that all the listed backups contain.
    // With its index damaged, no chunk is known to be in `one_chunk`. Nothing is skipped, so the lengthened
    // chunk is found again.
    truncate(&path_of(object_name(PROJECT, &one_chunk.files[0].index[0].id)));
    let report = repository
        .verify_replacement(&four_chunks, &[&four_chunks, &one_chunk])
        .await
        .unwrap();
    assert_eq!(report.damaged_chunks, 1);
    repair(&chunk_path, &intact);
    assert_eq!(repository.verify(&four_chunks).await.unwrap().damaged_chunks, 0);

    // If `four_chunks` is the only listed backup, all its data chunks are skipped. A damaged index must be
    // found nonetheless.
    truncate(&path_of(object_name(PROJECT, &four_chunks.files[1].index[0].id)));
    let report = repository
        .verify_replacement(&four_chunks, &[&four_chunks])
        .await
        .unwrap();
    assert_eq!(report.damaged_chunks, 1, "indexes are always read");

    // Without its key file, `repository.json`, the repository looks as if it were unmounted.
    remove(&directory.path().join("repository.json"));
    let unmounted = repository.verify(&four_chunks).await;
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
    let destination_dir = tempfile::tempdir().unwrap();
    let destination = Location::Directory(destination_dir.path().to_owned());
    let object = object_name(PROJECT, &chunk_id(repository, b"one"));
    let chunk_path = directory.path().join(object);
    let intact = fs::read(&chunk_path).unwrap();
    make_unreadable(&chunk_path);
    source.copy_to(&destination).await.unwrap_err();
    assert!(!destination_dir.path().join(backup.object_name()).exists());
    repair(&chunk_path, &intact);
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
    let longest_valid = &too_long[..128];
    repository.stored_bytes(longest_valid).await.unwrap();

    // A passphrase needs 8 characters, and a directory needs an absolute path.
    let short = repository.change_passphrase("1234567").await;
    assert!(matches!(short, Err(BackupError::Invalid(_))));
    let relative = Location::Directory("backups".into()).repository_id().await;
    assert!(matches!(relative, Err(BackupError::Invalid(_))));

    // The same data has different chunk ids in different namespaces.
    assert_ne!(
        repository.key().hash_key(PROJECT).chunk_id(b"one"),
        repository.key().hash_key("other").chunk_id(b"one")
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
