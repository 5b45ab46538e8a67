//! The machines of a rolling upgrade: their order and their clients.
//!
//! Upgrades go through Kindling, the service that manages machines. It runs on control-plane nodes, and
//! forwards the requests for compute-only nodes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_types::Name;
use kindling_client::KindlingClient;
use kindling_client::release::{Release, UpgradeStatus};

use crate::commands::env::Env;
use crate::output::note;

/// How long to wait for a machine or the cluster to become healthy.
pub(super) const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Machine {
    pub(crate) node: Name,
    /// The URL of the machine's Kindling. A compute-only node is reached through the first control-plane
    /// node.
    pub(crate) url: String,
    pub(crate) compute_only: bool,
}

impl Machine {
    /// Lists the machines that have joined, in upgrade order: control-plane nodes first, so that no agent is
    /// newer than its servers.
    pub(crate) async fn list_in_upgrade_order(env: &Env) -> Result<Vec<Machine>> {
        let mut machines = env.context.kindling().await?.machine_details().await?;
        machines.sort_by_key(|machine| machine.compute_only);
        let first_control_plane = machines.iter().find_map(|machine| machine.address);
        let mut joined = Vec::new();
        for machine in machines {
            // A machine has no address until it has used its join token.
            let Some(own_address) = machine.address else {
                continue;
            };
            let host = match first_control_plane {
                Some(address) if machine.compute_only => address,
                _ => own_address,
            };
            let kindling = SocketAddr::new(host, hearth_node::roles::KINDLING.standard);
            joined.push(Machine {
                node: machine.node,
                url: format!("https://{kindling}"),
                compute_only: machine.compute_only,
            });
        }
        Ok(joined)
    }

    pub(crate) async fn kindling(&self, env: &Env) -> Result<KindlingClient> {
        let client = env.context.kindling_at(&self.url).await?;
        Ok(if self.compute_only {
            client.for_node(&self.node)
        } else {
            client
        })
    }

    pub(crate) async fn releases(&self, env: &Env) -> Result<UpgradeStatus> {
        let response = self.kindling(env).await?.releases().await;
        response.with_context(|| format!("cannot get the release status of {}", self.node))
    }

    /// Stores a binary, or a file of an OS image, on the machine.
    pub(crate) async fn upload(&self, env: &Env, release: &Release, contents: Vec<u8>) -> Result<()> {
        note(format!("uploading {release} to {}", self.node));
        let response = self.kindling(env).await?.send_release(release, contents).await;
        response.with_context(|| format!("cannot upload {release} to {}", self.node))
    }
}

/// Retries `attempt` until it succeeds or `limit` has passed.
pub(super) async fn retry_for<T>(limit: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < limit => tokio::time::sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}
