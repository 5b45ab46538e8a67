//! Starts the server's background tasks, and dispatches each kind of job to the code that runs it.
//!
//! [`Backups`] is the server's whole shared state, of which the backup repositories are one part. Its `hub`
//! is the side that serves the nodes' agents.

use futures::future::BoxFuture;
use hearth_service::error::ApiError;
use plasmavmc_backups::jobs::context::Job as BackupJob;
use plasmavmc_backups::{Backups, cluster};
use plasmavmc_hub::edge::placement;
use plasmavmc_hub::image_replication::ImageReplicator;
use plasmavmc_store::WriteSet;
use plasmavmc_store::background::{BackgroundTask, Next, Term};
use plasmavmc_store::db::deferred;
use plasmavmc_store::jobs::{Outcome, Task};
use plasmavmc_vms::dispatch::queue;
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::image::create;
use plasmavmc_vms::image::download::{self, redact_urls};
use plasmavmc_vms::jobs::runner::{self, Executor};
use plasmavmc_vms::jobs::{Job, Success};
use plasmavmc_vms::node::drain;
use plasmavmc_vms::reconcile;
use plasmavmc_vms::vm::{expiry, failover};

/// Starts the tasks that run on every replica, including the election that starts the leader's tasks.
pub(crate) fn spawn(app: &Backups, images: &ImageReplicator) {
    let client = app.store().client();
    // The image replicator knows the address at which the other replicas reach this server.
    let own_address = images.address;
    let hub = app.hub();
    let leader_app = app.clone();
    let mut tasks = vec![
        BackgroundTask::election(
            client,
            app.tasks(),
            own_address,
            Box::new(move |term| leader_tasks(&leader_app, term)),
        ),
        BackgroundTask::cache("node cache", client, Box::new(app.nodes().clone())),
        BackgroundTask::cache("firewall cache", client, Box::new(hub.firewall().clone())),
        BackgroundTask::cache("external address cache", client, Box::new(hub.edge().clone())),
        BackgroundTask::cache("host network cache", client, hub.host_networks().updater()),
        hub.firewall().announcer(),
        crate::removal::task(app),
    ];
    tasks.extend(images.background_tasks(app.tasks(), app.config().scrub_interval()));
    tasks.extend(plasmavmc_backups::background_tasks(app, own_address));
    for task in tasks {
        task.spawn(client, app.tasks());
    }
}

/// Returns the tasks that run only on the elected leader, for the duration of its term.
fn leader_tasks(app: &Backups, term: &Term) -> Vec<BackgroundTask> {
    let mut tasks = vec![
        runner::task(app, term, Box::new(JobDispatcher(app.clone()))),
        reconcile::task(app, term),
        failover::task(app.store(), app.nodes(), term),
        drain::task(app, term),
        expiry::task(app, term),
        deferred_deletions(app),
        placement::task(app.store(), app.hub().edge(), app.nodes(), term),
    ];
    tasks.extend(plasmavmc_backups::leader_tasks(app, term));
    tasks
}

/// Returns the task that deletes the resources that are marked for deletion and no longer used.
fn deferred_deletions(app: &Backups) -> BackgroundTask {
    let period = std::time::Duration::from_secs(app.config().sweep_s.max(1));
    BackgroundTask::new("deferred deletions", app.clone(), |app| {
        Box::pin(async {
            // A failure with one kind must not keep the others from being deleted.
            let all_projects = None;
            let groups_result =
                plasmavmc_networks::security_deferred::delete_unused(app.store(), all_projects).await;
            let networks_result =
                plasmavmc_networks::network_deferred::delete_unused(app.store(), all_projects).await;
            let placement_result = plasmavmc_vms::vm::group::delete_unused(app.store(), all_projects).await;
            plasmavmc_vms::image::delete_retired(app, deferred::IMAGES).await?;
            groups_result.and(networks_result).and(placement_result)?;
            Ok(Next::Idle)
        })
    })
    .every(period)
    .max_backoff(period)
}

struct JobDispatcher(Backups);

impl Executor for JobDispatcher {
    fn attempt<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<Option<Success>, ApiError>> {
        Box::pin(async move {
            // Most jobs yield only a result message. The arms that return early also decide which writes are
            // committed with the result.
            let message = match &job.record.task {
                Task::Backup(_) | Task::Verify | Task::Restore(_) => {
                    let success = BackupJob::new(&self.0, job)?.attempt().await?;
                    return Ok(Some(success));
                }
                Task::CreateImage { request, key } => create::run(job, request, key).await?,
                Task::DownloadImage { request, key } => download::run(job, request, key).await?,
                Task::Drain { node } => drain::run(job, node).await?,
                Task::ClusterBackup { .. } => cluster::job::run(&self.0, job).await?,
                Task::ClusterRestore { item } => cluster::restore::import::run(&self.0, job, *item).await?,
                Task::Request { .. } => return queue::run(job).await,
                // An upload or download runs in its HTTP request, not in the job runner.
                Task::Transfer(_) => {
                    return Err(precondition("only its request can carry this job out"));
                }
            };
            Ok(Some((message, WriteSet::default())))
        })
    }

    fn clean_up<'a>(
        &'a self,
        job: &'a Job,
        outcome: &'a mut Outcome,
    ) -> BoxFuture<'a, Result<WriteSet, ApiError>> {
        Box::pin(async move {
            match (&job.record.task, outcome) {
                (Task::Backup(_) | Task::Restore(_), outcome) => {
                    return BackupJob::new(&self.0, job)?.clean_up(outcome).await;
                }
                (Task::ClusterBackup { .. }, outcome) => {
                    cluster::job::clean_up(&self.0, job, outcome).await?
                }
                (Task::DownloadImage { request, .. }, Err(error)) => redact_urls(request, error),
                _ => {}
            }
            Ok(WriteSet::default())
        })
    }
}
