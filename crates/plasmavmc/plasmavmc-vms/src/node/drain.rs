//! Node drains. A job migrates the VMs off a draining node, a few at a time. After the node's maintenance, a
//! task on the leader migrates them back. A VM that cannot move yet is retried, so capacity that becomes
//! available later is used.
//!
//! A *cordoned* node is not `schedulable`: it gets no new VMs. A node's *maintenance record* lists the VMs
//! that are to return to it. The record's `returning` flag is set when the maintenance ends.

use std::time::Duration;

use chainfire_client::Compare;
use hearth_service::clock::next_tick;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::{Desired, Phase};
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, RESYNC_INTERVAL, Term};
use plasmavmc_store::jobs::{CLUSTER, JOBS, Task};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::node::maintenance::{MaintenanceRecord, maintenance_write};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, WriteSet, encode, keys, unchanged};

use crate::App;
use crate::error::precondition;
use crate::jobs::{Job, cluster_project, new_job};
use crate::vm::migrate::Migrator;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent migrations per node. They share the node's network bandwidth.
const MAX_CONCURRENT_MIGRATIONS: usize = 2;
/// Delay before a VM's failed migration is retried.
const RETRY_DELAY_MS: i64 = 30_000;

/// The name recorded as the requester of these migrations.
pub(crate) const ACTOR: &str = "drain";

fn drain_migrator(app: &App) -> Migrator<'_> {
    Migrator {
        store: app.store(),
        nodes: app.nodes(),
        actor: ACTOR,
    }
}

pub fn task(app: &App, term: &Term) -> BackgroundTask {
    BackgroundTask::new(
        "node maintenance",
        (app.clone(), term.guard.clone()),
        |(app, leader)| Box::pin(pass(app, leader)),
    )
    .on_keys(&[keys::MAINTENANCE, JOBS])
    .on_signal(app.nodes().subscribe())
    .every(RESYNC_INTERVAL)
    .at_most_every(POLL_INTERVAL)
}

/// Queues a job for each draining node that has VMs but no job. This happens if an older server started the
/// drain, or a VM arrived after the node was emptied.
async fn queue_missing_drains(app: &App) -> Result<(), ApiError> {
    let store = app.store();
    for node in app.nodes().draining() {
        let mut job_writes = begin(store, &node.name, ACTOR).await?;
        let already_has_job = job_writes.writes.is_empty();
        if already_has_job || store.vms_on(&node.name).await?.is_empty() {
            continue;
        }
        let still_draining = unchanged(&keys::node_info(&node.name), node.info.revision);
        job_writes.guards.push(still_draining);
        store.commit("queueing a drain", job_writes).await?;
    }
    Ok(())
}

/// Queues missing drain jobs, and returns VMs to nodes whose maintenance is over. `leader` is a transaction
/// condition that holds only while this server is the leader.
async fn pass(app: &App, leader: &Compare) -> PassResult {
    let store = app.store();
    queue_missing_drains(app).await?;

    let maintenances = store.maintenances().await?;
    // Keep polling for as long as any node has a maintenance record.
    let next = if maintenances.is_empty() {
        Next::Idle
    } else {
        Next::Again
    };
    // An error on one node must not delay the others, so the first error is returned at the end.
    let mut first_error = None;
    for (node, record) in maintenances {
        if let Err(error) = advance_return(&drain_migrator(app), &node, &record, leader).await {
            first_error.get_or_insert(error);
        }
    }
    match first_error {
        Some(error) => Err(error),
        None => Ok(next),
    }
}

/// Returns the writes that queue a drain job for a node. They are empty if it already has one.
pub async fn begin(store: &Store, node: &Name, requested_by: &str) -> Result<WriteSet, ApiError> {
    let task = Task::Drain { node: node.clone() };
    let jobs = store.jobs(Some(CLUSTER)).await?;
    if jobs
        .records()
        .any(|job| job.task == task && job.outcome.is_none())
    {
        return Ok(WriteSet::default());
    }
    let mut change = new_job(&cluster_project(), requested_by, task).queue(node)?;
    change.guards.extend(jobs.guards);
    Ok(change)
}

