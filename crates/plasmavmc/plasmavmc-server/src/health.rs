//! The health report that the server gives the monitor. Monitors of other releases read it too, so the JSON
//! field names must not change.
//!
//! [`Backups`] is the server's whole shared state, of which the backup repositories are one part.

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_core::backup::Cron;
use plasmavmc_core::{Desired, Phase, StorageClass};
use plasmavmc_store::jobs::incidents::{INCIDENTS, Incident, IncidentRecord, RETENTION_S};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{ObservedRecord, VmRecord, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, Stored, keys};
use serde_json::{Value, json};

pub(crate) fn router(app: Backups) -> Router {
    Router::new()
        .route("/internal/health", get(report))
        .with_state(app)
}

async fn report(ctx: OpContext, State(app): State<Backups>) -> Result<Json<Value>, ApiError> {
    if ctx.actor().workload().is_none() {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this route requires the monitor's certificate",
        ));
    }
    // The monitor and the machine manager (Kindling) may always read the report. Other workloads need the
    // permission.
    let store = if ctx.actor().is_service("monitor") || ctx.actor().is_service("kindling") {
        app.store()
    } else {
        app.authorize_in_cluster(&ctx, "cluster.health.get")?
    };

    let nodes = store.nodes().await?;
    let disconnected = nodes
        .iter()
        .filter(|node| !node.alive && node.info.value.schedulable);
    let disconnected: Vec<_> = disconnected.map(|node| &node.name).collect();
    // Orphans are VMs, volumes and trash items that belong to no project.
    let orphans = store.orphan_vms().await?.len()
        + store.orphan_volumes().await?.len()
        + plasmavmc_vms::trash::orphaned(&app, store).await?.len();
    let vm_problems = vm_problems(store).await?;
    let volumes = store.list_all::<VolumeRecord>(keys::VOLUMES).await?;
    let incidents = recent_incidents(store).await?;
    let missing_images = missing_images(&app, store).await?;
    let waiting_vms = waiting_vms(store, &nodes).await?;
    let lagging_replicas = lagging_replicas(store).await?;
    let superseded_disks = superseded_disks(&app, store).await?;
    let backup_schedules = schedule_statuses(&app, store).await?;
    let unprotected_ms = unprotected_ms(store, &volumes).await?;
    let backup_targets = plasmavmc_backups::health::targets(&app).await?;
    let backup_integrity = plasmavmc_backups::health::integrity(&app).await?;
    let damaged_copies = crate::damaged_copies::list(store, &volumes).await?;
    let abandoned_nodes = crate::removal::health::abandoned_nodes(store, &nodes, &volumes).await?;
    let removals = crate::removal::health::unfinished(store, &nodes).await?;
    Ok(Json(json!({
        "abandoned_nodes": abandoned_nodes,
        "removals": removals,
        "disconnected_nodes": disconnected,
        "missing_images": missing_images,
        "volumes": volume_entries(&volumes, |class| class != StorageClass::Rbd),
        "rbd_volumes": volume_entries(&volumes, |class| class == StorageClass::Rbd),
        "failed_vms": vm_problems.failed_vms,
        "missing_disks": vm_problems.missing_disks,
        "waiting_vms": waiting_vms,
        "lagging_replicas": lagging_replicas,
        "superseded_disks": superseded_disks,
        "backups": backup_schedules,
        "unprotected_ms": unprotected_ms,
        "failed_jobs": incidents.failed_jobs,
        "ha_restarts": incidents.ha_restarts,
        "backup_targets": backup_targets,
        "backup_integrity": backup_integrity,
        "damaged_copies": damaged_copies,
        "orphans": orphans,
    })))
}

/// Returns how long the oldest VM or volume has gone without a cluster backup, or `None` if cluster backups
/// are scheduled or there is nothing to back up.
async fn unprotected_ms(store: &Store, volumes: &[Stored<VolumeRecord>]) -> Result<Option<i64>, ApiError> {
    let backups = plasmavmc_backups::cluster::load(store).await?.value;
    if backups.schedule.is_some() {
        return Ok(None);
    }
    let vms = store.list_all::<VmRecord>(keys::VMS).await?;
    let creation_times = vms
        .iter()
        .map(|vm| vm.value.created_at_ms)
        .chain(volumes.iter().map(|volume| volume.value.created_at_ms));
    let Some(oldest_ms) = creation_times.min() else {
        return Ok(None);
    };
    let unprotected_since_ms = oldest_ms.max(backups.last_success_at_ms.unwrap_or(0));
    Ok(Some((now_ms() - unprotected_since_ms).max(0)))
}

