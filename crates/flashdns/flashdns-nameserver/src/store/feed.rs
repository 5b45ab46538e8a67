//! Watches Chainfire, the cluster's key-value store, and feeds the task that owns the name server's state.
//! That task gets first the contents as of about an hour ago, then every change since, then live changes. An
//! hour is how much history Chainfire keeps.
//!
//! ```text
//!   list ── watch from an hour ago ── undo changes ──> past contents ── replay in order ──> present ── keep watching
//! ```
//!
//! Replaying the last hour gives every server the same IXFR journal, regardless of when it was started (see
//! `replay`). If the watch cannot resume, the feed starts over.
//!
//! The two sources (zones' records and VM names) are watched separately. To pass changes on in revision
//! order, a change waits briefly until the other source has reached its revision.
//!
//! The zones' serial is a Chainfire revision, and must be the same on all servers (see `state`). The tasks at
//! the end of this file write three keys for that purpose:
//!
//! - [`SERIAL_KEY`], the *serial marker*, preserves the revision of a deletion. A deletion leaves no entry,
//!   so a server that starts later would otherwise compute a lower serial.
//! - [`SETTLE_KEY`] is written after changes have arrived out of order. Its value does not matter; the
//!   revision of the write becomes the serial on all servers.
//! - [`CONFIGURED_ZONES_KEY`] lists the configured zones, so that a change of that list raises the serial.

use std::time::{Duration, Instant};

use chainfire_client::{
    Client, Compare, Error, Op, Txn, WatchEvent, WatchOptions, WatchUpdate, Watcher,
    wire::etcdserverpb::RangeRequest,
};
use hearth_service::tasks::{TaskError, Tasks, chain};
use hearth_types::Backoff;
use tokio::{
    sync::{mpsc, watch},
    time::{sleep_until, timeout},
};

use crate::config::Zones;
use crate::store::{
    entries::{Entries, Entry},
    record::{CONFIGURED_ZONES_KEY, SERIAL_KEY, SETTLE_KEY},
    replay::{self, ReorderBuffer, is_in_listing, rewind},
    state::Source,
    state_task::Event,
};

/// The delays between retries after a Chainfire error.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A watch that is idle for this long is sent a progress request. After twice this time without a response,
/// the source counts as disconnected. This is the only way to detect an outage, because a watcher resumes
/// broken streams silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// During catch-up, a watch that is idle for this long is sent a progress request to learn whether it has
/// delivered everything. The delay is needed because etcd before 3.4.25 reports progress too early, until it
/// has synced new watchers, which it does every 100 ms.
const CATCH_UP_IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// Time limit for catching up. After it, the server starts from the current contents without history.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of past revisions to replay.
const MAX_REPLAY_REVISIONS: i64 = 50_000;
/// Maximum size of the past changes to replay. Without it, a user who edits a zone could exhaust the memory
/// of starting servers.
const MAX_REPLAY_BYTES: usize = 64 << 20;
/// Delay before writing a marker key, so that a burst of changes causes only one write.
const MARKER_DEBOUNCE: Duration = Duration::from_millis(50);
const NO_SOURCE_LIVE: PerSource<bool> = [false; 2];

/// One value for each source, indexed by [`Source`].
type PerSource<T> = [T; 2];

/// Feeds the state task until shutdown.
#[hearth_service::boxed]
pub async fn run(client: Client, state_task: mpsc::Sender<Event>, tasks: Tasks) -> Result<(), TaskError> {
    tokio::select! {
        () = tasks.stopping() => {}
        () = watch_with_retries(&client, &state_task) => {}
    }
    Ok(())
}

async fn watch_with_retries(client: &Client, state_task: &mpsc::Sender<Event>) {
    let mut failures = 0;
    // The channel closes when the state task ends, which also ends the process.
    while !state_task.is_closed() {
        let error = match list_and_watch(client, state_task, &mut failures).await {
            // The feed starts over at once.
            Ok(()) => continue,
            Err(error) => error,
        };
        // Log once per outage. Queries are still answered from the last known state.
        if failures == 0 {
            tracing::warn!(error = %chain(&error), "cannot watch Chainfire");
        }
        // A closed channel is detected by the loop condition.
        let _ = state_task.send(Event::Live(NO_SOURCE_LIVE)).await;
        tokio::time::sleep(RETRY_BACKOFF.delay(failures)).await;
        failures = failures.saturating_add(1);
    }
}

