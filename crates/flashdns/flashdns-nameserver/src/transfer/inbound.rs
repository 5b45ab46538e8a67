//! Inbound zone transfers: queries a zone's primaries over TCP for the SOA, then for the changes.

use std::{cmp::Ordering, io, net::SocketAddr, sync::Arc, time::Duration};

use flashdns_core::{
    DnsName, Snapshot,
    incoming::{self, Incoming, IncomingError, Query, ZoneCopy},
    serial,
    tsig::{self, Replies, ReplyError, Signer},
};
use hearth_service::tasks::chain;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::store::secondary::SecondaryConfig;
use hearth_service::clock::now_s;

use crate::context::ServerContext;

/// Longest that the making of a connection may take.
const CONNECT: Duration = Duration::from_secs(5);
/// Longest wait for one message.
const REPLY: Duration = Duration::from_secs(30);
/// Longest that all of it may take at one primary. Who sends a little now and then would else never end: the copy would
/// not expire, and other zones would wait.
const LOOK: Duration = Duration::from_secs(600);

/// Why a primary is of no use.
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
    #[error("the zone was deleted, or its SOA is invalid")]
    Unwanted,
    #[error(
        "{0} has the serial {1}, which is older than the copy's {2}; raise it, or delete the zone and create it again"
    )]
    Older(SocketAddr, u32, u32),
    #[error("the zone has no primary")]
    Nobody,
}

/// What is new at a primary; `None`: nothing is, at any. One that is behind must not hide what another has. The error is the last
/// primary's, when none is of use. `in_full`: the zone is transferred even at the same serial.
pub(super) async fn any(
    shared: &ServerContext,
    zone: &DnsName,
    definition: &SecondaryConfig,
    in_full: bool,
) -> Result<Option<ZoneCopy>, TransferError> {
    let key = match &definition.key {
        Some(name) => {
            let known = shared.keys.load().get(name).map(|known| known.key.clone());
            Some(known.ok_or_else(|| TransferError::Key(name.clone()))?)
        }
        None => None,
    };
    let (mut last, mut is_current) = (TransferError::Nobody, false);
    for &primary in &definition.primaries {
        let asked = Asked {
            primary,
            zone,
            key: key.as_ref(),
            snapshot: Snapshot::clone(&shared.published.load()),
        };
        let news = timeout(LOOK, asked.news(in_full)).await;
        match news.unwrap_or(Err(TransferError::Slow(primary))) {
            Ok(Some(news)) => return Ok(Some(news)),
            Ok(None) => is_current = true,
            Err(error) => last = error,
        }
    }
    if is_current { Ok(None) } else { Err(last) }
}

/// A primary, and what is here already.
struct Asked<'a> {
    primary: SocketAddr,
    zone: &'a DnsName,
    key: Option<&'a Arc<tsig::Key>>,
    snapshot: Snapshot,
}

impl Asked<'_> {
    async fn news(&self, in_full: bool) -> Result<Option<ZoneCopy>, TransferError> {
        let mut session = self.open().await?;
        session.send(self, Query::Soa).await?;
        let message = session.receive(self).await?;
        let serial = incoming::serial_of(self.zone, session.id, &message).map_err(|why| self.wrong(why))?;
        let have = self.snapshot.copy_serial(self.zone);
        if in_full && let Some(have) = have.filter(|have| serial::is_newer(*have, serial)) {
            return Err(TransferError::Older(self.primary, serial, have));
        }
        if let Some(have) = have.filter(|_| !in_full) {
            match serial::compare(have, serial) {
                Some(Ordering::Less) => {}
                Some(Ordering::Equal) => return Ok(None),
                _ => {
                    tracing::warn!(zone = %self.zone, primary = %self.primary, have, serial, "the primary's serial is older than ours; keeping the current data");
                    return Ok(None);
                }
            }
            match self.transfer(session, Query::Changes(have)).await {
                // Also what was signed, or large, only for a while.
                Err(error @ (TransferError::Reply(..) | TransferError::Broken(..))) => {
                    tracing::debug!(zone = %self.zone, error = %chain(&error), "changes cannot be had: the whole zone is asked for");
                }
                other => return other,
            }
            session = self.open().await?;
        }
        self.transfer(session, Query::Whole).await
    }

    fn wrong(&self, why: IncomingError) -> TransferError {
        TransferError::Reply(self.primary, why)
    }

    async fn open(&self) -> Result<Session, TransferError> {
        let connected = timeout(CONNECT, TcpStream::connect(self.primary)).await;
        let stream = connected
            .map_err(|_| TransferError::Silent(self.primary))?
            .map_err(|error| TransferError::Connect(self.primary, error))?;
        Ok(Session {
            stream,
            id: [0; 2],
            replies: None,
        })
    }

    async fn transfer(&self, mut session: Session, asked: Query) -> Result<Option<ZoneCopy>, TransferError> {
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
        let snapshot = self.snapshot.clone();
        let read = tokio::task::spawn_blocking(move || incoming.changes(&snapshot)).await;
        read.map_err(TransferError::Read)?.map_err(|why| self.wrong(why))
    }
}

/// A connection to a primary.
struct Session {
    stream: TcpStream,
    id: [u8; 2],
    /// Checks the replies to the last query, when that was signed.
    replies: Option<Replies>,
}

impl Session {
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
        let checked = self
            .replies
            .as_mut()
            .map_or(Ok(()), |replies| replies.check(&message, now_s()));
        match checked {
            Ok(()) => Ok(message),
            // Who refuses often does not sign that; its reason says more than that.
            Err(ReplyError::Unsigned) if message.get(3).is_some_and(|flags| flags & 0xf != 0) => {
                let code = message.get(3).map_or(0, |flags| flags & 0xf);
                Err(from.wrong(IncomingError::Refused(code.into())))
            }
            Err(why) => Err(TransferError::Signature(from.primary, why)),
        }
    }
}
