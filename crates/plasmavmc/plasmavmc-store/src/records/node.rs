//! The records of a node: what it offers, and how much of that VMs and volumes have claimed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hearth_types::Labels;
use plasmavmc_core::{Cell, Hypervisor, NetworkMode, Resources, StorageClass};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, is_false};

/// A node's properties as reported by its agent, and the settings made by administrators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub version: u32,
    pub capacity: Resources,
    pub network_mode: NetworkMode,
    /// The accelerator that the node's guests run with, and why it was chosen.
    pub accelerator: String,
    pub accelerator_reason: String,
    pub labels: Labels,
    pub agent_version: String,
    pub boot_id: String,
    /// The features that the agent supports beyond the first protocol version.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// Whether new VMs may be placed on the node. Set by administrators.
    pub schedulable: bool,
    /// Whether the node's VMs are being moved to other nodes. Set by administrators.
    #[serde(default, skip_serializing_if = "is_false")]
    pub draining: bool,
    /// Labels set by administrators. They override those reported by the agent.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[serde(rename = "own_labels")]
    pub admin_labels: Labels,
    #[serde(default)]
    pub architecture: String,
    /// Empty for an agent that predates support for several hypervisors. Such an agent runs QEMU.
    #[serde(default)]
    pub hypervisors: BTreeSet<Hypervisor>,
    /// The node's NUMA cells.
    #[serde(default)]
    pub cells: Vec<Cell>,
    /// SHA-256 of the images in the node's cache.
    #[serde(default)]
    pub images: BTreeSet<String>,
    /// The storage classes that the node supports.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub storage_classes: BTreeSet<StorageClass>,
    /// The sizes of the node's named storage pools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<String, u64>,
    /// Why each named pool that is configured, but missing from `pools`, cannot be used.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pool_errors: BTreeMap<String, String>,
    /// The node's QEMU and CPU capabilities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<plasmavmc_core::platform::Host>,
    /// The state of the node's tunnels and bridged networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NodeNetwork>,
}

impl NodeRecord {
    /// Says why the node cannot use a named pool, as the predicate of a sentence about the node. Returns
    /// `None` if it can.
    pub fn pool_problem(&self, pool: &str) -> Option<String> {
        if self.pools.contains_key(pool) {
            return None;
        }
        Some(match self.pool_errors.get(pool) {
            Some(error) => format!("cannot use its storage pool `{pool}`: {error}"),
            None => format!("has no storage pool `{pool}`"),
        })
    }

    /// Returns the agent's labels merged with the administrators' labels, which take precedence.
    pub fn all_labels(&self) -> Labels {
        let mut merged: BTreeMap<String, String> = self.labels.clone().into();
        merged.extend(BTreeMap::from(self.admin_labels.clone()));
        // If the merged set exceeds the label limit, use only the administrators' labels.
        Labels::try_from(merged).unwrap_or_else(|_| self.admin_labels.clone())
    }

    /// Whether the node's guests can reach guests on other nodes.
    pub fn is_routed(&self) -> bool {
        self.network_mode == NetworkMode::Routed
    }
}

impl Record for NodeRecord {}

/// The capacity that VMs and volumes have claimed on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocRecord {
    pub version: u32,
    pub alloc: plasmavmc_core::Alloc,
}

impl Record for AllocRecord {}

/// A node's report of its host network. Agents that predate unicast tunnels send none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeNetwork {
    /// The node's cluster address and prefix length.
    pub address: Option<(IpAddr, u8)>,
    /// The node's WireGuard key.
    pub public_key: Option<String>,
    /// Why the node cannot encrypt, if it cannot.
    pub wireguard_missing: Option<String>,
    pub encrypted: bool,
    pub overlay_error: Option<String>,
    pub bridges: Vec<NodeBridge>,
    /// The kernel's network state differs from the desired state, and the agent cannot repair it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_drifted: bool,
}

/// The state of a bridged network on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBridge {
    pub name: String,
    pub generation: u64,
    pub error: Option<String>,
}
