//! End-to-end tests of the listener with real TLS and plain-text connections.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod certificates;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, SystemTime};

use axum::extract::Request;
use axum::routing::get;
use axum::{Router, response::IntoResponse};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::config::TlsConfig;
use hearth_service::error::{ApiError, ErrorBody, ErrorKind};
use hearth_service::http_client;
use hearth_service::incarnation::Incarnation;
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest};
use hearth_service::server::{Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, Identity, PeerIdentity, Plaintext};
use http_body_util::BodyExt;
use tower::ServiceExt;

const DOMAIN: &str = "test.internal";

/// Ids of the restores from a backup that created a cluster. Such an id is the cluster's *incarnation*.
const NEVER_RESTORED: Option<u64> = None;
const FIRST_RESTORE: Option<u64> = Some(1);
const SECOND_RESTORE: Option<u64> = Some(2);

/// Issues and loads a certificate for the SPIFFE path `path`, in a cluster that was never restored.
fn write_identity(dir: &Path, authority: &Authority, path: &str) -> Identity {
    write_incarnation_identity(dir, authority, path, NEVER_RESTORED)
}

/// Issues and loads a certificate for the SPIFFE path `path`, in the cluster that `restore_id` created.
fn write_incarnation_identity(
    dir: &Path,
    authority: &Authority,
    path: &str,
    restore_id: Option<u64>,
) -> Identity {
    let mut dns = vec!["localhost".to_owned()];
    if let Some(id) = restore_id {
        // A drill is a restore that is only rehearsed.
        let is_drill = false;
        dns.push(Incarnation::new(id, is_drill).dns_name(DOMAIN));
    }
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: path.to_owned(),
        dns,
        ips: vec![IpAddr::V4(Ipv4Addr::LOCALHOST)],
        lifetime: LEAF_LIFETIME,
    };
    let issued = authority.issue(&request, SystemTime::now()).unwrap();
    let name = path.replace('/', "-");
    let files = TlsConfig {
        ca: dir.join(format!("{name}-ca.crt")),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    };
    std::fs::write(&files.ca, authority.cert_pem()).unwrap();
    std::fs::write(&files.cert, issued.cert_pem).unwrap();
    std::fs::write(&files.key, issued.key_pem).unwrap();
    Identity::load(&files).unwrap()
}

async fn describe_peer(request: Request) -> String {
    let extensions = request.extensions();
    match (extensions.get::<PeerIdentity>(), extensions.get::<Plaintext>()) {
        (Some(peer), None) => peer.path.clone(),
        (None, Some(Plaintext)) => "plaintext".to_owned(),
        (None, None) => "anonymous".to_owned(),
        (Some(_), Some(_)) => "both".to_owned(),
    }
}

/// Starts a server for TLS and plain text. `/who` responds with the client's identity, and `/fail` responds
/// with a 404 without reading the request's body.
async fn start_server(server: Identity, tasks: &Tasks) -> SocketAddr {
    let router = Router::new().route("/who", get(describe_peer)).route(
        "/fail",
        get(|| async {
            ApiError::new(ErrorKind::NotFound, "no such `thing`")
                .hint("list them")
                .into_response()
        }),
    );
    let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr();
    let options = ServeOptions {
        plaintext_loopback: true,
        max_connections: 16,
        ..ServeOptions::tls(server, ClientAuth::Optional)
    };
    let group = tasks.clone();
    tasks.spawn("server", Kind::Critical, async move {
        Ok(serve(listener, router, options, group).await?)
    });
    address
}

#[derive(Debug)]
struct Reply {
    status: http::StatusCode,
    headers: http::HeaderMap,
    body: String,
}

