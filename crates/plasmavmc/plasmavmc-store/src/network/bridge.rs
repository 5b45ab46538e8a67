//! Records of bridged networks, which connect VMs directly to a LAN of the nodes. A *port* is one NIC of a
//! VM. All networks are stored in one record, and a transaction that adds a port is guarded on that record's
//! revision. A *guard* is a condition that must hold for a transaction to commit.
//!
//! Like a private network, a bridged network has a number. Every port reserves its MAC address with a key
//! under that number, called a *claim*. The MAC claims therefore also serve as the list of the network's
//! ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use chainfire_client::Compare;
use hearth_types::{Name, ProjectId};
use plasmavmc_core::bridge::InterfaceName;
use plasmavmc_core::bridged_port::Grants;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_core::{Desired, Network, Phase};
use serde::{Deserialize, Serialize};

use super::dns;
use crate::db::codec::{Record, VERSION};
use crate::records::{ClaimRecord, NetworkOptions, ObservedRecord, VmBridge, VmNetwork, VmRecord};
use crate::{Store, StoreError, Stored, decode, encode, keys, revision_of, unchanged, while_doing};

/// The prefix of [`BRIDGES`] and of the overlay's settings.
pub const HOST_NETWORKS: &str = "/plasmavmc/v1/hostnetworks/";
pub const BRIDGES: &str = "/plasmavmc/v1/hostnetworks/bridges";

/// Maximum number of bridged networks in a cluster.
pub const MAX_NETWORKS: usize = 64;

// The results of `Store::record_dhcp_lease`.
const LEASE_SETTLED: bool = true;
const REPORT_LEASE_AGAIN: bool = false;

/// The cluster's bridged networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgesRecord {
    pub version: u32,
    pub networks: BTreeMap<Name, BridgeRecord>,
}

impl Record for BridgesRecord {}

/// One bridged network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeRecord {
    pub number: u16,
    /// Incremented by each update.
    pub generation: u64,
    pub created_at_ms: i64,
    pub settings: BridgeSettings,
}

/// The settings that an administrator chooses for a bridged network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeSettings {
    pub interface: InterfaceName,
    /// Whether each node adds `interface` to a bridge of its own. Otherwise `interface` already is a bridge.
    pub uplink: bool,
    /// Replaces `interface` on the nodes where its name differs.
    pub node_interfaces: BTreeMap<Name, InterfaceName>,
    pub vlan: Option<u16>,
    /// The projects that may use the network; `None` means all.
    pub projects: Option<BTreeSet<ProjectId>>,
    /// How ports get their IP and MAC addresses.
    pub ports: VmBridge,
    #[serde(default)]
    pub grants: Grants,
    /// The projects that may have unfiltered and trunk NICs.
    #[serde(default)]
    pub trusted_projects: BTreeSet<ProjectId>,
}

/// Returns the node feature that says that the bridged network `network` is ready on a node.
pub fn node_feature(network: &str) -> String {
    format!("bridge:{network}")
}

impl BridgeRecord {
    pub fn is_offered_to(&self, project: ProjectId) -> bool {
        let projects = self.settings.projects.as_ref();
        projects.is_none_or(|projects| projects.contains(&project))
    }

    /// Returns the network in the form that a port's record stores.
    pub fn to_vm_network(&self, name: &Name) -> VmNetwork {
        let ports = &self.settings.ports;
        VmNetwork {
            name: name.clone(),
            number: self.number,
            subnet: ports
                .addresses
                .as_ref()
                .map_or(Network::UNKNOWN, |addresses| addresses.subnet),
            options: NetworkOptions {
                bridge: Some(ports.clone()),
                ..NetworkOptions::default()
            },
        }
    }
}

fn mac_claims_prefix(network_number: u16) -> String {
    format!("{}{network_number}/", keys::MACS)
}

/// Returns a guard that the network has no ports.
pub fn has_no_ports(network_number: u16) -> Compare {
    // Only an absent key has the creation revision 0.
    Compare::create_revision(mac_claims_prefix(network_number))
        .with_prefix()
        .equal(0)
}

