//! Inbound zone transfers: queries a zone's primaries over TCP for the SOA, then for the changes.
//!
//! A *route* is a primary together with the local address from which it is contacted. A *probe* asks a
//! primary for its serial. A primary *confirms* the local copy if it has nothing newer. A *candidate* is a
//! primary that has neither confirmed nor failed yet.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use flashdns_core::{
    DnsName,
    incoming::{self, InboundTransfer, IncomingError, Query},
    secondary::SecondaryTree,
    serial,
    tsig::{self, ReplyError, ReplyVerifier, Signer},
    update::rcode::NOERROR,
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
use crate::{context::ServerContext, header, store::secondary::SecondaryConfig};

/// Timeout for connecting to a primary and receiving the SOA.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for one primary before also querying the next.
const PROBE_STAGGER: Duration = Duration::from_millis(250);
/// Timeout for sending or receiving one message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a whole transfer from one primary. Without it, a primary that trickles data could keep the
/// transfer open forever, which would block other zones.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a zone cannot be refreshed from a primary.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error("cannot connect to {0}")]
    Connect(SocketAddr, #[source] io::Error),
    #[error("the connection to {0} failed")]
    Broken(SocketAddr, #[source] io::Error),
    #[error("{0} does not answer")]
    NoResponse(SocketAddr),
    #[error("the transfer from {0} did not finish")]
    TimedOut(SocketAddr),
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
    OlderSerial(SocketAddr, u32, u32),
    #[error("the zone has no primary")]
    NoPrimary,
}

impl TransferError {
    /// Returns `false` if the error shows that the primary accepted the address from which it was contacted.
    fn may_be_due_to_source_address(&self) -> bool {
        match self {
            Self::OlderSerial(..) | Self::TimedOut(_) => false,
            Self::Reply(_, cause) => matches!(cause, IncomingError::Refused(_) | IncomingError::NoZone),
            _ => true,
        }
    }
}

/// Which of a primary's serials trigger a transfer, ordered from strictest to most permissive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SerialPolicy {
    Newer,
    /// The settings have changed, so the primaries may have other records under the same serial.
    SameOrNewer,
    /// A catalog lists the zone under a new label, which makes it a different zone (RFC 9432, 5.4).
    Any,
}

/// The result of a successful transfer.
pub(super) struct TransferredZone {
    pub(super) records: SecondaryTree,
    /// Whether the primary sent the full zone rather than the changes.
    pub(super) is_full: bool,
}

/// One check of a zone's primaries.
pub(super) struct RefreshCheck<'a> {
    pub(super) shared: &'a ServerContext,
    pub(super) config: &'a SecondaryConfig,
    pub(super) records: &'a Arc<SecondaryTree>,
    pub(super) serial_policy: SerialPolicy,
    /// Signalled when a NOTIFY arrives for the zone.
    pub(super) wake: &'a Notify,
    /// After this time, one primary's confirmation ends the check without waiting for the others.
    pub(super) deadline: Instant,
}

