//! TLS identities: this process's certificate, the trusted CAs, and the identity of a peer.
//!
//! When an identity is used, its files are checked for changes at most once per [`RELOAD_CHECK_INTERVAL`], so
//! a renewed certificate takes effect without a restart. If a file cannot be read, the error is logged and
//! the old certificate stays in use.
//!
//! A cluster that was restored from a backup has the same CA as the original. To tell them apart, its
//! certificates carry an [`Incarnation`], which is a random id of that restore.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use crate::config::TlsConfig;
use crate::external_tls::TrustedCas;
use crate::grants::RevokedGrants;
use crate::incarnation::{Incarnation, IncarnationVerifier};
use crate::machines::{self, PeerNames};

/// Interval between checks for changed certificate files.
pub const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The SPIFFE identity of a connection's peer, taken from its verified certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    /// Trust domain of the identity, for example `hearth.internal`.
    pub trust_domain: String,
    /// Path of the identity, for example `service/aegis` or `node/node01`.
    pub path: String,
}

/// The subject common name of a verified certificate that has no [`PeerIdentity`]. Listeners accept such
/// certificates only if they enable [`crate::server::ServeOptions::common_names`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CommonName(pub String);

/// Marks a request that arrived without TLS. Only listeners that allow plain text accept such requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plaintext;

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Connections without a client certificate are rejected.
    Required,
    /// Clients may omit the certificate, as users do. A certificate that is presented must be valid.
    Optional,
}

/// An error loading a TLS identity.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A PEM file is missing or malformed.
    #[error("cannot read `{path}`; `hearth cluster init` creates it")]
    File {
        path: PathBuf,
        source: rustls::pki_types::pem::Error,
    },
    /// The certificate does not match the key, or a CA certificate is unusable.
    #[error("the certificate `{path}` cannot be used")]
    Certificate { path: PathBuf, source: rustls::Error },
    /// rustls rejected its default configuration.
    #[error("TLS cannot be set up")]
    Setup(#[source] rustls::Error),
    /// The list of hosts that were removed from the cluster cannot be read.
    #[error("cannot read `{path}`, the list of machines that were removed")]
    RemovedMachinesFile { path: PathBuf, source: std::io::Error },
    /// The certificate has no identity.
    #[error("the certificate `{path}` carries no spiffe:// identity")]
    NoIdentity { path: PathBuf },
}

/// This process's certificate, key and trusted CAs. Clones share the state.
#[derive(Clone, Debug)]
pub struct Identity(Arc<IdentityState>);

#[derive(Debug)]
struct IdentityState {
    files: TlsConfig,
    loaded: ArcSwap<LoadedIdentity>,
    last_check: Mutex<FileCheck>,
    revoked_grants: RevokedGrants,
}

#[derive(Debug)]
struct FileCheck {
    checked_at: Instant,
    /// The files' modification times at the last successful load.
    modified_times: Vec<Option<SystemTime>>,
}

/// Everything derived from one version of the files. It is replaced as a whole on reload.
#[derive(Debug)]
struct LoadedIdentity {
    /// The SPIFFE identity in this process's certificate.
    identity: PeerIdentity,
    /// The DNS names and IP addresses in this process's certificate.
    names: PeerNames,
    not_after: SystemTime,
    not_before: SystemTime,
    /// The server configuration for [`ClientAuth::Required`].
    server_required: Arc<ServerConfig>,
    /// The server configuration for [`ClientAuth::Optional`].
    server_optional: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Hosts that were removed from the cluster. Their certificates are rejected.
    removed_machines: BTreeSet<String>,
    issuer: String,
    trusted_ca_names: Vec<String>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl Identity {
    /// Loads the CA, certificate and key files.
    pub fn load(files: &TlsConfig) -> Result<Self, TlsError> {
        let loaded = LoadedIdentity::read(files)?;
        let last_check = Mutex::new(FileCheck {
            checked_at: Instant::now(),
            modified_times: modification_times(files),
        });
        Ok(Self(Arc::new(IdentityState {
            files: files.clone(),
            loaded: ArcSwap::from_pointee(loaded),
            last_check,
            revoked_grants: RevokedGrants::default(),
        })))
    }

    /// Returns the identity in this process's certificate.
    #[must_use]
    pub fn local_identity(&self) -> PeerIdentity {
        self.current().identity.clone()
    }

    /// Returns the names and addresses in this process's certificate.
    #[must_use]
    pub fn names(&self) -> PeerNames {
        self.current().names.clone()
    }

    /// Returns the id of the restore that created this cluster, or `None` if the cluster was never restored.
    #[must_use]
    pub fn incarnation(&self) -> Option<Incarnation> {
        Incarnation::of(&self.current().names)
    }

    /// Returns whether this cluster was restored only to rehearse a restore. Such a drill must not change
    /// anything outside its own hosts.
    #[must_use]
    pub fn is_drill(&self) -> bool {
        self.incarnation()
            .is_some_and(|incarnation| incarnation.is_drill())
    }

    /// Returns the start and end of the certificate's validity period.
    #[must_use]
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        let loaded = self.current();
        (loaded.not_before, loaded.not_after)
    }

