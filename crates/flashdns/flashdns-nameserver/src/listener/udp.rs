//! DNS over UDP, with one thread per socket, many datagrams per system call, and no timers.
//!
//! The kernel spreads clients over the sockets of one port (`SO_REUSEPORT`). A thread blocks in `recvmmsg`, answers the
//! whole batch and sends the responses with one `sendmmsg`.

use std::{
    io,
    net::{Shutdown, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use flashdns_core::{
    Outcome, Transport,
    rrl::Verdict,
    update::{is_update, rcode::NOERROR},
    write_truncated,
};
use hearth_service::SyncArc;
use hearth_service::tasks::{TaskError, Tasks};
use nix::errno::Errno;
use tokio::sync::oneshot;

use crate::{
    client::Client,
    context::ServerContext,
    forward::PendingLookup,
    listener::{
        datagram::{Inbox, Outbox, ReplySocket},
        queries::{self, Answerer, QueryResult},
    },
    metrics::LimitLabels,
    transfer::secondary::{self, is_notify},
    update_queue::{self, UpdateOutcome},
};

/// Serves `socket` on a dedicated thread until shutdown.
#[hearth_service::boxed]
pub async fn run(socket: UdpSocket, shared: SyncArc<ServerContext>, tasks: Tasks) -> Result<(), TaskError> {
    let socket = Arc::new(socket);
    let stop = Arc::new(AtomicBool::new(false));
    let (result_sender, mut result_receiver) = oneshot::channel();
    let thread = {
        let socket = socket.clone();
        let stop = stop.clone();
        let body = move || {
            let result = serve(&socket, &shared, &stop);
            // The receiver is gone only when the process is exiting.
            let _ = result_sender.send(result);
        };
        std::thread::Builder::new()
            .name("dns-udp".to_owned())
            .spawn(body)?
    };

    let result = tokio::select! {
        result = &mut result_receiver => result,
        () = tasks.stopping() => {
            stop.store(true, Ordering::Release);
            wake(&socket);
            result_receiver.await
        }
    };
    // The thread has finished its work, so it is detached instead of joined.
    drop(thread);
    match result {
        Ok(served) => served.map_err(Into::into),
        Err(_) => Err("the thread that answers UDP panicked".into()),
    }
}

/// Wakes the thread that is blocked in `recvmmsg`. On Linux, `shutdown` fails with `ENOTCONN` but still wakes
/// it.
fn wake(socket: &UdpSocket) {
    let _ = socket2::SockRef::from(socket).shutdown(Shutdown::Both);
}

fn serve(socket: &Arc<UdpSocket>, shared: &ServerContext, stop: &AtomicBool) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    let address = socket.local_addr()?;
    let mut inbox = Inbox::new(address);
    let mut outbox = Outbox::new(address);
    let mut reply_socket = ReplySocket {
        socket: socket.clone(),
        local: None,
    };
    loop {
        let received = inbox.receive(fd);
        if stop.load(Ordering::Acquire) {
            return Ok(());
        }
        match received {
            Ok(()) => {}
            // Transient errors, such as an interrupt or a brief shortage of kernel memory.
            Err(Errno::EINTR | Errno::EAGAIN | Errno::ENOBUFS | Errno::ENOMEM | Errno::ECONNREFUSED) => {
                continue;
            }
            Err(error) => return Err(error.into()),
        }

        let answerer = Answerer::new(shared);
        answerer.prefetch(inbox.iter().map(|(datagram, ..)| datagram));
        for (datagram, peer, local) in inbox.iter() {
            // A reply that is sent later must also come from the address at which this datagram arrived.
            reply_socket.local = local;
            let handler = DatagramHandler {
                shared,
                socket: &reply_socket,
                answerer: &answerer,
            };
            outbox.add(peer, local, |reply| handler.reply(peer, datagram, reply));
        }
        drop(answerer);
        let failures = outbox.flush(fd);
        if failures > 0 {
            shared.metrics.send_failures.inc_by(failures);
        }
    }
}

/// The context for handling one datagram.
struct DatagramHandler<'a> {
    shared: &'a ServerContext,
    socket: &'a ReplySocket,
    answerer: &'a Answerer<'a>,
}

