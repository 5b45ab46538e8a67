//! The state machine of one watch stream. Its inputs are client requests, marks and published revisions. It
//! produces responses one bounded page at a time.
//!
//! ```text
//!   create ──> registering ──registered──> behind ──all events sent──> caught up
//!                                            ^                             │
//!                                            └─────────── mark ────────────┘
//!   cancellation, loss of permission or compaction removes a watcher in any state
//! ```
//! The stream does not match events to watchers. The *hub*, which all streams of a member share, does that.
//! It reports each match as a [`Mark`]: a range of revisions in which a watcher's keys changed. A revision is
//! *published* ([`Stream::set_published`]) once all of its marks have been reported.
//!
//! After [`Stream::confirm_registration`], the hub must mark every later event on the watcher's keys, in
//! revision order, before it publishes the event's revision.
//!
//! Invariants:
//! 1. A watcher receives every matching event from its start revision on, exactly once and in order.
//! 2. A watcher's creation response precedes its events, and nothing follows its cancellation.
//! 3. A progress notification at revision P follows every matching event up to P for the notified watchers.
//! 4. Only creation and cancellation responses are queued. Events are read only when they can be sent.
//!
//! Code under the `planted-bugs` feature injects deliberate bugs, to prove that the tests detect them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Change, WatchFilter};
#[cfg(feature = "planted-bugs")]
use crate::faulty::PlantedBug;
use crate::{Event, EventKind, KeyRange, KeyValue, OpError};

/// The watch ID in responses that belong to no watcher: refused creations, and progress notifications for the
/// whole stream.
pub const NO_WATCHER: i64 = -1;
/// The watch ID with which a client asks the stream to assign an ID.
const ASSIGN_ID: i64 = 0;
/// The start revision with which a client asks for the changes after the current revision.
const START_FROM_NOW: i64 = 0;
/// Maximum number of pages without a matching event that one [`Stream::pull`] reads before it yields.
const MAX_EMPTY_PAGES: usize = 8;
/// Estimated size of an event in a response, excluding its keys and values.
pub(super) const EVENT_OVERHEAD_BYTES: usize = 48;

/// The history from which a stream reads changes.
pub trait ChangeSource {
    /// A storage failure. It is fatal: the stream ends.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the oldest readable revision, or -1 before the first compaction.
    fn compacted(&self) -> i64;

    /// Returns a bounded page of the changes from `from` through `until`, or `None` if that needs
    /// [`ChangeSource::stored`].
    fn recent(&self, from: i64, until: i64) -> Option<Page>;

    /// Like [`ChangeSource::recent`], but may read from storage and block. The page may leave out events that
    /// the query does not ask for. Returns `None` if a compaction before or during the read has made the first
    /// revision unreadable.
    fn stored(&self, query: &PageQuery<'_>) -> Result<Option<Page>, Self::Error>;

    /// Returns the key-value pair that `event` replaced, if it is still stored.
    fn prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, Self::Error>;
}

/// The events that a watcher needs next.
#[derive(Debug, Clone, Copy)]
pub struct PageQuery<'a> {
    pub filter: &'a WatchFilter,
    /// The first revision.
    pub from: i64,
    /// The last revision.
    pub until: i64,
    /// Number of the watcher's events in the first revision that earlier fragments have delivered.
    pub sent_events: usize,
    /// A place in the first revision that is not after the watcher's next event.
    pub bookmark: Bookmark,
    /// Approximate size of the events that fit in one response.
    pub max_bytes: usize,
    /// Whether the page may end inside a revision that exceeds `max_bytes`.
    pub may_cut: bool,
}

/// A place inside a revision, from which the next fragment is found without reading the revision from its
/// start. The default is the start.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bookmark {
    /// The index of an event among all events of the revision.
    pub sub: u32,
    /// Number of the watcher's events that precede this event in the revision.
    pub events_before: usize,
}

/// Consecutive changes.
#[derive(Debug, Clone)]
pub struct Page {
    /// Revisions in order. They are whole, except as `start` and `is_cut` say.
    pub changes: Vec<Change>,
    /// The last revision that the page covers: no change between the requested revision and this revision is
    /// missing. It is never below the requested revision.
    pub through: i64,
    /// Where the page starts in the requested revision.
    pub start: Bookmark,
    /// Whether the page has a single change, which lacks the watcher's last events in that revision.
    pub is_cut: bool,
}

