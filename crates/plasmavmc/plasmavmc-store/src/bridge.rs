//! Bridged networks in the store. All are one record, which a transaction that adds a port guards.
//!
//! A bridged network has a number like a private one. Every port on it claims a MAC address, so those claims list its ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use chainfire_client::Compare;
use hearth_types::{Name, ProjectId};
use plasmavmc_core::bridge::{InterfaceName, LanAddresses};
use plasmavmc_core::bridged_port::Grants;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_core::{Desired, Network, Phase};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{ClaimRecord, NetworkOptions, ObservedRecord, Record, VERSION, VmNetwork, VmRecord};
use crate::{Store, StoreError, Stored, decode, encode, keys, unchanged, update, while_doing};

/// The prefix of [`BRIDGES`] and of the overlay's settings.
pub const HOST_NETWORKS: &str = "/plasmavmc/v1/hostnetworks/";
pub const BRIDGES: &str = "/plasmavmc/v1/hostnetworks/bridges";
/// The owner of a bridged network's number.
pub const NO_PROJECT: ProjectId = ProjectId::from_uuid(Uuid::nil());

/// The cluster's bridged networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgesRecord {
    pub version: u32,
    pub networks: BTreeMap<Name, BridgeRecord>,
}

impl Record for BridgesRecord {}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeRecord {
    pub number: u16,
    /// Rises with each update.
    pub generation: u64,
    pub created_at_ms: i64,
    pub settings: BridgeSettings,
}

/// What an administrator sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeSettings {
    pub interface: InterfaceName,
    /// The interface is an uplink, not a bridge.
    pub uplink: bool,
    pub node_interfaces: BTreeMap<Name, InterfaceName>,
    pub vlan: Option<u16>,
    /// `None`: all.
    pub projects: Option<BTreeSet<ProjectId>>,
    pub ports: VmBridge,
    #[serde(default)]
    pub grants: Grants,
    /// Those that may have unfiltered and trunk NICs.
    #[serde(default)]
    pub trusted_projects: BTreeSet<ProjectId>,
}

/// What a port's record has about its bridged network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmBridge {
    /// `None`: the LAN's DHCP server assigns them.
    pub addresses: Option<LanAddresses>,
    pub custom_macs: bool,
}

/// The feature of a node on which a bridged network is ready.
pub fn feature(network: &str) -> String {
    format!("bridge:{network}")
}

impl BridgeRecord {
    pub fn is_offered_to(&self, project: ProjectId) -> bool {
        let projects = self.settings.projects.as_ref();
        projects.is_none_or(|projects| projects.contains(&project))
    }

    /// The network as a port's record has it.
    pub fn of_vm(&self, name: &Name) -> VmNetwork {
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

fn macs_of(number: u16) -> String {
    format!("{}{number}/", keys::MACS)
}

/// The guard that a network has no ports.
pub fn has_no_ports(number: u16) -> Compare {
    Compare::create_revision(macs_of(number)).of_prefix().equal(0)
}

impl Store {
    pub async fn bridges(&self) -> Result<Stored<BridgesRecord>, StoreError> {
        Ok(self.get(BRIDGES).await?.unwrap_or(Stored {
            value: BridgesRecord {
                version: VERSION,
                networks: BTreeMap::new(),
            },
            revision: 0,
        }))
    }

    /// The claims of a bridged network's ports.
    pub async fn bridged_ports(&self, number: u16) -> Result<Vec<ClaimRecord>, StoreError> {
        let claims = self.client().list(macs_of(number)).await;
        let claims = claims.map_err(while_doing("reading a bridged network's ports"))?;
        claims.kvs.iter().map(|kv| Ok(decode(kv)?.value)).collect()
    }

    /// Gives a port the address that the LAN's DHCP server has leased to it, with its claim and DNS record. False if the lease
    /// must be reported again: the VM is not on `node`, it has just changed, or another VM still has the address.
    pub async fn learn_address(
        &self,
        node: &Name,
        (number, mac): (u16, MacAddress),
        address: Ipv4Addr,
    ) -> Result<bool, StoreError> {
        let Some(owner) = self.get::<ClaimRecord>(&keys::mac(Some(number), mac)).await? else {
            return Ok(false);
        };
        let key = keys::vm(owner.value.project_id, owner.value.vm);
        let Some(vm) = self
            .get::<VmRecord>(&key)
            .await?
            .filter(|vm| vm.value.placed.node == *node)
        else {
            return Ok(false);
        };
        let before = &vm.value;
        let port = before.ports().into_iter().find(|port| {
            (port.network_number(), port.mac()) == (Some(number), mac)
                && port.bridge().is_some_and(|bridge| bridge.addresses.is_none())
        });
        let Some(mut port) = port.filter(|port| port.address != address && !port.options.bridged.static_ipv4)
        else {
            return Ok(true);
        };
        let mut after = before.clone();
        port.address = address;
        after.set_port(port);
        let claims = self
            .claim_changes(before.id, &before.port_claims(), &after.port_claims())
            .await?;
        let Ok(mut change) = claims else {
            tracing::warn!(vm = %before.id, %address, "the LAN's DHCP server has leased an address that another VM still has");
            return Ok(false);
        };
        let observed_key = keys::observed(before.id);
        let observed = self.get::<ObservedRecord>(&observed_key).await?;
        let is_running = observed.as_ref().is_some_and(|seen| {
            (seen.value.phase, seen.value.epoch) == (Phase::Running, before.placed.epoch)
        });
        if is_running && before.desired != Desired::Deleted {
            change.writes.push(update::publish(&after)?);
        }
        change.writes.push(encode(&key, &after)?);
        change.guards.extend([
            unchanged(&key, vm.revision),
            unchanged(&observed_key, observed.map_or(0, |observed| observed.revision)),
        ]);
        self.commit("recording a DHCP lease", change).await
    }
}

/// Most bridged networks of a cluster.
pub const MAX_NETWORKS: usize = 64;
