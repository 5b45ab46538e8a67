//! Watches Chainfire and feeds the state task: first the contents as of an hour ago, then every change since,
//! then live changes.
//!
//! ```text
//!   list ── watch from an hour ago ── undo changes ──> past contents ── replay in order ──> present ── keep watching
//! ```
//!
//! Replaying the last hour gives every server the same IXFR journal, regardless of when it was started (see
//! `replay`). If the watch cannot resume, the feed starts over.
//!
//! The two sources (records and VM names) are watched separately. A change waits briefly until the other
//! source has reached its revision.

use std::time::{Duration, Instant};

use chainfire_client::{
    Client, Compare, Error, Op, Txn, WatchEvent, WatchOptions, WatchUpdate, Watcher,
    wire::etcdserverpb::RangeRequest,
};
use hearth_service::tasks::{TaskError, Tasks, chain};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep_until, timeout},
};

use crate::config::Zones;
use crate::store::{
    entries::{Entries, Entry},
    record::{SERIAL_KEY, SERVED_KEY, SETTLE_KEY},
    replay::{self, Order, is_listed, rewind},
    state::Source,
    state_task::Event,
};

/// Initial delay after a Chainfire error. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A watch that is idle for this long is sent a progress request. After twice this time without a response,
/// the source counts as disconnected. This is the only way to detect an outage, because a watcher resumes
/// broken streams silently.
const QUIET: Duration = Duration::from_secs(5);
/// During catch-up, a watch that is idle for this long is sent a progress request to learn whether it has
/// delivered everything. The delay is needed because etcd before 3.4.25 reports progress too early, until it
/// has synced new watchers, which it does every 100 ms.
const SETTLED: Duration = Duration::from_millis(200);
/// Time limit for catching up. After it, the server starts from the current contents without history.
const MAX_CATCH_UP: Duration = Duration::from_secs(10);
/// Maximum number of past revisions to replay.
const LOOK_BACK: i64 = 50_000;
/// Maximum size of the past changes to replay. Without it, a user who edits a zone could exhaust the memory
/// of starting servers.
const MAX_PAST: usize = 64 << 20;
/// Delay before writing a marker key, so that a burst of changes causes only one write.
const MARK_DELAY: Duration = Duration::from_millis(50);

/// Feeds the state task until shutdown.
#[hearth_service::boxed]
pub async fn run(client: Client, events: mpsc::Sender<Event>, tasks: Tasks) -> Result<(), TaskError> {
    tokio::select! {
        () = tasks.stopping() => {}
        () = forever(&client, &events) => {}
    }
    Ok(())
}