struct Incidents {
    failed_jobs: Vec<Value>,
    /// Restarts of high-availability (HA) VMs on another node.
    ha_restarts: Vec<Value>,
}

async fn recent_incidents(store: &Store) -> Result<Incidents, ApiError> {
    let mut failed_jobs = Vec::new();
    let mut ha_restarts = Vec::new();
    for Stored { value: record, .. } in store.list_all::<IncidentRecord>(INCIDENTS).await? {
        let at_ms = record.at_ms;
        let project = record.project.map(String::from).unwrap_or_default();
        if now_ms().abs_diff(at_ms) > RETENTION_S * 1000 {
            continue;
        }
        match record.incident {
            Incident::JobFailed {
                kind,
                operation,
                subject,
                error,
            } => failed_jobs.push(json!({
                "at_ms": at_ms, "project": project, "kind": kind, "operation": operation,
                "subject": subject, "error": error,
            })),
            Incident::HaRestart {
                vm,
                name,
                from,
                to,
                replica_age_s,
            } => {
                // `stopped` means that the VM is gone or is no longer meant to run. A VM that is meant to run
                // but has not come up is neither `stopped` nor `running`.
                let mut stopped = true;
                let mut running = false;
                if let Some(view) = store.vm(record.project_id, vm).await?
                    && view.record.value.desired == Desired::Running
                {
                    stopped = false;
                    running = view.phase() == Phase::Running;
                }
                ha_restarts.push(json!({
                    "at_ms": at_ms, "project": project, "vm": name, "from": from, "to": to,
                    "running": running, "stopped": stopped,
                    "replica_age_s": replica_age_s,
                }));
            }
        }
    }
    Ok(Incidents {
        failed_jobs,
        ha_restarts,
    })
}

/// Returns the names of the images whose file is missing on this server.
async fn missing_images(app: &Backups, store: &Store) -> Result<Vec<String>, ApiError> {
    let images = store.images().await?.into_iter().map(|image| image.value);
    let missing = images.filter(|image| !image.deleting && !app.images().path(&image.sha256).exists());
    let names = missing.map(|image| {
        // An image whose name has dots keeps that name in a separate field.
        let name = match &image.dotted_name {
            Some(dotted_name) => dotted_name.to_string(),
            None => image.name.to_string(),
        };
        match image.project.and_then(|id| app.authorizer().project_by_id(id)) {
            Some(project) => format!("{}/{name}", project.name),
            None => name,
        }
    });
    Ok(names.collect())
}

/// Lists the volumes of the selected classes that have been created and are not being deleted.
fn volume_entries(records: &[Stored<VolumeRecord>], is_selected: fn(StorageClass) -> bool) -> Vec<Value> {
    let created = records.iter().map(|stored| &stored.value).filter(|record| {
        let volume = &record.volume;
        volume.provisioned && !volume.deleting && is_selected(volume.class)
    });
    let entries = created.map(|record| {
        let node = match record.volume.class {
            StorageClass::Local => record.volume.node.as_ref(),
            _ => None,
        };
        json!({ "id": record.id, "name": format!("{}/{}", record.project, record.name), "node": node })
    });
    entries.collect()
}

fn vm_entry(vm: &VmRecord, reason: &str) -> Value {
    json!({ "name": format!("{}/{}", vm.project, vm.name), "node": vm.placement.node, "reason": reason })
}

#[derive(Default)]
struct VmProblems {
    /// The VMs that should be running but have failed.
    failed_vms: Vec<Value>,
    /// The missing disks of all VMs.
    missing_disks: Vec<Value>,
}

/// Returns whether the nodes report neither a failed VM nor a missing disk.
async fn all_observations_healthy(store: &Store) -> Result<bool, ApiError> {
    let is_healthy = |observed: &ObservedRecord| {
        observed.phase != Phase::Failed && observed.disks.iter().all(|disks| disks.missing.is_empty())
    };
    let observations = store.list_all::<ObservedRecord>(keys::OBSERVED).await?;
    Ok(observations.iter().all(|observed| is_healthy(&observed.value)))
}

