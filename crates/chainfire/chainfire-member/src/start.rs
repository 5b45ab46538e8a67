//! Member startup: opens the state, starts Raft, spawns the background tasks and builds the gRPC services.
//!
//! The *lessor* renews and expires leases. The *watch hub* wakes the watch streams that a change affects.
//! Raft and the peer connections run in the *dependency group* of tasks, which stops only after the tasks
//! that serve clients. A *critical* task stops the process if it fails.

use std::{sync::Arc, time::Duration};

use axum::{Router, middleware};
use chainfire_client::wire::etcdserverpb::{
    kv_server::KvServer, lease_server::LeaseServer, watch_server::WatchServer,
};
use hearth_scrub::Reader;
use hearth_service::{
    health::Health,
    raw::RawService,
    server::Dispatch,
    tasks::{Kind, Tasks},
};
use raft_host::{DefaultFileSystem, FileSystem, GroupConfig, HostConfig, HostHandle, NodeId, OpenError};
use replica_repair::Scrubber;
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

use crate::data_dir::{LOG_DIR, STATE_DIR};
use crate::error::ServerError;
use crate::{
    auth::{TokenConfig, TokenProvider},
    compaction,
    config::Config,
    continuations::Continuations,
    grpc::{
        call_metrics::{self, CallMetrics},
        direct::DirectKv,
        kv::KvService,
        lease::LeaseService,
        oversize,
        slow::Warnings,
    },
    incarnation,
    leaderless::{self, LeaderlessTimer},
    lease::{lessor::Lessor, queue::Renewals},
    members::{
        adopt,
        bootstrap::{self, MemberIdentity},
        catch_up,
        change::MembershipChanger,
        handover,
        identity::MemberFile,
        join, learner, publish, rebuild,
    },
    metrics,
    node::{GROUP, Node, NodeInner},
    peer::{
        dialer::Dialer,
        outbox::{MAX_FRAME_BYTES, Outbox, Peers},
        round_trip,
        service::{PeerService, raft_connections},
        wire::{Sender, peer_server::PeerServer},
    },
    proposal_metrics::ProposalMetrics,
    quota,
    scrub::{self, IDENTITY_FILES},
    state::{
        machine::{Machine, SharedState},
        members::FEATURE_LEVEL,
    },
    tuning::Tuning,
    watch::{Hub, HubLimits, WatchService},
};

/// The part of a Raft request's timeout that allows for a slow disk.
const DISK_ALLOWANCE_MS: u64 = 3_000;

type StartRaft = dyn Fn(HostConfig, Outbox, GroupConfig) -> Result<HostHandle, OpenError> + Send + Sync;

/// Selects the file system that holds the Raft log.
///
/// It holds a closure that starts Raft on that file system. Raft is generic over the file system, but the
/// closure's type is not, so the rest of the startup code need not be generic.
#[derive(Clone)]
pub struct LogStorage(Arc<StartRaft>);

impl LogStorage {
    /// The real file system.
    #[inline(never)]
    pub fn disk() -> Self {
        Self::with_file_system(Arc::new(DefaultFileSystem))
    }

    /// A custom file system. Tests use it to inject latency and failures.
    pub fn with_file_system<F: FileSystem + 'static>(file_system: Arc<F>) -> Self {
        Self(Arc::new(move |host, outbox, group| {
            raft_host::start(host, file_system.clone(), outbox, vec![group])
        }))
    }
}

/// A running member.
pub struct RunningMember {
    pub node: Node,
    pub changer: MembershipChanger,
    pub health: Health,
    /// The KV, Watch and Lease services. They have no admission checks yet; [`with_admission`] adds those.
    pub routes: Routes,
    pub peer_router: Router,
    /// Serves the peer port's connections for Raft's messages.
    pub raft_connections: RawService,
    /// Time that in-flight client calls get to finish at shutdown.
    pub drain_timeout: Duration,
}

