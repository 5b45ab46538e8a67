//! A whole FlareDB of one test: a Chainfire member, a placement driver and stores, each a process of its own (this test
//! program again, in another role), so that they can be killed. Everything goes when it is dropped.
#![allow(
    dead_code,
    missing_debug_implementations,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "each test file uses a part of the helpers; in tests a failure is a panic"
)]

pub mod txn;
pub mod v1;
pub mod writers;

use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use flaredb_client::{Error, Kv, Pd, Raw};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// Longest wait for anything that must come; only a failure waits to the end.
pub const PATIENCE: Duration = Duration::from_secs(240);
/// Names a `hearthd` that runs in the place of this program, for figures of a release build.
const HEARTHD: &str = "HEARTH_TEST_HEARTHD";
const ROLE: &str = "FLAREDB_TEST_ROLE";
const CONFIG: &str = "FLAREDB_TEST_CONFIG";

/// What a child process does instead of testing.
#[test]
#[ignore = "entry point of a child process"]
fn child() {
    let (Ok(role), Ok(path)) = (std::env::var(ROLE), std::env::var(CONFIG)) else {
        return;
    };
    let text = std::fs::read_to_string(path).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let tasks = Tasks::new();
        match role.as_str() {
            "chainfire" => {
                let config: chainfire_server::Config = toml::from_str(&text).unwrap();
                hearth_service::telemetry::init(&config.service);
                chainfire_server::run(config, tasks.clone()).await.unwrap();
            }
            "flaredb-pd" => {
                let config: flaredb_pd::Config = toml::from_str(&text).unwrap();
                hearth_service::telemetry::init(&config.service);
                flaredb_pd::run(config, tasks.clone()).await.unwrap();
            }
            _ => {
                let config: flaredb_server::Config = toml::from_str(&text).unwrap();
                hearth_service::telemetry::init(&config.service);
                flaredb_server::run(config, tasks.clone()).await.unwrap();
            }
        }
        tasks.run_until_signal(Duration::from_secs(5)).await.unwrap();
    });
}

/// One process.
pub struct Server {
    name: String,
    role: &'static str,
    pub config: PathBuf,
    log: PathBuf,
    /// More of its environment, from its next start on.
    pub environment: Vec<(&'static str, String)>,
    /// The Unix group that it runs in, from its next start on.
    pub group: u32,
    /// The `hearthd` of an earlier release that runs it, from its next start on.
    pub release: Option<PathBuf>,
    child: Option<Child>,
}

impl Server {
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        let hearthd = self
            .release
            .clone()
            .map(PathBuf::into_os_string)
            .or_else(|| std::env::var_os(HEARTHD));
        let arguments = match hearthd {
            Some(_) => vec![self.role, "--config", self.config.to_str().unwrap()],
            None => vec![
                "--exact",
                "common::child",
                "--ignored",
                "--nocapture",
                "--test-threads=1",
            ],
        };
        let child = Command::new(hearthd.unwrap_or_else(|| std::env::current_exe().unwrap().into()))
            .args(arguments)
            .env(ROLE, self.role)
            .env(CONFIG, &self.config)
            .envs(self.environment.iter().cloned())
            .gid(self.group)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    /// Processor time used so far; none when it does not run.
    pub fn used(&self) -> Duration {
        let Some(child) = &self.child else {
            return Duration::ZERO;
        };
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
        let (_, fields) = stat.rsplit_once(')').unwrap();
        let fields: Vec<&str> = fields.split_whitespace().collect();
        // Hundredths of a second, in the program and in the kernel.
        let hundredths = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        Duration::from_millis(hundredths * 10)
    }

    /// Memory that is resident, MiB.
    pub fn resident_mib(&self) -> u64 {
        let Some(child) = &self.child else { return 0 };
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
        let kib = line.split_whitespace().nth(1).unwrap();
        kib.parse::<u64>().unwrap() / 1_024
    }

    pub fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().unwrap().id();
        kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
    }

