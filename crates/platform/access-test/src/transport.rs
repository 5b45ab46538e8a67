//! Sends requests to the server under test, either by calling its router or over HTTPS.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use hearth_service::config::TlsConfig;
use hearth_service::tls::{Identity, PeerIdentity, anonymous_client_config};
use iam_client::testing::DOMAIN;
use tower::ServiceExt as _;

/// A connection to the server under test.
pub struct Transport<'a>(Kind<'a>);

enum Kind<'a> {
    Router(Router),
    Https {
        address: SocketAddr,
        issue: Box<dyn Fn(&str) -> TlsConfig + 'a>,
        /// HTTP clients, keyed by the path of their client certificate.
        clients: HashMap<Option<String>, reqwest::Client>,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// The path, including the query string.
    pub(crate) path: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    /// The path of the client certificate, such as `service/aegis`.
    pub(crate) certificate: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// Whether the response has a `WWW-Authenticate` header.
    pub(crate) has_challenge: bool,
    pub(crate) body: String,
}

impl std::fmt::Debug for Transport<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl<'a> Transport<'a> {
    /// Calls a router directly.
    #[must_use]
    pub const fn router(router: Router) -> Self {
        Self(Kind::Router(router))
    }

    /// Connects to a listener. `issue` creates a certificate for a path such as `service/aegis`.
    #[must_use]
    pub fn https(address: SocketAddr, issue: impl Fn(&str) -> TlsConfig + 'a) -> Self {
        Self(Kind::Https {
            address,
            issue: Box::new(issue),
            clients: HashMap::new(),
        })
    }

    pub(crate) async fn send(&mut self, request: Request) -> Response {
        match &mut self.0 {
            Kind::Router(router) => call_router(router, request).await,
            Kind::Https {
                address,
                issue,
                clients,
            } => {
                let client = clients
                    .entry(request.certificate.clone())
                    .or_insert_with(|| https_client(issue, request.certificate.as_deref()));
                send_over_https(client, *address, request).await
            }
        }
    }
}

fn https_client(issue: &dyn Fn(&str) -> TlsConfig, certificate: Option<&str>) -> reqwest::Client {
    let tls = match certificate {
        Some(path) => Identity::load(&issue(path))
            .unwrap()
            .client_config()
            .as_ref()
            .clone(),
        // A certificate is issued only to learn the path of the CA file.
        None => anonymous_client_config(&issue("service/unused").ca).unwrap(),
    };
    let builder = hearth_service::http_client::internet().no_proxy();
    builder.tls_backend_preconfigured(tls).build().unwrap()
}

async fn send_over_https(client: &reqwest::Client, address: SocketAddr, request: Request) -> Response {
    let url = format!("https://{address}{}", request.path);
    let mut builder = client.request(request.method.parse().unwrap(), url);
    for (name, value) in request.headers {
        builder = builder.header(name, value);
    }
    let response = builder.body(request.body).send().await.unwrap();
    Response {
        status: response.status().as_u16(),
        has_challenge: response.headers().contains_key("www-authenticate"),
        body: String::from_utf8_lossy(&response.bytes().await.unwrap()).into_owned(),
    }
}

async fn call_router(router: &Router, request: Request) -> Response {
    let mut builder = axum::http::Request::builder()
        .method(request.method.as_str())
        .uri(request.path)
        .extension(ConnectInfo(SocketAddr::from((Ipv4Addr::LOCALHOST, 1))));
    for (name, value) in request.headers {
        builder = builder.header(name, value);
    }
    if let Some(path) = request.certificate {
        builder = builder.extension(PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path,
        });
    }
    let request = builder.body(Body::from(request.body)).unwrap();
    let (head, body) = router.clone().oneshot(request).await.unwrap().into_parts();
    Response {
        status: head.status.as_u16(),
        has_challenge: head.headers.contains_key("www-authenticate"),
        body: String::from_utf8_lossy(&to_bytes(body, usize::MAX).await.unwrap()).into_owned(),
    }
}
