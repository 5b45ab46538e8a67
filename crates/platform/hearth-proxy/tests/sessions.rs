//! Tests that a service receives the client's access token, but not its cookie or its forwarding headers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::routing::{any, post};
use http::{HeaderMap, StatusCode, Uri};
use serde_json::json;

use crate::fixture::{Fixture, free_address};

const FORWARDING_HEADERS: [&str; 5] = [
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// Mocks Aegis's session exchange. The returned token is the query string, which shows the kind of token that
/// was requested.
async fn exchange(uri: Uri, headers: HeaderMap) -> (StatusCode, String) {
    let status = match headers["hearth-session"].as_bytes() {
        b"live" => StatusCode::OK,
        b"ended" => StatusCode::UNAUTHORIZED,
        _ => StatusCode::TOO_MANY_REQUESTS,
    };
    (status, uri.query().unwrap_or("ordinary").to_owned())
}

/// Responds with the credentials and forwarding headers that reached the service.
async fn echo(headers: HeaderMap) -> String {
    let names = ["authorization", "cookie"].into_iter().chain(FORWARDING_HEADERS);
    let values = names.filter_map(|name| headers.get(name)?.to_str().ok());
    values.collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn a_session_is_exchanged_for_the_least_privileged_token() {
    let fixture = Fixture::new();
    let aegis = free_address();
    let dns = free_address();
    let router = Router::new()
        .route("/session/token", post(exchange))
        .fallback(any(echo));
    fixture
        .start_service("aegis", aegis, &["/v1/users", "/v1/whoami/tokens"], router)
        .await;
    fixture
        .start_service(
            "flashdns",
            dns,
            &["/v1/keys", "/v1/zones"],
            Router::new().fallback(any(echo)),
        )
        .await;
    fixture
        .start_proxy(&[("aegis", aegis), ("flashdns", dns)], json!({}))
        .await;
    let send = async |request_line: &str, session: &str, origin: &str| {
        let (method, path) = request_line.split_once(' ').unwrap();
        let mut request = fixture
            .client("ca.crt")
            .request(method.parse().unwrap(), fixture.url(path));
        request = request
            .header("cookie", format!("__Host-hearth={session}"))
            .header("origin", origin);
        for name in FORWARDING_HEADERS {
            request = request.header(name, "192.0.2.1");
        }
        request.send().await.unwrap()
    };
    let own_origin = fixture.url("");

    // The echo is the token alone, so the cookie and the forwarding headers have been removed.
    for (request_line, token) in [
        ("POST /services/aegis/v1/users", "Bearer for_aegis=true"),
        ("POST /services/flashdns/v1/keys", "Bearer for_dns_keys=true"),
        ("GET /services/flashdns/v1/keys", "Bearer ordinary"),
        ("POST /services/flashdns/v1/zones", "Bearer ordinary"),
    ] {
        assert_eq!(
            send(request_line, "live", &own_origin)
                .await
                .text()
                .await
                .unwrap(),
            token,
            "{request_line}"
        );
    }

    // These requests are refused.
    for (request_line, session, origin, status) in [
        ("POST /services/aegis/v1/users", "ended", own_origin.as_str(), 401),
        // The mock answers 429 for this session, so the proxy cannot check it.
        ("POST /services/aegis/v1/users", "unchecked", &own_origin, 503),
        (
            "POST /services/aegis/v1/users",
            "live",
            "https://other.example",
            403,
        ),
        // A session must not obtain an access token that scripts could read.
        ("POST /services/aegis/v1/whoami/tokens", "live", &own_origin, 403),
    ] {
        assert_eq!(
            send(request_line, session, origin).await.status(),
            status,
            "{request_line} from {origin}"
        );
    }
}

#[tokio::test]
async fn a_read_gets_a_second_token_if_the_first_is_rejected() {
    let fixture = Fixture::new();
    let aegis = free_address();
    // The tokens are numbered from 0, and only the second one is accepted.
    let exchanges = Arc::new(AtomicUsize::new(0));
    let counter = exchanges.clone();
    let next_token = async move || counter.fetch_add(1, Ordering::SeqCst).to_string();
    let check_token = async |headers: HeaderMap| {
        if headers["authorization"] == "Bearer 1" {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        }
    };
    let router = Router::new()
        .route("/session/token", post(next_token))
        .route("/v1/users", any(check_token));
    fixture
        .start_service("aegis", aegis, &["/v1/users"], router)
        .await;
    fixture.start_proxy(&[("aegis", aegis)], json!({})).await;

    for (status, exchanges_so_far) in [(200, 2), (401, 4)] {
        let request = fixture
            .client("ca.crt")
            .get(fixture.url("/services/aegis/v1/users"));
        let response = request
            .header("cookie", "__Host-hearth=live")
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(exchanges.load(Ordering::SeqCst), exchanges_so_far);
    }
}
