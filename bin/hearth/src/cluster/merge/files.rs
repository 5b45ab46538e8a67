//! Moves what is left on disk of a machine's simulated nodes. Nothing is deleted, and every move can be repeated.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_types::Name;

use super::{MergeRecord, first_agent};
use crate::cluster::down;
use crate::cluster::layout::Layout;
use crate::output::note;

const ARCHIVE_DIR: &str = "before-merge";
const TRASH_DIR: &str = ".trash";
/// An agent's cache of images, which the disks in its trash may be based on.
const IMAGES_DIR: &str = "images";

/// Moves each entry of `from` that `to` lacks.
fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    for entry in entries {
        let destination = to.join(entry.file_name());
        if !destination.exists() {
            durable::create_dir_all(to, durable::PRIVATE_DIR_MODE)?;
            durable::rename(&entry.path(), &destination)?;
        }
    }
    Ok(())
}

/// Returns the directories of a node's trash and images, in the same order for every node.
fn kept_directories(layout: &Layout, node: &Name, pools: &toml::Table) -> Vec<PathBuf> {
    let agent_dir = layout.state_dir(&format!("agent-{node}"));
    let mut directories = vec![
        agent_dir.join(IMAGES_DIR),
        agent_dir.join("vms").join(TRASH_DIR),
        agent_dir.join("volumes").join(TRASH_DIR),
    ];
    for (pool, path) in pools {
        let pool_dir = path
            .as_str()
            .map(|path| Path::new(path).join(node.as_str()).join(pool));
        directories.extend(pool_dir.map(|pool_dir| pool_dir.join(TRASH_DIR)));
    }
    directories
}

/// Gives the trash of the stopped `other_nodes` to the first node, and undoes their changes to the host's network.
pub(super) fn move_trash(layout: &Layout, other_nodes: &[Name]) -> Result<()> {
    let Some(agent) = layout.process(&first_agent(layout)) else {
        return Ok(());
    };
    let config = layout.config(&agent)?;
    let pools = config
        .get("agent")
        .and_then(|agent| agent.get("pools")?.as_table());
    let pools = pools.cloned().unwrap_or_default();
    let destinations = kept_directories(layout, &layout.spec.name, &pools);
    for node in other_nodes {
        for (from, to) in kept_directories(layout, node, &pools).iter().zip(&destinations) {
            match move_entries(from, to) {
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    note(format!(
                        "warning: `{}` is on another file system, and stays there",
                        from.display()
                    ));
                }
                result => result.with_context(|| format!("cannot move `{}`", from.display()))?,
            }
        }
        down::restore_host_of(&layout.state_dir(&format!("agent-{node}")))?;
    }
    Ok(())
}

/// Moves the directories, settings and certificates of the ended processes into one directory, and returns it.
pub(super) fn set_aside(layout: &Layout, record: &MergeRecord) -> Result<PathBuf> {
    let archive = layout.data.join(ARCHIVE_DIR);
    durable::create_dir_all(&archive, durable::PRIVATE_DIR_MODE)
        .with_context(|| format!("cannot create `{}`", archive.display()))?;
    for name in &record.processes {
        let tls = layout.tls(name);
        for path in [
            layout.state_dir(name),
            layout.conf(name),
            layout.log(name),
            tls.cert,
            tls.key,
        ] {
            let destination = archive.join(path.file_name().unwrap_or_default());
            if !path.exists() || destination.exists() {
                continue;
            }
            // A directory that cannot move, such as a mount point, is unused from now on.
            if let Err(error) = durable::rename(&path, &destination) {
                note(format!(
                    "warning: `{}` is no longer used, and cannot be moved: {error}",
                    path.display()
                ));
            }
        }
    }
    link_image_caches(layout, &record.nodes).context("cannot link the merged nodes' images")?;
    Ok(archive)
}

/// A root disk in the trash names its image by the path on its former node, so that path must lead to the first
/// node's cache.
fn link_image_caches(layout: &Layout, merged_nodes: &[Name]) -> io::Result<()> {
    let first_dir = layout.state_dir(&first_agent(layout));
    if hearth_node::stored::is_empty(&first_dir.join("vms").join(TRASH_DIR)) {
        return Ok(());
    }
    for node in merged_nodes {
        let former_dir = layout.state_dir(&format!("agent-{node}"));
        let link = former_dir.join(IMAGES_DIR);
        if link.symlink_metadata().is_err() {
            durable::create_dir_all(&former_dir, durable::PRIVATE_DIR_MODE)?;
            std::os::unix::fs::symlink(first_dir.join(IMAGES_DIR), &link)?;
            durable::sync_parent(&link)?;
        }
    }
    Ok(())
}