/// Sends a GET request as `identity`, or in plain text if that is `None`. If `expected_identity` is given,
/// the server's certificate must have that SPIFFE path.
async fn send_get(
    address: SocketAddr,
    path: &str,
    identity: Option<&Identity>,
    expected_identity: Option<&'static str>,
) -> Result<Reply, String> {
    let options = ChannelOptions {
        expected_identity,
        timeout: Some(Duration::from_secs(5)),
        ..ChannelOptions::default()
    };
    let channel = channel(&address.to_string(), identity, &options).unwrap();
    let request = http::Request::get(format!("http://{address}{path}"))
        .body(tonic::body::Body::empty())
        .unwrap();
    let response = channel
        .oneshot(request)
        .await
        .map_err(|error| hearth_service::tasks::chain(&error))?;
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Ok(Reply {
        status: parts.status,
        headers: parts.headers,
        body: String::from_utf8(body.to_vec()).unwrap(),
    })
}

/// Sends `GET /who` over TLS as `client`, without requiring a particular identity of the server.
async fn get_who_as(address: SocketAddr, client: &Identity) -> Result<Reply, String> {
    send_get(address, "/who", Some(client), None).await
}

async fn get_in_plain_text(address: SocketAddr, path: &str) -> Result<Reply, String> {
    send_get(address, path, None, None).await
}

#[tokio::test]
async fn one_port_serves_tls_and_plain_text_and_identifies_peers() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let tasks = Tasks::new();
    let address = start_server(write_identity(dir.path(), &authority, "service/one"), &tasks).await;
    let node = write_identity(dir.path(), &authority, "node/node01");

    let over_tls = send_get(address, "/who", Some(&node), Some("service/one")).await;
    assert_eq!(over_tls.unwrap().body, "node/node01");
    assert_eq!(
        get_in_plain_text(address, "/who").await.unwrap().body,
        "plaintext"
    );

    let wrong_server = send_get(address, "/who", Some(&node), Some("service/other"))
        .await
        .unwrap_err();
    assert!(
        wrong_server.contains("`service/one` and not `service/other`"),
        "{wrong_server}"
    );

    let other_authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let untrusted_client = write_identity(dir.path(), &other_authority, "node/evil");
    get_who_as(address, &untrusted_client).await.unwrap_err();

    tasks.stop("test over");
    assert!(tasks.finished(Duration::from_secs(10)).await);
}

/// Sends `GET /who` as `client`, but verifies only the server's CA, as older builds and users' programs do.
/// Any refusal therefore comes from the server.
async fn get_who_without_incarnation_check(
    address: SocketAddr,
    client: &Identity,
) -> Result<http::StatusCode, String> {
    let mut tls = hearth_service::tls::anonymous_client_config(&client.files().ca).unwrap();
    // Present the client's certificate.
    tls.client_auth_cert_resolver = client.client_config().client_auth_cert_resolver.clone();
    let http = http_client::direct_with_tls(&tls).build().unwrap();
    match http.get(format!("https://{address}/who")).send().await {
        Ok(response) => Ok(response.status()),
        Err(error) => Err(format!("{error:?}")),
    }
}

#[tokio::test]
async fn a_restored_cluster_refuses_other_incarnations_and_serves_its_users() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let identity = |path, restore_id| write_incarnation_identity(dir.path(), &authority, path, restore_id);
    let tasks = Tasks::new();
    let original = start_server(identity("service/original", NEVER_RESTORED), &tasks).await;
    let restored = start_server(identity("service/restored", FIRST_RESTORE), &tasks).await;

    // A node of the restored cluster talks to its own cluster, but not to the original.
    let restored_node = identity("node/own", FIRST_RESTORE);
    get_who_as(restored, &restored_node).await.unwrap();
    let error = get_who_as(original, &restored_node).await.unwrap_err();
    assert!(error.contains("another incarnation"), "{error}");

    // The server checks the incarnation too. It refuses the processes and operators of other incarnations.
    for (path, restore_id) in [
        ("service/old", NEVER_RESTORED),
        ("node/old", NEVER_RESTORED),
        ("operator/root", NEVER_RESTORED),
        ("node/sibling", SECOND_RESTORE),
    ] {
        let response = get_who_without_incarnation_check(restored, &identity(path, restore_id)).await;
        assert!(response.is_err(), "{path}: {response:?}");
    }

    // A user's certificate for a database stays valid after a restore.
    let path = "database/project/shop/1";
    let response = get_who_without_incarnation_check(restored, &identity(path, NEVER_RESTORED)).await;
    assert!(response.is_ok(), "{path}: {response:?}");
    tasks.stop("test over");
}

