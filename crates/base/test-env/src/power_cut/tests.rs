//! Tests that violate each rule on purpose, using real system calls.
//!
//! `Scenario::acknowledge` ends a step and names it, and every reported violation starts with that name.
//! `Scenario::assume_durable` treats all changes so far as synced, so that they are reported only once.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use super::{Scenario, trace_this_test};

/// Runs the calling test again under `strace`. The traced process executes `run`, and the original process
/// compares the violations in the trace with `violations`.
#[track_caller]
fn assert_violations(violations: &[&str], run: impl FnOnce(&Scenario, &Path)) {
    match Scenario::for_traced_process().unwrap() {
        Some(scenario) => run(&scenario, scenario.dir()),
        None => assert_eq!(trace_this_test().unwrap(), violations),
    }
}

/// Syncs a file's contents, or the names in a directory.
fn sync(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

/// Writes a file and syncs its contents, but not its name.
fn write_synced(path: &Path) {
    fs::write(path, "data").unwrap();
    sync(path);
}

#[test]
fn correct_sequences_pass() {
    assert_violations(&[], |scenario, dir| {
        fs::create_dir(dir.join("sub")).unwrap();
        // This syncs `dir`, and shows that `..` in a path is resolved.
        sync(&dir.join("sub/.."));
        for step in ["create", "replace"] {
            write_synced(&dir.join("sub/a.new"));
            fs::rename(dir.join("sub/a.new"), dir.join("sub/a")).unwrap();
            sync(&dir.join("sub"));
            scenario.acknowledge(step);
        }
        scenario.ignore("*.lock");
        fs::write(dir.join("a.lock"), "unsynced").unwrap();
        fs::remove_dir_all(dir.join("sub")).unwrap();
        sync(dir);
        scenario.acknowledge("remove");
    });
}

#[test]
fn acknowledgement_of_unsynced_changes_is_reported() {
    let violations = [
        "file: acknowledged while the contents of `a` are not synced",
        "name: acknowledged while the name `b` is not synced",
        "parent: acknowledged while the name `sub` is not synced",
        "source: acknowledged while the removal of `b` is not synced",
        "late write: acknowledged while the contents of `sub/b` are not synced",
        "idle: nothing was changed",
    ];
    assert_violations(&violations, |scenario, dir| {
        fs::write(dir.join("a"), "data").unwrap();
        sync(dir);
        scenario.acknowledge("file");
        scenario.assume_durable();

        write_synced(&dir.join("b"));
        scenario.acknowledge("name");
        scenario.assume_durable();

        fs::create_dir(dir.join("sub")).unwrap();
        sync(&dir.join("sub"));
        scenario.acknowledge("parent");
        scenario.assume_durable();

        fs::rename(dir.join("b"), dir.join("sub/b")).unwrap();
        sync(&dir.join("sub"));
        scenario.acknowledge("source");
        scenario.assume_durable();

        let file = File::options().write(true).open(dir.join("sub/b")).unwrap();
        file.sync_all().unwrap();
        file.set_len(1).unwrap();
        scenario.acknowledge("late write");
        scenario.assume_durable();

        scenario.acknowledge("idle");
    });
}

#[test]
fn wrong_order_is_reported_even_if_everything_is_eventually_synced() {
    let violations = [
        "rename: `a` appears while the contents of `a.new` are not synced",
        "commit: `b` is put in place while the name `data` is not synced",
        "remove: `b` is removed while the name `c` is not synced",
        "truncate: `c` is destroyed before it is replaced",
        "rotate: for a moment, no file `c*` is durable",
    ];
    assert_violations(&violations, |scenario, dir| {
        // `a.new` is renamed before its contents are synced.
        fs::write(dir.join("a.new"), "data").unwrap();
        fs::rename(dir.join("a.new"), dir.join("a")).unwrap();
        sync(&dir.join("a"));
        sync(dir);
        scenario.acknowledge("rename");

        // A rename takes effect while the name of an earlier file, `data`, is not synced.
        write_synced(&dir.join("data"));
        fs::rename(dir.join("a"), dir.join("b")).unwrap();
        sync(dir);
        scenario.acknowledge("commit");

        // `b` is removed while the name of the new file `c` is not synced.
        write_synced(&dir.join("c"));
        fs::remove_file(dir.join("b")).unwrap();
        sync(dir);
        scenario.acknowledge("remove");

        // Writing to the existing file `c` truncates it first.
        write_synced(&dir.join("c"));
        scenario.acknowledge("truncate");

        // `c` is removed before its successor `c2` is durable.
        scenario.protect("c*");
        fs::remove_file(dir.join("c")).unwrap();
        write_synced(&dir.join("c2"));
        sync(dir);
        scenario.acknowledge("rotate");
    });
}

#[test]
fn threads_and_child_processes_are_followed() {
    let violations = [
        "both: acknowledged while the contents of `child` are not synced",
        "both: acknowledged while the contents of `thread` are not synced",
    ];
    assert_violations(&violations, |scenario, dir| {
        std::thread::scope(|scope| {
            scope.spawn(|| fs::write(dir.join("thread"), "data").unwrap());
        });
        let status = Command::new("sh")
            .args(["-c", "echo data >child"])
            .current_dir(dir)
            .status();
        assert!(status.unwrap().success());
        sync(dir);
        scenario.acknowledge("both");
    });
}