    /// Returns the name of the CA that signed the certificate.
    #[must_use]
    pub fn issuer(&self) -> String {
        self.current().issuer.clone()
    }

    /// Returns the names of the trusted CAs.
    #[must_use]
    pub fn trusted_ca_names(&self) -> Vec<String> {
        self.current().trusted_ca_names.clone()
    }

    /// Returns whether the client certificate `chain` verifies against the currently trusted CAs. Validity
    /// periods are checked as of `presented_at`.
    pub(crate) fn trusts_client_chain(&self, chain: &[CertificateDer<'_>], presented_at: UnixTime) -> bool {
        let verifier = &self.current().client_verifier;
        chain
            .split_first()
            .is_some_and(|(leaf, rest)| verifier.verify_client_cert(leaf, rest, presented_at).is_ok())
    }

    /// The files that this identity is read from.
    #[must_use]
    pub fn files(&self) -> &TlsConfig {
        &self.0.files
    }

    /// Returns the configuration for accepting a connection. Call this for each connection, so that renewed
    /// certificates take effect.
    #[must_use]
    pub fn server_config(&self, client_auth: ClientAuth) -> Arc<ServerConfig> {
        let loaded = self.current();
        match client_auth {
            ClientAuth::Required => loaded.server_required.clone(),
            ClientAuth::Optional => loaded.server_optional.clone(),
        }
    }

    /// Returns the configuration for opening a connection. Call this for each connection, so that renewed
    /// certificates take effect.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        self.current().client.clone()
    }

    /// Returns whether the peer's certificate was issued to a host that has since been removed from the
    /// cluster.
    #[must_use]
    pub fn is_removed_machine(&self, peer: &PeerNames) -> bool {
        peer.machine()
            .is_some_and(|machine| self.current().removed_machines.contains(machine))
    }

    /// Returns whether `grant`, the credential and permissions behind a user's certificate, has been revoked.
    pub(crate) fn is_grant_revoked(&self, grant: &str) -> bool {
        self.0.revoked_grants.contains(&self.0.files.ca, grant)
    }

    fn current(&self) -> Arc<LoadedIdentity> {
        self.refresh();
        self.0.loaded.load_full()
    }

    /// Reloads the files if a check is due and any of them has changed.
    fn refresh(&self) {
        let mut last_check = self.0.last_check.lock().unwrap_or_else(PoisonError::into_inner);
        // Check once per tick of the wall clock, that is, per multiple of the interval. Periodic tasks wake
        // on the same ticks, so they always see the current files. The next tick is one interval after the
        // last one, so a check that is less than one interval before the next tick came after the last one.
        let since_check = last_check.checked_at.elapsed();
        let until_tick = crate::clock::until_tick(crate::clock::since_epoch(), RELOAD_CHECK_INTERVAL);
        let checked_since_last_tick = since_check + until_tick < RELOAD_CHECK_INTERVAL;
        if checked_since_last_tick {
            return;
        }
        let times = modification_times(&self.0.files);
        let changed = times != last_check.modified_times;
        last_check.checked_at = Instant::now();
        if !changed {
            return;
        }
        match LoadedIdentity::read(&self.0.files) {
            Ok(loaded) => {
                tracing::info!(cert = %self.0.files.cert.display(), "reloaded the certificate");
                self.0.loaded.store(Arc::new(loaded));
                last_check.modified_times = times;
            }
            // The files may be only partly replaced. The stored modification times stay unchanged, so the
            // next check tries again.
            Err(error) => tracing::warn!(error = %crate::tasks::chain(&error), "keeping the old certificate"),
        }
    }
}

