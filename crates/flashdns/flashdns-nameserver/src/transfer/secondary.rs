//! Refreshes secondary zones from their primaries (RFC 1034, 4.3.5; RFC 1996).
//!
//! ```text
//!   NOTIFY or refresh timer ── SOA ──> not newer: wait
//!                                └──> newer: IXFR, else AXFR ──> state task ──> disk
//!   no primary responds: retry at the SOA's RETRY interval; after EXPIRE, refuse queries
//! ```
//! A catalog zone lists further secondary zones, which use the same primaries.
//!
//! Every server transfers and stores the records itself. They are not in Chainfire, and do not affect the
//! serial that the built-in zones share. The *state task* publishes what the server answers with.

use std::{collections::HashMap, io, net::IpAddr, path::Path, sync::Arc, time::Duration};

use flashdns_core::{
    DnsName,
    incoming::{self, Timers},
    secondary::SecondaryTree,
    transfer,
    update::rcode::{FORMERR, NOERROR, NOTAUTH, REFUSED},
};
use hearth_service::SyncArc;
use hearth_service::clock::now_s;
use hearth_service::tasks::{Kind, TaskError, Tasks, chain};
use hearth_types::Backoff;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{
    files::SavedZoneDir,
    inbound::{RefreshCheck, SerialPolicy, TransferError, TransferredZone},
    remotes::HOLD_DOWN,
};
use crate::{
    context::ServerContext,
    header::{self, OPCODE_NOTIFY},
    metrics::RefreshLabels,
    store::{
        maps,
        secondary::{Members, RefreshHandle, RefreshedZone, SecondaryConfig, SecondaryZone, SecondaryZones},
        state_task::Event,
    },
    tsig::{self, TsigCheck},
};

/// Maximum number of concurrent file reads, and separately of concurrent file writes.
const MAX_FILE_JOBS: usize = 4;
/// Delay after the first failure when there is no copy yet. It doubles with each further failure.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_DOUBLINGS: u32 = 7;
/// Minimum time between two checks. Without it, NOTIFY messages with a forged source address could make this
/// server query the primary continuously.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two saves of a zone, because each save writes the whole zone.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// State that all refresh tasks share.
#[derive(Clone)]
pub struct RefreshContext {
    shared: SyncArc<ServerContext>,
    state_task: mpsc::Sender<Event>,
    files: SavedZoneDir,
    readers: Arc<Semaphore>,
    writers: Arc<Semaphore>,
    tasks: Tasks,
}

impl RefreshContext {
    pub fn new(
        shared: SyncArc<ServerContext>,
        state_task: mpsc::Sender<Event>,
        data: &Path,
        tasks: Tasks,
    ) -> Self {
        let readers = Arc::new(Semaphore::new(MAX_FILE_JOBS));
        let writers = Arc::new(Semaphore::new(MAX_FILE_JOBS));
        Self {
            shared,
            state_task,
            files: SavedZoneDir::new(data),
            readers,
            writers,
            tasks,
        }
    }

    /// Runs a file operation on a blocking thread.
    async fn run_file_job<T: Send + 'static>(
        &self,
        job: impl FnOnce(SavedZoneDir) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = self.files.clone();
        tokio::task::spawn_blocking(move || job(files)).await?
    }

    async fn acquire_write_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.writers.clone().acquire_owned().await.ok()
    }
}

