//! The task that owns the state: it applies changes from the watches of Chainfire, publishes snapshots for
//! queries, saves the state to disk, and serves the API's reads.
//!
//! Chainfire is the cluster's key-value store. Each [`Source`] is a key prefix in it with its own watch. The
//! *built-in* zones are those that the cluster's configuration defines; they share one serial.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use flashdns_core::{DnsName, RrSet, Snapshot};
use hearth_service::{
    health::Health,
    tasks::{TaskError, Tasks, chain},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::Instant,
};

use crate::{
    metrics::Metrics,
    store::{
        cookies,
        entries::Entries,
        keys::Keyring,
        parse_cache, persist,
        primary::PrimaryZones,
        secondary::{RefreshedZone, SecondaryZones},
        state::{Change, NamePage, Source, State},
    },
};

/// Capacity of the state task's event channel.
pub const EVENT_QUEUE_CAPACITY: usize = 256;
/// Minimum time between the starts of two saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed save is retried.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The pause after a save is at least this multiple of its duration. A save writes the whole state, so a
/// large state would otherwise be written continuously.
const SAVE_PAUSE_FACTOR: u32 = 50;
/// Marker file that is written at shutdown once the whole state is saved, and removed at startup. Its absence
/// indicates a crash.
const STOPPED_FILE: &str = "stopped";
/// After a crash, the saved state lacks the last changes. The server therefore waits this long for the
/// current state from Chainfire before it serves the saved state.
const CATCH_UP_GRACE: Duration = Duration::from_secs(3);
/// Maximum number of callers that wait for a revision. Further callers do not wait.
const MAX_WAITERS: usize = 1024;

/// A message to the state task.
#[derive(Debug)]
pub enum Event {
    /// Chainfire's contents at a past revision. They are not served until the later changes have been applied
    /// (`CaughtUp`).
    Listed {
        cluster: u64,
        revision: i64,
        entries: Entries,
    },
    /// The next changes, up to `revision`. An empty list reports progress only.
    Changed { revision: i64, changes: Vec<Change> },
    /// All changes up to the present have been sent.
    CaughtUp,
    /// Whether the watch of each [`Source`] is live, indexed by source.
    Live([bool; 2]),
    /// Requests a page of a zone's names.
    List {
        zone: DnsName,
        after: Option<String>,
        limit: usize,
        reply: oneshot::Sender<NamePage>,
    },
    /// Requests the record sets that each name would serve if the given sets were stored at it. Used by
    /// dynamic updates.
    Answers {
        stored: Vec<(DnsName, Vec<RrSet>)>,
        reply: oneshot::Sender<BTreeMap<DnsName, Vec<RrSet>>>,
    },
    /// Requests the current value of each key.
    Values {
        keys: Vec<String>,
        reply: oneshot::Sender<Vec<Option<bytes::Bytes>>>,
    },
    /// A secondary zone has new records, or has expired. The reply is sent once the change is served.
    Refreshed {
        zone: RefreshedZone,
        reply: oneshot::Sender<()>,
    },
    /// Requests a reply once this server serves `revision`.
    WaitForRevision {
        revision: i64,
        reply: oneshot::Sender<()>,
    },
}

/// Whether an event changed the part of the state that is saved to disk.
#[derive(PartialEq, Eq)]
enum SaveNeeded {
    Yes,
    No,
}

/// Decides when the state is saved. At most one save runs at a time.
struct SaveSchedule {
    /// Whether the state has changes that no finished or running save contains.
    is_dirty: bool,
    /// The running save, which returns whether it succeeded.
    running: Option<JoinHandle<bool>>,
    last_start: Instant,
    earliest_next_start: Instant,
}

impl SaveSchedule {
    fn new() -> Self {
        Self {
            is_dirty: false,
            running: None,
            last_start: Instant::now(),
            earliest_next_start: Instant::now(),
        }
    }

    fn needs_new_save(&self) -> bool {
        self.is_dirty && self.running.is_none()
    }

    fn start_if_due(&mut self, start_save: impl FnOnce() -> JoinHandle<bool>) {
        if self.needs_new_save() && self.earliest_next_start <= Instant::now() {
            self.is_dirty = false;
            self.last_start = Instant::now();
            self.earliest_next_start = self.last_start + SAVE_INTERVAL;
            self.running = Some(start_save());
        }
    }

    /// Records the end of the running save, and sets the pause before the next one.
    fn finish(&mut self, is_saved: bool) {
        self.running = None;
        if !is_saved {
            self.is_dirty = true;
            self.earliest_next_start = Instant::now() + SAVE_RETRY_DELAY;
        }
        let pause_end = Instant::now() + self.last_start.elapsed() * SAVE_PAUSE_FACTOR;
        self.earliest_next_start = self.earliest_next_start.max(pause_end);
    }
}

