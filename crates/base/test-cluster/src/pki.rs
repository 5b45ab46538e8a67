//! A test cluster's CA and certificates.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, Issued, LEAF_LIFETIME, LeafRequest};
use hearth_service::tls::{Identity, anonymous_client_config};
use tempfile::TempDir;

/// A CA, and the temporary directory of its cluster.
#[derive(Debug)]
pub struct Pki {
    /// Holds `ca.crt` and the certificates. Tests put their other files here too.
    pub folder: TempDir,
    /// The CA.
    pub authority: Authority,
    domain: String,
    issued: AtomicU32,
}

impl Pki {
    /// Creates a CA for a trust domain.
    pub fn new(domain: &str) -> Self {
        Self::in_folder(tempfile::tempdir().unwrap(), domain)
    }

    /// Like [`Pki::new`], for tests that choose the file system.
    pub fn in_folder(folder: TempDir, domain: &str) -> Self {
        let pki = Self {
            folder,
            authority: Authority::create(domain, SystemTime::now()).unwrap(),
            domain: domain.to_owned(),
            issued: AtomicU32::new(0),
        };
        fs::write(pki.ca(), pki.authority.cert_pem()).unwrap();
        pki
    }

    /// The file of the CA's certificate.
    pub fn ca(&self) -> PathBuf {
        self.folder.path().join("ca.crt")
    }

    /// Issues a loopback certificate for a path such as `service/aegis`.
    pub fn issue(&self, path: &str) -> TlsConfig {
        self.issue_for(path, LEAF_LIFETIME)
    }

    /// Like [`Pki::issue`], with another lifetime.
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

    /// Issues a client certificate with a common name and no identity, as etcd's users have.
    pub fn issue_named(&self, common_name: &str) -> TlsConfig {
        let issued = self
            .authority
            .issue_named(common_name, LEAF_LIFETIME, SystemTime::now());
        self.write(&issued.unwrap())
    }

    /// Loads a new certificate for that path.
    pub fn identity(&self, path: &str) -> Identity {
        Identity::load(&self.issue(path)).unwrap()
    }

    /// A Chainfire client with a new certificate for that path.
    pub fn client(&self, endpoints: impl IntoIterator<Item = String>, path: &str) -> Client {
        Client::connect(&ClientConfig::new(endpoints), Some(self.identity(path))).unwrap()
    }

    /// An HTTP client that trusts the CA and has no certificate.
    pub fn browser(&self) -> reqwest::Client {
        let tls = anonymous_client_config(&self.ca()).unwrap();
        let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
        builder.build().unwrap()
    }

    /// The `tls` and `service` tables of a configuration file, with a new certificate for `path`. They are inline tables, so
    /// top-level keys may follow.
    pub fn config_header(&self, name: &str, path: &str, data_dir: &Path) -> String {
        let TlsConfig { ca, cert, key } = self.issue(path);
        format!(
            "tls = {{ ca = {ca:?}, cert = {cert:?}, key = {key:?} }}\n\
             service = {{ name = {name:?}, data_dir = {data_dir:?}, shutdown_grace_s = 60 }}\n"
        )
    }

    /// Each certificate gets new files, because a running server may be reading the earlier ones.
    fn write(&self, issued: &Issued) -> TlsConfig {
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        let files = TlsConfig {
            ca: self.ca(),
            cert: self.folder.path().join(format!("leaf-{number}.crt")),
            key: self.folder.path().join(format!("leaf-{number}.key")),
        };
        fs::write(&files.cert, &issued.cert_pem).unwrap();
        fs::write(&files.key, &issued.key_pem).unwrap();
        files
    }
}
