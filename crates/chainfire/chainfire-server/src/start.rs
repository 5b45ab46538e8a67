//! Server startup: binds the ports, starts the member, then serves the APIs.

use std::{sync::Arc, time::Duration};

use axum::Router;
use chainfire_client::wire::{
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, maintenance_server::MaintenanceServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use chainfire_member::{
    auth::Hasher,
    config::Config,
    error::ServerError,
    gateway::{self, Policy},
    members::{change::MembershipChanger, rebuild},
    node::Node,
    peer::{dialer::Dialer, wire::MEMBER_IDENTITY},
    process,
    start::{LogStorage, start, with_admission, with_metrics},
    tuning::Tuning,
};
use hearth_service::{
    health,
    raw::RawService,
    server::{Dispatch, Listener, ServeOptions, serve},
    tasks::{Kind, RoleFuture, Tasks},
    tls::{ClientAuth, Identity, TlsError},
};
use raft_host::FileSystem;
use tonic::service::Routes;

use crate::{
    backups,
    grpc::{
        auth::AuthService, cluster::ClusterService, election::ElectionService, lock::LockService,
        maintenance::MaintenanceService,
    },
    probes,
};

/// Maximum number of concurrent connections on the peer port.
pub(crate) const MAX_PEERS: usize = 64;

/// Starts a member in the task group and returns once it is serving. The member runs until the group stops.
///
/// # Errors
/// Returns [`ServerError`] if the member cannot start. Later errors are reported as the failure of a critical
/// task in the group.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    run_with(config, tasks, LogStorage::disk())
}

/// Like [`run`], but stores the Raft log on `file_system`, so that tests can inject delays and failures.
pub async fn run_on<F>(config: Config, tasks: Tasks, file_system: Arc<F>) -> Result<(), ServerError>
where
    F: FileSystem + 'static,
{
    run_with(config, tasks, LogStorage::with_file_system(file_system)).await
}

#[hearth_service::boxed]
async fn run_with(config: Config, tasks: Tasks, storage: LogStorage) -> Result<(), ServerError> {
    let identity = load_identity(&config)?;
    let dialer = Dialer::hearth(identity.clone(), &config.chainfire);
    let mut can_open = true;
    let (client_port, peer_port, started) = loop {
        // Bind the ports first, so that a second process for the same member fails before it touches any file.
        let mut ports = bind(&config).await?;
        if rebuild::is_under_repair(&config)? {
            // Clients move on from a closed port, but would wait at one that is not served.
            drop(ports);
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                prepared = rebuild::prepare_start(&config, &dialer, can_open) => prepared?,
            }
            ports = bind(&config).await?;
        }
        let tuning = Tuning::default();
        let policy = Policy::no_browsers();
        let error = match start_member(
            config.clone(),
            tuning,
            dialer.clone(),
            policy,
            &tasks,
            storage.clone(),
        )
        .await
        {
            Ok(started) => break (ports.client, ports.peer, started),
            Err(error) => error,
        };
        let Some(damage) = error.damage() else {
            return Err(error);
        };
        // Once damage is recorded, the next attempt tolerates what it can. If that fails too, none will succeed.
        can_open = replica_repair::record_damage(&config.service.data_dir, &damage)?;
    };

    let client_auth = if started.node.config.client_cert_required {
        ClientAuth::Required
    } else {
        ClientAuth::Optional
    };
    let client_options = ServeOptions {
        tls: Some((identity.clone(), client_auth)),
        plaintext_loopback: started.node.config.plaintext_loopback,
        common_names: true,
        max_connections: started.max_clients,
        drain: started.drain,
    };
    let client_port = client_port.with_dispatch(started.client_dispatch);
    let clients = serve(client_port, started.client_router, client_options, tasks.clone());
    tasks.spawn("client port", Kind::Critical, async move { Ok(clients.await?) });

    // The peer port is in the group that stops last, because client requests need the peers until they
    // finish.
    let peer_options = ServeOptions {
        max_connections: MAX_PEERS,
        ..ServeOptions::tls(identity, ClientAuth::Required)
    };
    let peer_tasks = tasks.dependency_group();
    let peer_port = peer_port
        .with_dispatch(Dispatch::Inline)
        .with_raw_service(started.raft_connections);
    let peers = serve(peer_port, started.peer_router, peer_options, peer_tasks.clone());
    peer_tasks.spawn("peer port", Kind::Critical, async move { Ok(peers.await?) });
    Ok(())
}

