//! What the server reports to the monitor. The field names are read by monitors of other releases.

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_core::backup::Cron;
use plasmavmc_core::{Desired, Phase, StorageClass};
use serde_json::{Value, json};

use super::App;
use crate::store::records::{ObservedRecord, VolumeRecord};
use crate::store::{Store, keys};

pub(crate) fn router(app: App) -> Router {
    Router::new()
        .route("/internal/health", get(report))
        .with_state(app)
}

async fn report(ctx: OpContext, State(app): State<App>) -> Result<Json<Value>, ApiError> {
    if ctx.actor().workload().is_none() {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this route requires the monitor's certificate",
        ));
    }
    let store = if ctx.actor().is_service("monitor") {
        &app.0.store
    } else {
        app.in_cluster(&ctx, "cluster.health.get")?
    };
    let nodes = store.nodes().await?;
    let disconnected = nodes
        .iter()
        .filter(|node| !node.alive && node.info.value.schedulable);
    let disconnected: Vec<_> = disconnected.map(|node| &node.name).collect();
    let orphans = store.orphan_vms().await?.len() + store.orphan_volumes().await?.len();
    Ok(Json(json!({
        "disconnected_nodes": disconnected,
        "missing_images": missing_images(&app, store).await?,
        "volumes": volumes(store).await?,
        "failed_vms": failed_vms(store).await?,
        "backups": backups(&app, store).await?,
        "backup_targets": super::backup::health::targets(&app).await?,
        "orphans": orphans,
    })))
}

async fn missing_images(app: &App, store: &Store) -> Result<Vec<String>, ApiError> {
    let images = store.images().await?.into_iter().map(|image| image.value);
    let missing = images.filter(|image| !image.deleting && !app.images().path(&image.sha256).exists());
    let names = missing.map(|image| {
        let name = image
            .dotted_name
            .map_or_else(|| image.name.to_string(), |name| name.to_string());
        match image.project.and_then(|id| app.authorizer().project_by_id(id)) {
            Some(project) => format!("{}/{name}", project.name),
            None => name,
        }
    });
    Ok(names.collect())
}

async fn volumes(store: &Store) -> Result<Vec<Value>, ApiError> {
    let records = store.list_all::<VolumeRecord>(keys::VOLUMES).await?;
    let files = records.into_iter().map(|stored| stored.value).filter(|record| {
        let volume = &record.volume;
        volume.made && !volume.deleting && volume.class != StorageClass::Rbd
    });
    let facts = files.map(|record| {
        let node = record
            .volume
            .node
            .filter(|_| record.volume.class == StorageClass::Local);
        json!({ "id": record.id, "name": format!("{}/{}", record.project, record.name), "node": node })
    });
    Ok(facts.collect())
}

async fn failed_vms(store: &Store) -> Result<Vec<Value>, ApiError> {
    // Observations are much smaller than VM records, and usually none has failed.
    let observations = store.list_all::<ObservedRecord>(keys::OBSERVED).await?;
    if observations
        .iter()
        .all(|observed| observed.value.phase != Phase::Failed)
    {
        return Ok(vec![]);
    }
    let views = store.with_observations(store.list_all(keys::VMS).await?).await?;
    let failed = views
        .iter()
        .filter(|view| view.phase() == Phase::Failed && view.record.value.desired == Desired::Running);
    let facts = failed.map(|view| {
        let (vm, reason) = (
            &view.record.value,
            view.observed.as_ref().map_or("", |seen| &seen.value.reason),
        );
        json!({ "name": format!("{}/{}", vm.project, vm.name), "node": vm.placed.node, "reason": reason })
    });
    Ok(facts.collect())
}

async fn backups(app: &App, store: &Store) -> Result<Vec<Value>, ApiError> {
    // A drill runs no schedule.
    if app.hub().identity().is_drill() {
        return Ok(Vec::new());
    }
    let schedules = store
        .backup_schedules(None)
        .await?
        .into_iter()
        .map(|stored| stored.value);
    let facts = schedules
        .filter(|schedule| schedule.enabled)
        .filter_map(|schedule| {
            let project = app.authorizer().project_by_id(schedule.project_id)?;
            let next = schedule
                .cron
                .parse::<Cron>()
                .ok()?
                .next_after(schedule.handled_at_ms);
            let active = schedule.run.as_ref().filter(|run| !run.finished);
            Some(json!({
                "name": format!("{}/{}", project.name, schedule.name),
                "due_ms": active.map(|run| run.started_at_ms).or(next),
                "following_ms": next,
                "running": active.is_some(),
                "error": schedule.run.as_ref().and_then(|run| run.errors.first()),
            }))
        });
    let of_vms: Vec<Value> = facts.collect();
    let of_cluster = super::backup::cluster::load(store).await?.value.health();
    Ok(of_cluster.into_iter().chain(of_vms).collect())
}
