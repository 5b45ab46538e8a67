//! The node agent: runs the VMs that the control plane assigns to this node, and reports their actual state.
//!
//! The agent does not know where VMs should run, who may request them, or where cluster state is stored. It
//! uses Chainfire only for its own node's lease. Hypervisor details are in `plasmavmc-hypervisor`.
//!
//! A "hub" is the control-plane endpoint that agents connect to. It sends an "assignment" for each VM, which
//! is the VM's desired state. An assignment's "epoch" is a fencing token that rises when the VM changes node.
//!
//! Entry points: [`Config`], [`run`]; while the agent is stopped, [`stop_guests`] and [`restore_host`].
//!
//! ```text
//!   hub stream ──assign──> VmTable (journal) ──────> one task per VM ──> Hypervisor, Network, ImageCache
//!        ^                                               │
//!        └───────────── Observations <──observed─────────┘
//! ```
//!
//! Layers, each importing only from those after it: `hub`, `control` (inputs); `supervisor`,
//! `volume_reconciler`, `integrity`; `vm`; `storage`, `copy`, `disks`; `node` (shared resources); `vm_table`, `net`,
//! `images`, `volumes`, `journal`. As the one exception, `Node` holds the state of `storage`, `copy` and
//! `integrity`.
//!
//! Invariants:
//! * An assignment is synced to the journal before it is acted on or acknowledged. An assignment whose epoch
//!   is lower than any journaled one is rejected.
//! * Each VM is owned by one task. An assignment is a desired state, not a command: a newer one replaces an
//!   older one.
//! * Guests keep running when the agent exits or crashes. On its next start, the agent adopts the running
//!   guests and starts those that should run, even without a control plane.
//! * A disk that once existed is never created again, and only `trash::retire` removes or replaces one.

mod blocked_merges;
mod capacity;
mod ceph;
mod command;
mod config;
mod console;
mod container;
mod control;
mod copy;
mod disks;
mod error;
mod fencing;
mod firmware_state;
mod guest;
mod hardware;
mod health;
mod holdings;
mod host;
mod hub;
mod hub_client;
mod images;
mod integrity;
mod journal;
mod lifecycle;
mod metrics;
mod net;
mod node;
mod observations;
mod offline;
#[cfg(test)]
mod power_tests;
mod session;
mod shutdown;
mod start_order;
mod storage;
mod supervisor;
mod transfer;
mod trash;
mod tunnel;
mod usage;
mod vm;
mod vm_table;
#[cfg(test)]
mod vm_table_tests;
#[cfg(test)]
mod vm_tests;
mod volume_reconciler;
#[cfg(test)]
mod volume_tests;
mod volumes;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_disk::durable;
use hearth_service::fail_points::FailPoints;
use hearth_service::health::Health;
use hearth_service::server::{BindError, DRAIN_TIMEOUT, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{Identity, TlsError};
use plasmavmc_hypervisor::{HostSettings, HypervisorError, HypervisorRegistry};

pub use config::{AgentConfig, Config, MEMORY_RESERVE_MIB, NetworkPreference};
pub use offline::stop_guests;
pub use shutdown::ShutdownLimits;

use hub_client::CurrentHub;
use images::ImageCache;
use journal::Journal;
use net::Network;
use node::{Node, NodeComponents};

/// Maximum number of concurrent connections to the metrics port.
const MAX_METRICS_CONNECTIONS: usize = 16;
const LOCK_FILE: &str = "agent.lock";

/// An error that prevents the agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The node's certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate belongs to another identity than this node.
    #[error("the certificate is `{actual}`; this is node `{node}` and needs `node/{node}`")]
    WrongIdentity {
        /// The identity in the certificate.
        actual: String,
        /// The node name in the configuration.
        node: String,
    },
    #[error("cannot use the data directory `{path}`")]
    DataDir { path: PathBuf, source: std::io::Error },
    #[error("another agent uses the data directory `{0}`; stop it first")]
    Locked(PathBuf),
    /// A startup step failed, such as opening the journal, the image cache or the network.
    #[error("cannot {0}")]
    Start(&'static str, #[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    /// The metrics port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The Chainfire client cannot be created from the configuration.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    #[error("`hubs` is empty; list the addresses of the control-plane nodes")]
    NoHubs,
    #[error(
        "no DNS resolver is configured; set `resolvers` in `[agent]` to the addresses of the cluster's FlashDNS servers"
    )]
    NoResolvers,
}

