//! Outbound zone transfers (AXFR, IXFR): access control and the message stream.
//!
//! A transfer replaces each ALIAS record with the addresses of its target, which are resolved in the
//! background. *Built-in* zones come from the cluster's configuration and hold the names of all tenants.

use std::{io, net::IpAddr, time::Duration};

use flashdns_core::{
    Outcome, Rtype,
    limits::MAX_TCP_REPLY,
    transfer::{self, Transfer, TransferKind, TransferRequest},
    tsig::Signer,
    update::rcode::{FORMERR, NOERROR, NOTAUTH, REFUSED, SERVFAIL},
};
use hearth_service::clock::now_s;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::source;
pub(crate) use super::source::for_soa_query;
use crate::{
    context::ServerContext,
    header,
    metrics::TransferLabels,
    store::{inputs, keys::KnownKey},
    tsig::{self, TsigCheck},
};

/// Maximum number of concurrent transfers. Further transfers wait for a slot for as long as their connection
/// lasts.
pub const MAX_TRANSFERS: usize = 8;
/// Maximum number of cores that transfers use for signing. A slot is acquired for each message.
pub const MAX_SIGNING_TRANSFERS: usize = 2;
/// A client that does not accept a message within this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transfer waits for up-to-date ALIAS addresses and signatures. It is below the five seconds that
/// Knot waits for a message.
const INPUTS_TIMEOUT: Duration = Duration::from_secs(3);
const INPUTS_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn count_transfer(shared: &ServerContext, key: Option<&KnownKey>, outcome: &'static str) {
    let key = key.map(|key| key.key.name().to_string()).unwrap_or_default();
    let labels = TransferLabels { key, outcome };
    shared.metrics.transfers.get_or_create(&labels).inc();
}

fn count_refusal(shared: &ServerContext, key: Option<&KnownKey>) {
    count_transfer(shared, key, "refused");
}

/// Cheap check for whether a query may be a transfer request.
pub(crate) fn may_be_transfer_request(query: &[u8]) -> bool {
    transfer::is_transfer_query(query)
}

/// Looks up the zone to transfer. The error is the RCODE to respond with.
///
/// A version that lacks the addresses of a new ALIAS target, or is due for re-signing, is about to be
/// replaced, so this waits briefly for the next version.
async fn find_current(
    shared: &ServerContext,
    request: &TransferRequest,
    key: Option<&KnownKey>,
    client: IpAddr,
) -> Result<source::TransferSource, u16> {
    let deadline = Instant::now() + INPUTS_TIMEOUT;
    loop {
        let (tree, journal_steps) = source::find(shared, request, key, client)?;
        let is_timed_out = Instant::now() >= deadline;
        let has_unresolved_alias = inputs::has_new_targets(tree.clone()).await;
        if is_timed_out {
            // Fail an IXFR, so that the secondary keeps its old addresses until the lookup completes.
            // Built-in zones are exempt, because one tenant's ALIAS would block the transfer for all tenants.
            let is_ixfr = request.client_serial.is_some();
            let is_built_in = shared.zones.has_apex(&request.zone);
            if has_unresolved_alias && is_ixfr && !is_built_in {
                return Err(SERVFAIL);
            }
            return Ok((tree, journal_steps));
        }
        let is_about_to_change = has_unresolved_alias || tree.is_resigning_due(shared.clock.now_s());
        if !is_about_to_change {
            return Ok((tree, journal_steps));
        }
        tokio::time::sleep(INPUTS_POLL_INTERVAL).await;
    }
}

