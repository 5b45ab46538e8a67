//! Refreshes secondary zones from their primaries (RFC 1034, 4.3.5; RFC 1996).
//!
//! ```text
//! DATA/copies/HASH   the zone data (flashdns_core::CopyRows); the file's mtime is the last refresh.
//!                    HASH covers the zone's name and the revision of the settings that it was transferred with
//! DATA/copies/HASH.latest   a link to the zone's newest file, which is served until a transfer with changed settings
//!                    succeeds. HASH covers the name alone
//!
//!   NOTIFY or refresh timer ── SOA ──> not newer: wait
//!                                └──> newer: IXFR, else AXFR ──> state task ──> disk
//!   no primary responds: retry after the SOA's retry; after its expire queries are refused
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
const LINK: &str = "latest";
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
pub struct RefreshContext {
    shared: SyncArc<ServerContext>,
    state_task: mpsc::Sender<Event>,
    folder: PathBuf,
    places: Arc<Semaphore>,
    tasks: Tasks,
}

impl RefreshContext {
    pub fn new(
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

    fn link(&self, zone: &DnsName) -> PathBuf {
        self.folder
            .join(record::hex(digest(&SHA256, zone.wire()).as_ref()))
            .with_extension(LINK)
    }

    /// The zone's newest file, which may be from earlier settings.
    fn latest_file(&self, zone: &DnsName, definition: &SecondaryConfig) -> PathBuf {
        let own = self.file(zone, definition);
        let linked = fs::read_link(self.link(zone)).ok().filter(|_| !own.exists());
        linked.map_or(own, |name| self.folder.join(name))
    }

    /// Begins with the zones that are new, and ends with those that are no more.
    fn arrange(&self, wanted: DesiredZones) {
        if let Err(error) = fs::create_dir_all(&self.folder) {
            tracing::error!(%error, "cannot create the directory of secondary zones");
        }
        let before = self.shared.copies.load_full();
        let mut copies = SecondaryZones::new();
        for (zone, definition) in wanted.zones {
            let known = before.get(&zone).filter(|known| known.definition == definition);
            let copied = known.cloned().unwrap_or_else(|| {
                let copied = Arc::new(SecondaryZone::new(definition));
                if let Some(old) = before.get(&zone) {
                    copied.set_status(|status| status.refreshed_s = old.status().refreshed_s);
                    old.successor.get_or_init(|| copied.clone());
                } else {
                    let refresher = ZoneRefresher::new(self.clone(), zone.clone(), copied.clone());
                    self.tasks.spawn("secondary", Kind::Background, refresher.run());
                }
                copied
            });
            copies.insert(zone, copied);
        }
        for (zone, old) in before.iter() {
            if copies.get(zone).is_none_or(|new| !Arc::ptr_eq(new, old)) {
                old.over.send_replace(true);
            }
            if !copies.contains_key(zone) {
                // A zone that is created again starts without data.
                let _ = fs::remove_file(self.link(zone));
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
        let files = copies.iter().flat_map(|(zone, copied)| {
            [
                self.file(zone, &copied.definition),
                self.latest_file(zone, &copied.definition),
                self.link(zone),
            ]
        });
        let kept: BTreeSet<PathBuf> = files.collect();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            // One with another extension is being written.
            if path.extension().is_none_or(|extension| extension == LINK) && !kept.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Looks after the zones that are wanted until the stop.
#[hearth_service::boxed]
pub async fn run(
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
    /// The copy is from earlier settings, so the primaries may have other records under its serial.
    is_inherited: bool,
    /// When what is only in memory is written.
    unsaved: Option<Instant>,
}

impl ZoneRefresher {
    fn new(context: RefreshContext, zone: DnsName, copied: Arc<SecondaryZone>) -> Self {
        let path = context.latest_file(&zone, &copied.definition);
        // Earlier releases wrote no link.
        if path.exists()
            && let Err(error) = point_to(&context.link(&zone), &path)
        {
            tracing::warn!(%zone, %error, "cannot link the saved secondary zone");
        }
        Self {
            is_inherited: path != context.file(&zone, &copied.definition),
            path,
            context,
            zone,
            copied,
            held: None,
            unsaved: None,
        }
    }

    /// Refreshes the zone through all changes of its settings, until it is deleted or the server stops.
    async fn run(mut self) -> Result<(), TaskError> {
        let tasks = self.context.tasks.clone();
        loop {
            let mut over = self.copied.over.subscribe();
            tokio::select! {
                _ = over.wait_for(|over| *over) => {}
                () = tasks.stopping() => break,
                () = self.follow() => {}
            }
            let Some(successor) = self.copied.successor.get().cloned() else {
                return Ok(());
            };
            (self.copied, self.is_inherited) = (successor, true);
        }
        if self.unsaved.is_some() {
            self.save().await;
        }
        Ok(())
    }

    /// Refreshes the zone with its current settings; never ends.
    async fn follow(&mut self) {
        if self.held.is_none() {
            self.load().await;
        }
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
        let asked = inbound::any(&self.context.shared, &self.zone, definition, self.is_inherited).await?;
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
                self.path = self.context.file(&self.zone, &self.copied.definition);
                if std::mem::take(&mut self.is_inherited) || !self.path.exists() {
                    self.save().await;
                }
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
        if held.expires_s() <= now_s() {
            // An expired catalog still names its members, which expire by their own timers (RFC 9432, 5.1).
            if self.copied.definition.is_catalog {
                self.publish(Some(SecondaryData::Loaded(copy))).await;
                self.publish(None).await;
            }
        } else if self.publish(Some(SecondaryData::Loaded(copy))).await {
            self.held = Some(held);
            self.copied
                .set_status(|status| status.refreshed_s = Some(refreshed_s));
        }
    }

    async fn save(&mut self) {
        self.unsaved = None;
        let snapshot = Snapshot::clone(&self.context.shared.published.load());
        let (path, zone) = (self.path.clone(), self.zone.clone());
        let link = self.context.link(&zone);
        let saved = tokio::task::spawn_blocking(move || write(&path, &link, &zone, &snapshot)).await;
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
fn write(path: &Path, link: &Path, zone: &DnsName, snapshot: &Snapshot) -> io::Result<()> {
    match CopyRows::of(snapshot, zone) {
        Some(copy) => persist::write(path, MAGIC, copy.bytes()).and_then(|()| point_to(link, path)),
        None => Ok(()),
    }
}

/// Points a zone's link to `file`. The next sweep deletes the file that it named before.
fn point_to(link: &Path, file: &Path) -> io::Result<()> {
    let name = Path::new(file.file_name().unwrap_or_default());
    if fs::read_link(link).is_ok_and(|target| target == name) {
        return Ok(());
    }
    let staged = link.with_added_extension("new");
    let _ = fs::remove_file(&staged);
    std::os::unix::fs::symlink(name, &staged)?;
    fs::rename(staged, link)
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