impl RefreshCheck<'_> {
    /// Transfers the zone from the first primary that has a newer version. Returns `None` if at least one
    /// primary confirmed the current copy and no newer one was obtained.
    #[hearth_service::boxed]
    pub(super) async fn run(&self) -> Result<Option<TransferredZone>, TransferError> {
        let key = self.tsig_key()?;
        let mut progress = CheckProgress {
            candidates: self.candidates(),
            error: None,
            confirmed: Vec::new(),
            consumed_notify: None,
        };
        while !progress.candidates.is_empty() {
            let Some((attempt, session)) = self.find_newer(&mut progress, key.as_ref()).await else {
                // No primary had a newer version. Go on if failed probes have added fallback routes.
                continue;
            };
            let _slot = self.shared.remotes.transfers.acquire().await;
            let fetched = timeout(TRANSFER_TIMEOUT, attempt.fetch(session)).await;
            match fetched.unwrap_or(Err(TransferError::TimedOut(attempt.primary))) {
                Ok(Some(transferred)) => {
                    self.shared.remotes.note_success(attempt.route);
                    return Ok(Some(transferred));
                }
                // The transfer brought no changes, which confirms the copy.
                Ok(None) => progress.record_confirmation(attempt.route),
                Err(error) => progress.record_failure(attempt.route, error),
            }
        }

        // Nothing was transferred. The check still succeeds if any primary confirmed the copy.
        for route in &progress.confirmed {
            self.shared.remotes.note_success(*route);
        }
        if progress.confirmed.is_empty() {
            Err(progress.error.take().unwrap_or(TransferError::NoPrimary))
        } else {
            Ok(None)
        }
    }

    /// Returns the key that signs the queries, if the zone has one.
    fn tsig_key(&self) -> Result<Option<Arc<tsig::Key>>, TransferError> {
        let Some(name) = &self.config.key else {
            return Ok(None);
        };
        match self.shared.keys.load().get(name) {
            Some(stored_key) => Ok(Some(stored_key.key.clone())),
            None => Err(TransferError::Key(name.clone())),
        }
    }

    /// Returns a candidate for each primary. The source address that worked last time is tried first.
    fn candidates(&self) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for &primary in &self.config.primaries {
            let sources = self.shared.local_addresses.sources_for(primary);
            let mut routes: Vec<Route> = sources
                .into_iter()
                .map(|source| Route { primary, source })
                .collect();
            // `false` sorts first, so this moves the route that has worked to the front.
            routes.sort_by_key(|route| !self.shared.remotes.has_worked(*route));
            if let Some(&route) = routes.first() {
                candidates.push(Candidate {
                    route,
                    fallback: routes.get(1).copied(),
                });
            }
        }
        candidates
    }

    /// Queries the remaining primaries for their serials, concurrently with staggered starts. Returns the
    /// first primary that has a version to transfer, with its open connection.
    ///
    /// Returns `None` once all candidates have confirmed or failed, or once the deadline has passed and at
    /// least one has confirmed. Those results are recorded in `progress`.
    async fn find_newer<'a>(
        &'a self,
        progress: &mut CheckProgress<'a>,
        key: Option<&'a Arc<tsig::Key>>,
    ) -> Option<(Attempt<'a>, Session)> {
        let mut unprobed = progress.candidates.clone().into_iter();
        let mut probes = FuturesUnordered::new();
        let probe = |route| async move { (route, self.probe(route, key).await) };
        let mut unanswered_candidates = unprobed.len();
        // The routes that have confirmed the copy, and are probed again if a NOTIFY arrives.
        let mut reprobe_routes = progress.confirmed.clone();
        while unanswered_candidates > 0 {
            // Each round of the loop starts the probe of one more candidate.
            if let Some(candidate) = unprobed.next() {
                probes.push(probe(candidate.route));
            }
            // The delay limits how often a burst of NOTIFY messages repeats the probes.
            let notified = async {
                sleep(PROBE_STAGGER).await;
                self.wake.notified().await;
            };
            tokio::select! {
                finished = probes.next() => {
                    let Some((route, result)) = finished else { break };
                    let is_first_probe = !progress.confirmed.contains(&route);
                    if is_first_probe {
                        unanswered_candidates -= 1;
                    }
                    match result {
                        Ok(Some(newer)) => return Some(newer),
                        Ok(None) => {
                            reprobe_routes.push(route);
                            progress.record_confirmation(route);
                        }
                        Err(error) => progress.record_failure(route, error),
                    }
                }
                // The running probes are slow, so let the next round start another.
                () = sleep(PROBE_STAGGER), if unprobed.len() > 0 => {}
                // An unresponsive primary must not delay the handling of a NOTIFY. The primaries that have
                // already confirmed are therefore probed again at once.
                () = notified, if !reprobe_routes.is_empty() => {
                    progress.consumed_notify = Some(self.wake);
                    probes.extend(reprobe_routes.drain(..).map(probe));
                }
                // An unresponsive primary must not let the zone expire either. At the deadline, give up on
                // the remaining candidates if another primary has confirmed.
                () = sleep_until(self.deadline), if !progress.confirmed.is_empty() && unprobed.len() == 0 => {
                    progress.candidates.clear();
                    break;
                }
            }
        }
        None
    }

    /// Queries one primary for its serial. Returns the open connection if the primary has a version to
    /// transfer, and `None` if it confirms the copy.
    async fn probe<'a>(
        &'a self,
        route: Route,
        key: Option<&'a Arc<tsig::Key>>,
    ) -> Result<Option<(Attempt<'a>, Session)>, TransferError> {
        let remotes = &self.shared.remotes;
        let primary = route.primary;
        let remote = remotes.get(route);
        let primary_slot = remote.slots.clone().acquire_owned().await.ok();
        // After a timeout, a route is *held down*: it is not tried again for a while.
        if remotes.is_held_down(route) {
            return Err(TransferError::NoResponse(primary));
        }
        let zone = &self.records.served().apex;
        let attempt = Attempt {
            check: self,
            zone,
            route,
            primary,
            key,
            remote,
            _primary_slot: primary_slot,
            _global_slot: remotes.connections.acquire().await.ok(),
        };
        let started = Instant::now();
        let Ok(probe_result) = timeout(PROBE_TIMEOUT, Box::pin(attempt.query_serial())).await else {
            remotes.note_timeout(route, &attempt.remote, started);
            return Err(TransferError::NoResponse(primary));
        };
        let (serial, session) = probe_result?;
        let Some(local_serial) = self.records.serial() else {
            // There is no local copy, so any version is transferred.
            return Ok(Some((attempt, session)));
        };
        match self.serial_policy {
            SerialPolicy::Newer => {
                let is_primary_ahead = serial::is_newer(serial, local_serial);
                if !is_primary_ahead {
                    if serial != local_serial {
                        tracing::warn!(%zone, %primary, have = local_serial, serial, "the primary's serial is older than ours; keeping the current data");
                    }
                    attempt.remote.put_idle(session.stream);
                    return Ok(None);
                }
            }
            SerialPolicy::SameOrNewer => {
                let is_primary_behind = serial::is_newer(local_serial, serial);
                if is_primary_behind {
                    return Err(TransferError::OlderSerial(primary, serial, local_serial));
                }
            }
            SerialPolicy::Any => {}
        }
        Ok(Some((attempt, session)))
    }
}