impl Store {
    pub async fn bridges(&self) -> Result<Stored<BridgesRecord>, StoreError> {
        Ok(self.get(BRIDGES).await?.unwrap_or(Stored::absent(BridgesRecord {
            version: VERSION,
            networks: BTreeMap::new(),
        })))
    }

    /// Returns the MAC claims of a bridged network, one for each port.
    pub async fn bridged_ports(&self, network_number: u16) -> Result<Vec<ClaimRecord>, StoreError> {
        let claims = self.client().list(mac_claims_prefix(network_number)).await;
        let claims = claims.map_err(while_doing("reading a bridged network's ports"))?;
        let mut ports = Vec::new();
        for kv in &claims.kvs {
            ports.push(decode::<ClaimRecord>(kv)?.value);
        }
        Ok(ports)
    }

    /// Records the address that the LAN's DHCP server leased to a port, together with its address claim and
    /// DNS record.
    ///
    /// Returns true if the lease needs no further report, because it is recorded or does not apply. Returns
    /// false if the node must report it again: the VM is not on `node`, the VM changed concurrently, or
    /// another VM still has the address.
    pub async fn record_dhcp_lease(
        &self,
        node: &Name,
        network_number: u16,
        mac: MacAddress,
        address: Ipv4Addr,
    ) -> Result<bool, StoreError> {
        // Find the VM that has the MAC address.
        let mac_key = keys::mac(Some(network_number), mac);
        let Some(mac_claim) = self.get::<ClaimRecord>(&mac_key).await? else {
            return Ok(REPORT_LEASE_AGAIN);
        };
        let vm_key = keys::vm(mac_claim.value.project_id, mac_claim.value.vm);
        let Some(vm) = self.get::<VmRecord>(&vm_key).await? else {
            return Ok(REPORT_LEASE_AGAIN);
        };
        if vm.value.placement.node != *node {
            return Ok(REPORT_LEASE_AGAIN);
        }

        // Find the port that gets its address from this lease.
        let before = &vm.value;
        let port = before.ports().into_iter().find(|port| {
            port.network_number() == Some(network_number) && port.mac() == mac && port.uses_lan_dhcp()
        });
        let Some(mut port) = port else {
            return Ok(LEASE_SETTLED);
        };
        let is_already_recorded = port.address == address;
        if is_already_recorded || port.options.bridged.static_ipv4 {
            return Ok(LEASE_SETTLED);
        }

        // Give the port the new address, and claim that address.
        let mut after = before.clone();
        port.address = address;
        after.set_port(port);
        let claim_change = self
            .claim_changes(before.id, &before.port_claims(), &after.port_claims())
            .await?;
        let Ok(mut change) = claim_change else {
            tracing::warn!(
                vm = %before.id,
                %address,
                "the LAN's DHCP server has leased an address that another VM still has"
            );
            return Ok(REPORT_LEASE_AGAIN);
        };

        // Only a running VM has a DNS record. The transaction is guarded on the node's last report, so it
        // cannot publish the record after the VM has stopped.
        let observed_key = keys::observed(before.id);
        let observed = self.get::<ObservedRecord>(&observed_key).await?;
        let is_running = observed.as_ref().is_some_and(|report| {
            // A report from an earlier epoch describes the VM before it last moved to another node.
            report.value.phase == Phase::Running && report.value.epoch == before.placement.epoch
        });
        if is_running && before.desired != Desired::Deleted {
            change.writes.push(dns::publish(&after)?);
        }
        change.writes.push(encode(&vm_key, &after)?);
        change.guards.extend([
            unchanged(&vm_key, vm.revision),
            unchanged(&observed_key, revision_of(observed.as_ref())),
        ]);
        if !self.commit("recording a DHCP lease", change).await? {
            return Ok(REPORT_LEASE_AGAIN);
        }
        Ok(LEASE_SETTLED)
    }
}
