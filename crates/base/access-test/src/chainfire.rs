//! A one-member Chainfire in the test's process, with the certificates of its clients.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use iam_client::testing::DOMAIN;

const START_LIMIT: Duration = Duration::from_secs(60);

/// A running member. It stops when this is dropped.
#[derive(Debug)]
pub struct Chainfire {
    /// Where it listens for clients.
    pub address: String,
    /// For the test's servers, which then stop with the member.
    pub tasks: Tasks,
    /// The cluster's CA.
    pub authority: Authority,
    directory: tempfile::TempDir,
}

impl Chainfire {
    /// Returns when the member serves.
    pub async fn start() -> Self {
        let address = format!("127.0.0.1:{}", test_env::keep_port().unwrap());
        let peer = format!("127.0.0.1:{}", test_env::keep_port().unwrap());
        let chainfire = Self {
            address: address.clone(),
            tasks: Tasks::new(),
            authority: Authority::create(DOMAIN, SystemTime::now()).unwrap(),
            directory: tempfile::tempdir().unwrap(),
        };
        std::fs::write(
            chainfire.directory().join("ca.crt"),
            chainfire.authority.cert_pem(),
        )
        .unwrap();
        let config = format!(
            "{}[chainfire]\nmember = 'm'\ncluster = 'test'\nlisten_client = '{address}'\nlisten_peer = '{peer}'\n\
             members = [{{ name = 'm', client = '{address}', peer = '{peer}' }}]",
            chainfire.config_header("chainfire")
        );
        chainfire_server::run(toml::from_str(&config).unwrap(), chainfire.tasks.clone())
            .await
            .unwrap();
        let client = chainfire.client("operator/root");
        let deadline = Instant::now() + START_LIMIT;
        while let Err(error) = client.get("/").await {
            assert!(Instant::now() < deadline, "Chainfire did not start: {error}");
        }
        chainfire
    }

    /// A temporary directory that lives as long as the member.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The `service` and `tls` tables of a service's configuration file.
    #[must_use]
    pub fn config_header(&self, service: &str) -> String {
        let TlsConfig { ca, cert, key } = self.issue(&format!("service/{service}"));
        let data_dir = self.directory().join(service);
        format!(
            "service = {{ name = '{service}', data_dir = {data_dir:?} }}\n\
             tls = {{ ca = {ca:?}, cert = {cert:?}, key = {key:?} }}\n"
        )
    }

    /// Loads a new certificate for a path such as `service/kindling`.
    #[must_use]
    pub fn identity(&self, path: &str) -> Identity {
        Identity::load(&self.issue(path)).unwrap()
    }

    /// Connects with a new certificate for that path.
    #[must_use]
    pub fn client(&self, path: &str) -> Client {
        Client::connect(
            &ClientConfig::new([self.address.clone()]),
            Some(self.identity(path)),
        )
        .unwrap()
    }

    fn issue(&self, path: &str) -> TlsConfig {
        let request = LeafRequest {
            trust_domain: DOMAIN.to_owned(),
            path: path.to_owned(),
            dns: vec!["localhost".to_owned()],
            ips: vec![[127, 0, 0, 1].into()],
            lifetime: Duration::from_secs(3600),
        };
        let leaf = self.authority.issue(&request, SystemTime::now()).unwrap();
        let stem = self.directory().join(uuid::Uuid::now_v7().to_string());
        let files = TlsConfig {
            ca: self.directory().join("ca.crt"),
            cert: stem.with_extension("crt"),
            key: stem.with_extension("key"),
        };
        std::fs::write(&files.cert, leaf.cert_pem).unwrap();
        std::fs::write(&files.key, leaf.key_pem).unwrap();
        files
    }
}

impl Drop for Chainfire {
    fn drop(&mut self) {
        self.tasks.stop("the test has ended");
    }
}
