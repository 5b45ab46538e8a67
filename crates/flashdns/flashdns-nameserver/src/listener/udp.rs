//! DNS over UDP, with one thread per socket, many datagrams per system call.
//!
//! The kernel spreads clients over the sockets of one port (`SO_REUSEPORT`). A thread blocks in `recvmmsg`, answers the
//! whole batch and sends the responses with one `sendmmsg`. At high rates, a [`Coalescer`] keeps the batches large.

use std::{
    io,
    net::{Shutdown, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use hearth_service::SyncArc;
use hearth_service::tasks::{TaskError, Tasks};
use nix::errno::Errno;
use tokio::sync::oneshot;

use crate::{
    context::ServerContext,
    listener::{
        coalescer::Coalescer,
        datagram::{BATCH_SIZE, Inbox, Outbox, ReplySocket},
        datagram_handler::DatagramHandler,
        queries::Answerer,
        shedding::DenialBudget,
    },
};

/// The kernel's timer slack adds up to 50 microseconds.
const COALESCING_PAUSE: Duration = Duration::from_micros(100);
/// The queries per second at which a pause gathers about six.
const MIN_COALESCING_RATE: f64 = 40_000.0;

/// Serves `socket` on a dedicated thread until shutdown.
#[hearth_service::boxed]
pub async fn run(
    socket: Arc<UdpSocket>,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let stop = Arc::new(AtomicBool::new(false));
    let (result_sender, mut result_receiver) = oneshot::channel();
    let thread = {
        let socket = socket.clone();
        let stop = stop.clone();
        let body = move || {
            let result = serve(&socket, &shared, &stop);
            // The socket must be closed when the task ends.
            drop(socket);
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
    let mut coalescer = Coalescer::new(MIN_COALESCING_RATE, Instant::now());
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

        let is_full = inbox.len() == BATCH_SIZE;
        shared.backlogs.record_batch(is_full);
        let denial_budget = if is_full {
            DenialBudget::if_overloaded(socket)
        } else {
            None
        };

        let mut answerer = Answerer::new(shared);
        answerer.prefetch(inbox.iter().map(|(datagram, ..)| datagram));
        for (datagram, peer, local) in inbox.iter() {
            // A reply that is sent later must also come from the address at which this datagram arrived.
            reply_socket.local = local;
            let handler = DatagramHandler {
                shared,
                socket: &reply_socket,
                answerer: &answerer,
                denial_budget: denial_budget.as_ref(),
            };
            outbox.add(peer, local, |reply| handler.reply(peer, datagram, reply));
        }
        drop(answerer);
        let failures = outbox.flush(fd);
        if failures > 0 {
            shared.metrics.send_failures.inc_by(failures);
        }

        let should_pause = coalescer.should_pause_after(inbox.len(), Instant::now());
        if should_pause && !is_full {
            std::thread::sleep(COALESCING_PAUSE);
        }
    }
}