/// Spawns a refresh task for every new secondary zone, until shutdown.
#[hearth_service::boxed]
pub async fn run(context: RefreshContext, mut snapshots: watch::Receiver<()>) -> Result<(), TaskError> {
    let report =
        |error: &io::Error| tracing::error!(%error, "cannot clean up the directory of secondary zones");
    // The files present at startup. Once all zones are known, those that belong to no zone are deleted.
    let mut startup_files = context
        .run_file_job(|files| files.prepare())
        .await
        .inspect_err(report)
        .ok();
    // One lock per zone name. The task of a recreated zone waits until the previous task has deleted its
    // files.
    let mut zone_locks: HashMap<DnsName, Arc<Mutex<()>>> = HashMap::new();
    let mut previous_zones = Arc::new(SecondaryZones::default());
    loop {
        let zones = context.shared.secondaries.load_full();
        for (_, old, new) in maps::changes(&previous_zones.by_name, &zones.by_name) {
            let Some(zone) = new else { continue };
            let has_task = old.is_some_and(|old| Arc::ptr_eq(&old.refresh, &zone.refresh));
            if !has_task {
                let zone_lock = zone_locks.entry(zone.name.clone()).or_default().clone();
                context.tasks.spawn(
                    "secondary",
                    Kind::Background,
                    Refresher::new(context.clone(), zone).run(zone_lock),
                );
            }
        }

        // Drop the locks that no task uses any more, once the locks far outnumber the zones.
        if zone_locks.len() > 2 * zones.count() {
            zone_locks.retain(|_, zone_lock| Arc::strong_count(zone_lock) > 1);
        }
        previous_zones = zones.clone();
        if zones.is_complete
            && let Some(paths) = startup_files.take()
        {
            let _ = context
                .run_file_job(move |files| files.sweep(paths, &zones))
                .await
                .inspect_err(report);
        }
        tokio::select! {
            () = context.tasks.stopping() => return Ok(()),
            changed = snapshots.changed() => if changed.is_err() { return Ok(()) },
        }
    }
}

/// What has not been saved to the zone's file yet.
#[derive(Clone, Copy)]
enum Unsaved {
    /// The time of the last refresh.
    Time,
    /// The records, with the `SecondaryConfig::generation` of the settings that they were transferred with.
    Records(i64),
}

/// When the primaries are next asked for a newer serial.
#[derive(Clone, Copy)]
enum NextCheck {
    Now,
    /// At `due`, or after a NOTIFY, but not before `earliest`.
    Later {
        earliest: Instant,
        due: Instant,
    },
}

/// What a refresher does next.
enum Action {
    /// Process the result of a check. `Ok(None)` means that the copy is current.
    Apply(Result<Option<TransferredZone>, TransferError>),
    /// Save the zone. The permit of the file writers is held until the save ends.
    Save(Option<OwnedSemaphorePermit>),
    Check,
    Expire,
    Reconfigure,
    Stop,
}

/// The task that owns one zone's records on this server.
struct Refresher {
    context: RefreshContext,
    zone: DnsName,
    handle: Arc<RefreshHandle>,
    config: SecondaryConfig,
    records: Arc<SecondaryTree>,
    serial_policy: SerialPolicy,
    /// When a check last succeeded, in Unix seconds. The SOA's EXPIRE timer counts from then.
    refreshed_s: u64,
    /// Number of consecutive failed checks.
    failures: u32,
    next_check: NextCheck,
    unsaved: Option<Unsaved>,
    next_save: Instant,
}

impl Refresher {
    fn new(context: RefreshContext, zone: &SecondaryZone) -> Self {
        Self {
            context,
            zone: zone.name.clone(),
            handle: zone.refresh.clone(),
            config: zone.definition.clone(),
            records: zone.records.clone(),
            serial_policy: SerialPolicy::Newer,
            refreshed_s: 0,
            failures: 0,
            next_check: NextCheck::Now,
            unsaved: None,
            next_save: Instant::now(),
        }
    }

