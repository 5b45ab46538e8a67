//! Delivers NOTIFY messages. Each secondary has a queue, and a task while that is not empty, so a silent one delays no other.
//!
//! Messages go out in batches, and the next batch waits for the responses: thousands of zones do not overrun a secondary.
//! Secondaries also poll at the SOA's refresh interval, so a lost NOTIFY only delays them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flashdns_core::{DnsName, tsig};
use hearth_service::{
    SyncArc,
    clock::now_s,
    tasks::{Kind, Tasks},
};
use hearth_types::ProjectId;
use tokio::{
    net::UdpSocket,
    sync::{Notify, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use super::{local_address::connect_udp, notify::ZoneId};
use crate::context::ServerContext;

const BATCH: usize = 64;
/// Batches in progress at once. Each holds a socket.
const MAX_SOCKETS: usize = 256;
/// The same for one project, or for the cluster's zones, so that their silent secondaries delay nobody else's.
const MAX_SOCKETS_PER_OWNER: usize = 32;
/// The wait for responses, and the time between the first two attempts. The latter doubles.
const WAIT: Duration = Duration::from_secs(1);
const ATTEMPTS: u32 = 5;
/// A secondary rejects a new member until it has processed the catalog. That is retried longer, and reported only after
/// [`ATTEMPTS`].
const MEMBER_ATTEMPTS: u32 = 12;

/// A NOTIFY without its ID and signature.
#[derive(Debug)]
pub(super) struct Notice {
    pub(super) id: ZoneId,
    /// `None` for a zone of the cluster.
    pub(super) project: Option<ProjectId>,
    pub(super) zone: DnsName,
    pub(super) message: Vec<u8>,
    pub(super) key: Option<Arc<tsig::Key>>,
    pub(super) is_member: bool,
}

/// A secondary that rejected a zone's last NOTIFY.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub id: ZoneId,
    pub zone: DnsName,
    pub secondary: SocketAddr,
    pub rcode: &'static str,
}

#[derive(Debug)]
struct Pending {
    notice: Arc<Notice>,
    attempts: u32,
    /// Rejections in a row, also of earlier serials.
    rejections: u32,
    due: Instant,
}

impl Pending {
    /// First attempts come before retries.
    fn position(&self) -> (bool, Instant, ZoneId) {
        (self.attempts > 0, self.due, self.notice.id.clone())
    }
}

#[derive(Debug, Default)]
struct Queue {
    pending: HashMap<ZoneId, Pending>,
    /// Those that are not in flight.
    order: BTreeSet<(bool, Instant, ZoneId)>,
    wake: Arc<Notify>,
}

impl Queue {
    fn insert(&mut self, pending: Pending) {
        self.order.insert(pending.position());
        self.pending.insert(pending.notice.id.clone(), pending);
    }

    fn remove(&mut self, id: &ZoneId) -> Option<Pending> {
        let pending = self.pending.remove(id)?;
        self.order.remove(&pending.position());
        Some(pending)
    }
}

#[derive(Debug, Default)]
struct State {
    queues: HashMap<SocketAddr, Queue>,
    shares: HashMap<Option<ProjectId>, Arc<Semaphore>>,
    rejections: BTreeMap<(ZoneId, SocketAddr), Rejection>,
}

#[derive(Debug)]
pub struct NotifyQueues {
    state: Mutex<State>,
    sockets: Semaphore,
}

impl Default for NotifyQueues {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            sockets: Semaphore::new(MAX_SOCKETS),
        }
    }
}

/// Messages with the response code of each, once there is one.
type Batch = Vec<(Arc<Notice>, Option<u8>)>;

