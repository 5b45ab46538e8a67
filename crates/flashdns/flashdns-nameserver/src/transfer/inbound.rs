//! Inbound zone transfers: queries a zone's primaries over TCP for the SOA, then for the changes.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use flashdns_core::{
    DnsName,
    incoming::{self, Incoming, IncomingError, Query},
    secondary::SecondaryTree,
    serial,
    tsig::{self, Replies, ReplyError, Signer},
};
use futures::{StreamExt, stream::FuturesUnordered};
use hearth_service::{clock::now_s, tasks::chain};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::{Notify, OwnedSemaphorePermit, SemaphorePermit},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::remotes::{Remote, Route};
use crate::{context::ServerContext, store::secondary::SecondaryConfig};

/// Timeout for connecting to a primary and receiving the SOA.
const PROBE: Duration = Duration::from_secs(10);
/// How long to wait for one primary before also querying the next.
const HEAD_START: Duration = Duration::from_millis(250);
/// Timeout for sending or receiving one message.
const REPLY: Duration = Duration::from_secs(30);
/// Timeout for a whole transfer from one primary. Without it, a primary that trickles data could keep the
/// transfer open forever, which would block other zones.
const LOOK: Duration = Duration::from_secs(600);

/// Why a zone cannot be refreshed from a primary.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error("cannot connect to {0}")]
    Connect(SocketAddr, #[source] io::Error),
    #[error("the connection to {0} failed")]
    Broken(SocketAddr, #[source] io::Error),
    #[error("{0} does not answer")]
    Silent(SocketAddr),
    #[error("the transfer from {0} did not finish")]
    Slow(SocketAddr),
    #[error("cannot authenticate {0}")]
    Signature(SocketAddr, #[source] ReplyError),
    #[error("the transfer from {0} failed")]
    Reply(SocketAddr, #[source] IncomingError),
    #[error("there is no key `{0}` here; import the primary's secret with `hearth dns key create`")]
    Key(DnsName),
    #[error("cannot read the transferred zone")]
    Read(#[source] tokio::task::JoinError),
    #[error(
        "{0} has the serial {1}, which is older than the copy's {2}; raise it, or delete the zone and create it again"
    )]
    Older(SocketAddr, u32, u32),
    #[error("the zone has no primary")]
    Nobody,
}

/// Which of a primary's serials trigger a transfer, ordered from strictest to most permissive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Accept {
    Newer,
    /// The settings have changed, so the primaries may have other records under the same serial.
    SameOrNewer,
    /// A catalog lists the zone under a new label, which makes it a different zone (RFC 9432, 5.4).
    Any,
}

/// The result of a successful transfer.
pub(super) struct Transferred {
    pub(super) records: SecondaryTree,
    /// Whether the primary sent the full zone rather than the changes.
    pub(super) is_whole: bool,
}

/// One check of a zone's primaries.
pub(super) struct Check<'a> {
    pub(super) shared: &'a ServerContext,
    pub(super) config: &'a SecondaryConfig,
    pub(super) records: &'a Arc<SecondaryTree>,
    pub(super) accept: Accept,
    /// Signalled when a NOTIFY arrives for the zone.
    pub(super) wake: &'a Notify,
    /// After this time, one primary's confirmation ends the check without waiting for the others.
    pub(super) deadline: Instant,
}

