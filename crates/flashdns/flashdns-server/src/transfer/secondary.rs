//! Refreshes secondary zones from their primaries (RFC 1034, 4.3.5; RFC 1996).
//!
//! ```text
//! DATA/copies/HASH   the zone data (flashdns_core::CopyRows); the file's mtime is the last refresh.
//!                    HASH covers the zone's name and the revision at which it was created
//!
//!   NOTIFY or refresh timer ── SOA ──> not newer: wait
//!                                └──> newer: IXFR, else AXFR ──> state task ──> disk
//!   no primary responds: retry after the SOA's retry; after its expire the data is dropped and queries are refused
//! ```
//! A catalog zone lists further secondary zones, which use the same primaries.
//!
//! Every server transfers and stores the data itself. It is not in Chainfire and does not affect the shared serial.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{
    CopyRows, DnsName, Snapshot,
    incoming::{self, Timers},
    transfer,
};
use hearth_service::SyncArc;
use hearth_service::clock::now_s;
use hearth_service::tasks::{Kind, TaskError, Tasks, chain};
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use crate::{
    context::ServerContext,
    metrics::RefreshLabels,
    store::{
        persist, record,
        secondary::{DesiredZones, SecondaryConfig, SecondaryZone, SecondaryZones, Status},
        state::SecondaryData,
        state_task::Event,
    },
    transfer::inbound,
    tsig::{self, TsigCheck},
};

const FOLDER: &str = "copies";
const MAGIC: &str = "flashdns-copy 2";
/// Zones that are looked after at once.
const MAX_REFRESHES: usize = 8;
/// Wait after the first failure when there is no copy yet; doubled for each further one.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_DOUBLINGS: u32 = 7;
/// Between two looks at least: who forges a primary's address could else make this server ask it without a pause.
const LEAST_PAUSE: Duration = Duration::from_secs(1);
/// At most one save of a copy in this time: a save writes all of it.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// What looking after copies takes.
#[derive(Clone)]
pub(crate) struct RefreshContext {
    shared: SyncArc<ServerContext>,
    state_task: mpsc::Sender<Event>,
    folder: PathBuf,
    places: Arc<Semaphore>,
    tasks: Tasks,
}

impl RefreshContext {
    pub(crate) fn new(
        shared: SyncArc<ServerContext>,
        state_task: mpsc::Sender<Event>,
        data: &Path,
        tasks: Tasks,
    ) -> Self {
        Self {
            shared,
            state_task,
            folder: data.join(FOLDER),
            places: Arc::new(Semaphore::new(MAX_REFRESHES)),
            tasks,
        }
    }

    fn file(&self, zone: &DnsName, definition: &SecondaryConfig) -> PathBuf {
        // A name as text may be longer than a file's name.
        let hash = digest(&SHA256, &[zone.wire(), &definition.since.to_be_bytes()].concat());
        self.folder.join(record::hex(hash.as_ref()))
    }

    /// Begins with the zones that are new, and ends with those that are no more.
    fn arrange(&self, wanted: DesiredZones) {
        let before = self.shared.copies.load_full();
        let mut copies = SecondaryZones::new();
        for (zone, definition) in wanted.zones {
            let known = before.get(&zone).filter(|known| known.definition == definition);
            let copied = known.cloned().unwrap_or_else(|| {
                let copied = Arc::new(SecondaryZone::new(definition));
                let keep = keep(self.clone(), zone.clone(), copied.clone());
                self.tasks.spawn("secondary", Kind::Background, keep);
                copied
            });
            copies.insert(zone, copied);
        }
        for (zone, old) in before.iter() {
            if copies.get(zone).is_none_or(|new| !Arc::ptr_eq(new, old)) {
                old.over.send_replace(true);
            }
        }
        if wanted.is_whole
            && let Err(error) = self.sweep(&copies)
        {
            tracing::debug!(folder = %self.folder.display(), %error, "copies of zones cannot be looked through");
        }
        self.shared.copies.store(Arc::new(copies));
    }