/// A primary that has not been checked yet.
#[derive(Clone, Copy)]
struct Candidate {
    route: Route,
    /// The route from another source address, to try if `route` fails.
    fallback: Option<Route>,
}

/// The progress of a [`RefreshCheck`].
struct CheckProgress<'a> {
    candidates: Vec<Candidate>,
    /// The most recent error, which is returned if no primary confirms the copy.
    error: Option<TransferError>,
    /// The routes whose primaries confirmed that the copy is current.
    confirmed: Vec<Route>,
    /// Set if this check consumed a NOTIFY from [`RefreshCheck::wake`]. The check did not query every primary
    /// after that NOTIFY, so `drop` signals `wake` again to trigger another check.
    consumed_notify: Option<&'a Notify>,
}

impl Drop for CheckProgress<'_> {
    fn drop(&mut self) {
        if let Some(wake) = self.consumed_notify {
            wake.notify_one();
        }
    }
}

impl CheckProgress<'_> {
    /// Removes and returns the candidate with this route. A route that is probed again after a NOTIFY is no
    /// longer a candidate, and gives `None`.
    fn take_candidate(&mut self, route: Route) -> Option<Candidate> {
        let index = self
            .candidates
            .iter()
            .position(|candidate| candidate.route == route)?;
        Some(self.candidates.remove(index))
    }

    fn record_confirmation(&mut self, route: Route) {
        if self.take_candidate(route).is_some() {
            self.confirmed.push(route);
        }
    }

    /// Records a route's error. If the source address may have caused it, the fallback becomes a candidate.
    fn record_failure(&mut self, route: Route, error: TransferError) {
        let fallback = self
            .take_candidate(route)
            .and_then(|candidate| candidate.fallback);
        // If the primary accepted this source address, the fallback is not tried. The primary might refuse
        // the fallback, and that error would replace the real cause.
        if error.may_be_due_to_source_address()
            && let Some(fallback) = fallback
        {
            self.candidates.push(Candidate {
                route: fallback,
                fallback: None,
            });
        }
        self.error = Some(error);
    }
}

/// An attempt to refresh one zone over one route. It holds a connection slot for the primary and a global
/// one.
struct Attempt<'a> {
    check: &'a RefreshCheck<'a>,
    zone: &'a DnsName,
    route: Route,
    primary: SocketAddr,
    key: Option<&'a Arc<tsig::Key>>,
    /// The route's pool of idle connections.
    remote: Arc<Remote>,
    _primary_slot: Option<OwnedSemaphorePermit>,
    _global_slot: Option<SemaphorePermit<'a>>,
}

