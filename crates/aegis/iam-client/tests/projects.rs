//! Tests of the internal API through which Aegis lists and purges the resources of deleted projects.
//!
//! A resource is "stranded" if its project no longer exists.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::{Body, to_bytes};
use axum::extract::FromRef;
use axum::http::Request;
use axum::response::Response;
use hearth_service::error::ApiError;
use hearth_service::tls::PeerIdentity;
use hearth_types::ProjectId;
use iam_client::Authorizer;
use iam_client::projects::ResourceKind;
use iam_client::projects::service::{FormerName, Inventory, PATH, ProjectResources, router};
use iam_client::projects::wire::ResourceQuota;
use iam_client::testing::{DOMAIN, TestWorld};
use serde_json::{Value, json};
use tower::ServiceExt as _;
use uuid::Uuid;

/// A service that has resources in two projects, of which only `live` exists in the policy.
#[derive(Clone)]
struct FakeService {
    authorizer: Authorizer,
    live: ProjectId,
    deleted: ProjectId,
    is_purged: Arc<AtomicBool>,
}

impl FromRef<FakeService> for Authorizer {
    fn from_ref(service: &FakeService) -> Self {
        service.authorizer.clone()
    }
}

impl ProjectResources for FakeService {
    async fn owners(&self) -> Result<BTreeSet<ProjectId>, ApiError> {
        Ok(BTreeSet::from([self.live, self.deleted]))
    }

    async fn usage(&self, _: ProjectId, _: &[ResourceKind]) -> Result<Vec<ResourceQuota>, ApiError> {
        Ok(Vec::new())
    }

    async fn sync_names(&self, _: &[FormerName]) -> Result<(), ApiError> {
        Ok(())
    }

    async fn purge(&self, _: ProjectId) -> Result<(), ApiError> {
        self.is_purged.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl FakeService {
    fn new() -> Self {
        let world = TestWorld::new().unwrap();
        Self {
            authorizer: world.authorizer(),
            live: world.project("shop").unwrap(),
            deleted: ProjectId::from_uuid(Uuid::now_v7()),
            is_purged: Arc::default(),
        }
    }

    /// Sends `call` with a client certificate for the identity `caller`.
    async fn send(&self, caller: &str, call: Value) -> Response {
        let body = json!({"revision": 0, "call": call});
        let peer = PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path: caller.to_owned(),
        };
        let request = Request::post(PATH)
            .header("content-type", "application/json")
            .extension(peer)
            .body(Body::from(body.to_string()))
            .unwrap();
        router(self.clone()).oneshot(request).await.unwrap()
    }
}

#[tokio::test]
async fn only_aegis_purges_a_project() {
    let service = FakeService::new();
    for (caller, status) in [
        ("service/plasmavmc", 403_u16),
        ("node/aegis", 403),
        ("operator/root", 403),
        ("service/aegis", 200),
    ] {
        let response = service.send(caller, json!({"purge": service.deleted})).await;
        assert_eq!(response.status().as_u16(), status, "{caller}");
        assert_eq!(
            service.is_purged.load(Ordering::Relaxed),
            status == 200,
            "{caller}"
        );
    }
}

#[tokio::test]
async fn a_project_that_exists_is_not_reported_as_stranded() {
    let service = FakeService::new();
    let response = service.send("service/aegis", json!("stranded")).await;
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let inventory: Inventory = serde_json::from_slice(&body).unwrap();
    assert!(inventory.contains_key(&service.deleted));
    assert!(!inventory.contains_key(&service.live));
}
