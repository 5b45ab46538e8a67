//! The configuration file of a store.

use std::net::{IpAddr, SocketAddr};

use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd flaredb --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The process.
    pub service: ServiceConfig,
    /// Its certificate.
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
    /// Where it serves clients and other stores.
    pub listen: SocketAddr,
    /// Where others reach it, `host:port`; by default where it listens, or at the process's address for other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// What it fails together with: a rack, a room. A region's replicas are spread over zones; stores without one count as one zone.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The placement drivers, `host:port`.
    pub pd: Vec<String>,
    /// Serve plain text to this machine; it reaches the keyspace DEFAULT only.
    #[serde(default)]
    pub plaintext_loopback: bool,
    /// A region is split when it holds more, bytes.
    #[serde(default = "default_region_max_bytes")]
    pub region_max_bytes: u64,
    /// A region is split when it holds more keys (versions count, too).
    #[serde(default = "default_region_max_keys")]
    pub region_max_keys: u64,
    /// A region that gets more requests a second is split in the middle of them. 0: not by its load.
    #[serde(default = "default_region_max_rps")]
    pub region_max_rps: u64,
    /// How often regions are looked at for a split.
    #[serde(default = "default_split_check_ms")]
    pub split_check_ms: u64,
    /// How often ended values and old versions are collected.
    #[serde(default = "default_sweep_ms")]
    pub sweep_ms: u64,
    /// A region without requests for so long sleeps: it sends no messages until there is news. 0: regions never sleep. The same
    /// for all stores.
    #[serde(default)]
    pub sleep_after_ms: u64,
    /// The leader of a region reads without asking the others for a second after they have confirmed it. Not safe in a virtual
    /// machine that may be stopped and continued: its clock stands still, and it can answer with old values then. The same for all
    /// stores.
    #[serde(default)]
    pub lease_reads: bool,
    /// Raft entries kept for replicas that lag, for each region.
    #[serde(default = "default_keep_log_entries")]
    pub keep_log_entries: u64,
    /// Cache of blocks read, bytes.
    #[serde(default = "default_cache_bytes")]
    pub cache_bytes: u64,
    /// Which identities reach which keyspaces, besides what is fixed.
    #[serde(default)]
    pub access: Vec<Grant>,
}

/// `[[flaredb.access]]`: a holder of a certificate and what it reaches.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The path of the certificate's `spiffe://` identity, for example `tenant/acme`.
    pub identity: String,
    /// Numbers of keyspaces (`hearth db status` shows them).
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

const fn default_keep_log_entries() -> u64 {
    2_000
}

const fn default_cache_bytes() -> u64 {
    16 << 20
}

impl FlareDb {
    /// Where others reach this store; `outside` is the process's address for other machines.
    pub fn address(&self, outside: Option<IpAddr>) -> String {
        let listen = SocketAddr::new(outside.unwrap_or(self.listen.ip()), self.listen.port());
        self.advertise.clone().unwrap_or_else(|| listen.to_string())
    }
}
