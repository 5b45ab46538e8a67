//! The health report for the monitor. Monitors of other releases read it, so its field names must stay
//! stable.

use std::collections::HashMap;

use axum::{Extension, Json, Router, extract::State, routing::get};
use flashdns_core::{DnsName, dnssec::roll::Phase};
use flashdns_nameserver::{
    context::ServerContext,
    store::{
        dnssec::{self, StoredZone},
        secondary::Exclusion,
    },
    transfer::notify::ZoneId,
};
use hearth_service::{
    SyncArc,
    error::{ApiError, ErrorKind},
};
use iam_client::OpContext;
use serde_json::{Value, json};

use super::app::App;

/// Maximum number of problems of one kind and owner in a report. A dead primary may affect thousands of
/// zones.
const MAX_PROBLEMS: usize = 100;
/// The `project` field of a problem in a zone that belongs to the cluster.
const NO_PROJECT: &str = "";

pub(crate) fn router(app: App, context: SyncArc<ServerContext>) -> Router {
    Router::new()
        .route("/internal/health", get(report))
        .layer(Extension(context))
        .with_state(app)
}

async fn report(
    ctx: OpContext,
    State(app): State<App>,
    Extension(context): Extension<SyncArc<ServerContext>>,
) -> Result<Json<Value>, ApiError> {
    if ctx.actor().workload().is_none() {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this route requires the monitor's certificate",
        ));
    }
    // Other certificates need a permission. An operator uses one to check a node that has no monitor.
    if !ctx.actor().is_service("monitor") {
        ctx.check("cluster.health.get", &iam_client::ResourceRef::Root)?;
    }

    let awaiting_ds = zones_awaiting_ds(&app).await?;
    let rejected = rejected_notifies(&app, &context);
    let SecondaryProblems { unserved, stale } = secondary_problems(&app);
    Ok(Json(json!({
        "unserved": unserved,
        "stale": stale,
        "rejected_notifies": rejected,
        "lagging_secondaries": lagging_secondaries(&app, &context),
        "awaiting_ds": awaiting_ds,
        "xdp": context.xdp.list(),
    })))
}

/// Returns the text that selects a zone in commands. Its name alone may select another version.
fn zone_reference(app: &App, id: &ZoneId, name: &DnsName) -> String {
    let primaries = app.primaries.load();
    let primary = match id {
        ZoneId::Primary(id) => primaries.by_id.get(id),
        ZoneId::BuiltIn(_) | ZoneId::Secondary(_) => None,
    };
    primary.map_or_else(|| name.to_string(), |zone| zone.reference())
}

/// Lists the signed zones that wait for a DS record in their parent zone.
async fn zones_awaiting_ds(app: &App) -> Result<Vec<Value>, ApiError> {
    let mut problems = Vec::new();
    // Built-in zones, which belong to the cluster, keep their keys in a table.
    for zone in dnssec::table(&app.store).list().await?.iter() {
        if let Some(tag) = ready_ksk_tag(&zone.value) {
            problems.push(problem(&zone.name, NO_PROJECT, &tag));
        }
    }
    // A project's primary zone keeps its keys with its settings.
    for zone in app.primaries.load().iter() {
        if let Some(keys) = &zone.head.dnssec
            && let Some(project) = app.authorizer.project_by_id(zone.head.project)
            && let Some(tag) = ready_ksk_tag(keys)
        {
            problems.push(problem(&zone.reference(), project.name.as_str(), &tag));
        }
    }
    Ok(problems)
}

/// Lists the NOTIFY messages that secondaries have rejected.
fn rejected_notifies(app: &App, context: &ServerContext) -> Vec<Value> {
    let primaries = app.primaries.load();
    let mut problems = Vec::new();
    let mut count_by_owner = HashMap::<_, usize>::new();
    for rejection in context.notifies.rejections() {
        let owner = match &rejection.id {
            ZoneId::Primary(id) => primaries.by_id.get(id).map(|zone| zone.head.project),
            ZoneId::BuiltIn(_) | ZoneId::Secondary(_) => None,
        };
        let count = count_by_owner.entry(owner).or_default();
        *count += 1;
        if *count <= MAX_PROBLEMS {
            let project = owner.and_then(|id| app.authorizer.project_by_id(id));
            let project_name = project
                .as_ref()
                .map_or(NO_PROJECT, |project| project.name.as_str());
            let detail = format!("{} responds with {}", rejection.secondary, rejection.rcode);
            let zone = zone_reference(app, &rejection.id, &rejection.zone);
            problems.push(problem(&zone, project_name, &detail));
        }
    }
    problems
}

/// Lists the notified secondaries that do not follow their zones.
fn lagging_secondaries(app: &App, context: &ServerContext) -> Vec<Value> {
    let mut problems = Vec::new();
    for lag in context.notifies.lag_monitor.lags(MAX_PROBLEMS) {
        let project = lag.project.and_then(|id| app.authorizer.project_by_id(id));
        let project_name = project
            .as_ref()
            .map_or(NO_PROJECT, |project| project.name.as_str());
        let detail = format!("{} {}", lag.secondary, lag.result);
        let zone = zone_reference(app, &lag.id, &lag.zone);
        problems.push(problem(&zone, project_name, &detail));
    }
    problems
}

struct SecondaryProblems {
    /// Zones that are excluded, have no usable copy, or are catalogs whose list of members cannot be used.
    unserved: Vec<Value>,
    /// Zones that are still served, but whose refresh fails.
    stale: Vec<Value>,
}

fn secondary_problems(app: &App) -> SecondaryProblems {
    let secondaries = app.secondaries.load();
    let mut unserved = Vec::new();
    let mut stale = Vec::new();

    // Zones that are configured or listed in a catalog, but that this server does not transfer.
    for (zone, reasons) in &secondaries.excluded {
        // `Primary` and `OtherCatalog` are harmless: the zone is still served from another source.
        let exclusion = reasons
            .iter()
            .find(|(_, reason)| !matches!(reason, Exclusion::Primary | Exclusion::OtherCatalog(_)));
        if let Some((_catalog, reason)) = exclusion
            && unserved.len() < MAX_PROBLEMS
        {
            unserved.push(problem(&zone.to_string(), NO_PROJECT, &reason.to_string()));
        }
    }

    // Zones that this server does transfer.
    for zone in secondaries.iter() {
        let status = zone.refresh.status();
        let is_served = zone.records.soa().is_some() && status.catalog_problem.is_none();
        let problems = if is_served { &mut stale } else { &mut unserved };
        if let Some(detail) = status.catalog_problem.or(status.problem)
            && problems.len() < MAX_PROBLEMS
        {
            problems.push(problem(&zone.name.to_string(), NO_PROJECT, &detail));
        }
    }
    SecondaryProblems { unserved, stale }
}

fn problem(zone: &str, project: &str, detail: &str) -> Value {
    json!({ "zone": zone, "project": project, "detail": detail })
}

/// Returns the tag of the KSK whose DS may now be published.
fn ready_ksk_tag(zone: &StoredZone) -> Option<String> {
    let key_set = zone.keys();
    if key_set.unsigning.is_some() {
        return None;
    }
    let ready = key_set.keys.iter().find(|key| key.phase == Phase::Ready);
    ready.map(|key| key.tag.to_string())
}
