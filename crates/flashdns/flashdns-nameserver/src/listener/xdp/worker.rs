//! The thread that answers the datagrams of one receive queue, with the handler that the sockets use.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use arc_swap::ArcSwap;
use flashdns_core::limits::MAX_UDP_REPLY;
use flashdns_xdp::{
    BATCH_SIZE, Queue,
    frame::{self, Datagram},
};
use hearth_service::SyncArc;

use super::addresses::HostAddresses;
use crate::{
    context::ServerContext,
    listener::{datagram_handler::DatagramHandler, queries::Answerer},
};

/// How long an idle thread waits before it checks whether it has to stop.
const IDLE_WAIT: Duration = Duration::from_millis(500);
/// How long a thread waits while the driver has not finished sending.
const SENDING_WAIT: Duration = Duration::from_millis(1);

/// A running thread, which stops when this is dropped.
pub(super) struct Worker {
    thread: Option<JoinHandle<io::Result<()>>>,
    stop: Arc<AtomicBool>,
    addresses: Arc<ArcSwap<HostAddresses>>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The thread may live for another `IDLE_WAIT`. It must not keep the listeners' sockets open, because the
        // kernel would give them queries that are meant for the next server.
        self.addresses.store(Arc::default());
    }
}

impl Worker {
    pub(super) fn start(
        queue: Queue,
        interface_index: u32,
        addresses: Arc<ArcSwap<HostAddresses>>,
        shared: SyncArc<ServerContext>,
    ) -> io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut server = QueueServer {
            queue,
            interface_index,
            addresses: addresses.clone(),
            shared,
            stop: stop.clone(),
            reply: Vec::with_capacity(MAX_UDP_REPLY),
        };
        let thread = std::thread::Builder::new()
            .name("dns-xdp".to_owned())
            .spawn(move || server.serve())?;
        Ok(Self {
            thread: Some(thread),
            stop,
            addresses,
        })
    }

    /// Returns the thread's error if it has ended.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) else {
            return Ok(());
        };
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("a thread has panicked")))
    }
}

struct QueueServer {
    queue: Queue,
    interface_index: u32,
    addresses: Arc<ArcSwap<HostAddresses>>,
    shared: SyncArc<ServerContext>,
    stop: Arc<AtomicBool>,
    reply: Vec<u8>,
}

impl QueueServer {
    fn serve(&mut self) -> io::Result<()> {
        while !self.stop.load(Ordering::Relaxed) {
            let received = self.queue.receive()?;
            self.shared.backlogs.record_batch(received == BATCH_SIZE);
            if received > 0 {
                self.shared.metrics.xdp_frames.inc_by(received as u64);
                self.answer_batch();
            }
            let is_sending = self.queue.flush()?;
            if received == 0 {
                self.queue
                    .wait(if is_sending { SENDING_WAIT } else { IDLE_WAIT })?;
            }
        }
        Ok(())
    }

    fn answer_batch(&mut self) {
        let shared = &*self.shared;
        let (frames, mut sender) = self.queue.split();
        let mut queries = [None; BATCH_SIZE];
        for (query, frame) in queries.iter_mut().zip(frames) {
            *query = frame::parse(frame);
        }

        let addresses = self.addresses.load();
        let mut answerer = Answerer::new(shared);
        answerer.prefetch(queries.iter().flatten().map(|query| query.payload));
        for query in queries.iter().flatten() {
            let Some(socket) = addresses.admit(query.source.address.ip(), query.destination.address) else {
                continue;
            };
            let handler = DatagramHandler {
                shared,
                socket,
                answerer: &answerer,
                denial_budget: None,
            };
            let peer = with_scope(query.source.address, self.interface_index);
            if !handler.reply(peer, query.payload, &mut self.reply) {
                continue;
            }
            // The response goes back to the hop that the query came from.
            let response = Datagram {
                source: query.destination,
                destination: query.source,
                payload: &self.reply,
            };
            if !sender.push(&response) {
                shared.metrics.send_failures.inc();
            }
        }
    }
}

/// A socket can send to a link-local address only if it names the interface.
fn with_scope(mut peer: SocketAddr, interface_index: u32) -> SocketAddr {
    if let SocketAddr::V6(peer) = &mut peer
        && peer.ip().is_unicast_link_local()
    {
        peer.set_scope_id(interface_index);
    }
    peer
}