    /// Deletes the files of zones that are no more.
    fn sweep(&self, copies: &SecondaryZones) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let files = copies
            .iter()
            .map(|(zone, copied)| self.file(zone, &copied.definition));
        let kept: BTreeSet<PathBuf> = files.collect();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            // One with an extension is being written.
            if path.extension().is_none() && !kept.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Looks after the zones that are wanted until the stop.
pub(crate) async fn run(
    context: RefreshContext,
    mut wanted: watch::Receiver<Option<DesiredZones>>,
) -> Result<(), TaskError> {
    loop {
        let now = wanted.borrow_and_update().clone();
        if let Some(now) = now {
            context.arrange(now);
        }
        tokio::select! {
            () = context.tasks.stopping() => return Ok(()),
            changed = wanted.changed() => if changed.is_err() { return Ok(()) },
        }
    }
}

async fn keep(context: RefreshContext, zone: DnsName, copied: Arc<SecondaryZone>) -> Result<(), TaskError> {
    let mut over = copied.over.subscribe();
    let mut copy = ZoneRefresher {
        path: context.file(&zone, &copied.definition),
        context: context.clone(),
        zone,
        copied,
        held: None,
        unsaved: None,
    };
    let is_over = tokio::select! {
        _ = over.wait_for(|over| *over) => true,
        () = context.tasks.stopping() => false,
        () = copy.follow() => true,
    };
    if !is_over && copy.unsaved.is_some() {
        copy.save().await;
    }
    Ok(())
}

/// What a copy's SOA demands, and when it was last good.
#[derive(Clone, Copy, Debug)]
struct Validity {
    timers: Timers,
    refreshed_s: u64,
}

impl Validity {
    fn expires_s(self) -> u64 {
        self.refreshed_s + u64::from(self.timers.expire_s)
    }
}

/// One zone's copy on this server.
struct ZoneRefresher {
    context: RefreshContext,
    zone: DnsName,
    copied: Arc<SecondaryZone>,
    path: PathBuf,
    held: Option<Validity>,
    /// When what is only in memory is written.
    unsaved: Option<Instant>,
}

impl ZoneRefresher {
    /// Looks after the copy; never ends.
    async fn follow(&mut self) {
        self.load().await;
        let mut failures = 0;
        loop {
            let pause = match self.refresh().await {
                Ok(()) => {
                    failures = 0;
                    self.held
                        .map_or(FIRST_RETRY, |held| seconds(held.timers.refresh_s))
                }
                Err(error) => {
                    if failures == 0 {
                        tracing::warn!(zone = %self.zone, error = %chain(&error), "cannot refresh the secondary zone from any primary");
                    }
                    self.count("failed");
                    self.copied
                        .set_status(|status| status.problem = Some(chain(&error).to_string()));
                    let doubled = FIRST_RETRY * 2_u32.pow(failures.min(MAX_DOUBLINGS));
                    failures += 1;
                    self.expire().await.unwrap_or(doubled)
                }
            };
            self.wait(Instant::now() + pause).await;
        }
    }

    fn count(&self, outcome: &'static str) {
        let labels = RefreshLabels { outcome };
        self.context.shared.metrics.refreshes.get_or_create(&labels).inc();
    }

    /// Waits for a time, or for a primary to say that there is something new; saves meanwhile.
    async fn wait(&mut self, until: Instant) {
        let least = Instant::now() + LEAST_PAUSE;
        loop {
            let save = self.unsaved.unwrap_or(until);
            let wake = &self.copied.wake;
            let told = async {
                sleep_until(least).await;
                wake.notified().await;
            };
            tokio::select! {
                () = told => return,
                () = sleep_until(until) => return,
                () = sleep_until(save), if self.unsaved.is_some() => {}
            }
            self.save().await;
        }
    }

    /// Takes the copy away when it is too old. When to try again; `None`: there is no copy.
    async fn expire(&mut self) -> Option<Duration> {
        let held = self.held?;
        let left_s = held.expires_s().saturating_sub(now_s());
        if left_s > 0 {
            // Not later than it ends.
            return Some(seconds(held.timers.retry_s).min(Duration::from_secs(left_s)));
        }
        tracing::error!(zone = %self.zone, "the secondary zone expired; its queries are refused");
        (self.held, self.unsaved) = (None, None);
        self.publish(None).await;
        let _ = fs::remove_file(&self.path);
        None
    }

    /// Hands a copy, or that there is none, to the state task; whether it is answered from then.
    async fn publish(&self, copy: Option<SecondaryData>) -> bool {
        let (reply, done) = oneshot::channel();
        let event = Event::Copied {
            zone: self.zone.clone(),
            since: self.copied.definition.since,
            copy,
            reply,
        };
        self.context.state_task.send(event).await.is_ok() && done.await.unwrap_or(false)
    }