/// Starts a member in `tasks`. It reports its readiness to `reporter`.
#[hearth_service::boxed]
pub async fn start(
    config: Config,
    tuning: Tuning,
    dialer: Dialer,
    storage: LogStorage,
    reporter: HealthReporter,
    tasks: &Tasks,
) -> Result<RunningMember, ServerError> {
    let health = Health::new(&config.service.name);
    // Client calls get half of the shutdown grace period.
    let drain_timeout = Duration::from_secs(config.service.shutdown_grace_s) / 2;
    let (node, member_file) = open_node(config, tuning, dialer.clone(), tasks, storage).await?;
    let (lessor, renewals) = Lessor::new(node.clone());
    let changer = MembershipChanger::new(node.clone());
    let limits = HubLimits {
        max_watchers: node.config.max_watchers,
        progress_ms: node.config.watch_progress_notify_interval_ms,
    };
    let hub = Hub::new(node.shared.clone(), limits);

    spawn_raft_supervisor(tasks, &node);
    spawn_maintenance_tasks(tasks, &node, &health, &reporter);
    spawn_lessor(tasks, &lessor, renewals);
    spawn_watch_hub(tasks, &hub);
    spawn_membership_tasks(tasks, &node, member_file);
    spawn_repair_tasks(tasks, &node, &changer, dialer);
    spawn_shutdown_handover(tasks, &node, drain_timeout);

    let kv = KvServer::new(KvService::new(node.clone()))
        .max_decoding_message_size(node.config.max_message_bytes());
    let routes = Routes::new(kv)
        .add_service(WatchServer::new(WatchService::new(node.clone(), hub)))
        .add_service(LeaseServer::new(LeaseService::new(node.clone(), lessor.clone())));
    let peer_service = PeerServer::new(PeerService::new(node.clone(), lessor, changer.clone()))
        .max_decoding_message_size(MAX_FRAME_BYTES);
    Ok(RunningMember {
        raft_connections: raft_connections(node.clone()),
        node,
        changer,
        health,
        routes,
        peer_router: Routes::new(peer_service).into_axum_router(),
        drain_timeout,
    })
}

/// Determines the member's identity, opens its state and starts Raft.
async fn open_node(
    mut config: Config,
    tuning: Tuning,
    dialer: Dialer,
    tasks: &Tasks,
    storage: LogStorage,
) -> Result<(Node, MemberFile), ServerError> {
    let tokens = TokenProvider::new(&TokenConfig::parse(&config.chainfire.auth_token)?)?;
    // On a full disk, shrink the ballast file so that the data can be opened.
    crate::reserve::release_for_start(&config.service.data_dir);

    let identity = load_identity(&mut config, &dialer).await?;
    let member_id = identity.file.id;

    // Start Raft, with the identity that this member presents to its peers.
    let own_identity = Sender {
        cluster: config.chainfire.cluster_id(),
        member: member_id,
        disk: identity.disk,
        level: FEATURE_LEVEL,
        address: join::own_address(&config.chainfire),
    };
    let peers = Peers::new(own_identity, dialer.clone());
    let scrub_interval = Duration::from_secs(config.chainfire.scrub_interval_s);
    let scrubber = Scrubber::new(&config.service.data_dir, scrub_interval);
    let outbox = Outbox(peers.clone());
    let (raft, shared) = open_state_and_log(&config, &identity, outbox, storage, scrubber.clone()).await?;
    let no_group = || ServerError::State("the group does not run".to_owned());
    let leader = raft.leader(GROUP).ok_or_else(no_group)?;
    let membership = raft.membership(GROUP).ok_or_else(no_group)?;
    let joining = membership.borrow().members.is_empty();
    if joining {
        // A joining member has no local member list until it receives its first snapshot.
        let members = bootstrap::fetch_members(&config, &dialer, &identity).await?;
        peers.set_members(&members, &raft, &shared, &tasks.dependency_group());
    }

    let node = Node::new(NodeInner {
        id: member_id,
        config: config.chainfire.clone(),
        data_dir: config.service.data_dir.clone(),
        shared,
        tokens,
        raft: raft.clone(),
        leader,
        leaderless: LeaderlessTimer::default(),
        membership,
        caught_up: tokio::sync::watch::Sender::new(false),
        peers,
        tasks: tasks.clone(),
        scrubber,
        is_disk_full: false.into(),
        admitted_bytes: 0.into(),
        needs_space: tokio::sync::Notify::new(),
        tuning,
        warnings: Warnings::default(),
        updating_alarm: tokio::sync::Mutex::default(),
        defragmenting: Arc::default(),
        proposals: ProposalMetrics::default(),
        continuations: Continuations::default(),
    });
    let token_ttl = Duration::from_secs(config.chainfire.auth_token_ttl_s);
    node.shared.auth.tokens.set_ttl(token_ttl);
    tracing::info!(
        member = config.chainfire.member,
        id = member_id,
        joining,
        "Chainfire member started"
    );
    Ok((node, identity.file))
}