impl Page {
    /// Creates a page of whole revisions.
    pub fn new(changes: Vec<Change>, through: i64) -> Page {
        Page {
            changes,
            through,
            start: Bookmark::default(),
            is_cut: false,
        }
    }
}

/// A request to create a watcher: etcd's `WatchCreateRequest`.
#[derive(Debug, Clone)]
pub struct CreateWatcher {
    /// The ID that the client chose, or 0 to assign one.
    pub watch_id: i64,
    pub filter: WatchFilter,
    /// The first revision to deliver, or 0 for changes after the current revision.
    pub start_revision: i64,
    /// Whether to include the previous key-value pair with each event.
    pub prev_kv: bool,
    /// Whether a large revision may be split across responses.
    pub fragment: bool,
    /// Whether to send periodic progress notifications while the watcher is idle.
    pub progress_notify: bool,
}

/// A watcher that the caller must register with the hub, and then confirm with [`Stream::confirm_registration`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatcherRegistration {
    pub watch_id: i64,
    pub keys: KeyRange,
}

/// An inclusive range of revisions in which a watcher's keys changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub first: i64,
    pub last: i64,
}

impl Mark {
    /// Returns the smallest mark that covers both.
    #[must_use]
    pub fn join(self, other: Mark) -> Mark {
        Mark {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }
}

/// An event as it is delivered to a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    pub event: Event,
    /// The previous key-value pair, if it was requested and is still stored.
    pub prev: Option<KeyValue>,
}

impl WatchEvent {
    /// Returns the approximate size in a response.
    pub fn size_bytes(&self) -> usize {
        let pair_size = |kv: &KeyValue| EVENT_OVERHEAD_BYTES + kv.key.len() + kv.value.len();
        pair_size(&self.event.kv) + self.prev.as_ref().map_or(0, pair_size)
    }
}

/// One message to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The watcher that the response is for, or [`NO_WATCHER`].
    pub watch_id: i64,
    /// The revision for the response header.
    pub revision: i64,
    pub kind: ResponseKind,
}

/// The content of a [`Response`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseKind {
    /// The watcher was created.
    Created,
    /// The watcher was not created. etcd reports this by setting both `created` and `canceled`.
    Refused { reason: &'static str },
    /// The watcher was removed.
    Canceled {
        /// Empty if the client requested the cancellation.
        reason: &'static str,
        /// The oldest revision that can be watched, if compaction is the reason, and otherwise 0.
        compact_revision: i64,
    },
    /// All events up to the header's revision have been delivered.
    Progress,
    /// A batch of events, in order.
    Events {
        events: Vec<WatchEvent>,
        /// Whether more events of the same revision follow.
        fragment: bool,
    },
}

impl Response {
    /// Returns the approximate size of the response.
    pub fn size_bytes(&self) -> usize {
        EVENT_OVERHEAD_BYTES
            + match &self.kind {
                ResponseKind::Events { events, .. } => events.iter().map(WatchEvent::size_bytes).sum(),
                _ => 0,
            }
    }
}

/// The result of [`Stream::pull`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullOutcome {
    /// A response to send.
    Response(Response),
    /// There is nothing to send yet, but the caller should pull again.
    Again,
    /// There is nothing to do until the next input, unless [`Stream::needs_storage`] is true.
    Idle,
}

/// The limits of one stream.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of watchers.
    pub watchers: usize,
    /// Approximate maximum size of the events in one response. A single revision may exceed it if the watcher
    /// has not enabled fragments.
    pub page_bytes: usize,
}

#[derive(Debug)]
struct Watcher {
    filter: WatchFilter,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    is_registered: bool,
    /// Whether the watcher has neither read a page nor skipped ahead since it was created.
    is_at_start: bool,
    /// The start revision that the client requested, or [`START_FROM_NOW`].
    start_revision: i64,
    /// The first revision that has not been fully delivered.
    next_revision: i64,
    /// Number of events of `next_revision` that were already delivered in fragments.
    partly_sent_events: usize,
    /// Where the page of the previous fragment started in `next_revision`.
    bookmark: Bookmark,
    /// The last revision that may have an event for this watcher.
    read_until: i64,
    /// Whether events were sent since the last progress interval ended.
    recently_active: bool,
}

