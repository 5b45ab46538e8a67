//! A test cluster's CA and certificates.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
use hearth_service::http_client;
use hearth_service::pki::{Authority, IssuedLeaf, LEAF_LIFETIME, LeafRequest};
use hearth_service::tls::{Identity, anonymous_client_config};
use tempfile::TempDir;

/// A test cluster's CA and temporary directory.
#[derive(Debug)]
pub struct Pki {
    /// Holds `ca.crt` and the certificates. Tests put their other files here too.
    pub dir: TempDir,
    pub authority: Authority,
    domain: String,
    issued_count: AtomicU32,
}

impl Pki {
    /// Creates a CA for a trust domain.
    pub fn new(domain: &str) -> Self {
        Self::in_dir(tempfile::tempdir().unwrap(), domain)
    }

    /// Like [`Pki::new`], for tests that choose the file system.
    pub fn in_dir(dir: TempDir, domain: &str) -> Self {
        let pki = Self {
            dir,
            authority: Authority::create(domain, SystemTime::now()).unwrap(),
            domain: domain.to_owned(),
            issued_count: AtomicU32::new(0),
        };
        fs::write(pki.ca(), pki.authority.cert_pem()).unwrap();
        pki
    }

    /// Returns the path of the CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// Issues a certificate that is valid for loopback, for an identity path such as `service/aegis`.
    pub fn issue(&self, path: &str) -> TlsConfig {
        self.issue_for(path, LEAF_LIFETIME)
    }

    /// Like [`Pki::issue`], but with the given lifetime.
    pub fn issue_for(&self, path: &str, lifetime: Duration) -> TlsConfig {
        let request = LeafRequest {
            trust_domain: self.domain.clone(),
            path: path.to_owned(),
            dns: vec!["localhost".to_owned()],
            ips: vec![Ipv4Addr::LOCALHOST.into()],
            lifetime,
        };
        self.write(&self.authority.issue(&request, SystemTime::now()).unwrap())
    }

    /// Issues a client certificate with a common name and no SPIFFE identity, like those of etcd users.
    pub fn issue_named(&self, common_name: &str) -> TlsConfig {
        let issued = self
            .authority
            .issue_named(common_name, LEAF_LIFETIME, SystemTime::now());
        self.write(&issued.unwrap())
    }

    /// Issues and loads a certificate for the identity `path`.
    pub fn identity(&self, path: &str) -> Identity {
        Identity::load(&self.issue(path)).unwrap()
    }

    /// Creates a Chainfire client with a new certificate for the identity `path`.
    pub fn client(&self, endpoints: impl IntoIterator<Item = String>, path: &str) -> Client {
        Client::connect(&ClientConfig::new(endpoints), Some(self.identity(path))).unwrap()
    }

    /// Creates an HTTP client that trusts the CA and has no client certificate.
    pub fn browser(&self) -> reqwest::Client {
        let tls = anonymous_client_config(&self.ca()).unwrap();
        let builder = http_client::internet().tls_backend_preconfigured(tls);
        builder.build().unwrap()
    }

    /// Returns the `tls` and `service` tables for a configuration file, with a new certificate for the
    /// identity `path`. They are inline tables, so top-level keys may follow them.
    pub fn config_header(&self, name: &str, path: &str, data_dir: &Path) -> String {
        let TlsConfig { ca, cert, key } = self.issue(path);
        format!(
            "tls = {{ ca = {ca:?}, cert = {cert:?}, key = {key:?} }}\n\
             service = {{ name = {name:?}, data_dir = {data_dir:?}, shutdown_grace_s = 60 }}\n"
        )
    }

    /// Writes a certificate and its key to new files. Existing files are never overwritten, because a running
    /// server may be reading them.
    fn write(&self, issued: &IssuedLeaf) -> TlsConfig {
        let number = self.issued_count.fetch_add(1, Ordering::Relaxed);
        let files = TlsConfig {
            ca: self.ca(),
            cert: self.dir.path().join(format!("leaf-{number}.crt")),
            key: self.dir.path().join(format!("leaf-{number}.key")),
        };
        fs::write(&files.cert, &issued.cert_pem).unwrap();
        fs::write(&files.key, &issued.key_pem).unwrap();
        files
    }
}
