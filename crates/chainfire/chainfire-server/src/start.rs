//! Bringing a member up: ports first, then the state, then Raft, then the services.

use std::{sync::Arc, time::Duration};

use axum::{Router, middleware};
use chainfire_client::wire::{
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer, watch_server::WatchServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use hearth_service::{
    health::{self, Health},
    server::{Dispatch, Listener, ServeOptions, serve},
    tasks::{Kind, RoleFuture, Tasks},
    tls::{ClientAuth, Identity, TlsError},
};
use raft_host::{DefaultFileSystem, FileSystem, GroupConfig, HostConfig, HostHandle, NodeId, Transport};
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

use crate::error::ServerError;
use crate::{
    auth::{Hasher, TokenConfig, TokenProvider, service::AuthService},
    backups, compaction,
    config::Config,
    continuations::Continuations,
    dashboards::Proposals,
    gateway::{self, Policy},
    grpc::{
        call_metrics::{self, CallMetrics},
        cluster::ClusterService,
        direct::DirectKv,
        election::ElectionService,
        kv::KvService,
        lease::LeaseService,
        lock::LockService,
        maintenance::MaintenanceService,
        oversize,
    },
    incarnation,
    leaderless::{self, Leaderless},
    lease::{lessor::Lessor, queue::Renewals},
    members::{
        adopt,
        begin::{self, Begun},
        catch_up,
        change::Changer,
        handover,
        identity::MemberFile,
        join, learner, publish,
    },
    metrics,
    node::{GROUP, Node, NodeInner},
    peer::{
        consistency,
        dialer::Dialer,
        outbox::{MAX_FRAME_BYTES, Outbox, Peers},
        service::PeerService,
        traffic,
        wire::{MEMBER_IDENTITY, Sender, peer_server::PeerServer},
    },
    probes, process, quota,
    state::{
        machine::{Machine, SharedState},
        members::LEVEL,
    },
    watch::{Hub, HubLimits, WatchService},
};

/// Connections of members at once.
pub(crate) const MAX_PEERS: usize = 64;

/// Starts a member in the task group and returns when it serves; it goes on until the group stops.
///
/// # Errors
/// [`ServerError`] when it cannot start. What goes wrong later is the failure of a critical task of the group.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move { run_on(config, tasks, Arc::new(DefaultFileSystem)).await })
}

/// The same, with the Raft log on a file system that is given: tests make it slow, or fail.
///
/// # Errors
/// As [`run`].
pub async fn run_on<F>(config: Config, tasks: Tasks, file_system: Arc<F>) -> Result<(), ServerError>
where
    F: FileSystem + 'static,
{
    let identity = load_identity(&config)?;
    // Ports first: a second process of the same member ends here, before it touches a file.
    let client_port = Listener::bind_with(config.chainfire.listen_client, config.service.address).await?;
    let client_port = client_port
        .identify_users(&config.service.data_dir)
        .with_max_streams(config.chainfire.max_concurrent_streams);
    let peer_port = Listener::bind_with(config.chainfire.listen_peer, config.service.address).await?;
    let dialer = Dialer::hearth(identity.clone(), &config.chainfire);
    let started = member(config, dialer, Policy::no_browsers(), &tasks, file_system).await?;

    let client_auth = if started.node.config.client_cert_required {
        ClientAuth::Required
    } else {
        ClientAuth::Optional
    };
    let options = ServeOptions {
        tls: Some((identity.clone(), client_auth)),
        plaintext_loopback: started.node.config.plaintext_loopback,
        common_names: true,
        max_connections: started.max_clients,
        drain: started.drain,
    };
    let client_port = client_port.with_dispatch(started.client_dispatch);
    let clients = serve(client_port, started.client_router, options, tasks.clone());
    tasks.spawn("client port", Kind::Critical, async move { Ok(clients.await?) });
    let options = ServeOptions {
        max_connections: MAX_PEERS,
        ..ServeOptions::tls(identity, ClientAuth::Required)
    };
    let foundation = tasks.foundation();
    let peer_port = peer_port.with_dispatch(Dispatch::Inline);
    let peers = serve(peer_port, started.peer_router, options, foundation.clone());
    foundation.spawn("peer port", Kind::Critical, async move { Ok(peers.await?) });
    Ok(())
}

