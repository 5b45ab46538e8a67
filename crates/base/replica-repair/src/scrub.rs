//! Reads a replica's files back: before they are opened, at intervals, and at once after a failure.
//!
//! A failed read or write only raises a suspicion. The replica counts as damaged once a file fails its
//! checksum, so a full disk or a bug never starts a rebuild.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_disk::durable;
use hearth_node::damage::{REPAIR_FILE, Repair, RepairObstacle, RepairPhase};
use hearth_scrub::{CheckError, DutyCycle, Reader};
use hearth_service::tasks::chain;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::archive::allocated_bytes;
use crate::replace::{self, Cluster};
use crate::{LOG_DIR, STATE_DIR};

/// While this file exists, a start checks all files first. A failure may end the process before it has found
/// the cause, and the storage libraries abort on some damage.
const CHECK_REQUEST_FILE: &str = "check-at-start";
/// A replica with at most this much state is always checked in full before it is opened.
const SMALL_STATE_BYTES: u64 = 128 << 20;
/// The delay of the first scrub. No schedule is stored, so each start is followed by one.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(10);
/// How often a damaged replica that keeps serving looks for a majority.
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How often such a replica reads its files again, in case the damage has gone.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The shortest pause after a suspicion that was not confirmed.
const MIN_SUSPICION_PAUSE: Duration = Duration::from_secs(5);

/// Checks and mends a service's small files during a scrub.
type SmallFileCheck = Arc<dyn Fn(&Reader) -> std::io::Result<()> + Send + Sync>;

/// The reason why a damaged replica stops.
#[derive(Debug, thiserror::Error)]
#[error("{0}; stopping, so that the next start rebuilds this replica from the others")]
pub struct DamageFound(String);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Zero turns the periodic scrubs off.
    interval: Duration,
    is_damaged: AtomicBool,
    is_suspected: AtomicBool,
    suspicion: Notify,
}

/// Checks the files of one replica. Clones share their state.
#[derive(Clone, Debug)]
pub struct Scrubber(Arc<Inner>);

/// Ends a check on a blocking thread when its future is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn verify(dir: &Path, reader: &Reader) -> Result<(), CheckError> {
    raft_host::verify_log(&dir.join(LOG_DIR), reader)?;
    kv_engine::verify(&dir.join(STATE_DIR), reader)
}

impl Scrubber {
    #[must_use]
    pub fn new(dir: &Path, interval: Duration) -> Self {
        let repair = Repair::load(dir).ok().flatten();
        let is_damaged = repair.is_some_and(|repair| repair.phase == RepairPhase::Damaged);
        Self(Arc::new(Inner {
            dir: dir.to_owned(),
            interval,
            is_damaged: is_damaged.into(),
            is_suspected: false.into(),
            suspicion: Notify::new(),
        }))
    }

