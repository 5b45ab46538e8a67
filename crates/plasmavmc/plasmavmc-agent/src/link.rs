//! The way of a guest between two nodes: one connection, on which both agents are proved by their nodes' certificates.
//!
//! ```text
//!   source                                                target
//!     Greeting ──────────────────────────────────────────>  makes a machine that waits for the guest
//!     <────────────────────────────────────────── Answer    it waits, or why it does not
//!     pieces of the guest, an empty one at the end ──────>  loads them
//!     <────────────────────────────────────────── Answer    all of it is here, and in the journal
//! ```
//!
//! A disk that is on the source alone travels on a second connection, made after the first answer and greeted in the same way.
//!
//! The end is said, not concluded from silence: what is cut off at any point has not arrived. The target listens only as
//! long as it waits for a guest.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hearth_service::tls::Identity;
use plasmavmc_client::agent::MigrateOut;
use plasmavmc_hypervisor::{HypervisorError, Machine, Passage, Portrait};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, copy_bidirectional, split};
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

use crate::config::AgentConfig;
use crate::node::Node;
use crate::peer::{self, PeerStream};

/// Largest piece of a guest.
const PIECE: usize = 256 << 10;
/// Largest message beside them.
const MAX_MESSAGE: usize = 1 << 20;
/// Longest time for a connection, its proof and its first words.
const HELLO_LIMIT: Duration = Duration::from_secs(15);
/// How long the other side may take to start a machine, or to load the last of a guest.
const MACHINE_LIMIT: Duration = Duration::from_secs(90);
/// A guest that has not got over in this time writes faster than the network takes it.
const SEND_LIMIT: Duration = Duration::from_secs(1800);
/// One of which nothing has left for so long is stuck.
const STALL: Duration = Duration::from_secs(120);
/// How often it is told how far a guest is.
const TELL: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);

/// Why a guest has not got over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Broken {
    #[error("this agent has no certificate to prove itself with")]
    NoIdentity,
    #[error("`{0}` is no address of a node")]
    Address(String),
    #[error("the connection between the nodes")]
    Io(#[source] io::Error),
    #[error("the agent of the other node has hung up")]
    HungUp,
    #[error("{0} took too long")]
    Late(&'static str),
    #[error(transparent)]
    Machine(#[from] HypervisorError),
    #[error("the other node: {0}")]
    Refused(String),
    #[error(
        "the other node runs an older version of Hearth that cannot give the guest its NoCloud drive; upgrade that node first"
    )]
    OlderAgent,
    #[error("the hypervisor gave it up: {0}")]
    GivenUp(String),
    #[error("something else was wanted of the VM meanwhile")]
    TakenBack,
    #[error("the guest was lost after it had come")]
    Lost,
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
                Self::HungUp
            }
            _ => Self::Io(error),
        }
    }
}

/// What the target has to know before the first piece.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) vm_id: String,
    /// Of the migration.
    pub(crate) epoch: u64,
    pub(crate) portrait: Portrait,
    /// Resets done so far.
    pub(crate) resets: u64,
    /// The guest knows its gateway by this; it would take a minute to notice another one.
    pub(crate) gateway_mac: Option<[u8; 6]>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
    /// The target recreates a guest's NoCloud CD-ROM. Older agents do not say so, and their QEMU would reject the guest's state
    /// only after all of its memory was sent.
    #[serde(default)]
    seed_cdrom: bool,
}

/// A guest that has been sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sent {
    pub(crate) sent_bytes: u64,
    /// How long it had stood still when all was sent.
    pub(crate) stood_ms: u64,
}

async fn in_time<T, E>(
    limit: Duration,
    what: &'static str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Broken>
where
    Broken: From<E>,
{
    Ok(timeout(limit, work).await.map_err(|_| Broken::Late(what))??)
}

async fn write_message(to: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_u32(length).await?;
    to.write_all(&bytes).await?;
    to.flush().await
}

async fn read_message<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = usize::try_from(from.read_u32().await?).map_err(io::Error::other)?;
    if length > MAX_MESSAGE {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a message is too long",
        ));
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

