//! Starts a FlashDNS process: binds its ports and spawns its tasks.
//!
//! Zones are stored in Chainfire, the cluster's key-value store. The *state task* holds this server's copy of
//! them, and publishes the snapshot from which the listeners answer queries. The *seal key* encrypts the
//! secrets that are stored in Chainfire.

use std::{collections::BTreeSet, io, net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use chainfire_client::Client;
use flashdns_core::{Snapshot, dnssec::roll::Timing};
use flashdns_nameserver::{
    clock::Clock,
    config::{Config, SettingsError, TransfersConfig, Zones},
    context::{ServerContext, UpdateJob},
    dnstap::{self, Tap, TapWriter},
    forward::{self, Forwarder},
    listener::{
        bind,
        certificate::{CertificateError, ServerTls},
        deferred, doh,
        rate_limit::RateLimiter,
        tcp, udp, xdp,
    },
    metrics::Metrics,
    store::{
        cookies::{self, Secrets},
        dnssec::{self, signature_files::SignatureFiles},
        feed, history,
        keys::Keyring,
        parse_cache, persist,
        secondary::SecondaryZones,
        state::State,
        state_task::{EVENT_QUEUE_CAPACITY, Event, StateTask},
    },
    transfer::{
        lag_probe,
        local_address::LocalAddresses,
        notify::{self, ZoneId},
        outbound::{MAX_SIGNING_TRANSFERS, MAX_TRANSFERS},
        secondary,
    },
    update_queue,
    zones::ZoneError,
};
use hearth_disk::durable;
use hearth_seal::{KeyFileError, Sealer};
use hearth_service::{
    SyncArc,
    health::{self, Health},
    server::{BindError, Listener, ServeOptions, serve},
    tasks::{Kind, RoleFuture, TaskError, Tasks, chain},
    tls::{ClientAuth, Identity, TlsError},
};
use iam_client::{Authorizer, AuthorizerConfig};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, mpsc, watch},
};

use crate::{
    api::{self, App},
    updates,
};

/// Maximum number of retries to find a port that is free for both TCP and UDP, when port 0 is configured.
const PORT_ATTEMPTS: usize = 16;

