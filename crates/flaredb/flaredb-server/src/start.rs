//! Store startup: binds the port, obtains a store ID, opens the engine and the Raft log, and starts the
//! services and background tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use flaredb_client::wire::own::content_server::ContentServer;
use flaredb_client::wire::own::peer_server::PeerServer;
use flaredb_client::wire::own::{JoinReply, JoinRequest, Sender};
use flaredb_client::wire::tikvpb::tikv_server::TikvServer;
use flaredb_client::{LockResolver, Pd};
use hearth_node::damage::{REPAIR_FILE, Repair};
use hearth_scrub::{CheckError, Reader, is_bad_sector};
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Dispatch, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks, chain};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use kv_engine::{Engine, EngineConfig, EngineError};
use raft_host::{DefaultFileSystem, HostConfig, HostHandle, OpenError};
use replica_repair::{RepairError, Scrubber};
use tokio::time::sleep;
use tonic::service::Routes;

use crate::config::Config;
use crate::content::ContentService;
use crate::groups::{self, GroupManager};
use crate::handover::WriteGate;
use crate::heartbeat::HeartbeatTask;
use crate::identity::{self, StoreFile};
use crate::merge::Merger;
use crate::metrics::Metrics;
use crate::outbox::{Addresses, MAX_FRAME_BYTES, Outbox, OutboxReceivers, Router, STORE_IDENTITY};
use crate::peers::PeerService;
use crate::registry::RegionRegistry;
use crate::repair::OtherStores;
use crate::rules::Rules;
use crate::service::TikvService;
use crate::split::{self, SplitLimits};
use crate::store::{MAX_ENTRY_BYTES, Store, StoreInner};
use crate::sweep;
use crate::tables::{StorageError, Tables};
use crate::version1::ApiV1Adapter;
use crate::waiters::Waiters;

const MAX_CONNECTIONS: usize = 4096;
/// Maximum size of a gRPC message. It is far above the largest write, because one message carries many
/// requests, and an oversized message ends its stream along with all other requests on it.
const MAX_MESSAGE_BYTES: usize = 512 << 20;
/// Time for requests to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to get a store ID from the placement driver.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Length of a Raft tick. A shorter tick would mean more heartbeats for each region, and those would be most
/// of an idle store's work.
const TICK: Duration = Duration::from_millis(200);
const ELECTION_TICKS: usize = 10;
const HEARTBEAT_TICKS: usize = 4;
const LEASE_TICKS: u64 = 6;
const REQUEST_TIMEOUT_TICKS: u64 = 25;
const MEMTABLE_BYTES: u64 = 8 << 20;
// Lower bounds for the configured intervals of two periodic tasks.
const MIN_SPLIT_CHECK_MS: u64 = 100;
const MIN_SWEEP_MS: u64 = 1_000;