#[tokio::test]
async fn errors_carry_the_request_id() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let tasks = Tasks::new();
    let address = start_server(write_identity(dir.path(), &authority, "service/one"), &tasks).await;
    let Reply {
        status,
        headers,
        body,
    } = get_in_plain_text(address, "/fail").await.unwrap();
    assert_eq!(status, http::StatusCode::NOT_FOUND);
    let body: ErrorBody = serde_json::from_str(&body).unwrap();
    assert_eq!(body.error.message, "no such `thing`");
    assert_eq!(body.error.hint.as_deref(), Some("list them"));
    assert_eq!(
        body.error.request_id.as_deref(),
        headers.get("x-request-id").unwrap().to_str().ok()
    );
    tasks.stop("test over");
    assert!(tasks.finished(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn any_request_id_is_echoed_but_only_a_plain_token_is_logged() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let tasks = Tasks::new();
    let address = start_server(write_identity(dir.path(), &authority, "service/one"), &tasks).await;
    let channel = channel(&address.to_string(), None, &ChannelOptions::default()).unwrap();
    // A plain token has at most 64 letters, digits and `-_.:`. For any other id, the server logs an id that
    // it generates. The response's header echoes the client's id, while the error body has the logged id.
    for (id, is_logged) in [
        ("gw.7:41", true),
        ("Root=1; user=\"x\"", false),
        (&"7".repeat(65), false),
    ] {
        let request = http::Request::get(format!("http://{address}/fail"))
            .header("x-request-id", id)
            .body(tonic::body::Body::empty())
            .unwrap();
        let (parts, body) = channel.clone().oneshot(request).await.unwrap().into_parts();
        assert_eq!(parts.headers["x-request-id"], id);
        let body: ErrorBody = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
        let logged_id = body.error.request_id.unwrap();
        assert_eq!(logged_id == id, is_logged, "{id}");
    }
    tasks.stop("test over");
    assert!(tasks.finished(Duration::from_secs(10)).await);
}

const FRAME_HEADER_BYTES: usize = 9;
const FRAME_TYPE_HEADERS: u8 = 1;
const FRAME_TYPE_SETTINGS: u8 = 4;
const FRAME_TYPE_GO_AWAY: u8 = 7;

/// Encodes an HTTP/2 frame that has no flags and applies to the whole connection.
fn connection_frame(frame_type: u8, payload: &[u8]) -> Vec<u8> {
    let length = [0, 0, u8::try_from(payload.len()).unwrap()];
    let flags = 0;
    let stream_id = 0_u32.to_be_bytes();
    [&length[..], &[frame_type, flags], &stream_id, payload].concat()
}

fn go_away_frame(last_stream: u32) -> Vec<u8> {
    let no_error = 0_u32;
    let payload = [last_stream.to_be_bytes(), no_error.to_be_bytes()].concat();
    connection_frame(FRAME_TYPE_GO_AWAY, &payload)
}

/// Reads an HTTP/2 client's preface, and its frames up to and including the first request's headers.
async fn skip_to_first_request(stream: &mut tokio::net::TcpStream) {
    use tokio::io::AsyncReadExt as _;
    const CLIENT_PREFACE_BYTES: usize = 24;
    stream.read_exact(&mut [0; CLIENT_PREFACE_BYTES]).await.unwrap();
    loop {
        let mut header = [0; FRAME_HEADER_BYTES];
        stream.read_exact(&mut header).await.unwrap();
        // The length has three bytes, but the first is zero in frames as small as these.
        let [_, length_high, length_low, frame_type, ..] = header;
        let length = u16::from_be_bytes([length_high, length_low]);
        stream.read_exact(&mut vec![0; length.into()]).await.unwrap();
        if frame_type == FRAME_TYPE_HEADERS {
            return;
        }
    }
}

/// Returns the status of a call whose server reads the request, sends GOAWAY with `last_stream` and closes
/// the connection.
async fn status_after_go_away(last_stream: u32) -> tonic::Status {
    use tokio::io::AsyncWriteExt as _;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let empty_settings = connection_frame(FRAME_TYPE_SETTINGS, &[]);
        stream.write_all(&empty_settings).await.unwrap();
        skip_to_first_request(&mut stream).await;
        stream.write_all(&go_away_frame(last_stream)).await.unwrap();
        stream.shutdown().await.unwrap();
        // Return the stream to keep it open. Closing it with unread data would reset the connection.
        stream
    };
    let channel = channel(&address.to_string(), None, &ChannelOptions::default()).unwrap();
    let request = http::Request::new(tonic::body::Body::empty());
    let (_stream, response) = tokio::join!(server, channel.oneshot(request));
    tonic::Status::from_error(response.unwrap_err().into())
}

