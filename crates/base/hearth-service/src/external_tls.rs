//! TLS with certificates from the user's own CA, for a server that runs outside a Hearth cluster and for its
//! clients.
//!
//! Unlike [`crate::tls`], it needs no SPIFFE identity. Such a server replaces etcd, so it accepts the
//! certificates and cipher suite names that Go programs accept. Changed files are picked up without a
//! restart.
//!
//! [`TrustedCas`] verifies any server for which a user gives a CA.

mod chain;
mod trusted_cas;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

pub use self::trusted_cas::{CaError, TrustedCas, client_config_trusting};
use self::verifier::Verifier;
use crate::tls::RELOAD_CHECK_INTERVAL;

/// A certificate chain, leaf first, and its private key, as PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// The certificate that one side of a connection presents, and the peers that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// This side's certificate. A server without one uses a temporary self-signed certificate.
    pub key_pair: Option<KeyPairFiles>,
    /// The CAs that the peer's certificate must chain to. If unset, the peer is not verified.
    pub ca: Option<PathBuf>,
    /// A revocation list, PEM or DER.
    pub crl: Option<PathBuf>,
    /// If not empty, a client's certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, a client's certificate must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// If not empty, the TLS 1.2 cipher suites to offer, by IANA name.
    pub cipher_suites: Vec<String>,
    /// The only protocol version to offer. Default: 1.2 and 1.3.
    pub only_version: Option<TlsVersion>,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

/// An error in setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum ExternalTlsError {
    /// A file is missing or unusable.
    #[error("cannot use `{path}`: {reason}")]
    File { path: PathBuf, reason: String },
    /// rustls rejected the settings, for example because they leave no usable cipher suite.
    #[error("cannot set up TLS")]
    Setup(#[from] rustls::Error),
}

fn file_error(path: &Path, reason: impl ToString) -> ExternalTlsError {
    ExternalTlsError::File {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Loaded [`TlsSettings`]. Clones share the state.
#[derive(Clone, Debug)]
pub struct ExternalTls(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: TlsSettings,
    loaded: Mutex<LoadedConfigs>,
}

#[derive(Debug)]
struct LoadedConfigs {
    checked_at: Instant,
    /// When each file was last modified before it was loaded, or `None` if that could not be read.
    modified_times: Vec<Option<SystemTime>>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl ExternalTls {
    /// Loads the files named in `settings`.
    pub fn load(settings: TlsSettings) -> Result<Self, ExternalTlsError> {
        let loaded = Mutex::new(settings.load()?);
        Ok(Self(Arc::new(Shared { settings, loaded })))
    }

    /// Returns the current configuration for accepting a connection.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.reload_if_changed().server.clone()
    }

    /// Returns the current configuration for opening a connection.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.reload_if_changed().client.clone()
    }

    /// Returns the configurations, reloading them first if any file has changed. The files are checked at
    /// most once per [`RELOAD_CHECK_INTERVAL`].
    fn reload_if_changed(&self) -> std::sync::MutexGuard<'_, LoadedConfigs> {
        let Shared { settings, loaded } = &*self.0;
        let mut loaded = loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.checked_at.elapsed() >= RELOAD_CHECK_INTERVAL {
            loaded.checked_at = Instant::now();
            if loaded.modified_times != settings.modified_times() {
                match settings.load() {
                    Ok(new) => {
                        tracing::info!("reloaded the TLS files");
                        *loaded = new;
                    }
                    // The files may be only partly replaced. The next check tries again.
                    Err(error) => tracing::warn!(%error, "keeping the old certificate"),
                }
            }
        }
        loaded
    }
}

/// Returns whether a cipher suite is supported, given its IANA or Go name.
#[must_use]
pub fn supports_cipher_suite(name: &str) -> bool {
    let suites = rustls::crypto::aws_lc_rs::DEFAULT_CIPHER_SUITES;
    suites.iter().any(|suite| is_named(*suite, name))
}

fn is_named(suite: rustls::SupportedCipherSuite, name: &str) -> bool {
    // rustls calls the TLS 1.3 suites `TLS13_...`, where IANA has `TLS_...`.
    let iana_name = suite
        .suite()
        .as_str()
        .unwrap_or_default()
        .replace("TLS13_", "TLS_");
    // Go also accepts the names of the ChaCha20 suites without the hash suffix.
    iana_name == name || (name.ends_with("POLY1305") && iana_name.starts_with(name))
}