/// An error that prevents a store from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The TLS certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate does not have a store's identity.
    #[error("the certificate's identity is `{found}`, but a store needs `{STORE_IDENTITY}`")]
    Identity {
        /// The identity in the certificate.
        found: String,
    },
    /// The listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A file in the data directory cannot be created or read.
    #[error("cannot create or read `{path}`; check its permissions and the disk")]
    DataDir { path: PathBuf, source: std::io::Error },
    /// The placement driver rejected this store.
    #[error("the placement driver rejected this store: {0}")]
    Refused(String),
    /// The data directory belongs to another cluster.
    #[error("the data directory `{0}` belongs to another FlareDB cluster; correct data_dir or pd")]
    OtherCluster(PathBuf),
    /// A placement driver's address is unusable.
    #[error(transparent)]
    Pd(#[from] flaredb_client::Error),
    /// The stored state cannot be opened.
    #[error("the store's state cannot be opened: {0}")]
    State(String),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// A file of the store is damaged.
    #[error("{0}")]
    Damaged(String),
    /// The store is damaged and cannot be rebuilt.
    #[error(transparent)]
    Repair(#[from] RepairError),
}

impl ServerError {
    /// Whether the store cannot start because its files are damaged.
    fn is_damage(&self) -> bool {
        match self {
            ServerError::Damaged(_) => true,
            ServerError::Log(error) => error.is_damage(),
            ServerError::DataDir { source, .. } => {
                source.kind() == std::io::ErrorKind::InvalidData || is_bad_sector(source)
            }
            _ => false,
        }
    }
}

impl From<StorageError> for ServerError {
    fn from(error: StorageError) -> ServerError {
        match error {
            StorageError::Engine(EngineError::Damaged { .. }) | StorageError::Corrupt(_) => {
                ServerError::Damaged(error.to_string())
            }
            _ => ServerError::State(error.to_string()),
        }
    }
}

impl From<CheckError> for ServerError {
    fn from(error: CheckError) -> ServerError {
        match error {
            CheckError::Damaged { .. } => ServerError::Damaged(error.to_string()),
            CheckError::Io { path, source } => ServerError::DataDir { path, source },
        }
    }
}

fn file_error(config: &Config, name: &str) -> impl FnOnce(std::io::Error) -> ServerError + use<> {
    let path = config.service.data_dir.join(name);
    |source| ServerError::DataDir { path, source }
}

/// Starts a store in the task group and returns once it is serving. The store runs until the group stops.
///
/// The returned error covers only startup. A later error fails one of the group's critical tasks.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let tls_identity = Identity::load(&config.tls)?;
        let tls_name = tls_identity.local_identity().path;
        if tls_name != STORE_IDENTITY {
            return Err(ServerError::Identity { found: tls_name });
        }
        let dir = config.service.data_dir.clone();
        let pd = Pd::connect(&config.flaredb.pd, Some(tls_identity.clone()))?;
        let others = OtherStores {
            pd: pd.clone(),
            identity: tls_identity.clone(),
            dir: dir.clone(),
            name: config.flaredb.store.clone(),
        };
        let Some((listener, opened)) = open_or_repair(&config, &others, &tasks).await? else {
            // The process is shutting down.
            return Ok(());
        };
        let ids = opened.ids;
        let addresses = opened.addresses;
        let scrubber = opened.scrubber;
        let join_request = join_request(&config, &ids);
        let rules = Rules::load(&dir, &config.flaredb.access).map_err(file_error(&config, "rules"))?;
        let store = Store::new(StoreInner {
            id: ids.store,
            cluster: ids.cluster,
            tables: opened.tables,
            registry: opened.registry,
            raft: opened.raft,
            rules,
            pd: pd.clone(),
            txn_resolver: LockResolver::new(pd.clone(), Some(tls_identity.clone())),
            metrics: Metrics::default(),
            waiters: Waiters::default(),
            writes: WriteGate::new(),
            may_decide: false.into(),
            checked_keys: AtomicU64::new(0),
        });
        // The IDs by which this store identifies itself to other stores.
        let local_sender = Sender {
            cluster: ids.cluster,
            store: ids.store,
        };
        let health = Health::new(&config.service.name);
        store.metrics.register(&health);

        // Raft, the router and the listener must keep running during shutdown until leadership has been
        // transferred.
        let transport_tasks = tasks.dependency_group();
        supervise_raft(&transport_tasks, &store, &health, scrubber.clone());
        let router = Router {
            sender: local_sender,
            identity: tls_identity.clone(),
            addresses: addresses.clone(),
            raft: store.raft.clone(),
            tasks: transport_tasks.clone(),
        };

        // Start the background tasks, and then the services.
        let groups = GroupManager {
            store: store.clone(),
            addresses: addresses.clone(),
            pd: pd.clone(),
            running: opened.running_groups,
            campaigns: BTreeMap::new(),
            leaderless_cursor: 0,
            hibernating_cursor: 0,
        };
        let merger = Merger::new(store.clone(), tls_identity.clone(), addresses.clone());
        crate::rebuild::spawn(&tasks, store.clone(), join_request.clone(), dir.clone());
        let heartbeat = HeartbeatTask {
            store: store.clone(),
            pd: pd.clone(),
            addresses,
            identity: tls_identity.clone(),
            join: join_request,
            cluster: ids.cluster,
            data_dir: dir,
            region_max_bytes: config.flaredb.region_max_bytes,
            region_max_keys: config.flaredb.region_max_keys,
        };
        let stop = tasks.clone();
        tasks.spawn(
            "merge",
            Kind::Critical,
            async move { Ok(merger.run(stop).await?) },
        );
        spawn_cluster_tasks(&tasks, router, groups, heartbeat, opened.receivers);
        spawn_scrub(&tasks, store.clone(), scrubber.clone(), others);
        let peers = PeerService {
            local: local_sender,
            raft: store.raft.clone(),
            tables: store.tables.clone(),
            scrubber,
        };
        spawn_maintenance_tasks(&tasks, &config, &store, pd);
        spawn_server(
            &transport_tasks,
            listener,
            &config,
            tls_identity,
            store,
            peers,
            health,
        )
        .await;
        tracing::info!(
            store = ids.store,
            name = config.flaredb.store,
            "FlareDB store started"
        );
        Ok(())
    })
}

