//! Configuration of the agent (`hearthd agent`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_types::Name;
use plasmavmc_hypervisor::AcceleratorPreference;
use plasmavmc_hypervisor::rbd::CephConfig;
use serde::{Deserialize, Serialize};

/// The agent's configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and log level.
    pub service: ServiceConfig,
    /// The node's certificate (`spiffe://DOMAIN/node/NODE`).
    pub tls: TlsConfig,
    /// The connection to Chainfire, where the node holds its lease independently of the control plane.
    pub chainfire_client: ClientConfig,
    /// Settings that are specific to the agent.
    pub agent: AgentConfig,
}

/// How guests are connected to the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkPreference {
    /// Use `routed` if the host and the agent's privileges allow it, otherwise `user`. The log and the node's
    /// status show the chosen mode and the reason.
    #[default]
    Auto,
    /// One tap device per guest, with host routes. The agent does not start if this is not possible.
    Routed,
    /// QEMU's user-mode network, with ports forwarded from a loopback address. Needs no privileges.
    User,
}

/// The `[agent]` table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of the node. The certificate must be issued for this node.
    pub node: Name,
    /// `host:port` of each hub, which is the endpoint for agents on a control-plane replica. The agent
    /// connects to any one of them.
    pub hubs: Vec<String>,
    /// Network mode of guests.
    #[serde(default)]
    pub network: NetworkPreference,
    /// QEMU's accelerator.
    #[serde(default)]
    pub accelerator: AcceleratorPreference,
    /// Hypervisors in addition to QEMU, by name, each with its backend-specific settings.
    #[serde(default)]
    pub hypervisors: BTreeMap<String, serde_json::Value>,
    /// One more FlashDNS server for guests' queries. It is treated as the first entry of `resolvers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolver: Option<SocketAddr>,
    /// FlashDNS servers for guests' queries, with failover in this order. A loopback address is queried
    /// directly. Any other address must belong to a control-plane node. Queries for it travel over mutual TLS
    /// to the PlasmaVMC server on that node, which passes them on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<SocketAddr>,
    /// The API proxy on this machine, at the machine's address. Routed guests reach it as they reach the proxies of
    /// other machines. Unset: they cannot reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_address: Option<SocketAddr>,
    /// Number of virtual CPUs available to guests. 0 selects the machine's number of CPUs.
    #[serde(default)]
    pub vcpus: u32,
    /// Memory available to guests, in MiB. 0 selects the machine's memory minus 1024 MiB.
    #[serde(default)]
    pub memory_mib: u64,
    /// Path of a minimal guest image. With `accelerator = "auto"`, its kernel is booted to test whether KVM
    /// works.
    #[serde(default)]
    pub probe_image: Option<PathBuf>,
    /// Directory in which the result (verdict) of that KVM test is cached. The agents of one machine may
    /// share it. Default: the data directory.
    #[serde(default)]
    pub verdict_dir: Option<PathBuf>,
    /// Size limit of the image cache, in MiB. Above it, unused images are removed, least recently used first.
    #[serde(default = "default_image_cache_mib")]
    pub image_cache_mib: u64,
    /// Loopback address that serves `/metrics`, `/readyz` and similar endpoints. If unset, they are not
    /// served.
    #[serde(default)]
    pub metrics_listen: Option<SocketAddr>,
    /// Guest TCP ports that are forwarded in the `user` network mode.
    #[serde(default = "default_forward_ports")]
    pub forward_ports: Vec<u16>,
    /// Whether guests may open outgoing connections in the `user` network mode. Off by default, because they
    /// can then also reach this machine's loopback services.
    #[serde(default)]
    pub user_outbound: bool,
    /// Data directory of the node's guard, the process that stops highly available (HA) guests when the node
    /// loses its lease. Without this setting, no HA guest starts on this node.
    #[serde(default)]
    pub guard_dir: Option<PathBuf>,
    /// Directory for shared volumes, which must be the same on every node. It is used only while it contains
    /// the marker file `.hearth-shared`. Its file system must support file locks across nodes, as NFS 4 and
    /// cluster file systems do.
    #[serde(default)]
    pub shared_dir: Option<PathBuf>,
    /// Further directories for local disks, by pool name. Each is used while it has the marker file `.hearth-pool`.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "deserialize_pools"
    )]
    pub pools: BTreeMap<Name, PathBuf>,
    /// The Ceph pool of the storage class `rbd`, the same on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<CephConfig>,
    /// The network link to the other machines, which carries guest traffic. Unset on a single machine.
    #[serde(default)]
    pub lan: Option<LanConfig>,
    /// Address on which this node receives migrating guests. Port 0 selects any free port.
    ///
    /// The default is any free port on `lan.address`. If `lan` is not set either, the agent uses the local
    /// address from which it reaches the first hub.
    #[serde(default)]
    pub migration_listen: Option<SocketAddr>,
    /// Labels of the node, for placement.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl AgentConfig {
    /// Restricts the configuration for a restore drill, a trial restore that must not disturb the original
    /// cluster. Guests get no access to the host's network, and storage that other hosts use is disabled.
    pub(crate) fn confine_to_drill(&mut self) {
        self.network = NetworkPreference::User;
        self.user_outbound = false;
        self.shared_dir = None;
        self.ceph = None;
        self.pools.clear();
    }

    /// `resolver` followed by `resolvers`, without duplicates.
    #[must_use]
    pub fn all_resolvers(&self) -> Vec<SocketAddr> {
        let mut seen = BTreeSet::new();
        let all = self.resolver.iter().chain(&self.resolvers).copied();
        all.filter(|address| seen.insert(*address)).collect()
    }
}

