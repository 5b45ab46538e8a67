//! Tests of idempotency keys, `If-Match` and derived response fields, using a small counter API. All counter
//! names share one total, so that a test can see how often the handler has run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use hearth_api::routes;
use hearth_api::{Api, Json, Path, RequestStore, TimeUnit};
use hearth_service::error::{ApiError, ErrorKind};
use serde_json::{Value, json};
use tower::ServiceExt;
use utoipa_axum::router::OpenApiRouter;

use crate::fixture::Chainfire;

type Total = Arc<AtomicU64>;

#[derive(serde::Serialize, utoipa::ToSchema)]
struct Counter {
    total: u64,
    history: Vec<Event>,
    user_data: Value,
}

#[derive(serde::Serialize, utoipa::ToSchema)]
struct Event {
    when_s: u64,
}

fn counter(total: u64) -> Json<Counter> {
    Json(Counter {
        total,
        history: vec![Event { when_s: 86_400 }],
        user_data: json!({"when_s": 1}),
    })
}

/// Show counter.
#[utoipa::path(get, path = "/v1/counters/{name}", params(("name" = String, Path)), responses((status = 200, body = Counter)))]
async fn show(State(total): State<Total>, Path(_name): Path<String>) -> Json<Counter> {
    counter(total.load(SeqCst))
}

/// Add to counter.
#[utoipa::path(put, path = "/v1/counters/{name}/add", params(("name" = String, Path)), responses((status = 200, body = Counter)))]
async fn add(
    State(total): State<Total>,
    Path(name): Path<String>,
    Json(amount): Json<u64>,
) -> Result<Json<Counter>, ApiError> {
    tokio::task::yield_now().await;
    let sum = total.fetch_add(amount, SeqCst) + amount;
    // The counter `flaky` makes its change and then reports a server error.
    if name == "flaky" {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            "the acknowledgement was lost",
        ));
    }
    Ok(counter(sum))
}

/// Builds the API with two derived fields: `time` is `when_s` in RFC 3339, and `sum` is a copy of `total`.
fn api() -> Api<Total> {
    Api::new(
        "Test",
        "Counters.",
        OpenApiRouter::new().routes(routes!(show)).routes(routes!(add)),
    )
    .timestamp("when_s", TimeUnit::Seconds, "time")
    .alias("total", "sum")
}

/// Returns the routers of two servers that belong to the same service. They take the caller's name from the
/// `user` header.
fn servers(chainfire: &Chainfire, total: &Total) -> [Router; 2] {
    let requests = RequestStore::new(&chainfire.client, "/test/", &chainfire.tasks, |parts| {
        let user = parts
            .headers
            .get("user")
            .map(|user| user.to_str().unwrap().to_owned());
        user.ok_or_else(|| ApiError::new(ErrorKind::Unauthenticated, "no user"))
    });
    [(); 2].map(|()| {
        api().into_router(
            total.clone(),
            requests.clone().sealed(b"seal").without_audit(),
            Router::new(),
        )
    })
}

#[derive(Debug)]
struct Reply {
    status: u16,
    body: Value,
    headers: HeaderMap,
}

async fn call(server: &Router, request_line: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    let (method, path) = request_line.split_once(' ').unwrap();
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = server
        .clone()
        .oneshot(request.body(Body::from(body.to_owned())).unwrap())
        .await;
    let (head, body) = response.unwrap().into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    Reply {
        status: head.status.as_u16(),
        body: serde_json::from_slice(&body).unwrap(),
        headers: head.headers,
    }
}

