//! What all secondary zones share about a primary server: its connections, and whether it responds. Each primary has slots of its
//! own, so a silent one delays no zone of another.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::{net::TcpStream, sync::Semaphore, time::Instant};

/// Connections to one primary. BIND allows ten transfers at once by default.
const MAX_PER_PRIMARY: usize = 4;
/// Connections in use to all primaries.
const MAX_CONNECTIONS: usize = 256;
/// Transfers at once. Each may hold a whole zone in memory.
const MAX_TRANSFERS: usize = 16;
/// How long a silent primary is not asked, unless it sends a NOTIFY.
pub(super) const HOLD_DOWN: Duration = Duration::from_secs(30);

/// A primary, and the source address for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Route {
    pub(super) primary: SocketAddr,
    pub(super) source: Option<IpAddr>,
}

#[derive(Debug)]
pub struct Remotes {
    active: Mutex<HashMap<Route, Weak<Remote>>>,
    held_down: Mutex<HashMap<Route, Instant>>,
    /// The source that last worked for each primary.
    sources: Mutex<HashMap<SocketAddr, Option<IpAddr>>>,
    pub(super) connections: Semaphore,
    pub(super) transfers: Semaphore,
}

/// Exists while zones use the primary or wait for it, so its connections close after the last one.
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
        active.get(&route).and_then(Weak::upgrade).unwrap_or_else(|| {
            let remote = Arc::new(Remote {
                slots: Arc::new(Semaphore::new(MAX_PER_PRIMARY)),
                idle: Mutex::default(),
                last_response: Mutex::default(),
            });
            active.retain(|_, remote| remote.strong_count() > 0);
            active.insert(route, Arc::downgrade(&remote));
            remote
        })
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

    /// Notes a timeout, unless the primary has responded about another zone since `asked`.
    pub(super) fn note_silence(&self, route: Route, remote: &Remote, asked: Instant) {
        if *lock(&remote.last_response) < Some(asked) {
            let mut held_down = lock(&self.held_down);
            held_down.retain(|_, since| since.elapsed() < HOLD_DOWN);
            held_down.insert(route, Instant::now());
        }
    }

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