struct Ports {
    client: Listener,
    peer: Listener,
}

async fn bind(config: &Config) -> Result<Ports, ServerError> {
    let client = Listener::bind_with(config.chainfire.listen_client, config.service.address).await?;
    Ok(Ports {
        // For plain-text connections, the client port finds out which local Unix user is calling.
        client: client
            .identify_users(&config.service.data_dir)
            .with_max_streams(config.chainfire.max_concurrent_streams),
        peer: Listener::bind_with(config.chainfire.listen_peer, config.service.address).await?,
    })
}

/// Validates the configuration, and the certificate if it has been issued already. Returns the error that
/// would prevent [`run`] from starting.
pub fn check(config: &Config) -> Result<(), ServerError> {
    if config.tls.cert.exists() {
        load_identity(config).map(drop)
    } else {
        Ok(config.chainfire.check()?)
    }
}

/// Validates the configuration and loads the member's certificate.
fn load_identity(config: &Config) -> Result<Identity, ServerError> {
    config.chainfire.check()?;
    let identity = Identity::load(&config.tls).map_err(|error| match error {
        TlsError::NoIdentity { path } => ServerError::ForeignCertificate(path),
        other => other.into(),
    })?;
    let found = identity.local_identity().path;
    if found != MEMBER_IDENTITY {
        return Err(ServerError::Identity { found });
    }
    Ok(identity)
}

/// A running member whose ports are not being served yet.
pub(crate) struct StartedMember {
    pub(crate) node: Node,
    pub(crate) client_router: Router,
    pub(crate) client_dispatch: Dispatch,
    /// Serves only the probes and metrics.
    pub(crate) probe_router: Router,
    /// Must be served in the tasks that stop last (`Tasks::dependency_group`).
    pub(crate) peer_router: Router,
    /// Belongs on the same port as `peer_router`.
    pub(crate) raft_connections: RawService,
    pub(crate) max_clients: usize,
    /// How long in-flight client calls may take to finish at shutdown.
    pub(crate) drain: Duration,
}

/// Starts a member and builds its routers. The caller serves them on the ports.
pub(crate) async fn start_member(
    config: Config,
    tuning: Tuning,
    dialer: Dialer,
    policy: Policy,
    tasks: &Tasks,
    storage: LogStorage,
) -> Result<StartedMember, ServerError> {
    let max_clients = process::allow_connections(config.chainfire.max_connections);
    let (reporter, grpc_health) = tonic_health::server::health_reporter();
    let running = start(config, tuning, dialer, storage, reporter, tasks).await?;
    let node = running.node;

    let backup_node = node.clone();
    tasks.spawn("backups", Kind::Critical, async move {
        backups::run(&backup_node).await;
        Ok(())
    });

    // The JSON gateway translates HTTP requests into calls to the gRPC routes, so it is built from the
    // finished routes.
    let routes = add_services(running.routes, &node, running.changer).add_service(grpc_health);
    let (routes, client_dispatch) = with_metrics(&node, with_admission(&node, routes), &running.health)?;
    let gateway = gateway::router(&routes, &node, policy)
        .map_err(|error| ServerError::State(format!("cannot create the JSON gateway: {error}")))?;
    let raft = node.raft.clone();
    let probe_router = probes::router(&node)
        .merge(health::sync_latency_router(move || raft.sync_latency()))
        .merge(health::metrics_router(running.health));
    Ok(StartedMember {
        client_router: routes
            .into_axum_router()
            .merge(gateway)
            .merge(probe_router.clone()),
        client_dispatch,
        probe_router,
        peer_router: running.peer_router,
        raft_connections: running.raft_connections,
        node,
        max_clients,
        drain: running.drain_timeout,
    })
}

fn add_services(routes: Routes, node: &Node, changer: MembershipChanger) -> Routes {
    let hasher = Hasher::new(node.config.bcrypt_cost);
    let routes = routes
        .add_service(AuthServer::new(AuthService::new(node.clone(), hasher)))
        .add_service(ClusterServer::new(ClusterService::new(node.clone(), changer)))
        .add_service(MaintenanceServer::new(MaintenanceService::new(node.clone())));
    // The lock and election services are implemented as in-process calls to the other services.
    let inner = with_admission(node, routes.clone());
    let lock = LockService::new(&inner, &node.tasks);
    let election = ElectionService::new(&inner, &node.tasks);
    routes
        .add_service(LockServer::new(lock))
        .add_service(ElectionServer::new(election))
}
