//! A one-member Chainfire on loopback. It ends with the test's runtime.

use std::time::{Duration, Instant, SystemTime};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;

pub(crate) struct Chainfire {
    pub(crate) address: String,
    pub(crate) client: Client,
    /// The member's own, which may write the services' prefixes.
    pub(crate) identity: Identity,
    pub(crate) tasks: Tasks,
    _directory: tempfile::TempDir,
}

impl Chainfire {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        let request = LeafRequest {
            trust_domain: "hearth.internal".into(),
            path: "service/chainfire".into(),
            dns: vec!["localhost".into()],
            ips: vec![[127, 0, 0, 1].into()],
            lifetime: Duration::from_secs(3600),
        };
        let leaf = authority.issue(&request, SystemTime::now()).unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name)
        };
        let (ca, cert, key) = (
            write("ca", authority.cert_pem()),
            write("cert", &leaf.cert_pem),
            write("key", &leaf.key_pem),
        );
        let [address, peer] = [(); 2].map(|()| format!("127.0.0.1:{}", test_env::keep_port().unwrap()));
        let data = directory.path().join("data");
        let config = format!(
            "service = {{ name = 'm', data_dir = {data:?} }}\n\
             tls = {{ ca = {ca:?}, cert = {cert:?}, key = {key:?} }}\n\
             [chainfire]\nmember = 'm'\ncluster = 'test'\nplaintext_loopback = true\n\
             listen_client = '{address}'\nlisten_peer = '{peer}'\n\
             members = [{{ name = 'm', client = '{address}', peer = '{peer}' }}]"
        );
        let tasks = Tasks::new();
        let member = chainfire_server::run(toml::from_str(&config).unwrap(), tasks.clone());
        tasks.spawn("member", Kind::Background, async { Ok(member.await?) });
        let client = Client::connect(&ClientConfig::new([address.clone()]), None).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = client.get("/").await {
            assert!(Instant::now() < deadline, "{error}");
        }
        Self {
            address,
            client,
            identity: Identity::load(&TlsConfig { ca, cert, key }).unwrap(),
            tasks,
            _directory: directory,
        }
    }
}

impl Drop for Chainfire {
    fn drop(&mut self) {
        self.tasks.stop("the test has ended");
    }
}