async fn hear(from: &mut (impl AsyncRead + Unpin)) -> Result<Answer, Broken> {
    let mut answer: Answer = read_message(from).await?;
    answer
        .refused
        .take()
        .map_or(Ok(answer), |why| Err(Broken::Refused(why)))
}

impl Answer {
    fn new(refused: Option<String>) -> Self {
        Self {
            refused,
            seed_cdrom: true,
        }
    }

    fn check_devices(&self, portrait: &Portrait) -> Result<(), Broken> {
        if portrait.has_seed_cdrom() && !self.seed_cdrom {
            return Err(Broken::OlderAgent);
        }
        Ok(())
    }
}

/// Sends a guest, which runs on meanwhile. In the end it stands still here, as it does there.
pub(crate) async fn send(
    node: &Node,
    machine: &mut dyn Machine,
    to: &MigrateOut,
    greeting: impl FnOnce(Portrait) -> Greeting,
    tell: impl Fn(u64, u64),
) -> Result<Sent, Broken> {
    let identity = node.identity.as_ref().ok_or(Broken::NoIdentity)?;
    let address: SocketAddr = to
        .address
        .parse()
        .map_err(|_| Broken::Address(to.address.clone()))?;
    let greeting = greeting(machine.portrait().await?);
    let expected = format!("node/{}", to.node);
    let greeted = async || {
        let connected = peer::connect(address, identity, &expected);
        let mut stream = in_time(HELLO_LIMIT, "reaching the other node", connected).await?;
        write_message(&mut stream, &greeting).await?;
        Ok::<_, Broken>(stream)
    };
    let mut stream = greeted().await?;
    let answer = in_time(MACHINE_LIMIT, "the other node's start", hear(&mut stream)).await?;
    answer.check_devices(&greeting.portrait)?;
    let Some(outlet) = machine.disk_outlet()? else {
        return send_over(node, machine, stream, tell).await;
    };
    let mut second = greeted().await?;
    let disk = async move { copy_bidirectional(&mut outlet.accept().await?.0, &mut second).await };
    beside(disk, send_over(node, machine, stream, tell)).await
}

/// Carries a disk for as long as `work` takes. When that connection breaks, the hypervisor notices and says so.
async fn beside<T>(disk: impl Future, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    tokio::select! {
        done = &mut work => return done,
        _ = disk => {}
    }
    work.await
}

async fn send_over(
    node: &Node,
    machine: &mut dyn Machine,
    stream: PeerStream,
    tell: impl Fn(u64, u64),
) -> Result<Sent, Broken> {
    let (mut from, mut to) = split(stream);
    let mut guest = in_time(SEND_LIMIT, "copying the guest's disk", machine.send()).await?;
    node.fail_points.reach("agent.migrate.sending").await;
    let sent = async {
        let all = pump(&mut guest, &mut to).await;
        Ok::<_, Broken>(all?)
    };
    let telling = async {
        let mut told = Instant::now();
        let (mut furthest, mut moved) = (0, told);
        while moved.elapsed() < STALL {
            // Often: a guest with its own disk stands still from its last page until it is looked at.
            sleep(4 * POLL).await;
            match machine.passage().await {
                Ok(Passage::Underway {
                    sent_bytes,
                    left_bytes,
                }) if told.elapsed() >= TELL => {
                    told = Instant::now();
                    tell(sent_bytes, left_bytes);
                    if sent_bytes > furthest {
                        (furthest, moved) = (sent_bytes, told);
                    }
                }
                Ok(Passage::Failed(why)) => return Broken::GivenUp(why),
                _ => {}
            }
        }
        Broken::Late("sending the next bytes of the guest")
    };
    let heard = hear(&mut from);
    tokio::pin!(heard);
    tokio::select! {
        sent = in_time(SEND_LIMIT, "sending a guest that writes all the time", sent) => sent?,
        // Nothing can be whole yet: this says why it will not be.
        early = &mut heard => return Err(early.err().unwrap_or(Broken::Lost)),
        broken = telling => return Err(broken),
    }
    in_time(MACHINE_LIMIT, "the arrival of the guest", heard).await?;
    let complete = async {
        loop {
            match machine.passage().await? {
                Passage::Complete { sent_bytes, stood_ms } => {
                    return Ok(Sent { sent_bytes, stood_ms });
                }
                Passage::Underway { .. } => sleep(POLL).await,
                Passage::Failed(why) => return Err(Broken::GivenUp(why)),
                Passage::Absent => return Err(Broken::Lost),
            }
        }
    };
    in_time(HELLO_LIMIT, "the end of sending", complete).await
}

