//! What clients read over HTTP/1 on the same port.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use flaredb_core::access::{Access, Grants};
use flaredb_core::keys::encode_border;
use hearth_service::tls::{PeerIdentity, Plaintext};
use http::StatusCode;
use serde_json::json;

use crate::leader::Shared;
use crate::pd::reach;

/// `/pd/api/v1/regions`. Regions of keyspaces that the caller does not reach are left
/// out of the list; they are counted, as they say nothing.
pub(crate) fn router(shared: Shared, grants: Arc<Grants>) -> Router {
    Router::new()
        .route("/pd/api/v1/regions", get(regions))
        .with_state((shared, grants))
}

async fn regions(
    State((shared, grants)): State<(Shared, Arc<Grants>)>,
    identity: Option<Extension<PeerIdentity>>,
    plaintext: Option<Extension<Plaintext>>,
) -> Response {
    let access = match (identity, plaintext) {
        (Some(identity), _) => reach(&shared, &grants, &identity.path),
        (None, Some(_)) => Grants::of_plaintext(),
        (None, None) => Access::Some(std::collections::BTreeSet::new()),
    };
    let term = match shared.term() {
        Ok(term) => term,
        Err(status) => {
            return (StatusCode::SERVICE_UNAVAILABLE, status.message().to_owned()).into_response();
        }
    };
    let cluster = term.cluster();
    let reached = cluster
        .regions
        .iter()
        .filter(|entry| access.reaches(entry.region.keyspace().map(|(_, id)| id)));
    let regions: Vec<_> = reached
        .map(|entry| {
            let region = &entry.region;
            json!({
                "id": region.id,
                "start_key": hex::encode_upper(encode_border(&region.start)),
                "end_key": hex::encode_upper(encode_border(&region.end)),
                "epoch": { "conf_ver": region.epoch.conf_ver, "version": region.epoch.version },
                "peers": region.replicas.iter().map(|r| json!({ "id": r.store, "store_id": r.store })).collect::<Vec<_>>(),
                "leader": { "id": entry.leader, "store_id": entry.leader },
                "approximate_size": entry.bytes >> 20,
                "approximate_keys": entry.keys,
            })
        })
        .collect();
    Json(json!({ "count": cluster.regions.len(), "regions": regions })).into_response()
}
