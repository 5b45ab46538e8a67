//! The read-only part of PD's HTTP API that pd-ctl, probes and monitoring use: members, stores and settings.

use axum::extract::{Path, Request, State};
use axum::http::{Extensions, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};
use flaredb_core::access::Access;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::cluster::{Cluster, Store};
use crate::members::Member;
use crate::pd::{PdService, STORE_VERSION, scheme};
use crate::term::Term;
use crate::version1::Api;
use crate::{gc, gc_state};

/// A failed request. The body is the message, as text.
pub(crate) struct HttpError(Status);

impl From<Status> for HttpError {
    fn from(status: Status) -> HttpError {
        HttpError(status)
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let code = match self.0.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (code, self.0.message().to_owned()).into_response()
    }
}

pub(crate) type Reply = Result<Json<Value>, HttpError>;

/// Builds the complete HTTP router by adding this module's routes to `regions`.
pub(crate) fn router(regions: Router<PdService>, service: PdService) -> Router {
    regions
        .route("/pd/api/v1/stores", get(stores))
        .route("/pd/api/v1/store/{id}", get(store))
        .route("/pd/api/v1/cluster", get(cluster))
        .route("/pd/api/v1/cluster/status", get(cluster_status))
        .route("/pd/api/v1/config", get(config))
        .route("/pd/api/v1/config/replicate", get(replication))
        .route("/pd/api/v1/gc/safepoint", get(safe_point))
        .route("/pd/api/v1/members", get(members))
        .route_layer(middleware::from_fn_with_state(
            service.clone(),
            redirect_to_leader,
        ))
        // The layer applies only to the routes above. Every member serves the routes below itself.
        .route("/config", get(store_config))
        .route("/pd/api/v1/leader", get(leader))
        .route("/pd/api/v1/health", get(health))
        .route("/pd/api/v1/ping", get(|| async {}))
        .route("/pd/api/v1/version", get(version))
        .route("/pd/api/v1/status", get(version))
        .route(
            "/pd/api/v1/config/cluster-version",
            get(|| async { Json(STORE_VERSION) }),
        )
        .with_state(service)
}

/// Redirects a request to the leader, because only the leader has the cluster state.
async fn redirect_to_leader(State(service): State<PdService>, request: Request, next: Next) -> Response {
    let is_leader = service.shared.term().is_ok();
    if !is_leader
        && let Ok(members) = service.members().await
        && members.leader.name != service.this_member.name
        && let Some(url) = members.leader.url(scheme(request.extensions()), service.api)
    {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        return Redirect::temporary(&format!("{url}{path}")).into_response();
    }
    // If this is a follower with no leader to redirect to, the handler reports the error.
    next.run(request).await
}

/// Reports the TiKV protocol version as `version`, because tools select features by it.
async fn version() -> Json<Value> {
    Json(json!({ "version": format!("v{STORE_VERSION}"), "hearth_version": hearth_service::version() }))
}

/// Serves the part of a TiKV store's configuration that tools read.
async fn store_config(State(service): State<PdService>) -> Json<Value> {
    let version = if matches!(service.api, Api::V1(_)) { 1 } else { 2 };
    Json(json!({ "storage": { "api-version": version, "enable-ttl": true } }))
}

fn describe_member(service: &PdService, caller: &Extensions, member: &Member) -> Value {
    let urls = Vec::from_iter(member.url(scheme(caller), service.api));
    json!({ "name": member.name, "member_id": member.id(), "client_urls": urls })
}

async fn members(State(service): State<PdService>, caller: Extensions) -> Reply {
    let members = service.members().await?;
    let describe = |member| describe_member(&service, &caller, member);
    let cluster_id = service.shared.term()?.cluster().record.id;
    Ok(Json(json!({
        "header": { "cluster_id": cluster_id },
        "members": members.all.iter().map(describe).collect::<Vec<_>>(),
        "leader": describe(&members.leader),
        "etcd_leader": describe(&members.leader),
    })))
}

async fn leader(State(service): State<PdService>, caller: Extensions) -> Reply {
    let members = service.members().await?;
    Ok(Json(describe_member(&service, &caller, &members.leader)))
}

/// Reports every listed member as healthy. A member that stops renewing its lease drops out of the list.
/// Fails if there is no leader.
async fn health(State(service): State<PdService>, caller: Extensions) -> Reply {
    let members = service.members().await?;
    let healthy = members.all.iter().map(|member| {
        let mut member = describe_member(&service, &caller, member);
        member["health"] = true.into();
        member
    });
    Ok(Json(healthy.collect()))
}

