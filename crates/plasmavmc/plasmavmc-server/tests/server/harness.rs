//! Test harness: a cluster with a store, certificates, an IAM fixture and servers. Each test has its own, and
//! dropping it cleans everything up.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use chainfire_client::{Client, ClientConfig};
use futures::future::BoxFuture;
use hearth_service::fail_points::FailPoints;
use hearth_service::http_client::direct_with_tls;
use hearth_service::server::Listener;
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use hearth_types::{Name, PrincipalId};
use iam_client::testing::{DOMAIN, TestWorld};
use iam_client::{Node, Role};
use plasmavmc_client::{ClientError, PlasmaClient, StaticToken, TokenProvider, tls_from_ca};
use plasmavmc_server::{PlasmaConfig, ServerParts, serve};
use test_cluster::{Chainfire, Pki, free_address};
use test_env::wait;
use testkit::process::Process;
use tokio::runtime::Runtime;

/// Timeout for every wait in a test.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const KEY_PREFIX: &str = "/plasmavmc/";

/// The key-value store that backs a test cluster.
enum StoreBackend {
    /// Debian's etcd without TLS and fsync. Chainfire, the store in production, speaks etcd's protocol. Most
    /// tests use etcd, because a busy disk does not stall it.
    Etcd {
        _process: Process,
        address: String,
        pki: Pki,
    },
    Chainfire(Chainfire),
}

impl StoreBackend {
    fn start_etcd() -> Self {
        let pki = Pki::new(DOMAIN);
        let address = free_address();
        let client_url = format!("http://{address}");
        let peer_url = format!("http://{}", free_address());
        let mut etcd = std::process::Command::new("etcd");
        etcd.current_dir(pki.dir.path());
        etcd.args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
        ]);
        etcd.args([
            "--listen-peer-urls",
            &peer_url,
            "--initial-advertise-peer-urls",
            &peer_url,
        ]);
        etcd.args([
            "--initial-cluster",
            &format!("default={peer_url}"),
            "--unsafe-no-fsync",
        ]);
        let process = Process::spawn("etcd", etcd, &pki.dir.path().join("etcd.log"));
        Self::Etcd {
            _process: process.expect("these tests need Debian's etcd: apt-get install etcd-server"),
            address,
            pki,
        }
    }

    fn pki(&self) -> &Pki {
        match self {
            Self::Etcd { pki, .. } => pki,
            Self::Chainfire(chainfire) => &chainfire.pki,
        }
    }

    /// Returns a client with the identity `identity_path`, such as `service/plasmavmc`. Etcd needs none.
    fn client(&self, identity_path: &str) -> Client {
        match self {
            Self::Etcd { address, .. } => {
                Client::connect(&ClientConfig::new([address.clone()]), None).unwrap()
            }
            Self::Chainfire(chainfire) => chainfire.client(identity_path),
        }
    }
}

/// The state that the servers and agents of one test share.
pub(crate) struct Cluster {
    backend: StoreBackend,
    pub(crate) iam: Arc<TestWorld>,
    pub(crate) tasks: Tasks,
    pub(crate) store: Client,
    /// The host address of servers that are started from now on. If it is set, they forward calls to each
    /// other.
    pub(crate) host_address: Option<IpAddr>,
}

/// A running server. It has its own runtime so that it can be killed.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    /// Fail points at which a test can halt the server in order to kill it.
    pub(crate) fail_points: FailPoints,
    tasks: Tasks,
    runtime: Option<Runtime>,
}

impl Server {
    pub(crate) fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Shuts the server down gracefully and waits until it has stopped.
    pub(crate) async fn stop(self) {
        self.tasks.stop("the test stops the server");
        assert!(self.tasks.finished(WAIT_TIMEOUT).await, "the server did not stop");
    }