fn start_error<E: std::error::Error + Send + Sync + 'static>(
    action: &'static str,
) -> impl FnOnce(E) -> AgentError {
    move |error| AgentError::Start(action, Box::new(error))
}

/// Spawns the agent's tasks in `tasks`, and returns when `tasks` is stopped. Guests keep running.
///
/// # Errors
/// Returns an error if the agent cannot start. Later failures stop the task group instead.
pub fn run(mut config: Config, tasks: Tasks) -> RoleFuture<AgentError> {
    Box::pin(async move {
        if config.agent.hubs.is_empty() {
            return Err(AgentError::NoHubs);
        }
        if config.agent.all_resolvers().is_empty() {
            return Err(AgentError::NoResolvers);
        }
        let identity = Identity::load(&config.tls)?;
        // A drill is a trial restore of a cluster, which must not disturb the original.
        if identity.is_drill() {
            config.agent.confine_to_drill();
        }
        let actual = identity.local_identity().path;
        let node_name = config.agent.node.to_string();
        if actual != format!("node/{node_name}") {
            return Err(AgentError::WrongIdentity {
                actual,
                node: node_name,
            });
        }

        // Take exclusive use of the data directory.
        let data_dir = config.service.data_dir.clone();
        let data_dir_error = |source| AgentError::DataDir {
            path: data_dir.clone(),
            source,
        };
        durable::create_dir_all(&data_dir, durable::DEFAULT_DIR_MODE).map_err(data_dir_error)?;
        let data_dir = data_dir.canonicalize().map_err(data_dir_error)?;
        let _lock = lock_data_dir(&data_dir)?;
        let control_listener = control::bind(&data_dir).map_err(data_dir_error)?;

        let lock_watcher = lifecycle::watch_lock(data_dir.join(LOCK_FILE), tasks.clone());
        tasks.spawn("data directory", Kind::Critical, lock_watcher);

        // Open the node's resources, and start the tasks of the journaled VMs.
        let current_hub = CurrentHub::new(&config.agent.hubs, &identity);
        let (node, health) = open_node(&config, &data_dir, &identity, &current_hub, &tasks).await?;
        trash::start(&node, &current_hub);

        if let Some(address) = config.agent.metrics_listen {
            let listener = Listener::bind(address).await?;
            let options = ServeOptions {
                tls: None,
                plaintext_loopback: true,
                common_names: false,
                max_connections: MAX_METRICS_CONNECTIONS,
                drain: DRAIN_TIMEOUT,
            };
            let router = hearth_service::health::router(health.clone());
            let server_tasks = tasks.clone();
            tasks.spawn("metrics", Kind::Background, async move {
                Ok(serve(listener, router, options, server_tasks).await?)
            });
        }

        // Hold the node's lease, which shows the cluster that the node is alive.
        let chainfire = chainfire_client::Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        // The incarnation identifies this run of the agent process.
        let incarnation = node.incarnation.clone();
        // The edge serves public addresses. Only some nodes have one.
        let edge = node.network.edge().cloned();
        let hold_lease = session::hold(
            chainfire,
            node_name,
            incarnation.clone(),
            node.session.clone(),
            edge,
            tasks.clone(),
        );
        let lease_node = node.clone();
        tasks.spawn("node lease", Kind::Critical, async move {
            // The tracker never returns, so this task ends when `hold_lease` does.
            tokio::select! {
                () = hold_lease => {}
                () = lease_node.session.track_ha_guests(&lease_node.observations) => {}
            }
            Ok(())
        });

        // Start the periodic probes and the local services.
        let ceph_node = node.clone();
        tasks.spawn("ceph probe", Kind::Background, async move {
            if let Some(ceph) = &ceph_node.volumes.ceph {
                tokio::select! {
                    () = ceph.monitor() => {}
                    () = ceph_node.tasks.stopping() => {}
                }
            }
            Ok(())
        });
        let host_probe = host::refresh_periodically(node.clone());
        tasks.spawn("host probe", Kind::Background, async move {
            host_probe.await;
            Ok(())
        });
        let pool_node = node.clone();
        tasks.spawn("pool probe", Kind::Background, async move {
            tokio::select! {
                () = pool_node.volumes.monitor_pools() => {}
                () = pool_node.tasks.stopping() => {}
            }
            Ok(())
        });
        let scrub_node = node.clone();
        tasks.spawn("scrub", Kind::Background, async move {
            tokio::select! {
                () = integrity::run(&scrub_node) => {}
                () = scrub_node.tasks.stopping() => {}
            }
            Ok(())
        });
        let control_server = control::serve(control_listener, node.clone(), health.clone());
        tasks.spawn("control socket", Kind::Critical, async move {
            Ok(control_server.await?)
        });
        let usage_recorder = usage::record(node.clone());
        tasks.spawn("usage history", Kind::Background, async move {
            usage_recorder.await;
            Ok(())
        });

        // Connect to the control plane.
        let stream = hub::keep_connected(node, Some(identity), current_hub, incarnation);
        tasks.spawn("hub stream", Kind::Critical, async move {
            stream.await;
            Ok(())
        });
        health.set_ready();
        tasks.stopping().await;
        Ok(())
    })
}