async fn forever(client: &Client, events: &mpsc::Sender<Event>) {
    let mut pause = FIRST_PAUSE;
    // The channel closes when the state task ends, which also ends the process.
    while !events.is_closed() {
        let Err(error) = once(client, events, &mut pause).await else {
            continue;
        };
        // Log once per outage. Queries are still answered from the last known state.
        if pause == FIRST_PAUSE {
            tracing::warn!(error = %chain(&error), "cannot watch Chainfire");
        }
        // A closed channel is detected by the loop condition.
        let _ = events.send(Event::Live([false; 2])).await;
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// The watch on one source, and its progress.
struct SourceWatch {
    watcher: Watcher,
    /// Only changes after this revision are passed on.
    base: i64,
    /// Every change up to this revision has been received.
    known: i64,
    /// When the watch last delivered an event or a progress notification.
    heard: Instant,
    /// When progress was last requested, and for which revision.
    asked: (Instant, i64),
}

impl SourceWatch {
    fn new(client: &Client, source: Source, base: i64) -> Self {
        // Start at `base`, not `base + 1`. A watch on a future revision gets no progress responses, so an
        // idle Chainfire would look disconnected.
        let options = WatchOptions::prefix(source.prefix()).from_revision(base);
        let now = Instant::now();
        Self {
            watcher: client.watch_with(options.with_prev()),
            base,
            known: base,
            heard: now,
            asked: (now, 0),
        }
    }

    fn ask(&mut self, revision: i64) {
        self.watcher.request_progress();
        self.asked = (Instant::now(), revision);
    }

    fn is_live(&self) -> bool {
        self.heard.elapsed() < 2 * QUIET
    }
}

/// The result of waiting on both watches.
enum WatchResult {
    Events(Vec<WatchEvent>),
    /// Only a progress notification arrived, or the wait timed out.
    Nothing,
    /// The next revision has been compacted.
    Forgotten,
}

/// Waits for the next update from either source, at most until `deadline`. Requests progress from any watch
/// that has been idle for `quiet`.
async fn hear(
    lines: &mut [SourceWatch; 2],
    quiet: Duration,
    deadline: Option<Instant>,
) -> Result<WatchResult, Error> {
    let due = |line: &SourceWatch| line.heard.max(line.asked.0) + quiet;
    let wake = lines.iter().map(due).chain(deadline).min();
    let wake = wake.unwrap_or_else(Instant::now);
    let [zones, names] = lines;
    let (line, update) = tokio::select! {
        update = zones.watcher.next() => (zones, update?),
        update = names.watcher.next() => (names, update?),
        () = sleep_until(wake.into()) => {
            let now = Instant::now();
            for line in [zones, names] {
                if due(line) <= now {
                    line.ask(line.known);
                }
            }
            return Ok(WatchResult::Nothing);
        }
    };
    line.heard = Instant::now();
    match update {
        WatchUpdate::Events { revision, mut events } => {
            line.known = line.known.max(revision);
            events.retain(|event| replay::revision(event) > line.base);
            Ok(WatchResult::Events(events))
        }
        WatchUpdate::Progress { revision } => {
            line.known = line.known.max(revision);
            Ok(WatchResult::Nothing)
        }
        WatchUpdate::Compacted { revision } => {
            tracing::info!(revision, "the watched revision was compacted; listing again");
            Ok(WatchResult::Forgotten)
        }
    }
}

/// Lists both sources, replays their recent history, and then follows live changes. Returns `Ok` if the feed
/// must start over or the state task has ended.
async fn once(client: &Client, events: &mpsc::Sender<Event>, pause: &mut Duration) -> Result<(), Error> {
    let (cluster, base) = oldest(client).await?;
    let mut now = Entries::default();
    let mut listed = [0; 2];
    for source in Source::ALL {
        let take = |page: Vec<_>| now.extend(page.into_iter().map(Entry::from));
        listed[source as usize] = client.list_pages(source.prefix(), take).await?;
    }
    *pause = FIRST_PAUSE;
    let mut lines = Source::ALL.map(|source| SourceWatch::new(client, source, base));
    let Some(changes) = catch_up(&mut lines, listed).await? else {
        return Ok(());
    };
    let mut order = Order::default();
    // Do not rewind with incomplete history: if only deletions were missing, it would be mistaken for the
    // complete history.
    let then = if is_behind(&lines, listed) {
        None
    } else {
        rewind(now.clone(), listed, base, &changes)
    };
    let (revision, entries) = match then {
        Some(entries) => {
            changes.into_iter().for_each(|event| order.push(event));
            (base, entries)
        }
        None => {
            tracing::info!("recent history is unavailable in Chainfire; secondaries get full transfers");
            // Restart the watches at the list revisions, so that they deliver only later changes.
            drop(changes);
            lines = Source::ALL.map(|source| SourceWatch::new(client, source, listed[source as usize]));
            let [zones, names] = listed;
            (zones.min(names), now.clone())
        }
    };
    drop(now);
    tracing::info!(base, revision, "listed");
    let past = Event::Listed {
        cluster,
        revision,
        entries,
    };
    if events.send(past).await.is_err() {
        return Ok(());
    }
    follow(&mut lines, listed, order, events).await
}

/// Returns the cluster ID and the revision from which to replay: at most [`LOOK_BACK`] revisions back, and
/// not compacted.
async fn oldest(client: &Client) -> Result<(u64, i64), Error> {
    let ask = |revision| RangeRequest {
        key: SERIAL_KEY.into(),
        revision,
        ..RangeRequest::default()
    };
    let header = client.range(ask(0)).await?.header.unwrap_or_default();
    let wanted = (header.revision - LOOK_BACK).max(1);
    let base = match client.range(ask(wanted)).await {
        Ok(_) => wanted,
        // A watch on a compacted revision reports the compaction revision.
        Err(Error::Compacted) => match timeout(QUIET, client.watch(SERIAL_KEY, wanted).next()).await {
            Ok(Ok(WatchUpdate::Compacted { revision })) => revision,
            _ => header.revision,
        },
        Err(error) => return Err(error),
    };
    Ok((header.cluster_id, base))
}

/// Returns whether either watch has not yet reached the revision at which its source was listed.
fn is_behind(lines: &[SourceWatch; 2], listed: [i64; 2]) -> bool {
    let mut both = lines.iter().zip(listed);
    both.any(|(line, listed)| line.known < listed)
}

/// Returns the approximate memory used by an event.
fn size(event: &WatchEvent) -> usize {
    let (value, prev) = match event {
        WatchEvent::Put { kv, prev } => (kv.value.len(), prev),
        WatchEvent::Delete { prev, .. } => (0, prev),
    };
    size_of::<WatchEvent>() + value + prev.as_ref().map_or(0, |kv| kv.value.len())
}

/// Collects the changes up to the list revisions, and possibly a few later ones. Stops early if the time or
/// memory limit is reached, which the caller detects with [`is_behind`]. Returns `None` if the feed must
/// start over.
async fn catch_up(lines: &mut [SourceWatch; 2], listed: [i64; 2]) -> Result<Option<Vec<WatchEvent>>, Error> {
    let deadline = Instant::now() + MAX_CATCH_UP;
    let mut changes = Vec::new();
    let mut bytes = 0;
    while is_behind(lines, listed) && bytes < MAX_PAST && Instant::now() < deadline {
        match hear(lines, SETTLED, Some(deadline)).await? {
            WatchResult::Events(events) => {
                bytes += events.iter().map(size).sum::<usize>();
                changes.extend(events);
            }
            WatchResult::Nothing => {}
            WatchResult::Forgotten => return Ok(None),
        }
    }
    Ok(Some(changes))
}

/// Sends every change to the state task, in revision order where possible.
async fn follow(
    lines: &mut [SourceWatch; 2],
    listed: [i64; 2],
    mut order: Order,
    events: &mpsc::Sender<Event>,
) -> Result<(), Error> {
    let mut told = 0;
    let mut live = [false; 2];
    let mut is_caught_up = false;
    loop {
        let known = lines.iter().map(|line| line.known).min().unwrap_or(0);
        let (revision, changes) = order.take(known, Instant::now());
        let mut news = Vec::new();
        if !changes.is_empty() || revision > told {
            news.push(Event::Changed { revision, changes });
            told = told.max(revision);
        }
        let now_live = lines.each_ref().map(SourceWatch::is_live);
        if now_live != live {
            news.push(Event::Live(now_live));
            live = now_live;
        }
        if !std::mem::replace(&mut is_caught_up, true) {
            news.push(Event::CaughtUp);
        }
        for event in news {
            if events.send(event).await.is_err() {
                return Ok(());
            }
        }
        // Ask a lagging watch for progress, so that buffered changes need not wait for their deadline.
        if let Some(newest) = order.newest() {
            let behind = lines.iter_mut().filter(|line| line.known < newest);
            behind
                .filter(|line| line.asked.1 < newest)
                .for_each(|line| line.ask(newest));
        }
        match hear(lines, QUIET, order.deadline()).await? {
            // A watch that lagged during catch-up may still deliver changes that the lists already contain.
            WatchResult::Events(events) => {
                let new = events.into_iter().filter(|event| !is_listed(listed, event));
                new.for_each(|event| order.push(event));
            }
            WatchResult::Nothing => {}
            WatchResult::Forgotten => return Ok(()),
        }
    }
}

/// Advances the serial marker to each revision published on `due`, unless another server has already done so.
#[hearth_service::boxed]
pub async fn keep_mark(client: Client, mut due: watch::Receiver<i64>, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let changed = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = due.changed() => changed,
        };
        if changed.is_err() {
            return Ok(());
        }
        tokio::time::sleep(MARK_DELAY).await;
        let revision = *due.borrow_and_update();
        if let Err(error) = write_mark(&client, revision).await {
            // The next deletion or listing triggers another attempt.
            tracing::warn!(error = %chain(&error), "cannot write the serial marker");
        }
    }
}

