//! Dynamic updates (RFC 2136) at a listener: checks the signature, and queues them to be applied.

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

/// Updates on their way from the listeners to their key's share.
pub const QUEUE: usize = 1024;

/// What became of a message at the listener.
pub(crate) enum UpdateOutcome {
    /// The reply is written.
    Replied,
    /// It is in the queue; the reply comes later.
    Queued,
    /// The queue is full: whoever sent it tries again.
    Dropped,
}

/// What a listener does with an update that came as a datagram.
pub(crate) fn datagram(
    shared: &ServerContext,
    message: &[u8],
    socket: &ReplySocket,
    client: &Client,
    out: &mut Vec<u8>,
) -> UpdateOutcome {
    let Some((known, signer)) = admit(shared, message, out) else {
        return UpdateOutcome::Replied;
    };
    let job = UpdateJob {
        message: message.to_vec(),
        client: client.address,
        known,
        signer,
        reply_to: ReplyTo::Datagram(socket.clone(), client.peer),
    };
    match shared.updates.try_send(job) {
        Ok(()) => UpdateOutcome::Queued,
        Err(_) => UpdateOutcome::Dropped,
    }
}

/// Does an update that came on a stream; the reply is in `out`.
pub(crate) async fn on_stream(shared: &ServerContext, message: &[u8], client: IpAddr, out: &mut Vec<u8>) {
    let Some((known, signer)) = admit(shared, message, out) else {
        return;
    };
    let (reply_to, reply) = oneshot::channel();
    let job = UpdateJob {
        message: message.to_vec(),
        client,
        known,
        signer,
        reply_to: ReplyTo::Stream(reply_to),
    };
    match (shared.updates.send(job).await, reply.await) {
        (Ok(()), Ok(reply)) => *out = reply,
        _ => transfer::refuse(message, rcode::SERVFAIL, out),
    }
}

/// Who sends it, when it is signed well; else the reply is in `out`. Without a signature nothing is changed.
fn admit(shared: &ServerContext, message: &[u8], out: &mut Vec<u8>) -> Option<(KnownKey, Signer)> {
    match tsig::check(shared, message, out) {
        TsigCheck::Good(known, signer) => Some((known, signer)),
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