/// Checks the settings, and the certificate unless it is still to be issued.
///
/// # Errors
/// What would keep [`run`] from starting.
pub fn check(config: &Config) -> Result<(), ServerError> {
    if config.tls.cert.exists() {
        load_identity(config).map(drop)
    } else {
        Ok(config.chainfire.check()?)
    }
}

/// The member's certificate, once the settings are checked.
fn load_identity(config: &Config) -> Result<Identity, ServerError> {
    config.chainfire.check()?;
    let identity = Identity::load(&config.tls).map_err(|error| match error {
        TlsError::NoIdentity { path } => ServerError::ForeignCertificate(path),
        other => other.into(),
    })?;
    let found = identity.own().path;
    if found != MEMBER_IDENTITY {
        return Err(ServerError::Identity { found });
    }
    Ok(identity)
}

/// A running member whose ports are still to be served.
pub(crate) struct Started {
    pub(crate) node: Node,
    pub(crate) client_router: Router,
    pub(crate) client_dispatch: Dispatch,
    /// The probes and metrics alone.
    pub(crate) probe_router: Router,
    /// To be served in the tasks' foundation.
    pub(crate) peer_router: Router,
    pub(crate) max_clients: usize,
    /// How long clients' calls get to end at a stop.
    pub(crate) drain: Duration,
}

/// Starts everything of a member but its ports.
pub(crate) async fn member<F: FileSystem + 'static>(
    config: Config,
    dialer: Dialer,
    policy: Policy,
    tasks: &Tasks,
    file_system: Arc<F>,
) -> Result<Started, ServerError> {
    let health = Health::new(&config.service.name);
    // Half of the time for a stop is the clients'.
    let drain = Duration::from_secs(config.service.shutdown_grace_s) / 2;
    let max_clients = process::allow_connections(config.chainfire.max_connections);
    let (node, file) = open_node(config, dialer, tasks, file_system).await?;
    let (lessor, renewals) = Lessor::new(node.clone());
    let changer = Changer::new(node.clone());
    let (reporter, grpc_health) = tonic_health::server::health_reporter();
    let limits = HubLimits {
        watchers: node.config.max_watchers,
        progress_ms: node.config.watch_progress_notify_interval_ms,
    };
    let hub = Hub::new(node.shared.clone(), limits);
    supervise(tasks, &node, &health, &reporter);
    keep_leases_in(tasks, &lessor, renewals);
    match_in(tasks, &hub);
    supervise_membership(tasks, &node, file);
    give_way_in(tasks, &node, drain);

    let routes = client_routes(&node, &lessor, &hub, &changer).add_service(grpc_health);
    let (routes, metrics) = counted(with_admission(&node, routes), &health)?;
    let gateway = gateway::router(&routes, &node, policy)
        .map_err(|error| ServerError::State(format!("cannot create the JSON gateway: {error}")))?;
    let probe_router = probes::router(&node).merge(health::metrics_router(health));
    let peer_service = PeerServer::new(PeerService::new(node.clone(), lessor, changer));
    Ok(Started {
        client_router: routes
            .into_axum_router()
            .merge(gateway)
            .merge(probe_router.clone()),
        client_dispatch: Dispatch::Direct(Arc::new(DirectKv {
            node: node.clone(),
            metrics,
        })),
        probe_router,
        peer_router: Routes::new(peer_service.max_decoding_message_size(MAX_FRAME_BYTES)).into_axum_router(),
        node,
        max_clients,
        drain,
    })
}