/// Reads the member's identity files, after restoring any that has a flipped bit.
async fn load_identity(config: &mut Config, dialer: &Dialer) -> Result<MemberIdentity, ServerError> {
    let data_dir = config.service.data_dir.clone();
    let mended = IDENTITY_FILES.mend(&data_dir, &Reader::Closed);
    mended.map_err(|source| ServerError::DataDir {
        path: data_dir.clone(),
        source,
    })?;
    apply_incarnation(config, dialer).await?;
    let identity = bootstrap::load_identity(config, dialer).await?;
    // No monitor would report the repairs of a standalone member.
    if !config.chainfire.is_standalone() {
        IDENTITY_FILES.copy(&data_dir);
    }
    Ok(identity)
}

/// Makes `config` yield the ids of the cluster's current *incarnation*. The incarnation is the suffix that a
/// restore from a backup adds to the cluster's name.
async fn apply_incarnation(config: &mut Config, dialer: &Dialer) -> Result<(), ServerError> {
    // A joining member has no stored incarnation yet, and has to ask the cluster for it.
    adopt::learn_incarnation(config, dialer).await?;
    let data_dir = &config.service.data_dir;
    let current_incarnation = incarnation::read(data_dir).map_err(|source| ServerError::Incarnation {
        path: data_dir.join(incarnation::FILE),
        source,
    })?;
    config.chainfire = incarnation::apply_to_config(&config.chainfire, &current_incarnation);
    Ok(())
}

/// Opens the state and the Raft log on a blocking thread, because both may take a while to replay.
async fn open_state_and_log(
    config: &Config,
    identity: &MemberIdentity,
    outbox: Outbox,
    storage: LogStorage,
    scrubber: Scrubber,
) -> Result<(HostHandle, Arc<SharedState>), ServerError> {
    let data_dir = config.service.data_dir.clone();
    let host = host_config(config, identity.file.id);
    let ring_bytes = config.chainfire.watch_ring_bytes;
    let initial = bootstrap::initial_peers(&config.chainfire, identity);
    // A standalone member that refuses to start could not raise its alarm.
    let may_refuse = !config.chainfire.is_standalone();
    let hook_scrubber = scrubber.clone();
    let open = move || {
        let state_dir = data_dir.join(STATE_DIR);
        bootstrap::ensure_dir(&state_dir)?;
        let (machine, shared) = Machine::on_disk(&state_dir, ring_bytes)?;
        let group = GroupConfig {
            id: GROUP,
            initial,
            machine: Box::new(machine),
        };
        let LogStorage(start_raft) = storage;
        let raft = start_raft(host, outbox, group)?;
        let engine = &shared.tables.engine;
        engine.set_failure_hook(Box::new(move || hook_scrubber.suspect()));
        Ok((raft, shared))
    };
    let open_task =
        tokio::task::spawn_blocking(move || scrubber.check_and_open(may_refuse && scrubber.is_small(), open));
    open_task
        .await
        .unwrap_or_else(|error| Err(ServerError::State(format!("opening it failed: {error}"))))
}

fn host_config(config: &Config, member_id: NodeId) -> HostConfig {
    let settings = &config.chainfire;
    let defaults = HostConfig::default();
    let ticks = |ms: u64| ms / settings.heartbeat_interval_ms;
    let longest_election_ms = 2 * settings.election_timeout_ms;
    HostConfig {
        node: member_id,
        log_dir: config.service.data_dir.join(LOG_DIR),
        // Identifies this run of the process. It is unrelated to the cluster's incarnation.
        incarnation: rand::random(),
        seed: rand::random(),
        keep_entries: settings.keep_log_entries,
        compact_entries: settings.keep_log_entries.saturating_mul(2),
        tick: Duration::from_millis(settings.heartbeat_interval_ms),
        election_ticks: usize::try_from(ticks(settings.election_timeout_ms)).unwrap_or(usize::MAX),
        request_timeout_ticks: ticks(DISK_ALLOWANCE_MS + longest_election_ms),
        max_proposal_bytes: defaults.max_proposal_bytes.max(settings.max_message_bytes()),
        ..defaults
    }
}

