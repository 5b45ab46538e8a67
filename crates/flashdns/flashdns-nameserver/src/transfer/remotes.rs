//! Per-primary state that all secondary zones share: connections, and whether the primary responds. Each
//! primary has its own connection slots, so an unresponsive one does not delay the zones of other primaries.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::{net::TcpStream, sync::Semaphore, time::Instant};

/// Maximum number of connections to one primary. BIND allows ten concurrent transfers by default.
const MAX_PER_PRIMARY: usize = 4;
/// Maximum number of connections in use to all primaries.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of concurrent inbound transfers. Each may hold a whole zone in memory.
const MAX_TRANSFERS: usize = 16;
/// How long an unresponsive primary is not queried, unless it sends a NOTIFY.
pub(super) const HOLD_DOWN: Duration = Duration::from_secs(30);

/// A primary, and the source address to connect from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Route {
    pub(super) primary: SocketAddr,
    /// `None` lets the routing table pick the address.
    pub(super) source: Option<IpAddr>,
}

#[derive(Debug)]
pub struct Remotes {
    active: Mutex<HashMap<Route, Weak<Remote>>>,
    /// When each unresponsive route was put on hold-down, during which it is not queried.
    held_down: Mutex<HashMap<Route, Instant>>,
    /// The source address that last worked for each primary.
    sources: Mutex<HashMap<SocketAddr, Option<IpAddr>>>,
    pub(super) connections: Semaphore,
    pub(super) transfers: Semaphore,
}

/// The connection pool of one route. It exists only while zones use the primary or wait for it, so its
/// connections close when the last zone is done.
#[derive(Debug)]
pub(super) struct Remote {
    pub(super) slots: Arc<Semaphore>,
    idle: Mutex<Vec<TcpStream>>,
    last_response: Mutex<Option<Instant>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for Remotes {
    fn default() -> Self {
        Self {
            active: Mutex::default(),
            held_down: Mutex::default(),
            sources: Mutex::default(),
            connections: Semaphore::new(MAX_CONNECTIONS),
            transfers: Semaphore::new(MAX_TRANSFERS),
        }
    }
}

impl Remotes {
    pub(super) fn get(&self, route: Route) -> Arc<Remote> {
        let mut active = lock(&self.active);
        if let Some(remote) = active.get(&route).and_then(Weak::upgrade) {
            return remote;
        }
        let remote = Arc::new(Remote {
            slots: Arc::new(Semaphore::new(MAX_PER_PRIMARY)),
            idle: Mutex::default(),
            last_response: Mutex::default(),
        });
        active.retain(|_, remote| remote.strong_count() > 0);
        active.insert(route, Arc::downgrade(&remote));
        remote
    }

    pub(super) fn note_success(&self, route: Route) {
        lock(&self.sources).insert(route.primary, route.source);
    }

    pub(super) fn has_worked(&self, route: Route) -> bool {
        lock(&self.sources).get(&route.primary) == Some(&route.source)
    }

    pub(super) fn is_held_down(&self, route: Route) -> bool {
        lock(&self.held_down)
            .get(&route)
            .is_some_and(|since| since.elapsed() < HOLD_DOWN)
    }

    /// Puts a route on hold-down after a timeout, unless the primary has responded for another zone since the
    /// query was sent.
    pub(super) fn note_timeout(&self, route: Route, remote: &Remote, sent_at: Instant) {
        let has_responded = lock(&remote.last_response).is_some_and(|at| at >= sent_at);
        if !has_responded {
            let mut held_down = lock(&self.held_down);
            held_down.retain(|_, since| since.elapsed() < HOLD_DOWN);
            held_down.insert(route, Instant::now());
        }
    }

    /// Ends the hold-down of the primary that sent a NOTIFY.
    pub(super) fn note_notify(&self, from: IpAddr) {
        lock(&self.held_down).retain(|route, _| route.primary.ip() != from);
    }
}

impl Remote {
    pub(super) fn note_response(&self) {
        *lock(&self.last_response) = Some(Instant::now());
    }

    pub(super) fn take_idle(&self) -> Option<TcpStream> {
        lock(&self.idle).pop()
    }

    /// Keeps a connection for the next zone. A large catalog would otherwise use up the ephemeral ports.
    pub(super) fn put_idle(&self, stream: TcpStream) {
        lock(&self.idle).push(stream);
    }
}
