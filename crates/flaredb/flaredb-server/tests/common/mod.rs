//! Test fixture for a complete FlareDB cluster: a placement driver, stores, and a member of Chainfire, the
//! etcd-compatible store in which the placement driver keeps its state.
//!
//! Each server is a separate process (this test binary, re-executed in another role), so that tests can kill
//! it. Dropping the [`Cluster`] stops the processes and deletes their data.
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

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use chainfire_client::{Client, ClientConfig};
use flaredb_client::{Error, Kv, Pd, Raw};
use hearth_service::config::TlsConfig;
use hearth_service::tls::Identity;
use iam_client::feature_level::{self, FeatureLevelRecord};
use tempfile::TempDir;
pub use test_cluster::Server;
use test_cluster::{Member, Pki, child};
use test_env::wait;

/// Timeout for conditions that must eventually hold. Only a failing test waits this long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
#[ignore = "entry point of a child process"]
fn child() {
    child::run(child::SHUTDOWN_GRACE, async |role, config, tasks| match role {
        "chainfire" => child::start_chainfire(config, tasks).await,
        "flaredb-pd" => {
            let config: flaredb_pd::Config = hearth_service::config::load(config)?;
            hearth_service::telemetry::init(&config.service);
            Ok(flaredb_pd::run(config, tasks).await?)
        }
        // Any other role is a store.
        _ => {
            let config: flaredb_server::Config = hearth_service::config::load(config)?;
            hearth_service::telemetry::init(&config.service);
            Ok(flaredb_server::run(config, tasks).await?)
        }
    });
}

pub async fn until(description: &str, condition: impl AsyncFnMut() -> bool) {
    wait::until_async(description, WAIT_TIMEOUT, condition).await;
}

/// Retries `call` while it fails with a transient error, such as one caused by a leader election. Other
/// errors are returned at once.
pub async fn retry_transient<T, F>(mut call: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut last_result = None;

    // On timeout, the caller gets the last error.
    let _ = wait::try_until_async("a definite response", WAIT_TIMEOUT, async || {
        let result = call().await;
        let is_transient = matches!(result, Err(Error::Unavailable(_) | Error::Unknown(_)));
        last_result = Some(result);
        !is_transient
    })
    .await;
    last_result.unwrap()
}

/// The keys and values of a range.
pub async fn pairs(keys: &Kv, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    let mut content = retry_transient(|| keys.scan(start, end)).await.unwrap();
    let mut entries = Vec::new();
    while let Some(item) = content.next().await.unwrap() {
        entries.push((item.key, item.value));
    }
    entries
}

/// Cluster settings that vary between tests.
pub struct Options {
    pub stores: usize,
    pub region_max_keys: u64,
    pub keep_log_entries: u64,
    /// How long overwritten versions can be read.
    pub gc_life_time_s: u64,
    /// Interval at which stores remove expired values and old versions.
    pub sweep_ms: u64,
    /// `None` leaves the key out, which an earlier release would refuse.
    pub scrub_interval_s: Option<u64>,
    /// Idle time after which a region hibernates. 0 disables hibernation.
    pub sleep_after_ms: u64,
    /// Small regions are merged once their boundaries have been unchanged for this long.
    pub merge_after_s: u64,
    /// Zone of each store, by index. Stores beyond the end of the list have no zone.
    pub zones: &'static [&'static str],
    /// Whether the cluster is at this build's feature level, as a new one is.
    pub is_finalized: bool,
}

impl Options {
    /// For tests of requests and responses, to which replication adds nothing.
    pub fn one_store() -> Options {
        Options {
            stores: 1,
            ..Options::default()
        }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            stores: 3,
            region_max_keys: 1_000_000,
            keep_log_entries: 2_000,
            gc_life_time_s: 600,
            sweep_ms: 60_000,
            scrub_interval_s: None,
            sleep_after_ms: 0,
            merge_after_s: 600,
            zones: &[],
            is_finalized: true,
        }
    }
}

pub struct Cluster {
    pub chainfire: Member,
    pub pd: Server,
    pub stores: Vec<Server>,
    pub chainfire_address: String,
    pub pd_address: String,
    /// The placement driver's ports for API V1 clients.
    pub v1_txn_address: String,
    pub v1_raw_address: String,
    pub store_addresses: Vec<String>,
    pki: Pki,
    pub dir: TempDir,
}

fn free_port() -> u16 {
    test_env::reserve_port().unwrap()
}

