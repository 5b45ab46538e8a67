//! State shared by the tasks of the guard (the node's fencing agent), and the task that writes it to the
//! state file. The node agent reads that file before it starts a highly available (HA) guest, and a restarted
//! guard resumes from it. HA guests are also called *movable*.
//!
//! A *proof* is evidence that HA guests may keep running: a lease renewal, or a poll of Chainfire's members
//! (a *round*) which shows that they have no quorum. The file stores the time of the last proof as
//! `basis_ms`. The time since then sets the fencing *level*: run, pause or kill. The *enforcer* thread
//! applies the level to the HA guests.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_disk::durable;
use plasmavmc_client::guard::{self, GuardState, Members, StoppedProcess};
use plasmavmc_core::fence::{FenceTimings, Guard, GuardInput, Level, MemberResponse};
use plasmavmc_hypervisor::{ProcessIdentity, host_boot_id};
use tokio::sync::Notify;

use crate::clock::now_ms;
use crate::watchdog::Watchdog;

/// Delay before a failed write of the state file is retried.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Inner {
    /// The fencing state machine.
    guard: Guard,
    /// Guests that the guard has paused.
    paused: Vec<ProcessIdentity>,
    movable_guests: usize,
    /// The level that the enforcer applied last.
    applied_level: Level,
    guests_killed: u64,
    /// Why the last lease request failed. Empty after a successful one.
    lease_error: String,
    members: Members,
}

/// The fencing state machine and related state. The lock is never held during I/O, so it cannot block the
/// enforcer.
#[derive(Debug)]
pub(crate) struct Shared {
    inner: Mutex<Inner>,
    /// Notified when the contents of the state file may have changed.
    changed: Notify,
    /// Notified when the lease is granted or renewed.
    pub(crate) renewed: Notify,
    boot_id: String,
    pub(crate) timings: FenceTimings,
    pub(crate) watchdog: Watchdog,
}

/// The fencing status that `GET /status` reports.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct FencingStatus {
    pub(crate) level: &'static str,
    pub(crate) lease_held: bool,
    pub(crate) fenced: bool,
    pub(crate) without_proof_ms: Option<u64>,
    pub(crate) movable_guests: usize,
    #[serde(rename = "guests_still")]
    pub(crate) guests_paused: usize,
    pub(crate) guests_killed: u64,
    /// Why the lease is not held. Empty while it is.
    #[serde(rename = "trouble")]
    pub(crate) lease_error: String,
    pub(crate) watchdog: String,
}

