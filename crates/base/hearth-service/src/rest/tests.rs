//! Tests of the REST client's failover, retries and write-back of unknown fields.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::server::{Listener, ServeOptions, serve};
use crate::tasks::{Kind, Tasks};

/// Starts a server that responds to every path with `status`, and with the request's URI as the body. Returns
/// its URL and a counter of the requests to `/v1/x`.
async fn start_server(tasks: &Tasks, status: u16) -> (String, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let router = axum::Router::new().fallback(async move |uri: http::Uri| {
        if uri.path() == "/v1/x" {
            counter.fetch_add(1, Ordering::SeqCst);
        }
        (StatusCode::from_u16(status).unwrap(), uri.to_string())
    });
    (listen(tasks, router).await, calls)
}

async fn listen(tasks: &Tasks, router: axum::Router) -> String {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let url = format!("http://{}", listener.local_addr());
    let options = ServeOptions {
        tls: None,
        plaintext_loopback: true,
        common_names: false,
        max_connections: 16,
        drain: Duration::ZERO,
    };
    let serving = serve(listener, router, options, tasks.clone());
    tasks.spawn("server", Kind::Background, async { Ok(serving.await?) });
    url
}

fn client(urls: &[&str]) -> RestClient {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let server = Server {
        name: "test",
        hint: "",
    };
    RestClient::new(server, &urls.join(", "), tls, None, Duration::from_secs(60)).unwrap()
}

#[tokio::test]
async fn a_dead_endpoint_is_skipped_and_the_live_one_remembered() {
    let tasks = Tasks::new();
    let unused_port = test_env::free_port().unwrap();
    let dead = format!("http://127.0.0.1:{}/", unused_port.port());
    let (live, calls) = start_server(&tasks, 200).await;

    // Even a mutation fails over if the connection cannot be established.
    let rest = client(&[&dead, &live]);
    assert_eq!(
        rest.text(rest.request(Method::POST, "/v1/x?a=b")).await.unwrap(),
        "/v1/x?a=b"
    );
    assert_eq!(rest.url(), live);

    // A streamed body is sent once, after a probe has found the live endpoint. The two calls are this upload
    // and the POST above.
    let rest = client(&[&dead, &live]);
    let stream = futures::stream::iter([Ok::<_, std::io::Error>("data")]);
    let upload = rest
        .streaming_request(Method::PUT, "/v1/x")
        .body(reqwest::Body::wrap_stream(stream));
    rest.body(upload).await.unwrap();
    assert_eq!(calls.load(Ordering::SeqCst), 2);

    let rest = client(&[&dead]);
    let error = rest.body(rest.request(Method::GET, "/v1/x")).await.unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::Unavailable));
    tasks.stop("done");
}

#[tokio::test]
async fn a_mutation_is_repeated_only_with_an_idempotency_key() {
    let tasks = Tasks::new();
    let (busy, busy_calls) = start_server(&tasks, 503).await;
    let (live, live_calls) = start_server(&tasks, 200).await;
    let post = async |rest: RestClient| {
        rest.send(rest.request(Method::POST, "/v1/x"))
            .await
            .unwrap()
            .status()
    };

    // Without a key, a 503 is final. With a key, the next endpoint is tried.
    assert_eq!(post(client(&[&busy, &live]).with_rounds(3)).await, 503);
    assert_eq!(live_calls.load(Ordering::SeqCst), 0);
    assert_eq!(post(client(&[&busy, &live]).with_idempotency_key("k")).await, 200);

    // A single endpoint is tried once per round.
    busy_calls.store(0, Ordering::SeqCst);
    assert_eq!(
        post(client(&[&busy]).with_rounds(3).with_idempotency_key("k")).await,
        503
    );
    assert_eq!(busy_calls.load(Ordering::SeqCst), 3);
    tasks.stop("done");
}