/// Runs `work` until it ends or `tasks` begin to stop.
async fn until_shutdown(tasks: &Tasks, work: impl Future<Output = ()>) {
    tokio::select! {
        () = tasks.stopping() => {}
        () = work => {}
    }
}

/// Spawns the tasks that track cluster membership, leadership and peer connectivity.
fn spawn_membership_tasks(tasks: &Tasks, node: &Node, member_file: MemberFile) {
    // Keeps the connections to the peers in line with Raft's configuration.
    let task_node = node.clone();
    let dependency_tasks = tasks.dependency_group();
    let task_group = dependency_tasks.clone();
    dependency_tasks.spawn("peers", Kind::Critical, async move {
        let changes = task_node.membership.clone();
        let raft = &task_node.raft;
        let shared = &task_node.shared;
        task_node.peers.follow(changes, raft, shared, &task_group).await;
        Ok(())
    });

    // Publishes this member's name, client URLs and disk id through the log.
    let task_node = node.clone();
    tasks.spawn("publish", Kind::Critical, async move {
        publish::run(&task_node).await;
        Ok(())
    });

    // Transfers leadership if this member leads and its disk is slow.
    let task_node = node.clone();
    tasks.spawn("slow disk", Kind::Critical, async move {
        handover::run(&task_node).await;
        Ok(())
    });

    // Tracks how long this member has been without a leader, for status responses.
    let task_node = node.clone();
    tasks.spawn("leaderless", Kind::Critical, async move {
        leaderless::track_leader(&task_node.leaderless, task_node.leader.clone(), &task_node.tasks).await;
        Ok(())
    });

    // Measures the round-trip time to each peer, for the metrics.
    let task_node = node.clone();
    tasks.spawn("peer probes", Kind::Critical, async move {
        until_shutdown(&task_node.tasks, round_trip::probe(&task_node)).await;
        Ok(())
    });

    // Stops the member if it is removed from the cluster.
    let task_node = node.clone();
    tasks.spawn("membership", Kind::Critical, async move {
        Ok(bootstrap::watch_for_removal(&task_node, member_file).await?)
    });
}

/// Spawns the tasks that find damage, and that finish a rebuild before they admit clients.
fn spawn_repair_tasks(tasks: &Tasks, node: &Node, changer: &MembershipChanger, dialer: Dialer) {
    let task_node = node.clone();
    tasks.spawn("integrity", Kind::Critical, async move {
        tokio::select! {
            () = task_node.tasks.stopping() => Ok(()),
            damage = scrub::run(&task_node, &dialer) => Err(damage),
        }
    });

    // A learner would refuse most calls, and clients do not take that as a reason to try another member.
    let task_node = node.clone();
    let changer = changer.clone();
    tasks.spawn("catch up", Kind::Background, async move {
        let catch_up = async {
            if let Err(error) = rebuild::finish(&task_node, &changer).await {
                tracing::warn!(%error, "cannot finish the rebuild; the next start does");
            }
            catch_up::run(&task_node).await;
        };
        until_shutdown(&task_node.tasks, catch_up).await;
        Ok(())
    });

    if !node.config.is_standalone() {
        let task_node = node.clone();
        tasks.spawn("record peers", Kind::Background, async move {
            until_shutdown(&task_node.tasks, rebuild::record_peers(&task_node)).await;
            Ok(())
        });
    }
}

/// Wraps the services in admission checks: the member must have caught up with the cluster, and a learner
/// rejects the calls that it does not serve.
pub fn with_admission(node: &Node, routes: Routes) -> Routes {
    let reject_on_learner = middleware::from_fn_with_state(node.clone(), learner::reject_unsupported);
    let require_state = middleware::from_fn_with_state(node.clone(), catch_up::require_state);
    let translate_oversize_error = middleware::map_response(oversize::translate);
    Routes::from(
        routes
            .into_axum_router()
            .layer(reject_on_learner)
            .layer(require_state)
            .layer(translate_oversize_error),
    )
}

