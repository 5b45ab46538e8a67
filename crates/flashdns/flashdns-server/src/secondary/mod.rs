//! Zones that are kept elsewhere: this server as their secondary (RFC 1034, 4.3.5; RFC 1996).
//!
//! ```text
//! /flashdns/v1/secondary/ZONE   JSON: its primaries, and the key to ask them with (StoredSecondary)
//! DATA/copies/HASH              the copy as the tree has it (flashdns_core::CopyRows); its age is the file's (HASH: of the
//!                               zone's name and the revision at which it was made)
//!
//!   NOTIFY, or time to refresh ── SOA ──> not newer: wait
//!                                   └──> newer: IXFR, else AXFR ──> keeper ──> disk
//!   no primary answers: again after the SOA's retry; after its expire the copy goes, and questions are refused
//! ```
//! A catalog's copy says which further zones are copied, from the same primaries.
//!
//! Every server asks and keeps its copies by itself. They are no part of the shared serial and not in the store.

mod ask;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{
    CopyRows, DnsName, Snapshot,
    incoming::{self, Timers},
    transfer,
};
use hearth_service::SyncArc;
use hearth_service::format::{Format, VersionError};
use hearth_service::tasks::{Kind, TaskError, Tasks, chain};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use crate::{
    keeper::{Event, NewCopy},
    metrics::RefreshLabels,
    persist, record,
    server::Shared,
    signed::{self, Checked},
};

/// Definitions begin with this.
pub(crate) const PREFIX: &str = "/flashdns/v1/secondary/";
/// Version of [`StoredSecondary`] that is written. A reader refuses a newer one.
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the secondary zone", VERSION);
const FOLDER: &str = "copies";
const MAGIC: &str = "flashdns-copy 2";
/// Port of a primary that is given without one.
const DNS_PORT: u16 = 53;
/// Zones that are copied.
pub(crate) const MAX_ZONES: usize = 1000;
/// Zones that are looked after at once.
const MAX_REFRESHES: usize = 8;
/// Wait after the first failure when there is no copy yet; doubled for each further one.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_DOUBLINGS: u32 = 7;
/// Between two looks at least: who forges a primary's address could else make this server ask it without a pause.
const LEAST_PAUSE: Duration = Duration::from_secs(1);
/// At most one save of a copy in this time: a save writes all of it.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Where a zone is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Definition {
    /// Revision of the store at which it was made; of one that a catalog lists, what tells its node. Of a zone that was deleted and is made again nothing is kept.
    pub(crate) since: i64,
    /// Servers that have it; all are asked whether there is something new.
    pub(crate) primaries: Vec<SocketAddr>,
    /// Name of the key that queries are signed with.
    pub(crate) key: Option<DnsName>,
    /// It lists other zones, which are copied too (RFC 9432).
    pub(crate) is_catalog: bool,
}

pub(crate) type Definitions = BTreeMap<DnsName, Definition>;

/// The zones to be copied.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) zones: Definitions,
    /// Every catalog has said which others there are.
    pub(crate) is_whole: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSecondary {
    version: u32,
    primaries: Vec<SocketAddr>,
    key: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    catalog: bool,
}

/// Why a stored definition cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecondaryError {
    #[error("the zone's name has not its one spelling")]
    Name,
    #[error("the value does not say where a zone is kept")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("the name of the key is not one")]
    Key(#[from] flashdns_core::name::NameError),
    #[error("the zone is within one that is kept here, or around it")]
    Overlap,
}

pub(crate) fn key(zone: &DnsName) -> String {
    format!("{PREFIX}{zone}")
}

/// The zone of a definition's key.
pub(crate) fn parse_key(key: &[u8]) -> Option<DnsName> {
    let text = std::str::from_utf8(key).ok()?;
    let zone: DnsName = text.strip_prefix(PREFIX)?.parse().ok()?;
    (self::key(&zone) == text).then_some(zone)
}

impl Definition {
    pub(crate) fn value(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(&StoredSecondary {
            version: VERSION,
            primaries: self.primaries.clone(),
            key: self.key.as_ref().map(ToString::to_string),
            catalog: self.is_catalog,
        })
    }