impl Attempt<'_> {
    async fn query_serial(&self) -> Result<(u32, Session), TransferError> {
        if let Some(stream) = self.remote.take_idle() {
            match self.query_serial_on(Session::new(stream)).await {
                // The primary has closed the idle connection.
                Err(TransferError::Broken(..)) => {}
                other => return other,
            }
        }
        self.query_serial_on(self.open().await?).await
    }

    async fn query_serial_on(&self, mut session: Session) -> Result<(u32, Session), TransferError> {
        session.send(self, Query::Soa).await?;
        let message = session.receive(self).await?;
        let serial = incoming::parse_soa_reply(self.zone, session.id, &message)
            .map_err(|error| self.reply_error(error))?;
        Ok((serial, session))
    }

    /// Transfers the zone, incrementally if possible. If the connection breaks or the IXFR fails, retries
    /// once with AXFR on a new connection. Returns `None` if the transfer brought no changes.
    #[hearth_service::boxed]
    async fn fetch(&self, session: Session) -> Result<Option<TransferredZone>, TransferError> {
        // After a change of settings, the local serial says nothing about the primary's records.
        let query = match self.check.records.serial() {
            Some(serial) if self.check.serial_policy == SerialPolicy::Newer => Query::Ixfr(serial),
            _ => Query::Axfr,
        };
        let retryable_error = match self.transfer(session, query).await {
            Err(error @ TransferError::Broken(..)) => error,
            Err(error @ TransferError::Reply(..)) if query != Query::Axfr => error,
            final_result => return final_result,
        };
        tracing::debug!(zone = %self.zone, error = %chain(&retryable_error), "requesting the whole zone on a new connection");
        let Ok(opened) = timeout(PROBE_TIMEOUT, self.open()).await else {
            return Err(TransferError::NoResponse(self.primary));
        };
        let session = opened?;
        self.transfer(session, Query::Axfr).await
    }

    fn reply_error(&self, error: IncomingError) -> TransferError {
        TransferError::Reply(self.primary, error)
    }

    async fn open(&self) -> Result<Session, TransferError> {
        let connect = async {
            let socket = if self.primary.is_ipv4() {
                TcpSocket::new_v4()?
            } else {
                TcpSocket::new_v6()?
            };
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

    /// Runs one AXFR or IXFR, and applies it to the local copy. Returns `None` if it brought no changes.
    async fn transfer(
        &self,
        mut session: Session,
        query: Query,
    ) -> Result<Option<TransferredZone>, TransferError> {
        session.send(self, query).await?;
        let mut incoming = InboundTransfer::new(self.zone.clone(), session.id, query);
        loop {
            let message = session.receive(self).await?;
            let is_complete = incoming
                .push_message(&message)
                .map_err(|error| self.reply_error(error))?;
            if is_complete {
                break;
            }
        }
        // Messages in the middle of a transfer may be unsigned, but the last one must be signed.
        if session
            .verifier
            .as_ref()
            .is_some_and(|verifier| !verifier.is_covered())
        {
            return Err(TransferError::Signature(self.primary, ReplyError::Unsigned));
        }

        let old = self.check.records.clone();
        let apply = move || {
            let changes = incoming.changes(old.tree())?;
            Ok(changes.map(|changes| TransferredZone {
                records: old.apply(&changes),
                is_full: changes.is_full_transfer,
            }))
        };
        let applied = tokio::task::spawn_blocking(apply)
            .await
            .map_err(TransferError::Read)?;
        let transferred = applied.map_err(|error| self.reply_error(error))?;
        self.remote.put_idle(session.stream);
        Ok(transferred)
    }
}

/// A connection to a primary.
struct Session {
    stream: TcpStream,
    /// The message ID of the last query.
    id: [u8; 2],
    /// Verifies the TSIG signatures of the replies, if the last query was signed.
    verifier: Option<ReplyVerifier>,
}

impl Session {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            id: [0; 2],
            verifier: None,
        }
    }

    async fn send(&mut self, attempt: &Attempt<'_>, query: Query) -> Result<(), TransferError> {
        let broken = |error| TransferError::Broken(attempt.primary, error);
        aws_lc_rs::rand::fill(&mut self.id).map_err(|_| broken(io::Error::other("no randomness")))?;
        let mut message = incoming::encode_query(attempt.zone, self.id, query);
        self.verifier = attempt.key.map(|key| {
            let mut signer = Signer::request(key.clone());
            signer.sign(&mut message, now_s());
            ReplyVerifier::new(&signer)
        });
        let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
        let framed = [&length.to_be_bytes()[..], &message].concat();
        let sent = timeout(MESSAGE_TIMEOUT, self.stream.write_all(&framed)).await;
        sent.map_err(|_| TransferError::NoResponse(attempt.primary))?
            .map_err(broken)
    }

    async fn receive(&mut self, attempt: &Attempt<'_>) -> Result<Vec<u8>, TransferError> {
        let stream = &mut self.stream;
        // A primary with Nagle's algorithm would wait 40 ms per zone for our delayed ACK.
        let _ = socket2::SockRef::from(&*stream).set_tcp_quickack(true);
        let read = timeout(MESSAGE_TIMEOUT, async {
            let length = stream.read_u16().await?;
            let mut message = vec![0; length.into()];
            stream.read_exact(&mut message).await?;
            io::Result::Ok(message)
        });
        let message = read
            .await
            .map_err(|_| TransferError::NoResponse(attempt.primary))?
            .map_err(|error| TransferError::Broken(attempt.primary, error))?;
        attempt.remote.note_response();
        let Some(verifier) = &mut self.verifier else {
            return Ok(message);
        };
        let rcode = header::rcode(&message).unwrap_or(NOERROR);
        match verifier.check(&message, now_s()) {
            Ok(()) => Ok(message),
            // Servers often do not sign a refusal, and its RCODE is more informative than a missing
            // signature.
            Err(ReplyError::Unsigned) if rcode != NOERROR => {
                Err(attempt.reply_error(IncomingError::Refused(rcode)))
            }
            Err(cause) => Err(TransferError::Signature(attempt.primary, cause)),
        }
    }
}