impl Check<'_> {
    /// Transfers the zone from the first primary that has a newer version. Returns `None` if at least one
    /// primary confirmed the current copy and no newer one was obtained.
    #[hearth_service::boxed]
    pub(super) async fn run(&self) -> Result<Option<Transferred>, TransferError> {
        let key = self.config.key.as_ref().map(|name| {
            let known = self.shared.keys.load().get(name).map(|known| known.key.clone());
            known.ok_or_else(|| TransferError::Key(name.clone()))
        });
        let key = key.transpose()?;
        let mut candidates = Vec::new();
        for &primary in &self.config.primaries {
            let sources = self.shared.local_addresses.sources_for(primary);
            let mut routes = Vec::from_iter(sources.into_iter().map(|source| Route { primary, source }));
            routes.sort_by_key(|route| !self.shared.remotes.has_worked(*route));
            candidates.extend(routes.first().map(|first| (*first, routes.get(1).copied())));
        }
        let mut round = Round {
            candidates,
            error: None,
            confirmed: Vec::new(),
            woken: None,
        };
        while !round.candidates.is_empty() {
            let Some((asked, session)) = self.find_newer(&mut round, key.as_ref()).await else {
                continue;
            };
            let _slot = self.shared.remotes.transfers.acquire().await;
            let fetched = timeout(LOOK, asked.fetch(session)).await;
            match fetched.unwrap_or(Err(TransferError::Slow(asked.primary))) {
                Ok(Some(new)) => {
                    self.shared.remotes.note_success(asked.route);
                    return Ok(Some(new));
                }
                other => round.finish(asked.route, other.map(drop)),
            }
        }
        round
            .confirmed
            .iter()
            .for_each(|route| self.shared.remotes.note_success(*route));
        if round.confirmed.is_empty() {
            Err(round.error.take().unwrap_or(TransferError::Nobody))
        } else {
            Ok(None)
        }
    }

    /// Queries the remaining primaries for their serials, concurrently with staggered starts. Returns the
    /// first one that has a version to transfer, with its open connection.
    async fn find_newer<'a>(
        &'a self,
        round: &mut Round<'a>,
        key: Option<&'a Arc<tsig::Key>>,
    ) -> Option<(Asked<'a>, Session)> {
        let mut waiting = round.candidates.clone().into_iter();
        let mut probes = FuturesUnordered::new();
        let probe = |route| async move { (route, self.probe(route, key).await) };
        let mut outstanding = waiting.len();
        let mut repeatable = round.confirmed.clone();
        while outstanding > 0 {
            probes.extend(waiting.next().map(|(route, _)| probe(route)));
            let notified = async {
                sleep(HEAD_START).await;
                self.wake.notified().await;
            };
            tokio::select! {
                next = probes.next() => match next? {
                    (_, Ok(Some(newer))) => return Some(newer),
                    (route, other) => {
                        outstanding -= usize::from(!round.confirmed.contains(&route));
                        repeatable.extend(other.is_ok().then_some(route));
                        round.finish(route, other.map(drop));
                    }
                },
                () = sleep(HEAD_START), if waiting.len() > 0 => {}
                // Waiting for an unresponsive primary must neither delay the handling of a NOTIFY nor let the
                // zone expire. On a NOTIFY, query the primaries that have already confirmed again.
                () = notified, if !repeatable.is_empty() => {
                    round.woken = Some(self.wake);
                    probes.extend(repeatable.drain(..).map(probe));
                }
                () = sleep_until(self.deadline), if !round.confirmed.is_empty() && waiting.len() == 0 => {
                    round.candidates.clear();
                    break;
                }
            }
        }
        None
    }

    /// Queries one primary for its serial. Returns `None` if the primary has nothing new.
    async fn probe<'a>(
        &'a self,
        route: Route,
        key: Option<&'a Arc<tsig::Key>>,
    ) -> Result<Option<(Asked<'a>, Session)>, TransferError> {
        let remotes = &self.shared.remotes;
        let primary = route.primary;
        let remote = remotes.get(route);
        let slot = remote.slots.clone().acquire_owned().await.ok();
        if remotes.is_held_down(route) {
            return Err(TransferError::Silent(primary));
        }
        let zone = &self.records.served().apex;
        let asked = Asked {
            check: self,
            zone,
            route,
            primary,
            key,
            remote,
            _slots: (slot, remotes.connections.acquire().await.ok()),
        };
        let started = Instant::now();
        let Ok(found) = timeout(PROBE, Box::pin(asked.serial())).await else {
            remotes.note_silence(route, &asked.remote, started);
            return Err(TransferError::Silent(primary));
        };
        let (serial, session) = found?;
        match (self.accept, self.records.serial()) {
            (Accept::SameOrNewer, Some(have)) if serial::is_newer(have, serial) => {
                Err(TransferError::Older(primary, serial, have))
            }
            (Accept::Newer, Some(have)) if !serial::is_newer(serial, have) => {
                if serial != have {
                    tracing::warn!(%zone, %primary, have, serial, "the primary's serial is older than ours; keeping the current data");
                }
                asked.remote.put_idle(session.stream);
                Ok(None)
            }
            _ => Ok(Some((asked, session))),
        }
    }
}

