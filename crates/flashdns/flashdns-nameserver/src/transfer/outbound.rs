//! Outbound zone transfers (AXFR, IXFR): access control and the message stream.

use std::{io, net::IpAddr, time::Duration};

use flashdns_core::{
    Outcome, Rtype,
    limits::MAX_TCP_REPLY,
    transfer::{self, Asked, Kind, Transfer},
    tsig::Signer,
};
use hearth_service::clock::now_s;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::source;
use crate::{
    context::ServerContext,
    metrics::TransferLabels,
    store::{inputs, keys::KnownKey},
    tsig::{self, TsigCheck},
};

/// Maximum number of concurrent transfers. Further transfers wait for a slot for as long as their connection
/// lasts.
pub const MAX_TRANSFERS: usize = 8;
/// Maximum number of cores that transfers use for signing. A slot is acquired for each message.
pub const MAX_SIGNING: usize = 2;
/// A client that does not accept a message within this time is disconnected.
const WRITE_DEADLINE: Duration = Duration::from_secs(30);
/// How long a transfer waits for up-to-date ALIAS addresses and signatures. It is below the five seconds that
/// Knot waits for a message.
const INPUTS_DEADLINE: Duration = Duration::from_secs(3);
const NOTAUTH: u16 = 9;
const SERVFAIL: u16 = 2;
const REFUSED: u16 = 5;
const FORMERR: u16 = 1;

fn count(shared: &ServerContext, key: Option<&KnownKey>, outcome: &'static str) {
    let key = key.map(|key| key.key.name().to_string()).unwrap_or_default();
    let labels = TransferLabels { key, outcome };
    shared.metrics.transfers.get_or_create(&labels).inc();
}

/// Cheap check for whether a query may be a transfer request.
pub(crate) fn is_wanted(query: &[u8]) -> bool {
    transfer::may_ask(query)
}

/// Looks up the zone to transfer. A version that lacks the addresses of a new ALIAS target, or is due for
/// re-signing, is about to be replaced, so this waits briefly for the next version.
async fn find_current(
    shared: &ServerContext,
    asked: &Asked,
    key: Option<&KnownKey>,
    client: IpAddr,
) -> Result<source::Source, u16> {
    let deadline = Instant::now() + INPUTS_DEADLINE;
    loop {
        let (tree, steps) = source::find(shared, asked, key, client)?;
        let is_late = Instant::now() >= deadline;
        let is_unresolved = inputs::has_new_targets(tree.clone()).await;
        // Fail the IXFR, so that the secondary keeps its old addresses until the lookup completes. Built-in
        // zones are exempt, because one tenant's ALIAS would block the transfer for all tenants.
        if is_late && is_unresolved && asked.from.is_some() && !shared.zones.has_apex(&asked.zone) {
            return Err(SERVFAIL);
        }
        if is_late || !(is_unresolved || tree.is_resigning_due(shared.clock.now_s())) {
            return Ok((tree, steps));
        }
        tokio::time::sleep(INPUTS_DEADLINE / 30).await;
    }
}

/// Starts the requested transfer, or writes a refusal into `out` and returns `None`.
async fn begin(
    shared: &ServerContext,
    query: &[u8],
    asked: Result<Asked, u16>,
    key: Option<&KnownKey>,
    client: IpAddr,
    out: &mut Vec<u8>,
) -> Option<(Transfer, Option<transfer::Changes>)> {
    let asked = match asked {
        Ok(asked) => asked,
        Err(rcode) => {
            count(shared, key, "refused");
            transfer::refuse(query, rcode, out);
            return None;
        }
    };
    let (snapshot, steps) = match find_current(shared, &asked, key, client).await {
        Ok(source) => source,
        Err(rcode) => {
            count(shared, key, "refused");
            tracing::info!(%client, zone = %asked.zone, key = ?key.map(|key| key.key.name()), "zone transfer refused");
            transfer::refuse(query, rcode, out);
            return None;
        }
    };
    let wanted = asked.clone();
    let request = query.to_vec();
    let now_s = shared.clock.now_s();
    let started = spawn_blocking(move || Transfer::start(snapshot, &wanted, steps, &request, now_s)).await;
    let begun = match started.unwrap_or(Err(transfer::CannotSign)) {
        Ok(begun) => begun,
        Err(error) => {
            count(shared, key, "refused");
            tracing::warn!(zone = %asked.zone, %error, "zone transfer refused");
            transfer::refuse(query, SERVFAIL, out);
            return None;
        }
    };
    match &begun {
        None => {
            count(shared, key, "refused");
            transfer::refuse(query, NOTAUTH, out);
        }
        Some((transfer, _)) => count(
            shared,
            key,
            match transfer.kind() {
                Kind::Whole => "whole",
                Kind::Changes => "changes",
                Kind::Current => "current",
            },
        ),
    }
    begun
}

