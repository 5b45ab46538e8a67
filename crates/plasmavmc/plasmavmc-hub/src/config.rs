//! The configuration file of `hearthd plasmavmc`.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use hearth_service::config::{ServiceConfig, TlsConfig};
use plasmavmc_core::{Limits, Network, Policy, Weigher};
use serde::{Deserialize, Serialize};

use crate::images::ImageLimits;

const DEFAULT_SCRUB_INTERVAL_S: u64 = 30 * 86_400;
/// The lowest value that `max_user_data_bytes` accepts.
const MIN_USER_DATA_LIMIT: usize = 32 << 10;

/// The top level of the configuration file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Service name, data directory and log level.
    pub service: ServiceConfig,
    /// The server's TLS certificate.
    pub tls: TlsConfig,
    /// How to connect to Chainfire.
    pub chainfire_client: chainfire_client::ClientConfig,
    /// Settings specific to PlasmaVMC.
    pub plasmavmc: PlasmaConfig,
}

/// The `[plasmavmc]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlasmaConfig {
    /// Address of the single HTTPS port, which serves REST to users and gRPC to agents.
    pub listen: SocketAddr,
    /// The cluster's domain. A VM's DNS name is `NAME.PROJECT.DOMAIN`.
    pub domain: String,
    /// Address pool for guests on nodes with routed networks.
    pub routed_network: Network,
    /// IPv6 /64 of the shared routed network. Without it, new VMs in that network have only IPv4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routed_network6: Option<plasmavmc_core::Subnet6>,
    /// Pool of loopback addresses on nodes with user-mode networks.
    pub user_network: Network,
    /// Aegis's public URL, the issuer of tokens.
    pub aegis_url: String,
    /// Loopback address of the FlashDNS server on this host. It resolves queries for guests on nodes without
    /// a FlashDNS server.
    #[serde(default = "default_resolver")]
    pub resolver: SocketAddr,
    /// CPU overcommit: the vCPUs that can be allocated, as a percentage of a node's CPUs.
    #[serde(default = "default_vcpu_percent")]
    pub vcpu_percent: u32,
    /// Memory overcommit: the memory that can be allocated, as a percentage of a node's. Above 100, the node needs swap.
    #[serde(default = "default_memory_percent")]
    pub memory_percent: NonZeroU32,
    /// Whether stopped VMs release their vCPUs and memory to other VMs. A start then fails if the VM's node is full.
    #[serde(default)]
    pub release_stopped_vms: bool,
    /// Disk overcommit: the space that can be allocated, as a percentage of a node's. Disks are sparse.
    #[serde(default = "default_disk_percent")]
    pub disk_percent: u32,
    /// Whether VMs are spread over nodes or packed onto few.
    #[serde(default)]
    pub placement: Weigher,
    /// CPU model for new VMs that do not specify one, such as `baseline`. Default: `host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_cpu_model: Option<String>,
    /// Maximum size of an image file, in bytes. It applies to the upload, and to the file's allocated size
    /// after unpacking and after conversion.
    #[serde(default = "default_max_image_bytes")]
    pub max_image_bytes: u64,
    /// Maximum virtual disk size of an image, in bytes.
    #[serde(default = "default_max_image_disk_bytes")]
    pub max_image_disk_bytes: u64,
    /// Maximum total size of one project's private images, in bytes, unless a quota sets `image_bytes`.
    #[serde(default = "default_max_project_image_bytes")]
    pub max_project_image_bytes: u64,
    /// Maximum size of a VM's user data, in bytes: 32 to 256 KiB. Default: 64 KiB.
    #[serde(
        default,
        deserialize_with = "user_data_limit",
        skip_serializing_if = "Option::is_none"
    )]
    pub max_user_data_bytes: Option<usize>,
    /// Seconds between two sweeps of the background reconciler, at least 1.
    #[serde(default = "default_sweep_s")]
    pub sweep_s: u64,
    /// Seconds for which the response to a request with an idempotency key is retained.
    #[serde(default = "default_request_memory_s")]
    pub request_memory_s: u64,
    /// Seconds for which a finished operation is retained.
    #[serde(default = "default_operation_memory_s")]
    pub operation_memory_s: u64,
    /// Seconds after which an unfinished operation is marked as failed. The change itself is still retried.
    #[serde(default = "default_operation_limit_s")]
    pub operation_limit_s: u64,
    /// Seconds for which deleted VMs and volumes, and overwritten disks, stay in the trash. 0 destroys them
    /// immediately.
    #[serde(default = "default_trash_retention_s")]
    pub trash_retention_s: u64,
    /// Seconds between two scrubs, which read all disks, replicas, images and backups. 0 turns them off. Default: 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval_s: Option<u64>,
    /// Limit on the bytes per second that each migration sends, at least 16 MiB. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_bytes_per_second: Option<u64>,
    /// Names of the projects whose VMs may have huge pages and pinned vCPUs. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dedicated_resource_projects: Vec<String>,
    /// File with 32 random bytes, identical on every server. The key that encrypts the secrets of backup
    /// targets is derived from it. Without this file, no target can be added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal_key_file: Option<PathBuf>,
}

