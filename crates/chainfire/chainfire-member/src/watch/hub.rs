//! The watch hub: one task per member that matches each change against all watchers, and wakes only the
//! affected streams. It tells a stream which revisions to read by leaving a [`Mark`] for the watcher.
//!
//! The hub has its own cursor on the ring, so the apply path never waits for it. If it falls behind the ring,
//! it reads storage. If those revisions are already compacted, it marks every watcher.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
};

use chainfire_core::{
    KeyRange, OpError,
    watch::{Mark, Matcher, Page, Source, Stream},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::yield_now,
};

use super::reader::Reader;
use crate::state::{error::StorageError, machine::SharedState};

/// Maximum number of streams that read a page from storage at once.
const CATCH_UPS: usize = 2;

/// A member's limits and settings for watches.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HubLimits {
    /// Maximum number of watchers across all streams.
    pub(crate) watchers: usize,
    /// Interval of progress notifications for idle watchers that requested them.
    pub(crate) progress_ms: u64,
}

/// The marks that one stream has not collected yet.
#[derive(Debug, Default)]
struct Marks {
    of: BTreeMap<i64, Mark>,
    /// A mark that applies to every watcher of the stream.
    all: Option<Mark>,
}

/// The mailbox through which the hub passes marks to one stream.
#[derive(Debug, Default)]
pub(super) struct Slot {
    marks: Mutex<Marks>,
    wake: Notify,
}

impl Slot {
    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn mark(&self, id: i64, mark: Mark) {
        let mut marks = self.marks();
        let entry = marks.of.entry(id).or_insert(mark);
        *entry = entry.join(mark);
        drop(marks);
        self.wake.notify_one();
    }

    fn mark_all(&self, mark: Mark) {
        let mut marks = self.marks();
        marks.all = Some(marks.all.map_or(mark, |all| all.join(mark)));
        drop(marks);
        self.wake.notify_one();
    }
}

/// All registered streams and watchers. The matcher is keyed by stream id and watch id.
#[derive(Default)]
struct Index {
    matcher: Matcher<(u64, i64)>,
    streams: HashMap<u64, (Arc<Slot>, BTreeSet<i64>)>,
    next_stream: u64,
    /// All changes up to this revision have been marked.
    matched: i64,
}

struct NodeInner {
    index: Mutex<Index>,
    matched: watch::Sender<i64>,
    catch_ups: Arc<Semaphore>,
    limits: HubLimits,
    shared: Arc<SharedState>,
}

/// A handle to a member's watch hub. Clones share it.
#[derive(Clone)]
pub(crate) struct Hub(Arc<NodeInner>);