async fn pump(guest: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    // A piece and its length leave together.
    let mut to = BufWriter::with_capacity(2 * PIECE, to);
    let mut buffer = vec![0; PIECE];
    loop {
        let read = guest.read(&mut buffer).await?;
        to.write_u32(u32::try_from(read).map_err(io::Error::other)?)
            .await?;
        to.write_all(buffer.get(..read).unwrap_or_default()).await?;
        to.flush().await?;
        if read == 0 {
            return Ok(());
        }
    }
}

/// Where a node waits for one guest.
#[derive(Debug)]
pub(crate) struct Waiting(TcpListener);

/// The source of a guest that is on its way.
#[derive(Debug)]
pub(crate) struct Source(PeerStream);

impl Waiting {
    /// Listens where the configuration says, or else on the link that joins the machines. One that is alone listens where it
    /// is reached from its control plane.
    pub(crate) async fn open(config: &AgentConfig) -> io::Result<Self> {
        let address = match (config.migration_listen, config.lan) {
            (Some(address), _) => address,
            // The first hub is one of this machine, at its loopback address: nobody else gets there.
            (None, Some(lan)) => SocketAddr::new(lan.address, 0),
            (None, None) => SocketAddr::new(own_address(config).await?, 0),
        };
        Ok(Self(TcpListener::bind(address).await?))
    }

    pub(crate) fn address(&self) -> io::Result<String> {
        Ok(self.0.local_addr()?.to_string())
    }

    /// The first that proves to be the node. Anybody else is sent away.
    pub(crate) async fn accept(
        &self,
        identity: Option<&Identity>,
        node: &str,
    ) -> Result<(Source, Greeting), Broken> {
        let identity = identity.ok_or(Broken::NoIdentity)?;
        let expected = format!("node/{node}");
        loop {
            let (tcp, from) = self.0.accept().await?;
            let greeted = async {
                let mut stream = peer::accept(tcp, identity, &expected).await?;
                let greeting: Greeting = read_message(&mut stream).await?;
                Ok::<_, io::Error>((Source(stream), greeting))
            };
            match in_time(HELLO_LIMIT, "a greeting", greeted).await {
                Ok(greeted) => return Ok(greeted),
                Err(error) => {
                    let error = hearth_service::tasks::chain(&error);
                    tracing::warn!(%from, error, "somebody came who is not the source of the guest");
                }
            }
        }
    }
}

