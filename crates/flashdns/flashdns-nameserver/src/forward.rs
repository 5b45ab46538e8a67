//! Forwards queries for external names to upstream resolvers, for clients such as guests (tenants' VMs) that
//! use FlashDNS as their only resolver.
//!
//! ```text
//!   query ──> local zones ──> answer is incomplete ──> cache ── hit ──> reply
//!                                                        └── miss ──> upstream (UDP, then TCP) ──> reply
//! ```
//!
//! A local answer is incomplete in three cases: no local zone has the name, the answer ends in a CNAME to an
//! external name, or it needs the addresses of an external ALIAS target. The first two are forwarded only for
//! the configured client networks. ALIAS targets are resolved for every client, because the result is part of
//! an authoritative answer. A UDP thread must not wait for an upstream, so it queues a [`Job`] instead.
//! An ALIAS record gives its name the addresses of another name, the target.
//!
//! Concurrent identical queries share one upstream request. Names in locally served zones are never
//! forwarded, whether or not they exist. CNAME chains are followed here, because stub resolvers do not follow
//! them.

use std::{
    cell::OnceCell,
    collections::HashMap,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use flashdns_core::{
    Addresses, DnsName, ExternalTarget, Guest, Outcome, QueryContext, Rtype, Snapshot, Transport,
    address_set::UNKNOWN_CLIENT,
    answer_with_context,
    forward::{Cache, ForwardQuery, UpstreamResponse, UpstreamResponseError, may_end_in_unresolved_cname},
    limits::MAX_UDP_REPLY,
};
use hearth_service::clock::now_s;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Semaphore, broadcast, mpsc},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    client::{Client, ClientLimiter, ClientPermit, own_address},
    config::{FlashDnsConfig, SettingsError},
    listener::datagram::ReplySocket,
    metrics::{ForwardLabels, Metrics},
    network::{Network, covers, parse_address},
    rotation::rotate,
    store::{
        cookies::{self, Secrets},
        secondary::SecondaryZones,
    },
    transfer::local_address::is_local,
};

/// Maximum number of jobs waiting to start.
const JOB_QUEUE_CAPACITY: usize = 512;
/// Queries in progress per client, so that one client cannot starve the others.
const MAX_PER_CLIENT: usize = 64;
/// Maximum concurrent upstream queries per route. The limit is per route so that one zone's unresponsive
/// upstreams do not block the others.
const MAX_QUERIES_PER_ROUTE: usize = 256;
/// Approximate size limit of the answer cache.
const CACHE_BYTES: usize = 16 << 20;
/// How long to wait for an upstream's reply before trying the next upstream.
const UDP_TIMEOUT: Duration = Duration::from_millis(1500);
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of sequential upstream attempts for one query.
const MAX_ATTEMPTS: usize = 4;
/// Maximum number of lookups while following a CNAME chain from zone to zone.
const MAX_CHAIN_LOOKUPS: usize = 8;
/// The age of an answer whose TTLs need no further reduction.
const FRESH_AGE_S: u32 = 0;
/// The host's resolver configuration (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Minimum time between two reads of [`RESOLV_CONF`].
const RESOLV_CONF_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The servers to which a zone's queries are forwarded.
#[derive(Debug)]
enum Upstreams {
    Configured(Vec<SocketAddr>),
    System(Mutex<ResolvConf>),
}

/// The servers that [`RESOLV_CONF`] listed when it was last read.
#[derive(Debug, Default)]
struct ResolvConf {
    read_at: Option<Instant>,
    servers: Vec<SocketAddr>,
}

impl ResolvConf {
    fn current_servers(&mut self) -> Vec<SocketAddr> {
        let is_stale = self
            .read_at
            .is_none_or(|read_at| read_at.elapsed() > RESOLV_CONF_RELOAD_INTERVAL);
        if is_stale {
            let text = fs::read_to_string(RESOLV_CONF).unwrap_or_default();
            self.read_at = Some(Instant::now());
            self.servers = parse_resolv_conf(&text);
        }
        self.servers.clone()
    }
}

