//! What the server reports to the monitor. The field names are read by monitors of other releases.

use std::collections::BTreeMap;

use axum::{Extension, Json, Router, extract::State, routing::get};
use flashdns_core::{DnsName, dnssec::roll::Phase};
use flashdns_nameserver::{
    context::ServerContext,
    store::dnssec::{self, StoredZone},
};
use hearth_service::{
    SyncArc,
    error::{ApiError, ErrorKind},
};
use iam_client::OpContext;
use serde_json::{Value, json};

use super::app::App;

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
    let (primaries, mut owners) = (app.primaries.load(), BTreeMap::<(&DnsName, _), String>::new());
    for zone in primaries.iter() {
        let Some(project) = app.authorizer.project_by_id(zone.head.project) else {
            continue;
        };
        let tag = zone.head.dnssec.as_ref().and_then(ready_ksk);
        awaiting_ds.extend(tag.map(|tag| problem(&zone.head.name.to_string(), project.name.as_str(), &tag)));
        owners.extend(
            zone.options()
                .notify
                .iter()
                .map(|target| ((&zone.head.name, *target), project.name.to_string())),
        );
    }
    let rejected = shared.rejected_notifies.list();
    let rejected = rejected.iter().map(|(zone, secondary, rcode)| {
        let project = owners.get(&(zone, *secondary)).map_or("", String::as_str);
        problem(
            &zone.to_string(),
            project,
            &format!("{secondary} responds with {rcode}"),
        )
    });
    let (snapshot, mut unserved, mut stale) = (app.published.load(), Vec::new(), Vec::new());
    for (zone, copy) in app.copies.load().iter() {
        let list = if snapshot.copy_serial(zone).is_some() {
            &mut stale
        } else {
            &mut unserved
        };
        list.extend(
            copy.status()
                .problem
                .map(|why| problem(&zone.to_string(), "", &why)),
        );
    }
    Ok(Json(json!({
        "unserved": unserved,
        "stale": stale,
        "rejected_notifies": Vec::from_iter(rejected),
        "awaiting_ds": awaiting_ds,
    })))
}

fn problem(zone: &str, project: &str, detail: &str) -> Value {
    json!({ "zone": zone, "project": project, "detail": detail })
}

/// The tag of the KSK whose DS may now be published.
fn ready_ksk(zone: &StoredZone) -> Option<String> {
    let state = zone.keys();
    let ready = state
        .keys
        .iter()
        .find(|key| key.phase == Phase::Ready && state.leaving.is_none());
    ready.map(|key| key.tag.to_string())
}
