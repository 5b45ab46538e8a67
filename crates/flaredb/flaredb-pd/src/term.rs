//! A term is the period for which this process is the leader. This module holds the term's in-memory state,
//! gives request handlers access to it, and issues timestamps (TSO, for "timestamp oracle").
//!
//! Timestamps are issued only up to a limit that is persisted in Chainfire. The span up to that limit is the
//! timestamp window.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use chainfire_client::{KeepAlive, LeaseState};
use flaredb_core::deadlock::WaitForGraph;
use flaredb_core::tso::{Grant, Oracle, TsoError, compose};
use hearth_service::clock::now_ms;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::cluster::Cluster;
use crate::event::{Event, Reply};
use crate::storage::{Storage, TermError};

/// How often the leader checks whether the timestamp window must be extended.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of requests queued for the task that owns the state.
pub(crate) const EVENT_QUEUE_CAPACITY: usize = 1024;
/// How long a timestamp request waits for the window to be extended.
const TSO_TIMEOUT: Duration = Duration::from_secs(2);
const TSO_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Scheduling settings from the configuration file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) replicas: usize,
    /// Number of stores that must join before the initial regions are created.
    pub(crate) first_stores: usize,
    /// After this long without a heartbeat, a store's replicas are recreated elsewhere.
    pub(crate) dead_after: Duration,
    /// Regions may be merged once their boundaries have been unchanged for this long. Zero disables merging.
    pub(crate) merge_after: Duration,
}

/// The state of the current leadership term.
#[derive(Debug)]
pub(crate) struct Term {
    pub(crate) cluster: Mutex<Cluster>,
    oracle: Mutex<Oracle>,
    /// The wait-for graph for deadlock detection. It is not persisted; a new leader rebuilds it from the
    /// stores' reports.
    waits: Mutex<WaitForGraph>,
    pub(crate) started_at: Instant,
    pub(crate) settings: Settings,
    lease: KeepAlive,
    /// Set by every timestamp request. The window is extended only while there are requests, so an idle
    /// leader does not write to Chainfire.
    tso_requested: AtomicBool,
    /// Wakes the task that extends the window.
    tso_demand: Notify,
    /// Notified when a database may have been marked as deleted.
    pub(crate) deletions: Notify,
    /// Set once the cluster can no longer roll back to the previous release.
    pub(crate) is_finalized: AtomicBool,
    /// Notified to end the term.
    pub(crate) resignation: Notify,
}

/// The handle through which request handlers reach the current term and the event queue.
#[derive(Clone, Debug)]
pub(crate) struct Shared(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    term: RwLock<Option<Arc<Term>>>,
    events: mpsc::Sender<Event>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Term {
    /// Starts a term whose timestamps continue at `tso_until_ms`, the end of the persisted window.
    pub(crate) fn new(cluster: Cluster, tso_until_ms: u64, settings: Settings, lease: KeepAlive) -> Term {
        Term {
            cluster: Mutex::new(cluster),
            oracle: Mutex::new(Oracle::new(tso_until_ms)),
            waits: Mutex::default(),
            started_at: Instant::now(),
            settings,
            lease,
            tso_requested: AtomicBool::new(false),
            tso_demand: Notify::new(),
            deletions: Notify::new(),
            is_finalized: AtomicBool::new(false),
            resignation: Notify::new(),
        }
    }

    pub(crate) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        lock(&self.oracle)
    }

    /// Whether the lease is certainly held.
    fn holds_lease(&self) -> bool {
        matches!(self.lease.state(), LeaseState::Held { .. })
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        lock(&self.cluster)
    }

    pub(crate) fn waits(&self) -> MutexGuard<'_, WaitForGraph> {
        lock(&self.waits)
    }
}

impl Shared {
    pub(crate) fn new() -> (Shared, mpsc::Receiver<Event>) {
        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let term = RwLock::new(None);
        (Shared(Arc::new(Inner { term, events })), receiver)
    }

    /// Returns the current term, or `Unavailable` if this process is not the leader.
    pub(crate) fn term(&self) -> Result<Arc<Term>, Status> {
        let term = self.0.term.read().unwrap_or_else(PoisonError::into_inner).clone();
        term.filter(|term| term.holds_lease()).ok_or_else(|| {
            Status::unavailable("this placement driver is not the leader; call GetMembers to find it")
        })
    }

    pub(crate) fn set_term(&self, term: Option<Arc<Term>>) {
        *self.0.term.write().unwrap_or_else(PoisonError::into_inner) = term;
    }

    /// Sends an event to the task that owns the state, and waits for its reply.
    pub(crate) async fn submit<T>(&self, event: impl FnOnce(Reply<T>) -> Event) -> Result<T, Status> {
        self.term()?;
        let (reply, response) = oneshot::channel();
        self.0
            .events
            .try_send(event(reply))
            .map_err(|_| Status::resource_exhausted("too many pending requests; retry later"))?;
        response
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("the placement driver lost leadership")))
    }

    /// Issues one timestamp.
    pub(crate) async fn timestamp(&self) -> Result<u64, Status> {
        let grant = self.timestamps(1).await?;
        Ok(compose(grant.physical_ms, grant.logical))
    }

    /// Issues `count` timestamps, waiting for the window to be extended if necessary.
    pub(crate) async fn timestamps(&self, count: u32) -> Result<Grant, Status> {
        let deadline = Instant::now() + TSO_TIMEOUT;
        loop {
            let term = self.term()?;
            term.tso_requested.store(true, Ordering::Relaxed);
            term.tso_demand.notify_one();
            let result = term.oracle().grant(count, now_ms());
            match result {
                // Check the lease again: the process may have been paused between the first check and the
                // grant, and a new leader may have issued later timestamps meanwhile.
                Ok(grant) if term.holds_lease() => return Ok(grant),
                // The lease is no longer certain. Discard the grant; the next round checks the term again.
                Ok(_) => {}
                Err(error @ TsoError::Count) => return Err(Status::invalid_argument(error.to_string())),
                Err(error @ TsoError::Window) if Instant::now() >= deadline => {
                    return Err(Status::unavailable(error.to_string()));
                }
                Err(TsoError::Window) => {}
            }
            sleep(TSO_POLL_INTERVAL).await;
        }
    }
}

/// Keeps extending the timestamp window for as long as timestamps are requested.
pub(crate) async fn maintain_tso_window(storage: &Storage, term: &Term) -> Result<(), TermError> {
    loop {
        // Sleep until a timestamp is requested. Then renew until a whole interval passes without a request.
        term.tso_demand.notified().await;
        loop {
            renew_window(storage, term).await?;
            sleep(WINDOW_CHECK_INTERVAL).await;
            let was_requested = term.tso_requested.swap(false, Ordering::Relaxed);
            if !was_requested {
                break;
            }
        }
    }
}

/// Extends the timestamp window if needed. The new limit is persisted before the oracle may use it, so the
/// next leader starts above every issued timestamp.
pub(crate) async fn renew_window(storage: &Storage, term: &Term) -> Result<(), TermError> {
    let new_limit = term.oracle().window_to_persist(now_ms());
    if let Some(until) = new_limit {
        storage.save_tso_limit(until).await?;
        term.oracle().on_window_persisted(until);
    }
    Ok(())
}