/// The upstreams for the names in one zone. The route for the root zone is the default.
#[derive(Debug)]
struct Route {
    zone: DnsName,
    upstreams: Upstreams,
    /// Index of the upstream that last answered successfully.
    preferred_index: AtomicUsize,
    /// Limits concurrent queries to these upstreams.
    permits: Semaphore,
}

impl Route {
    fn new(zone: DnsName, upstreams: Upstreams) -> Self {
        Self {
            zone,
            upstreams,
            preferred_index: AtomicUsize::new(0),
            permits: Semaphore::new(MAX_QUERIES_PER_ROUTE),
        }
    }
}

/// The part of a client's query that still has to be resolved.
#[derive(Debug)]
pub struct PendingQuery {
    upstream_query: ForwardQuery,
    /// The CNAME chain that has been resolved so far.
    partial_answer: UpstreamResponse,
}

impl PendingQuery {
    /// Creates a query of which nothing has been resolved yet.
    fn new(upstream_query: ForwardQuery) -> Self {
        Self {
            upstream_query,
            partial_answer: UpstreamResponse::default(),
        }
    }
}

/// The lookup that must complete before a query can be answered.
#[derive(Debug)]
pub enum PendingLookup {
    /// The query is forwarded upstream.
    Forward(PendingQuery),
    /// The addresses of an external ALIAS target are needed.
    Alias(DnsName, Rtype),
}

/// A query that cannot be answered yet.
#[derive(Debug)]
pub struct Job {
    pub lookup: PendingLookup,
    pub query: Vec<u8>,
    pub socket: ReplySocket,
    pub client: Client,
    /// Counts the job against [`MAX_PER_CLIENT`].
    pub(crate) permit: ClientPermit,
}

/// The client for which a name is resolved, as far as that decides what the local zones answer.
#[derive(Clone, Copy)]
struct Requester<'a> {
    guest: Option<&'a Guest>,
    address: IpAddr,
}

impl<'a> Requester<'a> {
    fn of(client: &'a Client) -> Self {
        Self {
            guest: client.guest.as_ref(),
            address: own_address(client.address),
        }
    }

    /// For a lookup of the server's own. Its result may reach anyone, so it must not come from a zone that
    /// only certain addresses may query.
    fn without_address(guest: Option<&'a Guest>) -> Self {
        Self {
            guest,
            address: UNKNOWN_CLIENT,
        }
    }
}

/// A caching forwarder for external names.
#[derive(Debug)]
pub struct Forwarder {
    networks: Vec<Network>,
    /// Sorted by descending zone name length, so that the first match is the most specific.
    routes: Vec<Route>,
    /// Zones that are served locally. Names in these zones, or in secondary zones, are never forwarded, even
    /// while they cannot be answered. A secondary zone is a local copy of another server's zone.
    local_zones: Vec<DnsName>,
    secondaries: Arc<ArcSwap<SecondaryZones>>,
    /// The snapshot from which the local zones are answered.
    snapshot: Arc<ArcSwap<Snapshot>>,
    /// This server's listen addresses. They are skipped as upstreams, to prevent forwarding loops.
    own_addresses: Vec<SocketAddr>,
    rotates_addresses: bool,
    server_id: Option<String>,
    cache: Mutex<Cache>,
    /// Upstream queries in progress, each with the channel on which identical queries wait for the answer.
    in_flight: Mutex<HashMap<ForwardQuery, broadcast::Sender<Arc<UpstreamResponse>>>>,
    jobs: mpsc::Sender<Job>,
    /// Enforces [`MAX_PER_CLIENT`].
    client_limiter: Arc<ClientLimiter>,
    cookies: Arc<ArcSwap<Secrets>>,
    metrics: Metrics,
}

