//! Tests that a service receives the client's access token, but not its cookie or its forwarding headers.

use axum::Router;
use axum::routing::{any, post};
use http::{HeaderMap, StatusCode, Uri};
use serde_json::json;

use crate::fixture::{Fixture, free_address};

const ORIGIN_CLAIMS: [&str; 5] = [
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

async fn echo(headers: HeaderMap) -> String {
    let names = ["authorization", "cookie"].into_iter().chain(ORIGIN_CLAIMS);
    let values = names.filter_map(|name| headers.get(name)?.to_str().ok());
    values.collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn a_session_becomes_the_weakest_token_that_the_request_needs() {
    let fixture = Fixture::new();
    let aegis = free_address();
    let dns = free_address();
    let router = Router::new()
        .route("/session/token", post(exchange))
        .fallback(any(echo));
    fixture
        .service("aegis", aegis, &["/v1/users", "/v1/whoami/tokens"], router)
        .await;
    fixture
        .service(
            "flashdns",
            dns,
            &["/v1/keys", "/v1/zones"],
            Router::new().fallback(any(echo)),
        )
        .await;
    fixture
        .proxy(&[("aegis", aegis), ("flashdns", dns)], json!({}))
        .await;
    let send = async |line: &str, session: &str, origin: &str| {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = fixture
            .client("ca.crt")
            .request(method.parse().unwrap(), fixture.url(path));
        request = request
            .header("cookie", format!("__Host-hearth={session}"))
            .header("origin", origin);
        for name in ORIGIN_CLAIMS {
            request = request.header(name, "192.0.2.1");
        }
        request.send().await.unwrap()
    };
    let own = fixture.url("");

    for (line, token) in [
        ("POST /services/aegis/v1/users", "Bearer for_aegis=true"),
        ("POST /services/flashdns/v1/keys", "Bearer for_dns_keys=true"),
        ("GET /services/flashdns/v1/keys", "Bearer ordinary"),
        ("POST /services/flashdns/v1/zones", "Bearer ordinary"),
    ] {
        assert_eq!(
            send(line, "live", &own).await.text().await.unwrap(),
            token,
            "{line}"
        );
    }
    for (line, session, origin, status) in [
        ("POST /services/aegis/v1/users", "ended", own.as_str(), 401),
        ("POST /services/aegis/v1/users", "unchecked", &own, 503),
        (
            "POST /services/aegis/v1/users",
            "live",
            "https://other.example",
            403,
        ),
        ("POST /services/aegis/v1/whoami/tokens", "live", &own, 403),
    ] {
        assert_eq!(
            send(line, session, origin).await.status(),
            status,
            "{line} from {origin}"
        );
    }
}