impl TlsSettings {
    fn modified_times(&self) -> Vec<Option<SystemTime>> {
        let key_pair_paths = self.key_pair.iter().flat_map(|pair| [&pair.cert, &pair.key]);
        key_pair_paths
            .chain(&self.ca)
            .chain(&self.crl)
            .map(|path| std::fs::metadata(path).and_then(|meta| meta.modified()).ok())
            .collect()
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        if !self.cipher_suites.is_empty() {
            let is_listed = |suite| self.cipher_suites.iter().any(|name| is_named(suite, name));
            // The list restricts only TLS 1.2.
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || is_listed(*suite));
        }
        Arc::new(provider)
    }

    fn load(&self) -> Result<LoadedConfigs, ExternalTlsError> {
        // Read the times before the files, so that a change in between causes another reload.
        let modified_times = self.modified_times();
        let provider = self.provider();
        let versions: &[&SupportedProtocolVersion] = match self.only_version {
            None => rustls::ALL_VERSIONS,
            Some(TlsVersion::V1_2) => &[&rustls::version::TLS12],
            Some(TlsVersion::V1_3) => &[&rustls::version::TLS13],
        };
        let certified_key = match &self.key_pair {
            Some(files) => read_key_pair(files, &provider)?,
            None => self_signed(&provider)?,
        };
        let certified_key = Arc::new(SingleCertAndKey::from(certified_key));
        let verifier = Arc::new(Verifier::load(self, &provider)?);

        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(certified_key.clone());
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        // `dangerous` is needed only to replace rustls's verifier with `Verifier`.
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut client = match self.key_pair {
            Some(_) => client.with_client_cert_resolver(certified_key),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        Ok(LoadedConfigs {
            checked_at: Instant::now(),
            modified_times,
            server: Arc::new(server),
            client: Arc::new(client),
        })
    }
}

/// Reads a file, removing the byte order mark that some editors add.
fn read(path: &Path) -> Result<Vec<u8>, ExternalTlsError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ExternalTlsError> {
    let certs: Vec<_> = CertificateDer::pem_slice_iter(&read(path)?)
        .collect::<Result<_, _>>()
        .map_err(|error| file_error(path, format!("its PEM is malformed ({error})")))?;
    if certs.is_empty() {
        let reason = "it has no PEM certificate; convert a DER file with `openssl x509 -inform der`";
        return Err(file_error(path, reason));
    }
    Ok(certs)
}

fn read_key_pair(files: &KeyPairFiles, provider: &CryptoProvider) -> Result<CertifiedKey, ExternalTlsError> {
    let certs = read_certificates(&files.cert)?;
    let key = PrivateKeyDer::from_pem_slice(&read(&files.key)?).map_err(|_| {
        let reason = "it has no unencrypted PEM private key; decrypt or convert it with `openssl pkey`";
        file_error(&files.key, reason)
    })?;
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        let reason = "the key must be RSA of at least 2048 bits, ECDSA (P-256, P-384, P-521) or Ed25519";
        file_error(&files.key, reason)
    })?;
    // rustls could check that the key matches the certificate, but it cannot parse X.509 version 1
    // certificates. So the public keys are compared here.
    let (_, leaf) = X509Certificate::from_der(&certs[0]).map_err(|error| file_error(&files.cert, error))?;
    let is_mismatched = key
        .public_key()
        .is_some_and(|public| *public != *leaf.public_key().raw);
    if is_mismatched {
        let reason = format!(
            "it is not the key of the first certificate in `{}`",
            files.cert.display()
        );
        return Err(file_error(&files.key, reason));
    }
    if !leaf.validity().is_valid() {
        let cert = files.cert.display();
        let not_after = leaf.validity().not_after;
        tracing::warn!(%cert, %not_after, "the certificate has expired or is not valid yet");
    }
    Ok(CertifiedKey::new(certs, key))
}

fn self_signed(provider: &CryptoProvider) -> Result<CertifiedKey, rustls::Error> {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let key = PrivateKeyDer::Pkcs8(generated.signing_key.serialize_der().into());
    CertifiedKey::from_der(vec![generated.cert.der().clone()], key, provider)
}

/// Returns the serial numbers in a revocation list. As in etcd, the file is trusted: its signature and dates
/// are not checked.
fn read_revoked(path: &Path) -> Result<Vec<Vec<u8>>, ExternalTlsError> {
    let bytes = read(path)?;
    let mut lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .map_err(|error| file_error(path, format!("its PEM is malformed ({error})")))?;
    // A file without PEM sections is read as DER.
    if lists.is_empty() {
        lists.push(bytes.into());
    }
    let mut serials = Vec::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list)
            .map_err(|_| file_error(path, "it is not a certificate revocation list in PEM or DER form"))?;
        serials.extend(
            list.iter_revoked_certificates()
                .map(|entry| entry.serial().to_bytes_be()),
        );
    }
    Ok(serials)
}