#[tokio::test]
async fn only_a_call_that_a_stopping_server_did_not_accept_is_safe_to_retry() {
    // The call is stream 1, and GOAWAY names the last stream that the server may have processed.
    let not_accepted = status_after_go_away(0).await;
    assert!(hearth_service::client::never_sent(&not_accepted));
    let possibly_processed = status_after_go_away(1).await;
    assert!(!hearth_service::client::never_sent(&possibly_processed));
}

#[tokio::test]
async fn bind_error_names_the_address_in_use() {
    let first = Listener::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let error = Listener::bind(first.local_addr()).await.unwrap_err().to_string();
    assert!(error.contains(&first.local_addr().to_string()), "{error}");
}

#[tokio::test]
async fn certificate_signed_from_a_csr_loads_only_with_its_own_key() {
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let (key_pem, csr_pem) = hearth_service::pki::signing_request("service/one").unwrap();
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: "service/one".to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: Vec::new(),
        lifetime: LEAF_LIFETIME,
    };
    let cert_pem = authority.sign_csr(&csr_pem, &request, SystemTime::now()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let files = TlsConfig {
        ca: dir.path().join("ca"),
        cert: dir.path().join("cert"),
        key: dir.path().join("key"),
    };
    std::fs::write(&files.ca, authority.cert_pem()).unwrap();
    std::fs::write(&files.cert, &cert_pem).unwrap();
    hearth_service::pki::write_private(&files.key, key_pem.as_bytes()).unwrap();
    assert_eq!(
        Identity::load(&files).unwrap().local_identity().path,
        "service/one"
    );

    let other = authority.issue(&request, SystemTime::now()).unwrap();
    std::fs::write(&files.key, other.key_pem).unwrap();
    assert!(
        Identity::load(&files).is_err(),
        "a certificate was accepted with a mismatched key"
    );
}

