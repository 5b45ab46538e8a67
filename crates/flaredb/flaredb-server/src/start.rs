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
use flaredb_client::{Fates, Pd};
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Dispatch, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use kv_engine::{Engine, EngineConfig};
use raft_host::{DefaultFileSystem, HostConfig, HostHandle, OpenError};
use tokio::time::sleep;
use tonic::service::Routes;

use crate::config::Config;
use crate::content::ContentService;
use crate::groups::{self, Groups};
use crate::handover::WriteGate;
use crate::heartbeat::Heart;
use crate::identity::{self, StoreFile};
use crate::machine::Shared;
use crate::merge::Merger;
use crate::metrics::Metrics;
use crate::outbox::{Addresses, Ends, MAX_FRAME_BYTES, Outbox, Router, STORE_IDENTITY};
use crate::peers::PeerService;
use crate::rules::Rules;
use crate::service::TikvService;
use crate::split::{self, Limits};
use crate::store::{Inner, MAX_ENTRY_BYTES, Store};
use crate::sweep;
use crate::tables::{StorageError, Tables};
use crate::version1::Version1;
use crate::waiters::Waiters;

const MAX_CONNECTIONS: usize = 4096;
/// Maximum size of a gRPC message. It is far above the largest write, because one message carries many
/// requests, and an oversized message ends its stream along with all other requests on it.
const MAX_MESSAGE_BYTES: usize = 512 << 20;
/// Time for requests to finish at shutdown. It always runs out, because the streams from other stores never
/// end.
const DRAIN: Duration = Duration::from_secs(1);
/// Delay between attempts to get a store ID from the placement driver.
const JOIN_PAUSE: Duration = Duration::from_millis(500);
/// Length of a Raft tick. It is long because ten heartbeats per second for each region would be most of an
/// idle store's work.
const TICK: Duration = Duration::from_millis(200);
const ELECTION_TICKS: usize = 10;
const HEARTBEAT_TICKS: usize = 4;
const LEASE_TICKS: u64 = 6;
const REQUEST_TIMEOUT_TICKS: u64 = 25;
const MEMTABLE_BYTES: u64 = 8 << 20;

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
    Folder { path: PathBuf, source: std::io::Error },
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
}

impl From<StorageError> for ServerError {
    fn from(error: StorageError) -> ServerError {
        ServerError::State(error.to_string())
    }
}

