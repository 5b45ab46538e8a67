//! Forwards queries for external names to upstream resolvers, for clients such as guests that use FlashDNS as
//! their only resolver.
//!
//! ```text
//!   REFUSED by the snapshot,     ── client allowed? ── cache ──> reply
//!   or CNAME to an external name                         └── Job ── upstream for the zone (UDP, then TCP) ──> reply
//!   ALIAS to an external name (any client) ─────────── cache or Job ──> addresses ──> authoritative reply
//! ```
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
    Addresses, Ask, DnsName, Elsewhere, Guest, Outcome, Rtype, Snapshot, Transport, answer_to,
    forward::{Answer, Asked, Cache, NoAnswer, may_lead_on},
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
    client::{Client, Place, Places},
    config::{FlashDnsConfig, SettingsError},
    listener::{datagram::ReplySocket, queries::rotate},
    metrics::{ForwardLabels, Metrics},
    network::{Network, covers, parse_address},
    store::{
        cookies::{self, Secrets},
        secondary::SecondaryZones,
    },
    transfer::local_address::is_local,
};

/// Maximum number of jobs waiting to start.
const QUEUE: usize = 512;
/// Queries in progress per client, so that one client cannot starve the others.
const MAX_PER_CLIENT: usize = 64;
/// Maximum concurrent upstream queries per route. The limit is per route so that one zone's unresponsive
/// upstreams do not block the others.
const MAX_ASKED: usize = 256;
/// Approximate size limit of the answer cache.
const CACHE: usize = 16 << 20;
/// How long to wait for an upstream's reply before trying the next upstream.
const UDP_WAIT: Duration = Duration::from_millis(1500);
const TCP_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of sequential upstream attempts for one query.
const MAX_ATTEMPTS: usize = 4;
/// Maximum number of lookups while following a CNAME chain from zone to zone.
const MAX_ALIASES: usize = 8;
/// The host's resolver configuration (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Minimum time between two reads of [`RESOLV_CONF`].
const LOOK: Duration = Duration::from_secs(10);

/// The servers to which a zone's queries are forwarded.
#[derive(Debug)]
enum Upstreams {
    Given(Vec<SocketAddr>),
    /// The time at which [`RESOLV_CONF`] was last read, and the servers that it listed.
    System(Mutex<(Option<Instant>, Vec<SocketAddr>)>),
}

/// The upstreams for the names in one zone. The route for the root zone is the default.
#[derive(Debug)]
struct Route {
    zone: DnsName,
    upstreams: Upstreams,
    /// Index of the upstream that last answered successfully.
    good: AtomicUsize,
    /// Limits concurrent queries to these upstreams.
    places: Semaphore,
}

impl Route {
    fn new(zone: DnsName, upstreams: Upstreams) -> Self {
        Self {
            zone,
            upstreams,
            good: AtomicUsize::new(0),
            places: Semaphore::new(MAX_ASKED),
        }
    }
}

/// The part of a client's query that still has to be resolved.
#[derive(Debug)]
pub struct Question {
    asked: Asked,
    /// The CNAME chain that has been resolved so far.
    known: Answer,
}

/// The lookup that must complete before a query can be answered.
#[derive(Debug)]
pub enum What {
    /// The query is forwarded upstream.
    Answer(Question),
    /// The addresses of an external ALIAS target are needed.
    Alias(DnsName, Rtype),
}

/// A query that cannot be answered yet.
#[derive(Debug)]
pub struct Job {
    pub what: What,
    pub query: Vec<u8>,
    pub socket: ReplySocket,
    pub client: Client,
    pub(crate) place: Place,
}

/// A caching forwarder for external names.
#[derive(Debug)]
pub struct Forwarder {
    networks: Vec<Network>,
    /// Sorted by descending zone name length, so that the first match is the most specific.
    routes: Vec<Route>,
    /// Zones that are served locally. Names in these zones, or in secondary zones, are never forwarded, even
    /// while they cannot be answered.
    kept: Vec<DnsName>,
    copies: Arc<ArcSwap<SecondaryZones>>,
    published: Arc<ArcSwap<Snapshot>>,
    /// This server's listen addresses. They are skipped as upstreams, to prevent forwarding loops.
    own: Vec<SocketAddr>,
    rotates_addresses: bool,
    cache: Mutex<Cache>,
    /// Upstream queries in progress, each with the channel on which identical queries wait for the answer.
    running: Mutex<HashMap<Asked, broadcast::Sender<Arc<Answer>>>>,
    jobs: mpsc::Sender<Job>,
    /// Enforces [`MAX_PER_CLIENT`].
    clients: Arc<Places>,
    cookies: Arc<ArcSwap<Secrets>>,
    metrics: Metrics,
}

