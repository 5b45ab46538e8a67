//! Serves Aegis over TLS on a loopback port, for tests with third-party clients.

use std::path::Path;
use std::time::{Duration, SystemTime};

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::server::{self, Listener, ServeOptions};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, Identity};
use iam_client::grpc::CheckRequest;
use iam_client::grpc::decisions_client::DecisionsClient;

use super::{DOMAIN, Server};

/// Starts Aegis on a loopback port with `host` in its public URL, and writes its CA certificate to
/// `dir/ca.crt`. Returns the server and the URL.
pub(crate) async fn serve(dir: &Path, host: &str, tasks: &Tasks) -> (Server, String) {
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], test_env::reserve_port().unwrap()));
    let url = format!("https://{host}:{}", address.port());
    let server = super::server_at(&url).await;
    let authority = Authority::load(&server.ca_cert, &server.ca_key).unwrap();
    listen(dir, &authority, address, server.router.clone(), tasks).await;
    (server, url)
}

/// Serves `router` over TLS at `address`, with a certificate from `authority`.
pub(crate) async fn listen(
    dir: &Path,
    authority: &Authority,
    address: std::net::SocketAddr,
    router: axum::Router,
    tasks: &Tasks,
) {
    let tls = issue(dir, authority, "aegis");
    let options = ServeOptions::tls(Identity::load(&tls).unwrap(), ClientAuth::Optional);
    let listener = Listener::bind(address).await.unwrap();
    let stop = tasks.clone();
    tasks.spawn("aegis-http", Kind::Critical, async move {
        Ok(server::serve(listener, router, options, stop).await?)
    });
}

/// Serves an application's router on a loopback port, without TLS, until the test ends. Returns its URL.
pub(crate) async fn serve_plain(router: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    Tasks::new().spawn("application", Kind::Background, async move {
        Ok(axum::serve(listener, router).await?)
    });
    url
}

/// Writes `ca.crt`, and a service's `NAME.crt` and `NAME.key`.
pub(crate) fn issue(dir: &Path, authority: &Authority, service: &str) -> TlsConfig {
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: format!("service/{service}"),
        dns: vec!["localhost".to_owned()],
        ips: vec![std::net::Ipv4Addr::LOCALHOST.into()],
        lifetime: Duration::from_secs(3600),
    };
    let issued = authority.issue(&request, SystemTime::now()).unwrap();
    let tls = tls_files(dir, service);
    std::fs::write(&tls.ca, authority.cert_pem()).unwrap();
    std::fs::write(&tls.cert, issued.cert_pem).unwrap();
    std::fs::write(&tls.key, issued.key_pem).unwrap();
    tls
}

/// Returns a gRPC client for the server that [`serve`] started.
pub(crate) fn connect_decisions(dir: &Path, url: &str) -> DecisionsClient<tonic::transport::Channel> {
    let identity = Identity::load(&tls_files(dir, "aegis")).unwrap();
    let address = url.trim_start_matches("https://");
    DecisionsClient::new(channel(address, Some(&identity), &ChannelOptions::default()).unwrap())
}

/// Wraps `check` in a gRPC request with a bearer token.
pub(crate) fn request_with_token(token: &str, check: CheckRequest) -> tonic::Request<CheckRequest> {
    let mut request = tonic::Request::new(check);
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

fn tls_files(dir: &Path, service: &str) -> TlsConfig {
    TlsConfig {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{service}.crt")),
        key: dir.join(format!("{service}.key")),
    }
}
