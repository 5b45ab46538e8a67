//! The task that owns the state: it applies changes from the watch, publishes snapshots, saves them, and serves the API's reads.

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
        secondary::{Refreshed, SecondaryZones},
        state::{Change, NamePage, Source, State},
    },
};

/// Events waiting for the state task.
pub const QUEUE: usize = 256;
/// At most one save in this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a save that failed.
const SAVE_RETRY: Duration = Duration::from_secs(10);
/// A save writes everything. So that a large state is not written all the time, this many times as long as one took passes
/// before the next.
const SAVE_PAUSE: u32 = 50;
/// Exists while the server is stopped, if it saved everything before.
const STOPPED_FILE: &str = "stopped";
/// After a crash the saved state lacks the last changes, so it is served only if Chainfire takes longer than this.
const CATCH_UP_GRACE: Duration = Duration::from_secs(3);
/// Callers that may wait for a revision at once; further ones do not wait.
const MAX_WAITERS: usize = 1024;

/// All that reaches the state task.
#[derive(Debug)]
pub enum Event {
    /// What the store held at a revision. Nobody is to see it before all that came since has followed.
    Listed {
        cluster: u64,
        revision: i64,
        entries: Entries,
    },
    /// The next changes; without any: there are none up to this revision.
    Changed { revision: i64, changes: Vec<Change> },
    /// All that the store holds now is told.
    CaughtUp,
    /// Which sources can be followed.
    Live([bool; 2]),
    /// The API wants names of a zone.
    List {
        zone: DnsName,
        after: Option<String>,
        limit: usize,
        reply: oneshot::Sender<NamePage>,
    },
    /// An update wants to know what names would answer with if these records were stored at them.
    Answers {
        stored: Vec<(DnsName, Vec<RrSet>)>,
        reply: oneshot::Sender<BTreeMap<DnsName, Vec<RrSet>>>,
    },
    /// The API wants the values of some keys.
    Values {
        keys: Vec<String>,
        reply: oneshot::Sender<Vec<Option<bytes::Bytes>>>,
    },
    /// A secondary zone has new records, or has expired. The reply comes when that is served.
    Refreshed {
        zone: Refreshed,
        reply: oneshot::Sender<()>,
    },
    /// The API wants to know when a revision of our own records is served here.
    Served {
        revision: i64,
        reply: oneshot::Sender<()>,
    },
}

pub struct StateTask {
    pub state: State,
    /// What takes the state's place once it has caught up.
    pub next: Option<State>,
    pub published: Arc<ArcSwap<Snapshot>>,
    pub metrics: Metrics,
    pub health: Health,
    pub folder: PathBuf,
    pub mark: watch::Sender<i64>,
    pub settle: watch::Sender<u64>,
    pub serial: watch::Sender<u32>,
    pub keys: Arc<ArcSwap<Keyring>>,
    pub primaries: Arc<ArcSwap<PrimaryZones>>,
    pub cookies: cookies::SharedSecrets,
    pub secondaries: Arc<ArcSwap<SecondaryZones>>,
    /// Moves with every snapshot.
    pub snapshots: watch::Sender<()>,
    pub live: [bool; 2],
    pub waiters: Vec<(i64, oneshot::Sender<()>)>,
}

impl StateTask {
    /// Runs until the stop; the last state is saved then.
    #[hearth_service::boxed]
    pub async fn run(mut self, mut events: mpsc::Receiver<Event>, tasks: Tasks) -> Result<(), TaskError> {
        let stopped = self.folder.join(STOPPED_FILE);
        let mut is_held = std::fs::remove_file(&stopped).is_err();
        if !is_held {
            self.publish();
        }
        let grace_ends = Instant::now() + CATCH_UP_GRACE;
        let mut dirty = false;
        let mut saving: Option<JoinHandle<bool>> = None;
        let mut begun = Instant::now();
        let mut next_save = Instant::now();
        loop {
            if dirty && saving.is_none() && next_save <= Instant::now() {
                dirty = false;
                begun = Instant::now();
                next_save = begun + SAVE_INTERVAL;
                saving = Some(self.save());
            }
            tokio::select! {
                () = tasks.stopping() => break,
                event = events.recv() => match event {
                    Some(event) => {
                        dirty |= self.handle(event);
                        is_held &= !dirty;
                    }
                    None => break,
                },
                () = tokio::time::sleep_until(grace_ends), if is_held => {
                    is_held = false;
                    self.publish();
                }
                is_saved = finished(&mut saving) => {
                    dirty |= !is_saved;
                    saving = None;
                    if !is_saved {
                        next_save = Instant::now() + SAVE_RETRY;
                    }
                    next_save = next_save.max(Instant::now() + begun.elapsed() * SAVE_PAUSE);
                }
                () = tokio::time::sleep_until(next_save), if dirty && saving.is_none() => {}
            }
        }
        dirty |= saving.is_some() && !finished(&mut saving).await;
        if !is_held && (!dirty || finished(&mut Some(self.save())).await) {
            // Without it, the next start only waits for Chainfire.
            let _ = std::fs::write(stopped, "");
        }
        Ok(())
    }