/// Finds out who the member is, opens its state and starts Raft.
async fn open_node<F: FileSystem + 'static>(
    mut config: Config,
    dialer: Dialer,
    tasks: &Tasks,
    file_system: Arc<F>,
) -> Result<(Node, MemberFile), ServerError> {
    let tokens = TokenProvider::new(&TokenConfig::parse(&config.chainfire.auth_token)?)?;
    crate::reserve::release_for_start(&config.service.data_dir);
    adopt::learn_incarnation(&config, &dialer).await?;
    // All ids from here on are those of the cluster's present life.
    let life = incarnation::read(&config.service.data_dir).map_err(|source| ServerError::Incarnation {
        path: config.service.data_dir.join(incarnation::FILE),
        source,
    })?;
    config.chainfire = incarnation::applied_to(&config.chainfire, &life);
    let begun = begin::begin(&config, &dialer).await?;
    let own = begun.file.id;
    let sender = Sender {
        cluster: config.chainfire.cluster_id(),
        member: own,
        disk: begun.disk,
        level: LEVEL,
        address: join::own_address(&config.chainfire),
    };
    let peers = Peers::new(sender, dialer.clone());
    let (raft, shared) = open(&config, &begun, Outbox(peers.clone()), file_system).await?;
    let no_group = || ServerError::State("the group does not run".to_owned());
    let leader = raft.leader(GROUP).ok_or_else(no_group)?;
    let membership = raft.membership(GROUP).ok_or_else(no_group)?;
    let joining = membership.borrow().members.is_empty();
    if joining {
        // Until the first snapshot has come, nothing here says who the members are.
        let members = begin::others(&config, &dialer, &begun).await?;
        peers.set(&members, &raft, &shared, &tasks.foundation());
    }
    let node = Node::new(NodeInner {
        id: own,
        config: config.chainfire.clone(),
        data_dir: config.service.data_dir.clone(),
        shared,
        tokens,
        raft: raft.clone(),
        leader,
        leaderless: Leaderless::default(),
        membership,
        caught_up: tokio::sync::watch::Sender::new(false),
        peers,
        tasks: tasks.clone(),
        no_space: false.into(),
        proposals: Proposals::default(),
        continuations: Continuations::default(),
    });
    let token_ttl = Duration::from_secs(config.chainfire.auth_token_ttl_s);
    node.shared.auth.tokens.set_ttl(token_ttl);
    tracing::info!(
        member = config.chainfire.member,
        id = own,
        joining,
        "Chainfire member started"
    );
    Ok((node, begun.file))
}

/// Opens state and log; both may replay for a while, so not on the runtime's threads.
async fn open<T: Transport + 'static, F: FileSystem + 'static>(
    config: &Config,
    begun: &Begun,
    transport: T,
    file_system: Arc<F>,
) -> Result<(HostHandle, Arc<SharedState>), ServerError> {
    let data_dir = config.service.data_dir.clone();
    let host = host_config(config, begun.file.id);
    let ring_bytes = config.chainfire.watch_ring_bytes;
    let initial = begin::initial(&config.chainfire, begun);
    let opened = tokio::task::spawn_blocking(move || {
        let state_dir = data_dir.join(begin::STATE_DIR);
        begin::folder(&state_dir)?;
        let (machine, shared) = Machine::on_disk(&state_dir, ring_bytes)?;
        let group = GroupConfig {
            id: GROUP,
            initial,
            machine: Box::new(machine),
        };
        let raft = raft_host::start(host, file_system, transport, vec![group])?;
        Ok((raft, shared))
    });
    opened
        .await
        .unwrap_or_else(|error| Err(ServerError::State(format!("opening it failed: {error}"))))
}

