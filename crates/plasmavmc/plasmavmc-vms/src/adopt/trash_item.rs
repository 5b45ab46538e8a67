//! Looks up a trash item, and checks that its data can be restored.

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_store::trash::{TrashItemState, TrashRecord};
use plasmavmc_store::{Store, Stored};
use tokio::time::{Instant, sleep};

use crate::Scope;

/// How long a restore waits for the last disks of a deletion to reach the trash.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn item_not_found(id: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("trash item `{id}` not found"))
        .hint("list the trash with `hearth trash list`")
}

/// Returns the part of an item that can be restored now, after waiting for its disks to reach the trash. If
/// the item's node was removed, only its shared volumes remain.
pub(crate) async fn restorable_part(store: &Store, item: &TrashRecord) -> Result<TrashRecord, ApiError> {
    let mut item = item.clone();
    if let Some(name) = item.node().cloned() {
        let node_error = |reason: &str, hint: &'static str| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("node {name}, which has the data, {reason}"),
            )
            .hint(hint)
        };
        match store.node(&name).await? {
            Some(node) if !node.alive => {
                return Err(node_error(
                    "is unreachable",
                    "try again when `hearth node list` shows it as ready",
                ));
            }
            Some(_) => {}
            None => {
                // The node was removed, and the VM's files and local volumes with it.
                item.vm = None;
                item.volumes.retain(|record| record.volume.class.is_shared());
                if item.volumes.is_empty() {
                    return Err(node_error(
                        "was removed",
                        "join it again with its data directory, or purge the item",
                    ));
                }
            }
        }
    }

    let deadline = Instant::now() + ARRIVAL_TIMEOUT;
    while !store.is_in_trash(&item).await? {
        if Instant::now() >= deadline {
            return Err(ApiError::new(
                ErrorKind::Unavailable,
                "its disks are still being moved to the trash",
            )
            .hint("try again"));
        }
        sleep(ARRIVAL_POLL_INTERVAL).await;
    }
    if let Some(entry) = item.missing_entry() {
        let message = format!("its node does not find the trash entry `{entry}`");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint("check that its file system is mounted and try again; if it is lost, purge the item"));
    }
    Ok(item)
}

/// Looks up a trash item that is not being restored or purged.
pub(crate) async fn find_retained(scope: &Scope<'_>, id: &str) -> Result<Stored<TrashRecord>, ApiError> {
    let item_id = id.parse().map_err(|_| item_not_found(id))?;
    let stored = scope.store.trash_item(scope.project.id, item_id).await?;
    stored
        .filter(|item| item.value.state == TrashItemState::Retained)
        .ok_or_else(|| item_not_found(id))
}
