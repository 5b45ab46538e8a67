//! Receives dynamic updates (RFC 2136) from the listeners, verifies their signatures, and queues them to be
//! applied.

use std::net::IpAddr;

use flashdns_core::{transfer, tsig::Signer, update::rcode};
use tokio::sync::oneshot;

use crate::{
    client::Client,
    context::{ReplyTo, ServerContext, UpdateJob},
    listener::datagram::ReplySocket,
    metrics::UpdateLabels,
    store::keys::KnownKey,
    tsig::{self, TsigCheck},
};

/// Capacity of the queue between the listeners and the per-key limits.
pub const QUEUE_CAPACITY: usize = 1024;

/// How a listener handled an update that arrived over UDP.
pub(crate) enum UpdateOutcome {
    /// The reply has been written.
    Replied,
    /// The update is queued, and the reply is sent later.
    Queued,
    /// The queue is full. The client is expected to retry.
    Dropped,
}

/// Verifies and queues an update that arrived over UDP.
pub(crate) fn handle_datagram(
    shared: &ServerContext,
    message: &[u8],
    socket: &ReplySocket,
    client: &Client,
    out: &mut Vec<u8>,
) -> UpdateOutcome {
    let Some((key, signer)) = authenticate(shared, message, out) else {
        return UpdateOutcome::Replied;
    };
    let job = UpdateJob {
        message: message.to_vec(),
        client: client.address,
        key,
        signer,
        reply_to: ReplyTo::Datagram(socket.clone(), client.peer),
    };
    match shared.updates.try_send(job) {
        Ok(()) => UpdateOutcome::Queued,
        Err(_) => UpdateOutcome::Dropped,
    }
}

/// Verifies and queues an update that arrived over TCP or TLS, waits for the result, and writes the reply to
/// `out`.
pub(crate) async fn handle_stream_message(
    shared: &ServerContext,
    message: &[u8],
    client: IpAddr,
    out: &mut Vec<u8>,
) {
    let Some((key, signer)) = authenticate(shared, message, out) else {
        return;
    };
    let (reply_to, reply) = oneshot::channel();
    let job = UpdateJob {
        message: message.to_vec(),
        client,
        key,
        signer,
        reply_to: ReplyTo::Stream(reply_to),
    };
    match (shared.updates.send(job).await, reply.await) {
        (Ok(()), Ok(reply)) => *out = reply,
        _ => transfer::refuse(message, rcode::SERVFAIL, out),
    }
}

/// Returns the sender's key and the reply signer if the update has a valid signature. Otherwise writes the
/// error reply to `out`. Unsigned updates are always refused.
fn authenticate(shared: &ServerContext, message: &[u8], out: &mut Vec<u8>) -> Option<(KnownKey, Signer)> {
    match tsig::check(shared, message, out) {
        TsigCheck::Valid(key, signer) => Some((key, signer)),
        TsigCheck::Refused => {
            count(shared, rcode::NOTAUTH);
            None
        }
        TsigCheck::Unsigned => {
            count(shared, rcode::REFUSED);
            transfer::refuse(message, rcode::REFUSED, out);
            None
        }
    }
}

/// Counts an update by its response code.
pub fn count(shared: &ServerContext, code: u16) {
    let rcode = match code {
        rcode::NOERROR => "NOERROR",
        rcode::FORMERR => "FORMERR",
        rcode::SERVFAIL => "SERVFAIL",
        rcode::NXDOMAIN => "NXDOMAIN",
        rcode::REFUSED => "REFUSED",
        rcode::YXDOMAIN => "YXDOMAIN",
        rcode::YXRRSET => "YXRRSET",
        rcode::NXRRSET => "NXRRSET",
        rcode::NOTAUTH => "NOTAUTH",
        rcode::NOTZONE => "NOTZONE",
        _ => "other",
    };
    shared
        .metrics
        .updates
        .get_or_create(&UpdateLabels { rcode })
        .inc();
}
