//! Tests of client certificate checks. Each rejected certificate has exactly one defect, and every client
//! trusts the server.
//!
//! A process's certificate names its machine, which can be removed from the cluster. A user's certificate
//! names its grant (the credential and permissions that it was issued under), which can be revoked.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use axum::Router;
use hearth_service::pki::{Authority, IssuedLeaf, LeafRequest};
use hearth_service::server::{Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, RELOAD_CHECK_INTERVAL, roots};
use hearth_service::{grants, machines};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::{DOMAIN, write_identity};

const HOUR: Duration = Duration::from_secs(3600);

/// Issues a client certificate that is valid for one hour from `issued_at`.
fn issue(authority: &Authority, dns_name: &str, issued_at: SystemTime) -> IssuedLeaf {
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: "node/client".to_owned(),
        dns: vec![dns_name.to_owned()],
        ips: Vec::new(),
        lifetime: HOUR,
    };
    authority.issue(&request, issued_at).unwrap()
}

/// A server that requires a client certificate, and counts the requests that reach its handler.
struct Server {
    address: SocketAddr,
    ca: std::path::PathBuf,
    request_count: Arc<AtomicUsize>,
}

impl Server {
    async fn start(directory: &Path, authority: &Authority, tasks: &Tasks) -> Self {
        let identity = write_identity(directory, authority, "service/server");
        let ca = identity.files().ca.clone();
        let request_count = Arc::new(AtomicUsize::new(0));
        let counter = request_count.clone();
        let router = Router::new().fallback(async move || counter.fetch_add(1, Ordering::SeqCst).to_string());
        let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let address = listener.local_addr();
        let serving = serve(
            listener,
            router,
            ServeOptions::tls(identity, ClientAuth::Required),
            tasks.clone(),
        );
        tasks.spawn("server", Kind::Critical, async { Ok(serving.await?) });
        Self {
            address,
            ca,
            request_count,
        }
    }

    /// Sends a request on `stream`, and returns whether it reached the handler.
    async fn handles_request_on(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> bool {
        let before = self.request_count.load(Ordering::SeqCst);
        // A rejected client may see the error in either the write or the read.
        let _ = stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
        self.request_count.load(Ordering::SeqCst) > before
    }

    /// Returns whether a client with this certificate, or without any, is served on a new connection.
    async fn serves(&self, client: Option<&IssuedLeaf>) -> bool {
        self.handles_request_on(self.connect(client).await).await
    }

    /// Opens a connection, completes one request on it and leaves it open.
    async fn connect_keep_alive(&self, client: &IssuedLeaf) -> TlsStream<TcpStream> {
        let mut stream = self.connect(Some(client)).await;
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            .await
            .unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    }

    async fn connect(&self, client: Option<&IssuedLeaf>) -> TlsStream<TcpStream> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder =
            rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.unwrap().with_root_certificates(roots(&self.ca).unwrap());
        let config = match client {
            None => builder.with_no_client_auth(),
            Some(client) => {
                let certificate = CertificateDer::from_pem_slice(client.cert_pem.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(client.key_pem.as_bytes()).unwrap();
                builder.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        let stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        connector.connect(self.address.ip().into(), stream).await.unwrap()
    }
}

#[tokio::test]
async fn a_client_needs_a_current_certificate_of_this_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let now = SystemTime::now();
    let authority = Authority::create(DOMAIN, now - 3 * HOUR).unwrap();
    let server = Server::start(directory.path(), &authority, &tasks).await;
    let other_authority = Authority::create(DOMAIN, now).unwrap();

    assert!(server.serves(Some(&issue(&authority, "localhost", now))).await);
    for (case, client) in [
        ("another CA", issue(&other_authority, "localhost", now)),
        ("expired", issue(&authority, "localhost", now - 2 * HOUR)),
        ("no identity", authority.issue_named("root", HOUR, now).unwrap()),
    ] {
        assert!(!server.serves(Some(&client)).await, "{case}");
    }
    assert!(!server.serves(None).await);
    let plain_text = TcpStream::connect(server.address).await.unwrap();
    assert!(!server.handles_request_on(plain_text).await);
    tasks.stop("test over");
}

#[tokio::test]
async fn no_request_is_served_for_a_revoked_grant_or_a_removed_machine() {
    let directory = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let now = SystemTime::now();
    // Before the server starts, list the machine `removed` and the grant `revoked`. The server looks for both
    // lists in the directory of its CA certificate.
    let ca = directory.path().join("ca.crt");
    std::fs::write(machines::refused_file(&ca), "removed\n").unwrap();
    std::fs::write(grants::revoked_file(&ca), "revoked\n").unwrap();
    let authority = Authority::create(DOMAIN, now).unwrap();
    let server = Server::start(directory.path(), &authority, &tasks).await;
    let machine_cert = |name| issue(&authority, &machines::dns_name(name, DOMAIN), now);
    let grant_cert = |name| issue(&authority, &grants::dns_name(name), now);

    assert!(server.serves(Some(&machine_cert("member"))).await);
    assert!(server.serves(Some(&grant_cert("valid"))).await);

    // The request arrives together with the end of the handshake. Repeat to check that it never wins a race
    // against the rejection.
    for (case, client) in [
        ("machine", machine_cert("removed")),
        ("grant", grant_cert("revoked")),
    ] {
        for _ in 0..30 {
            assert!(!server.serves(Some(&client)).await, "{case}");
        }
    }

    // If the revocation list is unreadable, every grant must be treated as revoked.
    let not_utf8 = [0xff];
    std::fs::write(grants::revoked_file(&ca), not_utf8).unwrap();
    assert!(!server.serves(Some(&grant_cert("valid"))).await);
    tasks.stop("test over");
}

#[tokio::test]
async fn open_connection_closes_on_machine_removal_revocation_and_ca_rotation() {
    let tasks = Tasks::new();
    let now = SystemTime::now();
    let authority = Authority::create(DOMAIN, now).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let rotating_directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), &authority, &tasks).await;
    // Rotating the CA closes all of a server's connections, so that case has a server of its own.
    let rotating_server = Server::start(rotating_directory.path(), &authority, &tasks).await;
    let machine_cert = |name| issue(&authority, &machines::dns_name(name, DOMAIN), now);
    let grant_cert = issue(&authority, &grants::dns_name("revoked"), now);

    // Open the connections while all certificates are still accepted.
    let member_connection = server.connect_keep_alive(&machine_cert("member")).await;
    let connections_to_close = [
        (
            "machine",
            server.connect_keep_alive(&machine_cert("removed")).await,
        ),
        ("grant", server.connect_keep_alive(&grant_cert).await),
        (
            "CA",
            rotating_server.connect_keep_alive(&machine_cert("member")).await,
        ),
    ];

    // Remove the machine, revoke the grant and rotate the CA. The servers notice when they reload their
    // files.
    std::fs::write(machines::refused_file(&server.ca), "removed\n").unwrap();
    std::fs::write(grants::revoked_file(&server.ca), "revoked\n").unwrap();
    let new_authority = Authority::create(DOMAIN, now).unwrap();
    write_identity(rotating_directory.path(), &new_authority, "service/server");
    for (case, mut stream) in connections_to_close {
        let is_closed = tokio::time::timeout(4 * RELOAD_CHECK_INTERVAL, stream.read_to_end(&mut Vec::new()))
            .await
            .is_ok();
        assert!(is_closed, "{case}");
    }
    // This connection was idle just as long, which shows that the others were not closed by an idle timeout.
    assert!(server.handles_request_on(member_connection).await);
    tasks.stop("test over");
}
