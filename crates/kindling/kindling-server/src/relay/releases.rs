//! The upgrade API of a compute-only node. Only Kindling may call it, and Kindling has already checked the
//! user's permissions. A *release* is a build of `hearthd`; the node's supervisor process switches between
//! them.

use std::path::PathBuf;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, put};
use hearth_api::{Json, Path};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tls::PeerIdentity;
use kindling_client::os::OsUpdate;
use kindling_client::release::{Release, UpgradeRequest, UpgradeStatus};

use crate::release::{call_supervisor, os, store_release};

pub(super) fn router(directory: PathBuf) -> Router {
    Router::new()
        .route("/v1/releases", get(show).post(upgrade))
        .route("/v1/releases/{release}", put(upload))
        .route(
            "/v1/os",
            get(async || os::status().await.map(Json)).post(update_os),
        )
        .route_layer(middleware::from_fn(require_kindling))
        .with_state(directory)
}

async fn require_kindling(request: Request, next: Next) -> Result<Response, ApiError> {
    let peer = request.extensions().get::<PeerIdentity>();
    if peer.is_none_or(|peer| peer.path != "service/kindling") {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "a compute-only node accepts upgrades only from Kindling",
        )
        .hint("run `hearth cluster upgrade`"));
    }
    Ok(next.run(request).await)
}

async fn show(State(directory): State<PathBuf>) -> Result<Json<UpgradeStatus>, ApiError> {
    // Without a request, the supervisor only reports its status.
    call_supervisor(&directory, None).await.map(Json)
}

async fn upgrade(
    State(directory): State<PathBuf>,
    Json(request): Json<UpgradeRequest>,
) -> Result<StatusCode, ApiError> {
    tracing::info!(release = %request.release, "upgrade requested");
    call_supervisor(&directory, Some(request)).await?;
    Ok(StatusCode::ACCEPTED)
}

async fn upload(
    State(directory): State<PathBuf>,
    Path(release): Path<Release>,
    body: axum::body::Body,
) -> Result<StatusCode, ApiError> {
    store_release(&directory, &release, body).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn update_os(
    State(directory): State<PathBuf>,
    Json(update): Json<OsUpdate>,
) -> Result<StatusCode, ApiError> {
    os::update(&directory, &update).await?;
    Ok(StatusCode::ACCEPTED)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn only_kindling_reaches_the_routes() {
        let directory = tempfile::tempdir().unwrap();
        for (method, path) in [
            ("POST", "/v1/releases"),
            ("PUT", "/v1/releases/junk"),
            ("POST", "/v1/os"),
        ] {
            for (peer, status) in [
                (None, 403),
                (Some("node/node02"), 403),
                // Kindling passes the access check, and its malformed request is then refused.
                (Some("service/kindling"), 400),
            ] {
                let mut request = Request::builder()
                    .method(method)
                    .uri(path)
                    .header("content-type", "application/json");
                if let Some(peer) = peer {
                    request = request.extension(PeerIdentity {
                        trust_domain: "hearth.test".to_owned(),
                        path: peer.to_owned(),
                    });
                }
                let request = request.body(Body::from("junk")).unwrap();
                let response = router(directory.path().to_owned())
                    .oneshot(request)
                    .await
                    .unwrap();
                assert_eq!(response.status(), status, "{peer:?}: {method} {path}");
            }
        }
    }
}