fn host_config(config: &Config, own: NodeId) -> HostConfig {
    let (settings, defaults) = (&config.chainfire, HostConfig::default());
    let ticks = |ms: u64| ms / settings.heartbeat_interval_ms;
    HostConfig {
        node: own,
        log_dir: config.service.data_dir.join(begin::LOG_DIR),
        incarnation: rand::random(),
        seed: rand::random(),
        keep_entries: settings.keep_log_entries,
        compact_entries: settings.keep_log_entries.saturating_mul(2),
        tick: Duration::from_millis(settings.heartbeat_interval_ms),
        election_ticks: usize::try_from(ticks(settings.election_timeout_ms)).unwrap_or(usize::MAX),
        // Time for the disk, and for the longest election.
        request_timeout_ticks: ticks(3_000 + 2 * settings.election_timeout_ms),
        max_proposal_bytes: defaults.max_proposal_bytes.max(settings.max_message_bytes()),
        ..defaults
    }
}

/// The tasks that keep this member in step with the cluster's membership.
fn supervise_membership(tasks: &Tasks, node: &Node, file: MemberFile) {
    let (follower, foundation) = (node.clone(), tasks.foundation());
    let stop = foundation.clone();
    foundation.spawn("peers", Kind::Critical, async move {
        let changes = follower.membership.clone();
        let (raft, shared) = (&follower.raft, &follower.shared);
        follower.peers.follow(changes, raft, shared, &stop).await;
        Ok(())
    });
    let joiner = node.clone();
    tasks.spawn("catch up", Kind::Background, async move {
        tokio::select! {
            () = joiner.tasks.stopping() => {}
            () = catch_up::run(&joiner) => {}
        }
        Ok(())
    });
    let teller = node.clone();
    tasks.spawn("publish", Kind::Critical, async move {
        publish::run(&teller).await;
        Ok(())
    });
    let leader = node.clone();
    tasks.spawn("slow disk", Kind::Critical, async move {
        handover::run(&leader).await;
        Ok(())
    });
    let follower = node.clone();
    tasks.spawn("leaderless", Kind::Critical, async move {
        leaderless::follow(&follower.leaderless, follower.leader.clone(), &follower.tasks).await;
        Ok(())
    });
    let prober = node.clone();
    tasks.spawn("peer probes", Kind::Critical, async move {
        tokio::select! {
            () = prober.tasks.stopping() => {}
            () = traffic::probe(&prober) => {}
        }
        Ok(())
    });
    let member = node.clone();
    tasks.spawn("membership", Kind::Critical, async move {
        Ok(begin::until_out(&member, file).await?)
    });
}

fn client_routes(node: &Node, lessor: &Lessor, hub: &Hub, changer: &Changer) -> Routes {
    let kv = KvServer::new(KvService::new(node.clone()))
        .max_decoding_message_size(node.config.max_message_bytes());
    let lease = LeaseService::new(node.clone(), lessor.clone());
    let hasher = Hasher::new(node.config.bcrypt_cost);
    let routes = Routes::new(kv)
        .add_service(AuthServer::new(AuthService::new(node.clone(), hasher)))
        .add_service(WatchServer::new(WatchService::new(node.clone(), hub.clone())))
        .add_service(LeaseServer::new(lease))
        .add_service(ClusterServer::new(ClusterService::new(
            node.clone(),
            changer.clone(),
        )))
        .add_service(MaintenanceServer::new(MaintenanceService::new(node.clone())));
    // These are made of calls to the others.
    let inner = with_admission(node, routes.clone());
    let (lock, election) = (
        LockService::new(&inner, &node.tasks),
        ElectionService::new(&inner, &node.tasks),
    );
    routes
        .add_service(LockServer::new(lock))
        .add_service(ElectionServer::new(election))
}

/// The services, behind the checks that the member has the cluster's state and that a learner serves the call.
fn with_admission(node: &Node, routes: Routes) -> Routes {
    let refuse = middleware::from_fn_with_state(node.clone(), learner::refuse);
    let require_state = middleware::from_fn_with_state(node.clone(), catch_up::require_state);
    let translate = middleware::map_response(oversize::translate);
    Routes::from(
        routes
            .into_axum_router()
            .layer(refuse)
            .layer(require_state)
            .layer(translate),
    )
}

