//! Lists the copies of this node, and checks the headers and lengths of its disks' files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use hearth_service::clock::next_tick;
use hearth_service::tasks::chain;
use plasmavmc_client::integrity::CopyId;
use plasmavmc_hypervisor::MachineId;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::ledger::Damage;
use crate::images::is_sha256;
use crate::node::Node;
use crate::storage::replica;
use crate::volumes::{DISK_FILE, INCOMING_MARKER_FILE, check_layers, read_owner_record};

const SURVEY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) struct StoredCopy {
    pub(super) id: CopyId,
    /// The file of an image, the top layer of a disk, or the record of a replica.
    pub(super) path: PathBuf,
}

/// Publishes the list of copies after each survey.
pub(super) async fn repeat(node: &Arc<Node>, copies: watch::Sender<Vec<StoredCopy>>) {
    loop {
        // A blocking thread does the work, because a shared directory may hang.
        let surveyed_node = node.clone();
        if let Ok(found) = spawn_blocking(move || survey(&surveyed_node)).await {
            copies.send_replace(found);
        }
        let scrub_interval = node.integrity.scrub_interval().unwrap_or(SURVEY_INTERVAL);
        tokio::select! {
            () = next_tick(scrub_interval.min(SURVEY_INTERVAL)) => {}
            () = node.integrity.survey_requests.notified() => {}
        }
    }
}

fn survey(node: &Node) -> Vec<StoredCopy> {
    let could_list = can_list_all(node);
    let mut disks = root_disks(node);
    disks.extend(volumes(node));
    for disk in &disks {
        check_structure(node, disk);
    }
    let mut copies = [images(node), replicas(node), disks].concat();
    copies.sort_by(|first, second| first.id.cmp(&second.id));
    let exists = |id: &CopyId| copies.binary_search_by(|copy| copy.id.cmp(id)).is_ok();
    node.integrity.retain(could_list && can_list_all(node), exists);
    copies
}

/// Whether every pool is mounted, and every directory of copies can be read.
fn can_list_all(node: &Node) -> bool {
    let can_list = |directory: PathBuf| match fs::read_dir(directory) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let pools = node.volumes.roots().into_iter().map(|root| root.dir);
    let mut directories = pools
        .chain(replica::parent_directory(node))
        .chain([node.images.directory().to_owned()]);
    node.volumes.are_all_roots_usable() && directories.all(can_list)
}

/// A file that cannot be examined is still a copy, and may be a damaged one.
fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// Records or ends the damage for which a disk counts as missing. Returns whether there is none.
pub(super) fn check_structure(node: &Node, disk: &StoredCopy) -> bool {
    let damage = check_layers(&disk.path).err().map(|error| Damage {
        detail: chain(&error),
        counts_as_missing: true,
    });
    let is_whole = damage.is_none();
    let known_damage = node.integrity.damage(&disk.id);
    if !is_whole || known_damage.is_some_and(|known| known.counts_as_missing) {
        node.integrity.set_damage(&disk.id, damage);
    }
    is_whole
}

/// Returns the name and path of each entry. An unreadable directory counts as empty.
fn children(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
}

fn images(node: &Node) -> Vec<StoredCopy> {
    children(node.images.directory())
        .filter(|(name, _)| is_sha256(name))
        .map(|(name, path)| StoredCopy {
            id: CopyId::Image(name),
            path,
        })
        .collect()
}

fn replicas(node: &Node) -> Vec<StoredCopy> {
    replica::parent_directory(node)
        .iter()
        .flat_map(|parent| children(parent))
        .map(|(name, directory)| StoredCopy {
            id: CopyId::Replica(name),
            path: directory.join(replica::RECORD_FILE),
        })
        .filter(|copy| may_exist(&copy.path))
        .collect()
}

/// Leaves out the disks that are still arriving.
fn root_disks(node: &Node) -> Vec<StoredCopy> {
    let assignments = node.vms.assignments().into_iter();
    assignments
        .filter(|assignment| assignment.migrate_in.is_none() && !assignment.delete)
        .filter_map(|assignment| {
            let spec = assignment.spec.filter(|spec| spec.boot_volume.is_none())?;
            let vm = MachineId::try_from(assignment.vm_id.clone()).ok()?;
            let path = node.registry.get(&spec.hypervisor).ok()?.root_file(&vm)?;
            let id = CopyId::Root(assignment.vm_id);
            may_exist(&path).then_some(StoredCopy { id, path })
        })
        .collect()
}

/// Leaves out the copies that are still arriving. A shared volume belongs to the node that opened it last.
fn volumes(node: &Node) -> Vec<StoredCopy> {
    let is_owned = |directory: &Path| {
        let owner = read_owner_record(directory).ok().flatten();
        owner.is_some_and(|owner| owner.node == node.config.node.as_str())
    };
    let mut copies = Vec::new();
    for root in node.volumes.roots() {
        for (name, directory) in children(&root.dir) {
            let path = directory.join(DISK_FILE);
            let is_complete = may_exist(&path) && !directory.join(INCOMING_MARKER_FILE).exists();
            if is_complete && (root.class == "local" || is_owned(&directory)) {
                let id = CopyId::Volume(name);
                copies.push(StoredCopy { id, path });
            }
        }
    }
    copies
}
