//! Reports the trash's entries to the control plane and purges those that it selects. Each storage class has
//! its own task, so that hung storage does not block the other classes.
//!
//! An *entry* is one disk in the trash. The *hub* is the control plane's endpoint for agents.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearth_service::clock::next_tick;
use hearth_service::tasks::{Kind, TaskError, chain};
use plasmavmc_client::agent::node_disks_client::NodeDisksClient;
use plasmavmc_client::agent::{Purge, TrashEntry, TrashReport, Volume};
use plasmavmc_client::trash::EntryName;
use plasmavmc_hypervisor::DiskId;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::shares::Shares;
use super::{blocking, directories, files, space};
use crate::ceph;
use crate::hub_client::{CurrentHub, HUB_TIMEOUT};
use crate::node::Node;
use crate::volumes::VolumeError;

const SYNC_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum delay between syncs, so that the requests of a mass deletion are batched.
const SYNC_DEBOUNCE: Duration = Duration::from_millis(300);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval while the trash is empty. It can be long, because there is nothing to purge and this
/// agent signals its own new entries. Polling is still needed for entries that other nodes add to a shared
/// trash.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_secs(10);
const POOL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn start(node: &Arc<Node>, hub: &CurrentHub) {
    let mut classes = vec!["local"];
    if node.config.shared_dir.is_some() {
        classes.push("shared");
    }
    if node.volumes.ceph.is_some() {
        classes.push(ceph::CLASS);
    }
    for class in classes {
        let node = node.clone();
        let hub = hub.clone();
        node.tasks.clone().spawn("trash", Kind::Background, async move {
            tokio::select! {
                () = sync_loop(&node, &hub, class) => {}
                () = watch_space(&node, class) => {}
                () = node.tasks.stopping() => {}
            }
            Ok(())
        });
    }
}

async fn sync_loop(node: &Node, hub: &CurrentHub, class: &str) {
    let mut requests = node.trash.requests.subscribe();
    loop {
        // The sync below serves all requests that were made so far.
        requests.mark_unchanged();
        let mut interval = SYNC_INTERVAL;
        if let Some(channel) = hub.get()
            && let Err(error) = sync_and_purge(node, channel, class).await
        {
            tracing::warn!(class, error = %chain(&*error), "cannot sync the trash; retrying");
            interval = RETRY_INTERVAL;
        }
        sleep(SYNC_DEBOUNCE).await;
        // Wait for the next request, or for the interval to pass.
        let _elapsed = timeout(interval, requests.changed()).await;
    }
}

/// Purges entries when space is short, and requests a sync when the set of entries changes.
async fn watch_space(node: &Node, class: &str) {
    if let Ok(Some(ceph)) = node.volumes.ceph_for(class) {
        watch_ceph_pool(node, ceph).await;
    } else {
        watch_directories(node, class).await;
    }
}

async fn watch_ceph_pool(node: &Node, ceph: &ceph::Ceph) {
    loop {
        sleep(POOL_CHECK_INTERVAL).await;
        match space::purge_one_if_pool_is_full(ceph, &node.trash.shares()).await {
            Ok(is_purge_pending) => {
                if is_purge_pending {
                    node.trash.request_sync();
                }
            }
            Err(error) => tracing::warn!(error = %chain(&error), "cannot check the Ceph pool's free space"),
        }
    }
}

async fn watch_directories(node: &Node, class: &str) {
    let mut last_entries = Vec::new();
    loop {
        // Subscribe before listing, so that an entry that is added after the listing ends the wait below.
        let retired = super::DISK_RETIRED.notified();
        let mut entries = Vec::new();
        for trash in directories(node, class) {
            let trash_dirs = space::trash_dirs_for(node, &trash);
            let shares = node.trash.shares();
            let data_dir = node.data_dir.clone();
            let check_task = blocking(move || {
                if trash.exists() {
                    space::keep_headroom(&trash_dirs, &trash, &shares)?;
                }
                Ok((files::list(&trash)?, space::same_file_system(&trash, &data_dir)))
            });
            // Errors are ignored here, because the sync loop logs an unreadable trash.
            let (dir_entries, is_on_data_file_system) = check_task.await.unwrap_or_default();
            entries.extend(dir_entries);
            // Record this for the space checks: a shared trash on the agent's own file system can be purged
            // to make room for local disks.
            if class == "shared" {
                node.trash
                    .shared_is_local
                    .store(is_on_data_file_system, Ordering::Relaxed);
            }
        }
        if entries != last_entries {
            last_entries = entries;
            node.trash.request_sync();
        }
        // While the trash is empty, wait until a disk is put there or the long interval has passed.
        if last_entries.is_empty() {
            tokio::select! {
                () = retired => {}
                () = next_tick(EMPTY_POLL_INTERVAL) => continue,
            }
        }
        next_tick(SPACE_CHECK_INTERVAL).await;
    }
}

/// Returns the name and used bytes of each entry of a storage class, or `None` if the storage is not mounted.
async fn list_entries(node: &Node, class: &str) -> Result<Option<Vec<TrashEntry>>, TaskError> {
    if let Some(ceph) = node.volumes.ceph_for(class)? {
        let names = ceph.pool.trash_entries().await?;
        // The usage of RBD images is not measured.
        let entries = names.into_iter().map(|name| TrashEntry { name, used_bytes: 0 });
        return Ok(Some(entries.collect()));
    }
    let trash_dirs = directories(node, class);
    let mount_point = if class == "shared" {
        node.config.shared_dir.clone()
    } else {
        None
    };
    let list_task = blocking(move || {
        let mut entries = Vec::new();
        for trash in trash_dirs {
            entries.extend(files::list(&trash)?.iter().map(|(name, path)| TrashEntry {
                name: name.to_string(),
                used_bytes: files::used_bytes(path),
            }));
        }
        // A missing marker file shows that the shared directory is not mounted.
        let is_mounted = mount_point.is_none_or(|dir| dir.join(crate::volumes::SHARED_MARKER_FILE).is_file());
        Ok(is_mounted.then_some(entries))
    });
    Ok(list_task.await?)
}

