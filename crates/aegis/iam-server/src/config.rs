//! The configuration file of `hearthd aegis`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// The configuration of Aegis.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Settings that all servers share.
    pub service: ServiceConfig,
    /// Certificate files.
    pub tls: TlsConfig,
    /// The connection to Chainfire.
    pub chainfire_client: ClientConfig,
    /// Settings specific to Aegis.
    pub aegis: AegisConfig,
}

/// The `[aegis]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AegisConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The URL at which users reach Aegis, and the issuer of its tokens.
    pub public_url: String,
    /// The issuer before the cluster got a public name. It stays accepted for 90 days, but only if the cluster has never
    /// published an issuer: that is, if it was upgraded and renamed in one restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_public_url: Option<String>,
    /// The origin of the web console. Invitations and the account page link to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    /// The cluster's domain: the trust domain of certificates.
    pub domain: String,
    /// The cluster CA's private key, imported at the first start. If the file exists, Aegis keeps it and `root.crt` next to it up to date.
    pub ca_key: PathBuf,
    /// The token for creating the first administrator, read at the first start.
    pub bootstrap_token_file: PathBuf,
    /// `host:port` addresses of the services that store resources of projects, by role. Aegis queries each of
    /// them before it deletes a project.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub project_services: BTreeMap<String, Vec<String>>,
    /// 32 random bytes that encrypt secrets at rest.
    pub seal_key_file: PathBuf,
    /// Lifetime of access tokens in seconds, 10 to 600.
    #[serde(default = "default_lifetime_s")]
    pub access_token_lifetime_s: u64,
    /// Retention of audit records in days; 0 keeps them forever.
    #[serde(default = "default_keep_days")]
    pub audit_keep_days: u32,
    /// Maximum number of records in the audit log, at least 1024; 0 means unlimited. Default: 2000000, or up
    /// to 200000 without `audit_pd`.
    #[serde(default)]
    pub audit_max_records: Option<u64>,
    /// `host:port` of FlareDB's placement drivers: older audit records are archived there. If empty, they stay in Chainfire.
    #[serde(default)]
    pub audit_pd: Vec<String>,
}

const fn default_keep_days() -> u32 {
    400
}

const fn default_lifetime_s() -> u64 {
    iam_authn::token::MAX_LIFETIME_S
}
