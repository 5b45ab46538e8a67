//! Background tasks that keep the policy snapshot current. The snapshot is this process's copy of the
//! authorization records in Chainfire, the cluster's key-value store.
//!
//! One task lists and watches those records. Another runs a *freshness check* once a second, to prove that no
//! change is missing. Every policy change writes [`POLICY_KEY`], so a linearizable read of that key gives the
//! revision that the snapshot must have reached. If the snapshot does not reach it, the watch has silently
//! stalled, and the records are reloaded.
//!
//! An idle service checks only every other second. The limits on the snapshot's age stay the same.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use chainfire_client::{Client, ListWatchUpdate, WatchEvent};
use hearth_service::clock::{since_epoch, until_tick};
use hearth_service::tasks::{Kind, Tasks};

use crate::records::{POLICY_KEY, PUBLIC_PREFIX};
use crate::{Authorizer, MAX_STALE_MUTATION, Snapshot};

/// How long [`Authorizer::start`] waits for the first snapshot.
pub(crate) const FIRST_LOAD_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_PERIOD: Duration = Duration::from_secs(1);
const IDLE_CHECK_PERIOD: Duration = Duration::from_secs(2);
/// A service is idle after this long without a request and without a slow or failed check.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The minimum pause between two scheduled freshness checks.
const MIN_CHECK_PAUSE: Duration = Duration::from_millis(250);
/// A check that succeeds resets the snapshot's age to the time that the check took. A snapshot that is older
/// than this right after a check therefore shows that the check was slow or failed.
const SLOW_CHECK_AGE: Duration = MIN_CHECK_PAUSE;
/// The minimum interval between the checks that [`refresh`] triggers.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout of the read in a freshness check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the watch may lag behind a freshness check before the snapshot is reloaded.
const MAX_LAG: Duration = Duration::from_secs(3);
/// The revision that makes a Chainfire read return the current value.
const LATEST_REVISION: i64 = 0;
/// Pause after a failed load.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) fn spawn(client: Client, authorizer: Authorizer, tasks: &Tasks) {
    tasks.spawn("aegis-snapshot", Kind::Critical, {
        let client = client.clone();
        let authorizer = authorizer.clone();
        let tasks = tasks.clone();
        async move {
            tokio::select! {
                () = watch_policy(&client, &authorizer) => {}
                () = tasks.stopping() => {}
            }
            Ok(())
        }
    });
    let stop = tasks.clone();
    tasks.spawn("aegis-freshness", Kind::Critical, async move {
        tokio::select! {
            () = check_freshness_forever(&client, &authorizer) => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

/// Loads the snapshot and applies every later change. Loads it again when a freshness check asks for that.
async fn watch_policy(client: &Client, authorizer: &Authorizer) {
    let mut updates = client.list_watch(PUBLIC_PREFIX);
    let mut is_loaded = false;
    loop {
        let sent_at = Instant::now();
        let update = tokio::select! {
            update = updates.next() => update,
            // Never restart a load that is in progress, or a slow one would never finish.
            () = authorizer.inner.reload.notified(), if is_loaded => {
                tracing::warn!("the policy watch missed changes; reloading");
                updates.reset();
                is_loaded = false;
                continue;
            }
        };
        // After an error, the next update is a new load.
        is_loaded = update.is_ok();
        match update {
            Ok(ListWatchUpdate::Snapshot(listing)) => {
                let mut snapshot = Snapshot::empty();
                for kv in &listing.kvs {
                    snapshot.apply(&kv.key_text(), Some(&kv.value));
                }
                snapshot.set_revision(listing.revision);
                authorizer.replace(snapshot);
                authorizer.mark_verified(sent_at, listing.revision);
                tracing::debug!(revision = listing.revision, "the policy snapshot is loaded");
            }
            Ok(ListWatchUpdate::Events { revision, events }) => apply_events(authorizer, revision, &events),
            Err(error) => {
                tracing::warn!(%error, "cannot load the policy snapshot; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn apply_events(authorizer: &Authorizer, revision: i64, events: &[WatchEvent]) {
    if events.is_empty() {
        return;
    }
    let changes: Vec<_> = events
        .iter()
        .map(|event| match event {
            WatchEvent::Put { kv, .. } => (kv.key_text(), Some(kv.value.as_ref())),
            WatchEvent::Delete { key, .. } => (String::from_utf8_lossy(key), None),
        })
        .collect();
    authorizer.apply(
        revision,
        changes.iter().map(|(key, value)| (key.as_ref(), *value)),
    );
}

async fn check_freshness_forever(client: &Client, authorizer: &Authorizer) {
    let client = client.with_deadline(CHECK_TIMEOUT);
    let mut progress = authorizer.inner.progress.subscribe();
    let mut schedule = CheckSchedule {
        last_busy_at: Instant::now(),
    };
    loop {
        let sent_at = Instant::now();
        match client.get_at(POLICY_KEY, LATEST_REVISION).await {
            Ok(outcome) => {
                let last_change_revision = outcome.kv.map_or(0, |kv| kv.mod_revision);
                let caught_up = progress
                    .wait_for(|progress| progress.applied >= last_change_revision && progress.is_loaded());
                let has_caught_up = tokio::time::timeout(MAX_LAG, caught_up).await.is_ok();
                if has_caught_up {
                    authorizer.mark_verified(sent_at, outcome.revision);
                } else if is_first_load_complete(authorizer) {
                    // The watch has stalled.
                    authorizer.inner.reload.notify_one();
                }
            }
            Err(error) => tracing::debug!(%error, "the freshness of the policy cannot be proven now"),
        }

        // Wait until the next check is due, or until a request asks for one.
        let last_check = CheckReport {
            was_used: authorizer.inner.used.swap(false, Ordering::Relaxed),
            snapshot_age: authorizer.staleness().unwrap_or(Duration::MAX),
        };
        let pause = schedule.next_pause(Instant::now(), since_epoch(), last_check);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            // A request is waiting for a certain revision.
            () = authorizer.inner.check_now.notified() => {}
            // A request has called `refresh`. Unauthenticated clients can cause that, so the rate is limited.
            () = authorizer.inner.refresh.notified() => {
                tokio::time::sleep(MIN_REFRESH_INTERVAL.saturating_sub(sent_at.elapsed())).await;
            }
        }
    }
}

/// The snapshot has no age until it has been loaded.
fn is_first_load_complete(authorizer: &Authorizer) -> bool {
    authorizer.staleness().is_some()
}

/// Waits until the snapshot has every change that was committed before this call. Concurrent calls share one
/// freshness check.
///
/// Returns `false` if that takes longer than `MAX_LAG`. If the snapshot is already stale, as in a Chainfire
/// outage, returns `false` without waiting.
pub(crate) async fn refresh(authorizer: &Authorizer) -> bool {
    let called_at = Instant::now();
    let is_stale = authorizer
        .verified_at()
        .is_none_or(|at| at.elapsed() > MAX_STALE_MUTATION);
    if is_stale {
        return false;
    }
    let mut progress = authorizer.inner.progress.subscribe();
    authorizer.inner.refresh.notify_one();
    // Only a check that was sent after this call proves anything. The value of `progress` is not needed: each
    // successful check updates it, and so wakes this wait.
    let is_verified_since_call = || authorizer.verified_at().is_some_and(|at| at >= called_at);
    let verified = progress.wait_for(|_| is_verified_since_call());
    tokio::time::timeout(MAX_LAG, verified).await.is_ok()
}

/// The state of the snapshot at the end of a freshness check.
#[derive(Clone, Copy)]
struct CheckReport {
    /// Whether a request has used the snapshot since the previous check.
    was_used: bool,
    snapshot_age: Duration,
}

/// Decides when the next freshness check is due.
struct CheckSchedule {
    /// When the service last handled a request or had a slow or failed check.
    last_busy_at: Instant,
}

impl CheckSchedule {
    /// Returns the pause between the check that has just ended and the next one. `wall_clock` is the time
    /// since the Unix epoch.
    ///
    /// All services check on the full second of the wall clock, so that their reads share one round of Raft
    /// messages.
    fn next_pause(&mut self, now: Instant, wall_clock: Duration, last_check: CheckReport) -> Duration {
        let CheckReport {
            was_used,
            snapshot_age,
        } = last_check;
        let was_idle = now - self.last_busy_at >= IDLE_AFTER;
        let was_slow_or_failed = snapshot_age > SLOW_CHECK_AGE;
        if was_used || was_slow_or_failed {
            self.last_busy_at = now;
        }
        if was_idle && was_slow_or_failed {
            // An idle service skips every other check, so its snapshot is a second older than a busy
            // service's would be. Retry immediately to make up for that.
            Duration::ZERO
        } else if was_idle && !was_used {
            until_tick(wall_clock, IDLE_CHECK_PERIOD)
        } else {
            // Wait for the first full second after the minimum pause.
            MIN_CHECK_PAUSE + until_tick(wall_clock + MIN_CHECK_PAUSE, CHECK_PERIOD)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fast, successful check, with no request since the previous one.
    const QUIET: CheckReport = CheckReport {
        was_used: false,
        snapshot_age: Duration::ZERO,
    };
    const AFTER_REQUEST: CheckReport = CheckReport {
        was_used: true,
        ..QUIET
    };
    const FAILED: CheckReport = CheckReport {
        snapshot_age: Duration::from_secs(4),
        ..QUIET
    };

    #[test]
    fn checks_align_to_full_seconds_after_a_minimum_pause() {
        for (wall_clock_ms, pause_ms) in [
            (7_000, 1000),
            (7_003, 997),
            (7_749, 251),
            // From here on, the minimum pause of 250 ms reaches second 8, so the check waits for second 9.
            (7_750, 1250),
            (7_999, 1001),
        ] {
            let now = Instant::now();
            let mut schedule = CheckSchedule { last_busy_at: now };
            let pause = schedule.next_pause(now, Duration::from_millis(wall_clock_ms), QUIET);
            assert_eq!(pause, Duration::from_millis(pause_ms), "{wall_clock_ms}");
        }
    }

    #[test]
    fn only_an_idle_service_skips_checks() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let mut schedule = CheckSchedule { last_busy_at: start };
        for (at_s, last_check, pause_s) in [
            (8, QUIET, 1),
            // Idle after ten seconds.
            (10, QUIET, 2),
            // A request makes the service busy for another ten.
            (12, AFTER_REQUEST, 1),
            (20, QUIET, 1),
            (22, QUIET, 2),
            // A failed check of an idle service is retried at once.
            (26, FAILED, 0),
            // That failure has made the service busy, so the next one waits for the usual second.
            (26, FAILED, 1),
            (28, QUIET, 1),
        ] {
            let pause = schedule.next_pause(start + seconds(at_s), seconds(at_s), last_check);
            assert_eq!(pause, seconds(pause_s), "at {at_s} s");
        }
    }
}
