//! The configuration file of a recorder.

use std::net::SocketAddr;

use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd metrics --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The process's certificate.
    pub tls: TlsConfig,
    /// The metrics collector.
    pub metrics: Metrics,
}

/// `[metrics]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metrics {
    /// Listen address for health probes.
    pub listen: SocketAddr,
    /// FlareDB's placement drivers, `host:port`.
    pub pd: Vec<String>,
    /// Seconds between two samples, at least 1.
    #[serde(default = "default_period_s")]
    pub period_s: u64,
    /// Retention in days, at least 1.
    #[serde(default = "default_keep_days")]
    pub keep_days: u64,
    /// Size limit of this machine's stored metrics, per replica, in MiB. The series that do not fit are not stored, starting
    /// with those of the largest metrics.
    #[serde(default = "default_max_size_mib")]
    pub max_size_mib: u64,
    /// The processes to scrape.
    pub scrape: Vec<Scrape>,
}

/// `[[metrics.scrape]]`: a scrape target.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scrape {
    /// Value of the label `process` on its samples.
    pub process: String,
    /// Address that serves `/metrics` over TLS, as `host:port`.
    pub address: String,
}

const fn default_period_s() -> u64 {
    30
}

const fn default_max_size_mib() -> u64 {
    512
}

const fn default_keep_days() -> u64 {
    7
}
