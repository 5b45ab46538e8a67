//! The configuration file of a store.

use std::net::{IpAddr, SocketAddr};

use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd flaredb-server --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The process's certificate.
    pub tls: TlsConfig,
    /// The store.
    pub flaredb: FlareDb,
}

/// `[flaredb]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlareDb {
    /// The store's name, unique in the cluster.
    pub store: String,
    /// Listen address for clients and other stores.
    pub listen: SocketAddr,
    /// Address for clients and other stores, as `host:port`. Default: the listen port at `service.address`, or the listen
    /// address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Failure domain, such as a rack or a room. Replicas are spread over zones; stores without one count as one zone.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The placement drivers, `host:port`.
    pub pd: Vec<String>,
    /// Accept plain text on loopback, with access to the keyspace DEFAULT only.
    #[serde(default)]
    pub plaintext_loopback: bool,
    /// Split a region that is larger than this.
    #[serde(default = "default_region_max_bytes")]
    pub region_max_bytes: u64,
    /// Split a region that has more keys than this, counting versions.
    #[serde(default = "default_region_max_keys")]
    pub region_max_keys: u64,
    /// Split a region that gets more requests per second than this. 0: no load-based splits.
    #[serde(default = "default_region_max_rps")]
    pub region_max_rps: u64,
    /// Interval between split checks.
    #[serde(default = "default_split_check_ms")]
    pub split_check_ms: u64,
    /// Interval between sweeps of expired values and old versions.
    #[serde(default = "default_sweep_ms")]
    pub sweep_ms: u64,
    /// Seconds between scrubs, which read the store's files back. One also follows each start. 0: no scrubs.
    #[serde(default = "default_scrub_interval_s")]
    pub scrub_interval_s: u64,
    /// Idle time after which a region hibernates and sends no messages. 0: never. Use the same value on all stores.
    #[serde(default)]
    pub sleep_after_ms: u64,
    /// Let a leader serve reads without a quorum check for a second after the last one. Unsafe in a VM that may be paused: its
    /// clock stops, and reads can be stale. Use the same value on all stores.
    #[serde(default)]
    pub lease_reads: bool,
    /// Raft log entries retained per region for lagging replicas.
    #[serde(default = "default_keep_log_entries")]
    pub keep_log_entries: u64,
    /// Size of the block cache. Unset: a sixteenth of the machine's memory or of the cgroup's limit, from 16 MiB to 2 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_bytes: Option<u64>,
    /// Additional keyspace grants.
    #[serde(default)]
    pub access: Vec<Grant>,
}

/// `[[flaredb.access]]`: grants a certificate identity access to keyspaces.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The path of the certificate's `spiffe://` identity, for example `tenant/acme`.
    pub identity: String,
    /// Keyspace IDs, as `hearth db status` shows them.
    pub keyspaces: Vec<u32>,
}

const fn default_region_max_bytes() -> u64 {
    64 << 20
}

const fn default_region_max_keys() -> u64 {
    640_000
}

const fn default_region_max_rps() -> u64 {
    5_000
}

const fn default_split_check_ms() -> u64 {
    5_000
}

const fn default_sweep_ms() -> u64 {
    60_000
}

const fn default_scrub_interval_s() -> u64 {
    7 * 86_400
}

const fn default_keep_log_entries() -> u64 {
    2_000
}

/// Returns the size of the block cache if `cache_bytes` is unset.
pub(crate) fn default_cache_bytes() -> u64 {
    (kv_engine::usable_memory_bytes() / 16).clamp(16 << 20, 2 << 30)
}

impl FlareDb {
    /// Returns the address at which clients and other stores reach this store. `external_ip` is this host's
    /// address as seen from other hosts.
    pub fn address(&self, external_ip: Option<IpAddr>) -> String {
        let listen = SocketAddr::new(external_ip.unwrap_or(self.listen.ip()), self.listen.port());
        self.advertise.clone().unwrap_or_else(|| listen.to_string())
    }
}