/// The watch on one source, and its progress.
struct SourceWatch {
    watcher: Watcher,
    /// Only changes after this revision are passed on.
    base_revision: i64,
    /// Every change up to this revision has been received.
    synced_revision: i64,
    /// When the watch last delivered an event or a progress notification.
    last_update_at: Instant,
    progress_requested_at: Instant,
    /// The revision that the last progress request was meant to confirm.
    progress_requested_for: i64,
}

impl SourceWatch {
    fn new(client: &Client, source: Source, base_revision: i64) -> Self {
        // Start at the base revision, not the one after it. A watch on a future revision gets no progress
        // responses, so an idle Chainfire would look disconnected.
        let options = WatchOptions::prefix(source.prefix()).from_revision(base_revision);
        let now = Instant::now();
        Self {
            watcher: client.watch_with(options.with_prev()),
            base_revision,
            synced_revision: base_revision,
            last_update_at: now,
            progress_requested_at: now,
            progress_requested_for: 0,
        }
    }

    /// Asks Chainfire to confirm that the watch has reached `revision`.
    fn request_progress(&mut self, revision: i64) {
        self.watcher.request_progress();
        self.progress_requested_at = Instant::now();
        self.progress_requested_for = revision;
    }

    /// Returns when the watch will have been idle for `idle_timeout`, and needs a progress request.
    fn progress_due_at(&self, idle_timeout: Duration) -> Instant {
        self.last_update_at.max(self.progress_requested_at) + idle_timeout
    }

    fn is_live(&self) -> bool {
        self.last_update_at.elapsed() < 2 * IDLE_TIMEOUT
    }
}

/// The result of waiting on both watches.
enum WatchResult {
    Events(Vec<WatchEvent>),
    /// Only a progress notification arrived, or the wait timed out.
    NoEvents,
    /// The next revision has been compacted.
    Compacted,
}

/// Waits for the next update from either source, at most until `deadline`. Requests progress from any watch
/// that has been idle for `idle_timeout`.
async fn next_update(
    watches: &mut PerSource<SourceWatch>,
    idle_timeout: Duration,
    deadline: Option<Instant>,
) -> Result<WatchResult, Error> {
    let [zones, names] = watches;
    let progress_due_at = zones
        .progress_due_at(idle_timeout)
        .min(names.progress_due_at(idle_timeout));
    let wake_at = match deadline {
        Some(deadline) => deadline.min(progress_due_at),
        None => progress_due_at,
    };
    let (source_watch, update) = tokio::select! {
        update = zones.watcher.next() => (zones, update?),
        update = names.watcher.next() => (names, update?),
        () = sleep_until(wake_at.into()) => {
            let now = Instant::now();
            for source_watch in [zones, names] {
                if source_watch.progress_due_at(idle_timeout) <= now {
                    source_watch.request_progress(source_watch.synced_revision);
                }
            }
            return Ok(WatchResult::NoEvents);
        }
    };

    source_watch.last_update_at = Instant::now();
    match update {
        WatchUpdate::Events { revision, mut events } => {
            source_watch.synced_revision = source_watch.synced_revision.max(revision);
            events.retain(|event| replay::revision(event) > source_watch.base_revision);
            Ok(WatchResult::Events(events))
        }
        WatchUpdate::Progress { revision } => {
            source_watch.synced_revision = source_watch.synced_revision.max(revision);
            Ok(WatchResult::NoEvents)
        }
        WatchUpdate::Compacted { revision } => {
            tracing::info!(revision, "the watched revision was compacted; listing again");
            Ok(WatchResult::Compacted)
        }
    }
}

