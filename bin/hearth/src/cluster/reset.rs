//! `hearth cluster reset`: stops the node and deletes its data from this machine.
//!
//! Only entries that Hearth is known to have created are deleted. Backup repositories, and shared volumes
//! that other machines may use, are kept.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context as _, Result};
use hearth_node::SpecFile;
use hearth_types::ErrorKind;

use super::down;
use super::layout::Layout;
use crate::cli::cluster::Down;
use crate::context::Context;
use crate::failure::fail;
use crate::output::note;

/// The entries that Hearth creates in a data directory, other than `conf/`, `shared/` and the per-process
/// directories.
const FIXED_ENTRIES: &[&str] = &[
    "accelerator",
    "admin-credentials",
    "first-vm",
    "kindling",
    "log",
    "metal",
    "pki",
    "probe.qcow2",
    "restored",
    "restored-specs",
    "restoring",
    "run",
];
/// A directory that contains this file is a backup repository.
const REPOSITORY_FILE: &str = "repository.json";
/// Shutdown options with minimal timeouts. The guests are about to be deleted, so they need no clean
/// shutdown.
const IMMEDIATE_SHUTDOWN: Down = Down {
    guest_timeout: 1,
    timeout: Some(1),
    host_shutdown: false,
};

pub(crate) async fn run(data: &Path, is_confirmed: bool, context: &Context) -> Result<()> {
    // A node whose spec file is unreadable can still be reset, from the record of how it was created.
    let layout = Layout::load(data).or_else(|_| Layout::as_created(data))?;
    if !is_confirmed {
        confirm(&layout)?;
    }
    down::run(data, &IMMEDIATE_SHUTDOWN).await?;
    super::unit_files::remove(&layout)?;
    context.remove_with_ca(&layout.pki("ca.crt"))?;

    for name in entries_to_delete(&layout) {
        let path = layout.data.join(name);
        remove(&path).with_context(|| format!("cannot delete `{}`", path.display()))?;
    }
    // Delete `conf/` last, so that an interrupted reset can be run again.
    remove_conf(&layout.data).with_context(|| format!("cannot delete `{}/conf`", layout.data.display()))?;

    // `remove_dir` fails on a directory that is not empty, so anything else in these directories is
    // preserved.
    let _ = fs::remove_dir(layout.shared_dir());
    let _ = fs::remove_dir(&layout.data);
    note(format!("deleted the node `{}`", layout.spec.name));
    for entry in readable_entries(&layout.data) {
        note(format!("kept {}", entry.path().display()));
    }
    if !layout.spec.peers.is_empty() {
        note(format!(
            "if it is still in `hearth node list`, run `hearth node remove {}` on another machine",
            layout.spec.name
        ));
    }
    Ok(())
}

fn confirm(layout: &Layout) -> Result<()> {
    let name = layout.spec.name.as_str();
    let warning = format!(
        "this deletes the VMs, disks, images, databases and keys in `{}`",
        layout.data.display()
    );
    if !io::stdin().is_terminal() {
        return Err(fail(
            ErrorKind::InvalidArgument,
            warning,
            "add --yes, or run the command in a terminal",
        ));
    }
    to_stderr!("{warning}\nType the node's name ({name}) to continue: ");
    let mut input = String::new();
    io::stdin().read_line(&mut input)?;
    if input.trim() == name {
        return Ok(());
    }
    Err(fail(
        ErrorKind::InvalidArgument,
        "the name does not match",
        "nothing was deleted",
    ))
}

/// Returns the names of the entries in the data directory that belong to this node. The directory may also
/// hold other things, such as a backup target.
fn entries_to_delete(layout: &Layout) -> BTreeSet<String> {
    let mut entries: BTreeSet<String> = FIXED_ENTRIES.iter().copied().map(str::to_owned).collect();
    entries.extend(layout.processes().into_iter().map(|process| process.name));
    entries.extend(processes_that_have_run(layout));
    if !may_share_volumes(layout) {
        entries.insert("shared".to_owned());
    }
    entries
}

/// Returns the names that have both a log file and a configuration file. This also finds the processes that
/// the node used to run.
fn processes_that_have_run(layout: &Layout) -> Vec<String> {
    let mut names = vec![];
    for log in readable_entries(&layout.data.join("log")) {
        let file_name = log.file_name();
        let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(".log")) else {
            continue;
        };
        // An empty name, `.` or `..` would refer to the data directory or its parent.
        let is_safe_name = !name.is_empty() && !name.starts_with('.');
        if is_safe_name && layout.conf(name).exists() {
            names.push(name.to_owned());
        }
    }
    names
}