#[tokio::test]
async fn response_arrives_when_the_handler_ignores_the_request_body() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let tasks = Tasks::new();
    let address = start_server(write_identity(dir.path(), &authority, "service/one"), &tasks).await;
    let node = write_identity(dir.path(), &authority, "node/node01");
    let channel = channel(&address.to_string(), Some(&node), &ChannelOptions::default()).unwrap();
    // The server reads and discards up to 64 KiB of a body that the handler ignores. The sizes lie on both
    // sides of that limit.
    for (size, never_ends) in [
        (0, false),
        (10, false),
        (60_000, false),
        (3 << 20, false),
        (10, true),
    ] {
        let chunk = Ok::<_, std::io::Error>(bytes::Bytes::from(vec![0_u8; size]));
        let body = futures::stream::iter([chunk]);
        let body = if never_ends {
            axum::body::Body::from_stream(futures::StreamExt::chain(body, futures::stream::pending()))
        } else {
            axum::body::Body::from_stream(body)
        };
        let request = http::Request::get(format!("http://{address}/fail"))
            .body(tonic::body::Body::new(body))
            .unwrap();
        let response = tokio::time::timeout(Duration::from_secs(5), channel.clone().oneshot(request));
        assert_eq!(
            response.await.unwrap().unwrap().status(),
            http::StatusCode::NOT_FOUND,
            "{size} {never_ends}"
        );
    }
    tasks.stop("test over");
    assert!(tasks.finished(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn an_unknown_path_is_an_error_in_the_clients_protocol() {
    let tasks = Tasks::new();
    let health = hearth_service::health::grpc("test.Service", &tasks).await;
    let with_grpc = tonic::service::Routes::new(health).into_axum_router();
    let with_rest_fallback = with_grpc
        .clone()
        .fallback(async || ApiError::new(ErrorKind::NotFound, "no such page"));
    // The three routers have different fallbacks: tonic's, a JSON error, and axum's empty 404.
    for router in [with_grpc, with_rest_fallback, Router::new()] {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr();
        let group = tasks.clone();
        let options = ServeOptions {
            tls: None,
            plaintext_loopback: true,
            common_names: false,
            max_connections: 16,
            drain: Duration::ZERO,
        };
        tasks.spawn("server", Kind::Critical, async move {
            Ok(serve(listener, router, options, group).await?)
        });
        check_http_client_gets_not_found(address).await;

        // A gRPC client gets the status UNIMPLEMENTED.
        let channel = channel(&address.to_string(), None, &ChannelOptions::default()).unwrap();
        for path in ["/no.Such/Method", "/grpc.health.v1.Health/Nothing"] {
            let request = http::Request::post(format!("http://{address}{path}"))
                .header("content-type", "application/grpc")
                .body(tonic::body::Body::empty());
            let response = channel.clone().oneshot(request.unwrap()).await.unwrap();
            assert_eq!(response.status(), http::StatusCode::OK, "{path}");
            let unimplemented = "12";
            assert_eq!(response.headers()["grpc-status"], unimplemented, "{path}");
        }
    }
    tasks.stop("test over");
    assert!(tasks.finished(Duration::from_secs(10)).await);
}

async fn check_http_client_gets_not_found(address: SocketAddr) {
    for path in [
        "/",
        "/healthz",
        "/v2/keys/a",
        "/no.Such/Method",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/x",
    ] {
        let Reply {
            status,
            headers,
            body,
        } = get_in_plain_text(address, path).await.unwrap();
        assert_eq!(status, http::StatusCode::NOT_FOUND, "{path}");
        assert!(!headers.contains_key("grpc-status"), "{path}");
        let error = serde_json::from_str::<ErrorBody>(&body).unwrap().error;
        assert!(
            error.message.contains(path) || error.message == "no such page",
            "{body}"
        );
    }
}

#[tokio::test]
async fn no_call_is_sent_on_a_connection_that_the_server_never_serves() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let channel = channel(&address, None, &ChannelOptions::default()).unwrap();
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);
    // The server accepts the connection, waits for the client's first bytes, and closes it without reading
    // them. The client then gets a TCP reset, as it would if a listener closed with the connection still in
    // its accept queue.
    let reset = async {
        let (stream, _) = listener.accept().await.unwrap();
        stream.readable().await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let (outcome, ()) = tokio::join!(
        client.check(tonic_health::pb::HealthCheckRequest::default()),
        reset
    );
    let status = outcome.unwrap_err();
    assert!(hearth_service::client::never_sent(&status), "{status:?}");
}

/// Simulates a server that has bound its port but is still replaying its log.
#[tokio::test]
async fn a_call_whose_connection_times_out_is_safe_to_retry() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = ChannelOptions {
        connect_timeout: Duration::from_millis(50),
        ..ChannelOptions::default()
    };
    let channel = channel(&listener.local_addr().unwrap().to_string(), None, &options).unwrap();
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);
    let outcome = client
        .check(tonic_health::pb::HealthCheckRequest::default())
        .await;
    let status = outcome.unwrap_err();
    assert!(hearth_service::client::never_sent(&status), "{status:?}");
    assert_eq!(status.code(), tonic::Code::Unavailable);
}
