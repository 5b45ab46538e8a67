//! Test fixture for a complete FlareDB cluster: a Chainfire member, a placement driver and stores.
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
use flaredb_client::{Error, Kv, Pd, Raw};
use hearth_service::config::TlsConfig;
use hearth_service::tls::Identity;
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
    let mut last = None;

    // On timeout, the caller gets the last error.
    let _ = wait::try_until_async("a definite response", WAIT_TIMEOUT, async || {
        let result = last.insert(call().await);
        !matches!(result, Err(Error::Unavailable(_) | Error::Unknown(_)))
    })
    .await;
    last.unwrap()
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
    pub sweep_ms: u64,
    /// Idle time after which a region hibernates. 0 disables hibernation.
    pub sleep_after_ms: u64,
    /// Small regions are merged once their boundaries have been unchanged for this long.
    pub merge_after_s: u64,
    /// Zone of each store, by index. Stores beyond the end of the list have no zone.
    pub zones: &'static [&'static str],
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
            sleep_after_ms: 0,
            merge_after_s: 600,
            zones: &[],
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

fn port() -> u16 {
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
        let pd_address = format!("127.0.0.1:{}", port());
        let v1_txn_port = port();
        let v1_raw_port = port();
        let config_header = |name: &str, identity: &str| {
            let data_dir = dir.path().join(name);
            std::fs::create_dir(&data_dir).unwrap();
            pki.config_header(name, identity, &data_dir)
        };
        let server = |name: &str, role: &'static str, text: String| server(dir.path(), name, role, &text);
        // Both kinds of server let `tenant/a` access keyspace 0, `DEFAULT`. Each fills in its own table name.
        let grants = "[[{table}.access]]\nidentity = \"tenant/a\"\nkeyspaces = [0]\n";
        let pd = server(
            "pd",
            "flaredb-pd",
            format!(
                "{}[chainfire_client]\nendpoints = [\"{chainfire_address}\"]\n[flaredb_pd]\nname = \"pd-1\"\n\
                 listen = \"{pd_address}\"\nplaintext_loopback = true\nreplicas = {}\ndead_after_s = 10\n\
                 v1_txn_port = {v1_txn_port}\nv1_raw_port = {v1_raw_port}\n\
                 gc_life_time_s = {}\nmerge_after_s = {}\n{}",
                config_header("pd", "service/flaredb-pd"),
                if options.stores == 1 { 1 } else { 3 },
                options.gc_life_time_s,
                options.merge_after_s,
                grants.replace("{table}", "flaredb_pd"),
            ),
        );

        // Write each store's configuration.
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
                    config_header(&name, "service/flaredb"),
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
            chainfire_address,
            pd_address,
            v1_txn_address: format!("127.0.0.1:{v1_txn_port}"),
            v1_raw_address: format!("127.0.0.1:{v1_raw_port}"),
            store_addresses,
            pki,
            dir,
        };
        cluster.pd.start();
        cluster
    }

    /// Starts a second placement driver that is in no client's or store's configuration. Returns it with its
    /// address for transactional V1 clients.
    pub fn second_pd(&self) -> (Server, String) {
        let mut config: flaredb_pd::Config =
            toml::from_str(&std::fs::read_to_string(&self.pd.config).unwrap()).unwrap();
        let pd_config = &mut config.flaredb_pd;
        let v1_txn_port = port();
        pd_config.name = "pd-2".to_owned();
        pd_config.listen.set_port(port());
        pd_config.v1_txn_port = Some(v1_txn_port);
        pd_config.v1_raw_port = Some(port());
        let mut second = server(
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

    pub fn tls_files(&self, path: &str) -> TlsConfig {
        self.pki.issue(path)
    }

    pub fn identity(&self, path: &str) -> Identity {
        self.pki.identity(path)
    }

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

fn server(dir: &Path, name: &str, role: &'static str, text: &str) -> Server {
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
            // Twelve kinds of request, which are sent to each store with and without a certificate.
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