/// Returns whether the volumes in `shared/` may belong to other machines.
fn may_share_volumes(layout: &Layout) -> bool {
    // A drill is a trial restore beside the live cluster, so any volumes that it sees may be the live ones.
    let is_drill_with_volumes =
        hearth_node::pki::is_drill(layout) && layout.shared_dir().join("volumes").exists();
    let is_multi_machine = layout.spec.address.is_some();
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let is_separate_mount = || device(&layout.shared_dir()) != device(&layout.data);
    is_drill_with_volumes || is_multi_machine || is_separate_mount()
}

/// Lists a directory, ignoring all errors.
fn readable_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Deletes `conf/`, except a spec that another tool manages: the machine's next node needs that too.
pub(crate) fn remove_conf(data: &Path) -> io::Result<()> {
    let conf = data.join("conf");
    if !SpecFile::is_managed(data) {
        return remove(&conf);
    }
    let mut paths = readable_entries(&conf).map(|entry| entry.path());
    paths.try_for_each(|path| {
        if path == SpecFile::path(data) {
            Ok(())
        } else {
            remove(&path)
        }
    })
}

/// Deletes a file or a directory tree, except for any backup repositories in it.
fn remove(path: &Path) -> io::Result<()> {
    if holds_repository(path) {
        if path.join(REPOSITORY_FILE).exists() {
            note(format!("kept the backups in {}", path.display()));
            return Ok(());
        }
        // The repository is further down, so delete around it.
        return fs::read_dir(path)?.try_for_each(|entry| remove(&entry?.path()));
    }
    let result = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match result {
        // A mount point is emptied but cannot be removed (`ResourceBusy`).
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Returns whether there is a backup repository at or below `path`, without following links.
fn holds_repository(path: &Path) -> bool {
    if path.is_symlink() {
        return false;
    }
    path.join(REPOSITORY_FILE).exists() || readable_entries(path).any(|entry| holds_repository(&entry.path()))
}

#[cfg(test)]
mod tests {
    use hearth_node::NodeSpec;

    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn node(data: &Path) -> Layout {
        Layout::new(data, NodeSpec::new("node01".parse().unwrap())).unwrap()
    }

    #[test]
    fn backup_repositories_and_the_targets_of_links_are_kept() {
        let data = tempfile::tempdir().unwrap();
        let preserved = [
            "own/deep/backups/repository.json",
            "own/deep/backups/chunks/1",
            "outside/repository.json",
            "outside/file",
        ];
        let deleted = ["own/file", "own/deep/file", "own/disks/file"];
        for file in preserved.iter().chain(&deleted) {
            write(&data.path().join(file), "");
        }
        let link = data.path().join("own/link");
        std::os::unix::fs::symlink(data.path().join("outside"), &link).unwrap();
        remove(&data.path().join("own")).unwrap();
        assert!(!link.is_symlink());
        for file in preserved {
            assert!(data.path().join(file).exists(), "{file}");
        }
        for file in deleted {
            assert!(!data.path().join(file).exists(), "{file}");
        }
    }

    #[test]
    fn a_former_process_is_identified_by_its_log_and_configuration() {
        let data = tempfile::tempdir().unwrap();
        let layout = node(data.path());
        // The last three would name the data directory or its parent.
        for name in ["former", "", ".", ".."] {
            write(&layout.log(name), "");
            write(&layout.conf(name), "");
        }
        // A log alone, or a configuration file alone, does not identify a process.
        write(&layout.log("photos"), "");
        write(&layout.conf("notes"), "");
        let entries = entries_to_delete(&layout);
        assert!(entries.contains("former"));
        for name in ["", ".", "..", "photos", "notes"] {
            assert!(!entries.contains(name), "`{name}`");
        }
    }

    #[test]
    fn shared_volumes_are_kept_if_they_may_be_another_machines() {
        let data = tempfile::tempdir().unwrap();
        let layout = node(data.path());
        let deletes_shared = |layout: &Layout| entries_to_delete(layout).contains("shared");
        assert!(
            !deletes_shared(&layout),
            "a `shared/` whose device is unknown must be kept"
        );
        write(&layout.shared_dir().join("volumes/disk"), "");
        assert!(deletes_shared(&layout));

        let mut with_peers = layout.clone();
        with_peers.spec.address = Some([192, 0, 2, 1].into());
        assert!(!deletes_shared(&with_peers));

        // The incarnation names the restore that created the cluster. Its prefix tells a real restore from a
        // drill.
        write(&layout.pki("incarnation"), "restore-0000000000000001");
        assert!(deletes_shared(&layout));
        write(&layout.pki("incarnation"), "drill-0000000000000001");
        assert!(!deletes_shared(&layout));
    }
}
