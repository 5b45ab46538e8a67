//! The job runner. One server holds its election, starts what the records ask for, and stops it when it loses the lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chainfire_client::{Client, Compare, WatchOptions};
use futures::future::BoxFuture;
use hearth_service::error::ApiError;
use hearth_service::tasks::chain;
use hearth_types::Name;
use plasmavmc_store::backups::{self, JobRecord, ScheduleRecord, Task};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::watch::changed;
use plasmavmc_store::{StoreError, Stored, while_doing};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use uuid::Uuid;

use super::attempt::Job;
use crate::{Backups, cluster, garbage, scheduler};

/// Seconds after which a silent runner is replaced.
const LEASE_S: i64 = 10;
const RETRY: Duration = Duration::from_secs(2);
/// Backups that run at once. As many restores and verifications run beside them, so neither kind waits for the other.
const MAX_RUNNING: usize = 3;
const MINUTE_MS: i64 = 60_000;

/// Runs until it is dropped.
pub async fn run(app: &Backups, address: SocketAddr) {
    // Without this, the lease expires.
    let _ = depose_predecessor(app.store().client(), address).await;
    loop {
        if let Err(error) = lead(app, address).await {
            tracing::warn!(error = %chain(&error), "the backup job runner was interrupted; retrying");
        }
        sleep(RETRY).await;
    }
}

/// A runner with this server's address is dead, because this process has its port. Its jobs need not wait for its lease.
async fn depose_predecessor(client: &Client, address: SocketAddr) -> Result<(), chainfire_client::Error> {
    match client.get(backups::LEADER).await? {
        Some(runner) if runner.value == address.to_string() => client.lease_revoke(runner.lease).await,
        _ => Ok(()),
    }
}

async fn lead(app: &Backups, address: SocketAddr) -> Result<(), StoreError> {
    let client = app.store().client();
    // A cluster without targets needs no election.
    let targets = client
        .list(backups::TARGETS)
        .await
        .map_err(while_doing("listing backup targets"))?;
    let options = WatchOptions::prefix(backups::TARGETS).from_revision(targets.revision + 1);
    if targets.kvs.is_empty() && !changed(&mut client.watch_with(options)).await {
        return Ok(());
    }
    let lease = client
        .lease_grant(LEASE_S)
        .await
        .map_err(while_doing("taking a lease"))?;
    let mut alive = lease.keep_alive_in(app.tasks());
    let election = client.election(backups::LEADER);
    let leadership = tokio::select! {
        won = election.campaign(&lease, address.to_string()) => won.map_err(while_doing("campaigning"))?,
        () = alive.lost() => return Ok(()),
    };
    tracing::info!("this server runs the backup jobs");
    let leader = leadership.guard();
    let mut runner = Runner {
        app,
        leader: leader.clone(),
        tasks: JoinSet::new(),
        running: BTreeMap::new(),
    };
    tokio::select! {
        () = runner.run() => Ok(()),
        () = Box::pin(cluster::run(app, &leader)) => Ok(()),
        () = alive.lost() => Ok(()),
        lost = leadership.lost() => lost.map_err(while_doing("leading")),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Job(Uuid),
    CleanUp(Uuid),
    Garbage(Name),
}

struct Runner<'a> {
    app: &'a Backups,
    leader: Compare,
    /// Dropping this aborts all work.
    tasks: JoinSet<()>,
    running: BTreeMap<Work, AbortHandle>,
}