/// A forwarder and its job queue, which [`crate::listener::deferred`] consumes.
type ForwarderAndJobs = (Arc<Forwarder>, mpsc::Receiver<Job>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn parse_upstreams(texts: &[String]) -> Result<Vec<SocketAddr>, SettingsError> {
    let address = |text: &String| parse_address(text).ok_or_else(|| SettingsError::Upstream(text.clone()));
    texts.iter().map(address).collect()
}

/// Scopes a guest's query to the guest's project, so that tenants do not share cache entries. The age of a
/// shared entry would reveal which names other tenants look up.
fn for_guest(query: ForwardQuery, guest: Option<&Guest>) -> ForwardQuery {
    query.for_tenant(guest.map(|guest| &guest.zone))
}

impl Forwarder {
    /// Creates a forwarder. If `forward.networks` is empty, no client queries are forwarded, but external
    /// ALIAS targets are still resolved.
    pub fn new(
        config: &FlashDnsConfig,
        own_addresses: &[SocketAddr],
        local_zones: Vec<DnsName>,
        secondaries: Arc<ArcSwap<SecondaryZones>>,
        snapshot: Arc<ArcSwap<Snapshot>>,
        cookies: Arc<ArcSwap<Secrets>>,
        metrics: Metrics,
    ) -> Result<ForwarderAndJobs, SettingsError> {
        let rotates_addresses = config.rotate_addresses;
        let server_id = config.effective_server_id()?;
        let config = &config.forward;
        let networks = config.networks.iter().map(|text| text.parse());
        let networks = networks.collect::<Result<Vec<Network>, _>>()?;

        let mut routes = Vec::with_capacity(config.zones.len() + 1);
        for zone in &config.zones {
            let name: DnsName = zone
                .name
                .parse()
                .map_err(|_| SettingsError::Upstream(zone.name.clone()))?;
            routes.push(Route::new(
                name,
                Upstreams::Configured(parse_upstreams(&zone.upstreams)?),
            ));
        }
        let default_upstreams = if config.upstreams.is_empty() {
            Upstreams::System(Mutex::default())
        } else {
            Upstreams::Configured(parse_upstreams(&config.upstreams)?)
        };
        routes.push(Route::new(DnsName::root(), default_upstreams));
        routes.sort_by_key(|route| std::cmp::Reverse(route.zone.wire().len()));

        let (jobs, queue) = mpsc::channel(JOB_QUEUE_CAPACITY);
        let forwarder = Self {
            networks,
            routes,
            local_zones,
            secondaries,
            snapshot,
            own_addresses: own_addresses.to_vec(),
            rotates_addresses,
            server_id,
            cache: Mutex::new(Cache::new(CACHE_BYTES)),
            in_flight: Mutex::default(),
            jobs,
            client_limiter: ClientLimiter::new(MAX_PER_CLIENT),
            cookies,
            metrics,
        };
        Ok((Arc::new(forwarder), queue))
    }

    /// Examines the `reply` that the local zones gave to `query`, and returns what remains to be resolved:
    /// the whole query if no local zone covers it, or the end of its CNAME chain. Returns `None` if the local
    /// reply is final, or if the client's queries may not be forwarded.
    pub(crate) fn query_to_forward(
        &self,
        outcome: Outcome,
        query: &[u8],
        reply: &[u8],
        client: &Client,
    ) -> Option<PendingQuery> {
        const NOERROR: u16 = 0;
        const REFUSED: u16 = 5;
        let Outcome::Reply { rcode, .. } = outcome else {
            return None;
        };
        if self.networks.is_empty() {
            return None;
        }
        let is_incomplete = rcode == REFUSED || (rcode == NOERROR && may_end_in_unresolved_cname(reply));
        if !is_incomplete || !self.allows_client(client) {
            return None;
        }
        let upstream_query = for_guest(ForwardQuery::read(query)?, client.guest.as_ref());
        if rcode == REFUSED {
            // A local zone has refused the client, or has no records at present.
            if self.resolves_locally(upstream_query.name(), Requester::of(client)) {
                return None;
            }
            return Some(PendingQuery::new(upstream_query));
        }
        // The local reply ends in a CNAME. Keep its records, and continue at the target.
        let message_id: [u8; 2] = *query.first_chunk()?;
        let partial_answer = UpstreamResponse::read(&upstream_query, message_id, reply).ok()?;
        let name = partial_answer.unresolved_target(&upstream_query)?;
        Some(PendingQuery {
            upstream_query: upstream_query.with_name(name),
            partial_answer,
        })
    }

    /// Returns whether queries from `client` may be forwarded.
    pub(crate) fn allows_client(&self, client: &Client) -> bool {
        // A guest is authorized by the address of its node.
        let address = if client.guest.is_some() {
            client.peer.ip()
        } else {
            client.address
        };
        self.networks.iter().any(|network| network.contains(address))
    }

    fn is_in_local_zone(&self, name: &DnsName) -> bool {
        self.local_zones.iter().any(|zone| name.is_within(zone))
            || self.secondaries.load().enclosing(name).is_some()
    }

    /// Resolves a host name as the cluster's nodes would.
    pub(crate) async fn resolve_host(&self, host: &DnsName) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for rtype in [Rtype::A, Rtype::AAAA] {
            let pending = PendingQuery::new(ForwardQuery::new(host.clone(), rtype));
            let guest = None;
            addresses.extend(
                self.resolve(pending, Requester::without_address(guest))
                    .await
                    .ip_addresses(),
            );
        }
        addresses
    }

    /// Returns whether `name` is resolved locally for this client rather than upstream. A primary zone is one
    /// that a project has created, and whether it is visible depends on the client.
    fn resolves_locally(&self, name: &DnsName, requester: Requester<'_>) -> bool {
        let Requester { guest, address } = requester;
        self.is_in_local_zone(name)
            || self
                .snapshot
                .load()
                .resolves_in_own_tree_zone(name, guest, address)
    }

    /// Answers a UDP query from the cache and returns `true`. If the cache has no complete answer, queues the
    /// query for [`crate::listener::deferred`] and returns `false`.
    pub(crate) fn answer_or_queue(
        &self,
        pending: PendingQuery,
        query: &[u8],
        socket: &ReplySocket,
        client: Client,
        out: &mut Vec<u8>,
    ) -> bool {
        let PendingQuery {
            upstream_query,
            partial_answer,
        } = &pending;
        let cached = lock(&self.cache).find(upstream_query, now_s());
        // The cache entry is the whole answer only if no CNAME links it to another lookup.
        let follows_local_cname = *partial_answer != UpstreamResponse::default();
        if let Some((answer, age_s)) = cached
            && answer.unresolved_target(upstream_query).is_none()
            && !follows_local_cname
        {
            self.write_reply(&answer, age_s, query, &client, out);
            self.count_forwarded("cached");
            return true;
        }
        self.queue(PendingLookup::Forward(pending), query, socket, client);
        false
    }

    /// Queues a UDP query for [`crate::listener::deferred`]. Drops it if the client is at its limit or the
    /// queue is full.
    pub(crate) fn queue(&self, lookup: PendingLookup, query: &[u8], socket: &ReplySocket, client: Client) {
        let Some(permit) = self.client_limiter.try_acquire(client.address) else {
            self.count_forwarded("dropped");
            return;
        };
        let job = Job {
            lookup,
            query: query.to_vec(),
            socket: socket.clone(),
            client,
            permit,
        };
        if self.jobs.try_send(job).is_err() {
            self.count_forwarded("dropped");
        }
    }

    /// Resolves a query, waiting for upstreams if necessary, and writes the reply to `out`.
    pub(crate) async fn reply(
        &self,
        pending: PendingQuery,
        query: &[u8],
        client: &Client,
        out: &mut Vec<u8>,
    ) {
        let answer = self.resolve(pending, Requester::of(client)).await;
        self.write_reply(&answer, FRESH_AGE_S, query, client, out);
    }

    /// Returns the addresses of an external name if they are cached.
    pub(crate) fn cached_addresses(
        &self,
        name: &DnsName,
        rtype: Rtype,
        client: &Client,
    ) -> Option<Addresses> {
        let upstream_query = for_guest(ForwardQuery::new(name.clone(), rtype), client.guest.as_ref());
        let (answer, age_s) = lock(&self.cache).find(&upstream_query, now_s())?;
        if answer.unresolved_target(&upstream_query).is_some() {
            // The cached answer ends in a CNAME, which needs another lookup.
            return None;
        }
        Some(answer.addresses(rtype, age_s))
    }

    /// Resolves the addresses of an external name.
    #[hearth_service::boxed]
    pub async fn resolve_addresses(&self, name: DnsName, rtype: Rtype, client: &Client) -> Addresses {
        let guest = client.guest.as_ref();
        let pending = PendingQuery::new(for_guest(ForwardQuery::new(name, rtype), guest));
        let answer = self.resolve(pending, Requester::of(client)).await;
        answer.addresses(rtype, FRESH_AGE_S)
    }

    /// Resolves an ALIAS target for a zone transfer, in which the addresses replace the ALIAS record. Returns
    /// `None` if the lookup failed.
    #[hearth_service::boxed]
    pub async fn target_addresses(
        &self,
        name: DnsName,
        rtype: Rtype,
        guest: Option<&Guest>,
    ) -> Option<Vec<IpAddr>> {
        let pending = PendingQuery::new(for_guest(ForwardQuery::new(name, rtype), guest));
        let answer = self.resolve(pending, Requester::without_address(guest)).await;
        answer.addresses(rtype, FRESH_AGE_S).to_vec()
    }

    /// Resolves a query completely, following CNAMEs across local and external zones.
    async fn resolve(&self, pending: PendingQuery, requester: Requester<'_>) -> UpstreamResponse {
        let PendingQuery {
            mut upstream_query,
            mut partial_answer,
        } = pending;
        for _ in 0..MAX_CHAIN_LOOKUPS {
            let (step_answer, age_s) = if self.resolves_locally(upstream_query.name(), requester) {
                (
                    Arc::new(self.resolve_locally(&upstream_query, requester).await),
                    FRESH_AGE_S,
                )
            } else {
                self.resolve_upstream(&upstream_query).await
            };
            partial_answer = partial_answer.followed_by(&step_answer, age_s);
            let Some(name) = step_answer.unresolved_target(&upstream_query) else {
                break;
            };
            upstream_query = upstream_query.with_name(name);
        }
        partial_answer
    }

    /// Answers from the local zones. If that requires the addresses of an external ALIAS target, resolves
    /// them and answers again.
    async fn resolve_locally(
        &self,
        upstream_query: &ForwardQuery,
        requester: Requester<'_>,
    ) -> UpstreamResponse {
        // If the answer needs an ALIAS target's addresses, the snapshot stores the target's name in the cell.
        let (answer, alias_target) = {
            let target_cell = OnceCell::new();
            let answer =
                self.answer_from_snapshot(upstream_query, requester, ExternalTarget::Pending(&target_cell));
            (answer, target_cell.into_inner())
        };
        let Some(name) = alias_target else {
            return answer;
        };
        // A name that belongs to a local zone is never sent upstream, not even as an ALIAS target.
        if self.resolves_locally(&name, requester) {
            return answer;
        }
        let (target_answer, age_s) = self.resolve_upstream(&upstream_query.with_name(name)).await;
        let addresses = target_answer.addresses(upstream_query.rtype(), age_s);
        self.answer_from_snapshot(upstream_query, requester, ExternalTarget::Resolved(&addresses))
    }

    /// Queries the local zones as if they were an upstream: encodes the query, and parses their reply.
    fn answer_from_snapshot(
        &self,
        upstream_query: &ForwardQuery,
        requester: Requester<'_>,
        external: ExternalTarget<'_>,
    ) -> UpstreamResponse {
        let context = QueryContext {
            // The TCP size limit keeps the reply from being truncated.
            transport: Transport::Tcp,
            reserved_bytes: 0,
            cookies: None,
            now_s: now_s(),
            guest: requester.guest,
            client_address: requester.address,
            server_id: None,
            may_sign: true,
            // Only clients that may use this server as their resolver get here.
            may_recurse: true,
            prefetched: None,
            external_target: external,
        };
        let id = [0; 2];
        let mut reply = Vec::new();
        let answer = answer_with_context(
            &self.snapshot.load(),
            &upstream_query.to_message(id),
            &context,
            &mut reply,
        );
        UpstreamResponse::read(upstream_query, id, &reply)
            .unwrap_or_else(|_| UpstreamResponse::failure())
            .with_error(answer.error)
    }

    /// Writes `answer` to `out` as the reply to `query`, with its TTLs reduced by `age_s`.
    fn write_reply(
        &self,
        answer: &UpstreamResponse,
        age_s: u32,
        query: &[u8],
        client: &Client,
        out: &mut Vec<u8>,
    ) {
        let secrets = self.cookies.load().at(now_s());
        let cookies = cookies::for_client(&secrets, client.address);
        let transport = client.protocol.transport();
        let server_id = self.server_id.as_deref().map(str::as_bytes);
        let outcome = answer.write(query, age_s, transport, cookies, server_id, out);
        if self.rotates_addresses {
            rotate(out);
        }
        self.metrics.queries.count(transport, outcome);
    }

    fn count_forwarded(&self, outcome: &'static str) {
        self.metrics
            .forwarded
            .get_or_create(&ForwardLabels { outcome })
            .inc();
    }

    /// Returns the upstream answer to a query and its age in seconds, from the cache if possible.
    async fn resolve_upstream(&self, upstream_query: &ForwardQuery) -> (Arc<UpstreamResponse>, u32) {
        if let Some(cached) = lock(&self.cache).find(upstream_query, now_s()) {
            self.count_forwarded("cached");
            return cached;
        }

        if let Some(mut subscription) = self.subscribe_or_register(upstream_query) {
            // Another task is sending the same query. The channel closes without an answer if that task is
            // cancelled.
            let received = subscription.recv().await;
            let answer = received.unwrap_or_else(|_| Arc::new(UpstreamResponse::failure()));
            return (answer, FRESH_AGE_S);
        }

        // This task has registered the query, so it must send it.
        let mut guard = InFlightGuard {
            forwarder: self,
            upstream_query,
            is_finished: false,
        };
        let answer = Arc::new(self.query_upstreams(upstream_query).await);
        self.count_forwarded(if answer.is_failure() { "failed" } else { "answered" });
        lock(&self.cache).store(upstream_query.clone(), answer.clone(), now_s());
        guard.finish(Some(&answer));
        (answer, FRESH_AGE_S)
    }

    /// Subscribes to the answer of an identical query in flight. If there is no such query, registers this
    /// one and returns `None`. Both happen under one lock, so only one task sends the query.
    fn subscribe_or_register(
        &self,
        upstream_query: &ForwardQuery,
    ) -> Option<broadcast::Receiver<Arc<UpstreamResponse>>> {
        let mut in_flight = lock(&self.in_flight);
        if let Some(sender) = in_flight.get(upstream_query) {
            return Some(sender.subscribe());
        }
        in_flight.insert(upstream_query.clone(), broadcast::Sender::new(1));
        None
    }

    /// Queries the upstreams of the name's route in turn, starting with the one that last succeeded.
    async fn query_upstreams(&self, upstream_query: &ForwardQuery) -> UpstreamResponse {
        let mut last_failure = UpstreamResponse::failure();
        let route = self
            .routes
            .iter()
            .find(|route| upstream_query.name().is_within(&route.zone));
        let Some(route) = route else { return last_failure };
        // Give up if the route stays at its limit of concurrent queries.
        let Ok(Ok(_permit)) = timeout(UDP_TIMEOUT, route.permits.acquire()).await else {
            return last_failure;
        };

        let upstreams = self.upstreams(route);
        if upstreams.is_empty() {
            return last_failure;
        }
        let start_index = route.preferred_index.load(Relaxed);
        for attempt in 0..MAX_ATTEMPTS {
            let index = (start_index + attempt) % upstreams.len();
            let upstream = upstreams[index];
            let answer = match query_over_udp(upstream, upstream_query).await {
                Ok(answer) => answer,
                Err(error) => {
                    tracing::debug!(%upstream, name = %upstream_query.name(), %error, "no answer");
                    continue;
                }
            };
            if !answer.is_failure() {
                route.preferred_index.store(index, Relaxed);
                return answer;
            }
            last_failure = answer;
            // Asking an upstream again helps only if a datagram was lost. This upstream did reply, so stop if
            // every upstream has had its turn.
            let has_tried_all = attempt + 1 >= upstreams.len();
            if has_tried_all {
                break;
            }
        }
        last_failure
    }

    /// Returns the route's upstreams, without this server's own addresses.
    fn upstreams(&self, route: &Route) -> Vec<SocketAddr> {
        let candidates = match &route.upstreams {
            Upstreams::Configured(configured) => configured.clone(),
            Upstreams::System(cached) => lock(cached).current_servers(),
        };
        // A wildcard listener also receives what is sent to its port at any address of this host.
        let is_own = |address: &SocketAddr| {
            self.own_addresses
                .iter()
                .any(|own| own == address || (covers(*own, *address) && is_local(address.ip())))
        };
        let others = candidates.into_iter().filter(|address| !is_own(address));
        others.collect()
    }
}