#[tokio::test]
async fn a_request_with_a_rejected_token_is_repeated_once() {
    struct RenewsTo(Option<&'static str>);
    impl TokenRenewal for RenewsTo {
        fn renew<'a>(&'a self, rejected: &'a str) -> BoxFuture<'a, Option<String>> {
            assert_eq!(rejected, "old");
            Box::pin(std::future::ready(self.0.map(str::to_owned)))
        }
    }

    let tasks = Tasks::new();
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let router = axum::Router::new().fallback(async move |headers: http::HeaderMap, body: String| {
        counter.fetch_add(1, Ordering::SeqCst);
        if headers[AUTHORIZATION] == "Bearer new" && body == "data" {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        }
    });
    let url = listen(&tasks, router).await;
    let renewing_to = |token| {
        let rest = client(&[&url]).with_token("old");
        rest.with_token_renewal(Arc::new(RenewsTo(token)))
    };
    // Returns the status, and the number of requests that the server has seen.
    let post = async |rest: RestClient| {
        let request = rest.request(Method::POST, "/v1/x").body("data");
        let status = rest.send(request).await.unwrap().status();
        (status.as_u16(), calls.swap(0, Ordering::SeqCst))
    };

    let rest = renewing_to(Some("new"));
    assert_eq!(post(rest.clone()).await, (200, 2));
    assert_eq!(post(rest.clone()).await, (200, 1));
    assert_eq!(post(rest.with_token("of another caller")).await, (401, 1));
    assert_eq!(post(renewing_to(Some("rejected too"))).await, (401, 2));
    assert_eq!(post(renewing_to(None)).await, (401, 1));
    tasks.stop("done");
}

#[test]
fn segment_escapes_path_and_query_separators() {
    assert_eq!(segment("p.h.i."), "p.h.i.");
    assert_eq!(segment("a/../b?c"), "a%2F..%2Fb%3Fc");
}

#[tokio::test]
async fn client_and_its_clones_write_back_unknown_fields() {
    #[derive(Serialize, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limits {
        vms: u32,
    }
    const TOLERANCE: Tolerance = Tolerance {
        fallback_values: &[],
        write_backs: &[tolerance::WriteBack::body("/v1/{project}/limits", "")],
    };
    let tasks = Tasks::new();
    // A GET returns `gpus`, which `Limits` does not know. A PUT echoes its body.
    let echo = axum::routing::get(async || r#"{"vms":1,"gpus":2}"#).put(async |body: String| body);
    let url = listen(&tasks, axum::Router::new().fallback_service(echo)).await;
    let rest = client(&[&format!("{url}/prefix")]).with_tolerance(TOLERANCE);
    let put = async |rest: RestClient, path: &str| -> serde_json::Value {
        let request = rest.request(Method::PUT, path).json(&Limits { vms: 5 });
        rest.json(request).await.unwrap()
    };

    let get = || rest.request(Method::GET, "/v1/a/limits");
    assert!(rest.strict_json::<Limits>(get()).await.is_err());
    assert_eq!(rest.json::<Limits>(get()).await.unwrap().vms, 1);

    // A clone of the client restores `gpus` for the project that was read, but not for another project.
    let echoed_body = put(rest.with_idempotency_key("k"), "/v1/a/limits").await;
    assert_eq!(echoed_body, serde_json::json!({"vms": 5, "gpus": 2}));
    assert_eq!(put(rest, "/v1/b/limits").await, serde_json::json!({"vms": 5}));
    tasks.stop("done");
}

#[tokio::test]
async fn a_list_fails_unless_the_server_has_applied_its_options() {
    let tasks = Tasks::new();
    let applies_only_sort =
        axum::Router::new().fallback(async || ([(ListOptions::APPLIED_HEADER, "sort")], "[]"));
    let rest = client(&[&listen(&tasks, applies_only_sort).await]);
    let mut options = ListOptions {
        sort: Some("name".to_owned()),
        ..ListOptions::default()
    };
    let sorting = rest.with_list_options(options.clone());
    sorting.body(sorting.list_request("/v1/x")).await.unwrap();

    options.label_selector = "env=prod".parse().unwrap();
    let selecting = rest.with_list_options(options);
    let error = selecting.body(selecting.list_request("/v1/x")).await.unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::Unimplemented));
    selecting
        .body(selecting.request(Method::GET, "/v1/x/y"))
        .await
        .unwrap();
    tasks.stop("done");
}