    /// Simulates a crash: every task is dropped at its next await, without any graceful shutdown.
    pub(crate) fn kill(mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Wait for the runtime to end. Like a killed process, the server must have released its image
            // directory before a successor starts. Tokio allows that wait only outside of async code.
            std::thread::spawn(|| runtime.shutdown_timeout(WAIT_TIMEOUT))
                .join()
                .unwrap();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.tasks.stop("the test is over");
    }
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::start_on(StoreBackend::start_etcd()).await
    }

    /// Starts a cluster whose store is a real Chainfire member.
    pub(crate) async fn start_on_chainfire() -> Self {
        Self::start_on(StoreBackend::Chainfire(Chainfire::start().await)).await
    }

    async fn start_on(backend: StoreBackend) -> Self {
        let store = backend.client("operator/root");
        let probe = store.with_deadline(Duration::from_millis(500));
        wait::until_async("the store is ready", WAIT_TIMEOUT, async || probe.get("/").await).await;
        Self {
            store,
            backend,
            iam: Arc::new(TestWorld::new().unwrap()),
            tasks: Tasks::new(),
            host_address: None,
        }
    }

    /// Returns a TLS identity for a service or node, such as `node/node01`.
    pub(crate) fn identity(&self, path: &str) -> Identity {
        self.backend.pki().identity(path)
    }

    pub(crate) fn default_config() -> PlasmaConfig {
        serde_json::from_value(serde_json::json!({
            "listen": "127.0.0.1:0", "domain": DOMAIN, "routed_network": "10.77.0.0/16",
            "user_network": "127.77.0.0/16", "aegis_url": iam_client::testing::ISSUER,
            "max_image_bytes": 4 << 20, "sweep_s": 1,
        }))
        .unwrap()
    }

    pub(crate) async fn start_server(&self, name: &str) -> Server {
        self.start_server_with(name, Self::default_config()).await
    }

    pub(crate) async fn start_server_with(&self, name: &str, config: PlasmaConfig) -> Server {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let tasks = Tasks::new();
        let data_dir = self.data_dir_of(name);
        let name = name.to_owned();
        let identity = self.identity("service/plasmavmc");
        let authorizer = self.iam.authorizer();
        let host_address = self.host_address;
        let fail_points = FailPoints::in_process();
        let server_fail_points = fail_points.clone();
        let (address_tx, address_rx) = tokio::sync::oneshot::channel();
        let server_tasks = tasks.clone();
        let runtime_guard = runtime.enter();

        // The client is created inside the server's runtime, so that its connections close when the server is
        // killed.
        let chainfire = self.backend.client("service/plasmavmc");
        tasks.spawn("server", Kind::Critical, async move {
            // A killed server may hold the port for a moment longer.
            let listen = config.listen;
            let listener = wait::until_async("the port is free", WAIT_TIMEOUT, async move || {
                Listener::bind(listen).await
            })
            .await;
            let _ = address_tx.send(listener.local_addr());
            let parts = ServerParts {
                address: host_address,
                local_aegis_url: None,
                name,
                data_dir,
                identity,
                chainfire,
                authorizer,
                config,
                fail_points: server_fail_points,
            };
            if let Err(error) = serve(parts, listener, server_tasks).await {
                println!("the server failed: {error:?}");
                return Err(error.into());
            }
            Ok(())
        });
        drop(runtime_guard);
        let address = address_rx.await.expect("the server starts");
        Server {
            address,
            fail_points,
            tasks,
            runtime: Some(runtime),
        }
    }

    /// Kills a server and starts another one at its address.
    pub(crate) async fn replace_server(
        &self,
        server: Server,
        name: &str,
        mut config: PlasmaConfig,
    ) -> Server {
        config.listen = server.address;
        server.kill();
        self.start_server_with(name, config).await
    }

    /// Returns the directory in which a server stores its images. Each server has its own, as it would on a
    /// separate host.
    pub(crate) fn data_dir_of(&self, server: &str) -> PathBuf {
        self.backend.pki().dir.path().join(format!("data-{server}"))
    }

    /// Returns the data directory of the server that [`Self::start_default_server`] starts.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data_dir_of("vmc-1")
    }

    pub(crate) fn ca_pem(&self) -> &str {
        self.backend.pki().authority.cert_pem()
    }

    /// Creates a user with `role` at the given scope, and returns the user's access token.
    pub(crate) fn user_token(&self, name: &str, role: Role, scope: Node) -> String {
        let user = self.iam.user(name).unwrap();
        self.iam.bind(user, role, scope);
        self.iam.token(user).unwrap()
    }

    /// Creates the administrator `root` and returns a token provider that renews its token.
    pub(crate) fn admin_token(&self) -> Arc<dyn TokenProvider> {
        let user = self.iam.user("root").unwrap();
        self.iam.bind(user, Role::Admin, Node::Root);
        Arc::new(RenewedToken {
            current: Mutex::new((Instant::now(), self.iam.token(user).unwrap())),
            world: self.iam.clone(),
            user,
        })
    }

    /// Returns a plain HTTP client that trusts the cluster's CA.
    pub(crate) fn http_client(&self) -> reqwest::Client {
        let tls = tls_from_ca(self.ca_pem().as_bytes()).unwrap();
        direct_with_tls(&tls).build().unwrap()
    }

    /// Like [`Self::http_client`], with the certificate of a service or node.
    pub(crate) fn http_client_as(&self, caller: &str) -> reqwest::Client {
        let tls = self.identity(caller).client_config();
        direct_with_tls(&tls).build().unwrap()
    }

    pub(crate) fn client(&self, server: &Server, token: &str) -> PlasmaClient {
        self.client_with(server, Arc::new(StaticToken(token.to_owned())))
    }

    pub(crate) fn client_with(&self, server: &Server, token: Arc<dyn TokenProvider>) -> PlasmaClient {
        let tls = tls_from_ca(self.ca_pem().as_bytes()).unwrap();
        let url = format!("https://{}", server.address);
        PlasmaClient::new(&url, tls, token).unwrap()
    }

    /// Starts a server and creates the project `default` and the image `tiny`. Returns the server, an
    /// administrator's client and the project name.
    pub(crate) async fn start_default_server(&self) -> (Server, PlasmaClient, Name) {
        self.iam.project("default").unwrap();
        let token = self.user_token("root", Role::Admin, Node::Root);
        let server = self.start_server("vmc-1").await;
        let client = self.client(&server, &token);
        self.import_image(&client, "tiny").await;
        (server, client, name("default"))
    }

    /// Imports a small raw image.
    pub(crate) async fn import_image(&self, client: &PlasmaClient, image: &str) {
        let path = self.backend.pki().dir.path().join(format!("{image}.raw"));
        std::fs::write(&path, image.repeat(1000)).unwrap();
        let upload = plasmavmc_client::ImageUpload {
            name: name(image),
            format: plasmavmc_client::types::ImageFormat::Raw,
            path,
            sha256: None,
        };
        client.upload_image(&upload, |_, _| {}).await.unwrap();
    }

    /// Returns the keys under `/plasmavmc/`, except for those that outlive a VM: images, node info, sessions,
    /// servers, the election, idempotency records, audit records, operations, the change feed, usage and the
    /// trash.
    pub(crate) async fn vm_keys(&self) -> Vec<String> {
        let listing = self.store.list(KEY_PREFIX).await.unwrap();
        let excluded = [
            "/images/",
            "/imagenames/",
            "/copychecks/image/",
            "/sessions/",
            "/servers/",
            "/leader",
            "/requests/",
            "/api/audit/",
            "/operations/",
            "/changes/",
            "/usage/",
            "/trash/",
            "/trashsync",
        ];
        let outlives_vm =
            |key: &str| key.ends_with("/info") || excluded.iter().any(|part| key.contains(part));
        listing
            .kvs
            .iter()
            .map(|kv| kv.key_text().into_owned())
            .filter(|key| !outlives_vm(key))
            .collect()
    }
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Deserializes a request body from JSON.
pub(crate) fn body<T: serde::de::DeserializeOwned>(json: serde_json::Value) -> T {
    serde_json::from_value(json).unwrap()
}

/// Asserts that a request failed with a message that contains `expected`.
#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, ClientError>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

/// Polls `check` until it returns `Some`. Panics after [`WAIT_TIMEOUT`].
pub(crate) async fn wait_until<T>(description: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
    wait::until_async(description, WAIT_TIMEOUT, check).await
}

/// An access token that is renewed every minute, because full-size tests run longer than a token's lifetime
/// of ten minutes.
struct RenewedToken {
    world: Arc<TestWorld>,
    user: PrincipalId,
    current: Mutex<(Instant, String)>,
}

impl TokenProvider for RenewedToken {
    fn token(&self) -> BoxFuture<'_, Result<String, String>> {
        let (issued_at, token) = &mut *self.current.lock().unwrap();
        if issued_at.elapsed() > Duration::from_secs(60) {
            *issued_at = Instant::now();
            *token = self.world.token(self.user).unwrap();
        }
        Box::pin(std::future::ready(Ok(token.clone())))
    }
}
