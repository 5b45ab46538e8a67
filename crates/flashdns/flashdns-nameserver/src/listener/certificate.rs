//! The operator's own certificate for DNS over TLS and HTTPS. Its files are reloaded periodically, so a
//! renewal needs no restart.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use hearth_service::{
    tasks::chain,
    tls::{ClientAuth, Identity, RELOAD_CHECK_INTERVAL},
};
use tokio_rustls::rustls::{
    self, ServerConfig,
    crypto::aws_lc_rs::default_provider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

/// An error while loading the certificate for DNS over TLS and HTTPS.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file is missing, or has no PEM item of the right kind.
    #[error("cannot read a {item_kind} in PEM format from `{}`", path.display())]
    File {
        /// `certificate` or `private key`.
        item_kind: &'static str,
        path: PathBuf,
        source: pem::Error,
    },
    /// The key does not match the certificate, or its type is unsupported.
    #[error("the private key does not fit the certificate")]
    InvalidKey(#[from] rustls::Error),
}

/// Where a listener's certificate comes from.
#[derive(Clone, Debug)]
pub enum ServerTls {
    Cluster(Identity),
    Custom(Arc<ServerConfig>),
}

impl ServerTls {
    /// Loads a certificate chain and its key, which may be in the same file.
    pub fn load(certificate: &Path, key: Option<&Path>) -> Result<Self, CertificateError> {
        let key = key.unwrap_or(certificate).to_owned();
        let certificate = certificate.to_owned();
        let current = Mutex::new((Instant::now(), load_key_pair(&certificate, &key)?));
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ReloadingResolver {
                certificate,
                key,
                current,
            }));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self::Custom(Arc::new(config)))
    }

    pub fn config(&self) -> Arc<ServerConfig> {
        match self {
            // A client certificate is optional, but must be valid if presented.
            Self::Cluster(identity) => identity.server_config(ClientAuth::Optional),
            Self::Custom(config) => config.clone(),
        }
    }
}

/// Serves the certificate from its files, reloading them at most once per [`RELOAD_CHECK_INTERVAL`].
#[derive(Debug)]
struct ReloadingResolver {
    certificate: PathBuf,
    key: PathBuf,
    /// When the files were last read, and the last pair that was valid.
    current: Mutex<(Instant, Arc<CertifiedKey>)>,
}

fn load_key_pair(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>, CertificateError> {
    let file_error = |item_kind, path: &Path, source| CertificateError::File {
        item_kind,
        path: path.to_owned(),
        source,
    };
    let chain = CertificateDer::pem_file_iter(certificate)
        .and_then(|items| items.collect::<Result<Vec<_>, _>>())
        .and_then(|chain| {
            if chain.is_empty() {
                Err(pem::Error::NoItemsFound)
            } else {
                Ok(chain)
            }
        })
        .map_err(|source| file_error("certificate", certificate, source))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|source| file_error("private key", key, source))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &default_provider())?))
}

impl ResolvesServerCert for ReloadingResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (last_read, pair) = &mut *self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if last_read.elapsed() >= RELOAD_CHECK_INTERVAL {
            *last_read = Instant::now();
            match load_key_pair(&self.certificate, &self.key) {
                Ok(reloaded) => *pair = reloaded,
                // A renewal may have replaced only one of the files so far.
                Err(error) => tracing::warn!(error = %chain(&error), "keeping the old DNS certificate"),
            }
        }
        Some(pair.clone())
    }
}