impl DatagramHandler<'_> {
    /// Writes the reply to a datagram. Returns `false` if there is no reply, or if it will be sent later.
    fn reply(&self, from: SocketAddr, datagram: &[u8], reply: &mut Vec<u8>) -> bool {
        let Some((client, query)) = Client::from_datagram(
            from,
            datagram,
            &self.shared.zones.domain,
            &self.shared.proxy_networks,
        ) else {
            return false;
        };
        // Without dnstap, the client does not have to be cloned.
        if self.shared.tap.is_none() {
            return self.dispatch(client, query, reply);
        }
        self.shared.log_to_dnstap(&client, query);
        let is_ready = self.dispatch(client.clone(), query, reply);
        if is_ready {
            self.shared.log_to_dnstap(&client, reply);
        }
        is_ready
    }

    /// Dispatches a message by kind and applies response rate limiting. Returns whether `reply` should be
    /// sent now.
    fn dispatch(&self, client: Client, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let Self { shared, socket, .. } = self;
        if is_update(query) {
            return matches!(
                update_queue::handle_datagram(shared, query, socket, &client, reply),
                UpdateOutcome::Replied
            );
        }
        if is_notify(query) {
            secondary::handle_notify(shared, query, client.address, reply);
            return true;
        }

        let is_signed_or_transfer = queries::is_signed_or_transfer(query);
        let result = if is_signed_or_transfer {
            self.answerer.answer_signed_or_transfer(query, &client, reply)
        } else {
            self.answerer.answer_unsigned(query, &client, reply)
        };
        let QueryResult {
            mut outcome,
            is_verified,
            unresolved_alias,
        } = result;
        // A valid cookie or signature proves the source address. For a guest (a tenant's VM), the node that
        // relays the query vouches for the source.
        let may_be_spoofed = !is_verified && client.guest.is_none();

        // The local answer may be incomplete: it lacks the addresses of an external ALIAS target, or the
        // query must be forwarded. This thread must not wait for an upstream, so it uses the cache or queues
        // the query.
        if let Some((name, rtype)) = unresolved_alias {
            if let Some(addresses) = shared.forwarder.cached_addresses(&name, rtype, &client) {
                outcome = queries::answer_with_alias_addresses(shared, query, &client, &addresses, reply);
            } else if !may_be_spoofed || shared.forwarder.allows_client(&client) {
                shared
                    .forwarder
                    .queue(PendingLookup::Alias(name, rtype), query, socket, client);
                return false;
            } else {
                // Make the client retry over TCP. Otherwise spoofed queries could fill the forwarding queue,
                // and they would escape rate limiting, which does not apply to queued replies.
                write_truncated(query, reply);
                outcome = Outcome::Reply {
                    rcode: NOERROR,
                    rtype: Some(rtype),
                };
            }
        } else if !is_signed_or_transfer
            && let Some(pending) = shared.forwarder.query_to_forward(outcome, query, reply, &client)
        {
            return shared
                .forwarder
                .answer_or_queue(pending, query, socket, client, reply);
        }

        shared.metrics.queries.count(Transport::Udp, outcome);
        if is_verified {
            shared.metrics.cookies_good.inc();
        }
        if may_be_spoofed {
            match self.check_rate_limit(&client, outcome) {
                Verdict::Send => {}
                Verdict::Slip => write_truncated(query, reply),
                Verdict::Drop => return false,
            }
        }
        outcome != Outcome::NoReply
    }

    /// Counts a response against the client's rate limit, and records in the metrics if it is limited.
    fn check_rate_limit(&self, client: &Client, outcome: Outcome) -> Verdict {
        let Some(limiter) = &self.shared.response_rate else {
            return Verdict::Send;
        };
        let verdict = limiter.count(client.address, outcome);
        let labels = match verdict {
            Verdict::Send => return verdict,
            Verdict::Slip => LimitLabels { outcome: "slip" },
            Verdict::Drop => LimitLabels { outcome: "drop" },
        };
        self.shared.metrics.limited.get_or_create(&labels).inc();
        verdict
    }
}
