//! The stored form of IP pools and of a project's edge record.
//!
//! Addresses that belong to a node are stored in separate fields, which older releases ignore. An older
//! release would otherwise treat them as ordinary addresses and let a project announce one on another node.

use std::collections::BTreeMap;

use hearth_types::Name;
use plasmavmc_client::edge::NetworkQuotaLimits;
use serde::{Deserialize, Serialize};

use super::{EdgeRecord, FloatingIp, LoadBalancer, Pool, PoolsRecord};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredPools {
    version: u32,
    pools: BTreeMap<Name, Pool>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    node_pools: BTreeMap<Name, Pool>,
}

impl From<PoolsRecord> for StoredPools {
    fn from(record: PoolsRecord) -> Self {
        let (node_pools, pools) = record
            .pools
            .into_iter()
            .partition(|(_, pool)| pool.node.is_some());
        Self {
            version: record.version,
            pools,
            node_pools,
        }
    }
}

impl From<StoredPools> for PoolsRecord {
    fn from(stored: StoredPools) -> Self {
        Self {
            version: stored.version,
            pools: stored.node_pools.into_iter().chain(stored.pools).collect(),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredEdge {
    version: u32,
    project: Name,
    limits: NetworkQuotaLimits,
    floating_ips: BTreeMap<Name, FloatingIp>,
    load_balancers: BTreeMap<Name, LoadBalancer>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    node_addresses: BTreeMap<Name, FloatingIp>,
}

impl From<EdgeRecord> for StoredEdge {
    fn from(record: EdgeRecord) -> Self {
        let (node_addresses, floating_ips) = record
            .floating_ips
            .into_iter()
            .partition(|(_, ip)| ip.allocation.is_node_address);
        Self {
            version: record.version,
            project: record.project,
            limits: record.limits,
            floating_ips,
            load_balancers: record.load_balancers,
            node_addresses,
        }
    }
}

impl From<StoredEdge> for EdgeRecord {
    fn from(stored: StoredEdge) -> Self {
        Self {
            version: stored.version,
            project: stored.project,
            limits: stored.limits,
            floating_ips: stored
                .node_addresses
                .into_iter()
                .chain(stored.floating_ips)
                .collect(),
            load_balancers: stored.load_balancers,
        }
    }
}