    /// Returns true when there is something new to save.
    fn handle(&mut self, event: Event) -> bool {
        match event {
            Event::Listed {
                cluster,
                revision,
                entries,
            } => {
                self.next = Some(self.state.anew(cluster, revision, entries));
                return false;
            }
            Event::Changed { revision, changes } => {
                if let Some(next) = &mut self.next {
                    next.changed(revision, changes);
                    return false;
                }
                let is_news = !changes.is_empty();
                self.state.changed(revision, changes);
                if !is_news {
                    self.wake();
                    return false;
                }
            }
            Event::CaughtUp => {
                let Some(next) = self.next.take() else {
                    return false;
                };
                self.state.replace(next);
            }
            Event::Live(live) => {
                self.set_live(live);
                return false;
            }
            Event::List {
                zone,
                after,
                limit,
                reply,
            } => {
                // A caller that has gone needs no answer.
                let _ = reply.send(self.state.list(&zone, after.as_deref(), limit));
                return false;
            }
            Event::Answers { stored, reply } => {
                let _ = reply.send(self.state.answers(stored));
                return false;
            }
            Event::Values { keys, reply } => {
                let _ = reply.send(self.state.values(&keys));
                return false;
            }
            Event::Refreshed { zone, reply } => {
                self.state.install(zone);
                self.publish();
                let _ = reply.send(());
                return false;
            }
            Event::Served { revision, reply } => {
                if self.waiters.len() < MAX_WAITERS {
                    self.waiters.retain(|(_, waiting)| !waiting.is_closed());
                    self.waiters.push((revision, reply));
                }
                self.wake();
                return false;
            }
        }
        self.publish();
        true
    }

    /// Swaps in the state as it is now, once there is anything to answer from: before that every question
    /// is refused, so that no resolver learns that a name does not exist.
    fn publish(&mut self) {
        if !self.state.is_filled() {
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
        self.health.ready();
        self.serial
            .send_if_modified(|told| std::mem::replace(told, serial) != serial);
        if self.state.take_unsettled() {
            self.settle.send_modify(|asked| *asked += 1);
        }
        self.wake();
        if let Some(revision) = self.state.mark_due()
            && self.live.iter().all(|live| *live)
        {
            self.mark.send_replace(revision);
        }
    }

    /// Notes which sources can be followed, and says so when that changes.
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
        let live = live.iter().filter(|live| **live).count();
        self.metrics.feeds.set(i64::try_from(live).unwrap_or(0));
    }

    fn wake(&mut self) {
        let served = self.state.revision();
        for (_, reply) in self.waiters.extract_if(.., |(revision, _)| *revision <= served) {
            let _ = reply.send(());
        }
    }

    fn save(&self) -> JoinHandle<bool> {
        let folder = self.folder.clone();
        let saved = self.state.saved();
        let parsed = self.state.parsed();
        tokio::task::spawn_blocking(move || {
            let stored = persist::store(&folder, &saved)
                .and_then(|()| parse_cache::store(&folder, &saved.entries, parsed));
            if let Err(error) = &stored {
                tracing::error!(folder = %folder.display(), error = %chain(error), "cannot save the state to disk");
            }
            stored.is_ok()
        })
    }
}

/// Whether the running save succeeds. Never ends when there is none.
async fn finished(saving: &mut Option<JoinHandle<bool>>) -> bool {
    match saving {
        // A save that panicked has said so; the next one follows.
        Some(handle) => handle.await.unwrap_or(false),
        None => std::future::pending().await,
    }
}
