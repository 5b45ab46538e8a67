//! Planned exits of the agent: announcing a shutdown, and restarting when the data directory is replaced.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use hearth_service::clock::next_tick;
use hearth_service::tasks::{TaskError, Tasks};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::Shutdown;
use plasmavmc_client::agent::node_disks_client::NodeDisksClient;
use tokio::time::timeout;

use crate::hub_client::dial;
use crate::node::Node;

pub(crate) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Notifies the control plane of a planned shutdown. `whole_node` means that the node's other services stop
/// too. Returns whether any replica recorded the shutdown within `limit`.
pub(crate) async fn announce_shutdown(node: &Node, whole_node: bool, limit: Duration) -> bool {
    let request = Shutdown {
        incarnation: node.incarnation.clone(),
        whole_node,
    };
    announce(&node.config.hubs, node.identity.as_ref(), &request, limit).await
}

/// Sends `request` to all `hubs` (control-plane replicas) at once, and returns whether any of them recorded
/// it.
pub(crate) async fn announce(
    hubs: &[String],
    identity: Option<&Identity>,
    request: &Shutdown,
    limit: Duration,
) -> bool {
    let calls = hubs.iter().map(|hub| {
        Box::pin(async move {
            let mut client = NodeDisksClient::new(dial(hub, identity)?);
            Ok::<_, TaskError>(client.announce_shutdown(request.clone()).await?)
        })
    });
    let calls: Vec<_> = calls.collect();
    let recorded = if calls.is_empty() {
        // `select_ok` panics on an empty list.
        false
    } else {
        let first_success = futures::future::select_ok(calls);
        matches!(timeout(limit, first_success).await, Ok(Ok(_)))
    };
    if !recorded {
        tracing::warn!("cannot announce the shutdown to the control plane");
    }
    recorded
}

/// Fails once `path` no longer refers to the lock file that this agent holds, as when a late mount covers the
/// data directory. The agent must then restart, because its journal, lock and control socket are in the
/// hidden directory.
pub(crate) async fn watch_lock(path: PathBuf, tasks: Tasks) -> Result<(), TaskError> {
    let file_id = || path.metadata().map(|file| (file.dev(), file.ino()));
    let locked_id = file_id()?;
    let is_replaced = || file_id().is_ok_and(|current_id| current_id != locked_id);
    while !is_replaced() {
        tokio::select! {
            () = next_tick(LOCK_CHECK_INTERVAL) => {}
            () = tasks.stopping() => return Ok(()),
        }
    }
    Err(format!(
        "the directory of `{}` was replaced; the agent must restart to use it",
        path.display()
    )
    .into())
}