impl Runner<'_> {
    async fn run(&mut self) {
        let client = self.app.store().client().clone();
        loop {
            let revision = match self.reconcile().await {
                Ok(revision) => revision,
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot read the backup jobs");
                    sleep(RETRY).await;
                    continue;
                }
            };
            let mut watcher =
                client.watch_with(WatchOptions::prefix(backups::ALL).from_revision(revision + 1));
            let next_minute =
                Duration::from_millis((MINUTE_MS - now_ms().rem_euclid(MINUTE_MS)).unsigned_abs());
            let healthy = tokio::select! {
                watching = changed(&mut watcher) => watching,
                Some(ended) = self.tasks.join_next() => !ended.is_err_and(|error| error.is_panic()),
                () = sleep(next_minute) => true,
            };
            if !healthy {
                sleep(RETRY).await;
            }
        }
    }

    /// Returns a revision that is not newer than anything it has read.
    async fn reconcile(&mut self) -> Result<i64, ApiError> {
        // Before the records are read, so that they include all that finished work has written.
        self.running.retain(|_, task| !task.is_finished());
        let (app, store) = (self.app, self.app.store());
        let revision = store
            .client()
            .list(backups::TARGETS)
            .await
            .map_err(while_doing("reading the revision"))?
            .revision;
        let (schedules, jobs) = (
            store.backup_schedules(None).await?,
            store.backup_jobs(None).await?,
        );
        self.start_jobs(&jobs);
        if app.repositories.is_drill() {
            return Ok(revision);
        }
        for schedule in &schedules {
            if let Err(error) = scheduler::advance(app, &self.leader, schedule, &jobs).await {
                tracing::warn!(schedule = %schedule.value.name, error = %chain(&error), "cannot advance a backup schedule");
            }
        }
        for (target, mut marks) in garbage::marked(store).await? {
            marks.retain(|(namespace, _)| !is_in_use(&target, namespace, &jobs, &schedules));
            if !marks.is_empty() {
                let app = app.clone();
                self.start(
                    Work::Garbage(target.clone()),
                    Box::pin(async move { garbage::collect(&app, &target, marks).await }),
                );
            }
        }
        Ok(revision)
    }

    /// Starts jobs in the order of their age, one per VM at a time.
    fn start_jobs(&mut self, jobs: &[JobRecord]) {
        let is_backup = |job: &JobRecord| matches!(job.task, Task::Backup(_));
        let mut busy_vms = BTreeSet::new();
        for job in jobs {
            let is_first = matches!(job.task, Task::Verify) || busy_vms.insert(job.vm);
            let handle = || Job::new(self.app.clone(), self.leader.clone(), job.clone());
            match (self.running.get(&Work::Job(job.id)), &job.outcome) {
                (Some(task), Some(_)) => task.abort(),
                (Some(_), None) => {}
                (None, Some(_)) => self.start(Work::CleanUp(job.id), Box::pin(handle().clean_up())),
                (None, None) => {
                    let same_kind = jobs.iter().filter(|other| is_backup(other) == is_backup(job));
                    let running = same_kind.filter(|other| self.running.contains_key(&Work::Job(other.id)));
                    if is_first && running.count() < MAX_RUNNING {
                        self.start(Work::Job(job.id), Box::pin(handle().run()));
                    }
                }
            }
        }
    }

    fn start(&mut self, work: Work, future: BoxFuture<'static, Result<(), ApiError>>) {
        if self.running.contains_key(&work) {
            return;
        }
        let name = work.clone();
        let task = self.tasks.spawn(async move {
            if let Err(error) = future.await {
                tracing::warn!(work = ?name, error = %chain(&error), "backup work was interrupted; retrying");
                sleep(RETRY).await;
            }
        });
        self.running.insert(work, task);
    }
}

/// A collection reads the whole namespace and locks out backups, so it waits for the end of a schedule's run.
fn is_in_use(
    target: &Name,
    namespace: &str,
    jobs: &[JobRecord],
    schedules: &[Stored<ScheduleRecord>],
) -> bool {
    let writes = |job: &JobRecord| {
        matches!(job.task, Task::Backup(_)) && job.target == *target && job.namespace == namespace
    };
    let runs = |Stored { value: schedule, .. }: &Stored<ScheduleRecord>| {
        schedule.is_running() && schedule.target == *target && schedule.project_id.to_string() == namespace
    };
    jobs.iter().any(writes) || schedules.iter().any(runs)
}