fn user_data_limit<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<usize>, D::Error> {
    let valid_range = MIN_USER_DATA_LIMIT..=plasmavmc_core::MAX_USER_DATA_LIMIT;
    match Option::<usize>::deserialize(deserializer)? {
        Some(bytes) if !valid_range.contains(&bytes) => {
            Err(serde::de::Error::custom("use 32768 to 262144 bytes"))
        }
        limit => Ok(limit),
    }
}

fn default_resolver() -> SocketAddr {
    ([127, 0, 0, 1], 5300).into()
}

fn default_vcpu_percent() -> u32 {
    Policy::default().vcpu_percent
}

fn default_memory_percent() -> NonZeroU32 {
    NonZeroU32::new(Policy::default().memory_percent).unwrap_or(NonZeroU32::MIN)
}

fn default_disk_percent() -> u32 {
    Policy::default().disk_percent
}

pub const fn default_max_image_bytes() -> u64 {
    64 << 30
}

const fn default_max_image_disk_bytes() -> u64 {
    1 << 40
}

const fn default_max_project_image_bytes() -> u64 {
    256 << 30
}

const fn default_request_memory_s() -> u64 {
    24 * 3600
}

const fn default_operation_memory_s() -> u64 {
    7 * 24 * 3600
}

const fn default_operation_limit_s() -> u64 {
    3600
}

const fn default_trash_retention_s() -> u64 {
    24 * 3600
}

const fn default_sweep_s() -> u64 {
    30
}

impl PlasmaConfig {
    pub fn policy(&self) -> Policy {
        Policy {
            vcpu_percent: self.vcpu_percent,
            memory_percent: self.memory_percent.get(),
            disk_percent: self.disk_percent,
            weigher: self.placement,
            ..Policy::default()
        }
    }

    /// Returns `None` if scrubs are turned off.
    pub fn scrub_interval(&self) -> Option<Duration> {
        let seconds = self.scrub_interval_s.unwrap_or(DEFAULT_SCRUB_INTERVAL_S);
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    pub fn trash_retention_ms(&self) -> i64 {
        i64::try_from(self.trash_retention_s.saturating_mul(1000)).unwrap_or(i64::MAX)
    }

    /// Returns a new trash item id for a deletion, or `None` if the data must be destroyed instead.
    pub fn trash_item(&self, purge: bool) -> Option<uuid::Uuid> {
        let uses_trash = !purge && self.trash_retention_s > 0;
        uses_trash.then(uuid::Uuid::now_v7)
    }

    pub fn limits(&self) -> Limits {
        let default = Limits::default();
        Limits {
            max_user_data_bytes: self.max_user_data_bytes.unwrap_or(default.max_user_data_bytes),
            ..default
        }
    }

    pub const fn image_limits(&self) -> ImageLimits {
        ImageLimits {
            max_bytes: self.max_image_bytes,
            max_virtual_bytes: self.max_image_disk_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_minimal_table_and_rejects_unknown_keys_and_invalid_values() {
        let text = r#"{"listen":"127.0.0.1:8444","domain":"hearth.internal","routed_network":"10.77.0.0/16",
            "user_network":"127.77.0.0/16","aegis_url":"https://127.0.0.1:8443"}"#;
        let config: PlasmaConfig = serde_json::from_str(text).unwrap();
        assert_eq!(config.policy().vcpu_percent, 400);
        assert!(serde_json::from_str::<PlasmaConfig>(&text.replace("domain", "domian")).is_err());
        assert!(serde_json::from_str::<PlasmaConfig>(&text.replace("10.77.0.0/16", "10.77.0.0/99")).is_err());
    }
}