/// Starts a store in the task group and returns once it is serving. The store runs until the group stops.
///
/// The returned error covers only startup. A later error fails one of the group's critical tasks.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.own().path;
        if found != STORE_IDENTITY {
            return Err(ServerError::Identity { found });
        }
        let port = Listener::bind_with(config.flaredb.listen, config.service.address).await?;
        let dir = config.service.data_dir.clone();
        let folder = |path: PathBuf| move |source| ServerError::Folder { path, source };
        let mut file = identity::load(&dir, rand::random()).map_err(folder(dir.join("store")))?;
        let pd = Pd::connect(&config.flaredb.pd, Some(identity.clone()))?;
        let mut join = JoinRequest {
            name: config.flaredb.store.clone(),
            disk: file.disk,
            address: config.flaredb.address(config.service.address),
            store: file.store,
            zone: config.flaredb.zone.clone(),
        };
        let addresses = Addresses::default();
        if file.store == 0 {
            let Some(reply) = enlist(&pd, &join, &tasks).await? else {
                return Ok(());
            };
            file.store = reply.store;
            file.cluster = reply.cluster;
            identity::save(&dir, &file).map_err(folder(dir.join("store")))?;
            join.store = file.store;
        }
        let (outbox, ends) = Outbox::new(addresses.clone());
        let opened = open(&config, &file, outbox, &addresses).await?;
        let rules = Rules::load(&dir, &config.flaredb.access).map_err(folder(dir.join("rules")))?;
        let store = Store::new(Inner {
            id: file.store,
            cluster: file.cluster,
            tables: opened.tables,
            shared: opened.shared,
            raft: opened.raft,
            rules,
            pd: pd.clone(),
            fates: Fates::new(pd.clone(), Some(identity.clone())),
            metrics: Metrics::default(),
            waiters: Waiters::default(),
            writes: WriteGate::new(),
            checked: AtomicU64::new(0),
        });
        let own = Sender {
            cluster: file.cluster,
            store: file.store,
        };
        let health = Health::new(&config.service.name);
        store.metrics.register(&health);
        // Raft, the router and the listener must keep running during shutdown until leadership has been
        // transferred.
        let foundation = tasks.foundation();
        supervise(&foundation, &store, &health);
        let router = Router {
            own,
            identity: identity.clone(),
            addresses: addresses.clone(),
            raft: store.raft.clone(),
            tasks: foundation.clone(),
        };
        let groups = Groups {
            store: store.clone(),
            addresses: addresses.clone(),
            pd: pd.clone(),
            running: opened.running,
            standing: BTreeMap::new(),
            looked: 0,
            looked_asleep: 0,
        };
        let merger = Merger::new(store.clone(), identity.clone(), addresses.clone());
        crate::rebuild::spawn(&tasks, store.clone(), join.clone(), dir.clone());
        let heart = Heart {
            store: store.clone(),
            pd: pd.clone(),
            addresses,
            identity: identity.clone(),
            join,
            cluster: file.cluster,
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
        work(&tasks, router, groups, heart, ends);
        let limits = Limits {
            bytes: config.flaredb.region_max_bytes,
            keys: config.flaredb.region_max_keys,
            requests: config.flaredb.region_max_rps,
            period: Duration::from_millis(config.flaredb.split_check_ms.max(100)),
        };
        let splitter = store.clone();
        let stop = tasks.clone();
        tasks.spawn("split", Kind::Critical, async move {
            Ok(split::run(splitter, pd, limits, stop).await?)
        });
        let sweeper = store.clone();
        let stop = tasks.clone();
        let period = Duration::from_millis(config.flaredb.sweep_ms.max(1_000));
        tasks.spawn("sweep", Kind::Critical, async move {
            Ok(sweep::run(sweeper, period, stop).await?)
        });
        let owner = store.clone();
        let stop = tasks.clone();
        tasks.spawn("disk space", Kind::Critical, async move {
            tokio::select! {
                () = stop.stopping() => {}
                () = crate::disk_space::run(&owner, period) => {}
            }
            Ok(())
        });
        serve_in(&foundation, port, &config, identity, store, own, health).await;
        tracing::info!(
            store = file.store,
            name = config.flaredb.store,
            "FlareDB store started"
        );
        Ok(())
    })
}

/// Asks the placement driver for a store ID until it assigns one. Returns `None` if the process shuts down
/// first.
async fn enlist(pd: &Pd, join: &JoinRequest, tasks: &Tasks) -> Result<Option<JoinReply>, ServerError> {
    let mut told = false;
    loop {
        let joined = tokio::select! {
            () = tasks.stopping() => return Ok(None),
            joined = pd.join(join) => joined,
        };
        match joined {
            Ok(reply) if reply.store != 0 => return Ok(Some(reply)),
            Ok(_) => {}
            Err(flaredb_client::Error::Refused(why) | flaredb_client::Error::Invalid(why)) => {
                return Err(ServerError::Refused(why));
            }
            Err(error) if !told => {
                tracing::info!(%error, "waiting for the placement driver");
                told = true;
            }
            Err(_) => {}
        }
        sleep(JOIN_PAUSE).await;
    }
}

/// Converts a duration to Raft ticks. The result is at least 1.
fn ticks(time: Duration) -> u64 {
    let ticks = time.as_millis() / TICK.as_millis();
    u64::try_from(ticks).unwrap_or(u64::MAX).max(1)
}

struct Opened {
    tables: Tables,
    shared: std::sync::Arc<Shared>,
    raft: HostHandle,
    running: BTreeSet<u64>,
}