/// Undoes the changes that the agent of `data_dir` has made to the host's network. Its guests must have stopped.
///
/// # Errors
/// [`AgentError::Locked`] while the agent runs; [`AgentError::Start`] when a change cannot be undone.
pub async fn restore_host(data_dir: &Path) -> Result<(), AgentError> {
    let _lock = lock_data_dir(data_dir)?;
    let result = net::restore_host(data_dir).await;
    result.map_err(start_error("restore the host's network"))
}

/// Locks the data directory. Two agents on one directory would both try to manage the same guests.
fn lock_data_dir(data_dir: &Path) -> Result<nix::fcntl::Flock<fs::File>, AgentError> {
    let path = data_dir.join(LOCK_FILE);
    let file = fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path);
    let file = file.map_err(|source| AgentError::DataDir {
        path: data_dir.to_owned(),
        source,
    })?;
    nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock)
        .map_err(|_| AgentError::Locked(data_dir.to_owned()))
}

/// Opens the hypervisors, the image cache, the network and the journal, and starts the tasks of the VMs in
/// the journal.
async fn open_node(
    config: &Config,
    data_dir: &Path,
    identity: &Identity,
    current_hub: &CurrentHub,
    tasks: &Tasks,
) -> Result<(Arc<Node>, Health), AgentError> {
    let agent = config.agent.clone();
    let probe_cache_dir = agent.verdict_dir.clone().unwrap_or_else(|| data_dir.to_owned());
    let host = HostSettings {
        data_dir: data_dir.to_owned(),
        accelerator: agent.accelerator,
        probe_image: agent.probe_image.clone(),
        probe_cache_dir,
    };
    let registry = HypervisorRegistry::open(&host, &agent.hypervisors).await?;
    futures::future::join_all(registry.iter().map(|hypervisor| hypervisor.probe())).await;
    for hypervisor in registry
        .iter()
        .filter(|hypervisor| hypervisor.unavailable_reason().is_none())
    {
        let accelerator = hypervisor.accelerator();
        tracing::info!(
            hypervisor = hypervisor.name(),
            accelerator = accelerator.kind.as_str(),
            reason = accelerator.reason,
            "hypervisor available"
        );
    }

    let images = ImageCache::open(
        &data_dir.join("images"),
        agent.image_cache_mib,
        Arc::new(current_hub.clone()),
    )
    .map_err(start_error("open the image cache"))?;
    let network = Network::open(&agent, data_dir, Some(identity), tasks)
        .await
        .map_err(start_error("set up the guests' network"))?
        .with_hub(current_hub.clone());
    tracing::info!(mode = network.mode(), "guest network ready");
    let (journal, entries) =
        Journal::open(&data_dir.join("journal")).map_err(start_error("open the journal"))?;

    let parts = NodeComponents {
        config: agent,
        data_dir: data_dir.to_owned(),
        registry,
        images,
        network,
        journal,
        tasks: tasks.clone(),
        fail_points: FailPoints::from_data_dir(data_dir),
        identity: Some(identity.clone()),
    };
    let node = supervisor::start(parts, entries);
    let health = Health::new(&config.service.name);
    metrics::register(&health, &node);
    Ok((node, health))
}
