//! Cache of the bridged network and overlay configuration that is sent to agents, kept current by a Chainfire
//! watch.
//!
//! A bridged network connects VMs directly to a LAN. The overlay carries guest traffic between nodes through
//! tunnels.

use std::collections::BTreeMap;
use std::sync::Arc;

use chainfire_client::{KeyValue, Listing, WatchEvent};
use hearth_types::{Name, ProjectId};
use plasmavmc_client::agent::{BridgedDhcp, BridgedNetwork, HostNetworks, Overlay, OverlayPeer};
use plasmavmc_core::Network;
use plasmavmc_store::background::Cache;
use plasmavmc_store::network::bridge::{BRIDGES, BridgeRecord, BridgesRecord, HOST_NETWORKS};
use plasmavmc_store::network::overlay::{OVERLAY, OverlayRecord};
use plasmavmc_store::node::node_name_from_key;
use plasmavmc_store::records::{ClaimRecord, NodeNetwork, NodeRecord};
use plasmavmc_store::{StoreError, decode, keys};
use tokio::sync::watch;

/// The current message for agents; `None` until the cache has been loaded.
pub type CurrentHostNetworks = Option<Arc<HostNetworks>>;

/// Publishes the current [`HostNetworks`] message to sessions. Clones share the same state.
#[derive(Clone, Debug)]
pub struct HostNetworkCache {
    current: watch::Sender<CurrentHostNetworks>,
    /// The subnet of the routed network that all projects share.
    shared_subnet: Network,
}

#[derive(Debug, Default)]
struct State {
    bridges: BTreeMap<Name, BridgeRecord>,
    overlay: OverlayRecord,
    /// The nodes in routed network mode, with the network status that each has reported. Older agents report
    /// none.
    nodes: BTreeMap<Name, Option<NodeNetwork>>,
    /// For each network number: the MAC addresses that NICs have reserved (*claimed*), each with its project.
    /// The project is `None` if the claim is unreadable.
    macs: BTreeMap<u16, BTreeMap<String, Option<ProjectId>>>,
}

/// Returns the network number and the MAC address in the key of a MAC claim.
fn parse_mac_key(key: &[u8]) -> Option<(u16, String)> {
    let (number, mac) = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(keys::MACS)?
        .split_once('/')?;
    Some((number.parse().ok()?, mac.to_owned()))
}