fn modification_times(files: &TlsConfig) -> Vec<Option<SystemTime>> {
    let removed_machines_file = machines::refused_file(&files.ca);
    [&files.ca, &files.cert, &files.key, &removed_machines_file]
        .into_iter()
        .map(|path| std::fs::metadata(path).and_then(|meta| meta.modified()).ok())
        .collect()
}

/// Loads the CA certificates from a PEM file. Fails if the file has none, or one that is unusable.
pub fn roots(path: &std::path::Path) -> Result<RootCertStore, TlsError> {
    let file_error = |source| TlsError::File {
        path: path.to_owned(),
        source,
    };
    let mut store = RootCertStore::empty();
    for cert in CertificateDer::pem_file_iter(path).map_err(file_error)? {
        store
            .add(cert.map_err(file_error)?)
            .map_err(|source| TlsError::Certificate {
                path: path.to_owned(),
                source,
            })?;
    }
    if store.is_empty() {
        return Err(file_error(rustls::pki_types::pem::Error::NoItemsFound));
    }
    Ok(store)
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Builds a client configuration without a client certificate that trusts the CAs in `ca`. User-facing tools
/// use it.
pub fn anonymous_client_config(ca: &std::path::Path) -> Result<ClientConfig, TlsError> {
    let certificate_error = |source| TlsError::Certificate {
        path: ca.to_owned(),
        source,
    };
    let file_error = |source| TlsError::File {
        path: ca.to_owned(),
        source,
    };
    let certs: Vec<_> = CertificateDer::pem_file_iter(ca)
        .map_err(file_error)?
        .collect::<Result<_, _>>()
        .map_err(file_error)?;
    if certs.is_empty() {
        return Err(file_error(rustls::pki_types::pem::Error::NoItemsFound));
    }
    let builder = TrustedCas::new(certs).and_then(TrustedCas::into_builder);
    Ok(builder.map_err(certificate_error)?.with_no_client_auth())
}

impl LoadedIdentity {
    fn read(files: &TlsConfig) -> Result<Self, TlsError> {
        let cert_file_error = |source| TlsError::File {
            path: files.cert.clone(),
            source,
        };
        let certificate_error = |source| TlsError::Certificate {
            path: files.cert.clone(),
            source,
        };

        // Read the files.
        let certs: Vec<CertificateDer<'static>> = CertificateDer::pem_file_iter(&files.cert)
            .map_err(cert_file_error)?
            .collect::<Result<_, _>>()
            .map_err(cert_file_error)?;
        let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|source| TlsError::File {
            path: files.key.clone(),
            source,
        })?;
        let roots = Arc::new(roots(&files.ca)?);
        let leaf = certs
            .first()
            .ok_or_else(|| cert_file_error(rustls::pki_types::pem::Error::NoItemsFound))?;
        let no_identity = || TlsError::NoIdentity {
            path: files.cert.clone(),
        };
        let identity = peer_identity(leaf).ok_or_else(no_identity)?;
        let (not_before, not_after) = validity(leaf).ok_or_else(no_identity)?;

        // Build the verifiers for the certificates of peers.
        let verifier_builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let verifier_error = |error: rustls::server::VerifierBuilderError| {
            certificate_error(rustls::Error::General(error.to_string()))
        };
        let optional_verifier = verifier_builder
            .clone()
            .allow_unauthenticated()
            .build()
            .map_err(verifier_error)?;
        let client_verifier = verifier_builder.build().map_err(verifier_error)?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(verifier_error)?;

        // Build the TLS configurations. `IncarnationVerifier` adds a check that the peer has the same
        // incarnation, so that a restored cluster and its original refuse each other.
        let names = PeerNames::of(leaf);
        let server_config = |verifier: Arc<dyn ClientCertVerifier>| -> Result<Arc<ServerConfig>, TlsError> {
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .map_err(certificate_error)?
                .with_client_cert_verifier(IncarnationVerifier::<dyn ClientCertVerifier>::new(
                    &names, verifier,
                ))
                .with_single_cert(certs.clone(), key.clone_key())
                .map_err(certificate_error)?;
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            Ok(Arc::new(config))
        };
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .dangerous()
            .with_custom_certificate_verifier(IncarnationVerifier::<WebPkiServerVerifier>::new(
                &names,
                server_verifier,
            ))
            .with_client_auth_cert(certs.clone(), key.clone_key())
            .map_err(certificate_error)?;
        client.alpn_protocols = vec![b"h2".to_vec()];
        let server_required = server_config(client_verifier.clone())?;
        let server_optional = server_config(optional_verifier)?;

        let (_, parsed_leaf) = X509Certificate::from_der(leaf).map_err(|_| no_identity())?;
        let ca_subjects = roots.subjects();
        let trusted_ca_names = ca_subjects
            .iter()
            .filter_map(|subject| X509Name::from_der(subject.as_ref()).ok())
            .map(|(_, subject)| common_name_of(&subject))
            .collect();
        let removed_machines =
            machines::read_refused(&files.ca).map_err(|source| TlsError::RemovedMachinesFile {
                path: machines::refused_file(&files.ca),
                source,
            })?;
        Ok(Self {
            identity,
            names,
            not_before,
            not_after,
            server_required,
            server_optional,
            client: Arc::new(client),
            removed_machines,
            issuer: common_name_of(parsed_leaf.issuer()),
            trusted_ca_names,
            client_verifier,
        })
    }
}