/// The services with their calls counted, the refused ones too.
fn counted(routes: Routes, health: &Health) -> Result<(Routes, CallMetrics), ServerError> {
    let calls = CallMetrics::new()
        .map_err(|error| ServerError::State(format!("cannot create the gRPC metrics: {error}")))?;
    health.register(|registry| registry.register_collector(Box::new(calls.clone())));
    let count = middleware::from_fn_with_state(calls.clone(), call_metrics::count);
    Ok((Routes::from(routes.into_axum_router().layer(count)), calls))
}

/// Hands leadership over when the member is asked to stop.
fn give_way_in(tasks: &Tasks, node: &Node, patience: Duration) {
    let leader = node.clone();
    tasks.spawn("last hand-over", Kind::Critical, async move {
        handover::at_stop(&leader, patience).await;
        Ok(())
    });
}

/// Runs the watch hub until the stop.
fn match_in(tasks: &Tasks, hub: &Hub) {
    let (hub, stop) = (hub.clone(), tasks.clone());
    tasks.spawn("watch hub", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => Ok(()),
            ended = hub.run() => Ok(ended?),
        }
    });
}

/// Runs the lease timers and the renewals until the stop.
fn keep_leases_in(tasks: &Tasks, lessor: &Lessor, renewals: Renewals) {
    let timers = lessor.clone();
    tasks.spawn("lessor", Kind::Critical, async move {
        timers.run().await;
        Ok(())
    });
    let lessor = lessor.clone();
    tasks.spawn("lease batches", Kind::Critical, async move {
        lessor.renew_in_batches(renewals).await;
        Ok(())
    });
}

/// The tasks that are not connections.
fn supervise(tasks: &Tasks, node: &Node, health: &Health, reporter: &HealthReporter) {
    let (raft, foundation) = (node.raft.clone(), tasks.foundation());
    let stop = foundation.clone();
    foundation.spawn("raft host", Kind::Critical, async move {
        let mut failed = raft.failed();
        tokio::select! {
            () = stop.stopping() => {}
            // An error here means that the host's thread ended, with or without telling why.
            ended = failed.wait_for(Option::is_some) => {
                let why = ended.map(|fatal| fatal.clone());
                return Err(match why {
                    Ok(Some(fatal)) => fatal.into(),
                    _ => "the raft host ended without a reason".into(),
                });
            }
        }
        raft.shutdown();
        // The log and the state are closed when the thread is gone.
        while failed.changed().await.is_ok() {}
        Ok(())
    });
    let watcher = node.clone();
    tasks.spawn("disk space", Kind::Critical, async move {
        watcher.watch_space().await;
        Ok(())
    });
    let (comparer, stop) = (node.clone(), tasks.clone());
    tasks.spawn("state hash", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => Ok(()),
            diverged = consistency::run(&comparer) => Err(diverged.into()),
        }
    });
    let (counter, stop) = (node.clone(), tasks.clone());
    tasks.spawn("quota", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => {}
            () = quota::run(&counter) => {}
        }
        Ok(())
    });
    let (worker, stop) = (node.clone(), tasks.clone());
    tasks.spawn("reclaim", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => Ok(()),
            Err(error) = compaction::reclaim(&worker) => Err(error.into()),
        }
    });
    let (compactor, stop) = (node.clone(), tasks.clone());
    tasks.spawn("history", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => {}
            () = compaction::run(&compactor) => {}
        }
        Ok(())
    });
    let keeper = node.clone();
    tasks.spawn("backups", Kind::Critical, async move {
        backups::run(&keeper).await;
        Ok(())
    });
    let (node, health, reporter) = (node.clone(), health.clone(), reporter.clone());
    tasks.spawn("metrics", Kind::Critical, async move {
        metrics::run(&node, &health, &reporter).await;
        Ok(())
    });
}
