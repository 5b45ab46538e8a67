//! Records of the network edge, where external traffic enters: IP pools, floating IPs and load balancers.
//!
//! All pools are stored in one record, and each project has one record with all its external addresses. Every
//! allocation also rewrites the pools record, so its revision serializes allocations against each other and
//! against changes to a pool.

mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use chainfire_client::{Op, Txn};
use hearth_types::{Labels, Name, ProjectId, VmId};
use plasmavmc_client::edge::{
    AddressKind, AddressName, LoadBalancerHealthCheck, LoadBalancerListener, NetworkQuotaLimits,
    TransportProtocol, published_value,
};
use plasmavmc_core::edge::PoolRange;
use serde::{Deserialize, Serialize};

use self::stored::{StoredEdge, StoredPools};
use crate::db::codec::{Record, VERSION, listings};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged};

pub const EDGE: &str = "/plasmavmc/v1/edge/";
pub const POOLS: &str = "/plasmavmc/v1/edge/pools";
pub const PROJECTS: &str = "/plasmavmc/v1/edge/projects/";
pub const STATUSES: &str = "/plasmavmc/v1/edge/nodes/";

pub fn project_key(project: ProjectId) -> String {
    format!("{PROJECTS}{project}")
}

pub fn status_key(node: &Name) -> String {
    format!("{STATUSES}{node}")
}

/// All IP pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPools", into = "StoredPools")]
pub struct PoolsRecord {
    version: u32,
    pub pools: BTreeMap<Name, Pool>,
}

impl Default for PoolsRecord {
    fn default() -> Self {
        Self {
            version: VERSION,
            pools: BTreeMap::new(),
        }
    }
}

impl Record for PoolsRecord {}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The address ranges, sorted and all of the same IP version.
    pub ranges: Vec<PoolRange>,
    pub projects: BTreeMap<ProjectId, Name>,
    pub all_projects: bool,
    /// Whether the pool is used for requests that name no pool.
    pub default: bool,
    /// The node interface on which the addresses are announced, or `None` for the one that routes them.
    pub interface: Option<String>,
    pub created_at_ms: i64,
    /// Set if the pool consists of this node's own address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Name>,
    /// The inclusive port ranges of the node's address that may be forwarded, sorted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<(u16, u16)>,
}

impl Pool {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Whether all ports of `forward` lie within one of the pool's port ranges.
    pub fn allows_forward(&self, forward: &Forward) -> bool {
        self.ports
            .iter()
            .any(|(first, last)| *first <= forward.port && forward.last_port <= *last)
    }

    pub fn is_offered_to(&self, project: ProjectId) -> bool {
        self.all_projects || self.projects.contains_key(&project)
    }
}

/// The external addresses of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredEdge", into = "StoredEdge")]
pub struct EdgeRecord {
    version: u32,
    pub project: Name,
    pub limits: NetworkQuotaLimits,
    pub floating_ips: BTreeMap<Name, FloatingIp>,
    pub load_balancers: BTreeMap<Name, LoadBalancer>,
}

impl Record for EdgeRecord {}

/// An allocated address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    pub address: IpAddr,
    pub pool: Name,
    pub created_at_ms: i64,
    /// Whether the address is a node's own address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_nodes")]
    pub is_node_address: bool,
}

/// The VM NIC that receives an address's traffic. If the NIC has since been deleted, the target is treated as
/// absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub vm: VmId,
    pub nic: u8,
    /// Distinguishes the NIC from earlier or later ones with the same index.
    pub serial: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingIp {
    pub allocation: Allocation,
    pub description: String,
    pub attached: Option<Target>,
    /// Port forwards, sorted by protocol and port. Empty while the address is attached to a NIC.
    pub forwards: Vec<Forward>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// A port forward for the inclusive range `port..=last_port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    pub protocol: TransportProtocol,
    pub port: u16,
    pub last_port: u16,
    pub target: Target,
    pub target_port: u16,
}

impl Forward {
    pub fn overlaps(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.port <= other.last_port && other.port <= self.last_port
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadBalancer {
    pub allocation: Allocation,
    pub settings: BalancerSettings,
    /// The node that runs the load balancer. A background task, not the user, sets this field and `relays`.
    pub node: Option<Name>,
    pub relays: Vec<Relay>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// The user's settings for a load balancer, with defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerSettings {
    pub selector: Labels,
    pub listeners: Vec<LoadBalancerListener>,
    pub check: LoadBalancerHealthCheck,
    pub allowed_sources: Vec<String>,
}

/// A protocol and port on the backends.
pub type Service = (TransportProtocol, u16);

impl BalancerSettings {
    /// Returns the backend service of each listener.
    pub fn listener_services(&self) -> impl Iterator<Item = Service> {
        let listeners = self.listeners.iter();
        listeners.map(|listener| (listener.protocol, listener.target_port.unwrap_or(listener.port)))
    }

    pub fn check_service(&self) -> Option<Service> {
        self.check.port.map(|port| (TransportProtocol::Tcp, port))
    }
}

/// A port on a backend's node through which the load balancer reaches one service of that backend. The port
/// is unique in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    pub vm: VmId,
    pub service: Service,
    pub port: u16,
}

impl EdgeRecord {
    pub fn new(project: Name) -> Self {
        Self {
            version: VERSION,
            project,
            limits: NetworkQuotaLimits::default(),
            floating_ips: BTreeMap::new(),
            load_balancers: BTreeMap::new(),
        }
    }

    pub fn address_name(&self, kind: AddressKind, name: &Name) -> AddressName {
        AddressName {
            project: self.project.clone(),
            kind,
            name: name.clone(),
        }
    }

