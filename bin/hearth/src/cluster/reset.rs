//! `hearth reset`: stops the node and deletes its data from this machine.
//!
//! Only entries that Hearth is known to have created are deleted. Backup repositories, and shared volumes
//! that other machines may use, are kept.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, iter};

use anyhow::{Context as _, Result};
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

pub(crate) async fn run(data: &Path, yes: bool, context: &Context) -> Result<()> {
    let layout = Layout::load(data).or_else(|_| Layout::as_created(data))?;
    if !yes {
        confirm(&layout)?;
    }
    down::run(data, &IMMEDIATE_SHUTDOWN).await?;
    super::unit_files::remove(&layout)?;
    context.remove_with_ca(&layout.pki("ca.crt"))?;

    // Delete `conf/` last, so that an interrupted reset can be run again.
    for name in entries_to_delete(&layout)
        .into_iter()
        .chain(iter::once("conf".to_owned()))
    {
        let path = layout.data.join(name);
        remove(&path).with_context(|| format!("cannot delete `{}`", path.display()))?;
    }

    // `remove_dir` fails on a directory that is not empty, so anything else in these directories is
    // preserved.
    let _ = fs::remove_dir(layout.shared_dir());
    let _ = fs::remove_dir(&layout.data);
    note(format!("deleted the node `{}`", layout.spec.name));
    for entry in fs::read_dir(&layout.data).into_iter().flatten().flatten() {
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
    let current = layout.processes().into_iter().map(|process| process.name);
    // Processes that are no longer in the spec are found by their log and configuration files. Empty names
    // and names with a leading dot are excluded, because they could refer to the data directory or its
    // parent.
    let logs = fs::read_dir(layout.data.join("log"))
        .into_iter()
        .flatten()
        .flatten();
    let former = logs.filter_map(|log| Some(log.file_name().to_str()?.strip_suffix(".log")?.to_owned()));
    let former =
        former.filter(|name| !name.is_empty() && !name.starts_with('.') && layout.conf(name).exists());
    // Keep `shared/` if its volumes may belong to other machines: in a drill (a trial restore beside the live
    // cluster), on a node that has an address for peers, or if it is a separate mount.
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let may_be_production =
        hearth_node::pki::is_drill(layout) && layout.shared_dir().join("volumes").exists();
    let is_local = !may_be_production
        && layout.spec.address.is_none()
        && device(&layout.shared_dir()) == device(&layout.data);
    let fixed = FIXED_ENTRIES.iter().copied().map(str::to_owned);
    let mut entries: BTreeSet<String> = fixed.chain(current).chain(former).collect();
    if is_local {
        entries.insert("shared".to_owned());
    }
    entries
}

/// Deletes a file or a directory tree, except for any backup repositories in it.
fn remove(path: &Path) -> io::Result<()> {
    if holds_repository(path) {
        if path.join(REPOSITORY_FILE).exists() {
            note(format!("kept the backups in {}", path.display()));
            return Ok(());
        }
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
    let mut entries = fs::read_dir(path).into_iter().flatten().flatten();
    !path.is_symlink()
        && (path.join(REPOSITORY_FILE).exists() || entries.any(|entry| holds_repository(&entry.path())))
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

        write(&layout.pki("incarnation"), "restore-0000000000000001");
        assert!(deletes_shared(&layout));
        write(&layout.pki("incarnation"), "drill-0000000000000001");
        assert!(!deletes_shared(&layout));
    }
}