/// Reports the entries of a storage class, and returns those that are to be purged.
/// `purged` names the entries whose purge has just been carried out.
pub(crate) async fn sync(
    node: &Node,
    channel: Channel,
    class: &str,
    purged: Vec<String>,
) -> Result<Vec<Purge>, TaskError> {
    let Some(entries) = list_entries(node, class).await? else {
        return Ok(Vec::new());
    };
    let report = TrashReport {
        class: class.to_owned(),
        entries,
        purged,
    };
    let mut client = NodeDisksClient::new(channel);
    match timeout(HUB_TIMEOUT, client.sync_trash(report)).await? {
        Ok(response) => {
            let orders = response.into_inner();
            let update = |shares: &mut Arc<Shares>| Arc::make_mut(shares).update(class, &orders);
            node.trash.shares.send_modify(update);
            Ok(orders.purges)
        }
        // An older control plane has no trash.
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Vec::new()),
        Err(status) => Err(status.into()),
    }
}

/// Reports the entries, carries out the purge orders in the reply, and confirms them in a second report.
/// A failed purge does not stop the others.
async fn sync_and_purge(node: &Node, channel: Channel, class: &str) -> Result<(), TaskError> {
    let mut purged = Vec::new();
    let mut outcome = Ok(());
    for order in sync(node, channel.clone(), class, Vec::new()).await? {
        match purge(node, class, &order).await {
            Ok(()) => purged.push(order.entry),
            Err(error) => outcome = Err(error.into()),
        }
    }
    if !purged.is_empty() {
        sync(node, channel, class, purged).await?;
    }
    outcome
}

async fn purge(node: &Node, class: &str, order: &Purge) -> Result<(), VolumeError> {
    // Anything but a valid entry name is ignored, so an order cannot reach outside the trash.
    let Some(name) = EntryName::parse(&order.entry) else {
        return Ok(());
    };
    if let Some(ceph) = node.volumes.ceph_for(class)? {
        // If the pool has filled up since the report, the image was renamed to a name without a reason.
        // Remove it under both names.
        for reason in [name.reason, None] {
            let image_name = EntryName {
                reason,
                ..name.clone()
            }
            .to_string();
            let any_epoch = u64::MAX;
            ceph.pool.trash_image(&image_name).remove(any_epoch).await?;
        }
    }
    let trash_dirs = directories(node, class);
    let remove_task = blocking(move || {
        for trash in &trash_dirs {
            // Purging leaves an empty directory to inform the control plane, which in this case knows
            // already.
            let tombstone = files::purge(&name, &trash.join(name.to_string()))?;
            files::remove(&tombstone)?;
        }
        Ok(())
    });
    remove_task
        .await
        .map_err(VolumeError::io("purge", Path::new(&order.entry)))?;
    tracing::info!(entry = order.entry, "purged a trash entry");
    release_snapshots(node, order).await
}

/// Releases the snapshots that a purged VM had on volumes that still exist. No VM refers to these snapshots
/// any more, so this node need not own the volumes. The next VM that uses a volume merges the freed layers.
async fn release_snapshots(node: &Node, order: &Purge) -> Result<(), VolumeError> {
    for (volume_id, class) in order.volumes.clone() {
        // The order does not name the volume's pool, so look for the pool that has its directory.
        let mut roots = node.volumes.roots().into_iter();
        let pool = roots
            .find(|root| root.class == class && root.dir.join(&volume_id).exists())
            .map(|root| root.pool)
            .unwrap_or_default();
        let disk = node.volumes.disk(&Volume {
            volume_id,
            class,
            pool,
            ..Volume::default()
        })?;
        let layers = LayeredDisk {
            volume: Some(disk.id),
            active: disk.path,
        };
        for snapshot in &order.snapshot_ids {
            match &disk.rbd {
                Some(image) => image.remove_snapshot(snapshot).await?,
                None => layers.unpin(&DiskId::try_from(snapshot.clone())?)?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use uuid::Uuid;

    use super::*;

    #[tokio::test]
    async fn a_purge_removes_only_the_named_entry_and_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let volumes = dir.path().join("volumes");
        // There are two trash entries, and a volume that has one snapshot for each of them.
        let volume_id = Uuid::now_v7().to_string();
        let items = [Uuid::now_v7(), Uuid::now_v7()];
        let names = items.map(|item| format!("{item}.vm-1.deleted"));
        let entries = names
            .each_ref()
            .map(|name| volumes.join(files::TRASH_DIR).join(name));
        let snapshots = items.map(|item| volumes.join(format!("{volume_id}/snapshots/{item}")));
        for directory in entries.iter().chain(&snapshots) {
            fs::create_dir_all(directory).unwrap();
        }

        // An order whose entry points outside the trash removes nothing.
        let mut order = Purge {
            entry: format!("../{volume_id}"),
            snapshot_ids: vec![items[0].to_string()],
            ..Purge::default()
        };
        order.volumes.insert(volume_id, "local".to_owned());
        purge(&node, "local", &order).await.unwrap();
        assert!(
            entries
                .iter()
                .chain(&snapshots)
                .all(|directory| directory.exists())
        );

        // A valid order removes the first entry and its snapshot, and leaves the second pair.
        order.entry = names[0].clone();
        purge(&node, "local", &order).await.unwrap();
        assert_eq!(entries.map(|entry| entry.exists()), [false, true]);
        assert_eq!(snapshots.map(|snapshot| snapshot.exists()), [false, true]);
    }
}
