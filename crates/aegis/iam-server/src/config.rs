//! The configuration file of `hearthd aegis`, the identity and access management service.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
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
    /// The connection to Chainfire, the key-value store that holds Aegis's state.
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
    /// The issuer URL that the cluster had before it got a public name. Aegis normally stores each issuer
    /// that it uses, and accepts a former one for 90 days. Older releases stored no issuers. This setting
    /// supplies the old issuer if one restart both upgrades the cluster from such a release and changes
    /// `public_url`. It is ignored otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_public_url: Option<String>,
    /// The cluster's floating address, which the certificates of the API proxies name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    /// The origin of the web console. Invitations and the account page link to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    /// The cluster's domain: the trust domain of certificates.
    pub domain: String,
    /// The file with the cluster CA's private key, which is imported at the first start. Aegis updates the
    /// file when the CA changes. It also renews `root.crt` in the same directory, the certificate of the
    /// node's root shell.
    pub ca_key: PathBuf,
    /// The token for creating the first administrator, read at the first start.
    pub bootstrap_token_file: PathBuf,
    /// The `host:port` addresses of each service that stores resources of projects, by the service's role
    /// name. Aegis queries these services before it deletes a project.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub project_services: BTreeMap<String, Vec<String>>,
    /// The file with the 32 random bytes that encrypt secrets at rest.
    pub seal_key_file: PathBuf,
    /// Lifetime of access tokens in seconds, 10 to 600.
    #[serde(default = "default_lifetime_s")]
    pub access_token_lifetime_s: u64,
    /// Retention of audit records in days; 0 keeps them forever.
    #[serde(default = "default_keep_days")]
    pub audit_keep_days: u32,
    /// Maximum number of records in the audit log, at least 1024; 0 means unlimited. The default is 2000000
    /// if `audit_pd` is set. Otherwise it is 200000, or less if Chainfire's quota is small.
    #[serde(default)]
    pub audit_max_records: Option<u64>,
    /// The `host:port` addresses of the placement drivers (PD) of FlareDB, the database in which older audit
    /// records are archived. If this is empty, all records stay in Chainfire.
    #[serde(default)]
    pub audit_pd: Vec<String>,
}

const fn default_keep_days() -> u32 {
    400
}

const fn default_lifetime_s() -> u64 {
    iam_authn::token::MAX_LIFETIME_S
}