/// The link that joins the machines of a cluster. Only routed networks use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LanConfig {
    /// This machine's address on the link.
    pub address: IpAddr,
    /// First address of the guests' network, the same on all machines.
    pub guests: Ipv4Addr,
    /// Prefix length of the guests' network.
    pub guests_prefix: u8,
}

/// Memory that is reserved for the host when `memory_mib = 0`.
pub const MEMORY_RESERVE_MIB: u64 = 1024;

fn deserialize_pools<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Name, PathBuf>, D::Error> {
    let pools = BTreeMap::<Name, PathBuf>::deserialize(deserializer)?;
    for (name, path) in &pools {
        if let Err(reason) = check_pool(name, path, pools.len()) {
            let message = format!("invalid storage pool `{name}`: {reason}");
            return Err(serde::de::Error::custom(message));
        }
    }
    Ok(pools)
}

fn check_pool(name: &Name, path: &Path, pool_count: usize) -> Result<(), String> {
    const MAX_POOLS: usize = 32;
    if name.as_str() == plasmavmc_client::storage::DEFAULT_POOL {
        return Err("that is the name of the data directory's pool".to_owned());
    }
    if !path.is_absolute() {
        return Err("its path must be absolute".to_owned());
    }
    if pool_count > MAX_POOLS {
        return Err(format!("a node has at most {MAX_POOLS} pools"));
    }
    Ok(())
}

fn default_image_cache_mib() -> u64 {
    20 * 1024
}

/// The ports of SSH and of the echo service.
fn default_forward_ports() -> Vec<u16> {
    vec![22, 7]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_config_parses_and_unknown_key_is_rejected() {
        let text = r#"
            {"service": {"name": "agent-node01", "data_dir": "/d"},
             "tls": {"ca": "/a", "cert": "/b", "key": "/c"},
             "chainfire_client": {"endpoints": ["127.0.0.1:2379"]},
             "agent": {"node": "node01", "hubs": ["127.0.0.1:8444"], "network": "auto",
                       "accelerator": "auto", "resolver": "127.0.0.1:5300", "vcpus": 0, "memory_mib": 0}}"#;
        let config: Config = serde_json::from_str(text).unwrap();
        assert_eq!(config.agent.forward_ports, [22, 7]);
        assert_eq!(config.agent.network, NetworkPreference::Auto);
        assert_eq!(config.agent.all_resolvers(), ["127.0.0.1:5300".parse().unwrap()]);

        // Add `resolvers`. Its second entry repeats `resolver`, which must come first and only once.
        let with_resolvers = text.replace(
            "\"vcpus\"",
            r#""resolvers": ["127.0.0.2:53", "127.0.0.1:5300"], "vcpus""#,
        );
        let config: Config = serde_json::from_str(&with_resolvers).unwrap();
        let resolvers = config.agent.all_resolvers();
        assert_eq!(format!("{resolvers:?}"), "[127.0.0.1:5300, 127.0.0.2:53]");

        let misspelled = text.replace("\"vcpus\"", "\"vcpu\"");
        assert!(serde_json::from_str::<Config>(&misspelled).is_err());
    }
}