/// Why a server could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid configuration")]
    Settings(#[from] SettingsError),
    #[error("cannot create the zones")]
    Zones(#[from] ZoneError),
    #[error("cannot load the TLS identity")]
    Tls(#[from] TlsError),
    #[error("cannot load `tls_certificate`")]
    Certificate(#[from] CertificateError),
    #[error("cannot load the seal key")]
    Seal(#[from] KeyFileError),
    #[error("invalid Chainfire endpoints")]
    Chainfire(#[source] chainfire_client::Error),
    #[error("cannot listen for DNS on {address}; {}", bind_hint(.source))]
    Dns { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Api(#[from] BindError),
    #[error("cannot generate secrets")]
    Randomness(#[source] io::Error),
    #[error("cannot create the data directory")]
    DataDir(#[source] io::Error),
}

fn bind_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "`hearth doctor` shows which process holds the port",
        io::ErrorKind::PermissionDenied => "a port below 1024 needs CAP_NET_BIND_SERVICE",
        _ => "check the listeners and `public_addresses` in `[flashdns]`",
    }
}

/// The bound sockets on which DNS queries arrive.
#[derive(Debug)]
struct DnsListeners {
    udp: Vec<Arc<std::net::UdpSocket>>,
    /// The interfaces on which AF_XDP takes datagrams before they reach `udp`.
    xdp_interfaces: BTreeSet<String>,
    tcp: Vec<TcpListener>,
    dot: Vec<TcpListener>,
    doh: Vec<doh::DohListener>,
    /// The certificate for DNS over TLS (DoT) and over HTTPS (DoH).
    tls: ServerTls,
    /// The addresses of `udp` and `tcp`.
    plain_addresses: Vec<SocketAddr>,
}

impl DnsListeners {
    async fn bind(config: &Config, identity: &Identity) -> Result<Self, StartError> {
        let mut udp = Vec::new();
        let mut tcp = Vec::new();
        let mut plain_addresses = Vec::new();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = config.flashdns.udp_threads_on(cpus);
        let [listen_dns, listen_dot, listen_doh] = config.flashdns.listeners();
        for &address in &listen_dns {
            let bind_error = |source| StartError::Dns { address, source };
            let (listener, sockets) = bind_tcp_and_udp(address, &listen_dns, threads).map_err(bind_error)?;
            plain_addresses.push(listener.local_addr().map_err(bind_error)?);
            tcp.push(listener);
            udp.extend(sockets.into_iter().map(Arc::new));
        }

        let mut dot = Vec::new();
        let tls = match &config.flashdns.tls_certificate {
            Some(certificate) => ServerTls::load(certificate, config.flashdns.tls_key.as_deref())?,
            None => ServerTls::Cluster(identity.clone()),
        };
        for &address in &listen_dot {
            let bound = bind::tcp(address, &listen_dot);
            dot.push(bound.map_err(|source| StartError::Dns { address, source })?);
        }
        let doh = doh::DohListener::bind_all(listen_doh).await?;
        Ok(Self {
            udp,
            xdp_interfaces: config.flashdns.xdp_interfaces.clone(),
            tcp,
            dot,
            doh,
            tls,
            plain_addresses,
        })
    }

    /// Spawns one task for each socket.
    fn spawn(self, shared: &SyncArc<ServerContext>, identity: &Identity, tasks: &Tasks) {
        for interface in self.xdp_interfaces {
            let task = xdp::run(interface, self.udp.clone(), shared.clone(), tasks.clone());
            tasks.spawn("dns-xdp", Kind::Critical, task);
        }
        for socket in self.udp {
            let task = udp::run(socket, shared.clone(), tasks.clone());
            tasks.spawn("dns-udp", Kind::Critical, task);
        }
        for listener in self.tcp {
            let tls = None;
            let task = tcp::run(listener, tls, shared.clone(), tasks.clone());
            tasks.spawn("dns-tcp", Kind::Critical, task);
        }
        for listener in self.dot {
            let tls = Some(self.tls.clone());
            let task = tcp::run(listener, tls, shared.clone(), tasks.clone());
            tasks.spawn("dns-tls", Kind::Critical, task);
        }
        for listener in self.doh {
            let task = doh::run(
                listener,
                self.tls.clone(),
                identity.clone(),
                shared.clone(),
                tasks.clone(),
            );
            tasks.spawn("dns-https", Kind::Critical, task);
        }
    }
}

/// A server whose ports are bound.
#[derive(Debug)]
pub struct Server {
    identity: Identity,
    client: Client,
    api_listener: Listener,
    dns_listeners: DnsListeners,
    /// The zone data, which [`Self::start`] hands to the state task.
    state: State,
    /// The zones that the configuration defines: the cluster's domain and its reverse zones.
    zones: Arc<Zones>,
    authorizer_config: AuthorizerConfig,
    data_dir: std::path::PathBuf,
    /// What the listeners and the other tasks share.
    shared: SyncArc<ServerContext>,
    health: Health,
    /// Encrypts with the seal key, if one is configured.
    sealer: Option<Arc<Sealer>>,
    /// Dynamic updates that the listeners have received.
    update_jobs: mpsc::Receiver<UpdateJob>,
    /// Queries that the listeners hand over to be forwarded to an upstream server.
    forward_jobs: mpsc::Receiver<forward::Job>,
    dnstap_writer: Option<TapWriter>,
    transfers_config: TransfersConfig,
    /// The intervals of DNSSEC key rollovers.
    rollover_timing: Timing,
    /// Whether creating a key needs a token that was issued for creating credentials.
    keys_need_credentials_token: bool,
}

impl Server {
    /// Validates the configuration, loads the saved state and binds every port. Nothing is served until
    /// [`Self::start`].
    pub async fn bind(config: &Config) -> Result<Self, StartError> {
        let zones = Arc::new(config.flashdns.zones()?);
        let identity = Identity::load(&config.tls)?;
        let client = Client::connect(&config.chainfire_client, Some(identity.clone()))
            .map_err(StartError::Chainfire)?;
        let metrics = Metrics::default();
        let health = Health::new(&config.service.name);
        health.register(|registry| metrics.register(registry));
        let data_dir = config.service.data_dir.clone();
        durable::create_dir_all(&data_dir, durable::DEFAULT_DIR_MODE).map_err(StartError::DataDir)?;
        let sealer = match &config.flashdns.seal_key_file {
            Some(path) => Some(Arc::new(Sealer::load(path)?)),
            None => None,
        };
        let response_rate = &config.flashdns.response_rate;
        let transfer_networks = config
            .flashdns
            .transfers
            .networks()
            .map_err(SettingsError::from)?;
        let mut state = State::new(zones.clone(), metrics.clone(), sealer.clone())?;
        let authorizer_config = AuthorizerConfig::new(&config.flashdns.aegis_url, &config.flashdns.domain);
        restore_saved_state(&mut state, &data_dir, &zones);

        let dns_listeners = DnsListeners::bind(config, &identity).await?;
        let api_listener = Listener::bind_with(config.flashdns.listen_api, config.service.address).await?;

        // Build the context that the listeners share.
        let published = Arc::new(ArcSwap::from_pointee(Snapshot::default()));
        let (updates, update_jobs) = mpsc::channel(update_queue::QUEUE_CAPACITY);
        // DNS cookies use a secret of this process until the shared secret has been loaded from Chainfire.
        let process_secrets = Secrets::process_local().map_err(StartError::Randomness)?;
        let cookies = Arc::new(ArcSwap::from_pointee(process_secrets));
        let secondaries: Arc<ArcSwap<SecondaryZones>> = Arc::default();
        let (forwarder, forward_jobs) = Forwarder::new(
            &config.flashdns,
            &dns_listeners.plain_addresses,
            zones.all(),
            secondaries.clone(),
            published.clone(),
            cookies.clone(),
            metrics.clone(),
        )?;
        // If query logging is configured, the listeners write to `tap`, and a task runs `dnstap_writer`.
        let dnstap = config.flashdns.dnstap_socket.clone().map(|socket| {
            let server_name = config.service.name.clone();
            Tap::new(socket, server_name, metrics.dnstap_dropped.clone())
        });
        let (tap, dnstap_writer) = dnstap.unzip();
        let shared = SyncArc::new(ServerContext {
            notifies: Default::default(),
            remotes: Default::default(),
            local_addresses: LocalAddresses::new(&config.flashdns),
            rotates_addresses: config.flashdns.rotate_addresses,
            server_id: config.flashdns.effective_server_id()?,
            tap,
            forwarder,
            zones: zones.clone(),
            primaries: Arc::default(),
            updates,
            published,
            secondaries,
            metrics,
            keys: Arc::default(),
            authorizer: std::sync::OnceLock::new(),
            cookies,
            response_rate: RateLimiter::new(response_rate).map_err(SettingsError::from)?,
            proxy_networks: config.flashdns.proxy_networks.clone(),
            journal: state.journal(),
            transfer_networks,
            transfers: Semaphore::new(MAX_TRANSFERS),
            signing_transfers: Semaphore::new(MAX_SIGNING_TRANSFERS),
            primary_transfers: Semaphore::new(MAX_TRANSFERS),
            signing_queue: Default::default(),
            backlogs: Default::default(),
            signing_progress: Default::default(),
            xdp: Default::default(),
            clock: Clock::default(),
        });

        Ok(Self {
            identity,
            client,
            api_listener,
            dns_listeners,
            state,
            zones,
            authorizer_config,
            data_dir,
            shared,
            health,
            sealer,
            update_jobs,
            forward_jobs,
            dnstap_writer,
            transfers_config: config.flashdns.transfers.clone(),
            rollover_timing: config.flashdns.dnssec.timing(),
            keys_need_credentials_token: config.flashdns.keys_need_credentials_token,
        })
    }

    /// Returns the bound addresses for plain DNS, in configuration order.
    #[must_use]
    pub fn dns_addresses(&self) -> &[SocketAddr] {
        &self.dns_listeners.plain_addresses
    }

    /// Returns the bound addresses for DNS over TLS.
    #[must_use]
    pub fn dot_addresses(&self) -> Vec<SocketAddr> {
        let addresses = self
            .dns_listeners
            .dot
            .iter()
            .filter_map(|listener| listener.local_addr().ok());
        addresses.collect()
    }

    /// Returns the bound addresses for DNS over HTTPS.
    #[must_use]
    pub fn doh_addresses(&self) -> Vec<SocketAddr> {
        self.dns_listeners
            .doh
            .iter()
            .map(|listener| listener.address)
            .collect()
    }

    /// Returns the bound address of the API.
    #[must_use]
    pub fn api_address(&self) -> SocketAddr {
        self.api_listener.local_addr()
    }

    /// Returns the clock that signatures and key rollovers use. It can be offset from the system clock.
    #[must_use]
    pub fn clock(&self) -> Clock {
        self.shared.clock.clone()
    }

    /// Spawns all tasks in the group `tasks` and returns. The API authorizes requests with `authorizer`. If
    /// that is `None`, the API starts its own, which watches the policy of Aegis, the identity service. DNS
    /// queries need no authorizer.
    pub fn start(self, tasks: &Tasks, authorizer: Option<Authorizer>) {
        // The state task's input.
        let (events, events_rx) = mpsc::channel::<Event>(EVENT_QUEUE_CAPACITY);
        // The state task's requests for writes to Chainfire.
        let (serial_marker_requests, serial_marker_requests_rx) = watch::channel(0);
        let (settle_requests, settle_requests_rx) = watch::channel(0);
        // The state task's announcements of the current serial and of each new snapshot.
        let (serial, serial_rx) = watch::channel(0);
        let (snapshots, snapshots_rx) = watch::channel(());

        // Two tasks load zones and send them to the state task as events: `secondaries` transfers zones from
        // other servers, and `feed` watches Chainfire.
        let refresh_context = secondary::RefreshContext::new(
            self.shared.clone(),
            events.clone(),
            &self.data_dir,
            tasks.clone(),
        );
        tasks.spawn(
            "secondaries",
            Kind::Critical,
            secondary::run(refresh_context, snapshots_rx.clone()),
        );
        let signature_files = SignatureFiles::new(&self.data_dir);
        let state_task = StateTask {
            state: self.state,
            // No replacement for `state` is being rebuilt from history yet.
            next: None,
            published: self.shared.published.clone(),
            metrics: self.shared.metrics.clone(),
            health: self.health.clone(),
            dir: self.data_dir,
            serial_marker: serial_marker_requests,
            settle: settle_requests,
            serial,
            keys: self.shared.keys.clone(),
            primaries: self.shared.primaries.clone(),
            cookies: self.shared.cookies.clone(),
            secondaries: self.shared.secondaries.clone(),
            snapshots,
            // One flag for each of the two Chainfire watches in `feed`. Neither has started yet.
            live: [false; 2],
            waiters: Vec::new(),
        };
        tasks.spawn("state", Kind::Critical, state_task.run(events_rx, tasks.clone()));
        let feed = feed::run(self.client.clone(), events.clone(), tasks.clone());
        tasks.spawn("feed", Kind::Critical, feed);

        // The serial of the configured zones follows Chainfire's revisions, and must be the same on all
        // servers. A deletion leaves no entry behind, so `mark` records its revision for servers that start
        // later.
        let task = feed::run_serial_marker(self.client.clone(), serial_marker_requests_rx, tasks.clone());
        tasks.spawn("mark", Kind::Critical, task);
        // After changes have arrived out of order, `settle` makes a write that moves all servers to the same
        // new serial.
        let task = feed::settle(self.client.clone(), settle_requests_rx, tasks.clone());
        tasks.spawn("settle", Kind::Critical, task);

        // Supporting tasks. Those that store secrets need the seal key.
        if let Some(sealer) = self.sealer.clone() {
            let task = cookies::run_rotation(self.client.clone(), sealer, tasks.clone());
            tasks.spawn("cookies", Kind::Critical, task);
        }
        let task = deferred::run(self.shared.clone(), self.forward_jobs, tasks.clone());
        tasks.spawn("forward", Kind::Critical, task);
        if let Some(writer) = self.dnstap_writer {
            tasks.spawn("dnstap", Kind::Critical, dnstap::run(writer, tasks.clone()));
        }
        let task = history::run_trimming(self.client.clone(), tasks.clone());
        tasks.spawn("history", Kind::Critical, task);
        if let Some(sealer) = self.sealer.clone() {
            let clock = self.shared.clock.clone();
            let timing = self.rollover_timing;
            let task = dnssec::rollover::run(self.client.clone(), sealer, clock, timing, tasks.clone());
            tasks.spawn("dnssec", Kind::Critical, task);
            let task = dnssec::presign::run(
                self.shared.clone(),
                signature_files,
                snapshots_rx.clone(),
                tasks.clone(),
            );
            tasks.spawn("signer", Kind::Critical, task);
        }
        let task = flashdns_nameserver::listener::signing::run(self.shared.clone(), tasks.clone());
        tasks.spawn("query signer", Kind::Critical, task);
        let record_zones =
            feed::record_configured_zones(self.client.clone(), Zones::clone(&self.zones), tasks.clone());
        tasks.spawn("zones", Kind::Background, record_zones);

        let (notify_requests, notify_requests_rx) = mpsc::channel(notify::REQUEST_QUEUE_CAPACITY);
        // A drill is a trial restore of a cluster that is still running. The zones' secondaries belong to
        // that original cluster, so the drill must not notify them.
        if !self.identity.is_drill() {
            let task = notify::run(
                self.shared.clone(),
                self.transfers_config,
                snapshots_rx,
                notify_requests_rx,
                tasks.clone(),
            );
            tasks.spawn("notify", Kind::Critical, task);
            let task = lag_probe::run(self.shared.clone(), tasks.clone());
            tasks.spawn("secondary-lag", Kind::Critical, task);
        }

        self.dns_listeners.spawn(&self.shared, &self.identity, tasks);

        let api = ApiTask {
            zones: self.zones,
            client: self.client,
            state_events: events,
            published: self.shared.published.clone(),
            keys: self.shared.keys.clone(),
            sealer: self.sealer,
            shared: self.shared,
            update_jobs: self.update_jobs,
            authorizer,
            authorizer_config: self.authorizer_config,
            listener: self.api_listener,
            identity: self.identity,
            health: self.health,
            rollover_timing: self.rollover_timing,
            notify_requests,
            serial_changes: serial_rx,
            keys_need_credentials_token: self.keys_need_credentials_token,
        };
        tasks.spawn("api", Kind::Critical, api.run(tasks.clone()));
    }
}

/// The inputs of the task that serves the REST API.
struct ApiTask {
    zones: Arc<Zones>,
    client: Client,
    state_events: mpsc::Sender<Event>,
    published: Arc<ArcSwap<Snapshot>>,
    keys: Arc<ArcSwap<Keyring>>,
    sealer: Option<Arc<Sealer>>,
    shared: SyncArc<ServerContext>,
    update_jobs: mpsc::Receiver<UpdateJob>,
    authorizer: Option<Authorizer>,
    authorizer_config: AuthorizerConfig,
    listener: Listener,
    identity: Identity,
    health: Health,
    rollover_timing: Timing,
    keys_need_credentials_token: bool,
    notify_requests: mpsc::Sender<ZoneId>,
    /// Wakes the background tasks when the serial of the configured zones changes.
    serial_changes: watch::Receiver<u32>,
}

impl ApiTask {
    async fn run(self, tasks: Tasks) -> Result<(), TaskError> {
        let authorizer = match self.authorizer {
            Some(injected) => injected,
            None => Authorizer::start(self.client.clone(), self.authorizer_config, &tasks).await?,
        };
        // The DNS listeners are already running, and get the authorizer only now.
        self.shared.authorizer.get_or_init(|| authorizer.clone());
        let app = App {
            zones: self.zones,
            store: self.client,
            tasks: tasks.clone(),
            state_task: self.state_events,
            published: self.published,
            authorizer,
            keys_need_credentials_token: self.keys_need_credentials_token,
            readers: App::readers(),
            keys: self.keys,
            secondaries: self.shared.secondaries.clone(),
            sealer: self.sealer,
            clock: self.shared.clock.clone(),
            signing_progress: self.shared.signing_progress.subscribe(),
            timing: self.rollover_timing,
            notify_requests: self.notify_requests,
            primaries: self.shared.primaries.clone(),
            zone_locks: Arc::default(),
            ledger: Arc::default(),
        };

        // The background tasks that change zones.
        let task = api::transfer_inputs::run(
            app.clone(),
            self.shared.clone(),
            self.serial_changes.clone(),
            tasks.clone(),
        );
        tasks.spawn("transfer-inputs", Kind::Critical, task);
        let task = api::maintenance::run(app.clone(), self.serial_changes, tasks.clone());
        tasks.spawn("maintenance", Kind::Critical, task);
        tasks.spawn(
            "store-quota",
            Kind::Background,
            api::quota::track_store_quota(app.clone(), tasks.clone()),
        );
        let monitor_routes = api::health::router(app.clone(), self.shared.clone());
        let task = updates::run(app.clone(), self.shared, self.update_jobs, tasks.clone());
        tasks.spawn("updates", Kind::Critical, task);

        let extra_routes =
            health::router(self.health).merge(iam_client::projects::service::router(app.clone()));
        let router = api::router(app, &tasks, extra_routes.merge(monitor_routes));
        let options = ServeOptions::tls(self.identity, ClientAuth::Optional);
        Ok(serve(self.listener, router, options, tasks).await?)
    }
}

/// Loads the state that an earlier run saved on disk, so that queries are answered before Chainfire responds.
fn restore_saved_state(state: &mut State, data_dir: &std::path::Path, zones: &Arc<Zones>) {
    match persist::load(data_dir) {
        Ok(Some(saved)) => {
            tracing::info!(revision = saved.serial_revision, "answering from the saved state");
            let parsed = parse_cache::load(data_dir, zones, &saved.entries);
            state.restore(saved, parsed);
            state.restore_signatures(&SignatureFiles::new(data_dir));
        }
        Ok(None) => {}
        Err(error) => {
            let data_dir = data_dir.display();
            tracing::error!(folder = %data_dir, error = %chain(&error), "starting without the saved state");
        }
    }
}

/// Binds an address for TCP, and for UDP with one socket per thread. With port 0, both protocols get the same
/// port. `all_addresses` decides whether `[::]` also accepts IPv4; see [`bind::tcp`].
fn bind_tcp_and_udp(
    address: SocketAddr,
    all_addresses: &[SocketAddr],
    threads: usize,
) -> io::Result<(TcpListener, Vec<std::net::UdpSocket>)> {
    let mut attempt = 0;
    loop {
        let listener = bind::tcp(address, all_addresses)?;
        let bound = listener.local_addr()?;
        let sockets: io::Result<Vec<_>> = (0..threads).map(|_| bind::udp(bound)).collect();
        match sockets {
            Ok(sockets) => return Ok((listener, sockets)),
            // The port that the kernel chose for TCP may be taken for UDP, so try another.
            Err(_) if address.port() == 0 && attempt < PORT_ATTEMPTS => attempt += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Runs a FlashDNS process until its tasks are asked to stop.
///
/// # Errors
/// Returns [`StartError`] if the server cannot start. Later failures end the task group.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<StartError> {
    Box::pin(async move {
        let server = Server::bind(&config).await?;
        tracing::info!(dns = ?server.dns_addresses(), api = %server.api_address(), "listening");
        let authorizer = None;
        server.start(&tasks, authorizer);
        tasks.stopping().await;
        Ok(())
    })
}