/// Returns the identity in a certificate, which is its first `spiffe://` URI. The caller must have verified
/// the certificate.
#[must_use]
pub fn peer_identity(cert: &CertificateDer<'_>) -> Option<PeerIdentity> {
    let (_, parsed) = X509Certificate::from_der(cert).ok()?;
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return None;
    };
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::URI(uri) => {
            let (trust_domain, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
            Some(PeerIdentity {
                trust_domain: trust_domain.to_owned(),
                path: path.to_owned(),
            })
        }
        _ => None,
    })
}

/// Returns the subject common name of a certificate. The caller must have verified the certificate.
#[must_use]
pub fn common_name(cert: &CertificateDer<'_>) -> Option<CommonName> {
    let (_, parsed) = X509Certificate::from_der(cert).ok()?;
    let name = common_name_of(parsed.subject());
    if name.is_empty() {
        None
    } else {
        Some(CommonName(name))
    }
}

/// Returns the common name in `name`, or an empty string if it has none.
pub(crate) fn common_name_of(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().next().and_then(|name| name.as_str().ok());
    common.unwrap_or_default().to_owned()
}

/// Returns whether a certificate has any URI name, in which case its common name must not be used as an
/// identity. A certificate that cannot be parsed counts as having one.
fn has_uri(cert: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(cert) else {
        return true;
    };
    match parsed.subject_alternative_name() {
        Ok(Some(names)) => names
            .value
            .general_names
            .iter()
            .any(|name| matches!(name, GeneralName::URI(_))),
        Ok(None) => false,
        Err(_) => true,
    }
}

/// Returns the common name of a certificate that has no URI identity, not even a malformed one.
pub(crate) fn bare_common_name(cert: &CertificateDer<'_>) -> Option<CommonName> {
    if has_uri(cert) { None } else { common_name(cert) }
}

/// Returns the start and end of a certificate's validity period, or `None` if it cannot be parsed.
pub(crate) fn validity(cert: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    let (_, parsed) = X509Certificate::from_der(cert).ok()?;
    let to_system_time =
        |seconds: i64| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).ok()?));
    let validity = parsed.validity();
    Some((
        to_system_time(validity.not_before.timestamp())?,
        to_system_time(validity.not_after.timestamp())?,
    ))
}

/// Converts the `host` part of `host:port` to the name that the server's certificate is verified against.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Some(ServerName::IpAddress(ip.into())),
        Err(_) => ServerName::try_from(host.to_owned()).ok(),
    }
}