/// The state, and the channels through which the other tasks see it.
pub struct StateTask {
    pub state: State,
    /// The state that is replaying history. It replaces `state` once it has caught up.
    pub next: Option<State>,
    pub published: Arc<ArcSwap<Snapshot>>,
    pub metrics: Metrics,
    pub health: Health,
    /// Directory in which the state is saved.
    pub dir: PathBuf,
    /// Requests a write of the serial marker with this revision. The marker keeps a deletion's revision in
    /// Chainfire, so that a server which starts later computes the same serial.
    pub serial_marker: watch::Sender<i64>,
    /// Incremented to request a write of the settle key. That write gives all servers a new common serial
    /// after changes have arrived out of order.
    pub settle: watch::Sender<u64>,
    /// The serial that the built-in zones are currently served with.
    pub serial: watch::Sender<u32>,
    pub keys: Arc<ArcSwap<Keyring>>,
    pub primaries: Arc<ArcSwap<PrimaryZones>>,
    pub cookies: cookies::SharedSecrets,
    pub secondaries: Arc<ArcSwap<SecondaryZones>>,
    /// Signalled whenever a snapshot is published.
    pub snapshots: watch::Sender<()>,
    /// Whether the watch of each `Source` is live, indexed by source.
    pub live: [bool; 2],
    /// The callers that wait until a revision is served.
    pub waiters: Vec<(i64, oneshot::Sender<()>)>,
}

