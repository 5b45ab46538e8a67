//! The watch hub: one task per member that matches each change against all watchers, and wakes only the
//! affected streams. It tells a stream which revisions to read by leaving a [`Mark`], a range of revisions,
//! for the watcher. A *stream* is one gRPC watch stream, and can have many watchers.
//!
//! The hub reads changes from the *ring*, the in-memory buffer of recent changes. It has its own cursor, so
//! the apply path never waits for it. If the ring no longer has the changes, the hub reads storage. If they
//! are already compacted there, it marks every watcher.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
};

use chainfire_core::{
    KeyRange, OpError,
    watch::{ChangeSource, Mark, Matcher, Page, Stream},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::yield_now,
};

use super::reader::Reader;
use crate::state::{error::StorageError, machine::SharedState};

/// Maximum number of streams that read a page from storage at once.
const MAX_CONCURRENT_CATCH_UPS: usize = 2;

/// A member's limits and settings for watches.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HubLimits {
    /// Maximum number of watchers across all streams.
    pub(crate) max_watchers: usize,
    /// Interval of progress notifications for idle watchers that requested them.
    pub(crate) progress_ms: u64,
}

/// The marks that one stream has not collected yet.
#[derive(Debug, Default)]
struct Marks {
    by_watcher: BTreeMap<i64, Mark>,
    /// A mark that applies to every watcher of the stream.
    all: Option<Mark>,
}

/// The mailbox through which the hub passes marks to one stream.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    marks: Mutex<Marks>,
    wake: Notify,
}

impl Mailbox {
    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn mark(&self, id: i64, mark: Mark) {
        let mut marks = self.marks();
        let entry = marks.by_watcher.entry(id).or_insert(mark);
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

struct StreamEntry {
    mailbox: Arc<Mailbox>,
    watch_ids: BTreeSet<i64>,
}

/// All registered streams and watchers. The matcher is keyed by stream id and watch id.
#[derive(Default)]
struct WatcherIndex {
    matcher: Matcher<(u64, i64)>,
    streams: HashMap<u64, StreamEntry>,
    last_stream_id: u64,
    /// All changes up to this revision have been marked.
    matched: i64,
}

struct HubInner {
    index: Mutex<WatcherIndex>,
    /// Announces [`WatcherIndex::matched`] to the streams, which read it without the index lock.
    matched: watch::Sender<i64>,
    catch_up_permits: Arc<Semaphore>,
    limits: HubLimits,
    shared: Arc<SharedState>,
}

/// A handle to a member's watch hub. Clones share it.
#[derive(Clone)]
pub(crate) struct Hub(Arc<HubInner>);

impl Hub {
    pub(crate) fn new(shared: Arc<SharedState>, limits: HubLimits) -> Hub {
        let revision = *shared.revisions().borrow();
        shared.is_unwatched.store(true, Ordering::Relaxed);
        Hub(Arc::new(HubInner {
            index: Mutex::new(WatcherIndex {
                matched: revision,
                ..WatcherIndex::default()
            }),
            matched: watch::Sender::new(revision),
            catch_up_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CATCH_UPS)),
            limits,
            shared,
        }))
    }

    fn index(&self) -> MutexGuard<'_, WatcherIndex> {
        self.0.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the gauges after the index has changed. Also tells the apply path whether any stream is open,
    /// because it fills the ring only then.
    fn on_index_changed(&self, index: &WatcherIndex) {
        self.0
            .shared
            .is_unwatched
            .store(index.streams.is_empty(), Ordering::Relaxed);
        let metrics = &self.0.shared.activity;
        metrics
            .watch_streams
            .set(index.streams.len().try_into().unwrap_or(i64::MAX));
        metrics
            .watchers
            .set(index.matcher.len().try_into().unwrap_or(i64::MAX));
    }

    /// The number of watchers across all streams.
    pub(crate) fn watcher_count(&self) -> usize {
        self.index().matcher.len()
    }

    pub(super) fn progress_ms(&self) -> u64 {
        self.0.limits.progress_ms
    }

    /// The semaphore that limits concurrent catch-up reads from storage.
    pub(super) fn catch_up_permits(&self) -> Arc<Semaphore> {
        self.0.catch_up_permits.clone()
    }

