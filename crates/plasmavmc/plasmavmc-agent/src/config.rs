//! Configuration of the agent (`hearthd agent`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_types::Name;
use plasmavmc_hypervisor::Preference;
use plasmavmc_hypervisor::rbd::CephConfig;
use serde::{Deserialize, Serialize};

/// The whole file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data folder, log level.
    pub service: ServiceConfig,
    /// The node's certificate (`spiffe://DOMAIN/node/NODE`).
    pub tls: TlsConfig,
    /// Where Chainfire is: the node's lease is kept there, whether or not a hub is up.
    pub chainfire_client: ClientConfig,
    /// The agent's own table.
    pub agent: AgentConfig,
}

/// How guests are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkPreference {
    /// Routed where this process may and can, else user; the log and the node's status say which and why.
    #[default]
    Auto,
    /// A tap device per guest and routes; the agent does not start where that is impossible.
    Routed,
    /// QEMU's user network with ports forwarded from a loopback address; needs no privilege.
    User,
}

/// The `[agent]` table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of the node; the certificate must be this node's.
    pub node: Name,
    /// `host:port` of each control-plane replica; any one of them will do.
    pub hubs: Vec<String>,
    /// Network mode of guests.
    #[serde(default)]
    pub network: NetworkPreference,
    /// QEMU's accelerator.
    #[serde(default)]
    pub accelerator: Preference,
    /// Hypervisors beside QEMU, by name, each with settings that only its backend reads.
    #[serde(default)]
    pub hypervisors: BTreeMap<String, serde_json::Value>,
    /// A single FlashDNS server for guests' queries. It is tried before `resolvers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolver: Option<SocketAddr>,
    /// FlashDNS servers for guests' queries, with failover in this order. A loopback address is queried directly. Any other
    /// must be on a control-plane node, and is reached over mutual TLS through the PlasmaVMC server there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<SocketAddr>,
    /// Virtual CPUs that may be given to guests; 0: as many as the machine has.
    #[serde(default)]
    pub vcpus: u32,
    /// Memory available to guests, in MiB. 0: the machine's memory less 1024 MiB.
    #[serde(default)]
    pub memory_mib: u64,
    /// The tiny image, whose kernel `accelerator = "auto"` tries KVM with.
    #[serde(default)]
    pub probe_image: Option<PathBuf>,
    /// Directory for the result of the KVM test, which the agents of one machine may share. Default: the data
    /// directory.
    #[serde(default)]
    pub verdict_dir: Option<PathBuf>,
    /// Images that no guest uses are removed, oldest first, while the cache is larger than this.
    #[serde(default = "default_image_cache_mib")]
    pub image_cache_mib: u64,
    /// Loopback address for `/metrics`, `/readyz` and the like; none: no such port.
    #[serde(default)]
    pub metrics_listen: Option<SocketAddr>,
    /// TCP ports of guests that are forwarded in a user network.
    #[serde(default = "default_forward_ports")]
    pub forward_ports: Vec<u16>,
    /// Whether guests in a user network may open connections. They then reach this machine's loopback
    /// services too, which is why the default is no.
    #[serde(default)]
    pub user_outbound: bool,
    /// Data directory of the node's guard. Without it, no HA guest starts on this node.
    #[serde(default)]
    pub guard_dir: Option<PathBuf>,
    /// The directory of shared volumes: every node sees the same one. It is used while it bears the mark
    /// `.hearth-shared`. Its file system must keep locks of files between nodes (NFS 4, a cluster file system).
    #[serde(default)]
    pub shared_dir: Option<PathBuf>,
    /// Further directories for local disks, by pool name. Each is used while it has the marker file `.hearth-pool`.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "pools"
    )]
    pub pools: BTreeMap<Name, PathBuf>,
    /// The Ceph pool of the storage class `rbd`, the same on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<CephConfig>,
    /// The network link to the other machines, which carries guest traffic. Unset on a single machine.
    #[serde(default)]
    pub lan: Option<LanConfig>,
    /// Where this node listens while a guest comes from another one; a port of 0 is any. None: any port of the machine's
    /// address on the link to the others, or, where it is alone, of the one by which it reaches its first hub.
    #[serde(default)]
    pub migration_listen: Option<SocketAddr>,
    /// Labels of the node, for placement.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl AgentConfig {
    /// Takes away the host's network and all storage that other machines use, whatever is configured.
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
    /// This machine's address on it.
    pub address: IpAddr,
    /// First address of the guests' network, the same on all machines.
    pub guests: Ipv4Addr,
    /// Length of its prefix.
    pub guests_prefix: u8,
}

/// Memory that `memory_mib = 0` leaves to the machine itself.
pub const MEMORY_RESERVE_MIB: u64 = 1024;

fn pools<'de, D: serde::Deserializer<'de>>(from: D) -> Result<BTreeMap<Name, PathBuf>, D::Error> {
    const MAX_POOLS: usize = 32;
    let pools = BTreeMap::<Name, PathBuf>::deserialize(from)?;
    for (name, path) in &pools {
        let why = if name.as_str() == plasmavmc_client::storage::DEFAULT_POOL {
            "that is the name of the data directory's pool".to_owned()
        } else if !path.is_absolute() {
            "its path must be absolute".to_owned()
        } else if pools.len() > MAX_POOLS {
            format!("a node has at most {MAX_POOLS} pools")
        } else {
            continue;
        };
        return Err(serde::de::Error::custom(format!(
            "invalid storage pool `{name}`: {why}"
        )));
    }
    Ok(pools)
}

fn default_image_cache_mib() -> u64 {
    20 * 1024
}

fn default_forward_ports() -> Vec<u16> {
    vec![22, 7]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_file_is_read_and_an_unknown_key_is_not() {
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
        let both = text.replace(
            "\"vcpus\"",
            r#""resolvers": ["127.0.0.2:53", "127.0.0.1:5300"], "vcpus""#,
        );
        let both = serde_json::from_str::<Config>(&both)
            .unwrap()
            .agent
            .all_resolvers();
        assert_eq!(format!("{both:?}"), "[127.0.0.1:5300, 127.0.0.2:53]");
        assert!(serde_json::from_str::<Config>(&text.replace("\"vcpus\"", "\"vcpu\"")).is_err());
    }
}