impl Cluster {
    pub fn start(options: &Options) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        cluster.stores.iter_mut().for_each(Server::start);
        cluster
    }

    /// Like [`Cluster::start`], but does not start the stores.
    pub fn prepare(options: &Options) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::new("hearth.internal");
        let chainfire = Member::start_single(&pki);
        let chainfire_address = chainfire.client.clone();
        let pd_address = format!("127.0.0.1:{}", free_port());
        let v1_txn_port = free_port();
        let v1_raw_port = free_port();
        let config_header = |name: &str, identity: &str| {
            let data_dir = dir.path().join(name);
            std::fs::create_dir(&data_dir).unwrap();
            pki.config_header(name, identity, &data_dir)
        };
        // Both kinds of server let `tenant/a` access keyspace 0, `DEFAULT`.
        let grants = |table: &str| format!("[[{table}.access]]\nidentity = \"tenant/a\"\nkeyspaces = [0]\n");

        // Write the placement driver's configuration.
        let pd_config = format!(
            "{header}[chainfire_client]\nendpoints = [\"{chainfire_address}\"]\n[flaredb_pd]\nname = \"pd-1\"\n\
             listen = \"{pd_address}\"\nplaintext_loopback = true\nreplicas = {replicas}\ndead_after_s = 10\n\
             v1_txn_port = {v1_txn_port}\nv1_raw_port = {v1_raw_port}\n\
             gc_life_time_s = {gc_life_time_s}\nmerge_after_s = {merge_after_s}\n{access}",
            header = config_header("pd", "service/flaredb-pd"),
            replicas = if options.stores == 1 { 1 } else { 3 },
            gc_life_time_s = options.gc_life_time_s,
            merge_after_s = options.merge_after_s,
            access = grants("flaredb_pd"),
        );
        let pd = configure_server(dir.path(), "pd", "flaredb-pd", &pd_config);

        // Write each store's configuration.
        let mut store_addresses = Vec::new();
        let mut stores = Vec::new();
        for number in 1..=options.stores {
            let name = format!("store-{number}");
            let address = format!("127.0.0.1:{}", free_port());
            let store_config = format!(
                "{header}[flaredb]\nstore = \"{name}\"\nlisten = \"{address}\"\npd = [\"{pd_address}\"]\n\
                 plaintext_loopback = true\nsplit_check_ms = 500\nregion_max_keys = {region_max_keys}\n\
                 keep_log_entries = {keep_log_entries}\nsweep_ms = {sweep_ms}\n\
                 sleep_after_ms = {sleep_after_ms}\nzone = {zone:?}\n{scrub}{access}",
                scrub = options
                    .scrub_interval_s
                    .map(|seconds| format!("scrub_interval_s = {seconds}\n"))
                    .unwrap_or_default(),
                header = config_header(&name, "service/flaredb"),
                region_max_keys = options.region_max_keys,
                keep_log_entries = options.keep_log_entries,
                sweep_ms = options.sweep_ms,
                sleep_after_ms = options.sleep_after_ms,
                zone = options.zones.get(number - 1).unwrap_or(&""),
                access = grants("flaredb"),
            );
            stores.push(configure_server(
                dir.path(),
                &name,
                "flaredb-server",
                &store_config,
            ));
            store_addresses.push(address);
        }

        let mut cluster = Cluster {
            chainfire,
            pd,
            stores,
            chainfire_address,
            pd_address,
            v1_txn_address: format!("127.0.0.1:{v1_txn_port}"),
            v1_raw_address: format!("127.0.0.1:{v1_raw_port}"),
            store_addresses,
            pki,
            dir,
        };
        if options.is_finalized {
            cluster.finalize();
        }
        cluster.pd.start();
        cluster
    }

    /// Stores this build's feature level, as Aegis does. It blocks, so that it also works outside a runtime.
    pub fn finalize(&self) {
        let config = ClientConfig::new([self.chainfire_address.clone()]);
        let identity = self.identity("operator/root");
        let store_level = async || {
            let chainfire = Client::connect(&config, Some(identity)).unwrap();
            let record = serde_json::to_vec(&FeatureLevelRecord::NEWEST).unwrap();
            until("the feature level is stored", async || {
                chainfire.put(feature_level::KEY, record.clone()).await.is_ok()
            })
            .await;
        };
        std::thread::scope(|scope| {
            scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(store_level()));
        });
    }

    /// Starts a second placement driver that is in no client's or store's configuration. Returns it with its
    /// address for transactional V1 clients.
    pub fn second_pd(&self) -> (Server, String) {
        let mut config: flaredb_pd::Config =
            toml::from_str(&std::fs::read_to_string(&self.pd.config).unwrap()).unwrap();
        let pd_config = &mut config.flaredb_pd;
        let v1_txn_port = free_port();
        pd_config.name = "pd-2".to_owned();
        pd_config.listen.set_port(free_port());
        pd_config.v1_txn_port = Some(v1_txn_port);
        pd_config.v1_raw_port = Some(free_port());
        let mut second = configure_server(
            self.dir.path(),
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

    /// Issues a certificate for an identity such as `tenant/a`, and returns the paths of its files.
    pub fn tls_files(&self, identity: &str) -> TlsConfig {
        self.pki.issue(identity)
    }

    pub fn identity(&self, name: &str) -> Identity {
        self.pki.identity(name)
    }

    /// Returns a client of the placement driver with the operator's certificate.
    pub fn pd(&self) -> Pd {
        Pd::connect(
            std::slice::from_ref(&self.pd_address),
            Some(self.identity("operator/root")),
        )
        .unwrap()
    }

    /// Opens a raw client with a certificate for `identity`, waiting until the database is up.
    pub async fn raw(&mut self, identity: &str, keyspace: &str) -> Raw {
        let identity = self.identity(identity);
        wait::until_async("the database is up", WAIT_TIMEOUT, async || {
            self.assert_alive();
            let pd = std::slice::from_ref(&self.pd_address);
            let raw = Raw::open(pd, Some(identity.clone()), keyspace).await?;
            raw.get(b"is it up?").await.map(|_| raw)
        })
        .await
    }
}

/// Writes `text` as a server's configuration file, and returns the server without starting it.
fn configure_server(dir: &Path, name: &str, role: &'static str, text: &str) -> Server {
    let config = dir.join(format!("{name}.toml"));
    std::fs::write(&config, text).unwrap();
    Server::new(name, role, &config)
}

/// Checks that the stores deny every raw call from a client that bypasses the placement driver and addresses
/// a region of another keyspace directly.
pub async fn assert_forged_requests_denied(cluster: &Cluster) {
    use flaredb_client::wire::kvrpcpb as kv;
    use flaredb_client::wire::{metapb, tikvpb::tikv_client::TikvClient};
    use flaredb_core::keys::{IAM, Mode, bounds};

    const REQUESTS_PER_CALLER: usize = 12;

    // The target is the keyspace `iam`, which `tenant/a` may not access.
    let (start, end) = bounds(Mode::Raw, IAM);
    let route = cluster.pd().region(&start).await.unwrap();
    let key = Bytes::from([start.as_ref(), b"secret"].concat());
    let options = hearth_service::client::ChannelOptions::default();
    let mut denied_count = 0;
    for (store_index, address) in cluster.store_addresses.iter().enumerate() {
        // Call as `tenant/a`, and without a certificate.
        for identity in [Some(cluster.identity("tenant/a")), None] {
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
            macro_rules! assert_denied {
                ($call:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {
                    let request = kv::$request { context: context.clone(), $($field: $value,)* ..Default::default() };
                    let status = stub.$call(request).await.expect_err(stringify!($call));
                    assert_eq!(status.code(), tonic::Code::PermissionDenied, "{store_index} {status:?}");
                    denied_count += 1;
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
            assert_denied!(raw_get, RawGetRequest { key: key.clone() });
            assert_denied!(
                raw_batch_get,
                RawBatchGetRequest {
                    keys: vec![key.clone()]
                }
            );
            assert_denied!(raw_get_key_ttl, RawGetKeyTtlRequest { key: key.clone() });
            assert_denied!(
                raw_put,
                RawPutRequest {
                    key: key.clone(),
                    value: key.clone()
                }
            );
            assert_denied!(raw_batch_put, RawBatchPutRequest { pairs: vec![pair] });
            assert_denied!(raw_delete, RawDeleteRequest { key: key.clone() });
            assert_denied!(
                raw_batch_delete,
                RawBatchDeleteRequest {
                    keys: vec![key.clone()]
                }
            );
            assert_denied!(
                raw_scan,
                RawScanRequest {
                    start_key: start.clone(),
                    end_key: end.clone(),
                    limit: 10
                }
            );
            assert_denied!(
                raw_scan,
                RawScanRequest {
                    start_key: end.clone(),
                    end_key: start.clone(),
                    limit: 10,
                    reverse: true
                }
            );
            assert_denied!(
                raw_batch_scan,
                RawBatchScanRequest {
                    ranges: vec![range],
                    each_limit: 10
                }
            );
            assert_denied!(
                raw_delete_range,
                RawDeleteRangeRequest {
                    start_key: start.clone(),
                    end_key: end.clone()
                }
            );
            assert_denied!(
                raw_compare_and_swap,
                RawCasRequest {
                    key: key.clone(),
                    previous_not_exist: true
                }
            );
        }
    }
    assert_eq!(
        denied_count,
        cluster.store_addresses.len() * 2 * REQUESTS_PER_CALLER
    );
}