/// Lists both sources, replays their recent history, and then follows live changes. Returns `Ok` if the feed
/// must start over or the state task has ended. Resets `failures` once both sources are listed.
async fn list_and_watch(
    client: &Client,
    state_task: &mpsc::Sender<Event>,
    failures: &mut u32,
) -> Result<(), Error> {
    let (cluster_id, base_revision) = replay_start(client).await?;
    let (listed_entries, list_revisions) = list_sources(client).await?;
    *failures = 0;

    // Collect the changes since the base revision, and undo them to get the contents at that revision.
    let mut watches = Source::ALL.map(|source| SourceWatch::new(client, source, base_revision));
    let CatchUp::Collected(history) = catch_up(&mut watches, list_revisions).await? else {
        // The history was compacted meanwhile, so the caller must list again.
        return Ok(());
    };
    // A watch that is still behind has not delivered the whole history. `rewind` cannot notice missing
    // deletions, so it would accept such a history and produce wrong contents.
    let past_entries = if is_behind(&watches, list_revisions) {
        None
    } else {
        rewind(listed_entries.clone(), list_revisions, base_revision, &history)
    };

    // Start from the past contents and replay the history if possible, and from the listing otherwise.
    let mut reorder_buffer = ReorderBuffer::default();
    let (revision, entries) = match past_entries {
        Some(entries) => {
            for event in history {
                reorder_buffer.push(event);
            }
            (base_revision, entries)
        }
        None => {
            tracing::info!("recent history is unavailable in Chainfire; secondaries get full transfers");
            drop(history);
            // Restart the watches at the list revisions, so that they deliver only later changes.
            watches =
                Source::ALL.map(|source| SourceWatch::new(client, source, list_revisions[source as usize]));
            let [zones_revision, names_revision] = list_revisions;
            (zones_revision.min(names_revision), listed_entries.clone())
        }
    };
    // Free the listing now, because `follow` runs for as long as the watches last.
    drop(listed_entries);

    tracing::info!(base = base_revision, revision, "listed");
    let initial_state = Event::Listed {
        cluster: cluster_id,
        revision,
        entries,
    };
    if state_task.send(initial_state).await.is_err() {
        return Ok(());
    }
    follow(&mut watches, list_revisions, reorder_buffer, state_task).await
}

/// Returns the current entries of both sources, and the revision at which each source was listed.
async fn list_sources(client: &Client) -> Result<(Entries, PerSource<i64>), Error> {
    let mut entries = Entries::default();
    let mut list_revisions = [0; 2];
    for source in Source::ALL {
        let add_page = |page: Vec<_>| entries.extend(page.into_iter().map(Entry::from));
        list_revisions[source as usize] = client.list_pages(source.prefix(), add_page).await?;
    }
    Ok((entries, list_revisions))
}

/// Returns the cluster ID and the revision from which to replay. That revision is at most
/// [`MAX_REPLAY_REVISIONS`] revisions back, and is not compacted.
async fn replay_start(client: &Client) -> Result<(u64, i64), Error> {
    // The reads below only probe a revision, so their key does not matter.
    let range_at = |revision| RangeRequest {
        key: SERIAL_KEY.into(),
        revision,
        ..RangeRequest::default()
    };

    // Revision 0 reads the current revision.
    let header = client.range(range_at(0)).await?.header.unwrap_or_default();
    let oldest_wanted = (header.revision - MAX_REPLAY_REVISIONS).max(1);
    // Reading at that revision shows whether it has been compacted.
    let base_revision = match client.range(range_at(oldest_wanted)).await {
        Ok(_) => oldest_wanted,
        Err(Error::Compacted) => {
            // A watch on a compacted revision reports the oldest revision that is still available.
            let update = timeout(IDLE_TIMEOUT, client.watch(SERIAL_KEY, oldest_wanted).next()).await;
            match update {
                Ok(Ok(WatchUpdate::Compacted { revision })) => revision,
                // Without that report, nothing is replayed.
                _ => header.revision,
            }
        }
        Err(error) => return Err(error),
    };
    Ok((header.cluster_id, base_revision))
}