    /// Registers a new stream.
    pub(super) fn register_stream(&self) -> StreamRegistration {
        let mailbox = Arc::new(Mailbox::default());
        let mut index = self.index();
        index.last_stream_id += 1;
        let stream_id = index.last_stream_id;
        index.streams.insert(
            stream_id,
            StreamEntry {
                mailbox: mailbox.clone(),
                watch_ids: BTreeSet::new(),
            },
        );
        self.on_index_changed(&index);
        drop(index);
        StreamRegistration {
            hub: self.clone(),
            stream_id,
            mailbox,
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
                // `page` is `None` if the changes are not read or already compacted. All watchers are marked
                // then.
                let page = match reader.recent(from, newest) {
                    Some(page) => Some(page),
                    // No stream is open, so the ring is empty and reading storage would be wasted. A stream
                    // that opens meanwhile gets a mark for all of its watchers.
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
                    Some(page) => self.mark_affected_watchers(&page),
                    None => self.mark_all_watchers(Mark {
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

    /// Marks the watchers that the page affects, then announces that its revisions are matched.
    fn mark_affected_watchers(&self, page: &Page) {
        let mut index = self.index();
        index
            .matcher
            .for_each_affected(&page.changes, |(stream_id, id), mark| {
                if let Some(entry) = index.streams.get(&stream_id) {
                    entry.mailbox.mark(id, mark);
                }
            });
        index.matched = page.through;
        drop(index);
        self.0.matched.send_replace(page.through);
    }

    /// Like [`Self::mark_affected_watchers`], for revisions whose changes are unknown: every watcher is marked.
    fn mark_all_watchers(&self, mark: Mark) {
        let mut index = self.index();
        for entry in index.streams.values() {
            entry.mailbox.mark_all(mark);
        }
        index.matched = mark.last;
        drop(index);
        self.0.matched.send_replace(mark.last);
    }
}

/// A stream's registration with the hub. Dropping it removes the stream's watchers.
pub(super) struct StreamRegistration {
    hub: Hub,
    stream_id: u64,
    mailbox: Arc<Mailbox>,
    matched: watch::Receiver<i64>,
}

impl StreamRegistration {
    /// Checks that the member's watcher limit allows one more watcher.
    pub(super) fn check_capacity(&self) -> Result<(), OpError> {
        if self.hub.watcher_count() < self.hub.0.limits.max_watchers {
            Ok(())
        } else {
            Err(OpError::TooManyRequests)
        }
    }

    /// Registers a watcher. All changes after the returned revision will be marked for it.
    pub(super) fn add_watcher(&self, id: i64, keys: &KeyRange) -> i64 {
        let mut index = self.hub.index();
        index.matcher.insert((self.stream_id, id), keys);
        if let Some(entry) = index.streams.get_mut(&self.stream_id) {
            entry.watch_ids.insert(id);
        }
        self.hub.on_index_changed(&index);
        index.matched
    }

    pub(super) fn remove_watcher(&self, id: i64) {
        let mut index = self.hub.index();
        index.matcher.remove((self.stream_id, id));
        if let Some(entry) = index.streams.get_mut(&self.stream_id) {
            entry.watch_ids.remove(&id);
        }
        self.hub.on_index_changed(&index);
    }

    /// Passes the pending marks to the stream, along with the revision up to which they are complete.
    pub(super) fn deliver_marks(&self, stream: &mut Stream) {
        // Read the revision before taking the marks. The hub adds marks before it publishes their revision,
        // so none up to `matched` can be missing.
        let matched = *self.matched.borrow();
        let marks = std::mem::take(&mut *self.mailbox.marks());
        for (id, mark) in marks.by_watcher {
            stream.mark(id, mark);
        }
        if let Some(mark) = marks.all {
            stream.mark_all(mark);
        }
        stream.set_published(matched);
    }

    /// Resolves when the hub adds a mark for this stream.
    pub(super) async fn wait_for_mark(&self) {
        self.mailbox.wake.notified().await;
    }

    /// Resolves once all changes up to `revision` have been marked. Never resolves if `revision` is `None`.
    pub(super) async fn wait_for_revision(&self, revision: Option<i64>) {
        let Some(revision) = revision else {
            return std::future::pending().await;
        };
        let mut matched = self.matched.clone();
        let is_hub_gone = matched.wait_for(|matched| *matched >= revision).await.is_err();
        if is_hub_gone {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        let mut index = self.hub.index();
        if let Some(entry) = index.streams.remove(&self.stream_id) {
            for id in entry.watch_ids {
                index.matcher.remove((self.stream_id, id));
            }
        }
        self.hub.on_index_changed(&index);
    }
}