impl Watcher {
    fn is_behind(&self) -> bool {
        self.next_revision <= self.read_until
    }

    /// Returns how many of the watcher's events in `revision` were already delivered in fragments.
    fn events_sent_in(&self, revision: i64) -> usize {
        if revision == self.next_revision {
            self.partly_sent_events
        } else {
            0
        }
    }

    /// Whether the watcher has started by `revision`, and has received all of its events up to it.
    fn is_caught_up_at(&self, revision: i64) -> bool {
        let has_started = self.next_revision <= revision + 1 && self.start_revision <= revision;
        self.is_registered && !self.is_behind() && has_started
    }
}

/// One watch stream.
#[derive(Debug)]
pub struct Stream {
    limits: Limits,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// Every event up to this revision has been marked.
    published_revision: i64,
    /// The highest revision of any event sent.
    max_sent_revision: i64,
    /// Creation and cancellation responses that are waiting to be sent.
    control_responses: VecDeque<Response>,
    /// The watchers that are behind, as pairs of first undelivered revision and ID.
    behind: BTreeSet<(i64, i64)>,
    /// Round-robin queue of the watchers that are behind and whose next page may be in memory.
    memory_queue: VecDeque<i64>,
    /// Round-robin queue of the watchers that are behind and whose next page must come from storage.
    storage_queue: VecDeque<i64>,
    /// Number of watchers that the hub has not registered yet.
    unregistered_count: usize,
    /// The watchers with an explicit start revision, as pairs of that revision and ID. A progress request
    /// is not answered until delivery has reached all of these revisions.
    pending_starts: BTreeSet<(i64, i64)>,
    /// The store's revision at the time of a pending progress request.
    progress_requested_at: Option<i64>,
    /// The watchers that are due a periodic progress notification.
    progress_queue: VecDeque<i64>,
    /// Watchers that were removed here, but are still registered with the hub.
    removed_watchers: Vec<i64>,
    #[cfg(feature = "planted-bugs")]
    planted: Option<PlantedBug>,
}

impl Stream {
    /// Creates a stream without watchers. Every revision up to `published_revision` is complete.
    pub fn new(limits: Limits, published_revision: i64) -> Stream {
        Stream {
            limits,
            watchers: BTreeMap::new(),
            next_id: 0,
            published_revision,
            max_sent_revision: 0,
            control_responses: VecDeque::new(),
            behind: BTreeSet::new(),
            memory_queue: VecDeque::new(),
            storage_queue: VecDeque::new(),
            unregistered_count: 0,
            pending_starts: BTreeSet::new(),
            progress_requested_at: None,
            progress_queue: VecDeque::new(),
            removed_watchers: Vec::new(),
            #[cfg(feature = "planted-bugs")]
            planted: None,
        }
    }

