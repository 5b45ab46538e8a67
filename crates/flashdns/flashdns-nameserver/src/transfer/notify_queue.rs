//! Delivers NOTIFY messages. Each secondary has its own queue, and a task while the queue is not empty, so an
//! unresponsive secondary does not delay the others.
//!
//! Messages are sent in batches, and each batch waits for the responses to the previous one, so that
//! thousands of zones do not overrun a secondary. Secondaries also poll at the SOA's refresh interval, so a
//! lost NOTIFY only delays them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flashdns_core::{DnsName, tsig, update::rcode::NOERROR};
use hearth_service::{
    SyncArc,
    clock::now_s,
    tasks::{Kind, Tasks},
};
use hearth_types::{Backoff, ProjectId};
use tokio::{
    net::UdpSocket,
    sync::{Notify, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use super::{
    lag::LagMonitor,
    local_address::connect_udp,
    notify_message::{NotifyMessage, ZoneId},
};
use crate::{
    context::ServerContext,
    header::{self, HEADER_LEN, OPCODE_NOTIFY},
};

const MAX_BATCH_MESSAGES: usize = 64;
/// Maximum number of batches in flight. Each holds a socket.
const MAX_SOCKETS: usize = 256;
/// Maximum number of batches in flight for one project, or for the cluster's zones, so that one owner's
/// unresponsive secondaries do not delay those of other owners.
const MAX_SOCKETS_PER_OWNER: usize = 32;
/// Timeout for the responses to a batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delays between attempts. They need no upper limit, because the number of attempts is limited.
const RETRY_BACKOFF: Backoff = Backoff::new(RESPONSE_TIMEOUT, Duration::MAX);
const MAX_ATTEMPTS: u32 = 5;
/// Maximum number of attempts after a rejection that may be temporary. For example, a secondary rejects a new
/// member of a catalog zone until it has processed the catalog.
const MAX_ATTEMPTS_AFTER_REJECTION: u32 = 12;
/// Rejections that may be temporary are reported only when there are more than this many in a row.
const MAX_UNREPORTED_REJECTIONS: u32 = MAX_ATTEMPTS;
/// The attempt limit of a message that is not sent again.
const NO_MORE_ATTEMPTS: u32 = 0;

/// A secondary that rejected a zone's last NOTIFY.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub id: ZoneId,
    pub zone: DnsName,
    pub secondary: SocketAddr,
    pub rcode: &'static str,
}

#[derive(Debug)]
struct PendingNotify {
    message: Arc<NotifyMessage>,
    attempts: u32,
    /// Number of consecutive rejections, including those of earlier serials.
    rejection_count: u32,
    due: Instant,
}

/// The sort key in [`Queue::order`]. First attempts come before retries.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    is_retry: bool,
    due: Instant,
    id: ZoneId,
}

impl PendingNotify {
    fn position(&self) -> QueuePosition {
        QueuePosition {
            is_retry: self.attempts > 0,
            due: self.due,
            id: self.message.id.clone(),
        }
    }
}

#[derive(Debug, Default)]
struct Queue {
    pending: HashMap<ZoneId, PendingNotify>,
    /// The pending messages that are not in flight, in sending order.
    order: BTreeSet<QueuePosition>,
    wake: Arc<Notify>,
}

impl Queue {
    fn insert(&mut self, pending: PendingNotify) {
        self.order.insert(pending.position());
        self.pending.insert(pending.message.id.clone(), pending);
    }

    fn remove(&mut self, id: &ZoneId) -> Option<PendingNotify> {
        let pending = self.pending.remove(id)?;
        self.order.remove(&pending.position());
        Some(pending)
    }
}

#[derive(Debug, Default)]
struct State {
    queues: HashMap<SocketAddr, Queue>,
    /// The socket quota of each owner; see [`MAX_SOCKETS_PER_OWNER`].
    owner_quotas: HashMap<Option<ProjectId>, Arc<Semaphore>>,
    rejections: BTreeMap<(ZoneId, SocketAddr), Rejection>,
}

#[derive(Debug)]
pub struct NotifyQueues {
    state: Mutex<State>,
    sockets: Semaphore,
    /// Checks that the secondaries act on the messages.
    pub lag_monitor: LagMonitor,
}

impl Default for NotifyQueues {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            sockets: Semaphore::new(MAX_SOCKETS),
            lag_monitor: LagMonitor::default(),
        }
    }
}

/// A message of the batch that is being sent.
struct InFlight {
    message: Arc<NotifyMessage>,
    /// The RCODE of the response, once one has arrived.
    rcode: Option<u16>,
}