/// Wraps the services in call metrics, which also count rejected calls.
///
/// Also returns a dispatcher that serves simple KV calls without the router. Those calls bypass the
/// wrapped services, so the dispatcher records them in the same metrics itself.
pub fn with_metrics(node: &Node, routes: Routes, health: &Health) -> Result<(Routes, Dispatch), ServerError> {
    let calls = CallMetrics::new()
        .map_err(|error| ServerError::State(format!("cannot create the gRPC metrics: {error}")))?;
    health.register(|registry| registry.register_collector(Box::new(calls.clone())));
    let count = middleware::from_fn_with_state(calls.clone(), call_metrics::count);
    let direct = Dispatch::Direct(Arc::new(DirectKv {
        node: node.clone(),
        metrics: calls,
    }));
    Ok((Routes::from(routes.into_axum_router().layer(count)), direct))
}

/// Spawns the task that transfers leadership at shutdown.
fn spawn_shutdown_handover(tasks: &Tasks, node: &Node, timeout: Duration) {
    let task_node = node.clone();
    tasks.spawn("last hand-over", Kind::Critical, async move {
        handover::transfer_at_shutdown(&task_node, timeout).await;
        Ok(())
    });
}

/// Runs the watch hub until shutdown.
fn spawn_watch_hub(tasks: &Tasks, hub: &Hub) {
    let hub = hub.clone();
    let task_group = tasks.clone();
    tasks.spawn("watch hub", Kind::Critical, async move {
        tokio::select! {
            () = task_group.stopping() => Ok(()),
            ended = hub.run() => Ok(ended?),
        }
    });
}

/// Runs the lease timers and batched renewals until shutdown.
fn spawn_lessor(tasks: &Tasks, lessor: &Lessor, renewals: Renewals) {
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

/// Spawns the task that supervises the Raft thread. The task fails if the thread fails, and stops the thread
/// at shutdown.
fn spawn_raft_supervisor(tasks: &Tasks, node: &Node) {
    let raft = node.raft.clone();
    let scrubber = node.scrubber.clone();
    let dependency_tasks = tasks.dependency_group();
    let task_group = dependency_tasks.clone();
    dependency_tasks.spawn("raft host", Kind::Critical, async move {
        let mut failure = raft.failed();
        tokio::select! {
            () = task_group.stopping() => {}
            reported = failure.wait_for(Option::is_some) => {
                scrubber.suspect();
                return Err(match reported.as_deref() {
                    Ok(Some(fatal)) => fatal.clone().into(),
                    // The channel has closed, so the Raft thread exited without reporting a failure.
                    _ => "the raft host ended without a reason".into(),
                });
            }
        }
        raft.shutdown();
        // Wait until the channel closes. The Raft thread has then exited and closed the log and the state.
        while failure.changed().await.is_ok() {}
        Ok(())
    });
}

/// Spawns the maintenance tasks: disk space, quota, compaction and metrics.
fn spawn_maintenance_tasks(tasks: &Tasks, node: &Node, health: &Health, reporter: &HealthReporter) {
    let task_node = node.clone();
    tasks.spawn("disk space", Kind::Critical, async move {
        task_node.watch_space().await;
        Ok(())
    });

    let task_node = node.clone();
    let task_group = tasks.clone();
    tasks.spawn("quota", Kind::Critical, async move {
        until_shutdown(&task_group, quota::run(&task_node)).await;
        Ok(())
    });

    // Deletes compacted history from storage. `reclaim` returns only if storage fails.
    let task_node = node.clone();
    let task_group = tasks.clone();
    tasks.spawn("reclaim", Kind::Critical, async move {
        tokio::select! {
            () = task_group.stopping() => Ok(()),
            Err(error) = compaction::reclaim(&task_node) => Err(error.into()),
        }
    });

    // Compacts history automatically, and frees the disk space of the Raft log and the engine. Neither of the
    // two loops ever returns.
    let task_node = node.clone();
    let task_group = tasks.clone();
    tasks.spawn("history", Kind::Critical, async move {
        tokio::select! {
            () = task_group.stopping() => {}
            () = compaction::run(&task_node) => {}
            () = crate::disk_space::run(&task_node) => {}
        }
        Ok(())
    });

    let node = node.clone();
    let health = health.clone();
    let reporter = reporter.clone();
    tasks.spawn("metrics", Kind::Critical, async move {
        metrics::run(&node, &health, &reporter).await;
        Ok(())
    });
}
