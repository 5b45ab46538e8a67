//! Tests of the API proxy's request forwarding, as seen by clients and services. The services are mocks that
//! only borrow real names, such as `aegis` and `flashdns`.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, WebSocketUpgrade};
use axum::response::Redirect;
use axum::routing::{any, get, put};
use futures::{SinkExt, StreamExt};
use hearth_service::tls::PeerIdentity;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use test_env::wait;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::fixture::{Fixture, free_address};

/// Returns a router that responds at `path` with the service's name and the request's URI.
fn echo_router(name: &'static str, path: &str) -> Router {
    Router::new().route(
        path,
        any(move |uri: http::Uri| async move { format!("{name} {uri}") }),
    )
}

/// Opens a TLS connection to the proxy that offers only the ALPN `protocol`.
async fn connect(fixture: &Fixture, protocol: &[u8]) -> TlsStream<TcpStream> {
    let mut tls = rustls::ClientConfig::clone(&fixture.tls("ca.crt"));
    tls.alpn_protocols = vec![protocol.to_vec()];
    let tcp = TcpStream::connect(fixture.address).await.unwrap();
    let connector = TlsConnector::from(std::sync::Arc::new(tls));
    connector.connect(fixture.address.ip().into(), tcp).await.unwrap()
}

#[tokio::test]
async fn routes_are_learned_from_services_that_start_later() {
    let fixture = Fixture::new();
    let aegis = free_address();
    let dns = free_address();
    fixture
        .start_service("aegis", aegis, &["/v1/keys"], echo_router("aegis", "/v1/keys"))
        .await;
    fixture
        .start_proxy(&[("aegis", aegis), ("flashdns", dns)], json!({}))
        .await;

    check_routes_without_flashdns(&fixture).await;

    let router = echo_router("dns", "/v1/keys").merge(echo_router("dns", "/v1/zones/{zone}"));
    fixture
        .start_service("flashdns", dns, &["/v1/keys", "/v1/zones/{zone}"], router)
        .await;
    wait::until_async("the proxy is ready", Duration::from_secs(60), async || {
        fixture.get_status("/readyz").await == 200 && fixture.get_status("/openapi.json").await == 200
    })
    .await;
    check_routes_with_flashdns(&fixture).await;

    // Each of the two checks above has sent one successful request to Aegis's `/v1/keys`.
    let metrics = fixture.get_body("/metrics").await;
    assert!(
        metrics.contains(r#"api_requests_total{service="aegis",code="200"} 2"#),
        "{metrics}"
    );

    fixture.tasks.stop("the test is over");
    assert!(fixture.tasks.finished(Duration::from_secs(20)).await);
}

/// While FlashDNS is down, Aegis's routes work and whatever needs FlashDNS is unavailable.
async fn check_routes_without_flashdns(fixture: &Fixture) {
    assert_eq!(
        fixture.get("/v1/keys?a=%2F").await,
        (200, "aegis /v1/keys?a=%2F".into())
    );
    assert_eq!(fixture.get_status("/healthz").await, 200);
    for path in [
        "/v1/zones/z",
        "/readyz",
        "/openapi.json",
        "/services/flashdns/v1/keys",
    ] {
        let (status, body) = fixture.get(path).await;
        assert!(
            status == 503 && body.contains("flashdns"),
            "{path}: {status} {body}"
        );
    }
}

/// Once FlashDNS runs, its routes work too. Aegis keeps the path that both have.
async fn check_routes_with_flashdns(fixture: &Fixture) {
    assert_eq!(fixture.get_body("/v1/zones/z").await, "dns /v1/zones/z");
    assert_eq!(fixture.get_body("/v1/keys").await, "aegis /v1/keys");
    assert_eq!(
        fixture.get_body("/services/flashdns/v1/keys?b").await,
        "dns /v1/keys?b"
    );
    assert!(
        fixture
            .get_body("/openapi.json")
            .await
            .contains("/services/flashdns/v1/keys")
    );
    let dns_document: Value =
        serde_json::from_str(&fixture.get_body("/services/flashdns/openapi.json").await).unwrap();
    assert_eq!(dns_document["servers"][0]["url"], "/services/flashdns");
    for path in [
        "/v1/nothing",
        "/services/nobody/v1/keys",
        "/services/aegis",
        "/services/aegis/metrics",
    ] {
        assert_eq!(fixture.get_status(path).await, 404, "{path}");
    }
}

#[tokio::test]
async fn a_service_sees_the_clients_address_and_not_the_proxys_identity() {
    // The service responds with what it sees: the client's address, the peer's identity and the cookies.
    let report = async |ConnectInfo(client): ConnectInfo<SocketAddr>, request: Request| {
        let identity = request.extensions().get::<PeerIdentity>();
        format!("{} {identity:?} {:?}", client.ip(), request.headers()["cookie"])
    };
    // `X-Forwarded-For` counts only if the test's own loopback address is a trusted proxy.
    for (trusted, expected_client) in [(json!([]), "127.0.0.1"), (json!(["127.0.0.0/8"]), "198.51.100.7")] {
        let fixture = Fixture::new();
        let aegis = free_address();
        fixture
            .start_service(
                "aegis",
                aegis,
                &["/who"],
                Router::new().route("/who", any(report)),
            )
            .await;
        fixture
            .start_proxy(&[("aegis", aegis)], json!({ "trusted_proxies": trusted }))
            .await;

        let stream = TokioIo::new(connect(&fixture, b"h2").await);
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        // The request forges the header in which the proxy passes on the client's address.
        let request = |content_type| {
            http::Request::post(fixture.url("/who"))
                .header("content-type", content_type)
                .header("x-hearth-client-address", "10.1.1.1")
                .header("x-forwarded-for", "10.2.2.2, 198.51.100.7")
                .header("cookie", "a=1")
                .header("cookie", "b=2")
                .body(Body::empty())
                .unwrap()
        };
        let calls = async move {
            // gRPC is not forwarded. Status 12 is `UNIMPLEMENTED`.
            let grpc = sender.send_request(request("application/grpc")).await.unwrap();
            assert_eq!(grpc.headers()["grpc-status"], "12");
            let response = sender.send_request(request("text/plain")).await.unwrap();
            axum::body::to_bytes(Body::new(response.into_body()), 1000)
                .await
                .unwrap()
        };
        // `connection` must be polled for the calls to make progress.
        let (body, _) = tokio::join!(calls, connection);
        // The service sees no peer identity, and the cookies joined into one header.
        assert_eq!(body, format!("{expected_client} None \"a=1; b=2\""));
    }
}

#[tokio::test]
async fn identities_are_checked_on_both_sides() {
    let fixture = Fixture::new();
    let aegis = free_address();

    // The proxy refuses to start with another service's certificate.
    let wrong_identity = fixture.config("kindling", &[("aegis", aegis)], json!({}));
    let error = hearth_proxy::run(wrong_identity, fixture.tasks.clone())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("needs one for `service/api`"),
        "{error}"
    );

    // The proxy does not forward to another service that listens at Aegis's address.
    fixture
        .start_service("metrics", aegis, &["/a"], echo_router("metrics", "/a"))
        .await;
    fixture.start_proxy(&[("aegis", aegis)], json!({})).await;
    assert_eq!(fixture.get_status("/services/aegis/a").await, 503);
    assert!(
        fixture
            .get_body("/readyz")
            .await
            .contains("served by `service/metrics`")
    );
}

