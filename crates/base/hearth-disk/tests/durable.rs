//! Tests of the durable file operations under a simulated power cut, and of the free-space reserve.
//!
//! `power_cut::begin` runs a test again under `strace`, and returns a scenario only in that second run. Each
//! `acknowledge` then asserts that the preceding step changed something, and that the change is durable.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use hearth_disk::{RESERVE_BYTES, Space, check_free_space, durable};
use test_env::power_cut;

fn unsynced_file(path: &Path) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(b"data").unwrap();
    file
}

#[test]
fn files_survive_a_power_cut() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let path = |name| scenario.dir().join(name);
    for step in ["create", "replace"] {
        durable::write(&path("a"), step.as_bytes(), 0o600).unwrap();
        scenario.acknowledge(step);
    }
    let file = unsynced_file(&path("b.part"));
    durable::commit(&file, &path("b.part"), &path("b")).unwrap();
    scenario.acknowledge("commit");
    unsynced_file(&path("c.part"));
    durable::rename(&path("c.part"), &path("c")).unwrap();
    scenario.acknowledge("rename");
    let mut file = unsynced_file(&path("d"));
    durable::sync_new_file(&file, &path("d")).unwrap();
    scenario.acknowledge("new file");
    file.write_all(b"more").unwrap();
    durable::sync_path(&path("d")).unwrap();
    scenario.acknowledge("append");
    durable::hard_link(&path("d"), &path("e")).unwrap();
    scenario.acknowledge("link");
    durable::remove_file(&path("d")).unwrap();
    scenario.acknowledge("remove");
    // Removing a missing file succeeds.
    durable::remove_file(&path("d")).unwrap();
}

#[test]
fn directories_survive_a_power_cut() {
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let path = |name| scenario.dir().join(name);
    durable::create_dir_all(&path("a/b/c"), durable::PRIVATE_DIR_MODE).unwrap();
    scenario.acknowledge("create");
    assert_eq!(path("a").metadata().unwrap().permissions().mode() & 0o777, 0o700);
    unsynced_file(&path("a/b/c/file"));
    durable::sync_tree(&path("a")).unwrap();
    scenario.acknowledge("sync a tree");
    durable::rename(&path("a/b/c"), &path("c")).unwrap();
    scenario.acknowledge("move");
    if durable::exchange(&path("c"), &path("a/b")).unwrap() {
        scenario.acknowledge("exchange");
    }
    durable::remove_dir_all(&path("a")).unwrap();
    scenario.acknowledge("remove");
    // Removing a missing directory succeeds.
    durable::remove_dir_all(&path("a")).unwrap();
}

#[test]
fn a_bare_file_name_is_in_the_working_directory() {
    durable::sync_parent(Path::new("config.toml")).unwrap();
    assert!(durable::sync_parent(Path::new("missing/config.toml")).is_err());
}

#[test]
fn create_dir_all_fails_on_an_existing_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(durable::create_dir_all(file.path(), durable::DEFAULT_DIR_MODE).is_err());
    assert!(durable::create_dir_all(&file.path().join("sub"), durable::DEFAULT_DIR_MODE).is_err());
}

#[test]
fn a_failed_write_leaves_no_temporary_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    // A directory in place of the file makes the final rename fail.
    fs::create_dir(&path).unwrap();
    assert!(durable::write(&path, b"secret", 0o600).is_err());
    assert!(!path.with_added_extension("new").exists());
}

#[test]
fn a_write_does_not_inherit_the_permissions_of_a_leftover_temporary_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    fs::write(directory.path().join("key.new"), "longer old content").unwrap();
    durable::write(&path, b"secret", 0o600).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"secret");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn a_write_that_fails_midway_keeps_the_old_contents() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    let temporary = directory.path().join("key.part");
    fs::write(&path, "old").unwrap();
    let result: std::io::Result<()> = durable::write_via(&temporary, &path, 0o600, |file| {
        file.write_all(b"ne")?;
        Err(std::io::Error::other("the source broke off"))
    });
    assert!(result.is_err());
    assert_eq!(fs::read(&path).unwrap(), b"old");
    assert!(!temporary.exists());
}

#[test]
fn a_failed_removal_is_not_treated_as_a_missing_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "data").unwrap();
    assert!(durable::remove_file(directory.path()).is_err());
    assert!(durable::remove_dir_all(&file.join("sub")).is_err());
    durable::remove_file(&file).unwrap();
}

#[test]
fn a_write_has_room_only_above_the_reserve() {
    // On a small disk, the reserve is a quarter of the size.
    for (total_bytes, reserve_bytes) in [(1 << 40, RESERVE_BYTES), (400, 100)] {
        let space = Space {
            free_bytes: reserve_bytes + 10,
            total_bytes,
        };
        assert!(space.has_room(10), "{space:?}");
        assert!(!space.has_room(11), "{space:?}");
        assert!(!space.has_room(u64::MAX), "{space:?}");
    }
}

#[test]
fn a_file_system_without_a_size_is_not_full() {
    let sizeless = Path::new("/proc");
    assert!(Space::of(sizeless).is_none());
    check_free_space(sizeless).unwrap();
    let directory = tempfile::tempdir().unwrap();
    assert!(Space::of(&directory.path().join("not/yet/created")).is_some());
}