/// The progress of a [`Check`].
struct Round<'a> {
    /// The route to each remaining primary, with the fallback route to try if it fails.
    candidates: Vec<(Route, Option<Route>)>,
    /// The most recent error, which is returned if no primary confirms the copy.
    error: Option<TransferError>,
    /// The routes whose primaries confirmed that the copy is current.
    confirmed: Vec<Route>,
    /// Set if this check consumed a NOTIFY. Not every primary was queried after it, so `drop` signals it
    /// again to trigger another check.
    woken: Option<&'a Notify>,
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        if let Some(wake) = self.woken {
            wake.notify_one();
        }
    }
}

impl Round<'_> {
    /// Records the result of a route and removes it from the candidates. After a failure that the source
    /// address may have caused, adds the fallback route.
    fn finish(&mut self, route: Route, result: Result<(), TransferError>) {
        let position = self.candidates.iter().position(|(first, _)| *first == route);
        let fallback = position.and_then(|at| self.candidates.remove(at).1);
        match result {
            Ok(()) => self.confirmed.extend(position.map(|_| route)),
            // The primary accepted this source address, so skip the fallback, whose refusal would hide the
            // real cause.
            Err(error @ (TransferError::Older(..) | TransferError::Slow(_))) => self.error = Some(error),
            Err(TransferError::Reply(primary, why))
                if !matches!(why, IncomingError::Refused(_) | IncomingError::NoZone) =>
            {
                self.error = Some(TransferError::Reply(primary, why))
            }
            Err(error) => {
                self.candidates.extend(fallback.map(|route| (route, None)));
                self.error = Some(error);
            }
        }
    }
}

/// An attempt to refresh one zone over one route. It holds a connection slot for the primary and a global
/// one.
struct Asked<'a> {
    check: &'a Check<'a>,
    zone: &'a DnsName,
    route: Route,
    primary: SocketAddr,
    key: Option<&'a Arc<tsig::Key>>,
    remote: Arc<Remote>,
    _slots: (Option<OwnedSemaphorePermit>, Option<SemaphorePermit<'a>>),
}

impl Asked<'_> {
    async fn serial(&self) -> Result<(u32, Session), TransferError> {
        if let Some(stream) = self.remote.take_idle() {
            match self.serial_on(Session::new(stream)).await {
                // The primary has closed the idle connection.
                Err(TransferError::Broken(..)) => {}
                other => return other,
            }
        }
        self.serial_on(self.open().await?).await
    }

    async fn serial_on(&self, mut session: Session) -> Result<(u32, Session), TransferError> {
        session.send(self, Query::Soa).await?;
        let message = session.receive(self).await?;
        let serial = incoming::serial_of(self.zone, session.id, &message).map_err(|why| self.wrong(why))?;
        Ok((serial, session))
    }

    /// Transfers the zone, incrementally if possible. If the connection breaks or the IXFR fails, retries
    /// once with AXFR on a new connection.
    #[hearth_service::boxed]
    async fn fetch(&self, session: Session) -> Result<Option<Transferred>, TransferError> {
        let have = self
            .check
            .records
            .serial()
            .filter(|_| self.check.accept == Accept::Newer);
        let error = match self
            .transfer(session, have.map_or(Query::Whole, Query::Changes))
            .await
        {
            Err(error @ TransferError::Broken(..)) => error,
            Err(error @ TransferError::Reply(..)) if have.is_some() => error,
            other => return other,
        };
        tracing::debug!(zone = %self.zone, error = %chain(&error), "requesting the whole zone on a new connection");
        let opened = timeout(PROBE, self.open()).await;
        self.transfer(
            opened.map_err(|_| TransferError::Silent(self.primary))??,
            Query::Whole,
        )
        .await
    }

    fn wrong(&self, why: IncomingError) -> TransferError {
        TransferError::Reply(self.primary, why)
    }

    async fn open(&self) -> Result<Session, TransferError> {
        let connect = async {
            let socket = if self.primary.is_ipv4() {
                TcpSocket::new_v4()
            } else {
                TcpSocket::new_v6()
            }?;
            if let Some(source) = self.route.source {
                socket.bind((source, 0).into())?;
            }
            socket.connect(self.primary).await
        };
        connect
            .await
            .map(Session::new)
            .map_err(|error| TransferError::Connect(self.primary, error))
    }

    async fn transfer(
        &self,
        mut session: Session,
        asked: Query,
    ) -> Result<Option<Transferred>, TransferError> {
        session.send(self, asked).await?;
        let mut incoming = Incoming::new(self.zone.clone(), session.id, asked);
        loop {
            let message = session.receive(self).await?;
            if incoming.take(&message).map_err(|why| self.wrong(why))? {
                break;
            }
        }
        if session
            .replies
            .as_ref()
            .is_some_and(|replies| !replies.is_covered())
        {
            return Err(TransferError::Signature(self.primary, ReplyError::Unsigned));
        }
        let old = self.check.records.clone();
        let apply = move || {
            let changes = incoming.changes(old.tree())?;
            Ok(changes.map(|changes| Transferred {
                records: old.apply(&changes),
                is_whole: changes.is_whole,
            }))
        };
        let applied = tokio::task::spawn_blocking(apply)
            .await
            .map_err(TransferError::Read)?;
        let new = applied.map_err(|why| self.wrong(why))?;
        self.remote.put_idle(session.stream);
        Ok(new)
    }
}