impl Shared {
    /// Resumes from the state file if a previous guard wrote it during this boot, and starts afresh
    /// otherwise.
    pub(crate) fn open(data_dir: &Path, timings: FenceTimings, watchdog: Watchdog) -> Self {
        let boot_id = host_boot_id();
        let previous = guard::read_state(data_dir).filter(|state| state.boot_id == boot_id);
        let previous = previous.unwrap_or_default();
        let paused = previous.stopped.iter().map(|process| ProcessIdentity {
            pid: process.pid,
            start_ticks: process.start_ticks,
            boot_id: boot_id.clone(),
        });
        let inner = Inner {
            guard: Guard::new(timings, previous.basis_ms, previous.held_since_ms),
            paused: paused.collect(),
            movable_guests: 0,
            // This field is only reported in the status. The enforcer's first tick replaces it.
            applied_level: Level::Kill,
            guests_killed: 0,
            lease_error: "Chainfire has not been queried yet".to_owned(),
            members: previous.members,
        };
        Self {
            inner: Mutex::new(inner),
            changed: Notify::new(),
            renewed: Notify::new(),
            boot_id,
            timings,
            watchdog,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn handle_input(&self, input: GuardInput) {
        let mut inner = self.lock();
        if matches!(input, GuardInput::Held { .. }) {
            inner.lease_error.clear();
            self.renewed.notify_one();
        }
        inner.guard.handle_input(input, now_ms());
        self.changed.notify_one();
    }

    pub(crate) fn record_round(&self, began_ms: u64, responses: &[MemberResponse]) {
        self.lock().guard.record_round(began_ms, now_ms(), responses);
        self.changed.notify_one();
    }

    pub(crate) fn set_members(&self, members: Members) {
        self.lock().members = members;
        self.changed.notify_one();
    }

    pub(crate) fn members(&self) -> Members {
        self.lock().members.clone()
    }

    pub(crate) fn set_lease_error(&self, error: String) {
        self.lock().lease_error = error;
    }

    pub(crate) fn may_acquire(&self, fenced: bool, movable_alive: usize) -> bool {
        self.lock().guard.may_acquire(fenced, movable_alive)
    }

    /// Returns the time since the last lease renewal was sent, ignoring proofs from rounds. `None` if this
    /// process holds no lease.
    pub(crate) fn without_renewal_ms(&self) -> Option<u64> {
        let renewed_ms = self.lock().guard.renewed_ms()?;
        Some(now_ms().saturating_sub(renewed_ms))
    }

    /// Returns whether the enforcer found any HA guests.
    pub(crate) fn has_guests(&self) -> bool {
        self.lock().movable_guests > 0
    }

    /// Returns the current fencing level.
    pub(crate) fn level(&self) -> Level {
        self.lock().guard.level(now_ms())
    }

    /// Returns the current fencing level and the guests that the guard has paused.
    pub(crate) fn level_and_paused(&self) -> (Level, Vec<ProcessIdentity>) {
        let inner = self.lock();
        (inner.guard.level(now_ms()), inner.paused.clone())
    }

    /// Stores the results of one enforcer tick.
    pub(crate) fn record_enforcement(
        &self,
        level: Level,
        paused: Vec<ProcessIdentity>,
        movable_guests: usize,
        killed: u64,
    ) {
        let mut inner = self.lock();
        if inner.paused != paused {
            self.changed.notify_one();
        }
        inner.applied_level = level;
        inner.paused = paused;
        inner.movable_guests = movable_guests;
        inner.guests_killed += killed;
    }

    pub(crate) fn status(&self) -> FencingStatus {
        let watchdog = self.watchdog.status();
        let inner = self.lock();
        let now = now_ms();
        let level = match inner.applied_level {
            Level::Run => "run",
            Level::Pause => "pause",
            Level::Kill => "kill",
        };
        // The lease is reported as held only while the last renewal is recent enough to start a guest.
        let lease_held = inner.guard.may_start_until_ms().is_some_and(|until| now < until);
        let lease_error = if !lease_held && inner.lease_error.is_empty() {
            "Chainfire is slow to confirm the renewal"
        } else {
            inner.lease_error.as_str()
        };
        FencingStatus {
            level,
            lease_held,
            fenced: inner.guard.is_fenced(),
            without_proof_ms: inner.guard.without_proof_ms(now),
            movable_guests: inner.movable_guests,
            guests_paused: inner.paused.len(),
            guests_killed: inner.guests_killed,
            lease_error: lease_error.to_owned(),
            watchdog,
        }
    }

    /// Returns the contents of the state file.
    fn state(&self) -> GuardState {
        let inner = self.lock();
        GuardState {
            format: guard::FORMAT,
            boot_id: self.boot_id.clone(),
            basis_ms: inner.guard.last_proof_ms(),
            start_until_ms: inner.guard.may_start_until_ms(),
            held_since_ms: inner.guard.held_since_ms(),
            members: inner.members.clone(),
            stopped: inner
                .paused
                .iter()
                .map(|process| StoppedProcess {
                    pid: process.pid,
                    start_ticks: process.start_ticks,
                })
                .collect(),
        }
    }
}

/// Rewrites the state file whenever the state changes. Never returns.
///
/// A failed write is logged once and retried. Until it succeeds, the agent sees no fresh renewal and starts
/// no movable guest.
pub(crate) async fn persist_state(shared: Arc<Shared>, data_dir: PathBuf) {
    let mut last_written = GuardState::default();
    let mut failing = false;
    loop {
        let state = shared.state();
        if state != last_written {
            let dir = data_dir.clone();
            let snapshot = state.clone();
            let write = tokio::task::spawn_blocking(move || write_state_file(&dir, &snapshot));
            let outcome = write
                .await
                .unwrap_or_else(|join_error| Err(io::Error::other(join_error)));
            match outcome {
                Ok(()) => {
                    last_written = state;
                    failing = false;
                }
                Err(error) if !failing => {
                    failing = true;
                    tracing::error!(%error, "cannot write the guard's state; highly available guests cannot start");
                }
                // The failure is already logged.
                Err(_) => {}
            }
        }
        if failing {
            tokio::time::sleep(WRITE_RETRY_INTERVAL).await;
        } else {
            shared.changed.notified().await;
        }
    }
}

/// Replaces the state file, atomically unless the disk is full. The file is not synced, because its contents
/// are invalid after a reboot.
fn write_state_file(dir: &Path, state: &GuardState) -> io::Result<()> {
    let temp_path = dir.join(format!("{}.part", guard::STATE_FILE));
    let path = dir.join(guard::STATE_FILE);
    let bytes = serde_json::to_vec(state).map_err(io::Error::other)?;
    let replaced =
        std::fs::write(&temp_path, &bytes).and_then(|()| durable::rename_volatile(&temp_path, &path));
    match replaced {
        // Fall back to an in-place write: a restarted guard that read an outdated file would kill the HA
        // guests at once. If that write fails too, report the original error.
        Err(error) if is_disk_full(&error) => overwrite(&path, bytes).map_err(|_| error),
        outcome => outcome,
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Overwrites a JSON file with a single write into its existing block. Shorter JSON is padded with spaces.
fn overwrite(path: &Path, mut json: Vec<u8>) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    json.resize(json.len().max(length), b' ');
    file.write_all(&json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_updated_on_a_full_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = GuardState::default();
        write_state_file(directory.path(), &state).unwrap();
        // Writing the temporary file now fails with ENOSPC. The state first grows, then shrinks.
        std::os::unix::fs::symlink("/dev/full", directory.path().join("guard.json.part")).unwrap();
        for basis_ms in [Some(123_456_789), None] {
            state.basis_ms = basis_ms;
            write_state_file(directory.path(), &state).unwrap();
            assert_eq!(guard::read_state(directory.path()).as_ref(), Some(&state));
        }
    }

    #[test]
    fn only_a_state_of_this_boot_and_a_known_format_is_resumed() {
        let directory = tempfile::tempdir().unwrap();
        for (boot_id, format, is_resumed) in [
            (host_boot_id(), guard::FORMAT, true),
            ("an earlier boot".to_owned(), guard::FORMAT, false),
            (host_boot_id(), guard::FORMAT + 1, false),
        ] {
            let previous = GuardState {
                format,
                boot_id,
                basis_ms: Some(1),
                stopped: vec![StoppedProcess {
                    pid: 4711,
                    start_ticks: 1,
                }],
                ..GuardState::default()
            };
            write_state_file(directory.path(), &previous).unwrap();
            let no_watchdog = Watchdog::open(Path::new(""));
            let state = Shared::open(
                directory.path(),
                plasmavmc_core::fence::DEFAULT_TIMINGS,
                no_watchdog,
            )
            .state();
            assert_eq!(state.basis_ms.is_some(), is_resumed, "{previous:?}");
            assert_eq!(state.stopped == previous.stopped, is_resumed, "{previous:?}");
            assert_eq!(state.start_until_ms, None, "only a renewal allows a start");
        }
    }
}