    /// Returns the project's addresses, keyed by the floating IP or load balancer that holds each.
    pub fn allocations(&self) -> BTreeMap<AddressName, &Allocation> {
        let mut allocations = BTreeMap::new();
        for (name, ip) in &self.floating_ips {
            allocations.insert(self.address_name(AddressKind::FloatingIp, name), &ip.allocation);
        }
        for (name, balancer) in &self.load_balancers {
            allocations.insert(
                self.address_name(AddressKind::LoadBalancer, name),
                &balancer.allocation,
            );
        }
        allocations
    }
}

/// A node's last report on its external addresses. The record exists only while the node has work for such
/// addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusRecord {
    pub version: u32,
    /// `None` in a single-node cluster.
    pub node_address: Option<IpAddr>,
    pub addresses: BTreeMap<IpAddr, AddressStatus>,
    /// The addresses for which the node has no working link.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<IpAddr>,
}

impl Record for StatusRecord {}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressStatus {
    pub announced: bool,
    pub problem: Option<String>,
    /// The health check result of each checked backend: `None` if healthy, otherwise the reason.
    pub backends: BTreeMap<VmId, Option<String>>,
}

/// The pools, project addresses and node reports, all read at one revision.
#[derive(Debug)]
pub struct EdgeSnapshot {
    pub pools: Stored<PoolsRecord>,
    pub projects: BTreeMap<ProjectId, Stored<EdgeRecord>>,
    /// The reports of the nodes that have a live session.
    pub statuses: BTreeMap<Name, StatusRecord>,
}

/// Returns the write of the pools record, guarded on its revision. An empty record is deleted.
pub fn pools_write(pools: &Stored<PoolsRecord>) -> Result<WriteSet, StoreError> {
    let write = if pools.value.pools.is_empty() {
        Op::delete(POOLS)
    } else {
        encode(POOLS, &pools.value)?
    };
    Ok(WriteSet {
        guards: vec![unchanged(POOLS, pools.revision)],
        writes: vec![write],
    })
}

/// Returns the writes that replace a project's record, guarded on the revision of `before`, and that publish
/// or withdraw the DNS records of allocated and released addresses.
pub fn project_write(
    project: ProjectId,
    before: &Stored<EdgeRecord>,
    after: &EdgeRecord,
) -> Result<WriteSet, StoreError> {
    let key = project_key(project);
    let old = before.value.allocations();
    let new = after.allocations();
    let is_empty = new.is_empty() && after.limits == NetworkQuotaLimits::default();
    let record_write = if is_empty {
        Op::delete(&key)
    } else {
        encode(&key, after)?
    };

    // The key of an `AddressName` holds the address's DNS record.
    let mut writes = vec![record_write];
    for name in old.keys() {
        if !new.contains_key(name) {
            writes.push(Op::delete(name.key()));
        }
    }
    for (name, allocation) in &new {
        if !old.contains_key(name) {
            writes.push(Op::put(name.key(), published_value(allocation.address)));
        }
    }
    Ok(WriteSet {
        guards: vec![unchanged(&key, before.revision)],
        writes,
    })
}

impl Store {
    /// Reads the pools, the nodes' reports, and the addresses of `project`, or of all projects for `None`.
    pub async fn edge(&self, project: Option<ProjectId>) -> Result<EdgeSnapshot, StoreError> {
        let projects_read = match project {
            Some(project) => Op::get(project_key(project)),
            None => Op::list(PROJECTS),
        };
        let reads = [
            Op::get(POOLS),
            projects_read,
            Op::list(STATUSES),
            Op::list_keys(keys::SESSIONS),
        ];
        let outcome = self
            .txn("reading external addresses", Txn::new().then(reads))
            .await?;
        let [pools, projects, statuses, sessions] = listings(&outcome);

        let pools = pools.first().map(decode).transpose()?;
        let mut snapshot = EdgeSnapshot {
            pools: pools.unwrap_or_else(|| Stored::absent(PoolsRecord::default())),
            projects: BTreeMap::new(),
            statuses: BTreeMap::new(),
        };
        for kv in projects {
            if let Some(project) = keys::parse_last_segment(&kv.key) {
                snapshot.projects.insert(project, decode(kv)?);
            }
        }
        let live_nodes: BTreeSet<Name> = sessions
            .iter()
            .filter_map(|kv| keys::parse_last_segment(&kv.key))
            .collect();
        for kv in statuses {
            if let Some(node) = keys::parse_last_segment::<Name>(&kv.key)
                && live_nodes.contains(&node)
            {
                snapshot.statuses.insert(node, decode(kv)?.value);
            }
        }
        Ok(snapshot)
    }

    /// Commits `change`. Returns false if one of its guards fails.
    pub async fn write_edge(&self, change: WriteSet) -> Result<bool, StoreError> {
        let txn = Txn::new().when(change.guards).then(change.writes);
        Ok(self.txn("writing external addresses", txn).await?.succeeded)
    }

    /// Stores a node's report, or deletes it for `None`. Skips the write if nothing has changed.
    pub async fn set_edge_status(
        &self,
        node: &Name,
        status: Option<&StatusRecord>,
    ) -> Result<(), StoreError> {
        let key = status_key(node);
        let stored = self.get::<StatusRecord>(&key).await?;
        if stored.as_ref().map(|stored| &stored.value) == status {
            return Ok(());
        }
        let write = match status {
            Some(status) => encode(&key, status)?,
            None => Op::delete(&key),
        };
        self.txn("writing a node's external addresses", Txn::new().then([write]))
            .await
            .map(drop)
    }
}
