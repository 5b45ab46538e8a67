//! `hearthd node-monitor`: reports on a compute-only node to the control plane's monitors, using the node's
//! own certificate.

use std::net::SocketAddr;
use std::path::PathBuf;

use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_service::server::Listener;
use hearth_service::tasks::{RoleFuture, Tasks};
use hearth_service::tls::Identity;
use serde::{Deserialize, Serialize};

use crate::ServerError;
use crate::peers::{self, Node};
use crate::start::spawn_server;

/// The configuration file of `hearthd node-monitor`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The node's certificate.
    pub tls: TlsConfig,
    /// The node monitor's own settings.
    pub node_monitor: NodeMonitor,
}

/// The `[node_monitor]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeMonitor {
    /// Listen address. The same port is also bound on `service.address`.
    pub listen: SocketAddr,
    /// The data directory of the node to monitor.
    pub node_dir: PathBuf,
}

/// Starts the node monitor in the task group, and returns once it is listening.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let listener = Listener::bind_with(config.node_monitor.listen, config.service.address).await?;
        let identity = Identity::load(&config.tls)?;
        let node = Node::new(config.node_monitor.node_dir, &identity);
        spawn_server(
            listener,
            peers::router(node, &config.service.name),
            identity,
            &tasks,
        );
        Ok(())
    })
}