impl State {
    /// Applies a key's new value, or its deletion if `kv` is `None`. Returns whether the message may have
    /// changed.
    fn apply(&mut self, key: &[u8], kv: Option<&KeyValue>) -> Result<bool, StoreError> {
        if key == BRIDGES.as_bytes() {
            let record = kv.map(decode::<BridgesRecord>).transpose()?;
            self.bridges = record.map(|record| record.value.networks).unwrap_or_default();
        } else if key == OVERLAY.as_bytes() {
            let record = kv.map(decode::<OverlayRecord>).transpose()?;
            self.overlay = record.map(|record| record.value).unwrap_or_default();
        } else if let Some((number, mac)) = parse_mac_key(key) {
            return Ok(self.apply_mac_claim(number, mac, kv));
        } else if let Some(name) = node_name_from_key(key, "/info") {
            return Ok(self.apply_node(name, kv));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Like [`Self::apply`], for the claim on a MAC address.
    fn apply_mac_claim(&mut self, network_number: u16, mac: String, kv: Option<&KeyValue>) -> bool {
        let macs = self.macs.entry(network_number).or_default();
        let Some(kv) = kv else {
            return macs.remove(&mac).is_some();
        };
        // The MAC address of an unreadable claim is still listed, but never as trusted.
        let project = decode::<ClaimRecord>(kv).ok().map(|claim| claim.value.project_id);
        let previous = macs.insert(mac, project);
        previous != Some(project)
    }

    /// Like [`Self::apply`], for a node's record.
    fn apply_node(&mut self, name: Name, kv: Option<&KeyValue>) -> bool {
        // A node whose record cannot be decoded is dropped from the overlay. Returning an error instead would
        // stop the updates for all other nodes.
        let node = kv.and_then(|kv| decode::<NodeRecord>(kv).ok());
        match node.map(|node| node.value).filter(NodeRecord::is_routed) {
            Some(node) => {
                let previous = self.nodes.insert(name, node.network.clone());
                previous != Some(node.network)
            }
            None => self.nodes.remove(&name).is_some(),
        }
    }

    fn bridge_message(&self, name: &Name, bridge: &BridgeRecord) -> BridgedNetwork {
        let settings = &bridge.settings;
        let grants = &settings.grants;
        let mut macs = Vec::new();
        // The NICs of trusted projects may be unfiltered, or carry VLAN trunks.
        let mut trusted_macs = Vec::new();
        for (mac, project) in self.macs.get(&bridge.number).into_iter().flatten() {
            macs.push(mac.clone());
            if project.is_some_and(|id| settings.trusted_projects.contains(&id)) {
                trusted_macs.push(mac.clone());
            }
        }
        BridgedNetwork {
            name: name.to_string(),
            number: bridge.number.into(),
            interface: settings.interface.to_string(),
            uplink: settings.uplink,
            node_interfaces: settings
                .node_interfaces
                .iter()
                .map(|(node, interface)| (node.to_string(), interface.to_string()))
                .collect(),
            // In the protocol, 0 means no VLAN.
            vlan: settings.vlan.unwrap_or(0).into(),
            dhcp: settings.ports.addresses.as_ref().map(|addresses| BridgedDhcp {
                gateway: addresses
                    .gateway
                    .map(|gateway| gateway.to_string())
                    .unwrap_or_default(),
                dns_servers: addresses.dns_servers.iter().map(ToString::to_string).collect(),
            }),
            macs,
            trusted_macs,
            static_ranges: grants.static_ranges.iter().map(ToString::to_string).collect(),
            ipv6_prefixes: grants.ipv6_prefixes.iter().map(ToString::to_string).collect(),
            trunk_vlans: grants.trunk_vlans.iter().copied().map(u32::from).collect(),
            generation: bridge.generation,
        }
    }

    fn overlay_message(&self) -> Overlay {
        // A node becomes a peer once it has reported its address.
        let peers = self.nodes.iter().filter_map(|(name, network)| {
            let network = network.as_ref()?;
            let (address, _prefix_length) = network.address?;
            Some(OverlayPeer {
                node: name.to_string(),
                address: address.to_string(),
                public_key: network.public_key.clone().unwrap_or_default(),
            })
        });
        // An agent that reports no network status predates unicast tunnels, and needs multicast.
        let has_older_agent = self.nodes.values().any(Option::is_none);
        Overlay {
            peers: peers.collect(),
            multicast: !self.overlay.encrypted && has_older_agent,
            encrypted: self.overlay.encrypted,
            // Whether the shared network is tunneled too.
            tunnel_shared: self
                .overlay
                .tunnels_shared(self.nodes.values().map(Option::as_ref)),
        }
    }
}

impl HostNetworkCache {
    pub fn new(shared_subnet: Network) -> Self {
        Self {
            current: watch::Sender::new(None),
            shared_subnet,
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<CurrentHostNetworks> {
        self.current.subscribe()
    }

    /// Returns the watch consumer that keeps this cache current.
    pub fn updater(&self) -> Box<dyn Cache> {
        Box::new(Updater {
            cache: self.clone(),
            state: State::default(),
        })
    }

    /// Rebuilds the message, and wakes the sessions only if it has changed.
    fn publish(&self, state: &State) {
        let bridges = state
            .bridges
            .iter()
            .map(|(name, bridge)| state.bridge_message(name, bridge));
        let message = Some(Arc::new(HostNetworks {
            bridges: bridges.collect(),
            overlay: Some(state.overlay_message()),
            shared_subnet: self.shared_subnet.to_string(),
        }));
        self.current.send_if_modified(|current| {
            let changed = *current != message;
            *current = message;
            changed
        });
    }
}

struct Updater {
    cache: HostNetworkCache,
    state: State,
}

impl Cache for Updater {
    fn prefixes(&self) -> &'static [&'static str] {
        &[HOST_NETWORKS, keys::NODES, keys::MACS]
    }

    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError> {
        self.state = State::default();
        for kv in listings.iter().flat_map(|listing| &listing.kvs) {
            self.state.apply(&kv.key, Some(kv))?;
        }
        self.cache.publish(&self.state);
        Ok(())
    }

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError> {
        let mut changed = false;
        for event in events {
            changed |= match event {
                WatchEvent::Put { kv, .. } => self.state.apply(&kv.key, Some(kv))?,
                WatchEvent::Delete { key, .. } => self.state.apply(key, None)?,
            };
        }
        if changed {
            self.cache.publish(&self.state);
        }
        Ok(())
    }
}
