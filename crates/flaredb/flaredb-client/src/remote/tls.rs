//! Connections to a remote cluster, which uses ordinary TLS certificates from its own CA instead of Hearth
//! identities.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::client::{ChannelOptions, channel};
use hearth_service::external_tls::TrustedCas;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::import::ImportError;
use crate::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// TLS settings for a source cluster: its CA and an optional client certificate.
#[derive(Clone, Debug)]
pub struct SourceTls(Arc<ClientConfig>);

fn file_error(path: &Path, reason: impl ToString) -> ImportError {
    ImportError::Tls {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Reads a file and strips a leading UTF-8 byte order mark.
fn read_pem_file(path: &Path) -> std::result::Result<Vec<u8>, ImportError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    let content = bytes.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(&bytes);
    Ok(content.to_vec())
}

fn read_certificates(path: &Path) -> std::result::Result<Vec<CertificateDer<'static>>, ImportError> {
    let pem = read_pem_file(path)?;
    let parsed: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match parsed {
        Ok(certs) if !certs.is_empty() => Ok(certs),
        _ => Err(file_error(
            path,
            "it has no complete certificate in PEM format (ASCII or UTF-8)",
        )),
    }
}

fn read_private_key(path: &Path) -> std::result::Result<PrivateKeyDer<'static>, ImportError> {
    let pem = read_pem_file(path)?;
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| {
        file_error(
            path,
            "it has no unencrypted private key in PEM format (ASCII or UTF-8)",
        )
    })
}

impl SourceTls {
    /// Reads PEM files: the CA, and if the source requires one, a client certificate and its key.
    pub fn load(ca: &Path, client: Option<(&Path, &Path)>) -> std::result::Result<SourceTls, ImportError> {
        let builder = TrustedCas::new(read_certificates(ca)?)
            .and_then(TrustedCas::into_builder)
            .map_err(|error| file_error(ca, error))?;
        let mut config = match client {
            None => builder.with_no_client_auth(),
            Some((cert_path, key_path)) => {
                let key = read_private_key(key_path)?;
                let chain = read_certificates(cert_path)?;
                builder.with_client_auth_cert(chain, key).map_err(|error| {
                    let reason = format!("it is invalid, or not the certificate of the key ({error})");
                    file_error(cert_path, reason)
                })?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(SourceTls(Arc::new(config)))
    }
}

/// Returns a channel to `host:port`, ignoring a URL scheme if there is one. It connects on first use.
pub(super) fn connect(url: &str, tls: Option<&SourceTls>) -> Result<Channel> {
    let without_scheme = url.split_once("://").map_or(url, |(_scheme, rest)| rest);
    let address = without_scheme.trim_end_matches('/');
    let invalid_address = || Error::Address(url.to_owned());
    // The plaintext channel is created even if TLS is used, because creating it validates the address.
    let no_identity = None;
    let plaintext =
        channel(address, no_identity, &ChannelOptions::default()).map_err(|_| invalid_address())?;
    let Some(SourceTls(config)) = tls.cloned() else {
        return Ok(plaintext);
    };
    let connector = tower::service_fn(move |uri: Uri| open_tls_stream(uri, config.clone()));
    // The scheme is `http` because the connector above, not tonic, performs the TLS handshake.
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| invalid_address())?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector_lazy(connector))
}

/// Opens a TCP connection to the host and port of `uri`, and performs the TLS handshake.
async fn open_tls_stream(uri: Uri, config: Arc<ClientConfig>) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    // A URI has brackets around an IPv6 address.
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let port = uri.port_u16().unwrap_or_default();
    let tcp = TcpStream::connect((host.as_str(), port)).await?;
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, tcp).await?;
    Ok(TokioIo::new(stream))
}