fn join_request(config: &Config, ids: &StoreFile) -> JoinRequest {
    JoinRequest {
        name: config.flaredb.store.clone(),
        disk: ids.disk,
        address: config.flaredb.address(config.service.address),
        store: ids.store,
        zone: config.flaredb.zone.clone(),
    }
}

/// Binds the port and opens the store. A damaged store is first replaced with a new one, if the other stores
/// can do without it. Returns `None` if the process shuts down first.
async fn open_or_repair(
    config: &Config,
    others: &OtherStores,
    tasks: &Tasks,
) -> Result<Option<(Listener, OpenedStorage)>, ServerError> {
    let dir = &config.service.data_dir;
    let mut can_open = true;
    loop {
        // Bind the port first, so that a second process for the same store fails before it touches any file.
        let mut listener = Listener::bind_with(config.flaredb.listen, config.service.address).await?;
        if Repair::load(dir)
            .map_err(file_error(config, REPAIR_FILE))?
            .is_some()
        {
            // Clients move on from a closed port, but would wait at one that is not served.
            drop(listener);
            tokio::select! {
                () = tasks.stopping() => return Ok(None),
                prepared = replica_repair::prepare_start(dir, others, can_open) => prepared?,
            }
            listener = Listener::bind_with(config.flaredb.listen, config.service.address).await?;
        }
        let outcome = match load_identity(config, &others.pd, tasks).await {
            Ok(Some(ids)) => open(config, ids).await,
            Ok(None) => return Ok(None),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(opened) => {
                replica_repair::finish(dir)?;
                return Ok(Some((listener, opened)));
            }
            // Once damage is recorded, the next attempt tolerates what it can. If that fails too, none will
            // succeed.
            Err(error) if error.is_damage() => can_open = replica_repair::record_damage(dir, &chain(&error))?,
            Err(error) => return Err(error),
        }
    }
}

/// Loads the IDs of the store, its disk and its cluster. A new store registers with the placement driver
/// first. Returns `None` if the process shuts down meanwhile.
async fn load_identity(config: &Config, pd: &Pd, tasks: &Tasks) -> Result<Option<StoreFile>, ServerError> {
    let dir = &config.service.data_dir;
    identity::FILES
        .mend(dir, &Reader::Closed)
        .map_err(file_error(config, "store"))?;
    let disk_id_if_new = rand::random();
    let mut ids = identity::load(dir, disk_id_if_new).map_err(file_error(config, "store"))?;
    let is_new_store = ids.store == 0;
    if is_new_store {
        let Some(reply) = register_store(pd, &join_request(config, &ids), tasks).await? else {
            return Ok(None);
        };
        ids.store = reply.store;
        ids.cluster = reply.cluster;
        identity::save(dir, &ids).map_err(file_error(config, "store"))?;
    }
    identity::FILES.copy(dir);
    Ok(Some(ids))
}

/// Spawns the task that reads the store's files back, and stops the store for its rebuild.
fn spawn_scrub(tasks: &Tasks, store: Store, scrubber: Scrubber, others: OtherStores) {
    let stop = tasks.clone();
    let dir = others.dir.clone();
    let mend_small_files = move |reader: &Reader| {
        identity::FILES.mend(&dir, reader)?;
        store.rules.mend(reader)
    };
    tasks.spawn("scrub", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => Ok(()),
            damage = scrubber.guard(&others, mend_small_files) => Err(damage.into()),
        }
    });
}

