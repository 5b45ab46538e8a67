//! The REST API that starts, shows and cancels rollouts.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use chainfire_client::{Retry, Update};
use feature_tables::FeatureLevel;
use futures::StreamExt as _;
use hearth_api::{Json, routes};
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use kindling_client::release::Release;
use kindling_client::rollout::{Rollout, RolloutCancellation, RolloutKind, RolloutRequest, RolloutStatus};
use utoipa_axum::router::OpenApiRouter;

use super::executor::has_local_files;
use super::machines::{self, Machine};
use super::plan::{self, Candidate, PlanContext};
use super::record::RolloutRecord;
use super::store;
use crate::app::{App, unknown_node};
use crate::release::compatibility;
use crate::release::http::{client_for, ensure_chainfire_grants_leases};
use crate::store::ABSENT_REVISION;

/// Maximum number of machines that are asked for their systems at once.
const CONCURRENT_SURVEYS: usize = 32;

pub(crate) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(show_rollout, start_rollout))
        .routes(routes!(cancel_rollout))
}

/// Get rollout
///
/// Returns the running or the last upgrade, rollback or OS update.
#[utoipa::path(get, path = "/v1/rollout", tag = "releases", responses((status = 200, body = RolloutStatus)))]
async fn show_rollout(ctx: OpContext, State(app): State<App>) -> Result<Json<RolloutStatus>, ApiError> {
    // `hearth status` on a node that has joined uses the certificate of its Chainfire member.
    let is_reader = |service| ctx.actor().is_service(service);
    if !["kindling", "monitor", "chainfire"].into_iter().any(is_reader) {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
    }
    let mut status = RolloutStatus::default();
    if let Some(stored) = store::load(&app.store).await? {
        status.rollout = Some(store::view(&app.store, &stored.value).await?);
    }
    Ok(Json(status))
}

/// Start rollout
///
/// Upgrades, rolls back or reboots one machine at a time, and stops at the first that fails. Upload the files first. Repeating the request returns the running rollout.
#[utoipa::path(post, path = "/v1/rollout", tag = "releases", request_body = RolloutRequest,
    responses((status = 202, body = Rollout), (status = 409, description = "Another rollout is running"),
        (status = 412, description = "A file was not uploaded, the release cannot read the cluster's records, or a reboot would cost the quorum")))]
async fn start_rollout(
    ctx: OpContext,
    State(app): State<App>,
    headers: HeaderMap,
    Json(request): Json<RolloutRequest>,
) -> Result<(StatusCode, Json<Rollout>), ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    let target = plan::validate(&request)?;
    let rollout = match &request.source {
        Some(source) if *source != app.config.node => {
            let response = client_for(&app, source, &headers)
                .await?
                .start_rollout(&request)
                .await;
            response.map_err(|error| machines::peer_error(source.as_str(), error))?
        }
        _ => Box::pin(start(&app, ctx.actor().name(), &request, target)).await?,
    };
    Ok((StatusCode::ACCEPTED, Json(rollout)))
}

/// Cancel rollout
///
/// Stops the rollout once its current machine is back in service. The machines that it has changed stay so. For a failed rollout, ends the finding `rollout-failed`.
#[utoipa::path(post, path = "/v1/rollout/cancel", tag = "releases", request_body = RolloutCancellation,
    responses((status = 200, body = Rollout), (status = 404, description = "The cluster has had no rollout")))]
async fn cancel_rollout(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<RolloutCancellation>,
) -> Result<Json<Rollout>, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    let cancel = |record: Option<RolloutRecord>| {
        let mut record =
            record.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the cluster has had no rollout"))?;
        record.cancel(request.force);
        Ok::<_, ApiError>((Update::Put(record.clone()), record))
    };
    let (record, _revision) = store::table(&app.store).update(store::CURRENT, cancel).await?;
    store::view(&app.store, &record).await.map(Json)
}

