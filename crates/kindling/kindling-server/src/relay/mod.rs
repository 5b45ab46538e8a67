//! `hearthd relay`: connects a compute-only node to the control plane, using only the node's own certificate.
//!
//! The relay has three jobs:
//!
//! * It forwards `127.0.0.1:PORT` to the same port on any live control-plane node. The node's other processes
//!   are therefore configured as on a control-plane node, and need no restart when the control plane changes.
//! * It polls Kindling for the list of control-plane nodes and of revoked machines.
//! * It accepts upgrades from Kindling and passes them to the supervisor, which runs the node's processes.

mod forward;
mod releases;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_service::health::{self, Health};
use hearth_service::machines::refused_file;
use hearth_service::rest::RestError;
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks, chain};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use kindling_client::KindlingClient;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use self::forward::ControlPlane;
use crate::revocations;

/// Interval between fetches of the cluster membership.
const SYNC_PERIOD: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The last known control-plane addresses, one per line, in the relay's data directory.
const CONTROL_PLANE_FILE: &str = "control-plane";

/// The configuration file of `hearthd relay`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and log level.
    pub service: ServiceConfig,
    /// The node's certificate.
    pub tls: TlsConfig,
    /// The relay's own settings.
    pub relay: Relay,
}

/// The `[relay]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Relay {
    /// Loopback address for health checks and upgrades. The same port is also bound on `service.address`.
    pub listen: SocketAddr,
    /// Control-plane nodes to contact first. The relay then learns the current ones from Kindling.
    pub control_plane: Vec<IpAddr>,
    /// TCP ports that are forwarded from the address of `listen` to the control plane. Must include `kindling_port`.
    pub forward_ports: Vec<u16>,
    /// Kindling's port.
    pub kindling_port: u16,
    /// Directory of uploaded `hearthd` builds.
    pub releases: PathBuf,
}

/// An error in starting the relay or in updating the membership.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// A port is in use.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificate is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Kindling is unreachable or refuses this node.
    #[error("no control-plane node is reachable, or this node was removed from the cluster")]
    Kindling(#[from] RestError),
    /// A file cannot be read or written.
    #[error("cannot read or write the relay's state")]
    File(#[from] io::Error),
}

/// Starts the relay, which runs until `tasks` is stopped.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<RelayError> {
    Box::pin(async move {
        let Config { service, tls, relay } = config;
        let listener = Listener::bind_with(relay.listen, service.address).await?;
        let identity = Identity::load(&tls)?;

        // Forward to the configured nodes and to those known at the last run, until Kindling sends a new
        // list.
        let cache_file = service.data_dir.join(CONTROL_PLANE_FILE);
        let mut addresses = read_cached_addresses(&cache_file)?;
        addresses.extend(relay.control_plane);
        addresses.sort_unstable();
        addresses.dedup();
        let control_plane = Arc::new(ControlPlane::default());
        control_plane.set(addresses);
        for port in relay.forward_ports {
            let address = SocketAddr::new(relay.listen.ip(), port);
            let listener = TcpListener::bind(address)
                .await
                .map_err(|source| BindError { address, source })?;
            spawn(
                &tasks,
                "forward",
                forward::serve(listener, port, control_plane.clone()),
            );
        }

        // Keep the membership current. The relay is ready once a poll has succeeded.
        let health = Health::new(&service.name);
        let poller = MembershipPoller {
            url: format!(
                "https://{}",
                SocketAddr::new(relay.listen.ip(), relay.kindling_port)
            ),
            identity: identity.clone(),
            control_plane,
            cache_file,
        };
        spawn(&tasks, "membership", poller.run(health.clone()));

        // Serve upgrades and health checks.
        let router = releases::router(relay.releases).merge(health::router(health));
        tracing::info!(address = %listener.local_addr(), "listening");
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tasks.spawn("relay-http", Kind::Critical, async move {
            Ok(serve(listener, router, options, stop).await?)
        });
        Ok(())
    })
}

/// Spawns a critical task that is cancelled when `tasks` is stopped.
fn spawn(tasks: &Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let stop = tasks.clone();
    tasks.spawn(name, Kind::Critical, async move {
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

/// Reads the cached control-plane addresses. The file is only a cache, so a damaged line is skipped.
fn read_cached_addresses(file: &Path) -> io::Result<Vec<IpAddr>> {
    Ok(revocations::read_lines(file)?
        .iter()
        .filter_map(|line| line.parse().ok())
        .collect())
}

/// Polls Kindling to update the list of control-plane nodes and the file of revoked machines.
struct MembershipPoller {
    /// Kindling's URL, through the relay's own forwarded port.
    url: String,
    identity: Identity,
    control_plane: Arc<ControlPlane>,
    cache_file: PathBuf,
}

impl MembershipPoller {
    async fn run(self, health: Health) {
        loop {
            // `poll` returns only when it fails. A repeated error is logged once.
            let Err(error) = self.poll(&health).await;
            let reason = error.to_string();
            if health.reason().as_ref() != Some(&reason) {
                tracing::warn!(error = %chain(&error), "cannot update the cluster membership; retrying");
            }
            health.set_not_ready(reason);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Polls over one connection until it fails.
    async fn poll(&self, health: &Health) -> Result<Infallible, RelayError> {
        let kindling = KindlingClient::with_identity(&self.url, &self.identity)?;
        loop {
            let membership = kindling.membership().await?;
            let addresses: Vec<IpAddr> = membership.control_plane.iter().map(|node| node.address).collect();
            // The list is empty only while a restored cluster rebuilds its records. Keep the old addresses in
            // that case.
            if !addresses.is_empty() {
                let lines = addresses.iter().map(ToString::to_string).collect();
                if revocations::read_lines(&self.cache_file)? != lines {
                    revocations::write_lines(&self.cache_file, &lines)?;
                    tracing::info!(?addresses, "control-plane nodes changed");
                }
                self.control_plane.set(addresses);
            }
            // Local processes read the revoked machines from a file beside the CA certificate.
            let revoked_file = refused_file(&self.identity.files().ca);
            revocations::extend(&revoked_file, membership.revoked)?;
            health.set_ready();
            tokio::time::sleep(SYNC_PERIOD).await;
        }
    }
}
