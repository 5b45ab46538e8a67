//! Connections to a remote cluster, which uses ordinary TLS certificates from its own CA instead of Hearth
//! identities.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::client::{ChannelOptions, channel};
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::import::ImportError;
use crate::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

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
    Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec())
}

fn certificates(path: &Path) -> std::result::Result<Vec<CertificateDer<'static>>, ImportError> {
    let parsed: std::result::Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&read_pem_file(path)?).collect();
    let certs = parsed.ok().filter(|certs| !certs.is_empty());
    certs.ok_or_else(|| {
        file_error(
            path,
            "it has no complete certificate in PEM format (ASCII or UTF-8)",
        )
    })
}

impl SourceTls {
    /// Reads PEM files: the CA, and if the source requires one, a client certificate and its key.
    pub fn load(ca: &Path, client: Option<(&Path, &Path)>) -> std::result::Result<SourceTls, ImportError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(ca)? {
            roots.add(certificate).map_err(|error| file_error(ca, error))?;
        }
        let builder =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .map_err(|error| file_error(ca, error))?
                .with_root_certificates(roots);
        let mut config = match client {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let secret = PrivateKeyDer::from_pem_slice(&read_pem_file(key)?).map_err(|_| {
                    file_error(
                        key,
                        "it has no unencrypted private key in PEM format (ASCII or UTF-8)",
                    )
                })?;
                let config = builder.with_client_auth_cert(certificates(cert)?, secret);
                config.map_err(|error| {
                    file_error(
                        cert,
                        format!("it is invalid, or not the certificate of the key ({error})"),
                    )
                })?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(SourceTls(Arc::new(config)))
    }
}

/// Returns a channel to `host:port`, ignoring a URL scheme if there is one. It connects on first use.
pub(super) fn connect(url: &str, tls: Option<&SourceTls>) -> Result<Channel> {
    let address = url
        .split_once("://")
        .map_or(url, |(_, rest)| rest)
        .trim_end_matches('/');
    let invalid = || Error::Address(url.to_owned());
    // This also validates the address of a TLS connection.
    let plain = channel(address, None, &ChannelOptions::default()).map_err(|_| invalid())?;
    let Some(SourceTls(config)) = tls.cloned() else {
        return Ok(plain);
    };
    let connector = tower::service_fn(move |uri: Uri| {
        let connector = TlsConnector::from(config.clone());
        async move {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let tcp = TcpStream::connect((host.as_str(), uri.port_u16().unwrap_or_default())).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::try_from(host).map_err(io::Error::other)?;
            Ok::<_, io::Error>(TokioIo::new(connector.connect(name, tcp).await?))
        }
    });
    // The scheme is `http` because the connector above, not tonic, performs the TLS handshake.
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| invalid())?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector_lazy(connector))
}