/// Renders a store as JSON. Sizes and counts reveal information about other tenants, so only the operator
/// gets them.
fn describe_store(term: &Term, cluster: &Cluster, store: &Store, access: &Access) -> Value {
    let record = &store.record;
    let heartbeat_age = store.last_heartbeat.unwrap_or(term.started_at).elapsed();
    // These are PD's state names. PD calls a draining store "Offline".
    let state = if record.draining {
        "Offline"
    } else if store.is_alive() {
        "Up"
    } else if heartbeat_age >= term.settings.dead_after {
        "Down"
    } else {
        "Disconnected"
    };
    let mut labels = Vec::new();
    if !record.zone.is_empty() {
        labels.push(json!({ "key": "zone", "value": record.zone }));
    }
    let size = |bytes: u64| format!("{}MiB", bytes >> 20);
    let status = match access {
        Access::Some(_) => json!({}),
        Access::All => json!({
            "capacity": size(store.used_bytes.saturating_add(store.available_bytes)),
            "available": size(store.available_bytes),
            "used_size": size(store.used_bytes),
            "leader_count": cluster.leaders(record.id),
            "region_count": store.replicas,
        }),
    };
    json!({
        "store": {
            "id": record.id,
            "address": record.address,
            "labels": labels,
            "version": STORE_VERSION,
            "state_name": state,
        },
        "status": status,
    })
}

async fn stores(State(service): State<PdService>, caller: Extensions) -> Reply {
    let access = service.access(&caller)?;
    let term = service.shared.term()?;
    let cluster = term.cluster();
    let stores = cluster
        .stores
        .values()
        .map(|store| describe_store(&term, &cluster, store, &access));
    Ok(Json(
        json!({ "count": cluster.stores.len(), "stores": stores.collect::<Vec<_>>() }),
    ))
}

async fn store(State(service): State<PdService>, Path(id): Path<u64>, caller: Extensions) -> Reply {
    let access = service.access(&caller)?;
    let term = service.shared.term()?;
    let cluster = term.cluster();
    let store = cluster
        .stores
        .get(&id)
        .ok_or_else(|| Status::not_found(format!("there is no store {id}")))?;
    Ok(Json(describe_store(&term, &cluster, store, &access)))
}

async fn cluster(State(service): State<PdService>) -> Reply {
    let term = service.shared.term()?;
    let id = term.cluster().record.id;
    Ok(Json(
        json!({ "id": id, "max_peer_count": term.settings.replicas }),
    ))
}

async fn cluster_status(State(service): State<PdService>) -> Reply {
    let bootstrapped = service.shared.term()?.cluster().record.bootstrapped;
    Ok(Json(json!({ "is_initialized": bootstrapped })))
}

fn describe_replication(term: &Term) -> Value {
    json!({ "max-replicas": term.settings.replicas, "location-labels": "zone", "enable-placement-rules": "false" })
}

async fn replication(State(service): State<PdService>) -> Reply {
    let term = service.shared.term()?;
    Ok(Json(describe_replication(&term)))
}

async fn config(State(service): State<PdService>) -> Reply {
    let term = service.shared.term()?;
    Ok(Json(json!({
        "name": service.this_member.name,
        "cluster-version": STORE_VERSION,
        "replication": describe_replication(&term),
        "schedule": {
            "max-store-down-time": format!("{}s", term.settings.dead_after.as_secs()),
            "split-merge-interval": format!("{}s", term.settings.merge_after.as_secs()),
        },
    })))
}

async fn safe_point(State(service): State<PdService>, caller: Extensions) -> Reply {
    let access = service.access(&caller)?;
    let term = service.shared.term()?;
    let keyspaces = gc::accessible_keyspaces(access.clone());
    let cluster = term.cluster();
    let services = gc_state::barriers(&cluster, &access).map(|barrier| {
        json!({ "service_id": barrier.service, "expired_at": barrier.expires_at_ms / 1_000, "safe_point": barrier.ts })
    });
    Ok(Json(json!({
        "service_gc_safe_points": services.collect::<Vec<_>>(),
        "gc_safe_point": gc::safe_point(&cluster, keyspaces.as_deref()),
    })))
}
