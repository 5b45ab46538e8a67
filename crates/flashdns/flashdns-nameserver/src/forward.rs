//! Questions about names that are kept elsewhere, for clients whose only resolver this is: guests.
//!
//! ```text
//!   refused by the snapshot ── is the client one of ours? ── cache ──> reply
//!   or an alias to elsewhere                                    └── Job ── upstream of the name's zone, UDP then TCP ──> reply
//!   an ALIAS to elsewhere, whoever asks ───────────────────── cache, or Job ──> its addresses ──> answered here
//! ```
//! The same question is asked once, however many want to know. Names in zones that are served here never leave, whether
//! they exist or not. Aliases are followed: such clients do not do so themselves.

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

/// Questions that wait for their turn.
const QUEUE: usize = 512;
/// Queries in progress per client, so that one client cannot starve the others.
const MAX_PER_CLIENT: usize = 64;
/// Questions that the upstreams of one zone are asked at once: where they are silent, others still answer.
const MAX_ASKED: usize = 256;
/// Bytes of answers that are kept, roughly.
const CACHE: usize = 16 << 20;
/// Wait for an upstream's answer before the next one is asked.
const UDP_WAIT: Duration = Duration::from_millis(1500);
const TCP_WAIT: Duration = Duration::from_secs(5);
/// Times that upstreams are asked for one question, one after the other.
const MAX_ATTEMPTS: usize = 4;
/// Aliases that are followed from one zone into another.
const MAX_ALIASES: usize = 8;
/// Where a machine says whom it asks itself (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How often that is read at most.
const LOOK: Duration = Duration::from_secs(10);

/// Who is asked about a zone.
#[derive(Debug)]
enum Upstreams {
    Given(Vec<SocketAddr>),
    /// Whom this machine asks, and when that was read.
    System(Mutex<(Option<Instant>, Vec<SocketAddr>)>),
}