impl NotifyQueues {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn share_of(&self, owner: Option<ProjectId>) -> Arc<Semaphore> {
        let shares = &mut self.lock().shares;
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        shares
            .entry(owner)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_SOCKETS_PER_OWNER)))
            .clone()
    }

    pub fn rejections(&self) -> Vec<Rejection> {
        self.lock().rejections.values().cloned().collect()
    }

    /// Forgets that a secondary is a target of a zone.
    pub(super) fn cancel(&self, target: SocketAddr, id: &ZoneId) {
        let mut state = self.lock();
        state.rejections.remove(&(id.clone(), target));
        if let Some(queue) = state.queues.get_mut(&target) {
            queue.remove(id);
            queue.wake.notify_one();
        }
    }

    /// The messages that are due, and when the first one was or will be. `None`: the queue is empty, and has been removed.
    fn take(&self, target: SocketAddr) -> Option<(Batch, Instant)> {
        let mut state = self.lock();
        let queue = state.queues.get_mut(&target)?;
        let Some(&(_, first, _)) = queue.order.first() else {
            state.queues.remove(&target);
            return None;
        };
        let mut batch = Batch::new();
        let now = Instant::now();
        while batch.len() < BATCH && queue.order.first().is_some_and(|(_, due, _)| *due <= now) {
            let pending = queue
                .order
                .pop_first()
                .and_then(|(.., id)| queue.pending.get(&id));
            batch.extend(pending.map(|pending| (pending.notice.clone(), None)));
        }
        Some((batch, first))
    }

    /// Records the result of an attempt. Returns whether the message is given up without a response. With `has_lost`, a
    /// rejection is not final: the message from the source that the secondary allows may be the one that was lost.
    fn finish(
        &self,
        target: SocketAddr,
        notice: &Arc<Notice>,
        rcode: Option<u8>,
        sent: Instant,
        has_lost: bool,
    ) -> bool {
        let mut state = self.lock();
        let State {
            queues, rejections, ..
        } = &mut *state;
        let Some(queue) = queues.get_mut(&target) else {
            return false;
        };
        let Some(mut pending) = queue.remove(&notice.id) else {
            return false;
        };
        let key = (notice.id.clone(), target);
        let limit = match rcode {
            None => ATTEMPTS,
            Some(0) => {
                pending.rejections = 0;
                rejections.remove(&key);
                0
            }
            Some(rcode) => {
                pending.rejections = pending.rejections.saturating_add(1);
                let zone = &notice.zone;
                let rcode = rcode_name(rcode);
                let rejection = Rejection {
                    id: notice.id.clone(),
                    zone: zone.clone(),
                    secondary: target,
                    rcode,
                };
                let is_final = !notice.is_member && !has_lost;
                if (is_final || pending.rejections > ATTEMPTS) && rejections.insert(key, rejection).is_none()
                {
                    tracing::warn!(%zone, secondary = %target, rcode, "a secondary rejected NOTIFY");
                }
                // Otherwise a rejection ends the retries (RFC 1996, 3.6).
                if is_final { 0 } else { MEMBER_ATTEMPTS }
            }
        };
        // A newer serial may have been queued meanwhile.
        if Arc::ptr_eq(&pending.notice, notice) {
            pending.due = sent + WAIT * 2_u32.pow(pending.attempts);
            pending.attempts += 1;
            if pending.attempts >= limit {
                return rcode.is_none();
            }
        }
        queue.insert(pending);
        false
    }
}

/// Queues a NOTIFY in place of any earlier one for the same zone.
pub(super) fn push(shared: &SyncArc<ServerContext>, tasks: &Tasks, target: SocketAddr, notice: Arc<Notice>) {
    let mut state = shared.notifies.lock();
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
    // A busy zone keeps its place in the queue.
    let (rejections, due) = queue
        .remove(&notice.id)
        .map_or((0, now), |old| (old.rejections, old.due.min(now)));
    queue.insert(Pending {
        notice,
        attempts: 0,
        rejections,
        due,
    });
    queue.wake.notify_one();
}

async fn deliver(shared: &ServerContext, target: SocketAddr, wake: &Notify) {
    while let Some((mut batch, due)) = shared.notifies.take(target) {
        if batch.is_empty() {
            let _ = timeout_at(due, wake.notified()).await;
            continue;
        }
        let share = shared.notifies.share_of(batch[0].0.project);
        let _socket = (share.acquire().await, shared.notifies.sockets.acquire().await);
        let sent = Instant::now();
        let mut has_lost = false;
        for source in shared.local_addresses.sources_for(target) {
            let result = timeout(WAIT, exchange(shared, source, target, &mut batch)).await;
            has_lost |= !matches!(result, Ok(Ok(())));
            if let Ok(Err(error)) = result {
                tracing::debug!(%target, ?source, %error, "cannot notify a secondary");
            }
        }
        for (notice, rcode) in batch {
            if shared.notifies.finish(target, &notice, rcode, sent, has_lost) {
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
    batch: &mut Batch,
) -> io::Result<()> {
    // A new port and random IDs make responses hard to forge.
    let socket = connect_udp(source, target)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no randomness"))?;
    let mut waiting = HashMap::new();
    for (notice, rcode) in batch {
        if *rcode == Some(0) {
            continue;
        }
        id = u16::from_be_bytes(id).wrapping_add(1).to_be_bytes();
        let mut message = [&id, &notice.message[2..]].concat();
        if let Some(key) = &notice.key {
            tsig::Signer::request(key.clone()).sign(&mut message, now_s());
        }
        socket.send(&message).await?;
        shared.metrics.notify_sent.inc();
        waiting.insert(id, rcode);
    }
    let mut header = [0; 12];
    while !waiting.is_empty() {
        let is_response = socket.recv(&mut header).await? == header.len() && header[2] & 0xf8 == 0xa0;
        if is_response && let Some(rcode) = waiting.remove(&[header[0], header[1]]) {
            *rcode = Some(header[3] & 0x0f);
        }
    }
    Ok(())
}

const fn rcode_name(rcode: u8) -> &'static str {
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
