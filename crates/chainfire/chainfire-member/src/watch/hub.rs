//! The watch hub: one task per member that matches each change against all watchers, and wakes only the
//! affected streams. It tells a stream which revisions to read by leaving a [`Mark`], a range of revisions,
//! for the watcher. A *stream* is one gRPC watch stream, and can have many watchers.
//!
//! The hub reads changes from the *ring*, the in-memory buffer of recent changes. It has its own cursor, so
//! the apply path never waits for it. If the ring lacks changes that a watcher may need, the hub takes their
//! keys from the index of stored events, one *segment* at a time. If they are already compacted there, it
//! marks every watcher.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use chainfire_core::{
    EventRevision, KeyRange, OpError,
    watch::{Mark, Matcher, Page, Segment, Stream},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::{spawn_blocking, yield_now},
    time::{sleep, timeout},
};

use super::{Reader, ReaderLimits};
use crate::state::{error::StorageError, machine::SharedState};

/// Maximum number of streams that read a page from storage at once.
const MAX_CONCURRENT_CATCH_UPS: usize = 2;
/// The caches of stored events are freed after a whole interval in which nobody reads them.
const CACHE_RELEASE_INTERVAL: Duration = Duration::from_secs(60);
/// While no stream is open, the hub catches up this often, so that not every write wakes a thread.
const UNWATCHED_INTERVAL: Duration = Duration::from_millis(50);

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
    /// The revision of which only some events have been marked, or an earlier one. The hub has passed those
    /// events, so a new watcher must read the revision itself.
    partly_matched: i64,
}

impl WatcherIndex {
    fn mark(&self, watcher: (u64, i64), mark: Mark) {
        let (stream_id, id) = watcher;
        if let Some(entry) = self.streams.get(&stream_id) {
            entry.mailbox.mark(id, mark);
        }
    }
}

struct HubInner {
    index: Mutex<WatcherIndex>,
    /// Announces [`WatcherIndex::matched`] to the streams, which read it without the index lock.
    matched: watch::Sender<i64>,
    stream_opened: Notify,
    catch_up_permits: Arc<Semaphore>,
    limits: HubLimits,
    reader: Reader,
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
            stream_opened: Notify::new(),
            catch_up_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CATCH_UPS)),
            limits,
            reader: Reader::new(shared.clone(), ReaderLimits::DEFAULT),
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

    /// Returns a reader that shares its caches with the hub and all streams.
    pub(super) fn reader(&self) -> Reader {
        self.0.reader.clone()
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
        self.0.stream_opened.notify_one();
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
        tokio::select! {
            result = self.follow_revisions() => result,
            () = self.release_unused_caches() => Ok(()),
        }
    }

    /// Frees the reader's caches whenever no watcher lags. Returns only if the process is stopping.
    async fn release_unused_caches(&self) {
        loop {
            sleep(CACHE_RELEASE_INTERVAL).await;
            let reader = self.reader();
            if spawn_blocking(move || reader.release_unused_caches())
                .await
                .is_err()
            {
                return;
            }
        }
    }

    async fn follow_revisions(&self) -> Result<(), StorageError> {
        let mut revisions = self.0.shared.revisions();
        // The first event that has not been matched.
        let mut next = start_of(*self.0.matched.borrow() + 1);
        loop {
            let newest = *revisions.borrow_and_update();
            while next.main <= newest {
                next = if let Some(page) = self.0.reader.ring_page(next.main, newest) {
                    self.mark_affected_watchers(&page);
                    start_of(page.through + 1)
                } else if let Some(skipped) = self.skip_unwatched(next, newest) {
                    start_of(skipped + 1)
                } else {
                    let reader = self.reader();
                    let Ok(segment) = spawn_blocking(move || reader.segment(next, newest)).await else {
                        // The process is stopping.
                        return Ok(());
                    };
                    match segment? {
                        Some(segment) => self.mark_watchers_of_segment(&segment, next, newest),
                        None => {
                            self.mark_all_watchers(Mark {
                                first: next.main,
                                last: newest,
                            });
                            start_of(newest + 1)
                        }
                    }
                };
                yield_now().await;
            }
            if revisions.changed().await.is_err() {
                return Ok(());
            }
            if self.0.shared.is_unwatched.load(Ordering::Relaxed) {
                let _ = timeout(UNWATCHED_INTERVAL, self.0.stream_opened.notified()).await;
            }
        }
    }

    /// Announces that all changes up to `revision` have been marked. The index must have stayed locked since
    /// they were matched, or a new watcher could miss them.
    fn announce(&self, mut index: MutexGuard<'_, WatcherIndex>, revision: i64) {
        index.matched = revision;
        drop(index);
        self.0.matched.send_replace(revision);
    }

    /// Passes over revisions from `next` on without reading them, if they cannot affect any watcher. Returns
    /// the last of them.
    fn skip_unwatched(&self, next: EventRevision, newest: i64) -> Option<i64> {
        // The span is compared with every watcher, so do that only once for a revision.
        let span = match next.sub {
            0 => self.0.shared.ring().omitted_span(next.main),
            _ => None,
        };
        let index = self.index();
        let skipped = if index.matcher.is_empty() {
            newest
        } else if !index.matcher.watches_any_of(&span?) {
            next.main
        } else {
            return None;
        };
        self.announce(index, skipped);
        Some(skipped)
    }

    /// Marks the watchers that the page affects, then announces that its revisions are matched.
    fn mark_affected_watchers(&self, page: &Page) {
        let index = self.index();
        index
            .matcher
            .for_each_affected(&page.changes, |watcher, mark| index.mark(watcher, mark));
        self.announce(index, page.through);
    }

    /// Like [`Self::mark_affected_watchers`], for a segment's events from position `from` through revision
    /// `until`. Returns the position after them, which may be inside a revision.
    fn mark_watchers_of_segment(&self, segment: &Segment, from: EventRevision, until: i64) -> EventRevision {
        let end = segment.end().min(start_of(until + 1));
        let changed_keys = segment
            .keys()
            .filter(|(position, _)| (from..end).contains(position))
            .map(|(position, key)| (position.main, key));
        let mut index = self.index();
        index
            .matcher
            .for_each_watcher_of(changed_keys, |watcher, mark| index.mark(watcher, mark));
        if end.sub > 0 {
            index.partly_matched = end.main;
        }
        self.announce(index, end.main - 1);
        end
    }

    /// Like [`Self::mark_affected_watchers`], for revisions whose changes are unknown: every watcher is marked.
    fn mark_all_watchers(&self, mark: Mark) {
        let index = self.index();
        for entry in index.streams.values() {
            entry.mailbox.mark_all(mark);
        }
        self.announce(index, mark.last);
    }
}

fn start_of(revision: i64) -> EventRevision {
    EventRevision {
        main: revision,
        sub: 0,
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
        index.matched.max(index.partly_matched)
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

#[cfg(test)]
mod tests;