/// The address by which this machine reaches its first control plane; other nodes of this machine reach it there, too.
async fn own_address(config: &AgentConfig) -> io::Result<IpAddr> {
    let hub = config.hubs.first().map_or("", String::as_str);
    let mut addresses = tokio::net::lookup_host(hub).await?;
    let hub = addresses.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let any: IpAddr = match hub {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Nothing is sent: the kernel only chooses the way.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(hub).await?;
    Ok(socket.local_addr()?.ip())
}

impl Source {
    /// Says that it goes on, or why not.
    pub(crate) async fn answer(&mut self, refused: Option<String>) -> Result<(), Broken> {
        let answer = Answer::new(refused);
        in_time(HELLO_LIMIT, "an answer", write_message(&mut self.0, &answer)).await
    }

    /// Brings the guest's disk, which comes on this connection, to the machine while `pouring` brings the rest.
    pub(crate) async fn pour_disk<T>(
        mut self,
        mut machine: impl AsyncRead + AsyncWrite + Unpin,
        pouring: impl Future<Output = T>,
    ) -> T {
        beside(
            async move { copy_bidirectional(&mut self.0, &mut machine).await },
            pouring,
        )
        .await
    }

    /// Brings all pieces to the machine that waits for them.
    pub(crate) async fn pour(&mut self, machine: &mut (impl AsyncWrite + Unpin)) -> Result<(), Broken> {
        let mut piece = vec![0; PIECE];
        loop {
            let length = usize::try_from(self.0.read_u32().await?).map_err(io::Error::other)?;
            if length == 0 {
                return Ok(machine.shutdown().await?);
            }
            let Some(piece) = piece.get_mut(..length) else {
                let error = io::Error::new(io::ErrorKind::InvalidData, "a piece is too long");
                return Err(error.into());
            };
            self.0.read_exact(piece).await?;
            machine.write_all(piece).await?;
        }
    }
}

/// Waits until a guest whose pieces have all come is loaded.
pub(crate) async fn loaded(machine: &mut dyn Machine) -> Result<(), Broken> {
    let complete = async {
        loop {
            match machine.passage().await? {
                Passage::Complete { .. } => return Ok(()),
                Passage::Underway { .. } => sleep(POLL).await,
                Passage::Failed(why) => return Err(Broken::GivenUp(why)),
                Passage::Absent => return Err(Broken::Lost),
            }
        }
    };
    in_time(MACHINE_LIMIT, "loading the guest", complete).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pieces_arrive_whole_and_the_end_is_said() {
        let guest: Vec<u8> = (0..3 * PIECE + 17).map(|n| n.to_le_bytes()[0]).collect();
        let mut wire = Vec::new();
        pump(&mut &guest[..], &mut wire).await.unwrap();
        let (mut rest, mut heard) = (&wire[..], Vec::new());
        loop {
            let length = rest.read_u32().await.unwrap() as usize;
            if length == 0 {
                break;
            }
            heard.extend_from_slice(&rest[..length]);
            rest = &rest[length..];
        }
        assert!(rest.is_empty() && heard == guest);
    }

    #[tokio::test]
    async fn other_machines_are_waited_for_on_their_link() {
        let lan = r#", "lan": {"address": "127.0.0.2", "guests": "10.77.0.0", "guests_prefix": 16}"#;
        for (lan, expected) in [("", "127.0.0.1:"), (lan, "127.0.0.2:")] {
            let text = format!(r#"{{"node": "a", "hubs": ["127.0.0.1:9"], "resolver": "0.0.0.0:9"{lan}}}"#);
            let config: AgentConfig = serde_json::from_str(&text).unwrap();
            let address = Waiting::open(&config).await.unwrap().address().unwrap();
            assert!(address.starts_with(expected), "{address}");
        }
    }

    #[test]
    fn only_a_guest_with_a_seed_cdrom_is_kept_from_an_older_agent() {
        let older: Answer = serde_json::from_str("{}").unwrap();
        let with: Portrait = serde_json::from_str(r#"{"board": "q35", "seed_cdrom": true}"#).unwrap();
        let without: Portrait = serde_json::from_str(r#"{"board": "q35"}"#).unwrap();
        assert!(matches!(older.check_devices(&with), Err(Broken::OlderAgent)));
        older.check_devices(&without).unwrap();
        Answer::new(None).check_devices(&with).unwrap();
    }

    #[tokio::test]
    async fn a_message_that_is_too_long_or_cut_off_is_none() {
        let mut wire = Vec::new();
        let refused = Some("no room".to_owned());
        write_message(&mut wire, &Answer::new(refused)).await.unwrap();
        let heard = hear(&mut &wire[..]).await.unwrap_err().to_string();
        assert_eq!(heard, "the other node: no room");
        assert!(hear(&mut &wire[..wire.len() - 1]).await.is_err());
        let long = u32::MAX.to_be_bytes();
        assert!(hear(&mut &long[..]).await.is_err());
    }
}