/// Starts the requested transfer. The error is the RCODE to refuse it with. `request` is the parsed `query`,
/// or the RCODE with which the parser rejected it.
///
/// An incremental transfer may come with its list of changes, which `Transfer::next` needs.
async fn start_transfer(
    shared: &ServerContext,
    query: &[u8],
    request: Result<TransferRequest, u16>,
    key: Option<&KnownKey>,
    client: IpAddr,
) -> Result<(Transfer, Option<transfer::Changes>), u16> {
    let request = match request {
        Ok(request) => request,
        Err(rcode) => {
            count_refusal(shared, key);
            return Err(rcode);
        }
    };
    let (snapshot, journal_steps) = match find_current(shared, &request, key, client).await {
        Ok(source) => source,
        Err(rcode) => {
            count_refusal(shared, key);
            tracing::info!(%client, zone = %request.zone, key = ?key.map(|key| key.key.name()), "zone transfer refused");
            return Err(rcode);
        }
    };

    let owned_request = request.clone();
    let query_bytes = query.to_vec();
    let now_s = shared.clock.now_s();
    let started =
        spawn_blocking(move || Transfer::start(snapshot, &owned_request, journal_steps, &query_bytes, now_s))
            .await;
    // If the blocking task itself fails, the client gets the same SERVFAIL as for a signing error.
    let (transfer, changes) = match started.unwrap_or(Err(transfer::CannotSign)) {
        Ok(Some(started)) => started,
        // The snapshot has no such zone.
        Ok(None) => {
            count_refusal(shared, key);
            return Err(NOTAUTH);
        }
        Err(error) => {
            count_refusal(shared, key);
            tracing::warn!(zone = %request.zone, %error, "zone transfer refused");
            return Err(SERVFAIL);
        }
    };
    let outcome_label = match transfer.kind() {
        TransferKind::Full => "whole",
        TransferKind::Incremental => "changes",
        TransferKind::UpToDate => "current",
    };
    count_transfer(shared, key, outcome_label);
    Ok((transfer, changes))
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
        TsigCheck::Valid(key, signer) => (Some(key), Some(signer)),
        TsigCheck::Refused => {
            // `tsig::check` has written the refusal into `message`.
            count_refusal(shared, None);
            write(stream, &message).await?;
            return Ok(outcome(&message));
        }
    };

    let request = transfer::parse_request(query).unwrap_or(Err(FORMERR));
    // Projects' primary zones have their own limit, so that their clients cannot block the built-in zones.
    let is_primary =
        |request: &TransferRequest| shared.primaries.load().named(&request.zone).next().is_some();
    let slots = if request.as_ref().is_ok_and(is_primary) {
        &shared.primary_transfers
    } else {
        &shared.transfers
    };
    let slot = slots.acquire().await;
    let _slot = slot.map_err(io::Error::other)?;

    let (mut transfer, mut changes) = match start_transfer(shared, query, request, key.as_ref(), client).await
    {
        Ok(started) => started,
        Err(rcode) => {
            transfer::refuse(query, rcode, &mut message);
            let refusal_outcome = outcome(&message);
            sign(&mut message, signer.as_mut());
            write(stream, &message).await?;
            return Ok(refusal_outcome);
        }
    };

    // Each message leaves room for its TSIG signature.
    let tsig_bytes = key.as_ref().map_or(0, |key| key.key.max_signature_len());
    loop {
        // Build the message on a blocking thread, because it may need hundreds of DNSSEC signatures and the
        // async workers also serve TCP queries.
        let signing_permit = if transfer.may_sign() {
            Some(shared.signing_transfers.acquire().await)
        } else {
            None
        };
        let next = spawn_blocking(move || {
            let has_message = transfer.next(&mut changes, MAX_TCP_REPLY - tsig_bytes, &mut message);
            (has_message, transfer, changes, message)
        });
        // The blocking thread hands the transfer and its buffer back for the next message.
        let has_message;
        (has_message, transfer, changes, message) = next.await?;
        drop(signing_permit);
        if !has_message {
            return Ok(outcome(&message));
        }
        sign(&mut message, signer.as_mut());
        write(stream, &message).await?;
    }
}

/// Returns the outcome of a reply, for the query metrics.
fn outcome(message: &[u8]) -> Outcome {
    Outcome::Reply {
        rcode: header::rcode(message).unwrap_or(NOERROR),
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
    let sent = timeout(WRITE_TIMEOUT, async {
        stream.write_all(&framed).await?;
        stream.flush().await
    });
    sent.await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Answers an IXFR query over UDP with the SOA alone, which tells the client to retry over TCP (RFC 1995, 2).
/// An AXFR query is refused, because RFC 5936 allows it only over TCP.
pub(crate) fn serve_udp(
    shared: &ServerContext,
    query: &[u8],
    key: Option<&KnownKey>,
    client: IpAddr,
    out: &mut Vec<u8>,
) {
    let request = match transfer::parse_request(query) {
        // Only an IXFR carries the client's serial.
        Some(Ok(request)) if request.client_serial.is_some() => request,
        _ => {
            transfer::refuse(query, REFUSED, out);
            return;
        }
    };
    let snapshot = match source::find(shared, &request, key, client) {
        Ok((snapshot, _)) => snapshot,
        Err(rcode) => {
            count_refusal(shared, key);
            transfer::refuse(query, rcode, out);
            return;
        }
    };
    // An IXFR from the current serial consists of the SOA alone.
    let current = TransferRequest {
        client_serial: Some(snapshot.zone_serial(&request.zone)),
        ..request
    };
    let journal_steps = None;
    match Transfer::start(snapshot, &current, journal_steps, query, shared.clock.now_s()) {
        Ok(Some((mut transfer, mut changes))) => {
            transfer.next(&mut changes, flashdns_core::limits::PLAIN_UDP_REPLY, out);
        }
        Ok(None) => transfer::refuse(query, NOTAUTH, out),
        Err(_) => transfer::refuse(query, SERVFAIL, out),
    }
}