/// Writes [`SETTLE_KEY`] whenever the state task requests it, which moves all servers to the same new serial.
#[hearth_service::boxed]
pub async fn settle(client: Client, mut asked: watch::Receiver<u64>, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        let changed = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = asked.changed() => changed,
        };
        if changed.is_err() {
            return Ok(());
        }
        tokio::time::sleep(MARK_DELAY).await;
        asked.mark_unchanged();
        let mut pause = FIRST_PAUSE;
        while let Err(error) = client.put(SETTLE_KEY, "").await {
            tracing::warn!(error = %chain(&error), "cannot synchronize the serial yet");
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = tokio::time::sleep(pause) => {}
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }
}

/// Records the configured built-in zones in [`SERVED_KEY`]. If they differ from the stored list, the write
/// increases the serial, so that secondaries refresh.
#[hearth_service::boxed]
pub async fn note_zones(client: Client, zones: Zones, tasks: Tasks) -> Result<(), TaskError> {
    let mut names: Vec<String> = zones.all().iter().map(ToString::to_string).collect();
    names.extend(zones.includes_primaries.then(|| "primary zones".to_owned()));
    let value = serde_json::to_vec(&names)?;
    let mut pause = FIRST_PAUSE;
    let noted = async {
        while let Err(error) = note(&client, &value).await {
            tracing::debug!(error = %chain(&error), "the zones cannot be noted yet");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    };
    tokio::select! {
        () = tasks.stopping() => {}
        () = noted => {}
    }
    Ok(())
}

async fn note(client: &Client, value: &[u8]) -> Result<(), Error> {
    let found = client.get(SERVED_KEY).await?;
    if found.is_none_or(|found| *found.value != *value) {
        client.put(SERVED_KEY, value).await?;
    }
    Ok(())
}

/// Raises the serial marker to `revision`. The compare-and-swap prevents overwriting a higher value that
/// another server wrote after the read.
async fn write_mark(client: &Client, revision: i64) -> Result<(), Error> {
    let found = client.get(SERIAL_KEY).await?;
    let stored = found
        .as_ref()
        .and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse().ok());
    if stored.is_some_and(|stored: i64| stored >= revision) {
        return Ok(());
    }
    let unchanged = Compare::mod_revision(SERIAL_KEY).equal(found.map_or(0, |kv| kv.mod_revision));
    let put = Op::put(SERIAL_KEY, revision.to_string());
    // Losing the race is harmless: the winner's marker arrives through the watch and shows whether another
    // write is needed.
    client
        .txn(Txn::new().when([unchanged]).then([put]))
        .await
        .map(|_| ())
}
