//! Watches Chainfire for the state task: the contents of an hour ago, every change since, then live changes.
//!
//! ```text
//!   list ── watch from an hour ago ── undo ──> as it was then ── every change in its order ──> now ── watch on
//! ```
//! Replaying the last hour gives every server the same IXFR journal, whenever it was started (see `replay`). If the watch
//! cannot resume, the feed starts over.
//!
//! The two sources (records and VM names) are watched separately. A change waits briefly until the other source has reached
//! its revision.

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

/// Pause after the store could not be reached; doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A watch that says nothing for this long is asked for a sign of life; without one in the same time again the
/// source counts as lost. (A watcher resumes broken streams silently, so an outage shows in nothing else.)
const QUIET: Duration = Duration::from_secs(5);
/// While the past is read, a watch that says nothing for this long is asked whether that was all. (An etcd before 3.4.25
/// says yes although there is more, until it has looked after new watchers; it does so ten times a second.)
const SETTLED: Duration = Duration::from_millis(200);
/// Longest that reading the past may take; then the server begins with the present.
const MAX_CATCH_UP: Duration = Duration::from_secs(10);
/// Revisions that are looked back at most.
const LOOK_BACK: i64 = 50_000;
/// Bytes of changes that are looked back at most: who edits a zone could else fill the memory of servers that start.
const MAX_PAST: usize = 64 << 20;
/// Deletions that come together are marked together.
const MARK_DELAY: Duration = Duration::from_millis(50);

/// Feeds the state task for as long as the process lives.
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
    // When the state task has ended so does the process.
    while !events.is_closed() {
        let Err(error) = once(client, events, &mut pause).await else {
            continue;
        };
        // Once per outage; answers go on from what is known.
        if pause == FIRST_PAUSE {
            tracing::warn!(error = %chain(&error), "cannot watch Chainfire");
        }
        // The loop's condition says whether anybody listens.
        let _ = events.send(Event::Live([false; 2])).await;
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// One source as it is watched.
struct SourceWatch {
    watcher: Watcher,
    /// Only changes after this revision are passed on.
    base: i64,
    /// Every change up to this revision was heard.
    known: i64,
    /// When it last said something.
    heard: Instant,
    /// When it was last asked to, and for which revision.
    asked: (Instant, i64),
}

impl SourceWatch {
    fn new(client: &Client, source: Source, base: i64) -> Self {
        // Not from `base + 1`: a watch of a future revision gets no progress responses, so a quiet store would look lost.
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

/// What the watches say next.
enum WatchResult {
    Events(Vec<WatchEvent>),
    /// Nothing new, or nothing in time.
    Nothing,
    /// The store no longer knows what comes next.
    Forgotten,
}

/// Listens to both sources, at most until `deadline`. Who is silent for `quiet` is asked how far it is.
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

/// Reads the past and follows the present until something breaks. `Ok`: begin again, or nobody listens any more.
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
    // A part of the past would be taken for all of it where only deletions are missing.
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
            // What came after the lists is told again, without what came before.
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

/// The cluster's id, and the oldest revision that is of use and still known.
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
        // Who watches from there is told where it could.
        Err(Error::Compacted) => match timeout(QUIET, client.watch(SERIAL_KEY, wanted).next()).await {
            Ok(Ok(WatchUpdate::Compacted { revision })) => revision,
            _ => header.revision,
        },
        Err(error) => return Err(error),
    };
    Ok((header.cluster_id, base))
}

/// Whether a watch has yet to tell what the list of its source holds.
fn is_behind(lines: &[SourceWatch; 2], listed: [i64; 2]) -> bool {
    let mut both = lines.iter().zip(listed);
    both.any(|(line, listed)| line.known < listed)
}

/// Bytes that an event takes, roughly.
fn size(event: &WatchEvent) -> usize {
    let (value, prev) = match event {
        WatchEvent::Put { kv, prev } => (kv.value.len(), prev),
        WatchEvent::Delete { prev, .. } => (0, prev),
    };
    size_of::<WatchEvent>() + value + prev.as_ref().map_or(0, |kv| kv.value.len())
}

/// What happened until the lists were made, and perhaps a little more; less ([`is_behind`]) when that takes too long or
/// too much memory. `None`: begin again.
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

/// Tells the state task of every change, as far as may be in its order.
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
        if let Some(newest) = order.newest() {
            let behind = lines.iter_mut().filter(|line| line.known < newest);
            behind
                .filter(|line| line.asked.1 < newest)
                .for_each(|line| line.ask(newest));
        }
        match hear(lines, QUIET, order.deadline()).await? {
            // A watch that was slow when the past was read may still tell what the lists hold.
            WatchResult::Events(events) => {
                let new = events.into_iter().filter(|event| !is_listed(listed, event));
                new.for_each(|event| order.push(event));
            }
            WatchResult::Nothing => {}
            WatchResult::Forgotten => return Ok(()),
        }
    }
}

/// Writes the mark that `due` asks for, unless another server was faster.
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
            // The next deletion or list makes it due again.
            tracing::warn!(error = %chain(&error), "cannot write the serial marker");
        }
    }
}

/// Writes the settling entry whenever this server asks for it.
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

/// Notes which zones the configuration has. When others were noted the serial rises by that, so that secondaries look.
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
    // Losing the race is fine: the winner's mark comes by the watch and tells whether ours is still due.
    client
        .txn(Txn::new().when([unchanged]).then([put]))
        .await
        .map(|_| ())
}