/// Returns whether either watch has not yet reached the revision at which its source was listed.
fn is_behind(watches: &PerSource<SourceWatch>, list_revisions: PerSource<i64>) -> bool {
    let mut pairs = watches.iter().zip(list_revisions);
    pairs.any(|(source_watch, list_revision)| source_watch.synced_revision < list_revision)
}

/// Returns the approximate memory used by an event.
fn event_bytes(event: &WatchEvent) -> usize {
    let (value_bytes, previous) = match event {
        WatchEvent::Put { kv, prev } => (kv.value.len(), prev),
        WatchEvent::Delete { prev, .. } => (0, prev),
    };
    let previous_bytes = previous.as_ref().map_or(0, |kv| kv.value.len());
    size_of::<WatchEvent>() + value_bytes + previous_bytes
}

enum CatchUp {
    Collected(Vec<WatchEvent>),
    /// A revision that was still to be delivered has been compacted.
    Compacted,
}

/// Collects the changes up to the list revisions, and possibly a few later ones. Stops early if the time or
/// memory limit is reached, which the caller detects with [`is_behind`].
async fn catch_up(
    watches: &mut PerSource<SourceWatch>,
    list_revisions: PerSource<i64>,
) -> Result<CatchUp, Error> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut changes = Vec::new();
    let mut bytes = 0;
    while is_behind(watches, list_revisions) && bytes < MAX_REPLAY_BYTES && Instant::now() < deadline {
        match next_update(watches, CATCH_UP_IDLE_TIMEOUT, Some(deadline)).await? {
            WatchResult::Events(events) => {
                bytes += events.iter().map(event_bytes).sum::<usize>();
                changes.extend(events);
            }
            WatchResult::NoEvents => {}
            WatchResult::Compacted => return Ok(CatchUp::Compacted),
        }
    }
    Ok(CatchUp::Collected(changes))
}

/// Asks each watch that is behind `revision` for progress, once per revision. The reply lets the reorder
/// buffer release its changes before their deadline.
fn request_progress_if_behind(watches: &mut PerSource<SourceWatch>, revision: i64) {
    for source_watch in watches {
        if source_watch.synced_revision < revision && source_watch.progress_requested_for < revision {
            source_watch.request_progress(revision);
        }
    }
}

/// Sends every change to the state task, in revision order where possible. Returns `Ok` if a watched revision
/// was compacted or the state task has ended.
async fn follow(
    watches: &mut PerSource<SourceWatch>,
    list_revisions: PerSource<i64>,
    mut reorder_buffer: ReorderBuffer,
    state_task: &mpsc::Sender<Event>,
) -> Result<(), Error> {
    let mut sent_revision = 0;
    let mut sent_liveness = NO_SOURCE_LIVE;
    let mut is_caught_up = false;
    loop {
        // Send the changes up to the revision that both sources have reached, and any change of liveness.
        let [zones, names] = &*watches;
        let synced_revision = zones.synced_revision.min(names.synced_revision);
        let (revision, changes) = reorder_buffer.take(synced_revision, Instant::now());
        let mut outgoing = Vec::new();
        if !changes.is_empty() || revision > sent_revision {
            outgoing.push(Event::Changed { revision, changes });
            sent_revision = sent_revision.max(revision);
        }
        let liveness = watches.each_ref().map(SourceWatch::is_live);
        if liveness != sent_liveness {
            outgoing.push(Event::Live(liveness));
            sent_liveness = liveness;
        }
        // `catch_up` has already buffered the history, so the first pass reaches the present.
        if !is_caught_up {
            is_caught_up = true;
            outgoing.push(Event::CaughtUp);
        }
        for event in outgoing {
            if state_task.send(event).await.is_err() {
                return Ok(());
            }
        }

        // Wait for more changes, or until the buffered ones are overdue.
        if let Some(newest) = reorder_buffer.newest_revision() {
            request_progress_if_behind(watches, newest);
        }
        match next_update(watches, IDLE_TIMEOUT, reorder_buffer.deadline()).await? {
            // A watch that lagged during catch-up may still deliver changes that the lists already contain.
            WatchResult::Events(received) => {
                for event in received {
                    if !is_in_listing(list_revisions, &event) {
                        reorder_buffer.push(event);
                    }
                }
            }
            WatchResult::NoEvents => {}
            WatchResult::Compacted => return Ok(()),
        }
    }
}