#[derive(Debug)]
struct Route {
    zone: DnsName,
    upstreams: Upstreams,
    /// The one that answered last.
    good: AtomicUsize,
    /// Places for questions that they are asked.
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

/// What is left of a question.
#[derive(Debug)]
pub struct Question {
    asked: Asked,
    /// The aliases that led there.
    known: Answer,
}

/// What has to be found out before there is an answer.
#[derive(Debug)]
pub enum What {
    /// The answer, at others.
    Answer(Question),
    /// The addresses of a name elsewhere that an ALIAS leads to.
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

/// What passing questions on takes.
#[derive(Debug)]
pub struct Forwarder {
    networks: Vec<Network>,
    /// The longest names first.
    routes: Vec<Route>,
    /// Zones that are served here, and those that are copied: nothing about them is asked elsewhere, not even while they
    /// cannot be answered for.
    kept: Vec<DnsName>,
    copies: Arc<ArcSwap<SecondaryZones>>,
    published: Arc<ArcSwap<Snapshot>>,
    /// Addresses that are served here: asking them would be asking ourselves.
    own: Vec<SocketAddr>,
    rotates_addresses: bool,
    cache: Mutex<Cache>,
    /// What is being asked, and who else waits for it.
    running: Mutex<HashMap<Asked, broadcast::Sender<Arc<Answer>>>>,
    jobs: mpsc::Sender<Job>,
    /// Places of clients.
    clients: Arc<Places>,
    cookies: Arc<ArcSwap<Secrets>>,
    metrics: Metrics,
}

/// A forwarder, and the questions for [`crate::listener::deferred`].
type Made = (Arc<Forwarder>, mpsc::Receiver<Job>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn addresses(texts: &[String]) -> Result<Vec<SocketAddr>, SettingsError> {
    let address = |text: &String| parse_address(text).ok_or_else(|| SettingsError::Upstream(text.clone()));
    texts.iter().map(address).collect()
}

impl Forwarder {
    /// Without networks nobody's questions are passed on; where an ALIAS leads is asked all the same.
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

    /// What is left of a query that was answered here, when the client may have it passed on: all of it where there is no
    /// zone, or the end of an alias.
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

    /// Whether a client may have its questions passed on.
    pub(crate) fn serves(&self, client: &Client) -> bool {
        // A guest counts as its node.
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

    /// The addresses of a host, as the cluster's nodes would resolve it.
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

    /// Whether a name is resolved here for a client, and not upstream.
    fn is_served(&self, name: &DnsName, guest: Option<&Guest>) -> bool {
        self.is_kept(name) || self.published.load().resolves_in_primary(name, guest)
    }

    /// Answers a datagram from the cache, or (`false`) leaves it to [`crate::listener::deferred`].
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

    /// Leaves a datagram to [`crate::listener::deferred`], or drops it when there is no place for it.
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

    /// Answers a query, however long that takes.
    pub(crate) async fn reply(&self, question: Question, query: &[u8], client: &Client, out: &mut Vec<u8>) {
        let answer = self.answer(question, client.guest.as_ref()).await;
        self.write(&answer, 0, query, client, out);
    }

    fn for_addresses(name: &DnsName, rtype: Rtype, client: &Client) -> Asked {
        Asked::new(name.clone(), rtype).by(client.guest.as_ref().map(|guest| &guest.zone))
    }

    /// The addresses of a name elsewhere, as far as they are known already.
    pub(crate) fn known_addresses(&self, name: &DnsName, rtype: Rtype, client: &Client) -> Option<Addresses> {
        let asked = Self::for_addresses(name, rtype, client);
        let (answer, age_s) = lock(&self.cache).find(&asked, now_s())?;
        answer
            .leads_to(&asked)
            .is_none()
            .then(|| answer.addresses(rtype, age_s))
    }

    /// The addresses of a name elsewhere.
    #[hearth_service::boxed]
    pub async fn addresses(&self, name: DnsName, rtype: Rtype, client: &Client) -> Addresses {
        let question = Question {
            asked: Self::for_addresses(&name, rtype, client),
            known: Answer::default(),
        };
        let answer = self.answer(question, client.guest.as_ref()).await;
        answer.addresses(rtype, 0)
    }

    /// The addresses of an ALIAS target for a zone's secondaries; `None`: the lookup failed.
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

    /// The whole answer to a question.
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

    /// What is answered here, from whichever zone.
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

    /// What upstreams say to a question, and how long ago.
    async fn resolve(&self, asked: &Asked) -> (Arc<Answer>, u32) {
        if let Some(found) = lock(&self.cache).find(asked, now_s()) {
            self.count("cached");
            return found;
        }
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

    /// Asks the upstreams of the name's zone, beginning with the one that answered last.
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
                    // Each has said it once: nobody knows.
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

/// The place of a question that is being asked; leaving frees it, also when the client has gone.
struct Running<'a> {
    forwarder: &'a Forwarder,
    asked: &'a Asked,
    is_left: bool,
}

impl Running<'_> {
    /// Leaves, and tells those who wait; without an answer they see that there will be none.
    fn leave(&mut self, answer: Option<&Arc<Answer>>) {
        if std::mem::replace(&mut self.is_left, true) {
            return;
        }
        let waiting = lock(&self.forwarder.running).remove(self.asked);
        if let (Some(waiting), Some(answer)) = (waiting, answer) {
            // Nobody waits: nobody is told.
            let _ = waiting.send(answer.clone());
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.leave(None);
    }
}

/// The servers of a resolv.conf.
fn name_servers(text: &str) -> Vec<SocketAddr> {
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let is_server = words.next() == Some("nameserver");
        words.next().filter(|_| is_server)
    });
    lines.filter_map(parse_address).collect()
}

/// Asks one server over UDP, and over TCP when its answer is too long for that.
async fn over_udp(upstream: SocketAddr, asked: &Asked) -> io::Result<Answer> {
    let deadline = Instant::now() + UDP_WAIT;
    let local: SocketAddr = match upstream {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // A port of its own for each question, and a random id: hard to answer for somebody else (RFC 5452).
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