impl StateTask {
    /// Runs until shutdown, then saves the final state.
    #[hearth_service::boxed]
    pub async fn run(mut self, mut events: mpsc::Receiver<Event>, tasks: Tasks) -> Result<(), TaskError> {
        let stopped_file = self.dir.join(STOPPED_FILE);
        // After a crash, the saved state is withheld from queries until the server has caught up with
        // Chainfire or the grace period ends.
        let was_stopped_cleanly = std::fs::remove_file(&stopped_file).is_ok();
        let mut is_withheld = !was_stopped_cleanly;
        if !is_withheld {
            self.publish();
        }
        let grace_deadline = Instant::now() + CATCH_UP_GRACE;
        let mut saves = SaveSchedule::new();
        loop {
            saves.start_if_due(|| self.start_save());
            tokio::select! {
                () = tasks.stopping() => break,
                event = events.recv() => {
                    let Some(event) = event else { break };
                    if self.handle(event) == SaveNeeded::Yes {
                        saves.is_dirty = true;
                    }
                    // An event that makes the state dirty has also published it.
                    if saves.is_dirty {
                        is_withheld = false;
                    }
                }
                () = tokio::time::sleep_until(grace_deadline), if is_withheld => {
                    is_withheld = false;
                    self.publish();
                }
                is_saved = wait_for_save(&mut saves.running) => saves.finish(is_saved),
                // Only wakes the loop, which then starts the save that has become due.
                () = tokio::time::sleep_until(saves.earliest_next_start), if saves.needs_new_save() => {}
            }
        }

        // Let a running save finish. If it fails, the state is saved again below.
        if saves.running.is_some() {
            let is_saved = wait_for_save(&mut saves.running).await;
            saves.finish(is_saved);
        }
        // A state that is still withheld has not recovered from the crash, so the stop is not marked as
        // clean.
        if is_withheld {
            return Ok(());
        }
        let is_saved = if saves.is_dirty {
            saves.running = Some(self.start_save());
            wait_for_save(&mut saves.running).await
        } else {
            true
        };
        if is_saved {
            // If this write fails, the only effect is that the next start waits for Chainfire.
            let _ = std::fs::write(stopped_file, "");
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> SaveNeeded {
        match event {
            Event::Listed {
                cluster,
                revision,
                entries,
            } => {
                self.next = Some(self.state.rebuild_at(cluster, revision, entries));
            }
            Event::Changed { revision, changes } => return self.apply_changes(revision, changes),
            Event::CaughtUp => return self.finish_replay(),
            Event::Live(live) => self.set_live(live),
            Event::List {
                zone,
                after,
                limit,
                reply,
            } => {
                // The send fails only if the caller no longer waits for the reply.
                let _ = reply.send(self.state.list(&zone, after.as_deref(), limit));
            }
            Event::Answers { stored, reply } => {
                let _ = reply.send(self.state.preview_answers(stored));
            }
            Event::Values { keys, reply } => {
                let _ = reply.send(self.state.values(&keys));
            }
            Event::Refreshed { zone, reply } => {
                // A secondary zone is saved in its own file, so the saved state does not change.
                self.state.install(zone);
                self.publish();
                let _ = reply.send(());
            }
            Event::WaitForRevision { revision, reply } => {
                // At the limit, `reply` is dropped, which ends the caller's wait at once.
                if self.waiters.len() < MAX_WAITERS {
                    self.waiters.retain(|(_, waiting)| !waiting.is_closed());
                    self.waiters.push((revision, reply));
                }
                self.wake_waiters();
            }
        }
        SaveNeeded::No
    }

    /// Applies changes and publishes them. During a replay they go to the new state, which is not served yet.
    fn apply_changes(&mut self, revision: i64, changes: Vec<Change>) -> SaveNeeded {
        if let Some(next) = &mut self.next {
            next.apply_changes(revision, changes);
            return SaveNeeded::No;
        }
        let is_progress_only = changes.is_empty();
        self.state.apply_changes(revision, changes);
        if is_progress_only {
            self.wake_waiters();
            return SaveNeeded::No;
        }
        self.publish();
        SaveNeeded::Yes
    }

    /// Switches to the state that has replayed the history, and publishes it.
    fn finish_replay(&mut self) -> SaveNeeded {
        let Some(next) = self.next.take() else {
            return SaveNeeded::No;
        };
        self.state.replace(next);
        self.publish();
        SaveNeeded::Yes
    }

    /// Publishes a snapshot of the current state. Does nothing until the state is loaded: before that all
    /// queries are refused, so that no resolver caches a false NXDOMAIN.
    fn publish(&mut self) {
        if !self.state.is_loaded() {
            return;
        }
        if let Some(keys) = self.state.take_keys() {
            self.keys.store(Arc::new(keys));
        }
        if let Some(secrets) = self.state.take_secrets() {
            self.cookies.store(Arc::new(secrets));
        }
        if let Some(primaries) = self.state.take_primaries() {
            self.primaries.store(Arc::new(primaries));
        }
        self.secondaries
            .store(Arc::new(self.state.resolve_zones().clone()));

        let snapshot = self.state.snapshot();
        let serial = snapshot.serial();
        self.metrics.serial.set(snapshot.serial().into());
        let names = snapshot.names() + self.primaries.load().total.names + self.secondaries.load().names;
        self.metrics.names.set(i64::try_from(names).unwrap_or(i64::MAX));
        self.metrics.batches.inc();
        self.published.store(Arc::new(snapshot));

        self.snapshots.send_replace(());
        self.health.set_ready();
        self.serial.send_if_modified(|current| {
            let has_changed = *current != serial;
            *current = serial;
            has_changed
        });
        self.request_settle_write();
        self.wake_waiters();
        self.request_serial_marker_write();
    }

    /// Requests a write of the settle key if a change has arrived out of order.
    fn request_settle_write(&mut self) {
        if self.state.take_out_of_order_flag() {
            self.settle.send_modify(|requests| *requests += 1);
        }
    }

    /// Requests a write of the serial marker if the marker is behind the serial and all watches are live.
    fn request_serial_marker_write(&self) {
        let are_all_watches_live = self.live.iter().all(|live| *live);
        if are_all_watches_live && let Some(revision) = self.state.pending_serial_marker() {
            self.serial_marker.send_replace(revision);
        }
    }

    /// Records which watches are live, and logs each transition.
    fn set_live(&mut self, live: [bool; 2]) {
        let was_live = std::mem::replace(&mut self.live, live);
        for source in Source::ALL {
            match (was_live[source as usize], live[source as usize]) {
                (false, true) => tracing::info!(?source, "watching Chainfire"),
                (true, false) => {
                    tracing::warn!(
                        ?source,
                        "Chainfire is not responding; answering from the last known state"
                    );
                }
                _ => {}
            }
        }
        let live_count = live.iter().filter(|live| **live).count();
        self.metrics.feeds.set(i64::try_from(live_count).unwrap_or(0));
    }

    /// Replies to the callers whose revision is now served.
    fn wake_waiters(&mut self) {
        let served_revision = self.state.revision();
        for (_, reply) in self
            .waiters
            .extract_if(.., |(revision, _)| *revision <= served_revision)
        {
            let _ = reply.send(());
        }
    }

    /// Starts saving the state on a blocking thread. The task returns whether the save succeeded.
    fn start_save(&self) -> JoinHandle<bool> {
        let dir = self.dir.clone();
        let saved = self.state.to_saved();
        let parsed = self.state.to_parse_cache();
        tokio::task::spawn_blocking(move || {
            let result =
                persist::store(&dir, &saved).and_then(|()| parse_cache::store(&dir, &saved.entries, parsed));
            if let Err(error) = &result {
                tracing::error!(folder = %dir.display(), error = %chain(error), "cannot save the state to disk");
            }
            result.is_ok()
        })
    }
}

/// Waits for the running save and returns whether it succeeded. Never completes if no save is running.
async fn wait_for_save(saving: &mut Option<JoinHandle<bool>>) -> bool {
    match saving {
        // A panic has already been reported. Treat it as a failure, so that the save is retried.
        Some(handle) => handle.await.unwrap_or(false),
        None => std::future::pending().await,
    }
}
