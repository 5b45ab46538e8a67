//! The node's session: a key in Chainfire, the cluster's store, that is held under a lease. It shows that the
//! node is alive, independently of the agent's connection to the control plane.
//!
//! [`Edge`] serves the cluster's external addresses on this node, and announces them only under the lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chainfire_client::Client;
use hearth_service::tasks::{Tasks, chain};
use plasmavmc_client::startup::{SESSIONS, Session};
use plasmavmc_hypervisor::host_boot_id;
use serde::Serialize;
use tokio::sync::watch;

use crate::net::Edge;

/// Time to live of the lease, which is renewed three times per period.
const LEASE_TTL_S: i64 = 15;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of the node's registration with the cluster.
#[derive(Debug, Default)]
pub(crate) struct SessionState {
    /// The flags that are published in the node's session key.
    pub(crate) published: watch::Sender<Session>,
    /// Whether the control plane has sent the assignments on the current connection.
    pub(crate) has_synced: AtomicBool,
    has_lease: AtomicBool,
}

impl SessionState {
    /// Keeps the published flag `has_ha_guests` up to date. Never returns while `observations` exists.
    pub(crate) async fn track_ha_guests(&self, observations: &crate::observations::Observations) {
        let mut changed = observations.subscribe();
        // Run the loop once at the start.
        changed.mark_changed();
        while changed.changed().await.is_ok() {
            let has_ha_guests = observations.has_ha_guests();
            self.published.send_if_modified(|session| {
                let is_modified = session.has_ha_guests != has_ha_guests;
                session.has_ha_guests = has_ha_guests;
                is_modified
            });
        }
    }

    /// Whether the cluster lists the node as ready, and the agent receives its assignments.
    pub(crate) fn is_registered(&self) -> bool {
        self.has_synced.load(Ordering::Relaxed) && self.has_lease.load(Ordering::Relaxed)
    }
}

/// The value of the node's session key.
#[derive(Debug, Serialize)]
struct SessionRecord<'a> {
    format: u32,
    node: &'a str,
    boot_id: String,
    /// Identifies this run of the agent.
    incarnation: &'a str,
    agent_version: &'a str,
    has_ha_guests: bool,
    is_stopping: bool,
}

/// Holds the key `/plasmavmc/v1/sessions/NODE` until the agent stops. The lease is left to expire rather than
/// revoked, so that a quick restart of the agent does not make the node appear down.
pub(crate) async fn hold(
    client: Client,
    node: String,
    incarnation: String,
    state: Arc<SessionState>,
    edge: Option<Edge>,
    tasks: Tasks,
) {
    let key = format!("{SESSIONS}{node}");
    let record = |published: Session| SessionRecord {
        has_ha_guests: published.has_ha_guests,
        is_stopping: published.is_stopping,
        format: 1,
        node: &node,
        boot_id: host_boot_id(),
        incarnation: &incarnation,
        agent_version: hearth_service::version(),
    };
    let encode = |published| serde_json::to_vec(&record(published)).unwrap_or_default();
    while !tasks.is_stopping() {
        let result = tokio::select! {
            result = hold_until_lost(&client, &key, &encode, &state, edge.as_ref(), &tasks) => result,
            () = tasks.stopping() => return,
        };
        match result {
            Ok(()) => tracing::warn!(key, "the node's lease was lost; acquiring a new one"),
            Err(error) => {
                tracing::warn!(key, error = %chain(&error), "cannot acquire the node's lease; retrying")
            }
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY) => {}
            () = tasks.stopping() => {}
        }
    }
}

/// Acquires a lease and keeps the key up to date. Returns when the lease is lost.
async fn hold_until_lost(
    client: &Client,
    key: &str,
    encode: &(impl Fn(Session) -> Vec<u8> + Sync),
    state: &SessionState,
    edge: Option<&Edge>,
    tasks: &Tasks,
) -> chainfire_client::Result<()> {
    let lease = client.lease_grant(LEASE_TTL_S).await?;
    let mut published = state.published.subscribe();
    let first_value = encode(*published.borrow_and_update());
    client.put_with_lease(key, first_value, lease.id()).await?;
    tracing::info!(key, lease = lease.id(), "node lease acquired");
    if let Some(edge) = edge {
        edge.set_lease(true);
    }
    state.has_lease.store(true, Ordering::Relaxed);

    // Writes the key again whenever the flags change. This never ends, because `state` keeps the sender
    // alive.
    let publish = async {
        while published.changed().await.is_ok() {
            let value = encode(*published.borrow_and_update());
            if client.put_with_lease(key, value, lease.id()).await.is_err() {
                // Make the next iteration retry the write.
                published.mark_changed();
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    };
    let mut renewal = lease.keep_alive_in(tasks);
    tokio::select! {
        () = renewal.lost() => {}
        () = publish => {}
    }

    state.has_lease.store(false, Ordering::Relaxed);
    if let Some(edge) = edge {
        edge.set_lease(false);
    }
    Ok(())
}