/// Opens the engine and the Raft log. Both may replay for a long time, so this runs on a blocking thread.
async fn open(
    config: &Config,
    file: &StoreFile,
    outbox: Outbox,
    addresses: &Addresses,
) -> Result<Opened, ServerError> {
    let dir = config.service.data_dir.clone();
    let addresses = addresses.clone();
    let node = file.store;
    let keep_entries = config.flaredb.keep_log_entries;
    let sleep_after = Duration::from_millis(config.flaredb.sleep_after_ms);
    let lease_ticks = if config.flaredb.lease_reads {
        LEASE_TICKS
    } else {
        0
    };
    let sleep_ticks = (!sleep_after.is_zero()).then(|| ticks(sleep_after));
    let engine = EngineConfig {
        cache_bytes: config.flaredb.cache_bytes,
        memtable_bytes: MEMTABLE_BYTES,
        ..EngineConfig::default()
    };
    let opened = tokio::task::spawn_blocking(move || {
        let state = dir.join("state");
        let engine = Engine::open(&state, &engine).map_err(StorageError::from)?;
        let tables = Tables::open(engine)?;
        crate::rebuild::finish(&dir, node, &tables).map_err(|error| ServerError::State(error.to_string()))?;
        let shared = std::sync::Arc::new(Shared::default());
        let regions = tables.regions()?;
        let running = regions.iter().map(|region| region.id).collect();
        let groups = regions
            .iter()
            .map(|region| groups::config(region, &tables, &shared, &addresses))
            .collect::<Result<Vec<_>, _>>()?;
        let host = HostConfig {
            node,
            log_dir: dir.join("raft"),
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
        Ok(Opened {
            tables,
            shared,
            raft,
            running,
        })
    });
    opened
        .await
        .unwrap_or_else(|error| Err(ServerError::State(format!("opening it failed: {error}"))))
}

/// Spawns a critical task that fails when the Raft host stops unexpectedly, which ends the process. At
/// shutdown it stops the host.
fn supervise(tasks: &Tasks, store: &Store, health: &Health) {
    let stop = tasks.clone();
    let raft = store.raft.clone();
    let health = health.clone();
    tasks.spawn("raft", Kind::Critical, async move {
        let mut failed = raft.failed();
        let ended = async {
            // The channel closes when the host ends in any way.
            while failed.changed().await.is_ok() {
                if let Some(fatal) = failed.borrow_and_update().clone() {
                    return fatal.what;
                }
            }
            "the raft host has ended".to_owned()
        };
        tokio::pin!(ended);
        tokio::select! {
            () = stop.stopping() => {
                raft.shutdown();
                ended.await;
                Ok(())
            }
            reason = &mut ended => {
            health.not_ready(reason.clone());
            Err(reason.into())
            }
        }
    });
}

fn work(tasks: &Tasks, router: Router, groups: Groups, heart: Heart, ends: Ends) {
    let Ends { messages, unknown } = ends;
    tasks.foundation().spawn("router", Kind::Critical, async move {
        router.run(messages).await;
        Ok(())
    });
    let stop = tasks.clone();
    tasks.spawn("groups", Kind::Critical, async move {
        Ok(groups.run(stop, unknown).await?)
    });
    let stop = tasks.clone();
    tasks.spawn(
        "heartbeat",
        Kind::Critical,
        async move { Ok(heart.run(stop).await?) },
    );
}

async fn serve_in(
    tasks: &Tasks,
    port: Listener,
    config: &Config,
    identity: Identity,
    store: Store,
    own: Sender,
    health: Health,
) {
    let peers = PeerService {
        own,
        raft: store.raft.clone(),
        tables: store.tables.clone(),
    };
    let raft = store.raft.clone();
    let content = ContentService { store: store.clone() };
    let clients =
        TikvServer::new(Version1(TikvService { store })).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let routes = Routes::new(clients)
        .add_service(ContentServer::new(content))
        // After a failed request client-go does not use a store again until this says SERVING.
        .add_service(health::grpc("tikvpb.Tikv", tasks).await)
        .add_service(PeerServer::new(peers).max_decoding_message_size(MAX_FRAME_BYTES));
    health.ready();
    let router = routes
        .into_axum_router()
        .merge(health::router(health))
        .merge(health::sync_latency_router(move || raft.sync_latency()));
    let options = ServeOptions {
        plaintext_loopback: config.flaredb.plaintext_loopback,
        max_connections: MAX_CONNECTIONS,
        drain: DRAIN,
        ..ServeOptions::tls(identity, ClientAuth::Required)
    };
    let port = port.with_dispatch(Dispatch::Inline);
    let stop = tasks.clone();
    tasks.spawn("port", Kind::Critical, async move {
        Ok(serve(port, router, options, stop).await?)
    });
}
