//! Three members of Chainfire for tests: their files, and what speaks to them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use iam_client::{Authorizer, AuthorizerConfig, Snapshot};

use iam_server::app::{Aegis, Secrets};
use iam_server::store::{ChainfireStore, MemoryStore, Store};
use tempfile::TempDir;

use super::{DOMAIN, Server, URL, secrets, settings};

/// Every wait ends by then, on a machine that does much else.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// The folder with the members' configurations and certificates. Whoever has it runs them.
pub(crate) struct Members {
    dir: TempDir,
    authority: Authority,
    endpoints: Vec<String>,
}

impl Members {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
        std::fs::write(dir.path().join("ca.crt"), authority.cert_pem()).unwrap();
        let ports: Vec<(u16, u16)> = (0..3)
            .map(|_| (test_env::keep_port().unwrap(), test_env::keep_port().unwrap()))
            .collect();
        let members = Self {
            dir,
            authority,
            endpoints: ports
                .iter()
                .map(|(client, _)| format!("127.0.0.1:{client}"))
                .collect(),
        };
        let TlsConfig { ca, cert, key } = members.files("service/chainfire");
        let all: String = (0..)
            .zip(&ports)
            .map(|(n, (client, peer))| {
                format!(
                    "[[chainfire.members]]\nname = \"m{n}\"\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n"
                )
            })
            .collect();
        for (n, (client, peer)) in ports.iter().enumerate() {
            let data = members.dir.path().join(format!("m{n}"));
            std::fs::create_dir_all(&data).unwrap();
            let text = format!(
                "[service]\nname = \"m{n}\"\ndata_dir = {data:?}\n[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n\
                 [chainfire]\nmember = \"m{n}\"\ncluster = \"test\"\nlisten_client = \"127.0.0.1:{client}\"\n\
                 listen_peer = \"127.0.0.1:{peer}\"\n{all}"
            );
            std::fs::write(members.config(n), text).unwrap();
        }
        members
    }

    pub(crate) fn config(&self, n: usize) -> PathBuf {
        self.dir.path().join(format!("m{n}.toml"))
    }

    fn files(&self, path: &str) -> TlsConfig {
        issue(&self.authority, self.dir.path(), path)
    }

    pub(crate) fn client(&self) -> Client {
        let identity = Identity::load(&self.files("service/aegis")).unwrap();
        Client::connect(&ClientConfig::new(self.endpoints.clone()), Some(identity)).unwrap()
    }

    /// Which member leads, once one does.
    pub(crate) async fn leader(&self, client: &Client) -> usize {
        let begun = Instant::now();
        loop {
            for (n, (_, status)) in client.status().await.into_iter().enumerate() {
                if status.is_ok_and(|status| status.leader == status.id) {
                    return n;
                }
            }
            assert!(begun.elapsed() < PATIENCE, "no leader");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// An Aegis of its own over this store.
    pub(crate) async fn server(&self, tasks: &Tasks) -> Server {
        let (client, config) = (self.client(), AuthorizerConfig::new(URL, DOMAIN).of_aegis());
        let authorizer = Authorizer::start(client.clone(), config, tasks).await.unwrap();
        let secrets = Secrets {
            ca_cert: self.authority.cert_pem().to_owned(),
            ca_key: Some(self.authority.key_pem().to_owned()),
            ..secrets()
        };
        let begun = Instant::now();
        let aegis = loop {
            let store = Store::Chainfire(ChainfireStore::new(client.clone(), Arc::clone(&secrets.sealer)));
            match Aegis::open(store, authorizer.clone(), settings(), &secrets).await {
                Ok(aegis) => break aegis,
                Err(error) => assert!(begun.elapsed() < PATIENCE, "{error:?}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        // Of the usual test server, only the store in memory is not used.
        let unused = Authorizer::from_snapshot(
            AuthorizerConfig::new(URL, DOMAIN),
            Snapshot::empty(),
            Duration::ZERO,
        );
        Server {
            router: super::router(&aegis),
            aegis,
            store: MemoryStore::new(unused),
            ca_key: String::new(),
            ca_cert: String::new(),
        }
    }
}

fn issue(authority: &Authority, dir: &Path, path: &str) -> TlsConfig {
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: path.to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: vec![std::net::Ipv4Addr::LOCALHOST.into()],
        lifetime: Duration::from_secs(3600),
    };
    let issued = authority.issue(&request, SystemTime::now()).unwrap();
    let file = |end: &str| dir.join(format!("{}.{end}", path.replace('/', "-")));
    std::fs::write(file("crt"), issued.cert_pem).unwrap();
    std::fs::write(file("key"), issued.key_pem).unwrap();
    TlsConfig {
        ca: dir.join("ca.crt"),
        cert: file("crt"),
        key: file("key"),
    }
}
