//! The task that carries out rollouts. It runs in every Kindling, and sleeps unless a rollout is running.
//!
//! The driver is elected, and every write compares its term and the record's revision. A driver that has lost
//! its term can therefore not record a restart, and so does not request one.

use std::time::Duration;

use chainfire_client::{Leadership, Lease, Stored, TableError, WatchCache};
use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use hearth_service::tasks::{Kind, Tasks, chain};
use hearth_types::Name;
use kindling_client::rollout::{RolloutError, RolloutStep};
use tokio::time::{Instant, sleep, timeout};

use super::executor::{Executor, has_local_files, local_files};
use super::record::RolloutRecord;
use super::step::{Observation, advance};
use super::store::{self, CURRENT, DRIVER_KEY};
use crate::app::App;

/// How long a lost driver delays the rollout.
const LEASE_TTL_S: i64 = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn spawn_driver(app: App, tasks: &Tasks) {
    // A restore drill is a trial copy of the cluster, and must not restart the real machines.
    if app.identity.is_drill() {
        return;
    }
    let stop = tasks.clone();
    tasks.spawn("rollout", Kind::Background, async move {
        let mut was_failing = false;
        loop {
            let outcome = run_once(&app, &stop).await;
            // Log only the first of consecutive failures.
            if !was_failing && let Err(error) = &outcome {
                tracing::warn!(error = %chain(error), "cannot watch or continue the rollout; retrying");
            }
            was_failing = outcome.is_err();
            let is_stopping = timeout(POLL_INTERVAL, stop.stopping()).await.is_ok();
            if is_stopping {
                return Ok(());
            }
        }
    });
}

/// Waits for a running rollout, and is a candidate for its driver until the rollout or the lease ends.
async fn run_once(app: &App, tasks: &Tasks) -> Result<(), ApiError> {
    let mut cache = WatchCache::new(store::table(&app.store));
    let record = tokio::select! {
        record = wait_for_start(&mut cache) => record?,
        () = tasks.stopping() => return Ok(()),
    };
    // The files may still arrive, so the caller checks again. Ending a rollout needs none, and they may be lost.
    if record.needs_files() && !has_local_files(app, &record) && !record.is_cancelling {
        let mut checked = record.clone();
        checked.end_if_stale(app.store.cluster_id().await?, now_s());
        if checked.is_running() {
            return Ok(());
        }
    }

    let lease = app.store.client().lease_grant(LEASE_TTL_S).await;
    let lease = lease.map_err(TableError::from)?;
    let mut keep_alive = lease.keep_alive_in(tasks);
    let outcome = tokio::select! {
        outcome = Box::pin(campaign_and_drive(app, &lease, &record.id)) => outcome,
        outcome = wait_for_end(&mut cache, &record.id) => outcome,
        () = keep_alive.lost() => Ok(()),
        () = tasks.stopping() => Ok(()),
    };
    // This lets the next driver start at once. Otherwise the lease expires.
    let _ = timeout(REVOKE_TIMEOUT, lease.revoke()).await;
    outcome
}

fn running(cache: &WatchCache<RolloutRecord>) -> Option<&RolloutRecord> {
    let record = &cache.records().get(CURRENT)?.value;
    record.is_running().then_some(record)
}

async fn wait_for_start(cache: &mut WatchCache<RolloutRecord>) -> Result<RolloutRecord, ApiError> {
    loop {
        cache.refresh().await?;
        if let Some(record) = running(cache) {
            return Ok(record.clone());
        }
    }
}

/// Resolves when the rollout has ended, so that a cancellation also interrupts a long copy.
async fn wait_for_end(cache: &mut WatchCache<RolloutRecord>, id: &str) -> Result<(), ApiError> {
    while running(cache).is_some_and(|record| record.id == id) {
        cache.refresh().await?;
    }
    Ok(())
}

async fn campaign_and_drive(app: &App, lease: &Lease, id: &str) -> Result<(), ApiError> {
    let election = app.store.client().election(DRIVER_KEY);
    let leadership = election.campaign(lease, app.config.node.as_str()).await;
    let mut driver = Driver {
        app,
        leadership: leadership.map_err(TableError::from)?,
        cluster_id: app.store.cluster_id().await?,
        step: None,
        step_began: Instant::now(),
        refusal: None,
    };
    tracing::info!(id, "this node drives the rollout");
    loop {
        match store::load(&app.store).await? {
            Some(stored) if stored.value.id == id && stored.value.is_running() => driver.turn(stored).await?,
            _ => return Ok(()),
        }
    }
}

struct Driver<'a> {
    app: &'a App,
    leadership: Leadership,
    cluster_id: u64,
    /// The machine and step of the last turn.
    step: Option<(Name, RolloutStep)>,
    /// When this driver first saw that step. Time without a driver does not count against a timeout.
    step_began: Instant,
    /// The refusal of the last request, until it is recorded.
    refusal: Option<RolloutError>,
}

impl Driver<'_> {
    /// Observes the current machine once, and records what follows from that.
    async fn turn(&mut self, stored: Stored<RolloutRecord>) -> Result<(), ApiError> {
        let record = &stored.value;
        let mut next = record.clone();
        next.end_if_stale(self.cluster_id, now_s());
        let mut request = None;
        if next.is_running() {
            let observation = self.observe(record).await;
            request = advance(&mut next, observation, self.step_began.elapsed());
        }
        if next != *record && !self.store(&stored, &mut next).await? {
            sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        self.refusal = None;
        if let (Some(request), Some(progress)) = (request, next.current()) {
            tracing::info!(node = %progress.node, target = %next.target, ?request, "rollout");
            let executor = Executor {
                app: self.app,
                record: &next,
                progress,
            };
            self.refusal = executor.send(request).await.err();
        }
        if next.machines == record.machines {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn observe(&mut self, record: &RolloutRecord) -> Observation {
        let Some(progress) = record.current() else {
            return Observation::Completed;
        };
        let step = Some((progress.node.clone(), progress.step));
        if self.step != step {
            self.step = step;
            self.step_began = Instant::now();
        }
        if let Some(refusal) = &self.refusal {
            return Observation::Refused(refusal.clone());
        }
        let executor = Executor {
            app: self.app,
            record,
            progress,
        };
        executor.observe().await
    }

    /// Replaces `stored` with `next`. Returns `false` if the record or the driver has changed meanwhile.
    async fn store(
        &self,
        stored: &Stored<RolloutRecord>,
        next: &mut RolloutRecord,
    ) -> Result<bool, ApiError> {
        next.updated_s = now_s();
        if !next.is_running() {
            let error = next.error.as_ref().map(|error| error.message.as_str());
            tracing::info!(id = next.id, state = ?next.state, error, "the rollout ends");
            // A node deletes an image's files when it stages them. This one may only have passed them on.
            if next.kind.is_os() {
                for path in local_files(self.app, next) {
                    let _ = tokio::fs::remove_file(path).await;
                }
            }
        }
        store::replace(
            &self.app.store,
            stored.revision,
            next,
            Some(self.leadership.guard()),
        )
        .await
    }
}