    /// A zone that this catalog lists at a node.
    pub(crate) fn member(&self, node: &DnsName) -> Self {
        let hash = digest(&SHA256, node.wire());
        Self {
            since: hash
                .as_ref()
                .first_chunk()
                .map_or(0, |first| i64::from_be_bytes(*first)),
            is_catalog: false,
            ..self.clone()
        }
    }

    pub(crate) fn parse(value: &[u8], since: i64) -> Result<Self, SecondaryError> {
        FORMAT.check_json("", "version", value)?;
        let stored: StoredSecondary = serde_json::from_slice(value)?;
        Ok(Self {
            since,
            primaries: stored.primaries,
            key: stored.key.map(|key| key.parse()).transpose()?,
            is_catalog: stored.catalog,
        })
    }
}

/// Reads `192.0.2.1`, `192.0.2.1:53`, `2001:db8::1` or `[2001:db8::1]:53`.
pub(crate) fn parse_address(text: &str) -> Option<SocketAddr> {
    let bare = text.parse::<IpAddr>().map(|address| (address, DNS_PORT).into());
    bare.or_else(|_| text.parse()).ok()
}

/// How a copy fares on this server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    /// When a primary last said that it is up to date, in seconds since 1970.
    pub(crate) refreshed_s: Option<u64>,
    /// Why none does now.
    pub(crate) problem: Option<String>,
}

/// A zone that is looked after.
#[derive(Debug)]
pub(crate) struct Copied {
    pub(crate) definition: Definition,
    status: Mutex<Status>,
    /// There may be something new.
    wake: Notify,
    /// Nobody wants it any more, or it is kept elsewhere now.
    over: watch::Sender<bool>,
}

impl Copied {
    fn new(definition: Definition) -> Self {
        Self {
            definition,
            status: Mutex::default(),
            wake: Notify::new(),
            over: watch::Sender::new(false),
        }
    }

