//! Tests of the limits on the audit outbox and on idempotency records, and of requests that are interrupted
//! by a revocation or a disconnect.
//!
//! The *outbox* is the key prefix in Chainfire where audit records wait until Aegis collects them.
//! A *tenant* is whoever a limit applies to: one caller, or all service accounts of a project together.

mod refusals;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use futures::{FutureExt, StreamExt, stream};
use hearth_api::audit::{Entry, Event};
use hearth_api::{Api, Json, Path, RequestStore, routes};
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_client::testing::TestWorld;
use iam_client::wire::AuditResult;
use iam_client::{Node, OpContext, Role};
use tower::ServiceExt;
use utoipa_axum::router::OpenApiRouter;

use crate::fixture::Chainfire;

// Updates a thing in `project`. The request body is the size of the response in bytes.
/// Responds with so many bytes.
#[utoipa::path(put, path = "/v1/projects/{project}/things/{thing}")]
async fn update_thing(
    ctx: OpContext,
    Path((project, _thing)): Path<(String, String)>,
    Json(bytes): Json<usize>,
) -> Result<String, ApiError> {
    ctx.authorizer()
        .check_project(ctx.actor(), "vmc.vm.update", &project.parse().unwrap())?;
    Ok("x".repeat(bytes))
}

#[utoipa::path(get, path = "/v1/file", responses((status = 200, content_type = "application/octet-stream", body = String)))]
async fn download(_ctx: OpContext) -> Vec<u8> {
    const FILE_BYTES: usize = 4 << 20;
    vec![0; FILE_BYTES]
}

#[utoipa::path(get, path = "/v1/late-file", responses((status = 200, content_type = "application/octet-stream", body = String)))]
async fn stalled_download(_ctx: OpContext) -> Vec<u8> {
    std::future::pending().await
}

struct Service {
    chainfire: Chainfire,
    world: TestWorld,
    router: Router,
    users: [User; 3],
}

struct User {
    id: PrincipalId,
    authorization: String,
}

// Indexes into `Service::users`. Ada and Bob administer the project `shop`, and Root the whole cluster.
const ADA: usize = 0;
const BOB: usize = 1;
const ROOT: usize = 2;
const PUT_THING: &str = "PUT /v1/projects/shop/things/a";
// Bodies for `PUT_THING`, which give the size of its response in bytes.
const EMPTY_RESPONSE: &str = "0";
const LARGE_RESPONSE: &str = "400000";
/// The outbox records at most this many refused requests per tenant in ten minutes.
const MAX_RECORDED_REFUSALS: usize = 600;

impl Service {
    async fn start() -> Self {
        let chainfire = Chainfire::start().await;
        let world = TestWorld::new().unwrap();
        let shop = Node::Project(world.project("shop").unwrap());
        let users = [("ada", shop), ("bob", shop), ("root", Node::Root)].map(|(name, scope)| {
            let id = world.user(name).unwrap();
            world.bind(id, Role::Admin, scope);
            User {
                id,
                authorization: format!("Bearer {}", world.token(id).unwrap()),
            }
        });
        let authorizer = world.authorizer();
        let requests = RequestStore::new(&chainfire.client, "/test/", &chainfire.tasks, move |parts| {
            authorizer.caller_scope(parts)
        });
        let routes = OpenApiRouter::new()
            .routes(routes!(update_thing))
            .routes(routes!(download))
            .routes(routes!(stalled_download));
        let router =
            Api::new("Test", "Things.", routes).into_router(world.authorizer(), requests, Router::new());
        Self {
            chainfire,
            world,
            router,
            users,
        }
    }

    /// Sends a request as `user`, with the idempotency key `key` if there is one.
    async fn send(
        &self,
        user: usize,
        request_line: &str,
        key: Option<&str>,
        body: impl Into<Body>,
    ) -> Response {
        let (method, path) = request_line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json");
        if let Some(key) = key {
            request = request.header("idempotency-key", key);
        }
        let request = request
            .header("authorization", &self.users[user].authorization)
            .body(body.into());
        self.router.clone().oneshot(request.unwrap()).await.unwrap()
    }

    /// Sends the request `count` times as Ada, and returns the statuses.
    async fn flood_as_ada(&self, request_line: &str, count: usize) -> Vec<u16> {
        let max_concurrent = 100;
        let requests = stream::iter(0..count).map(|_| self.send(ADA, request_line, None, EMPTY_RESPONSE));
        requests
            .buffered(max_concurrent)
            .map(|response| response.status().as_u16())
            .collect()
            .await
    }