    /// Runs until the zone is deleted or the server stops. The `select!` cancels only waits and checks, never
    /// a save or a publication.
    async fn run(mut self, zone_lock: Arc<Mutex<()>>) -> Result<(), TaskError> {
        let _zone_guard = zone_lock.lock().await;
        let mut configs = self.handle.config.subscribe();
        // The settings may have changed, or the zone may have been deleted, before this subscription. The
        // first round of the loop therefore reads them.
        configs.mark_changed();
        self.load().await;
        loop {
            let action = tokio::select! {
                biased;
                _ = configs.changed() => Action::Reconfigure,
                () = self.context.tasks.stopping() => Action::Stop,
                () = sleep(self.time_until_expiry()), if self.records.soa().is_some() => Action::Expire,
                action = self.check_or_wait() => action,
            };
            match action {
                Action::Apply(result) => self.apply(result).await,
                Action::Save(_slot) => self.save().await,
                Action::Check => self.next_check = NextCheck::Now,
                Action::Expire => self.expire().await,
                Action::Reconfigure => {
                    let Some(config) = configs.borrow_and_update().clone() else {
                        // No settings means that the zone has been deleted.
                        break;
                    };
                    self.reconfigure(config);
                }
                Action::Stop => {
                    let _slot = self.context.acquire_write_slot().await;
                    self.save().await;
                    return Ok(());
                }
            }
        }

        // The zone has been deleted.
        let _slot = self.context.acquire_write_slot().await;
        let zone = self.zone.clone();
        if let Err(error) = self.context.run_file_job(move |files| files.remove(&zone)).await {
            tracing::warn!(zone = %self.zone, %error, "cannot delete the saved secondary zone");
        }
        Ok(())
    }

    /// Runs a check if one is due. Otherwise waits for a NOTIFY, the refresh timer, or the time to save.
    async fn check_or_wait(&self) -> Action {
        let NextCheck::Later { earliest, due } = self.next_check else {
            let check = RefreshCheck {
                shared: &self.context.shared,
                config: &self.config,
                records: &self.records,
                serial_policy: self.serial_policy,
                wake: &self.handle.wake,
                // Stop waiting for silent primaries well before the zone expires.
                deadline: Instant::now() + self.time_until_expiry() / 2,
            };
            return Action::Apply(check.run().await);
        };
        let notified = async {
            sleep_until(earliest).await;
            self.handle.wake.notified().await;
        };
        let writer = async {
            sleep_until(self.next_save).await;
            self.context.acquire_write_slot().await
        };
        tokio::select! {
            () = notified => Action::Check,
            () = sleep_until(due) => Action::Check,
            slot = writer, if self.unsaved.is_some() => Action::Save(slot),
        }
    }

    fn reconfigure(&mut self, config: SecondaryConfig) {
        let old = std::mem::replace(&mut self.config, config);
        if old == self.config {
            return;
        }
        // A member's generation is derived from its label in the catalog. A new label resets the zone, so any
        // serial is accepted (RFC 9432, 5.4).
        let is_relabeled = old.catalog.is_some()
            && old.catalog == self.config.catalog
            && old.generation != self.config.generation;
        let policy = if is_relabeled {
            SerialPolicy::Any
        } else {
            SerialPolicy::SameOrNewer
        };
        // If an earlier change set a more permissive policy, that policy stays until a transfer succeeds.
        self.serial_policy = self.serial_policy.max(policy);
        self.failures = 0;
        self.next_check = NextCheck::Now;
        self.next_save = Instant::now();
    }

    /// Returns one of the SOA's timers, or `None` if the zone has no records.
    fn soa_timer(&self, field: fn(Timers) -> u32) -> Option<Duration> {
        self.records
            .soa()
            .map(|soa| Duration::from_secs(field(Timers::from_soa(soa)).into()))
    }

    fn time_until_expiry(&self) -> Duration {
        let age = Duration::from_secs(now_s().saturating_sub(self.refreshed_s));
        self.soa_timer(|timers| timers.expire_s)
            .unwrap_or_default()
            .saturating_sub(age)
    }

    /// Processes the result of a check, and schedules the next check.
    #[hearth_service::boxed]
    async fn apply(&mut self, result: Result<Option<TransferredZone>, TransferError>) {
        // `outcome` is the label of the metric, and `pause` is the time until the next check.
        let (outcome, pause) = match result {
            Ok(None) => {
                self.unsaved.get_or_insert(Unsaved::Time);
                ("current", self.record_success())
            }
            Ok(Some(transferred)) => {
                self.records = Arc::new(transferred.records);
                self.serial_policy = SerialPolicy::Newer;
                self.unsaved = Some(Unsaved::Records(self.config.generation));
                self.publish(self.members().await).await;
                if self.config.primaries.len() > 1 {
                    // The first primary to respond may not have had the newest serial, so check again.
                    self.handle.wake.notify_one();
                }
                let outcome = if transferred.is_full { "whole" } else { "changes" };
                (outcome, self.record_success())
            }
            Err(error) => ("failed", self.record_failure(&error)),
        };
        tracing::debug!(zone = %self.zone, outcome, "checked the primaries");
        self.context
            .shared
            .metrics
            .refreshes
            .get_or_create(&RefreshLabels { outcome })
            .inc();
        let now = Instant::now();
        self.next_check = NextCheck::Later {
            earliest: now + MIN_CHECK_INTERVAL,
            due: now + pause,
        };
    }