    pub(crate) fn status(&self) -> Status {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_status(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// All zones that are looked after.
pub(crate) type Copies = BTreeMap<DnsName, Arc<Copied>>;

/// What looking after copies takes.
#[derive(Clone)]
pub(crate) struct Context {
    shared: SyncArc<Shared>,
    keeper: mpsc::Sender<Event>,
    folder: PathBuf,
    places: Arc<Semaphore>,
    tasks: Tasks,
}

impl Context {
    pub(crate) fn new(
        shared: SyncArc<Shared>,
        keeper: mpsc::Sender<Event>,
        data: &Path,
        tasks: Tasks,
    ) -> Self {
        Self {
            shared,
            keeper,
            folder: data.join(FOLDER),
            places: Arc::new(Semaphore::new(MAX_REFRESHES)),
            tasks,
        }
    }

    fn file(&self, zone: &DnsName, definition: &Definition) -> PathBuf {
        // A name as text may be longer than a file's name.
        let hash = digest(&SHA256, &[zone.wire(), &definition.since.to_be_bytes()].concat());
        self.folder.join(record::hex(hash.as_ref()))
    }

    /// Begins with the zones that are new, and ends with those that are no more.
    fn arrange(&self, wanted: Wanted) {
        let before = self.shared.copies.load_full();
        let mut copies = Copies::new();
        for (zone, definition) in wanted.zones {
            let known = before.get(&zone).filter(|known| known.definition == definition);
            let copied = known.cloned().unwrap_or_else(|| {
                let copied = Arc::new(Copied::new(definition));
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
    fn sweep(&self, copies: &Copies) -> io::Result<()> {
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
    context: Context,
    mut wanted: watch::Receiver<Option<Wanted>>,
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

async fn keep(context: Context, zone: DnsName, copied: Arc<Copied>) -> Result<(), TaskError> {
    let mut over = copied.over.subscribe();
    let mut copy = Kept {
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
struct Held {
    timers: Timers,
    refreshed_s: u64,
}

impl Held {
    fn expires_s(self) -> u64 {
        self.refreshed_s + u64::from(self.timers.expire_s)
    }
}

/// One zone's copy on this server.
struct Kept {
    context: Context,
    zone: DnsName,
    copied: Arc<Copied>,
    path: PathBuf,
    held: Option<Held>,
    /// When what is only in memory is written.
    unsaved: Option<Instant>,
}

impl Kept {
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
                        tracing::warn!(zone = %self.zone, error = %chain(&error), "no primary of the zone can be used");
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
        let left_s = held.expires_s().saturating_sub(signed::now_s());
        if left_s > 0 {
            // Not later than it ends.
            return Some(seconds(held.timers.retry_s).min(Duration::from_secs(left_s)));
        }
        tracing::error!(zone = %self.zone, "no primary answered for too long: the zone is answered for no more");
        (self.held, self.unsaved) = (None, None);
        self.publish(None).await;
        let _ = fs::remove_file(&self.path);
        None
    }

    /// Hands a copy, or that there is none, to the keeper; whether it is answered from then.
    async fn publish(&self, copy: Option<NewCopy>) -> bool {
        let (reply, done) = oneshot::channel();
        let event = Event::Copied {
            zone: self.zone.clone(),
            since: self.copied.definition.since,
            copy,
            reply,
        };
        self.context.keeper.send(event).await.is_ok() && done.await.unwrap_or(false)
    }

    /// Asks the primaries whether there is something new, and takes it.
    async fn refresh(&mut self) -> Result<(), ask::AskError> {
        let place = self.context.places.clone().acquire_owned().await;
        let definition = &self.copied.definition;
        let asked = ask::any(&self.context.shared, &self.zone, definition).await?;
        drop(place);
        let refreshed_s = signed::now_s();
        let outcome = match asked {
            None => "current",
            Some(copy) => {
                let timers = Timers::of(&copy.soa);
                let outcome = if copy.is_whole { "whole" } else { "changes" };
                if !self.publish(Some(NewCopy::Sent(copy))).await {
                    return Err(ask::AskError::Unwanted);
                }
                self.held = Some(Held { timers, refreshed_s });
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
                tracing::warn!(zone = %self.zone, error = %chain(&error), "the copy on disk cannot be used");
                return;
            }
            Err(error) => {
                tracing::error!(zone = %self.zone, %error, "the copy on disk cannot be read");
                return;
            }
        };
        let held = Held {
            timers: Timers::of(copy.soa()),
            refreshed_s,
        };
        if held.expires_s() > signed::now_s() && self.publish(Some(NewCopy::Kept(copy))).await {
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
            tracing::error!(zone = %self.zone, %error, "the copy of a zone cannot be saved");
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
pub(crate) fn notified(shared: &Shared, message: &[u8], client: IpAddr, out: &mut Vec<u8>) {
    const NOERROR: u16 = 0;
    const FORMERR: u16 = 1;
    const REFUSED: u16 = 5;
    const NOTAUTH: u16 = 9;
    shared.metrics.notify_received.inc();
    let (known, signer) = match signed::check(shared, message, out) {
        Checked::Unsigned => (None, None),
        Checked::Good(known, signer) => (Some(known), Some(signer)),
        Checked::Refused => return,
    };
    let copies = shared.copies.load();
    let zone = incoming::notified(message);
    let copied = zone.as_ref().and_then(|zone| copies.get(zone));
    let rcode = match (&zone, copied) {
        (None, _) => FORMERR,
        (_, None) => NOTAUTH,
        (_, Some(copied)) => {
            let Definition { primaries, key, .. } = &copied.definition;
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
        signer.sign(out, signed::now_s());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_may_go_without_a_port() {
        for (text, address) in [
            ("192.0.2.1", Some("192.0.2.1:53")),
            ("192.0.2.1:5300", Some("192.0.2.1:5300")),
            ("2001:db8::1", Some("[2001:db8::1]:53")),
            ("[2001:db8::1]:5300", Some("[2001:db8::1]:5300")),
            ("ns.example", None),
            ("", None),
        ] {
            let parsed = parse_address(text).map(|address| address.to_string());
            assert_eq!(parsed.as_deref(), address, "{text}");
        }
    }

    #[test]
    fn definitions_round_trip() {
        let definition = Definition {
            since: 7,
            primaries: vec!["192.0.2.1:53".parse().unwrap()],
            key: Some("k.example".parse().unwrap()),
            is_catalog: true,
        };
        assert_eq!(
            Definition::parse(&definition.value().unwrap(), 7).unwrap(),
            definition
        );
        let zone: DnsName = "a\\/b.example".parse().unwrap();
        assert_eq!(parse_key(key(&zone).as_bytes()), Some(zone));
        assert_eq!(parse_key(b"/flashdns/v1/secondary/A.example."), None);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = Definition::parse(br#"{"version":2}"#, 1).err().unwrap();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}