    /// Returns all audit events in the outbox.
    async fn events(&self) -> Vec<Event> {
        let stored = self.chainfire.client.list("/test/audit/").await.unwrap().kvs;
        stored
            .iter()
            .flat_map(|kv| serde_json::from_slice::<Entry>(&kv.value).unwrap().events)
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_flood_fills_only_its_own_tenants_outbox() {
    let service = Service::start().await;

    // Ada has no access to the project `other`, so these requests are refused. The last 100 are not recorded.
    service
        .flood_as_ada("PUT /v1/projects/other/things/a", MAX_RECORDED_REFUSALS + 100)
        .await;

    // Nothing collects the records, so accepted requests fill Ada's outbox. It holds about 4000 ordinary
    // records. The long resource name makes these records larger, so the last requests are refused.
    let put_long_name = format!("{PUT_THING}{}", "a".repeat(250));
    let statuses = service.flood_as_ada(&put_long_name, 4000).await;
    assert_eq!(statuses.last(), Some(&429));
    let accepted = statuses.iter().filter(|status| **status == 200).count();
    assert_eq!(service.events().await.len(), MAX_RECORDED_REFUSALS + accepted);

    // Other tenants are still served.
    for user in [BOB, ROOT] {
        assert_eq!(
            service.send(user, PUT_THING, None, EMPTY_RESPONSE).await.status(),
            200
        );
    }

    // Empty the outbox as Aegis would. The server measures a full outbox at most once per second, so it
    // accepts Ada's requests again after that time.
    service
        .chainfire
        .client
        .delete_prefix("/test/audit/")
        .await
        .unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    assert_eq!(service.flood_as_ada(PUT_THING, 1).await, [200]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_evicts_only_its_own_idempotency_records() {
    let service = Service::start().await;
    // Sends a request with the idempotency key `key`, and returns whether it got a stored response.
    let is_replayed = async |user, key: usize| {
        let response = service
            .send(user, PUT_THING, Some(&key.to_string()), LARGE_RESPONSE)
            .await;
        assert_eq!(response.status(), 200);
        response.headers().contains_key("idempotent-replayed")
    };
    let oldest_key = 0;
    let recent_key = 7;
    // Bob stores a response first, so his record is older than all of Ada's.
    assert!(!is_replayed(BOB, oldest_key).await);

    // Encoded, each response takes about 700 kB. Thirteen exceed Ada's limit of 8 MiB, which evicts her
    // oldest records.
    for key in 0..13 {
        assert!(!is_replayed(ADA, key).await);
    }
    // Bob's record and Ada's recent one are kept. Her oldest is gone, so that request runs again.
    assert!(is_replayed(BOB, oldest_key).await);
    assert!(is_replayed(ADA, recent_key).await);
    assert!(!is_replayed(ADA, oldest_key).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_requests_fail_and_are_recorded() {
    let service = Service::start().await;
    let stalled_body = || Body::from_stream(stream::pending::<std::io::Result<Bytes>>());

    // The client disconnects during its upload: `now_or_never` polls the request once and then drops it.
    let disconnected_response = service.send(ADA, PUT_THING, None, stalled_body()).now_or_never();
    assert!(disconnected_response.is_none());

    // Begin an upload and a download: poll the upload once, and read the download's first chunk.
    let mut upload = Box::pin(service.send(ADA, PUT_THING, None, stalled_body()));
    assert!((&mut upload).now_or_never().is_none());
    let mut download_chunks = service
        .send(ADA, "GET /v1/file", None, "")
        .await
        .into_body()
        .into_data_stream();
    assert!(download_chunks.next().await.unwrap().is_ok());

    // Disabling Ada ends both. The download is read slowly, which gives the revocation time to take effect.
    service.world.disable(service.users[ADA].id, "ada").unwrap();
    assert_eq!(upload.await.status(), 401);
    loop {
        let chunk = download_chunks
            .next()
            .await
            .expect("the download must fail before it completes");
        if chunk.is_err() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }

    // Records are written in order, so Ada's are stored once Bob's request returns. She has three: the
    // disconnected upload (`Unknown`), the download (`Success`) and the revoked upload (`Denied`).
    service.send(BOB, PUT_THING, None, EMPTY_RESPONSE).await;
    let events = service
        .events()
        .await
        .into_iter()
        .filter(|event| event.actor_name == "ada");
    assert_eq!(
        events.map(|event| event.result).collect::<Vec<_>>(),
        [AuditResult::Unknown, AuditResult::Success, AuditResult::Denied]
    );

    // A revocation also cancels a handler that has not responded yet.
    let mut stalled = Box::pin(service.send(BOB, "GET /v1/late-file", None, ""));
    assert!((&mut stalled).now_or_never().is_none());
    service.world.disable(service.users[BOB].id, "bob").unwrap();
    let response = tokio::time::timeout(std::time::Duration::from_secs(30), stalled).await;
    assert_eq!(response.unwrap().status(), 401);
}