    /// Records a successful check, and returns the time until the next one.
    fn record_success(&mut self) -> Duration {
        self.failures = 0;
        self.refreshed_s = now_s();
        self.handle.update_status(|status| {
            status.refreshed_s = Some(self.refreshed_s);
            status.problem = None;
        });
        self.soa_timer(|timers| timers.refresh_s)
            .unwrap_or(INITIAL_RETRY_DELAY)
    }

    /// Records a failed check, and returns the time until the next one.
    fn record_failure(&mut self, error: &TransferError) -> Duration {
        if self.failures == 0 {
            tracing::warn!(zone = %self.zone, error = %chain(error), "cannot refresh the secondary zone from any primary");
        }
        self.handle
            .update_status(|status| status.problem = Some(chain(error).to_string()));
        let doublings = self.failures.min(MAX_DOUBLINGS);
        let backed_off = |initial| Backoff::new(initial, Duration::MAX).delay(doublings);
        self.failures = self.failures.saturating_add(1);
        let pause = self
            .soa_timer(|timers| timers.retry_s)
            .unwrap_or(backed_off(INITIAL_RETRY_DELAY));
        // After a timeout, all zones skip the primary for `HOLD_DOWN`. This zone may have failed only because
        // another zone's query timed out, so the pause is limited to a backoff that starts at `HOLD_DOWN`.
        if matches!(error, TransferError::NoResponse(_)) {
            pause.min(backed_off(HOLD_DOWN))
        } else {
            pause
        }
    }

    async fn expire(&mut self) {
        tracing::error!(zone = %self.zone, "the secondary zone expired; its queries are refused");
        self.handle.update_status(|status| {
            status
                .problem
                .get_or_insert_with(|| "the zone has expired".to_owned());
        });
        self.records = Arc::new(SecondaryTree::empty(&self.zone));
        self.unsaved = None;
        self.next_check = NextCheck::Now;
        let new_members = None;
        self.publish(new_members).await;
    }

    /// Returns the members of a catalog zone. Returns `None` if the zone is not a catalog, or is a broken
    /// one, whose previous members stay in place (RFC 9432, 5.1).
    async fn members(&self) -> Option<Members> {
        if !self.config.is_catalog {
            return None;
        }
        let records = self.records.clone();
        let read =
            move || incoming::catalog_members(&records.served().apex, records.tree()).map(Members::from_iter);
        let members = tokio::task::spawn_blocking(read).await.ok()?;
        let problem = members
            .as_ref()
            .err()
            .map(|error| format!("the catalog's list of members is ignored: {error}"));
        if let Some(problem) = &problem {
            tracing::error!(zone = %self.zone, problem, "cannot process the catalog zone");
        }
        self.handle
            .update_status(|status| status.catalog_problem = problem);
        members.ok()
    }

    /// Sends the records to the state task, and waits until they are served or the server stops. If `members`
    /// is `None`, a catalog keeps its current members.
    async fn publish(&self, members: Option<Members>) {
        let (reply, served) = oneshot::channel();
        let zone = RefreshedZone {
            refresh: self.handle.clone(),
            records: self.records.clone(),
            members,
        };
        let sent = self
            .context
            .state_task
            .send(Event::Refreshed { zone, reply })
            .await;
        if sent.is_ok() {
            let _ = served.await;
        }
    }

