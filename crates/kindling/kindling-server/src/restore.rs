//! Cleanup after `hearth cluster restore`. The restored records describe the machines of the lost cluster, so
//! those machines are removed and their certificates revoked.
//!
//! Each restore has a unique ID, its [`Incarnation`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use hearth_node::plan::RESTORED_FILE;
use hearth_service::error::ApiError;
use hearth_service::incarnation::Incarnation;

use crate::store::Store;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the path of the marker file with which a restore requests the cleanup, or `None` on a node that
/// has joined a cluster.
///
/// The file is named after the restore's incarnation. A marker left over from an earlier use of the data
/// directory must not remove the machines of the cluster that the node belongs to now.
pub(crate) fn marker_path(
    data_dir: &Path,
    incarnation: Option<Incarnation>,
    has_joined: bool,
) -> Option<PathBuf> {
    if has_joined {
        return None;
    }
    let name = match incarnation {
        Some(incarnation) => incarnation.to_string(),
        // Older builds restored without an incarnation.
        None => RESTORED_FILE.to_owned(),
    };
    Some(data_dir.join(name))
}

/// If the [`marker_path`] file exists, removes every machine except `own_machine`. Retries until it succeeds.
pub(crate) async fn remove_lost_machines(store: &Store, marker: Option<PathBuf>, own_machine: &str) {
    let Some(marker) = marker else { return };
    while marker.exists() {
        if let Err(error) = remove_all(store, &marker, own_machine).await {
            tracing::warn!(%error, "cannot remove the machines of the lost cluster; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Removes the other machines, and then the marker. If a record changes concurrently, returns early and
/// leaves the marker, so that the caller tries again.
async fn remove_all(store: &Store, marker: &Path, own_machine: &str) -> Result<(), ApiError> {
    for (node, stored) in store.machines().await? {
        if stored.value.machine == own_machine {
            continue;
        }
        let is_removed = store.remove(&node, &stored).await?;
        if !is_removed {
            return Ok(());
        }
    }
    // The rename must be durable: a marker that reappeared after a power failure would remove the machines
    // that have joined since.
    durable::rename(marker, &marker.with_extension("done"))
        .map_err(|error| ApiError::internal("removing the restore marker", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_counts_only_for_its_own_restore_and_never_on_a_joined_node() {
        let data = Path::new("/data");
        let is_drill = false;
        let restore = |id| Some(Incarnation::new(id, is_drill));

        let has_joined = false;
        assert_eq!(
            marker_path(data, None, has_joined),
            Some(data.join(RESTORED_FILE))
        );
        assert_eq!(
            marker_path(data, restore(1), has_joined),
            Some(data.join("restore-0000000000000001"))
        );

        let has_joined = true;
        assert_eq!(marker_path(data, None, has_joined), None);
        assert_eq!(marker_path(data, restore(1), has_joined), None);
    }
}