/// A forwarder and its job queue, which [`crate::listener::deferred`] consumes.
type Made = (Arc<Forwarder>, mpsc::Receiver<Job>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn addresses(texts: &[String]) -> Result<Vec<SocketAddr>, SettingsError> {
    let address = |text: &String| parse_address(text).ok_or_else(|| SettingsError::Upstream(text.clone()));
    texts.iter().map(address).collect()
}

impl Forwarder {
    /// Creates a forwarder. If `forward.networks` is empty, no client queries are forwarded, but external
    /// ALIAS targets are still resolved.
    pub fn new(
        config: &FlashDnsConfig,
        own: &[SocketAddr],
        (kept, copies, published): (Vec<DnsName>, Arc<ArcSwap<SecondaryZones>>, Arc<ArcSwap<Snapshot>>),
        cookies: Arc<ArcSwap<Secrets>>,
        metrics: Metrics,
    ) -> Result<Made, SettingsError> {
        let rotates_addresses = config.rotate_addresses;
        let config = &config.forward;
        let networks = config.networks.iter().map(|text| text.parse());
        let networks = networks.collect::<Result<Vec<Network>, _>>()?;
        let mut routes = Vec::with_capacity(config.zones.len() + 1);
        for zone in &config.zones {
            let name: Option<DnsName> = zone.name.parse().ok();
            let name = name.ok_or_else(|| SettingsError::Upstream(zone.name.clone()))?;
            routes.push(Route::new(name, Upstreams::Given(addresses(&zone.upstreams)?)));
        }
        let rest = if config.upstreams.is_empty() {
            Upstreams::System(Mutex::new((None, Vec::new())))
        } else {
            Upstreams::Given(addresses(&config.upstreams)?)
        };
        routes.push(Route::new(DnsName::root(), rest));
        routes.sort_by_key(|route| std::cmp::Reverse(route.zone.wire().len()));
        let (jobs, queue) = mpsc::channel(QUEUE);
        let forwarder = Self {
            networks,
            routes,
            kept,
            copies,
            published,
            own: own.to_vec(),
            rotates_addresses,
            cache: Mutex::new(Cache::new(CACHE)),
            running: Mutex::default(),
            jobs,
            clients: Places::new(MAX_PER_CLIENT),
            cookies,
            metrics,
        };
        Ok((Arc::new(forwarder), queue))
    }

    /// Decides whether a locally answered query needs forwarding and the client is allowed to use it. Returns
    /// what remains to be resolved: the whole query if no local zone covers it, or the end of its CNAME
    /// chain.
    pub(crate) fn admits(
        &self,
        outcome: Outcome,
        query: &[u8],
        reply: &[u8],
        client: &Client,
    ) -> Option<Question> {
        const NOERROR: u16 = 0;
        const REFUSED: u16 = 5;
        let Outcome::Reply { rcode, .. } = outcome else {
            return None;
        };
        if self.networks.is_empty() {
            return None;
        }
        let is_open = rcode == REFUSED || (rcode == NOERROR && may_lead_on(reply));
        if !is_open || !self.serves(client) {
            return None;
        }
        let asked = Asked::read(query)?.by(client.guest.as_ref().map(|guest| &guest.zone));
        if rcode == REFUSED {
            let known = Answer::default();
            return (!self.is_kept(asked.name())).then_some(Question { asked, known });
        }
        let known = Answer::read(&asked, *query.first_chunk()?, reply).ok()?;
        let name = known.leads_to(&asked)?;
        Some(Question {
            asked: asked.about(name),
            known,
        })
    }

    /// Returns whether queries from `client` may be forwarded.
    pub(crate) fn serves(&self, client: &Client) -> bool {
        // A guest is authorized by the address of its node.
        let address = if client.guest.is_some() {
            client.peer.ip()
        } else {
            client.address
        };
        self.networks.iter().any(|network| network.contains(address))
    }

    fn is_kept(&self, name: &DnsName) -> bool {
        self.kept.iter().any(|zone| name.is_within(zone)) || self.copies.load().enclosing(name).is_some()
    }

    /// Resolves a host name as the cluster's nodes would.
    pub(crate) async fn resolve_host(&self, host: &DnsName) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for rtype in [Rtype::A, Rtype::AAAA] {
            let question = Question {
                asked: Asked::new(host.clone(), rtype),
                known: Answer::default(),
            };
            addresses.extend(self.answer(question, None).await.ip_addresses());
        }
        addresses
    }

    /// Returns whether `name` is resolved locally for this client rather than upstream.
    fn is_served(&self, name: &DnsName, guest: Option<&Guest>) -> bool {
        self.is_kept(name) || self.published.load().resolves_in_primary(name, guest)
    }

    /// Answers a UDP query from the cache and returns `true`. If the cache has no complete answer, queues the
    /// query for [`crate::listener::deferred`] and returns `false`.
    pub(crate) fn datagram(
        &self,
        question: Question,
        query: &[u8],
        socket: &ReplySocket,
        client: Client,
        out: &mut Vec<u8>,
    ) -> bool {
        let Question { asked, known } = &question;
        let found = lock(&self.cache).find(asked, now_s());
        let whole = found.filter(|(answer, _)| answer.leads_to(asked).is_none());
        if let Some((answer, age_s)) = whole.filter(|_| *known == Answer::default()) {
            self.write(&answer, age_s, query, &client, out);
            self.count("cached");
            return true;
        }
        self.queue(What::Answer(question), query, socket, client);
        false
    }

    /// Queues a UDP query for [`crate::listener::deferred`]. Drops it if the client is at its limit or the
    /// queue is full.
    pub(crate) fn queue(&self, what: What, query: &[u8], socket: &ReplySocket, client: Client) {
        let job = self.clients.take(client.address).map(|place| Job {
            what,
            query: query.to_vec(),
            socket: socket.clone(),
            client,
            place,
        });
        if job.is_none_or(|job| self.jobs.try_send(job).is_err()) {
            self.count("dropped");
        }
    }

    /// Resolves a query, waiting for upstreams if necessary, and writes the reply to `out`.
    pub(crate) async fn reply(&self, question: Question, query: &[u8], client: &Client, out: &mut Vec<u8>) {
        let answer = self.answer(question, client.guest.as_ref()).await;
        self.write(&answer, 0, query, client, out);
    }

    fn for_addresses(name: &DnsName, rtype: Rtype, client: &Client) -> Asked {
        Asked::new(name.clone(), rtype).by(client.guest.as_ref().map(|guest| &guest.zone))
    }

    /// Returns the addresses of an external name if they are cached.
    pub(crate) fn known_addresses(&self, name: &DnsName, rtype: Rtype, client: &Client) -> Option<Addresses> {
        let asked = Self::for_addresses(name, rtype, client);
        let (answer, age_s) = lock(&self.cache).find(&asked, now_s())?;
        answer
            .leads_to(&asked)
            .is_none()
            .then(|| answer.addresses(rtype, age_s))
    }

    /// Resolves the addresses of an external name.
    #[hearth_service::boxed]
    pub async fn addresses(&self, name: DnsName, rtype: Rtype, client: &Client) -> Addresses {
        let question = Question {
            asked: Self::for_addresses(&name, rtype, client),
            known: Answer::default(),
        };
        let answer = self.answer(question, client.guest.as_ref()).await;
        answer.addresses(rtype, 0)
    }

    /// Resolves an ALIAS target for a zone's secondaries. Returns `None` if the lookup failed.
    #[hearth_service::boxed]
    pub async fn target_addresses(
        &self,
        name: DnsName,
        rtype: Rtype,
        guest: Option<&Guest>,
    ) -> Option<Vec<IpAddr>> {
        let question = Question {
            asked: Asked::new(name, rtype).by(guest.map(|guest| &guest.zone)),
            known: Answer::default(),
        };
        self.answer(question, guest).await.addresses(rtype, 0).to_vec()
    }

    /// Resolves a query completely, following CNAMEs across local and external zones.
    async fn answer(&self, question: Question, guest: Option<&Guest>) -> Answer {
        let Question { mut asked, mut known } = question;
        for _ in 0..MAX_ALIASES {
            let (found, age_s) = if self.is_served(asked.name(), guest) {
                (Arc::new(self.own_answer(&asked, guest).await), 0)
            } else {
                self.resolve(&asked).await
            };
            known = known.followed_by(&found, age_s);
            let Some(name) = found.leads_to(&asked) else { break };
            asked = asked.about(name);
        }
        known
    }

    /// Answers from the local zones. If that requires the addresses of an external ALIAS target, resolves
    /// them and answers again.
    async fn own_answer(&self, asked: &Asked, guest: Option<&Guest>) -> Answer {
        let (answer, wanted) = {
            let place = OnceCell::new();
            let answer = self.answer_here(asked, guest, Elsewhere::Wanted(&place));
            (answer, place.into_inner())
        };
        let Some(name) = wanted.filter(|name| !self.is_served(name, guest)) else {
            return answer;
        };
        let (found, age_s) = self.resolve(&asked.about(name)).await;
        let addresses = found.addresses(asked.rtype(), age_s);
        self.answer_here(asked, guest, Elsewhere::Known(&addresses))
    }

    fn answer_here(&self, asked: &Asked, guest: Option<&Guest>, elsewhere: Elsewhere<'_>) -> Answer {
        let ask = Ask {
            transport: Transport::Tcp,
            room: 0,
            cookies: None,
            now_s: now_s(),
            guest,
            may_recurse: true,
            elsewhere,
        };
        let id = [0; 2];
        let mut reply = Vec::new();
        answer_to(&self.published.load(), &asked.query(id), &ask, &mut reply);
        Answer::read(asked, id, &reply).unwrap_or_else(|_| Answer::failure())
    }

    fn write(&self, answer: &Answer, age_s: u32, query: &[u8], client: &Client, out: &mut Vec<u8>) {
        let secrets = self.cookies.load().at(now_s());
        let cookies = cookies::for_client(&secrets, client.address);
        let transport = client.protocol.transport();
        let outcome = answer.write(query, age_s, transport, cookies, out);
        if self.rotates_addresses {
            rotate(out);
        }
        self.metrics.queries.count(transport, outcome);
    }

    fn count(&self, outcome: &'static str) {
        self.metrics
            .forwarded
            .get_or_create(&ForwardLabels { outcome })
            .inc();
    }

    /// Returns the upstream answer to a query and its age in seconds, from the cache if possible.
    async fn resolve(&self, asked: &Asked) -> (Arc<Answer>, u32) {
        if let Some(found) = lock(&self.cache).find(asked, now_s()) {
            self.count("cached");
            return found;
        }
        // Either subscribe to an identical query in flight, or register this one. Both happen under one lock,
        // so only one task sends the query.
        let first = {
            let mut running = lock(&self.running);
            let first = running.get(asked).map(broadcast::Sender::subscribe);
            if first.is_none() {
                running.insert(asked.clone(), broadcast::Sender::new(1));
            }
            first
        };
        if let Some(mut first) = first {
            let answer = first.recv().await;
            return (answer.unwrap_or_else(|_| Arc::new(Answer::failure())), 0);
        }
        let mut place = Running {
            forwarder: self,
            asked,
            is_left: false,
        };
        let answer = Arc::new(self.ask(asked).await);
        self.count(if answer.is_failure() { "failed" } else { "answered" });
        lock(&self.cache).keep(asked.clone(), answer.clone(), now_s());
        place.leave(Some(&answer));
        (answer, 0)
    }

    /// Queries the upstreams of the name's route in turn, starting with the one that last succeeded.
    async fn ask(&self, asked: &Asked) -> Answer {
        let mut last = Answer::failure();
        let route = self
            .routes
            .iter()
            .find(|route| asked.name().is_within(&route.zone));
        let Some(route) = route else { return last };
        let Ok(Ok(_place)) = timeout(UDP_WAIT, route.places.acquire()).await else {
            return last;
        };
        let upstreams = self.upstreams(route);
        let first = route.good.load(Relaxed);
        for attempt in 0..MAX_ATTEMPTS {
            let Some(place) = (first + attempt).checked_rem(upstreams.len()) else {
                break;
            };
            let Some(upstream) = upstreams.get(place) else {
                break;
            };
            match over_udp(*upstream, asked).await {
                Ok(answer) => {
                    if !answer.is_failure() {
                        route.good.store(place, Relaxed);
                        return answer;
                    }
                    last = answer;
                    // Every upstream has been tried and this one reported a failure, so do not start another
                    // round.
                    if attempt + 1 >= upstreams.len() {
                        break;
                    }
                }
                Err(error) => tracing::debug!(%upstream, name = %asked.name(), %error, "no answer"),
            }
        }
        last
    }

    fn upstreams(&self, route: &Route) -> Vec<SocketAddr> {
        let all = match &route.upstreams {
            Upstreams::Given(given) => given.clone(),
            Upstreams::System(read) => {
                let mut read = lock(read);
                if read.0.is_none_or(|at| at.elapsed() > LOOK) {
                    let text = fs::read_to_string(RESOLV_CONF).unwrap_or_default();
                    *read = (Some(Instant::now()), name_servers(&text));
                }
                read.1.clone()
            }
        };
        let is_own = |address: &SocketAddr| {
            self.own
                .iter()
                .any(|own| own == address || (covers(*own, *address) && is_local(address.ip())))
        };
        let others = all.into_iter().filter(|address| !is_own(address));
        others.collect()
    }
}