const GET_COUNTER: &str = "GET /v1/counters/a";
const ADD_TO_COUNTER: &str = "PUT /v1/counters/a/add";

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_an_idempotency_key_runs_at_most_once() {
    let chainfire = Chainfire::start().await;
    let total = Total::default();
    let [server_a, server_b] = &servers(&chainfire, &total);
    let headers_with_key = |user, key| [("user", user), ("idempotency-key", key)];

    // Refused requests leave no record.
    let reply = call(server_a, ADD_TO_COUNTER, &[("idempotency-key", "k")], "5").await;
    assert_eq!(reply.status, 401);
    let reply = call(
        server_a,
        ADD_TO_COUNTER,
        &headers_with_key("ada", "not valid"),
        "5",
    )
    .await;
    assert_eq!(reply.status, 400);
    let reply = call(
        server_a,
        ADD_TO_COUNTER,
        &headers_with_key("ada", "k"),
        "not JSON",
    )
    .await;
    assert_eq!(reply.status, 400);
    assert!(chainfire.client.list("/test/").await.unwrap().kvs.is_empty());

    // Of four concurrent copies, one runs and three are replayed.
    let headers = headers_with_key("ada", "k");
    let responses = futures::future::join_all(
        [server_a, server_b, server_a, server_b].map(|server| call(server, ADD_TO_COUNTER, &headers, "5")),
    )
    .await;
    assert!(
        responses
            .iter()
            .all(|reply| reply.status == 200 && reply.body["sum"] == 5),
        "{responses:?}"
    );
    assert_eq!(
        responses
            .iter()
            .filter(|reply| reply.headers.contains_key("idempotent-replayed"))
            .count(),
        3
    );

    // A key is bound to its request, and is scoped to its user.
    let reply = call(server_b, ADD_TO_COUNTER, &headers_with_key("ada", "k"), "6").await;
    assert_eq!(reply.status, 409);
    let reply = call(server_b, ADD_TO_COUNTER, &headers_with_key("bob", "k"), "5").await;
    assert_eq!(reply.body["total"], 10);

    // After a server error the outcome is unknown, so a retry does not run.
    let flaky = "PUT /v1/counters/flaky/add";
    let reply = call(server_a, flaky, &headers_with_key("ada", "f"), "1").await;
    assert_eq!(reply.status, 503);
    let reply = call(server_b, flaky, &headers_with_key("ada", "f"), "1").await;
    assert_eq!(reply.status, 409);
    // Three requests have run: Ada's 5, Bob's 5 and the first flaky 1.
    assert_eq!(total.load(SeqCst), 11);
    // Ada's keys `k` and `f` and Bob's key `k` each have a record that expires.
    let records = chainfire.client.list("/test/").await.unwrap().kvs;
    assert_eq!(records.iter().filter(|record| record.lease != 0).count(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_concurrent_updates_with_the_same_etag_succeeds() {
    let chainfire = Chainfire::start().await;
    let total = Total::default();
    let [server_a, server_b] = &servers(&chainfire, &total);
    let Reply { headers, .. } = call(server_a, GET_COUNTER, &[], "").await;
    let conditional = [("user", "a"), ("if-match", headers["etag"].to_str().unwrap())];

    let responses = futures::future::join_all(
        [server_a, server_b, server_a, server_b]
            .map(|server| call(server, ADD_TO_COUNTER, &conditional, "1")),
    )
    .await;
    let mut statuses: Vec<u16> = responses.iter().map(|response| response.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, vec![200, 412, 412, 412]);
    assert_eq!(total.load(SeqCst), 1);

    // A list of tags that includes `*` matches any ETag.
    let reply = call(
        server_a,
        ADD_TO_COUNTER,
        &[("user", "a"), ("if-match", "\"x\", *")],
        "1",
    )
    .await;
    assert_eq!(reply.status, 200);
    // No lock is left behind.
    assert!(chainfire.client.list("/test/").await.unwrap().kvs.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_and_errors_match_the_served_document() {
    let chainfire = Chainfire::start().await;
    let [server, _] = &servers(&chainfire, &Total::default());

    // Derived fields are added where the schema has their source, so the free-form `user_data` gets none.
    let expected = json!({
        "total": 0,
        "sum": 0,
        "history": [{"when_s": 86_400, "time": "1970-01-02T00:00:00Z"}],
        "user_data": {"when_s": 1},
    });
    let reply = call(server, GET_COUNTER, &[], "").await;
    assert_eq!(reply.body, expected);

    // The router's own errors have the standard error body.
    let Reply {
        status,
        body,
        headers,
    } = call(server, "DELETE /v1/counters/a", &[], "").await;
    assert_eq!(status, 405);
    assert_eq!(&body["error"]["kind"], &json!("unimplemented"));
    assert_eq!(headers["allow"], "GET,HEAD");
    let reply = call(server, "GET /v1/nothing", &[], "").await;
    assert_eq!(reply.body["error"]["kind"], "not_found");

    // The document includes the derived field and the headers that the middleware handles.
    let document = call(server, "GET /openapi.json", &[], "").await.body;
    assert_eq!(document, api().into_document());
    assert_eq!(hearth_api::lint(&document), Vec::<String>::new());
    assert_eq!(
        document["components"]["schemas"]["Event"]["properties"]["time"]["format"],
        "date-time"
    );
    let operation = &document["paths"]["/v1/counters/{name}/add"]["put"];
    let parameters: Vec<_> = operation["parameters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|parameter| &parameter["name"])
        .collect();
    assert_eq!(parameters, ["name", "Idempotency-Key", "If-Match"]);
    assert_eq!(operation["summary"], "Add to counter");
}
