//! Runs a standalone member until it receives a shutdown signal.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    sync::Arc,
    time::Duration,
};

use chainfire_member::start::LogStorage;
use chainfire_member::{
    config::Config,
    error::{STANDALONE_DAMAGE_ADVICE, ServerError},
    listen::{Listener, Port, Service},
    node::Node,
    peer::dialer::Dialer,
};
use hearth_service::{
    format::Format,
    server::{ConnectionOptions, Dispatch},
    tasks::{Kind, Tasks},
};
use tokio::sync::Semaphore;

use super::{StandaloneError, data_dir, error::io_error, settings::Settings};
use crate::start::{self, MAX_PEERS};

/// Maximum number of concurrent connections to the metrics ports.
const MAX_METRICS_CONNECTIONS: usize = 64;

pub(super) fn run(settings: Settings, format: Format) -> Result<(), StandaloneError> {
    let config = data_dir::member_config(&settings, format)?;
    settings.logging.init(&config.service.log_level);
    tracing::info!(
        member = config.chainfire.member,
        version = hearth_service::version(),
        "starting"
    );
    for warning in &settings.warnings {
        tracing::warn!("{warning}");
    }
    let grace = Duration::from_secs(config.service.shutdown_grace_s);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(io_error("start the runtime".to_owned()))?;
    let outcome = runtime.block_on(async {
        let tasks = Tasks::new();
        start_serving(&settings, config, &tasks).await?;
        Ok(tasks.run_until_signal(grace).await?)
    });
    // Leftover blocking work, such as a snapshot stream, must not delay the exit.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

fn bind(ports: &[Port]) -> Result<Vec<Listener>, StandaloneError> {
    let bind_one =
        |port: &Port| Listener::bind(port).map_err(io_error(format!("listen on {}", port.address)));
    ports.iter().map(bind_one).collect()
}

/// Binds the ports, prepares the data directory, starts the member and spawns the tasks that serve the ports.
async fn start_serving(
    settings: &Settings,
    mut config: Config,
    tasks: &Tasks,
) -> Result<(), StandaloneError> {
    let tls = settings.tls.load()?;
    // Bind the ports first, so that a second process for the same member fails before it touches any file.
    let peer_ports = bind(&settings.peer_ports)?;
    let client_ports = bind(&settings.client_ports)?;
    let metrics_ports = bind(&settings.metrics_ports)?;

    let dialer = Dialer::standalone(tls.to_peers, &config.chainfire);
    data_dir::prepare(settings, &mut config, &dialer).await?;
    let member = start::start_member(
        config,
        settings.tuning,
        dialer,
        settings.gateway.clone(),
        tasks,
        LogStorage::disk(),
    )
    .await
    .map_err(|error| match error.damage() {
        Some(damage) => ServerError::Damaged(format!("{damage}; {STANDALONE_DAMAGE_ADVICE}")),
        None => error,
    })?;

    // Serve the metrics and peer ports at once.
    let max_streams = member.node.config.max_concurrent_streams;
    let metrics_service = Service {
        router: member.probe_router,
        raw_service: None,
        tls: tls.client_ports.clone(),
        common_name_users: settings.common_name_users,
        connections: Arc::new(Semaphore::new(MAX_METRICS_CONNECTIONS)),
        options: ConnectionOptions {
            max_streams,
            drain: member.drain,
            dispatch: Dispatch::Spawned,
        },
        tasks: tasks.clone(),
    };
    metrics_service.spawn("metrics port", metrics_ports);
    let peer_service = Service {
        router: member.peer_router,
        raw_service: Some(member.raft_connections),
        tls: tls.peer_ports,
        common_name_users: settings.common_name_users,
        connections: Arc::new(Semaphore::new(MAX_PEERS)),
        options: ConnectionOptions {
            max_streams: u32::MAX,
            drain: member.drain,
            dispatch: Dispatch::Inline,
        },
        // This group stops last, so that client requests can still reach the peers during shutdown.
        tasks: tasks.dependency_group(),
    };
    peer_service.spawn("peer port", peer_ports);

    // Each port holds one permit while it waits for a connection.
    let max_client_connections = member.max_clients + client_ports.len();
    let client_service = Service {
        router: member.client_router,
        raw_service: None,
        tls: tls.client_ports,
        common_name_users: settings.common_name_users,
        connections: Arc::new(Semaphore::new(max_client_connections)),
        options: ConnectionOptions {
            max_streams,
            drain: member.drain,
            dispatch: member.client_dispatch,
        },
        tasks: tasks.clone(),
    };
    let node = member.node;
    tasks.spawn("readiness", Kind::Background, async move {
        let serve_clients = async {
            // Serve clients only once the member has the cluster's state. As in etcd, connections wait in the
            // listen backlog until then, so clients with several endpoints use the other members.
            node.wait_for_state().await;
            client_service.spawn("client port", client_ports);
            announce_readiness(&node).await;
        };
        tokio::select! {
            () = serve_clients => {}
            () = node.tasks.stopping() => {}
        }
        Ok(())
    });
    Ok(())
}

/// Waits until the member has a leader and has published its record in the cluster's member list. Then logs
/// etcd's well-known readiness line and notifies systemd, because etcd's unit files use `Type=notify`.
async fn announce_readiness(node: &Node) {
    let mut leader_info = node.leader.clone();
    let has_leader = leader_info.wait_for(|info| info.leader.is_some()).await.is_ok();
    if !has_leader {
        // The channel is closed, so the member has stopped.
        return;
    }
    // No member can publish its record until every initial member has started once. That may take long, so
    // announce readiness after the timeout in any case.
    let _ = tokio::time::timeout(node.config.leader_wait_timeout(), node.wait_until_published()).await;
    tracing::info!("ready to serve client requests");
    if let Err(error) = notify_systemd() {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

fn notify_systemd() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    // A leading `@` marks a socket in Linux's abstract namespace.
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?
        .send_to_addr(b"READY=1", &address)
        .map(drop)
}