/// Guards an entry in [`Forwarder::running`]. The entry is removed on drop, so waiters do not hang if the
/// querying task is cancelled.
struct Running<'a> {
    forwarder: &'a Forwarder,
    asked: &'a Asked,
    is_left: bool,
}

impl Running<'_> {
    /// Removes the entry and sends `answer` to the waiters. Without an answer, they see the channel close.
    fn leave(&mut self, answer: Option<&Arc<Answer>>) {
        if std::mem::replace(&mut self.is_left, true) {
            return;
        }
        let waiting = lock(&self.forwarder.running).remove(self.asked);
        if let (Some(waiting), Some(answer)) = (waiting, answer) {
            // Sending fails only if there are no waiters.
            let _ = waiting.send(answer.clone());
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.leave(None);
    }
}

/// Returns the `nameserver` addresses in the text of a resolv.conf file.
fn name_servers(text: &str) -> Vec<SocketAddr> {
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let is_server = words.next() == Some("nameserver");
        words.next().filter(|_| is_server)
    });
    lines.filter_map(parse_address).collect()
}

/// Queries one upstream over UDP, and retries over TCP if the reply is truncated.
async fn over_udp(upstream: SocketAddr, asked: &Asked) -> io::Result<Answer> {
    let deadline = Instant::now() + UDP_WAIT;
    let local: SocketAddr = match upstream {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // A new source port and a random ID for each query make replies hard to spoof (RFC 5452).
    let socket = tokio::net::UdpSocket::bind(local).await?;
    socket.connect(upstream).await?;
    let id = random_id()?;
    socket.send(&asked.query(id)).await?;
    let mut reply = vec![0; 2 * MAX_UDP_REPLY];
    loop {
        let received = timeout_at(deadline, socket.recv(&mut reply)).await;
        let length = received.map_err(|_| io::ErrorKind::TimedOut)??;
        match Answer::read(asked, id, reply.get(..length).unwrap_or(&[])) {
            Ok(answer) => return Ok(answer),
            Err(NoAnswer::Foreign) => {}
            Err(NoAnswer::Truncated) => {
                let answer = timeout(TCP_WAIT, over_tcp(upstream, asked)).await;
                return answer.map_err(|_| io::ErrorKind::TimedOut)?;
            }
            Err(error @ NoAnswer::Malformed) => return Err(io::Error::other(error)),
        }
    }
}

async fn over_tcp(upstream: SocketAddr, asked: &Asked) -> io::Result<Answer> {
    let mut stream = TcpStream::connect(upstream).await?;
    let id = random_id()?;
    let query = asked.query(id);
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &query].concat())
        .await?;
    let length = stream.read_u16().await?;
    let mut reply = vec![0; length.into()];
    stream.read_exact(&mut reply).await?;
    Answer::read(asked, id, &reply).map_err(io::Error::other)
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
    fn a_machine_says_whom_it_asks() {
        let text = "# made by somebody\nsearch example\nnameserver 192.0.2.1\nnameserver\t2001:db8::1 # two\n\
            nameserver fe80::1%eth0\noptions edns0\n";
        let found: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.1:53", "[2001:db8::1]:53"]);
    }
}