/// What the delivery task of a secondary does next.
enum NextStep {
    /// Send `batch`. Its socket counts against the quota of `owner`, the project of its first message.
    Send {
        batch: Vec<InFlight>,
        owner: Option<ProjectId>,
    },
    WaitUntil(Instant),
    /// The queue is empty and has been removed.
    Stop,
}

impl NotifyQueues {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn owner_quota(&self, owner: Option<ProjectId>) -> Arc<Semaphore> {
        let quotas = &mut self.lock().owner_quotas;
        // Drop the quotas that no batch is using.
        quotas.retain(|_, quota| Arc::strong_count(quota) > 1);
        quotas
            .entry(owner)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_SOCKETS_PER_OWNER)))
            .clone()
    }

    pub fn rejections(&self) -> Vec<Rejection> {
        self.lock().rejections.values().cloned().collect()
    }

    /// Drops the pending NOTIFY and any recorded rejection or lag of a zone for one secondary.
    pub(super) fn cancel(&self, target: SocketAddr, id: &ZoneId) {
        self.lag_monitor.cancel(target, id);
        let mut state = self.lock();
        state.rejections.remove(&(id.clone(), target));
        if let Some(queue) = state.queues.get_mut(&target) {
            queue.remove(id);
            queue.wake.notify_one();
        }
    }

    /// Takes a batch of the messages that are due, or says why there is none.
    fn next_step(&self, target: SocketAddr) -> NextStep {
        let mut state = self.lock();
        let Some(queue) = state.queues.get_mut(&target) else {
            return NextStep::Stop;
        };
        let Some(first_due) = queue.order.first().map(|first| first.due) else {
            state.queues.remove(&target);
            return NextStep::Stop;
        };
        let mut batch = Vec::new();
        let now = Instant::now();
        while batch.len() < MAX_BATCH_MESSAGES && queue.order.first().is_some_and(|first| first.due <= now) {
            if let Some(position) = queue.order.pop_first()
                && let Some(pending) = queue.pending.get(&position.id)
            {
                batch.push(InFlight {
                    message: pending.message.clone(),
                    rcode: None,
                });
            }
        }
        let Some(first) = batch.first() else {
            return NextStep::WaitUntil(first_due);
        };
        let owner = first.message.project;
        NextStep::Send { batch, owner }
    }

    /// Records the result of an attempt, and schedules a retry if one is needed. `rcode` is `None` if no
    /// response arrived. Returns whether the message is abandoned without a response.
    fn record_attempt(
        &self,
        target: SocketAddr,
        message: &Arc<NotifyMessage>,
        rcode: Option<u16>,
        sent_at: Instant,
        had_packet_loss: bool,
    ) -> bool {
        let mut state = self.lock();
        let State {
            queues, rejections, ..
        } = &mut *state;
        let Some(queue) = queues.get_mut(&target) else {
            return false;
        };
        let Some(mut pending) = queue.remove(&message.id) else {
            return false;
        };
        let rejection_key = (message.id.clone(), target);

        // The response decides how many attempts the message gets in all.
        let max_attempts = match rcode {
            None => MAX_ATTEMPTS,
            Some(NOERROR) => {
                pending.rejection_count = 0;
                rejections.remove(&rejection_key);
                NO_MORE_ATTEMPTS
            }
            Some(rcode) => {
                pending.rejection_count = pending.rejection_count.saturating_add(1);
                let zone = &message.zone;
                let rcode = rcode_name(rcode);
                let rejection = Rejection {
                    id: message.id.clone(),
                    zone: zone.clone(),
                    secondary: target,
                    rcode,
                };
                // Two kinds of rejection may be temporary. The secondary may not know a new catalog member
                // yet. Or the packet from the only source address that it allows may have been lost.
                let is_final = !message.is_catalog_member && !had_packet_loss;
                if is_final || pending.rejection_count > MAX_UNREPORTED_REJECTIONS {
                    let is_first_report = rejections.insert(rejection_key, rejection).is_none();
                    if is_first_report {
                        tracing::warn!(%zone, secondary = %target, rcode, "a secondary rejected NOTIFY");
                    }
                }
                // A final rejection ends the retries (RFC 1996, 3.6).
                if is_final {
                    NO_MORE_ATTEMPTS
                } else {
                    MAX_ATTEMPTS_AFTER_REJECTION
                }
            }
        };

        // If a newer message for the zone has been queued in the meantime, the attempt does not count
        // against that message, which simply goes back into the queue.
        let is_same_message = Arc::ptr_eq(&pending.message, message);
        if is_same_message {
            pending.due = sent_at + RETRY_BACKOFF.delay(pending.attempts);
            pending.attempts += 1;
            if pending.attempts >= max_attempts {
                // The message is not queued again. Without an RCODE, it is abandoned unanswered.
                return rcode.is_none();
            }
        }
        queue.insert(pending);
        false
    }
}

