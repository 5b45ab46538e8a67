//! The configuration file of a placement driver.

use std::net::{IpAddr, SocketAddr};

use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd flaredb-pd --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The process's certificate.
    pub tls: TlsConfig,
    /// Chainfire endpoints.
    pub chainfire_client: chainfire_client::ClientConfig,
    /// The placement driver.
    pub flaredb_pd: Pd,
}

/// `[flaredb_pd]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pd {
    /// Name, unique among placement drivers.
    pub name: String,
    /// Listen address for API V2 clients, stores and tools: gRPC, and HTTP/1 at `/pd/api/v1`.
    pub listen: SocketAddr,
    /// Port for transactional API V1 clients, such as JuiceFS, on the hosts of `listen` and `advertise`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub v1_txn_port: Option<u16>,
    /// Port for raw API V1 clients, on the hosts of `listen` and `advertise`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub v1_raw_port: Option<u16>,
    /// Also serve API V1 clients at `listen`, as release 0.1.0 did. There they are recognized by their keys, so some binary keys fail.
    #[serde(default = "default_v1_fallback")]
    pub v1_fallback: bool,
    /// Address for clients, as `host:port`. Default: the listen port at `service.address`, or the listen address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Accept plain text on loopback, with access to the keyspace DEFAULT only.
    #[serde(default)]
    pub plaintext_loopback: bool,
    /// Replicas per region, each on a different store. With fewer stores, the largest odd number that fits, or 2 on two stores.
    #[serde(default = "default_replicas")]
    pub replicas: usize,
    /// Number of stores needed to bootstrap the initial regions. Default: `replicas`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_stores: Option<usize>,
    /// Seconds without a heartbeat after which a store's replicas are recreated elsewhere. At least 10.
    #[serde(default = "default_dead_after_s")]
    pub dead_after_s: u64,
    /// Seconds for which the boundaries of two small neighboring regions must be stable before they merge. 0: never merge.
    #[serde(default = "default_merge_after_s")]
    pub merge_after_s: u64,
    /// Seconds for which an overwritten version of a transactional key stays readable, unless its database sets another
    /// time. At least 1.
    #[serde(default = "default_gc_life_time_s")]
    pub gc_life_time_s: u64,
    /// Additional keyspace grants. Must match those of the stores.
    #[serde(default)]
    pub access: Vec<Grant>,
}

/// `[[flaredb_pd.access]]`: grants a certificate identity access to keyspaces.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The path of the certificate's `spiffe://` identity, for example `tenant/acme`.
    pub identity: String,
    /// Keyspace IDs.
    pub keyspaces: Vec<u32>,
}

const fn default_v1_fallback() -> bool {
    true
}

const fn default_replicas() -> usize {
    3
}

const fn default_dead_after_s() -> u64 {
    600
}

const fn default_merge_after_s() -> u64 {
    600
}

const fn default_gc_life_time_s() -> u64 {
    600
}

impl Pd {
    /// Returns the address that clients use to reach this placement driver. `external_ip` is the address at
    /// which other hosts reach this process.
    pub fn address(&self, external_ip: Option<IpAddr>) -> String {
        let listen = SocketAddr::new(external_ip.unwrap_or(self.listen.ip()), self.listen.port());
        self.advertise.clone().unwrap_or_else(|| listen.to_string())
    }
}