/// Asks the placement driver for a store ID until it assigns one. Returns `None` if the process shuts down
/// first.
async fn register_store(
    pd: &Pd,
    join: &JoinRequest,
    tasks: &Tasks,
) -> Result<Option<JoinReply>, ServerError> {
    let mut logged_waiting = false;
    loop {
        let joined = tokio::select! {
            () = tasks.stopping() => return Ok(None),
            joined = pd.join(join) => joined,
        };
        match joined {
            Ok(reply) if reply.store != 0 => return Ok(Some(reply)),
            // The reply has no store ID, so ask again.
            Ok(_) => {}
            Err(flaredb_client::Error::Refused(reason) | flaredb_client::Error::Invalid(reason)) => {
                return Err(ServerError::Refused(reason));
            }
            Err(error) if !logged_waiting => {
                tracing::info!(%error, "waiting for the placement driver");
                logged_waiting = true;
            }
            Err(_) => {}
        }
        sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Converts a duration to Raft ticks. The result is at least 1.
fn ticks(time: Duration) -> u64 {
    let ticks = time.as_millis() / TICK.as_millis();
    u64::try_from(ticks).unwrap_or(u64::MAX).max(1)
}

struct OpenedStorage {
    ids: StoreFile,
    addresses: Addresses,
    receivers: OutboxReceivers,
    scrubber: Scrubber,
    tables: Tables,
    registry: std::sync::Arc<RegionRegistry>,
    raft: HostHandle,
    /// The IDs of the Raft groups that were started, one for each local region.
    running_groups: BTreeSet<u64>,
}

/// Opens the engine and the Raft log. Both may replay for a long time, so this runs on a blocking thread.
async fn open(config: &Config, ids: StoreFile) -> Result<OpenedStorage, ServerError> {
    let dir = config.service.data_dir.clone();
    let addresses = Addresses::default();
    let (outbox, receivers) = Outbox::new(addresses.clone());
    let scrubber = Scrubber::new(&dir, Duration::from_secs(config.flaredb.scrub_interval_s));
    let checker = scrubber.clone();
    let node = ids.store;
    let keep_entries = config.flaredb.keep_log_entries;
    let sleep_after = Duration::from_millis(config.flaredb.sleep_after_ms);
    let lease_ticks = if config.flaredb.lease_reads {
        LEASE_TICKS
    } else {
        0
    };
    // A Raft group hibernates after it has been idle for this long. Zero disables hibernation.
    let sleep_ticks = if sleep_after.is_zero() {
        None
    } else {
        Some(ticks(sleep_after))
    };
    let engine_config = EngineConfig {
        cache_bytes: config
            .flaredb
            .cache_bytes
            .unwrap_or_else(crate::config::default_cache_bytes),
        memtable_bytes: MEMTABLE_BYTES,
        ..EngineConfig::default()
    };
    let open_files = move || {
        let engine = Engine::open(&dir.join("state"), &engine_config).map_err(StorageError::from)?;
        let tables = Tables::open(engine)?;
        // A recovery from a lost quorum may have needed this restart. Complete it before any group opens.
        crate::rebuild::finish(&dir, node, &tables).map_err(|error| ServerError::State(error.to_string()))?;

        let registry = std::sync::Arc::new(RegionRegistry::default());
        let regions = tables.regions()?;
        let running_groups = regions.iter().map(|region| region.id).collect();
        let groups = regions
            .iter()
            .map(|region| groups::config(region, &tables, &registry, &addresses))
            .collect::<Result<Vec<_>, _>>()?;
        let host = HostConfig {
            node,
            log_dir: dir.join("raft"),
            // A new number for each start keeps request IDs unique across restarts.
            incarnation: rand::random(),
            seed: rand::random(),
            tick: TICK,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            sleep_ticks,
            lease_ticks,
            request_timeout_ticks: REQUEST_TIMEOUT_TICKS,
            max_proposal_bytes: MAX_ENTRY_BYTES,
            keep_entries,
            compact_entries: keep_entries.saturating_mul(2),
            ..HostConfig::default()
        };
        let raft = raft_host::start(host, std::sync::Arc::new(DefaultFileSystem), outbox, groups)?;
        let hook_scrubber = scrubber.clone();
        tables
            .engine
            .set_failure_hook(Box::new(move || hook_scrubber.suspect()));
        Ok(OpenedStorage {
            ids,
            addresses,
            receivers,
            scrubber,
            tables,
            registry,
            raft,
            running_groups,
        })
    };
    tokio::task::spawn_blocking(move || checker.check_and_open(checker.is_small(), open_files))
        .await
        .unwrap_or_else(|error| Err(ServerError::State(format!("opening it failed: {error}"))))
}

/// Spawns a critical task that watches the Raft host. If the host stops unexpectedly, the task fails and so
/// ends the process. At shutdown, the task stops the host.
fn supervise_raft(tasks: &Tasks, store: &Store, health: &Health, scrubber: Scrubber) {
    let stop = tasks.clone();
    let raft = store.raft.clone();
    let health = health.clone();
    tasks.spawn("raft", Kind::Critical, async move {
        let mut failed = raft.failed();
        let host_exit = async {
            // The channel closes when the host ends in any way.
            while failed.changed().await.is_ok() {
                if let Some(fatal) = failed.borrow_and_update().clone() {
                    return fatal.reason;
                }
            }
            "the raft host has ended".to_owned()
        };
        tokio::pin!(host_exit);
        tokio::select! {
            () = stop.stopping() => {
                raft.shutdown();
                host_exit.await;
                Ok(())
            }
            reason = &mut host_exit => {
                health.set_not_ready(reason.clone());
                scrubber.suspect();
                Err(reason.into())
            }
        }
    });
}

/// Spawns the tasks that route Raft messages, manage Raft groups, and report to the placement driver.
fn spawn_cluster_tasks(
    tasks: &Tasks,
    router: Router,
    groups: GroupManager,
    heartbeat: HeartbeatTask,
    receivers: OutboxReceivers,
) {
    let OutboxReceivers {
        messages,
        unknown_groups,
    } = receivers;
    tasks
        .dependency_group()
        .spawn("router", Kind::Critical, async move {
            router.run(messages).await;
            Ok(())
        });
    let stop = tasks.clone();
    tasks.spawn("groups", Kind::Critical, async move {
        Ok(groups.run(stop, unknown_groups).await?)
    });
    let stop = tasks.clone();
    tasks.spawn("heartbeat", Kind::Critical, async move {
        Ok(heartbeat.run(stop).await?)
    });
}

/// Spawns the periodic tasks that split regions, remove obsolete data and reclaim disk space.
fn spawn_maintenance_tasks(tasks: &Tasks, config: &Config, store: &Store, pd: Pd) {
    let limits = SplitLimits {
        bytes: config.flaredb.region_max_bytes,
        keys: config.flaredb.region_max_keys,
        requests: config.flaredb.region_max_rps,
        period: Duration::from_millis(config.flaredb.split_check_ms.max(MIN_SPLIT_CHECK_MS)),
    };
    let split_store = store.clone();
    let stop = tasks.clone();
    tasks.spawn("split", Kind::Critical, async move {
        Ok(split::run(split_store, pd, limits, stop).await?)
    });

    let sweep_store = store.clone();
    let stop = tasks.clone();
    let period = Duration::from_millis(config.flaredb.sweep_ms.max(MIN_SWEEP_MS));
    tasks.spawn("sweep", Kind::Critical, async move {
        Ok(sweep::run(sweep_store, period, stop).await?)
    });

    let reclaim_store = store.clone();
    let stop = tasks.clone();
    tasks.spawn("disk space", Kind::Critical, async move {
        tokio::select! {
            () = stop.stopping() => {}
            () = crate::disk_space::run(&reclaim_store, period) => {}
        }
        Ok(())
    });
}

async fn spawn_server(
    tasks: &Tasks,
    listener: Listener,
    config: &Config,
    identity: Identity,
    store: Store,
    peers: PeerService,
    health: Health,
) {
    let raft_connections = peers.clone().raft_connections();
    let raft = store.raft.clone();
    let content = ContentService { store: store.clone() };
    let clients =
        TikvServer::new(ApiV1Adapter(TikvService { store })).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let routes = Routes::new(clients)
        .add_service(ContentServer::new(content))
        // After a failed request, TiKV's Go client avoids a store until this service reports SERVING.
        .add_service(health::grpc("tikvpb.Tikv", tasks).await)
        .add_service(PeerServer::new(peers).max_decoding_message_size(MAX_FRAME_BYTES));
    health.set_ready();
    let router = routes
        .into_axum_router()
        .merge(health::router(health))
        .merge(health::sync_latency_router(move || raft.sync_latency()));
    let options = ServeOptions {
        plaintext_loopback: config.flaredb.plaintext_loopback,
        max_connections: MAX_CONNECTIONS,
        drain: DRAIN_TIMEOUT,
        ..ServeOptions::tls(identity, ClientAuth::Required)
    };
    let listener = listener
        .with_dispatch(Dispatch::Inline)
        .with_raw_service(raft_connections);
    let stop = tasks.clone();
    tasks.spawn("port", Kind::Critical, async move {
        Ok(serve(listener, router, options, stop).await?)
    });
}
