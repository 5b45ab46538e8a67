//! After `hearth cluster restore`, the recorded machines are the lost ones. They are removed and their certificates revoked.

use std::path::Path;
use std::time::Duration;

use hearth_node::plan::RESTORED_FILE;
use hearth_service::error::ApiError;

use crate::store::Store;

const RETRY: Duration = Duration::from_secs(1);

/// Does nothing unless the restore has left its marker in `data_dir`. `own` is this machine's name.
pub(crate) async fn remove_lost_machines(store: &Store, data_dir: &Path, own: &str) {
    let marker = data_dir.join(RESTORED_FILE);
    while marker.exists() {
        if let Err(error) = remove_all(store, &marker, own).await {
            tracing::warn!(%error, "cannot remove the machines of the lost cluster; retrying");
            tokio::time::sleep(RETRY).await;
        }
    }
}

async fn remove_all(store: &Store, marker: &Path, own: &str) -> Result<(), ApiError> {
    for (node, stored) in store.machines().await? {
        if stored.value.machine != own && !store.remove(&node, &stored).await? {
            return Ok(());
        }
    }
    // A marker that came back after a power cut would remove the machines that have joined since.
    hearth_service::fs::rename_durably(marker, &marker.with_extension("done"))
        .map_err(|error| ApiError::internal("removing the restore marker", error))
}