/// Stores a new rollout, or returns the running one if the same request has started it.
async fn start(
    app: &App,
    actor: &str,
    request: &RolloutRequest,
    target: Option<Release>,
) -> Result<Rollout, ApiError> {
    // The loop repeats if the record changes while the new one is planned.
    let mut retry = Retry::new();
    loop {
        retry.attempt().await?;
        let stored = store::load(&app.store).await?;
        if let Some(last) = stored.as_ref().map(|stored| &stored.value)
            && last.blocks_others()
        {
            if !plan::is_same_request(last, request) {
                return Err(store::busy_error(last));
            }
            return store::view(&app.store, last).await;
        }
        let record = new_record(app, actor, request, target.clone()).await?;
        let revision = stored.map_or(ABSENT_REVISION, |stored| stored.revision);
        let no_guard = None;
        if store::replace(&app.store, revision, &record, no_guard).await? {
            tracing::info!(id = record.id, kind = ?record.kind, target = %record.target, by = actor, "rollout requested");
            return store::view(&app.store, &record).await;
        }
    }
}

async fn new_record(
    app: &App,
    actor: &str,
    request: &RolloutRequest,
    target: Option<Release>,
) -> Result<RolloutRecord, ApiError> {
    ensure_chainfire_grants_leases(app).await?;
    let candidates = survey(app, request).await?;
    let target = match target {
        Some(target) => target,
        None => plan::default_target(request.kind, &candidates)?,
    };
    if request.kind == RolloutKind::Rollback && !request.force {
        check_records_are_readable(app, &target).await?;
    }
    // A program that cannot run fails its trial, which says more than an error here could.
    let target_lacks_rollouts = !request.kind.is_os()
        && compatibility::level_of(app, &target).await.ok() == Some(FeatureLevel::PREVIOUS);
    let context = PlanContext {
        id: format!("{:016x}", rand::random::<u64>()),
        actor: actor.to_owned(),
        now_s: now_s(),
        cluster_id: app.store.cluster_id().await?,
        source: app.config.node.clone(),
        target_lacks_rollouts,
    };
    let record = plan::new_record(request, target, &candidates, context)?;
    if record.is_running() && !has_local_files(app, &record) {
        let message = format!(
            "the files of {} were not uploaded to `{}`",
            record.target, app.config.node
        );
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint(
            "upload them with PUT /v1/machines/NODE/releases/RELEASE, and name that node as `source`",
        ));
    }
    Ok(record)
}

async fn check_records_are_readable(app: &App, release: &Release) -> Result<(), ApiError> {
    let unreadable = compatibility::check(app, release).await?.unreadable;
    let Some(blocker) = unreadable.into_iter().find(|records| records.blocks) else {
        return Ok(());
    };
    let message = format!("release {release} cannot read {}", blocker.description);
    Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint(blocker.fix))
}

/// Lists all machines, with the systems of those that the plan depends on.
async fn survey(app: &App, request: &RolloutRequest) -> Result<Vec<Candidate>, ApiError> {
    let machines = machines::list(app).await?;
    for node in &request.nodes {
        if !machines.iter().any(|machine| machine.node == *node) {
            return Err(unknown_node(node));
        }
    }
    let surveys: Vec<_> = machines
        .into_iter()
        .map(|machine| survey_machine(app, request, machine))
        .collect();
    let candidates: Vec<_> = futures::stream::iter(surveys)
        .buffered(CONCURRENT_SURVEYS)
        .collect()
        .await;
    candidates.into_iter().collect()
}

async fn survey_machine(
    app: &App,
    request: &RolloutRequest,
    machine: Machine,
) -> Result<Candidate, ApiError> {
    let system = if request.kind.is_os() && plan::is_requested(request, &machine.node) {
        // A node that is down stops an OS rollout before any other node reboots.
        Some(machine.system(app, request.kind).await?)
    } else if !request.kind.is_os() && !machine.compute_only {
        machine.system(app, request.kind).await.ok()
    } else {
        None
    };
    Ok(Candidate {
        node: machine.node,
        compute_only: machine.compute_only,
        system,
    })
}