    /// Asks the primaries whether there is something new, and takes it.
    async fn refresh(&mut self) -> Result<(), inbound::TransferError> {
        let place = self.context.places.clone().acquire_owned().await;
        let definition = &self.copied.definition;
        let asked = inbound::any(&self.context.shared, &self.zone, definition).await?;
        drop(place);
        let refreshed_s = now_s();
        let outcome = match asked {
            None => "current",
            Some(copy) => {
                let timers = Timers::of(&copy.soa);
                let outcome = if copy.is_whole { "whole" } else { "changes" };
                if !self.publish(Some(SecondaryData::Transferred(copy))).await {
                    return Err(inbound::TransferError::Unwanted);
                }
                self.held = Some(Validity { timers, refreshed_s });
                self.unsaved = self.unsaved.or_else(|| Some(Instant::now() + SAVE_INTERVAL));
                outcome
            }
        };
        if let Some(held) = &mut self.held {
            held.refreshed_s = refreshed_s;
        }
        if self.unsaved.is_none()
            && let Err(error) = touch(&self.path)
        {
            tracing::debug!(zone = %self.zone, %error, "the age of a copy cannot be noted");
        }
        self.count(outcome);
        tracing::debug!(zone = %self.zone, outcome, "refreshed");
        self.copied.set_status(|status| {
            *status = Status {
                refreshed_s: Some(refreshed_s),
                problem: None,
            };
        });
        Ok(())
    }

    /// Answers from the copy on disk, unless it is too old.
    async fn load(&mut self) {
        let path = self.path.clone();
        let read = tokio::task::spawn_blocking(move || read(&path)).await;
        let (copy, refreshed_s) = match read {
            Ok(Ok(Some(read))) => read,
            Ok(Ok(None)) => return,
            Ok(Err(error)) => {
                tracing::warn!(zone = %self.zone, error = %chain(&error), "the saved secondary zone is unusable");
                return;
            }
            Err(error) => {
                tracing::error!(zone = %self.zone, %error, "cannot read the saved secondary zone");
                return;
            }
        };
        let held = Validity {
            timers: Timers::of(copy.soa()),
            refreshed_s,
        };
        if held.expires_s() > now_s() && self.publish(Some(SecondaryData::Loaded(copy))).await {
            self.held = Some(held);
            self.copied
                .set_status(|status| status.refreshed_s = Some(refreshed_s));
        }
    }

    async fn save(&mut self) {
        self.unsaved = None;
        let snapshot = Snapshot::clone(&self.context.shared.published.load());
        let (path, zone) = (self.path.clone(), self.zone.clone());
        let saved = tokio::task::spawn_blocking(move || write(&path, &zone, &snapshot)).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::error!(zone = %self.zone, %error, "cannot save the secondary zone");
        }
    }
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}

fn touch(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

/// Why a copy on disk cannot be used.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    File(#[from] persist::LoadError),
    #[error("the file holds no zone")]
    Foreign,
}

/// The copy on disk, and when it was last good.
fn read(path: &Path) -> Result<Option<(CopyRows, u64)>, ReadError> {
    let Some(body) = persist::read(path, MAGIC)? else {
        return Ok(None);
    };
    let age = fs::metadata(path).and_then(|data| data.modified());
    let since = age.ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let copy = CopyRows::read(body).ok_or(ReadError::Foreign)?;
    Ok(Some((copy, since.map_or(0, |since| since.as_secs()))))
}

/// Writes the copy that a snapshot holds.
fn write(path: &Path, zone: &DnsName, snapshot: &Snapshot) -> io::Result<()> {
    match CopyRows::of(snapshot, zone) {
        Some(copy) => persist::write(path, MAGIC, copy.bytes()),
        None => Ok(()),
    }
}

/// Whether a message is a NOTIFY: a cheap look.
pub(crate) fn is_notify(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & 0xf8 == 0x20)
}

/// Answers a NOTIFY. Only a zone's primaries are heard, by their address or by the zone's key: whoever else could make
/// this server ask them all the time.
pub(crate) fn notified(shared: &ServerContext, message: &[u8], client: IpAddr, out: &mut Vec<u8>) {
    const NOERROR: u16 = 0;
    const FORMERR: u16 = 1;
    const REFUSED: u16 = 5;
    const NOTAUTH: u16 = 9;
    shared.metrics.notify_received.inc();
    let (known, signer) = match tsig::check(shared, message, out) {
        TsigCheck::Unsigned => (None, None),
        TsigCheck::Good(known, signer) => (Some(known), Some(signer)),
        TsigCheck::Refused => return,
    };
    let copies = shared.copies.load();
    let zone = incoming::notified(message);
    let copied = zone.as_ref().and_then(|zone| copies.get(zone));
    let rcode = match (&zone, copied) {
        (None, _) => FORMERR,
        (_, None) => NOTAUTH,
        (_, Some(copied)) => {
            let SecondaryConfig { primaries, key, .. } = &copied.definition;
            let is_primary = primaries
                .iter()
                .any(|primary| primary.ip() == client.to_canonical());
            let is_signed = known.is_some_and(|known| key.as_ref() == Some(known.key.name()));
            if is_primary || is_signed {
                copied.wake.notify_one();
                NOERROR
            } else {
                REFUSED
            }
        }
    };
    transfer::refuse(message, rcode, out);
    if let Some(mut signer) = signer {
        signer.sign(out, now_s());
    }
}