/// Guards an entry in [`Forwarder::in_flight`]. The entry is removed on drop, so waiters do not hang if the
/// querying task is cancelled.
struct InFlightGuard<'a> {
    forwarder: &'a Forwarder,
    upstream_query: &'a ForwardQuery,
    is_finished: bool,
}

impl InFlightGuard<'_> {
    /// Removes the entry and sends `answer` to the waiters. Without an answer, they see the channel close.
    fn finish(&mut self, answer: Option<&Arc<UpstreamResponse>>) {
        if self.is_finished {
            return;
        }
        self.is_finished = true;
        let sender = lock(&self.forwarder.in_flight).remove(self.upstream_query);
        if let (Some(sender), Some(answer)) = (sender, answer) {
            // Sending fails only if there are no waiters.
            let _ = sender.send(answer.clone());
        }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.finish(None);
    }
}

/// Returns the `nameserver` addresses in the text of a resolv.conf file.
fn parse_resolv_conf(text: &str) -> Vec<SocketAddr> {
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        match words.next()? {
            "nameserver" => words.next(),
            _ => None,
        }
    });
    lines.filter_map(parse_address).collect()
}

/// Queries one upstream over UDP, and retries over TCP if the reply is truncated.
async fn query_over_udp(upstream: SocketAddr, upstream_query: &ForwardQuery) -> io::Result<UpstreamResponse> {
    let deadline = Instant::now() + UDP_TIMEOUT;
    let local: SocketAddr = match upstream {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // A new source port and a random ID for each query make replies hard to spoof (RFC 5452).
    let socket = tokio::net::UdpSocket::bind(local).await?;
    socket.connect(upstream).await?;
    let id = random_id()?;
    socket.send(&upstream_query.to_message(id)).await?;
    let mut reply = vec![0; 2 * MAX_UDP_REPLY];
    loop {
        let received = timeout_at(deadline, socket.recv(&mut reply)).await;
        let length = received.map_err(|_| io::ErrorKind::TimedOut)??;
        match UpstreamResponse::read(upstream_query, id, reply.get(..length).unwrap_or(&[])) {
            Ok(answer) => return Ok(answer),
            // The datagram may be spoofed, so keep waiting for the real reply.
            Err(UpstreamResponseError::Mismatched) => {}
            Err(UpstreamResponseError::Truncated) => {
                let answer = timeout(TCP_TIMEOUT, query_over_tcp(upstream, upstream_query)).await;
                return answer.map_err(|_| io::ErrorKind::TimedOut)?;
            }
            Err(error @ UpstreamResponseError::Malformed) => return Err(io::Error::other(error)),
        }
    }
}

async fn query_over_tcp(upstream: SocketAddr, upstream_query: &ForwardQuery) -> io::Result<UpstreamResponse> {
    let mut stream = TcpStream::connect(upstream).await?;
    let id = random_id()?;
    let query = upstream_query.to_message(id);
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &query].concat())
        .await?;
    let length = stream.read_u16().await?;
    let mut reply = vec![0; length.into()];
    stream.read_exact(&mut reply).await?;
    UpstreamResponse::read(upstream_query, id, &reply).map_err(io::Error::other)
}

fn random_id() -> io::Result<[u8; 2]> {
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no randomness"))?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameservers_are_parsed_from_resolv_conf() {
        let text = "# made by somebody\nsearch example\nnameserver 192.0.2.1\nnameserver\t2001:db8::1 # two\n\
            nameserver fe80::1%eth0\noptions edns0\n";
        let servers: Vec<String> = parse_resolv_conf(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[2001:db8::1]:53"]);
    }
}