/// Returns the writes that stop draining a node. The node stays cordoned.
pub async fn stop(store: &Store, node: &Name) -> Result<WriteSet, ApiError> {
    let key = keys::node_info(node);
    let mut change = WriteSet::default();
    if let Some(NodeSnapshot { mut info, .. }) = store.node(node).await? {
        info.value.draining = false;
        change.guards.push(unchanged(&key, info.revision));
        change.writes.push(encode(&key, &info.value)?);
    }
    Ok(change)
}

/// Runs a drain job until the node is empty.
#[hearth_service::boxed]
pub async fn run(job: &Job, name: &Name) -> Result<String, ApiError> {
    let migrator = drain_migrator(&job.app);
    loop {
        let vms = migrator.store.vms_on(name).await?;
        if vms.is_empty() {
            return Ok(format!("node {name} has no VMs"));
        }
        let node = match migrator.store.node(name).await? {
            Some(node) if node.info.value.draining => node,
            _ => return Err(precondition(format!("node {name} is no longer being drained"))),
        };

        let mut in_progress = vms
            .iter()
            .filter(|view| view.record.value.migration.is_some())
            .count();
        let mut detail = format!("VMs left: {}", vms.len());
        for view in &vms {
            if in_progress >= MAX_CONCURRENT_MIGRATIONS
                || !is_settled(migrator.store, view).await?
                || migration_failed_recently(migrator.store, view).await?
            {
                continue;
            }
            match try_migrate_away(&migrator, job, view, &node).await? {
                DrainStep::Started => in_progress += 1,
                DrainStep::Busy => {}
                DrainStep::CannotMove(reason) => {
                    let vm = &view.record.value;
                    detail = format!(
                        "VMs left: {}; {}/{} cannot move: {}",
                        vms.len(),
                        vm.project,
                        vm.name,
                        reason
                    );
                }
            }
        }
        job.step("migrating", Some(detail)).await?;
        next_tick(POLL_INTERVAL).await;
    }
}

/// The result of trying to move one VM off a draining node.
enum DrainStep {
    Started,
    /// The VM is busy or has just changed. The next round tries again.
    Busy,
    /// Holds the reason, for the user.
    CannotMove(String),
}

async fn try_migrate_away(
    migrator: &Migrator<'_>,
    job: &Job,
    view: &VmView,
    source: &NodeSnapshot,
) -> Result<DrainStep, ApiError> {
    if let Some(reason) = migrator.blocking_reason(view, source).await? {
        return Ok(DrainStep::CannotMove(reason));
    }
    let guards = job.guards().await?;
    let requested_node = None;
    Ok(match migrator.begin(view, source, requested_node, guards).await {
        Ok(true) => DrainStep::Started,
        Ok(false) => DrainStep::Busy,
        Err(error) => DrainStep::CannotMove(error.message),
    })
}

/// Migrates VMs back to a node if its maintenance is over. VMs that have returned or cannot return are
/// removed from the maintenance record.
async fn advance_return(
    migrator: &Migrator<'_>,
    name: &Name,
    record: &Stored<MaintenanceRecord>,
    leader: &Compare,
) -> Result<(), ApiError> {
    let store = migrator.store;
    let is_maintenance_over = record.value.returning;
    // The node should be cordoned during the maintenance, and schedulable afterwards. If an administrator
    // has changed that, or has deleted the node, the return is cancelled.
    let node = store.node(name).await?;
    let node_as_expected = node.filter(|node| node.info.value.schedulable == is_maintenance_over);
    let Some(node) = node_as_expected else {
        return delete_maintenance(store, name, record, leader).await;
    };
    if !is_maintenance_over || !node.alive {
        return Ok(());
    }

    let mut remaining = record.value.clone();
    let mut free_slots = MAX_CONCURRENT_MIGRATIONS;
    for (vm, project) in &record.value.vms {
        if free_slots == 0 {
            break;
        }
        let status = match store.vm(*project, *vm).await? {
            Some(view) => migrate_back(migrator, &view, name, leader).await?,
            None => ReturnStatus::Over,
        };
        if status == ReturnStatus::Pending {
            free_slots -= 1;
        } else {
            remaining.vms.remove(vm);
        }
    }

    if remaining.vms.is_empty() {
        return delete_maintenance(store, name, record, leader).await;
    }
    if remaining != record.value {
        let change = maintenance_write(name, record.revision, Some(&remaining))?;
        store.advance_maintenance(change, leader.clone()).await?;
    }
    Ok(())
}