    /// Whether the replica is known to be damaged. Other replicas must not count it as intact.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.0.is_damaged.load(Ordering::Relaxed)
    }

    /// Whether the replica is small enough to be checked in full at every start.
    #[must_use]
    pub fn is_small(&self) -> bool {
        allocated_bytes(&self.0.dir.join(STATE_DIR)) <= SMALL_STATE_BYTES
    }

    /// Checks the closed files, and then calls `open`. It reads all files if `is_thorough` or after a failure.
    /// A replica that is known to be damaged is opened although a table or a log entry cannot be read.
    ///
    /// # Errors
    /// Returns damage that the check has found, or the error of `open`.
    pub fn check_and_open<T, E: From<CheckError>>(
        &self,
        is_thorough: bool,
        open: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let dir = &self.0.dir;
        let is_requested = dir.join(CHECK_REQUEST_FILE).exists();
        if (is_thorough || is_requested) && !self.is_damaged() {
            verify(dir, &Reader::Closed)?;
        } else {
            raft_host::verify_log_tail(&dir.join(LOG_DIR))?;
            if dir.join(STATE_DIR).exists() {
                self.request_check_at_start();
            }
        }
        let opened = open()?;
        self.cancel_check_at_start();
        Ok(opened)
    }

    /// Makes the next start check all files. That is only a precaution, so a full disk may prevent it.
    fn request_check_at_start(&self) {
        let _ = durable::write(&self.0.dir.join(CHECK_REQUEST_FILE), b"", 0o666);
    }

    /// Lets the next start open the files without checking all of them.
    pub fn cancel_check_at_start(&self) {
        let _ = durable::remove_file(&self.0.dir.join(CHECK_REQUEST_FILE));
    }

    /// Starts a scrub at full speed, because the storage has failed.
    pub fn suspect(&self) {
        if !self.0.is_suspected.swap(true, Ordering::Relaxed) {
            self.request_check_at_start();
            self.0.suspicion.notify_one();
        }
    }

    /// Reads all files once.
    async fn scrub(&self, pace: Option<DutyCycle>, small_files: &SmallFileCheck) -> Result<(), CheckError> {
        let cancel = CancelOnDrop(Arc::default());
        let reader = Reader::Open {
            pace,
            is_cancelled: cancel.0.clone(),
        };
        let dir = self.0.dir.clone();
        let small_files = small_files.clone();
        let check = tokio::task::spawn_blocking(move || {
            if let Err(error) = small_files(&reader) {
                tracing::warn!(%error, "cannot replace a damaged file");
            }
            verify(&dir, &reader)
        });
        let outcome = check.await;
        outcome.unwrap_or_else(|error| Err(CheckError::from_io(&self.0.dir, std::io::Error::other(error))))
    }

    /// Scrubs until a file is damaged, and returns the description of that damage.
    pub async fn find_damage(&self) -> String {
        self.scrub_until_damaged(&(Arc::new(|_: &Reader| Ok(())) as SmallFileCheck))
            .await
    }

    async fn scrub_until_damaged(&self, small_files: &SmallFileCheck) -> String {
        let interval = self.0.interval;
        let mut delay = FIRST_SCRUB_DELAY.min(interval);
        loop {
            let periodic = async {
                sleep(delay).await;
                self.scrub(Some(DutyCycle::LOCAL_DISK), small_files).await
            };
            let outcome = tokio::select! {
                outcome = periodic, if !interval.is_zero() => outcome,
                () = self.0.suspicion.notified() => self.check_suspicion(small_files).await,
            };
            delay = match outcome {
                Ok(()) => interval,
                Err(damage @ CheckError::Damaged { .. }) => {
                    self.0.is_damaged.store(true, Ordering::Relaxed);
                    self.request_check_at_start();
                    return damage.to_string();
                }
                Err(error) => {
                    tracing::warn!(error = chain(&error), "a scrub did not finish");
                    hearth_scrub::poll_interval(interval)
                }
            };
        }
    }

    async fn check_suspicion(&self, small_files: &SmallFileCheck) -> Result<(), CheckError> {
        let started = Instant::now();
        let outcome = self.scrub(None, small_files).await;
        if matches!(outcome, Err(CheckError::Damaged { .. })) {
            return outcome;
        }
        // A failure that keeps recurring must not keep the disk busy.
        let pause = DutyCycle::LOCAL_DISK.pause_for(started.elapsed());
        sleep(pause.max(MIN_SUSPICION_PAUSE)).await;
        self.clear_suspicion();
        outcome
    }

    fn clear_suspicion(&self) {
        self.cancel_check_at_start();
        self.0.is_suspected.store(false, Ordering::Relaxed);
    }

    /// Scrubs the running replica. Returns once it is damaged and the others can do without it. Until then it
    /// keeps serving, because its checksums turn every read of damaged data into an error.
    ///
    /// Each scrub also calls `small_files`, which mends the files that can be replaced locally.
    pub async fn guard(
        &self,
        cluster: &impl Cluster,
        small_files: impl Fn(&Reader) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> DamageFound {
        let small_files: SmallFileCheck = Arc::new(small_files);
        loop {
            if !self.is_damaged() {
                let reason = self.scrub_until_damaged(&small_files).await;
                while let Err(error) = replace::record_damage(&self.0.dir, &reason) {
                    tracing::error!(error = chain(&error), "{reason}");
                    sleep(RECHECK_INTERVAL / 10).await;
                }
            }
            tokio::select! {
                reason = self.wait_for_majority(cluster) => return DamageFound(reason),
                () = self.wait_until_intact(&small_files) => {}
            }
            tracing::warn!("all files pass their checks again");
            self.clear_suspicion();
            self.0.is_damaged.store(false, Ordering::Relaxed);
        }
    }

    /// Waits until the other replicas can do without this one, and returns the description of its damage.
    async fn wait_for_majority(&self, cluster: &impl Cluster) -> String {
        let dir = &self.0.dir;
        loop {
            if let Ok(Some(repair)) = Repair::load(dir) {
                match cluster.assess(&repair).await {
                    Ok(None) if repair.replaced.is_none() => replace::report(dir, &RepairObstacle::Removed),
                    Ok(_) => return repair.reason,
                    Err(obstacle) => replace::report(dir, &obstacle),
                }
            }
            sleep(MAJORITY_POLL_INTERVAL).await;
        }
    }

    /// Waits until the damage has gone, as after a compaction or a repair of the disk, and removes its record.
    async fn wait_until_intact(&self, small_files: &SmallFileCheck) {
        let dir = &self.0.dir;
        let mut delay = FIRST_SCRUB_DELAY;
        loop {
            sleep(delay).await;
            delay = RECHECK_INTERVAL;
            let is_intact = self.scrub(Some(DutyCycle::LOCAL_DISK), small_files).await.is_ok();
            // A removal that was asked for may still take effect, so that repair must go on.
            let is_committed = |repair: Repair| repair.replaced.is_some() || repair.is_unusable;
            let may_end = Repair::load(dir).is_ok_and(|repair| !repair.is_some_and(is_committed));
            if is_intact && may_end && durable::remove_file(&dir.join(REPAIR_FILE)).is_ok() {
                return;
            }
        }
    }
}