async fn vm_problems(store: &Store) -> Result<VmProblems, ApiError> {
    let mut problems = VmProblems::default();
    // Fast path: observations are much smaller than VM records, and usually all are healthy.
    if all_observations_healthy(store).await? {
        return Ok(problems);
    }

    let vms = store.list_all::<VmRecord>(keys::VMS).await?;
    for view in store.with_observations(vms).await? {
        // These VMs are reported with their node.
        if view.is_on_removed_node() {
            continue;
        }
        let vm = &view.record.value;
        let missing_disks = view.missing_disk_messages();
        if vm.desired != Desired::Deleted {
            problems
                .missing_disks
                .extend(missing_disks.iter().map(|reason| vm_entry(vm, reason)));
        }
        // A VM with missing disks is already reported above.
        if view.phase() == Phase::Failed && vm.desired == Desired::Running && missing_disks.is_empty() {
            let reason = view.current_observation().map_or("", |observed| &observed.reason);
            problems.failed_vms.push(vm_entry(vm, reason));
        }
    }
    Ok(problems)
}

/// Returns the HA VMs that should be running, but must wait for their node to come back because a restart on
/// another node would leave data behind.
async fn waiting_vms(store: &Store, nodes: &[NodeSnapshot]) -> Result<Vec<Value>, ApiError> {
    let mut entries = Vec::new();
    for node in nodes.iter().filter(|node| !node.alive) {
        let planned_shutdown = store.is_shut_down(&node.name).await?;
        // "Movable" VMs are those that may be restarted on another node.
        for view in store.movable_on(&node.name).await? {
            let vm = &view.record.value;
            if vm.desired == Desired::Running
                && !view.is_on_removed_node()
                && let Some(reason) = vm.failover_blocker(planned_shutdown)
            {
                entries.push(vm_entry(vm, reason));
            }
        }
    }
    Ok(entries)
}

async fn lagging_replicas(store: &Store) -> Result<Vec<Value>, ApiError> {
    let vms = store.list_all::<VmRecord>(keys::VMS).await?;
    let mut entries = Vec::new();
    for Stored { value: vm, .. } in &vms {
        if let Some(replication) = &vm.disks.replication
            && replication.is_lagging(now_ms())
        {
            let node = &replication.node;
            let minutes = replication.age_ms(now_ms()) / 60_000;
            let mut reason = match replication.last {
                Some(_) => format!("its replica on {node} is {minutes} minutes old"),
                None => format!("it has no replica on {node} after {minutes} minutes"),
            };
            if let Some(error) = &replication.error {
                reason = format!("{reason}: {error}");
            }
            entries.push(vm_entry(vm, &reason));
        }
    }
    Ok(entries)
}

/// Returns the disks that went to the trash because their VM was restarted on another node.
async fn superseded_disks(app: &Backups, store: &Store) -> Result<Vec<Value>, ApiError> {
    let items = plasmavmc_vms::trash::superseded(store).await?;
    let mut entries = Vec::new();
    for Stored { value: item, .. } in &items {
        if let Some(project) = app.authorizer().project_by_id(item.project_id)
            && let Some(vm) = &item.vm
        {
            let name = format!("{}/{}", project.name, vm.name);
            entries.push(json!({ "id": item.id, "name": name, "node": item.node() }));
        }
    }
    Ok(entries)
}

/// Returns the status of the cluster backup schedule and of each enabled VM backup schedule.
async fn schedule_statuses(app: &Backups, store: &Store) -> Result<Vec<Value>, ApiError> {
    // Backup schedules do not run in a drill, a cluster that was restored as a test.
    if app.hub().identity().is_drill() {
        return Ok(Vec::new());
    }
    let all_projects = None;
    let mut vm_schedules = Vec::new();
    for Stored { value: schedule, .. } in store.backup_schedules(all_projects).await? {
        if schedule.enabled
            && let Some(project) = app.authorizer().project_by_id(schedule.project_id)
            && let Ok(cron) = schedule.cron.parse::<Cron>()
        {
            // Every run that was due by `handled_at_ms` has been started or skipped.
            let next_run_ms = cron.next_after(schedule.handled_at_ms);
            let active_run = schedule.run.as_ref().filter(|run| !run.finished);
            // `due_ms` is the time of the oldest run that has not finished: the active one, or else the next.
            let due_ms = match active_run {
                Some(run) => Some(run.started_at_ms),
                None => next_run_ms,
            };
            vm_schedules.push(json!({
                "name": format!("{}/{}", project.name, schedule.name),
                "due_ms": due_ms,
                "following_ms": next_run_ms,
                "running": active_run.is_some(),
                "error": schedule.run.as_ref().and_then(|run| run.errors.first()),
            }));
        }
    }
    let cluster_schedule = plasmavmc_backups::cluster::load(store).await?.value.health();
    Ok(cluster_schedule.into_iter().chain(vm_schedules).collect())
}
