//! The health report for the monitor. Monitors of other releases read it, so its field names must stay
//! stable.

use std::collections::HashMap;

use axum::{Extension, Json, Router, extract::State, routing::get};
use flashdns_core::dnssec::roll::Phase;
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

pub(crate) fn router(app: App, shared: SyncArc<ServerContext>) -> Router {
    Router::new()
        .route("/internal/health", get(report))
        .layer(Extension(shared))
        .with_state(app)
}

async fn report(
    ctx: OpContext,
    State(app): State<App>,
    Extension(shared): Extension<SyncArc<ServerContext>>,
) -> Result<Json<Value>, ApiError> {
    if ctx.actor().workload().is_none() {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this route requires the monitor's certificate",
        ));
    }
    // A node without a monitor is checked with the operator's certificate.
    if !ctx.actor().is_service("monitor") {
        ctx.check("cluster.health.get", &iam_client::ResourceRef::Root)?;
    }
    let built_in = dnssec::table(&app.store).list().await?;
    let mut awaiting_ds: Vec<Value> = built_in
        .iter()
        .filter_map(|zone| Some(problem(&zone.name, "", &ready_ksk(&zone.value)?)))
        .collect();
    let primaries = app.primaries.load();
    for zone in primaries.iter().filter(|zone| zone.head.dnssec.is_some()) {
        let Some(project) = app.authorizer.project_by_id(zone.head.project) else {
            continue;
        };
        let tag = zone.head.dnssec.as_ref().and_then(ready_ksk);
        awaiting_ds.extend(tag.map(|tag| problem(&zone.head.name.to_string(), project.name.as_str(), &tag)));
    }
    let mut rejected = Vec::new();
    let mut counts = HashMap::<_, usize>::new();
    for rejection in shared.notifies.rejections() {
        let owner = match &rejection.id {
            ZoneId::Primary(id) => primaries.by_id.get(id).map(|zone| zone.head.project),
            ZoneId::BuiltIn(_) | ZoneId::Secondary(_) => None,
        };
        let count = counts.entry(owner).or_default();
        *count += 1;
        if *count <= MAX_PROBLEMS {
            let project = owner.and_then(|id| app.authorizer.project_by_id(id));
            let detail = format!("{} responds with {}", rejection.secondary, rejection.rcode);
            rejected.push(problem(
                &rejection.zone.to_string(),
                project.as_ref().map_or("", |project| project.name.as_str()),
                &detail,
            ));
        }
    }
    let secondaries = app.secondaries.load();
    let mut unserved = Vec::new();
    let mut stale = Vec::new();
    for (zone, reasons) in &secondaries.excluded {
        // With `Primary` and `OtherCatalog`, the zone is still served from another source.
        let reason = reasons
            .iter()
            .find(|(_, reason)| !matches!(reason, Exclusion::Primary | Exclusion::OtherCatalog(_)));
        unserved.extend(
            reason
                .filter(|_| unserved.len() < MAX_PROBLEMS)
                .map(|(_, reason)| problem(&zone.to_string(), "", &reason.to_string())),
        );
    }
    for zone in secondaries.iter() {
        let status = zone.refresh.status();
        let list = if zone.records.soa().is_some() && status.catalog_problem.is_none() {
            &mut stale
        } else {
            &mut unserved
        };
        if let Some(problem_text) = status
            .catalog_problem
            .or(status.problem)
            .filter(|_| list.len() < MAX_PROBLEMS)
        {
            list.push(problem(&zone.name.to_string(), "", &problem_text));
        }
    }
    Ok(Json(json!({
        "unserved": unserved,
        "stale": stale,
        "rejected_notifies": rejected,
        "awaiting_ds": awaiting_ds,
    })))
}

fn problem(zone: &str, project: &str, detail: &str) -> Value {
    json!({ "zone": zone, "project": project, "detail": detail })
}

/// Returns the tag of the KSK whose DS may now be published.
fn ready_ksk(zone: &StoredZone) -> Option<String> {
    let state = zone.keys();
    let ready = state
        .keys
        .iter()
        .find(|key| key.phase == Phase::Ready && state.unsigning.is_none());
    ready.map(|key| key.tag.to_string())
}