impl Hub {
    pub(crate) fn new(shared: Arc<SharedState>, limits: HubLimits) -> Hub {
        let now = *shared.revisions().borrow();
        shared.is_unwatched.store(true, Ordering::Relaxed);
        Hub(Arc::new(NodeInner {
            index: Mutex::new(Index {
                matched: now,
                ..Index::default()
            }),
            matched: watch::Sender::new(now),
            catch_ups: Arc::new(Semaphore::new(CATCH_UPS)),
            limits,
            shared,
        }))
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.0.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the gauges and the `is_unwatched` flag after the index has changed.
    fn count(&self, index: &Index) {
        self.0
            .shared
            .is_unwatched
            .store(index.streams.is_empty(), Ordering::Relaxed);
        let activity = &self.0.shared.activity;
        activity
            .watch_streams
            .set(index.streams.len().try_into().unwrap_or(i64::MAX));
        activity
            .watchers
            .set(index.matcher.len().try_into().unwrap_or(i64::MAX));
    }

    /// The number of watchers across all streams.
    pub(crate) fn watchers(&self) -> usize {
        self.index().matcher.len()
    }

    pub(super) fn progress_ms(&self) -> u64 {
        self.0.limits.progress_ms
    }

    /// The semaphore that limits concurrent catch-up reads from storage.
    pub(super) fn catch_ups(&self) -> Arc<Semaphore> {
        self.0.catch_ups.clone()
    }

    /// Registers a new stream.
    pub(super) fn join(&self) -> Seat {
        let slot = Arc::new(Slot::default());
        let mut index = self.index();
        index.next_stream += 1;
        let stream = index.next_stream;
        index.streams.insert(stream, (slot.clone(), BTreeSet::new()));
        self.count(&index);
        drop(index);
        Seat {
            hub: self.clone(),
            stream,
            slot,
            matched: self.0.matched.subscribe(),
        }
    }

    /// Marks the affected watchers for every new revision. Returns only if storage fails or the store is
    /// dropped.
    pub(crate) async fn run(&self) -> Result<(), StorageError> {
        let mut revisions = self.0.shared.revisions();
        let reader = Reader::new(self.0.shared.clone());
        loop {
            let newest = *revisions.borrow_and_update();
            loop {
                let from = *self.0.matched.borrow() + 1;
                if from > newest {
                    break;
                }
                let page = match reader.recent(from, newest) {
                    Some(page) => Some(page),
                    None if self.0.shared.is_unwatched.load(Ordering::Relaxed) => None,
                    None => {
                        let reader = reader.clone();
                        let read = tokio::task::spawn_blocking(move || reader.stored(from, newest));
                        match read.await {
                            Ok(page) => page?,
                            // The process is stopping.
                            Err(_) => return Ok(()),
                        }
                    }
                };
                match page {
                    Some(page) => self.publish(&page),
                    None => self.publish_all(Mark {
                        first: from,
                        last: newest,
                    }),
                }
                yield_now().await;
            }
            if revisions.changed().await.is_err() {
                return Ok(());
            }
        }
    }

    fn publish(&self, page: &Page) {
        let mut index = self.index();
        index.matcher.concerned(&page.changes, |(stream, id), mark| {
            if let Some((slot, _)) = index.streams.get(&stream) {
                slot.mark(id, mark);
            }
        });
        index.matched = page.through;
        drop(index);
        self.0.matched.send_replace(page.through);
    }

    fn publish_all(&self, mark: Mark) {
        let mut index = self.index();
        index.streams.values().for_each(|(slot, _)| slot.mark_all(mark));
        index.matched = mark.last;
        drop(index);
        self.0.matched.send_replace(mark.last);
    }
}

/// A stream's registration with the hub. Dropping it removes the stream's watchers.
pub(super) struct Seat {
    hub: Hub,
    stream: u64,
    slot: Arc<Slot>,
    matched: watch::Receiver<i64>,
}

impl Seat {
    /// Checks that the member's watcher limit allows one more watcher.
    pub(super) fn room(&self) -> Result<(), OpError> {
        if self.hub.watchers() < self.hub.0.limits.watchers {
            Ok(())
        } else {
            Err(OpError::TooManyRequests)
        }
    }

    /// Registers a watcher. All changes after the returned revision will be marked for it.
    pub(super) fn enrol(&self, id: i64, keys: &KeyRange) -> i64 {
        let mut index = self.hub.index();
        index.matcher.insert((self.stream, id), keys);
        if let Some((_, ids)) = index.streams.get_mut(&self.stream) {
            ids.insert(id);
        }
        self.hub.count(&index);
        index.matched
    }

    pub(super) fn withdraw(&self, id: i64) {
        let mut index = self.hub.index();
        index.matcher.remove((self.stream, id));
        if let Some((_, ids)) = index.streams.get_mut(&self.stream) {
            ids.remove(&id);
        }
        self.hub.count(&index);
    }

    /// Passes the pending marks to the stream, along with the revision up to which they are complete.
    pub(super) fn feed(&self, stream: &mut Stream) {
        // Read the revision before taking the marks. The hub adds marks before it publishes their revision,
        // so none up to `matched` can be missing.
        let matched = *self.matched.borrow();
        let marks = std::mem::take(&mut *self.slot.marks());
        for (id, mark) in marks.of {
            stream.mark(id, mark);
        }
        if let Some(mark) = marks.all {
            stream.mark_all(mark);
        }
        stream.published(matched);
    }

    /// Resolves when the hub adds a mark for this stream.
    pub(super) async fn marked(&self) {
        self.slot.wake.notified().await;
    }

    /// Resolves once all changes up to `revision` have been marked. Never resolves if `revision` is `None`.
    pub(super) async fn reached(&self, revision: Option<i64>) {
        let Some(revision) = revision else {
            return std::future::pending().await;
        };
        let mut matched = self.matched.clone();
        if matched.wait_for(|matched| *matched >= revision).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut index = self.hub.index();
        if let Some((_, ids)) = index.streams.remove(&self.stream) {
            for id in ids {
                index.matcher.remove((self.stream, id));
            }
        }
        self.hub.count(&index);
    }
}