/// Queues a NOTIFY in place of any earlier one for the same zone.
pub(super) fn push(
    shared: &SyncArc<ServerContext>,
    tasks: &Tasks,
    target: SocketAddr,
    message: Arc<NotifyMessage>,
) {
    let lag_monitor = &shared.notifies.lag_monitor;
    lag_monitor.watch(target, message.clone(), shared.clock.now_s());

    let mut state = shared.notifies.lock();
    // A new queue gets a delivery task, which ends when the queue is empty.
    let queue = state.queues.entry(target).or_insert_with(|| {
        let queue = Queue::default();
        let shared = shared.clone();
        let wake = queue.wake.clone();
        let stop = tasks.clone();
        tasks.spawn("notify-target", Kind::Background, async move {
            tokio::select! {
                () = stop.stopping() => {}
                () = deliver(&shared, target, &wake) => {}
            }
            Ok(())
        });
        queue
    });
    let now = Instant::now();
    // A zone that changes often keeps its place in the queue, so that it is not starved.
    let replaced = queue.remove(&message.id);
    let due = replaced.as_ref().map_or(now, |old| old.due.min(now));
    let rejection_count = replaced.map_or(0, |old| old.rejection_count);
    queue.insert(PendingNotify {
        message,
        attempts: 0,
        rejection_count,
        due,
    });
    queue.wake.notify_one();
}

/// Sends a secondary's messages until its queue is empty.
async fn deliver(shared: &ServerContext, target: SocketAddr, wake: &Notify) {
    loop {
        let (mut batch, owner) = match shared.notifies.next_step(target) {
            NextStep::Send { batch, owner } => (batch, owner),
            NextStep::WaitUntil(due) => {
                // A change of the queue ends the wait early.
                let _ = timeout_at(due, wake.notified()).await;
                continue;
            }
            NextStep::Stop => return,
        };
        let quota = shared.notifies.owner_quota(owner);
        let _owner_permit = quota.acquire().await;
        let _socket_permit = shared.notifies.sockets.acquire().await;
        let sent_at = Instant::now();
        // A timeout or a socket error both count as a loss.
        let mut had_packet_loss = false;
        // The secondary may accept only one of this server's addresses, so try each. A later exchange sends
        // only the messages that no earlier one got accepted.
        for source in shared.local_addresses.sources_for(target) {
            let result = timeout(RESPONSE_TIMEOUT, exchange(shared, source, target, &mut batch)).await;
            had_packet_loss |= !matches!(result, Ok(Ok(())));
            if let Ok(Err(error)) = result {
                tracing::debug!(%target, ?source, %error, "cannot notify a secondary");
            }
        }
        for InFlight { message, rcode } in batch {
            let is_abandoned =
                shared
                    .notifies
                    .record_attempt(target, &message, rcode, sent_at, had_packet_loss);
            if is_abandoned {
                shared.metrics.notify_unanswered.inc();
            }
        }
    }
}

/// Sends the messages that have not been accepted yet, and reads their responses.
async fn exchange(
    shared: &ServerContext,
    source: Option<IpAddr>,
    target: SocketAddr,
    batch: &mut [InFlight],
) -> io::Result<()> {
    // A new port and random IDs make responses hard to forge.
    let socket = connect_udp(source, target)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no randomness"))?;
    // Maps each sent message's ID to the place where its RCODE is stored.
    let mut waiting = HashMap::new();
    for InFlight { message, rcode } in batch {
        if *rcode == Some(NOERROR) {
            continue;
        }
        // Each message gets the next ID, which replaces its first two bytes.
        id = u16::from_be_bytes(id).wrapping_add(1).to_be_bytes();
        let mut datagram = [&id, &message.wire[2..]].concat();
        if let Some(key) = &message.key {
            tsig::Signer::request(key.clone()).sign(&mut datagram, now_s());
        }
        socket.send(&datagram).await?;
        shared.metrics.notify_sent.inc();
        waiting.insert(id, rcode);
    }

    let mut response = [0; HEADER_LEN];
    while !waiting.is_empty() {
        let length = socket.recv(&mut response).await?;
        let is_notify_response = length == HEADER_LEN
            && header::is_response(&response) == Some(true)
            && header::opcode(&response) == Some(OPCODE_NOTIFY);
        let response_id = [response[0], response[1]];
        if is_notify_response && let Some(rcode) = waiting.remove(&response_id) {
            *rcode = header::rcode(&response);
        }
    }
    Ok(())
}

const fn rcode_name(rcode: u16) -> &'static str {
    match rcode {
        1 => "FORMERR",
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        4 => "NOTIMP",
        5 => "REFUSED",
        9 => "NOTAUTH",
        _ => "an error",
    }
}
