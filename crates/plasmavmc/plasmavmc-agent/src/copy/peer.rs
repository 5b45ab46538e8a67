//! Mutual-TLS byte streams between two agents.
//!
//! Each side checks the peer's identity before any data is exchanged. DNS names and IP addresses in the certificates
//! are ignored.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hearth_service::machines::PeerNames;
use hearth_service::tls::{ClientAuth, Identity, peer_identity};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// ALPN protocol of these streams, so that no other listener is mistaken for one.
const ALPN_PROTOCOL: &[u8] = b"hearth-peer/1";
/// A name that every cluster certificate contains.
const SERVER_NAME: &str = "localhost";

/// An authenticated stream to another agent.
pub(crate) type PeerStream = TlsStream<TcpStream>;

/// Connects to an agent that waits in [`accept`].
///
/// # Errors
/// If the peer is unreachable or is not `expected` (an identity path such as `node/node01`).
pub(crate) async fn connect(
    address: SocketAddr,
    identity: &Identity,
    expected: &str,
) -> io::Result<PeerStream> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    let mut config = (*identity.client_config()).clone();
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
    let (_, connection) = stream.get_ref();
    let certificates = connection.peer_certificates();
    verify_peer(identity, certificates, &[expected.to_owned()])?;
    Ok(stream.into())
}

/// Performs the TLS handshake on an accepted connection, and returns the stream and the peer's identity path.
///
/// # Errors
/// If the handshake fails or the peer is not in `expected`.
pub(crate) async fn accept(
    tcp: TcpStream,
    identity: &Identity,
    expected: &[String],
) -> io::Result<(PeerStream, String)> {
    tcp.set_nodelay(true)?;
    let mut config = (*identity.server_config(ClientAuth::Required)).clone();
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    let stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await?;
    let (_, connection) = stream.get_ref();
    let peer = verify_peer(identity, connection.peer_certificates(), expected)?;
    Ok((stream.into(), peer))
}

/// Returns the peer's identity path if the peer is in `expected`, belongs to this trust domain and has not
/// been removed from the cluster.
fn verify_peer(
    identity: &Identity,
    certificates: Option<&[CertificateDer<'_>]>,
    expected: &[String],
) -> io::Result<String> {
    let certificate = certificates.and_then(|certificates| certificates.first());
    if certificate.is_some_and(|certificate| identity.is_removed_machine(&PeerNames::of(certificate))) {
        let text = "the peer was removed from the cluster";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    let peer = certificate.and_then(peer_identity);
    let own_trust_domain = identity.local_identity().trust_domain;
    match peer {
        Some(peer) if expected.contains(&peer.path) && peer.trust_domain == own_trust_domain => Ok(peer.path),
        other => {
            let actual = other.map_or_else(|| "an unknown identity".to_owned(), |peer| peer.path);
            let text = format!("the peer is `{actual}`, not `{}`", expected.join("` or `"));
            Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;
    use std::time::{Duration, SystemTime};

    use hearth_service::config::TlsConfig;
    use hearth_service::machines;
    use hearth_service::pki::{Authority, LeafRequest};
    use rustls::pki_types::pem::PemObject;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    pub(crate) fn identity(dir: &Path, authority: &Authority, path: &str) -> Identity {
        let file = |extension: &str| dir.join(format!("{}.{extension}", path.replace('/', "-")));
        let request = LeafRequest {
            trust_domain: "hearth.internal".to_owned(),
            path: path.to_owned(),
            dns: vec![SERVER_NAME.to_owned()],
            ips: Vec::new(),
            lifetime: Duration::from_secs(3600),
        };
        let issued = authority.issue(&request, SystemTime::now()).unwrap();
        std::fs::write(file("ca"), authority.cert_pem()).unwrap();
        std::fs::write(file("crt"), issued.cert_pem).unwrap();
        std::fs::write(file("key"), issued.key_pem).unwrap();
        let files = TlsConfig {
            ca: file("ca"),
            cert: file("crt"),
            key: file("key"),
        };
        Identity::load(&files).unwrap()
    }

    #[tokio::test]
    async fn both_sides_reject_an_unexpected_peer() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        let [a, b, c] = ["node/a", "node/b", "node/c"].map(|path| identity(dir.path(), &authority, path));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // The server is always `node/b`, and echoes five bytes. Each side is told which peer to expect.
        let exchange = async |client_identity: &Identity, server_expects: &str, client_expects: &str| {
            let server = async {
                let (tcp, _) = listener.accept().await?;
                let (mut stream, _) = accept(tcp, &b, &[server_expects.to_owned()]).await?;
                let mut received = [0; 5];
                stream.read_exact(&mut received).await?;
                stream.write_all(&received).await?;
                stream.shutdown().await
            };
            let client = async {
                let mut stream = connect(address, client_identity, client_expects).await?;
                stream.write_all(b"hello").await?;
                let mut received = Vec::new();
                stream.read_to_end(&mut received).await?;
                io::Result::Ok(received)
            };
            tokio::join!(server, client)
        };
        let (server_result, client_result) = exchange(&a, "node/a", "node/b").await;
        server_result.unwrap();
        assert_eq!(client_result.unwrap(), b"hello");

        // The server rejects an unexpected client.
        let (server_result, client_result) = exchange(&c, "node/a", "node/b").await;
        let error = server_result.unwrap_err().to_string();
        assert_eq!(error, "the peer is `node/c`, not `node/a`");
        assert!(client_result.is_err());

        // The client rejects an unexpected server.
        let (server_result, client_result) = exchange(&a, "node/a", "node/c").await;
        assert!(server_result.is_err());
        let error = client_result.unwrap_err().to_string();
        assert_eq!(error, "the peer is `node/b`, not `node/c`");
    }

    #[test]
    fn a_removed_machine_and_another_trust_domain_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        // List the machine named `removed` as removed from the cluster.
        std::fs::write(machines::refused_file(&dir.path().join("ca")), "removed\n").unwrap();
        let own_identity = identity(dir.path(), &authority, "node/a");
        let expected = ["node/b".to_owned()];
        for (machine, trust_domain, is_accepted) in [
            ("member", "hearth.internal", true),
            ("removed", "hearth.internal", false),
            ("member", "other.internal", false),
        ] {
            let request = LeafRequest {
                trust_domain: trust_domain.to_owned(),
                path: "node/b".to_owned(),
                dns: vec![machines::dns_name(machine, trust_domain)],
                ips: Vec::new(),
                lifetime: Duration::from_secs(3600),
            };
            let issued = authority.issue(&request, SystemTime::now()).unwrap();
            let certificates = [CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).unwrap()];
            let result = verify_peer(&own_identity, Some(certificates.as_slice()), &expected);
            assert_eq!(result.is_ok(), is_accepted, "{machine} of {trust_domain}");
        }
        verify_peer(&own_identity, None, &expected).unwrap_err();
    }
}