async fn delete_maintenance(
    store: &Store,
    node: &Name,
    record: &Stored<MaintenanceRecord>,
    leader: &Compare,
) -> Result<(), ApiError> {
    let no_record = None;
    let change = maintenance_write(node, record.revision, no_record)?;
    store.advance_maintenance(change, leader.clone()).await?;
    Ok(())
}

/// How far a VM is with its return to a node after maintenance.
#[derive(PartialEq, Eq)]
enum ReturnStatus {
    /// The VM is migrating, or its migration must be tried again.
    Pending,
    /// The VM is back, or will not come back.
    Over,
}

/// Starts migrating a VM back to `home` if it can.
async fn migrate_back(
    migrator: &Migrator<'_>,
    view: &VmView,
    home: &Name,
    leader: &Compare,
) -> Result<ReturnStatus, ApiError> {
    let vm = &view.record.value;
    if vm.migration.is_some() {
        return Ok(ReturnStatus::Pending);
    }
    let source = migrator.store.node(&vm.placement.node).await?;
    let Some(source) = source.filter(|source| source.name != *home) else {
        // The VM is back, or its node no longer exists.
        return Ok(ReturnStatus::Over);
    };

    let give_up = |reason: &str| {
        tracing::warn!(vm = %vm.id, node = %home, why = reason, "the VM does not return after maintenance");
        ReturnStatus::Over
    };
    if let Some(reason) = migrator.blocking_reason(view, &source).await? {
        return Ok(give_up(&reason));
    }
    if migration_failed_recently(migrator.store, view).await? {
        return Ok(give_up("its migration failed"));
    }
    if !is_settled(migrator.store, view).await? {
        return Ok(ReturnStatus::Pending);
    }
    match migrator
        .begin(view, &source, Some(home), vec![leader.clone()])
        .await
    {
        // The return is pending whether the migration has started or must be tried again.
        Ok(_) => Ok(ReturnStatus::Pending),
        Err(error) if error.kind == ErrorKind::ResourceExhausted => Ok(give_up(&error.message)),
        Err(error) => Err(error),
    }
}

/// Whether a VM is steadily running or stopped, with no open operation. A VM that is starting or stopping is
/// moved afterwards, so that the migration does not interrupt a user's request.
async fn is_settled(store: &Store, view: &VmView) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    let is_running = view.phase() == Phase::Running && vm.desired == Desired::Running;
    let is_steady = is_running || view.is_off();
    if !is_steady || vm.migration.is_some() {
        return Ok(false);
    }
    let open_operations = store.open_operations(vm.project_id, vm.operation).await?;
    Ok(open_operations.is_empty())
}

async fn migration_failed_recently(store: &Store, view: &VmView) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    let Some(last) = vm.operation else {
        return Ok(false);
    };
    let Some(Stored { value: operation, .. }) = store.operation(vm.project_id, last.id).await? else {
        return Ok(false);
    };
    let is_failed_migration = operation.migration.is_some() && operation.error.is_some();
    let is_recent = |ended_at_ms: i64| now_ms() - ended_at_ms < RETRY_DELAY_MS;
    Ok(is_failed_migration && operation.ended_at_ms.is_some_and(is_recent))
}