/// A connection to a primary.
struct Session {
    stream: TcpStream,
    /// The message ID of the last query.
    id: [u8; 2],
    /// Verifies the TSIG signatures of the replies, if the last query was signed.
    replies: Option<Replies>,
}

impl Session {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            id: [0; 2],
            replies: None,
        }
    }

    async fn send(&mut self, to: &Asked<'_>, asked: Query) -> Result<(), TransferError> {
        let broken = |error| TransferError::Broken(to.primary, error);
        aws_lc_rs::rand::fill(&mut self.id).map_err(|_| broken(io::Error::other("no randomness")))?;
        let mut message = incoming::query(to.zone, self.id, asked);
        self.replies = to.key.map(|key| {
            let mut signer = Signer::request(key.clone());
            signer.sign(&mut message, now_s());
            Replies::to(&signer)
        });
        let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
        let framed = [&length.to_be_bytes()[..], &message].concat();
        let sent = timeout(REPLY, self.stream.write_all(&framed)).await;
        sent.map_err(|_| TransferError::Silent(to.primary))?
            .map_err(broken)
    }

    async fn receive(&mut self, from: &Asked<'_>) -> Result<Vec<u8>, TransferError> {
        let stream = &mut self.stream;
        // A primary with Nagle's algorithm would wait 40 ms per zone for our delayed ACK.
        let _ = socket2::SockRef::from(&*stream).set_tcp_quickack(true);
        let read = timeout(REPLY, async {
            let length = stream.read_u16().await?;
            let mut message = vec![0; length.into()];
            stream.read_exact(&mut message).await?;
            io::Result::Ok(message)
        });
        let message = read
            .await
            .map_err(|_| TransferError::Silent(from.primary))?
            .map_err(|error| TransferError::Broken(from.primary, error))?;
        from.remote.note_response();
        let checked = self
            .replies
            .as_mut()
            .map_or(Ok(()), |replies| replies.check(&message, now_s()));
        match checked {
            Ok(()) => Ok(message),
            // Servers often do not sign a refusal, and its RCODE is more informative than a missing
            // signature.
            Err(ReplyError::Unsigned) if message.get(3).is_some_and(|flags| flags & 0xf != 0) => {
                let code = message.get(3).map_or(0, |flags| flags & 0xf);
                Err(from.wrong(IncomingError::Refused(code.into())))
            }
            Err(why) => Err(TransferError::Signature(from.primary, why)),
        }
    }
}