    /// Plants a bug, for tests of the checkers.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, bug: PlantedBug) {
        self.planted = Some(bug);
    }

    /// Creates a watcher, or queues a refusal and returns `None`.
    ///
    /// `permitted` is the result of the caller's own checks: the client's permissions, and the member's limit
    /// on watchers.
    pub fn create(
        &mut self,
        request: CreateWatcher,
        store_revision: i64,
        permitted: Result<(), OpError>,
    ) -> Option<WatcherRegistration> {
        if let Some(reason) = self.refusal_reason(&request, permitted) {
            self.queue_response(NO_WATCHER, store_revision, ResponseKind::Refused { reason });
            return None;
        }
        let id = match request.watch_id {
            ASSIGN_ID => self.allocate_id(),
            id => id,
        };
        let start_revision = request.start_revision;
        #[cfg(feature = "planted-bugs")]
        let start_revision = if self.planted == Some(PlantedBug::DuplicateAfterResume) && start_revision > 1 {
            start_revision - 1
        } else {
            start_revision
        };
        let next_revision = if start_revision == START_FROM_NOW {
            store_revision + 1
        } else {
            start_revision
        };

        let keys = request.filter.keys.clone();
        let watcher = Watcher {
            filter: request.filter,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            is_registered: false,
            is_at_start: true,
            start_revision,
            next_revision,
            partly_sent_events: 0,
            bookmark: Bookmark::default(),
            read_until: 0,
            recently_active: false,
        };
        self.watchers.insert(id, watcher);
        self.unregistered_count += 1;
        if start_revision > 0 {
            self.pending_starts.insert((start_revision, id));
        }
        self.queue_response(id, store_revision, ResponseKind::Created);
        Some(WatcherRegistration { watch_id: id, keys })
    }

    fn refusal_reason(
        &self,
        request: &CreateWatcher,
        permitted: Result<(), OpError>,
    ) -> Option<&'static str> {
        if request.start_revision < 0 {
            return Some(OpError::Compacted.text());
        }
        if let Err(error) = permitted {
            return Some(error.text());
        }
        if request.filter.keys.is_empty() {
            return Some("mvcc: watcher range is empty");
        }
        if request.watch_id != ASSIGN_ID && self.watchers.contains_key(&request.watch_id) {
            return Some("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if self.watchers.len() >= self.limits.watchers {
            return Some(OpError::TooManyRequests.text());
        }
        None
    }

    fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    /// Confirms that the hub has registered the watcher and will mark its events after revision
    /// `marks_after`. No marks come for earlier revisions, so the stream reads all of those itself.
    pub fn confirm_registration(&mut self, id: i64, marks_after: i64) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        if watcher.is_registered {
            return;
        }
        watcher.is_registered = true;
        self.unregistered_count -= 1;
        watcher.read_until = watcher.read_until.max(marks_after);
        if watcher.is_behind() {
            self.behind.insert((watcher.next_revision, id));
            self.memory_queue.push_back(id);
        }
    }

    /// Cancels a watcher at the client's request.
    pub fn cancel(&mut self, id: i64, store_revision: i64) {
        let existed = self.remove(id);
        if existed {
            let no_reason = "";
            self.queue_cancellation(id, store_revision, no_reason);
        }
    }

    /// Cancels every watcher whose keys the client may no longer read.
    pub fn recheck_permissions(&mut self, store_revision: i64, allowed: impl Fn(&KeyRange) -> bool) {
        let denied: Vec<i64> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| !allowed(&watcher.filter.keys))
            .map(|(id, _)| *id)
            .collect();
        for id in denied {
            self.remove(id);
            self.queue_cancellation(id, store_revision, OpError::PermissionDenied.text());
        }
    }

    /// Handles a progress request that arrived at `store_revision`. The notification is sent once every event
    /// up to that revision has been delivered.
    pub fn request_progress(&mut self, store_revision: i64) {
        // As in etcd, a stream without watchers gets no progress notification.
        self.progress_requested_at = if self.watchers.is_empty() {
            None
        } else {
            Some(store_revision)
        };
    }

    /// Ends a progress interval. Each watcher with `progress_notify` that received no event during the
    /// interval is queued for a notification.
    pub fn notify_progress(&mut self) {
        self.progress_queue.clear();
        for (id, watcher) in &mut self.watchers {
            if !watcher.progress_notify {
                continue;
            }
            let was_active = std::mem::take(&mut watcher.recently_active);
            if !was_active {
                self.progress_queue.push_back(*id);
            }
        }
    }

    /// Records that a watcher's keys changed in the revisions of `mark`.
    pub fn mark(&mut self, id: i64, mark: Mark) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        if mark.last < watcher.next_revision {
            return;
        }
        #[cfg(feature = "planted-bugs")]
        if self.planted == Some(PlantedBug::LostWatchEvent) && watcher.is_behind() {
            return;
        }
        if !watcher.is_registered || watcher.is_behind() {
            // The watcher is queued already, or will be on registration. It only has further to read.
            watcher.read_until = watcher.read_until.max(mark.last);
            return;
        }
        // The watcher was caught up, so it has no events before `mark.first` and can skip ahead.
        watcher.next_revision = watcher.next_revision.max(mark.first);
        watcher.read_until = mark.last;
        watcher.is_at_start = false;
        self.behind.insert((watcher.next_revision, id));
        self.memory_queue.push_back(id);
    }

    /// Marks every watcher, for when any key may have changed.
    pub fn mark_all(&mut self, mark: Mark) {
        let ids: Vec<i64> = self.watchers.keys().copied().collect();
        for id in ids {
            self.mark(id, mark);
        }
    }

    /// Records that every event up to `revision` has been marked.
    pub fn set_published(&mut self, revision: i64) {
        self.published_revision = self.published_revision.max(revision);
    }

    /// Returns the watchers that were removed since the last call, so that the hub can unregister them.
    pub fn take_removed(&mut self) -> Vec<i64> {
        std::mem::take(&mut self.removed_watchers)
    }

    /// Returns the revision that a pending progress request needs, if it has not been published yet.
    pub fn awaited_revision(&self) -> Option<i64> {
        self.progress_requested_at
            .filter(|requested| *requested > self.published_revision)
    }

    /// Returns the number of queued creation and cancellation responses. The caller should stop reading
    /// requests while it is high.
    pub fn queued_response_count(&self) -> usize {
        self.control_responses.len()
    }

    pub fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    /// Whether any watcher needs [`Stream::pull_stored`] to make progress.
    pub fn needs_storage(&self) -> bool {
        !self.storage_queue.is_empty()
    }

    /// Returns the next response that can be built without reading a page from storage.
    pub fn pull<S: ChangeSource>(&mut self, source: &S) -> Result<PullOutcome, S::Error> {
        if let Some(response) = self.control_responses.pop_front() {
            return Ok(PullOutcome::Response(response));
        }
        if let Some(response) = self.next_progress_response() {
            return Ok(PullOutcome::Response(response));
        }
        for _ in 0..MAX_EMPTY_PAGES {
            let Some(id) = self.memory_queue.pop_front() else {
                return Ok(PullOutcome::Idle);
            };
            let Some(watcher) = self.watcher_if_behind(id) else {
                continue;
            };
            // A watcher whose start revision has been compacted must be canceled, even if that revision is
            // still in memory. It therefore goes to the storage queue, where `pull_stored` cancels it.
            let is_start_compacted = watcher.is_at_start && watcher.next_revision < source.compacted();
            let page = source.recent(watcher.next_revision, watcher.read_until);
            if !is_start_compacted && let Some(page) = page {
                if let Some(response) = self.deliver_page(id, &page, source)? {
                    return Ok(PullOutcome::Response(response));
                }
            } else {
                self.storage_queue.push_back(id);
            }
        }
        Ok(PullOutcome::Again)
    }

    /// Reads one page from storage for the next watcher in the queue, or cancels the watcher if its next
    /// revision has been compacted. This may block. Returns `None` if the step produced nothing to send.
    pub fn pull_stored<S: ChangeSource>(&mut self, source: &S) -> Result<Option<Response>, S::Error> {
        let Some(id) = self.storage_queue.pop_front() else {
            return Ok(None);
        };
        let Some(watcher) = self.watcher_if_behind(id) else {
            return Ok(None);
        };
        if watcher.is_at_start && watcher.next_revision < source.compacted() {
            return Ok(Some(self.cancel_compacted(id, source)));
        }
        let query = PageQuery {
            filter: &watcher.filter,
            from: watcher.next_revision,
            until: watcher.read_until,
            sent_events: watcher.partly_sent_events,
            bookmark: watcher.bookmark,
            max_bytes: self.limits.page_bytes,
            may_cut: watcher.fragment,
        };
        match source.stored(&query)? {
            Some(page) => self.deliver_page(id, &page, source),
            None => Ok(Some(self.cancel_compacted(id, source))),
        }
    }

    /// Removes a watcher whose next revision has been compacted, and returns its cancellation.
    fn cancel_compacted<S: ChangeSource>(&mut self, id: i64, source: &S) -> Response {
        self.remove(id);
        Response {
            watch_id: id,
            revision: self.published_revision.max(self.max_sent_revision),
            kind: ResponseKind::Canceled {
                reason: OpError::Compacted.text(),
                compact_revision: source.compacted(),
            },
        }
    }

    /// Returns the watcher if it is registered and still has revisions to read.
    fn watcher_if_behind(&self, id: i64) -> Option<&Watcher> {
        self.watchers
            .get(&id)
            .filter(|watcher| watcher.is_registered && watcher.is_behind())
    }

    /// Builds a response from as much of `page` as fits, and advances the watcher. A watcher that is still
    /// behind is queued again. Returns `None` if the page has no event for the watcher.
    fn deliver_page<S: ChangeSource>(
        &mut self,
        id: i64,
        page: &Page,
        source: &S,
    ) -> Result<Option<Response>, S::Error> {
        let max_bytes = self.limits.page_bytes;
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return Ok(None);
        };
        assert!(
            page.through >= watcher.next_revision,
            "a page covers at least one revision"
        );

        self.behind.remove(&(watcher.next_revision, id));
        let batch = take_batch(watcher, page, max_bytes, source)?;
        #[cfg(feature = "planted-bugs")]
        let batch = apply_planted_bug(batch, watcher, self.planted);
        let stays_in_revision = batch.next_revision == watcher.next_revision;
        watcher.bookmark = if stays_in_revision {
            page.start
        } else {
            Bookmark::default()
        };
        watcher.next_revision = batch.next_revision;
        watcher.partly_sent_events = batch.partly_sent_events;
        watcher.is_at_start = false;
        if watcher.is_behind() {
            self.behind.insert((watcher.next_revision, id));
            self.memory_queue.push_back(id);
        }

        let Some(last) = batch.events.last() else {
            return Ok(None);
        };
        watcher.recently_active = true;
        self.max_sent_revision = self.max_sent_revision.max(last.event.kv.mod_revision);
        Ok(Some(Response {
            watch_id: id,
            revision: self.published_revision.max(self.max_sent_revision),
            kind: ResponseKind::Events {
                events: batch.events,
                fragment: batch.fragment,
            },
        }))
    }

    /// Returns a progress notification that is due, if sending it now would not overtake an event.
    fn next_progress_response(&mut self) -> Option<Response> {
        if let Some(requested) = self.progress_requested_at
            && let Some(revision) = self.advance_stream_progress()
            && revision >= requested
        {
            self.progress_requested_at = None;
            return Some(Response {
                watch_id: NO_WATCHER,
                revision,
                kind: ResponseKind::Progress,
            });
        }
        while let Some(id) = self.progress_queue.pop_front() {
            if let Some(watcher) = self.watchers.get(&id)
                && watcher.is_caught_up_at(self.published_revision)
            {
                return Some(Response {
                    watch_id: id,
                    revision: self.published_revision,
                    kind: ResponseKind::Progress,
                });
            }
        }
        None
    }

    /// Returns the revision up to which every watcher has received all of its events, and drops the pending
    /// starts that this revision has reached.
    ///
    /// Returns `None` if progress cannot be reported for the whole stream yet.
    fn advance_stream_progress(&mut self) -> Option<i64> {
        if self.watchers.is_empty() || self.unregistered_count > 0 {
            return None;
        }
        #[cfg(feature = "planted-bugs")]
        if self.planted == Some(PlantedBug::ProgressOvertakes) {
            return Some(self.published_revision);
        }
        let delivered = match self.behind.first() {
            Some((first_undelivered, _)) => self.published_revision.min(first_undelivered - 1),
            None => self.published_revision,
        };
        while let Some(&(start_revision, _)) = self.pending_starts.first()
            && start_revision <= delivered
        {
            self.pending_starts.pop_first();
        }
        let has_sent_later_event = delivered < self.max_sent_revision;
        let has_unstarted_watcher = !self.pending_starts.is_empty();
        if has_sent_later_event || has_unstarted_watcher {
            return None;
        }
        Some(delivered)
    }

    /// Removes a watcher without notifying the client. Returns whether it existed.
    fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };
        if !watcher.is_registered {
            self.unregistered_count -= 1;
        }
        self.pending_starts.remove(&(watcher.start_revision, id));
        let was_behind = self.behind.remove(&(watcher.next_revision, id));
        if was_behind {
            // The ID may be reused, so no queue entry of this watcher may remain.
            self.memory_queue.retain(|other| *other != id);
            self.storage_queue.retain(|other| *other != id);
        }
        self.removed_watchers.push(id);
        true
    }

    fn queue_response(&mut self, watch_id: i64, revision: i64, kind: ResponseKind) {
        self.control_responses.push_back(Response {
            watch_id,
            revision,
            kind,
        });
    }

    fn queue_cancellation(&mut self, id: i64, store_revision: i64, reason: &'static str) {
        let kind = ResponseKind::Canceled {
            reason,
            compact_revision: 0,
        };
        self.queue_response(id, store_revision, kind);
    }
}