/// Serves a transfer request on a stream.
pub(crate) async fn serve(
    stream: &mut (impl AsyncWrite + Unpin),
    shared: &ServerContext,
    query: &[u8],
    client: IpAddr,
) -> io::Result<Outcome> {
    let mut message = Vec::new();
    let (key, mut signer) = match tsig::check(shared, query, &mut message) {
        TsigCheck::Unsigned => (None, None),
        TsigCheck::Good(key, signer) => (Some(key), Some(signer)),
        TsigCheck::Refused => {
            count(shared, None, "refused");
            write(stream, &message).await?;
            return Ok(outcome(&message));
        }
    };
    let asked = transfer::asked(query).unwrap_or(Err(FORMERR));
    let is_primary = |asked: &Asked| shared.primaries.load().named(&asked.zone).next().is_some();
    let slots = if asked.as_ref().is_ok_and(is_primary) {
        &shared.primary_transfers
    } else {
        &shared.transfers
    };
    let slot = slots.acquire().await;
    let _slot = slot.map_err(io::Error::other)?;
    let Some((mut transfer, mut changes)) =
        begin(shared, query, asked, key.as_ref(), client, &mut message).await
    else {
        let refused = outcome(&message);
        sign(&mut message, signer.as_mut());
        write(stream, &message).await?;
        return Ok(refused);
    };
    let room = key.as_ref().map_or(0, |key| key.key.room());
    loop {
        // Sign on a blocking thread, because a message may need hundreds of signatures and the async workers
        // also serve TCP queries.
        let turn = if transfer.signs() {
            Some(shared.signing_transfers.acquire().await)
        } else {
            None
        };
        let next = spawn_blocking(move || {
            let is_written = transfer.next(&mut changes, MAX_TCP_REPLY - room, &mut message);
            (is_written.then_some((transfer, changes)), message)
        });
        let rest;
        (rest, message) = next.await?;
        drop(turn);
        let Some(rest) = rest else {
            return Ok(outcome(&message));
        };
        (transfer, changes) = rest;
        sign(&mut message, signer.as_mut());
        write(stream, &message).await?;
    }
}

/// Returns the outcome of a reply, for the query metrics.
fn outcome(message: &[u8]) -> Outcome {
    Outcome::Reply {
        rcode: message.get(3).map_or(0, |flags| u16::from(flags & 0xf)),
        rtype: Some(Rtype::AXFR),
    }
}

fn sign(message: &mut Vec<u8>, signer: Option<&mut Signer>) {
    if let Some(signer) = signer {
        signer.sign(message, now_s());
    }
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&length.to_be_bytes(), message].concat();
    let sent = timeout(WRITE_DEADLINE, async {
        stream.write_all(&framed).await?;
        stream.flush().await
    });
    sent.await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Answers an IXFR query over UDP with the SOA alone, which tells the client to retry over TCP (RFC 1995, 2).
/// An AXFR query is refused, because RFC 5936 allows it only over TCP.
pub(crate) fn over_udp(
    shared: &ServerContext,
    query: &[u8],
    key: Option<&KnownKey>,
    client: IpAddr,
    out: &mut Vec<u8>,
) {
    let asked = match transfer::asked(query) {
        Some(Ok(asked)) if asked.from.is_some() => asked,
        _ => {
            transfer::refuse(query, REFUSED, out);
            return;
        }
    };
    let snapshot = match source::find(shared, &asked, key, client) {
        Ok((snapshot, _)) => snapshot,
        Err(rcode) => {
            count(shared, key, "refused");
            transfer::refuse(query, rcode, out);
            return;
        }
    };
    // An IXFR from the current serial consists of the SOA alone.
    let current = Asked {
        from: Some(snapshot.zone_serial(&asked.zone)),
        ..asked
    };
    match Transfer::start(snapshot, &current, None, query, shared.clock.now_s()) {
        Ok(Some((mut transfer, mut changes))) => {
            transfer.next(&mut changes, flashdns_core::limits::PLAIN_UDP_REPLY, out);
        }
        Ok(None) => transfer::refuse(query, NOTAUTH, out),
        Err(_) => transfer::refuse(query, SERVFAIL, out),
    }
}
