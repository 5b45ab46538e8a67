//! Tests of retiring, restoring and purging disks that are stored as directories.
//!
//! To *retire* a disk is to destroy it or to put it in the trash, where it is an *entry* named
//! `ITEM.DISK.REASON`. A *superseded* disk was left behind when its VM restarted on another node.

use std::fs;

use super::*;

/// Creates the directory `disk` with a disk file that contains this name, retires it, and returns its path.
async fn create_and_retire(parent: &Path, disk: &str, disposal: Disposal) -> PathBuf {
    let directory = parent.join(disk);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("disk.qcow2"), disk).unwrap();
    retire(GuestDisk::Directory(&directory), disposal).await.unwrap();
    directory
}

/// Purges without any shares, and so by age alone.
fn purge_until(
    trash_dirs: &[PathBuf],
    path: &Path,
    has_enough_space: &dyn Fn() -> std::io::Result<bool>,
) -> std::io::Result<bool> {
    space::purge_until(trash_dirs, path, &shares::Shares::default(), has_enough_space)
}

/// A check of the free space that no purge can satisfy.
fn never_enough_space() -> std::io::Result<bool> {
    Ok(false)
}

/// Returns the names of the disks in the trash that have not been purged, oldest first.
fn disks_with_data(trash: &Path) -> Vec<String> {
    let mut entries = files::list(trash).unwrap();
    entries.retain(|(_, path)| files::has_data(path).unwrap());
    entries.sort();
    entries.into_iter().map(|(name, _)| name.disk).collect()
}

#[tokio::test]
async fn the_oldest_entries_are_purged_first_and_superseded_ones_never() {
    let parent = tempfile::tempdir().unwrap();
    let parent = parent.path();
    let trash = parent.join(files::TRASH_DIR);
    for (disk, reason) in [
        ("kept", TrashReason::Superseded),
        ("old", TrashReason::Replaced),
        ("new", TrashReason::Deleted),
    ] {
        create_and_retire(parent, disk, Disposal::Trash(Uuid::now_v7(), reason)).await;
    }
    let trashes = [trash.clone()];
    let enough_after_one_purge = || Ok(disks_with_data(&trash).len() < 3);
    assert!(purge_until(&trashes, parent, &enough_after_one_purge).unwrap());
    assert_eq!(disks_with_data(&trash), ["kept", "new"]);
    assert!(!purge_until(&trashes, parent, &never_enough_space).unwrap());
    assert_eq!(disks_with_data(&trash), ["kept"]);
}

#[tokio::test]
async fn the_entry_of_an_interrupted_overwrite_is_restored_as_a_separate_file() {
    let parent = tempfile::tempdir().unwrap();
    let item = Uuid::now_v7();
    // Retiring for an overwrite hard-links the disk into the trash. The overwrite itself never follows.
    let original = create_and_retire(parent.path(), "one", Disposal::Overwrite(item)).await;
    let source = TrashSource {
        entry: format!("{item}.one.replaced"),
        replaced_item: String::new(),
    };
    let copy = parent.path().join("two");
    // The second restore is a no-op.
    for _ in 0..2 {
        restore(GuestDisk::Directory(&copy), &source, None).await.unwrap();
    }
    // The restored disk must not share its file with the original.
    fs::write(original.join("disk.qcow2"), "changed").unwrap();
    assert_eq!(fs::read_to_string(copy.join("disk.qcow2")).unwrap(), "one");
}

#[tokio::test]
async fn every_move_into_and_out_of_the_trash_survives_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    let original = scenario.dir().join("one");
    let snapshot = original.join("snapshots").join(Uuid::now_v7().to_string());
    fs::create_dir_all(&snapshot).unwrap();
    fs::write(snapshot.join("state-efivars.fd"), "variables").unwrap();
    for file in ["disk.qcow2", "efivars.fd", "intent.json"] {
        fs::write(original.join(file), "data").unwrap();
    }
    scenario.assume_durable();

    // Each `acknowledge` marks a point at which the step before it must be durable.
    let item = Uuid::now_v7();
    retire(GuestDisk::Directory(&original), Disposal::Overwrite(item))
        .await
        .unwrap();
    scenario.acknowledge("overwrite");
    let source = TrashSource {
        entry: format!("{item}.one.replaced"),
        replaced_item: String::new(),
    };
    let restored = scenario.dir().join("two");
    restore(GuestDisk::Directory(&restored), &source, None)
        .await
        .unwrap();
    scenario.acknowledge("restore");
    remove_moved_root(&restored).await.unwrap();
    scenario.acknowledge("remove a moved root disk");
    retire(GuestDisk::Directory(&restored), Disposal::Destroy)
        .await
        .unwrap();
    scenario.acknowledge("destroy");

    let deleted = Disposal::Trash(Uuid::now_v7(), TrashReason::Deleted);
    retire(GuestDisk::Directory(&original), deleted).await.unwrap();
    scenario.acknowledge("delete");
    let (name, entry) = files::list(&scenario.dir().join(files::TRASH_DIR))
        .unwrap()
        .remove(0);
    files::purge(&name, &entry).unwrap();
    scenario.acknowledge("purge");
}

#[tokio::test]
async fn nothing_is_purged_unless_space_is_known_to_be_short() {
    let parent = tempfile::tempdir().unwrap();
    let parent = parent.path();
    let trash = parent.join(files::TRASH_DIR);
    create_and_retire(
        parent,
        "one",
        Disposal::Trash(Uuid::now_v7(), TrashReason::Deleted),
    )
    .await;
    let unknown_entry = trash.join("of-a-later-format");
    fs::create_dir(&unknown_entry).unwrap();
    let trashes = [trash.clone()];
    let enough_space = || Ok(true);
    let unknown_space = || Err(std::io::Error::other("unknown"));

    // Nothing is purged if there is enough space, if the check fails, or for a path on no known file system.
    assert!(purge_until(&trashes, parent, &enough_space).unwrap());
    purge_until(&trashes, parent, &unknown_space).unwrap_err();
    assert!(!purge_until(&trashes, &parent.join("absent"), &never_enough_space).unwrap());
    assert_eq!(disks_with_data(&trash), ["one"]);

    // When space is short, the disk is purged, but an entry with an unknown name is left alone.
    assert!(!purge_until(&trashes, parent, &never_enough_space).unwrap());
    assert!(disks_with_data(&trash).is_empty());
    assert!(unknown_entry.exists());
}