/// The part of a page that goes into one response.
struct EventBatch {
    events: Vec<WatchEvent>,
    /// Whether more events of the last revision follow.
    fragment: bool,
    /// The new value of [`Watcher::next_revision`].
    next_revision: i64,
    /// The new value of [`Watcher::partly_sent_events`].
    partly_sent_events: usize,
}

/// Builds the form in which `watcher` receives `event`, with the previous pair if it asked for that.
fn to_watch_event<S: ChangeSource>(
    watcher: &Watcher,
    event: &Event,
    source: &S,
) -> Result<WatchEvent, S::Error> {
    let is_creation = event.kind == EventKind::Put && event.kv.version == 1;
    let prev = if watcher.prev_kv && !is_creation {
        source.prev_kv(event)?
    } else {
        None
    };
    Ok(WatchEvent {
        event: event.clone(),
        prev,
    })
}

/// Takes as many revisions from a page as fit in `max_bytes`, and at least one.
///
/// A revision is not split unless the watcher has enabled fragments. In that case an oversized revision is
/// sent in several responses, which contain no other revision.
fn take_batch<S: ChangeSource>(
    watcher: &Watcher,
    page: &Page,
    max_bytes: usize,
    source: &S,
) -> Result<EventBatch, S::Error> {
    // Assume that the whole page fits. Each early return below sets an earlier revision to resume at.
    let mut batch = EventBatch {
        events: Vec::new(),
        fragment: false,
        next_revision: page.through.min(watcher.read_until) + 1,
        partly_sent_events: 0,
    };
    let mut bytes = 0;
    for change in &page.changes {
        let revision = change.revision;
        if revision > watcher.read_until {
            break;
        }
        let already_sent = watcher.events_sent_in(revision);
        let events_of_earlier_revisions = batch.events.len();
        let matching = change.events.iter().filter(|event| watcher.filter.matches(event));
        let first_index = if revision == watcher.next_revision {
            page.start.events_before
        } else {
            0
        };
        for (index, event) in (first_index..).zip(matching).skip(already_sent - first_index) {
            let event = to_watch_event(watcher, event, source)?;
            let event_bytes = event.size_bytes();
            let overflows = bytes + event_bytes > max_bytes;
            if overflows && events_of_earlier_revisions > 0 {
                // Earlier revisions fill the response, so this whole revision goes into the next one.
                batch.events.truncate(events_of_earlier_revisions);
                batch.next_revision = revision;
                batch.partly_sent_events = 0;
                return Ok(batch);
            }
            if overflows && watcher.fragment && !batch.events.is_empty() {
                // This revision alone overflows the response, so its next fragment starts at this event.
                batch.fragment = true;
                batch.next_revision = revision;
                batch.partly_sent_events = index;
                return Ok(batch);
            }
            bytes += event_bytes;
            batch.events.push(event);
        }
        if page.is_cut {
            batch.fragment = true;
            batch.next_revision = revision;
            batch.partly_sent_events = already_sent + batch.events.len();
            return Ok(batch);
        }
        // If earlier responses began this revision, this response is its last fragment and ends with it.
        let is_last_fragment = already_sent > 0;
        let is_response_full = bytes >= max_bytes;
        if is_last_fragment || is_response_full {
            batch.next_revision = revision + 1;
            batch.partly_sent_events = 0;
            return Ok(batch);
        }
    }
    Ok(batch)
}

/// Corrupts a batch according to the planted bug.
#[cfg(feature = "planted-bugs")]
fn apply_planted_bug(mut batch: EventBatch, watcher: &Watcher, bug: Option<PlantedBug>) -> EventBatch {
    let first_revision = batch.events.first().map(|event| event.event.kv.mod_revision);
    let has_one_revision = batch
        .events
        .iter()
        .all(|event| Some(event.event.kv.mod_revision) == first_revision);
    let half = batch.events.len() / 2;
    match (bug, first_revision) {
        (Some(PlantedBug::SplitRevision), Some(revision))
            if has_one_revision && half > 0 && !batch.fragment =>
        {
            batch.events.truncate(half);
            let already_sent = watcher.events_sent_in(revision);
            batch.next_revision = revision;
            batch.partly_sent_events = already_sent + half;
        }
        (Some(PlantedBug::PrevKvAfter), _) => {
            for event in batch.events.iter_mut().filter(|event| event.prev.is_some()) {
                event.prev = Some(event.event.kv.clone());
            }
        }
        _ => {}
    }
    batch
}