/// Each chunk is sent only after the previous one has come back, so buffering in either direction would hang.
#[tokio::test]
async fn bodies_are_streamed_in_both_directions() {
    const CHUNK_BYTES: usize = 100_000;
    let fixture = Fixture::new();
    let service = free_address();
    let echo = Router::new().route("/echo", put(async |body: Body| body));
    fixture
        .start_service("plasmavmc", service, &["/echo"], echo)
        .await;
    fixture.start_proxy(&[("plasmavmc", service)], json!({})).await;

    // Each chunk is filled with the number of its round.
    let (mut chunks, body) = futures::channel::mpsc::channel::<std::io::Result<Vec<u8>>>(1);
    chunks.send(Ok(vec![0; CHUNK_BYTES])).await.unwrap();
    let request = fixture.client("ca.crt").put(fixture.url("/echo"));
    let mut response = request
        .body(reqwest::Body::wrap_stream(body))
        .send()
        .await
        .unwrap();
    for round in 0..40 {
        let mut echoed = vec![];
        while echoed.len() < CHUNK_BYTES {
            echoed.extend_from_slice(&response.chunk().await.unwrap().unwrap());
        }
        assert!(echoed == vec![round; CHUNK_BYTES], "round {round}");
        chunks.send(Ok(vec![round + 1; CHUNK_BYTES])).await.unwrap();
    }
}

#[tokio::test]
async fn a_websocket_follows_a_redirect_to_another_node() {
    let fixture = Fixture::new();
    let local = free_address();
    let remote = free_address();
    let echo = async |upgrade: WebSocketUpgrade| {
        upgrade.on_upgrade(async |mut socket| {
            while let Some(Ok(message)) = socket.recv().await {
                let _ = socket.send(message).await;
            }
        })
    };
    // The local service echoes at `/here`, and redirects `/there` to the same service on another node.
    let redirect = Redirect::temporary(&format!("https://{remote}/there"));
    let router = Router::new()
        .route("/here", get(echo))
        .route("/there", get(redirect));
    fixture
        .start_service("plasmavmc", local, &["/here", "/there"], router)
        .await;
    fixture
        .start_service("plasmavmc", remote, &[], Router::new().route("/there", get(echo)))
        .await;
    fixture.start_proxy(&[("plasmavmc", local)], json!({})).await;
    for path in ["/here", "/there"] {
        let url = fixture.url(path).replace("https", "wss");
        let stream = connect(&fixture, b"http/1.1").await;
        let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.unwrap();
        socket.send(path.into()).await.unwrap();
        assert_eq!(socket.next().await.unwrap().unwrap().to_text().unwrap(), path);
    }
}

#[tokio::test]
async fn the_operator_certificate_is_served_only_for_the_public_name() {
    let fixture = Fixture::new();
    let aegis = free_address();
    let issued = rcgen::generate_simple_self_signed(["cloud.example.com".to_owned()]).unwrap();
    let file = fixture.directory.path().join("public.pem");
    std::fs::write(&file, issued.cert.pem() + &issued.signing_key.serialize_pem()).unwrap();
    fixture.start_service("aegis", aegis, &[], Router::new()).await;
    let api = json!({"public_name": "cloud.example.com", "certificate": file});
    fixture.start_proxy(&[("aegis", aegis)], api).await;

    // A client that trusts only the operator's certificate can connect by the public name.
    let url = format!("https://cloud.example.com:{}", fixture.address.port());
    let request = fixture
        .client("public.pem")
        .get(format!("{url}/.well-known/hearth"));
    let discovery: Value = request.send().await.unwrap().json().await.unwrap();
    let ca = std::fs::read_to_string(fixture.directory.path().join("ca.crt")).unwrap();
    let expected = json!({"url": url, "ready": true, "nodes": [], "services": ["aegis"], "ca": ca});
    assert_eq!(discovery, expected);

    // A client that connects by IP address gets the certificate from the cluster's CA.
    assert_eq!(fixture.get_status("/readyz").await, 200);
}