    /// Asks it to end, and waits for that.
    pub async fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        let child = self.child.as_mut().unwrap();
        until("it ends", async || child.try_wait().unwrap().is_some()).await;
        self.child = None;
    }

    /// Like a power cut for the process: SIGKILL.
    pub fn kill(&mut self) {
        if let Some(child) = self.child.take() {
            test_env::kill(child);
        }
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| child.try_wait().unwrap().is_some())
    }

    pub fn assert_alive(&mut self) {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait().unwrap()
        {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(30).collect();
            let tail: Vec<&str> = tail.into_iter().rev().collect();
            panic!("{} ended with {status}:\n{}", self.name, tail.join("\n"));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !holds().await {
        assert!(Instant::now() < end, "never came: {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Asks until there is an answer: an election is nobody's failure. What is refused is returned.
pub async fn answered<T, F>(mut ask: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let end = Instant::now() + PATIENCE;
    loop {
        match ask().await {
            Err(Error::Unavailable(_) | Error::Unknown(_)) if Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            answer => return answer,
        }
    }
}

/// The keys and values of a range.
pub async fn pairs(keys: &Kv, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    let (mut content, mut found) = (answered(|| keys.scan(start, end)).await.unwrap(), Vec::new());
    while let Some(item) = content.next().await.unwrap() {
        found.push((item.key, item.value));
    }
    found
}

/// What differs between tests.
pub struct Options {
    pub stores: usize,
    pub region_max_keys: u64,
    pub keep_log_entries: u64,
    /// How long overwritten versions can be read.
    pub gc_life_time_s: u64,
    pub sweep_ms: u64,
    /// 0: regions never sleep.
    pub sleep_after_ms: u64,
    /// Regions that hold little are merged when they have had their borders for so long.
    pub merge_after_s: u64,
    /// Of the first stores.
    pub zones: &'static [&'static str],
}

impl Default for Options {
    fn default() -> Options {
        Options {
            stores: 3,
            region_max_keys: 1_000_000,
            keep_log_entries: 2_000,
            gc_life_time_s: 600,
            sweep_ms: 60_000,
            sleep_after_ms: 0,
            merge_after_s: 600,
            zones: &[],
        }
    }
}

pub struct Cluster {
    pub chainfire: Server,
    pub pd: Server,
    pub stores: Vec<Server>,
    pub chainfire_address: String,
    pub pd_address: String,
    /// The placement driver's ports for API V1 clients.
    pub v1_txn_address: String,
    pub v1_raw_address: String,
    pub store_addresses: Vec<String>,
    authority: Authority,
    pub folder: TempDir,
}

fn port() -> u16 {
    test_env::keep_port().unwrap()
}

impl Cluster {
    pub fn start(options: &Options) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        cluster.stores.iter_mut().for_each(Server::start);
        cluster
    }

    /// The same, but its stores do not run yet.
    pub fn prepare(options: &Options) -> Cluster {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        std::fs::write(folder.path().join("ca.crt"), authority.cert_pem()).unwrap();
        let (client, peer) = (port(), port());
        let pd_address = format!("127.0.0.1:{}", port());
        let (v1_txn_port, v1_raw_port) = (port(), port());
        let frame = |name: &str, identity: &str| frame(folder.path(), &authority, name, identity);
        let server = |name: &str, role: &'static str, text: String| server(folder.path(), name, role, &text);
        let chainfire = server(
            "chainfire",
            "chainfire",
            format!(
                "{}[chainfire]\nmember = \"one\"\ncluster = \"test\"\nlisten_client = \"127.0.0.1:{client}\"\n\
                 listen_peer = \"127.0.0.1:{peer}\"\n[[chainfire.members]]\nname = \"one\"\n\
                 client = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n",
                frame("chainfire", "service/chainfire")
            ),
        );
        let grants = "[[{table}.access]]\nidentity = \"tenant/a\"\nkeyspaces = [0]\n";
        let pd = server(
            "pd",
            "flaredb-pd",
            format!(
                "{}[chainfire_client]\nendpoints = [\"127.0.0.1:{client}\"]\n[flaredb_pd]\nname = \"pd-1\"\n\
                 listen = \"{pd_address}\"\nplaintext_loopback = true\nreplicas = {}\ndead_after_s = 10\n\
                 v1_txn_port = {v1_txn_port}\nv1_raw_port = {v1_raw_port}\n\
                 gc_life_time_s = {}\nmerge_after_s = {}\n{}",
                frame("pd", "service/flaredb-pd"),
                if options.stores == 1 { 1 } else { 3 },
                options.gc_life_time_s,
                options.merge_after_s,
                grants.replace("{table}", "flaredb_pd"),
            ),
        );
        let mut store_addresses = Vec::new();
        let stores = (1..=options.stores).map(|number| {
            let name = format!("store-{number}");
            let address = format!("127.0.0.1:{}", port());
            store_addresses.push(address.clone());
            server(
                &name,
                "flaredb-server",
                format!(
                    "{}[flaredb]\nstore = \"{name}\"\nlisten = \"{address}\"\npd = [\"{pd_address}\"]\n\
                     plaintext_loopback = true\nsplit_check_ms = 500\nregion_max_keys = {}\n\
                     keep_log_entries = {}\nsweep_ms = {}\nsleep_after_ms = {}\nzone = {:?}\n{}",
                    frame(&name, "service/flaredb"),
                    options.region_max_keys,
                    options.keep_log_entries,
                    options.sweep_ms,
                    options.sleep_after_ms,
                    options.zones.get(number - 1).unwrap_or(&""),
                    grants.replace("{table}", "flaredb"),
                ),
            )
        });
        let stores: Vec<Server> = stores.collect();
        let mut cluster = Cluster {
            chainfire,
            pd,
            stores,
            chainfire_address: format!("127.0.0.1:{client}"),
            pd_address,
            v1_txn_address: format!("127.0.0.1:{v1_txn_port}"),
            v1_raw_address: format!("127.0.0.1:{v1_raw_port}"),
            store_addresses,
            authority,
            folder,
        };
        cluster.chainfire.start();
        cluster.pd.start();
        cluster
    }

    /// Starts a second placement driver, which nobody is configured with. Returns it with its port for transactional V1 clients.
    pub fn second_pd(&self) -> (Server, String) {
        let mut config: flaredb_pd::Config =
            toml::from_str(&std::fs::read_to_string(&self.pd.config).unwrap()).unwrap();
        let (own, v1_txn_port) = (&mut config.flaredb_pd, port());
        own.name = "pd-2".to_owned();
        own.listen.set_port(port());
        (own.v1_txn_port, own.v1_raw_port) = (Some(v1_txn_port), Some(port()));
        let mut second = server(
            self.folder.path(),
            "pd-2",
            "flaredb-pd",
            &toml::to_string(&config).unwrap(),
        );
        second.start();
        (second, format!("127.0.0.1:{v1_txn_port}"))
    }

    pub fn assert_alive(&mut self) {
        self.chainfire.assert_alive();
        self.pd.assert_alive();
        self.stores.iter_mut().for_each(Server::assert_alive);
    }

    pub fn files(&self, path: &str) -> TlsConfig {
        issue(self.folder.path(), &self.authority, path)
    }

    pub fn identity(&self, path: &str) -> Identity {
        Identity::load(&self.files(path)).unwrap()
    }

    pub fn pd(&self) -> Pd {
        Pd::connect(
            std::slice::from_ref(&self.pd_address),
            Some(self.identity("operator/root")),
        )
        .unwrap()
    }

    /// A client, as the holder of a certificate; waits until the database is up.
    pub async fn raw(&mut self, identity: &str, keyspace: &str) -> Raw {
        let end = Instant::now() + PATIENCE;
        loop {
            self.assert_alive();
            let identity = self.identity(identity);
            let opened = Raw::open(std::slice::from_ref(&self.pd_address), Some(identity), keyspace).await;
            match opened {
                Ok(raw) if raw.get(b"is it up?").await.is_ok() => return raw,
                Ok(_) | Err(_) if Instant::now() < end => {
                    tokio::time::sleep(Duration::from_millis(200)).await
                }
                other => panic!("the database does not come up: {:?}", other.err()),
            }
        }
    }
}

fn issue(folder: &Path, authority: &Authority, path: &str) -> TlsConfig {
    let request = LeafRequest {
        trust_domain: "hearth.internal".to_owned(),
        path: path.to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: vec![IpAddr::from([127, 0, 0, 1])],
        lifetime: Duration::from_secs(3600),
    };
    let issued = authority.issue(&request, SystemTime::now()).unwrap();
    let file = |end: &str| folder.join(format!("{}.{end}", path.replace('/', "-")));
    std::fs::write(file("crt"), issued.cert_pem).unwrap();
    std::fs::write(file("key"), issued.key_pem).unwrap();
    TlsConfig {
        ca: folder.join("ca.crt"),
        cert: file("crt"),
        key: file("key"),
    }
}

fn frame(folder: &Path, authority: &Authority, name: &str, identity: &str) -> String {
    let tls = issue(folder, authority, identity);
    let data = folder.join(name);
    std::fs::create_dir_all(&data).unwrap();
    format!(
        "[service]\nname = \"{name}\"\ndata_dir = \"{}\"\n[tls]\nca = \"{}\"\ncert = \"{}\"\nkey = \"{}\"\n",
        data.display(),
        tls.ca.display(),
        tls.cert.display(),
        tls.key.display(),
    )
}

fn server(folder: &Path, name: &str, role: &'static str, text: &str) -> Server {
    let config = folder.join(format!("{name}.toml"));
    std::fs::write(&config, text).unwrap();
    Server {
        name: name.to_owned(),
        role,
        config,
        log: folder.join(format!("{name}.log")),
        environment: Vec::new(),
        group: nix::unistd::getegid().as_raw(),
        release: None,
        child: None,
    }
}

/// A client that knows another keyspace's region and goes straight to the stores: every raw call is refused.
pub async fn forged(cluster: &Cluster) {
    use flaredb_client::wire::kvrpcpb as kv;
    use flaredb_client::wire::{metapb, tikvpb::tikv_client::TikvClient};
    use flaredb_core::keys::{IAM, Mode, bounds};

    let (start, end) = bounds(Mode::Raw, IAM);
    let route = cluster.pd().region(&start).await.unwrap();
    let key = Bytes::from([start.as_ref(), b"secret"].concat());
    let options = hearth_service::client::ChannelOptions::default();
    let mut refused = 0;
    for (number, address) in cluster.store_addresses.iter().enumerate() {
        let identity = cluster.identity("tenant/a");
        for identity in [Some(identity), None] {
            let channel = hearth_service::client::channel(address, identity.as_ref(), &options).unwrap();
            let mut stub = TikvClient::new(channel);
            let context = Some(kv::Context {
                region_id: route.region.id,
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: route.region.epoch.conf_ver,
                    version: route.region.epoch.version,
                }),
                replica_read: true,
                api_version: kv::ApiVersion::V2.into(),
                ..Default::default()
            });
            macro_rules! refused {
                ($call:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {
                    let request = kv::$request { context: context.clone(), $($field: $value,)* ..Default::default() };
                    let status = stub.$call(request).await.expect_err(stringify!($call));
                    assert_eq!(status.code(), tonic::Code::PermissionDenied, "{number} {status:?}");
                    refused += 1;
                };
            }
            let pair = kv::KvPair {
                key: key.clone(),
                value: key.clone(),
                ..Default::default()
            };
            let range = kv::KeyRange {
                start_key: start.clone(),
                end_key: end.clone(),
            };
            refused!(raw_get, RawGetRequest { key: key.clone() });
            refused!(
                raw_batch_get,
                RawBatchGetRequest {
                    keys: vec![key.clone()]
                }
            );
            refused!(raw_get_key_ttl, RawGetKeyTtlRequest { key: key.clone() });
            refused!(
                raw_put,
                RawPutRequest {
                    key: key.clone(),
                    value: key.clone()
                }
            );
            refused!(raw_batch_put, RawBatchPutRequest { pairs: vec![pair] });
            refused!(raw_delete, RawDeleteRequest { key: key.clone() });
            refused!(
                raw_batch_delete,
                RawBatchDeleteRequest {
                    keys: vec![key.clone()]
                }
            );
            refused!(
                raw_scan,
                RawScanRequest {
                    start_key: start.clone(),
                    end_key: end.clone(),
                    limit: 10
                }
            );
            refused!(
                raw_scan,
                RawScanRequest {
                    start_key: end.clone(),
                    end_key: start.clone(),
                    limit: 10,
                    reverse: true
                }
            );
            refused!(
                raw_batch_scan,
                RawBatchScanRequest {
                    ranges: vec![range],
                    each_limit: 10
                }
            );
            refused!(
                raw_delete_range,
                RawDeleteRangeRequest {
                    start_key: start.clone(),
                    end_key: end.clone()
                }
            );
            refused!(
                raw_compare_and_swap,
                RawCasRequest {
                    key: key.clone(),
                    previous_not_exist: true
                }
            );
        }
    }
    assert_eq!(refused, cluster.store_addresses.len() * 2 * 12);
}
