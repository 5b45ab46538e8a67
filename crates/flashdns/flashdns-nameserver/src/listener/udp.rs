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

use flashdns_core::{Outcome, Transport, rrl::Verdict, truncated, update::is_update};
use hearth_service::SyncArc;
use hearth_service::tasks::{TaskError, Tasks};
use nix::errno::Errno;
use tokio::sync::oneshot;

use crate::{
    client::Client,
    context::ServerContext,
    forward::What,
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
    let (ended, end) = oneshot::channel();
    let thread = {
        let socket = socket.clone();
        let stop = stop.clone();
        let body = move || {
            let result = serve(&socket, &shared, &stop);
            // The receiver is gone only when the process is exiting.
            let _ = ended.send(result);
        };
        std::thread::Builder::new()
            .name("dns-udp".to_owned())
            .spawn(body)?
    };
    let mut end = end;
    let result = tokio::select! {
        result = &mut end => result,
        () = tasks.stopping() => {
            stop.store(true, Ordering::Release);
            wake(&socket);
            end.await
        }
    };
    drop(thread);
    match result {
        Ok(result) => result.map_err(Into::into),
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
    let mut socket = ReplySocket {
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
            socket.local = local;
            let exchange = Exchange {
                shared,
                socket: &socket,
                answerer: &answerer,
            };
            outbox.add(peer, local, |reply| exchange.reply(peer, datagram, reply));
        }
        drop(answerer);
        let failures = outbox.flush(fd);
        if failures > 0 {
            shared.metrics.send_failures.inc_by(failures);
        }
    }
}

/// The context for handling one datagram.
struct Exchange<'a> {
    shared: &'a ServerContext,
    socket: &'a ReplySocket,
    answerer: &'a Answerer<'a>,
}

impl Exchange<'_> {
    /// Writes the reply to a datagram. Returns `false` if there is no reply, or if it will be sent later.
    fn reply(&self, from: SocketAddr, datagram: &[u8], reply: &mut Vec<u8>) -> bool {
        let Some((client, query)) = Client::of_datagram(
            from,
            datagram,
            &self.shared.zones.domain,
            &self.shared.proxy_networks,
        ) else {
            return false;
        };
        if self.shared.tap.is_none() {
            return self.react(client, query, reply);
        }
        self.shared.note(&client, query);
        let is_ready = self.react(client.clone(), query, reply);
        if is_ready {
            self.shared.note(&client, reply);
        }
        is_ready
    }

    /// Dispatches a message by kind and applies response rate limiting. Returns whether `reply` should be
    /// sent now.
    fn react(&self, client: Client, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let Self { shared, socket, .. } = self;
        if is_update(query) {
            return matches!(
                update_queue::datagram(shared, query, socket, &client, reply),
                UpdateOutcome::Replied
            );
        }
        if is_notify(query) {
            secondary::notified(shared, query, client.address, reply);
            return true;
        }
        let is_special = queries::is_special(query);
        let QueryResult {
            mut outcome,
            is_proven,
            wanted,
        } = if is_special {
            self.answerer.special(query, &client, reply)
        } else {
            self.answerer.plain(query, &client, reply)
        };
        if let Some((name, rtype)) = wanted {
            if let Some(addresses) = shared.forwarder.known_addresses(&name, rtype, &client) {
                outcome = queries::complete(shared, query, &client, &addresses, reply);
            } else if is_proven || client.guest.is_some() || shared.forwarder.serves(&client) {
                shared
                    .forwarder
                    .queue(What::Alias(name, rtype), query, socket, client);
                return false;
            } else {
                // The source address may be spoofed, so make the client retry over TCP. Otherwise spoofed
                // queries could fill the forwarding queue, and deferred replies are not rate-limited.
                truncated(query, reply);
                outcome = Outcome::Reply {
                    rcode: 0,
                    rtype: Some(rtype),
                };
            }
        } else if !is_special && let Some(question) = shared.forwarder.admits(outcome, query, reply, &client)
        {
            return shared.forwarder.datagram(question, query, socket, client, reply);
        }
        shared.metrics.queries.count(Transport::Udp, outcome);
        if is_proven {
            shared.metrics.cookies_good.inc();
        } else if client.guest.is_none()
            // Guests are exempt, because their node vouches for the source.
&& let Some(limiter) = &shared.response_rate
        {
            let count = |outcome| {
                shared
                    .metrics
                    .limited
                    .get_or_create(&LimitLabels { outcome })
                    .inc()
            };
            match limiter.count(client.address, outcome) {
                Verdict::Send => {}
                Verdict::Slip => {
                    count("slip");
                    truncated(query, reply);
                }
                Verdict::Drop => {
                    count("drop");
                    return false;
                }
            }
        }
        outcome != Outcome::Silence
    }
}