/// Raises the serial marker to each revision that the state task publishes on `due_revision`, unless another
/// server has already done so.
#[hearth_service::boxed]
pub async fn run_serial_marker(
    client: Client,
    mut due_revision: watch::Receiver<i64>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    loop {
        let changed = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = due_revision.changed() => changed,
        };
        if changed.is_err() {
            return Ok(());
        }
        tokio::time::sleep(MARKER_DEBOUNCE).await;
        let revision = *due_revision.borrow_and_update();
        if let Err(error) = write_serial_marker(&client, revision).await {
            // The next deletion or listing triggers another attempt.
            tracing::warn!(error = %chain(&error), "cannot write the serial marker");
        }
    }
}

/// Writes [`SETTLE_KEY`] whenever the state task requests it, which moves all servers to the same new serial.
#[hearth_service::boxed]
pub async fn settle(
    client: Client,
    mut requests: watch::Receiver<u64>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    loop {
        let changed = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = requests.changed() => changed,
        };
        if changed.is_err() {
            return Ok(());
        }
        tokio::time::sleep(MARKER_DEBOUNCE).await;
        requests.mark_unchanged();
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = client.put(SETTLE_KEY, "").await {
            tracing::warn!(error = %chain(&error), "cannot synchronize the serial yet");
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = tokio::time::sleep(backoff.next_delay()) => {}
            }
        }
    }
}

/// Records the names of the configured zones in [`CONFIGURED_ZONES_KEY`]. If they differ from the stored
/// list, the write increases the serial, so that secondaries refresh.
#[hearth_service::boxed]
pub async fn record_configured_zones(client: Client, zones: Zones, tasks: Tasks) -> Result<(), TaskError> {
    let mut names: Vec<String> = zones.all().iter().map(ToString::to_string).collect();
    if zones.includes_primaries {
        // A change of `includes_primaries` must raise the serial too, so the list gets an entry for it.
        names.push("primary zones".to_owned());
    }
    let value = serde_json::to_vec(&names)?;
    let mut backoff = RETRY_BACKOFF;
    let write_with_retries = async {
        while let Err(error) = put_zones_if_changed(&client, &value).await {
            tracing::debug!(error = %chain(&error), "the zones cannot be noted yet");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    tokio::select! {
        () = tasks.stopping() => {}
        () = write_with_retries => {}
    }
    Ok(())
}

async fn put_zones_if_changed(client: &Client, value: &[u8]) -> Result<(), Error> {
    let existing = client.get(CONFIGURED_ZONES_KEY).await?;
    if existing.is_none_or(|existing| *existing.value != *value) {
        client.put(CONFIGURED_ZONES_KEY, value).await?;
    }
    Ok(())
}

/// Raises the serial marker to `revision`. The compare-and-swap prevents overwriting a higher value that
/// another server wrote after the read.
async fn write_serial_marker(client: &Client, revision: i64) -> Result<(), Error> {
    let existing = client.get(SERIAL_KEY).await?;
    if let Some(kv) = &existing
        && let Ok(text) = std::str::from_utf8(&kv.value)
        && let Ok(stored_revision) = text.parse::<i64>()
        && stored_revision >= revision
    {
        return Ok(());
    }
    // Revision 0 means that the key does not exist.
    let unchanged = Compare::mod_revision(SERIAL_KEY).equal(existing.map_or(0, |kv| kv.mod_revision));
    let put = Op::put(SERIAL_KEY, revision.to_string());
    // Losing the race is harmless: the winner's marker arrives through the watch and shows whether another
    // write is needed.
    client.txn(Txn::new().when([unchanged]).then([put])).await?;
    Ok(())
}