    /// Loads and serves the saved copy, unless it has expired.
    #[hearth_service::boxed]
    async fn load(&mut self) {
        let zone = self.zone.clone();
        let generation = self.config.generation;
        let slot = self.context.readers.acquire().await;
        let read_result = self
            .context
            .run_file_job(move |files| files.read(&zone, generation))
            .await;
        drop(slot);
        let saved = match read_result {
            Ok(Some(saved)) => saved,
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(zone = %self.zone, error = %chain(&error), "the saved secondary zone is unusable");
                return;
            }
        };
        self.records = Arc::new(saved.records);
        self.refreshed_s = saved.refreshed_s;
        // The copy was transferred with earlier settings, so even an equal serial must be transferred again.
        if saved.is_inherited {
            self.serial_policy = SerialPolicy::SameOrNewer;
        }
        // An expired catalog still defines its members, which expire by their own timers (RFC 9432, 5.1).
        let members = self.members().await;
        if self.time_until_expiry().is_zero() {
            self.records = Arc::new(SecondaryTree::empty(&self.zone));
        }
        self.handle
            .update_status(|status| status.refreshed_s = Some(self.refreshed_s));
        self.publish(members).await;
    }

    async fn save(&mut self) {
        let Some(unsaved) = self.unsaved.take() else {
            return;
        };
        // Do not overwrite the file with a broken catalog: the last usable member list must survive a
        // restart.
        if self.handle.status().catalog_problem.is_some() {
            return;
        }
        let records = self.records.clone();
        let refreshed_s = self.refreshed_s;
        let write = self.context.run_file_job(move |files| match unsaved {
            Unsaved::Time => files.touch(&records.served().apex, refreshed_s),
            Unsaved::Records(generation) => files.write(&records, generation, refreshed_s),
        });
        if let Err(error) = write.await {
            tracing::error!(zone = %self.zone, %error, "cannot save the secondary zone; will retry");
            self.unsaved = Some(match unsaved {
                // The file may be missing, so write all of it next time.
                Unsaved::Time => Unsaved::Records(self.config.generation),
                records @ Unsaved::Records(_) => records,
            });
        } else if matches!(unsaved, Unsaved::Time) {
            // Setting the file's time is cheap, so it does not postpone the next save.
            return;
        }
        self.next_save = Instant::now() + SAVE_INTERVAL;
    }
}

/// Cheap check of the header for whether a message is a NOTIFY request.
pub(crate) fn is_notify(message: &[u8]) -> bool {
    header::opcode(message) == Some(OPCODE_NOTIFY) && header::is_response(message) == Some(false)
}

/// Handles a NOTIFY. It is accepted only from one of the zone's primaries, identified by address or by the
/// zone's TSIG key. Otherwise anyone could make this server query the primaries continuously.
pub(crate) fn handle_notify(shared: &ServerContext, message: &[u8], client: IpAddr, out: &mut Vec<u8>) {
    shared.metrics.notify_received.inc();
    let (tsig_key, signer) = match tsig::check(shared, message, out) {
        TsigCheck::Unsigned => (None, None),
        TsigCheck::Valid(tsig_key, signer) => (Some(tsig_key), Some(signer)),
        TsigCheck::Refused => return,
    };
    let secondaries = shared.secondaries.load();
    let zone = incoming::parse_notify(message);
    let secondary = zone.as_ref().and_then(|zone| secondaries.get(zone));
    let rcode = if let Some(secondary) = secondary {
        let SecondaryConfig { primaries, key, .. } = &secondary.definition;
        let is_from_primary = primaries
            .iter()
            .any(|primary| primary.ip() == client.to_canonical());
        let has_zone_key = tsig_key.is_some_and(|tsig_key| key.as_ref() == Some(tsig_key.key.name()));
        if is_from_primary || has_zone_key {
            shared.remotes.note_notify(client.to_canonical());
            secondary.refresh.wake.notify_one();
            NOERROR
        } else {
            REFUSED
        }
    } else if zone.is_some() {
        // This server is not a secondary of the zone.
        NOTAUTH
    } else {
        FORMERR
    };
    // `refuse` writes an empty reply with any response code, so it also writes the acknowledgement.
    transfer::refuse(message, rcode, out);
    if let Some(mut signer) = signer {
        signer.sign(out, now_s());
    }
}
