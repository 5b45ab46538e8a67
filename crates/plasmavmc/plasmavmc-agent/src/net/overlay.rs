//! The transport of the VXLAN tunnels between nodes. Packets are sent by unicast to each node, either
//! directly or inside WireGuard. Unencrypted tunnels also use multicast while some agents support nothing
//! else.
//!
//! Each private network has a tunnel. The network that all projects share has one only if that is configured.
//!
//! Encryption fails closed: if it is enabled but cannot be set up, the tunnels have no remote endpoints.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{HostNetworkStatus, Overlay, OverlayPeer};

use super::error::NetError;
use super::kernel::Fact;
use super::lan::ClusterLink;
use super::layout::{SHARED_NETWORK, Subnet, TUNNEL_PORT, WIREGUARD_DEVICE, mark, tunnel_device};
use super::sysctl::write_sysctl;
use super::{ip, table, wireguard};

/// The VNI of the shared network. A private network's VNI is its number.
const SHARED_VNI: u32 = 1 << 16;
/// The priority of the routing rule that selects [`TO_NODES_TABLE`]. It precedes the private networks' rules.
const TO_NODES_PRIORITY: u32 = 999;
/// The routing table for traffic from the shared network's guests to other nodes' own addresses.
///
/// Each private network's table is numbered after the network's packet mark. The shared network uses the main
/// table instead, which leaves the number of its mark free for this purpose.
const TO_NODES_TABLE: u32 = mark(SHARED_NETWORK);
/// The all-zero MAC address, whose forwarding entries list the destinations of broadcasts.
const FLOOD_MAC: &str = "00:00:00:00:00:00";

/// The underlay that carries the tunnels' packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Transport {
    /// The node's cluster address, which is its address on the link to the other nodes.
    own_address: IpAddr,
    /// The other nodes' cluster addresses.
    peer_addresses: BTreeSet<IpAddr>,
    /// The device through which tunnels' packets arrive.
    pub(super) device: String,
    /// This node's tunnel endpoint: its cluster address, or its WireGuard address if encryption is on.
    local: IpAddr,
    /// The other nodes' tunnel endpoints.
    remotes: BTreeSet<IpAddr>,
    multicast: bool,
    /// The largest packet inside a tunnel.
    mtu: u32,
    /// The shared network's subnet, if it is tunneled.
    pub(super) shared: Option<Subnet>,
}

/// The bytes that VXLAN adds: an IP, a UDP, a VXLAN and an Ethernet header.
pub(super) const fn overhead(local: IpAddr) -> u32 {
    if local.is_ipv4() { 50 } else { 70 }
}

/// The MAC address of a node's tunnel.
fn tunnel_mac(node: IpAddr, network: u16) -> String {
    let bytes = ip::digest::<5>(&format!("{node} {network}"));
    format!("02:{}", bytes.map(|byte| format!("{byte:02x}")).join(":"))
}

impl Transport {
    /// Returns the transport that uses only multicast on the link, which is the only one that older agents
    /// and servers support.
    fn multicast(link: &ClusterLink) -> Self {
        Self {
            own_address: link.address,
            peer_addresses: BTreeSet::new(),
            device: link.name.clone(),
            local: link.address,
            remotes: BTreeSet::new(),
            multicast: true,
            mtu: link.mtu.saturating_sub(overhead(link.address)),
            shared: None,
        }
    }

    /// Returns a network's multicast group, which has link-local scope (RFC 2365, section 6.1; RFC 4291,
    /// section 2.7).
    fn multicast_group(&self, network: u16) -> Option<IpAddr> {
        if !self.multicast || network == SHARED_NETWORK {
            return None;
        }
        let [high, low] = network.to_be_bytes();
        Some(match self.local {
            IpAddr::V4(_) => Ipv4Addr::new(239, 255, high, low).into(),
            IpAddr::V6(_) => Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0, 0x4848, network).into(),
        })
    }

    /// Creates a network's VXLAN device, or replaces it if its transport has changed, and updates its flood
    /// entries for the other nodes.
    pub(super) async fn connect(&self, network: u16) -> Result<(), NetError> {
        self.ensure_device(network).await?;
        self.update_flood_entries(&tunnel_device(network)).await
    }

    /// The underlay device to which a network's VXLAN device is bound, if any. Multicast needs a fixed
    /// device, and encrypted packets must not leave through any device but WireGuard's.
    fn bound_device(&self, network: u16) -> Option<&str> {
        let needs_binding = self.multicast_group(network).is_some() || self.device == WIREGUARD_DEVICE;
        if needs_binding && ip::exists(&self.device) {
            Some(self.device.as_str())
        } else {
            None
        }
    }

    async fn ensure_device(&self, network: u16) -> Result<(), NetError> {
        let Self { local, mtu, .. } = self;
        let name = tunnel_device(network);
        let group = self.multicast_group(network);
        let bound_device = self.bound_device(network);

        // Keep an existing device if it already has the desired settings.
        let existing = ip::link(&name).await?;
        let is_up_to_date = existing.as_ref().is_some_and(|link| {
            let vxlan = &link["linkinfo"]["info_data"];
            // `ip` uses one key for an IPv4 address and another for an IPv6 address.
            let address_at = |key: &str| vxlan[key].as_str().and_then(|text| text.parse::<IpAddr>().ok());
            let current_local = address_at("local").or(address_at("local6"));
            let current_group = address_at("group").or(address_at("group6"));
            let can_cross_routers = vxlan["ttl"] != 1;
            current_local == Some(*local)
                && current_group == group
                && vxlan["link"].as_str() == bound_device
                && can_cross_routers
        });
        if is_up_to_date {
            return Ok(());
        }

        // Otherwise replace it. Keep its MAC address, because the other nodes have that in their ARP caches.
        let existing_mac = existing.as_ref().and_then(|link| link["address"].as_str());
        let mac = existing_mac.map_or_else(|| tunnel_mac(self.own_address, network), str::to_owned);
        let vni = if network == SHARED_NETWORK {
            SHARED_VNI
        } else {
            network.into()
        };
        let mut add_command = format!(
            "link add name {name} address {mac} mtu {mtu} type vxlan id {vni} dstport {TUNNEL_PORT} local {local}"
        );
        if let Some(group) = group {
            add_command += &format!(" group {group}");
        }
        if let Some(device) = bound_device {
            add_command += &format!(" dev {device}");
        }
        ip::delete(&[&name]).await?;
        ip::batch(&(add_command + "\n")).await?;
        // IPv6 is enabled again later if the network is dual-stack.
        if let Err(error) = write_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1") {
            tracing::debug!(%error, name, "IPv6 stays on");
        }
        Ok(())
    }

    /// Makes the device `name` send broadcasts to exactly the remote endpoints, besides any multicast group.
    async fn update_flood_entries(&self, name: &str) -> Result<(), NetError> {
        let entries = ip::list(&format!("bridge -j fdb show dev {name}")).await?;
        let current: BTreeSet<IpAddr> = entries
            .iter()
            .filter(|entry| entry["mac"] == FLOOD_MAC)
            .filter_map(|entry| entry["dst"].as_str())
            .filter_map(|destination| destination.parse::<IpAddr>().ok())
            .filter(|address| !address.is_multicast())
            .collect();
        let mut script = String::new();
        for missing in self.remotes.difference(&current) {
            script += &format!("fdb append {FLOOD_MAC} dev {name} dst {missing}\n");
        }
        for stale in current.difference(&self.remotes) {
            script += &format!("fdb delete {FLOOD_MAC} dev {name} dst {stale}\n");
        }
        ip::run("bridge -batch -", &script).await.map(drop)
    }

    /// Routes traffic from shared-network guests to other nodes' own addresses through the tunnel too. The
    /// underlay may drop packets with guest addresses, and does not encrypt them.
    pub(super) async fn route_guests_to_nodes(&self, subnet: Subnet) -> Result<(), NetError> {
        let (subnet_address, prefix) = subnet;
        let device = tunnel_device(SHARED_NETWORK);
        let mut script = String::new();
        // Delete the routes to nodes that have left.
        for route in ip::list("ip -j -4 route show table all").await? {
            let node = route["dst"].as_str().and_then(|node| node.parse::<IpAddr>().ok());
            let is_in_to_nodes_table = route["table"].as_str() == Some(&TO_NODES_TABLE.to_string());
            if is_in_to_nodes_table
                && let Some(node) = node
                && !self.peer_addresses.contains(&node)
            {
                script += &format!("route delete {node} table {TO_NODES_TABLE}\n");
            }
        }
        for node in self.peer_addresses.iter().filter(|node| node.is_ipv4()) {
            // The neighbor entry is static because every node would answer an ARP request for this address as
            // a proxy.
            let mac = tunnel_mac(*node, SHARED_NETWORK);
            script += &format!("neighbour replace {node} lladdr {mac} dev {device}\n");
            script += &format!("route replace {node} dev {device} table {TO_NODES_TABLE}\n");
        }
        if !has_to_nodes_rule().await? {
            script += &format!(
                "rule add from {subnet_address}/{prefix} priority {TO_NODES_PRIORITY} table {TO_NODES_TABLE}\n"
            );
        }
        ip::batch(&script).await
    }

    /// Returns the kernel state that [`Self::connect`] and [`Self::route_guests_to_nodes`] establish.
    pub(super) fn facts(&self, network: u16) -> Vec<Fact> {
        let device = tunnel_device(network);
        let mut facts = Vec::from_iter(
            self.remotes
                .iter()
                .map(|remote| Fact::Floods(device.clone(), *remote)),
        );
        if network == SHARED_NETWORK {
            facts.push(Fact::Rule {
                priority: TO_NODES_PRIORITY,
                table: TO_NODES_TABLE,
            });
            for node in self.peer_addresses.iter().filter(|node| node.is_ipv4()) {
                facts.push(Fact::Route(TO_NODES_TABLE, (*node).into(), device.clone()));
            }
        }
        facts
    }

    /// The nftables script that admits tunnels' packets only from the other nodes, and only through the
    /// transport's device. While multicast is in use, nothing is restricted.
    fn rules(&self, table: &str) -> String {
        if self.multicast {
            return removal_script(table);
        }
        let device = &self.device;
        let family = if self.local.is_ipv4() { "ip" } else { "ip6" };
        let remotes: Vec<String> = self.remotes.iter().map(ToString::to_string).collect();
        let mut input = String::new();
        let mut forward = String::new();
        let mut output = String::new();
        if !remotes.is_empty() {
            input = format!(
                "udp dport {TUNNEL_PORT} iifname \"{device}\" {family} saddr {{ {} }} accept\n",
                remotes.join(", ")
            );
        }
        if device == WIREGUARD_DEVICE {
            output = format!("udp dport {TUNNEL_PORT} oifname != \"{device}\" counter drop\n");
            // Keep guest traffic from leaving unencrypted if the shared network loses its route through the
            // tunnel. `hv*` are guests' taps, and `hx0` is that tunnel.
            if let Some((subnet_address, prefix)) = self.shared {
                forward = format!(
                    "iifname \"hv*\" oifname != \"hv*\" oifname != \"hx0\" ip daddr {subnet_address}/{prefix} counter drop\n"
                );
            }
        }
        let removal = removal_script(table);
        format!(
            "{removal}\
             table inet {table} {{\n\
                 chain input {{\n\
                     type filter hook input priority 0;\n\
                     {input}\
                     udp dport {TUNNEL_PORT} counter drop\n\
                 }}\n\
                 chain forward {{\n\
                     type filter hook forward priority 0;\n\
                     {forward}\
                 }}\n\
                 chain output {{\n\
                     type filter hook output priority 0;\n\
                     {output}\
                 }}\n\
             }}\n"
        )
    }
}

fn table_name(node: &str) -> String {
    format!("{}.overlay", table::name_of(node))
}

fn removal_script(table: &str) -> String {
    format!("add table inet {table}\ndelete table inet {table}\n")
}

async fn has_to_nodes_rule() -> Result<bool, NetError> {
    let rules = ip::list(&format!("ip -j -4 rule show priority {TO_NODES_PRIORITY}")).await?;
    Ok(rules
        .iter()
        .any(|rule| rule["table"].as_str() == Some(&TO_NODES_TABLE.to_string())))
}

async fn delete_to_nodes_rule() -> Result<(), NetError> {
    if has_to_nodes_rule().await? {
        ip::batch(&format!(
            "rule delete priority {TO_NODES_PRIORITY} table {TO_NODES_TABLE}\n"
        ))
        .await?;
    }
    Ok(())
}

/// The node's end of the overlay.
#[derive(Debug)]
pub(super) struct Endpoint {
    node: String,
    data_dir: PathBuf,
    /// The result of checking that the kernel supports WireGuard; `None` until the check has run.
    kernel_check: Option<Result<(), String>>,
    /// The node's WireGuard key, or why it has none.
    public_key: Result<String, String>,
    /// The rules of the current transport.
    rules: Option<String>,
    encrypted: bool,
}

impl Endpoint {
    pub(super) fn new(node: &str, data_dir: &Path) -> Self {
        Self {
            node: node.to_owned(),
            data_dir: data_dir.to_owned(),
            kernel_check: None,
            // A node with a cluster address calls `find_key`, which replaces this reason.
            public_key: Err("it has no cluster address".to_owned()),
            rules: None,
            encrypted: false,
        }
    }

    /// Tries to obtain the node's WireGuard key, and returns `true` if this call obtained it. Callers retry,
    /// because `wg` may be installed at any time.
    pub(super) async fn find_key(&mut self) -> bool {
        if self.public_key.is_ok() {
            return false;
        }
        if self.kernel_check.is_none() {
            match wireguard::require_kernel().await {
                Err(error) if error.is_timeout() => {
                    self.public_key = Err(chain(&error));
                    return false;
                }
                verdict => self.kernel_check = Some(verdict.map_err(|error| chain(&error))),
            }
        }
        self.public_key = match &self.kernel_check {
            Some(Err(reason)) => Err(reason.clone()),
            _ => wireguard::public_key(&self.data_dir)
                .await
                .map_err(|error| chain(&error)),
        };
        self.public_key.is_ok()
    }

    /// Writes the state of encryption into the status for the control plane.
    pub(super) fn report(&self, status: &mut HostNetworkStatus) {
        status.public_key = self.public_key.clone().unwrap_or_default();
        status.wireguard_missing = self.public_key.clone().err().unwrap_or_default();
        status.encrypted = self.encrypted;
    }

    /// Applies the control plane's overlay configuration. If the control plane has sent none, the transport
    /// uses only multicast. `shared_subnet` is the address range of the shared network.
    ///
    /// Returns the transport for the tunnels, and the first error. The transport is safe to use even after an
    /// error.
    pub(super) async fn apply(
        &mut self,
        link: &ClusterLink,
        shared_subnet: Subnet,
        overlay: Option<&Overlay>,
    ) -> (Transport, Result<(), NetError>) {
        let mut transport = Transport::multicast(link);
        let Some(overlay) = overlay else {
            return (transport, Ok(()));
        };
        let mut peers: Vec<OverlayPeer> = overlay.peers.clone();
        peers.retain(|peer| peer.node != self.node);
        transport.peer_addresses = peers
            .iter()
            .filter_map(|peer| peer.address.parse::<IpAddr>().ok())
            .filter(|address| address.is_ipv4() == link.address.is_ipv4())
            .collect();
        transport.remotes = transport.peer_addresses.clone();
        transport.multicast = overlay.multicast && !link.encrypted;
        if link.tunnels_shared {
            transport.shared = Some(shared_subnet);
        }

        let mut outcome = if overlay.encrypted {
            self.switch_to_wireguard(&mut transport, link, &peers).await
        } else {
            ip::delete(&[WIREGUARD_DEVICE]).await
        };
        self.encrypted = overlay.encrypted && outcome.is_ok();
        // Fail closed.
        if overlay.encrypted && !self.encrypted {
            transport.remotes.clear();
        }

        // The remaining steps run even after a failure. `outcome` keeps the first error.
        let rules = transport.rules(&table_name(&self.node));
        outcome = outcome.and(table::apply(&rules).await);
        self.rules = Some(rules);
        if transport.shared.is_none() {
            outcome = outcome.and(delete_to_nodes_rule().await);
        }
        (transport, outcome)
    }

    /// Moves `transport` onto the WireGuard device, and configures that device. `transport` is changed even
    /// if the configuration fails.
    async fn switch_to_wireguard(
        &self,
        transport: &mut Transport,
        link: &ClusterLink,
        peers: &[OverlayPeer],
    ) -> Result<(), NetError> {
        let wireguard_mtu = link.mtu.saturating_sub(wireguard::overhead(link.address));
        WIREGUARD_DEVICE.clone_into(&mut transport.device);
        transport.local = wireguard::address(&self.node).into();
        transport.mtu = wireguard_mtu.saturating_sub(overhead(transport.local));
        let peers_with_key = peers.iter().filter(|peer| !peer.public_key.is_empty());
        transport.remotes = peers_with_key
            .map(|peer| wireguard::address(&peer.node).into())
            .collect();
        match &self.public_key {
            Ok(_) => wireguard::configure(&self.node, &self.data_dir, wireguard_mtu, peers).await,
            Err(reason) => Err(NetError::Host(format!("encryption is on, but {reason}"))),
        }
    }

    /// Returns the kernel state that [`Self::apply`] has established.
    pub(super) fn facts(&self) -> Vec<Fact> {
        if !self.encrypted {
            return Vec::new();
        }
        let device = WIREGUARD_DEVICE.to_owned();
        vec![
            Fact::Up(device.clone()),
            Fact::Address(device, wireguard::address(&self.node).into()),
        ]
    }

    /// Applies the overlay's nftables rules again.
    pub(super) async fn restore_rules(&self) -> Result<(), NetError> {
        match &self.rules {
            Some(rules) => table::apply(rules).await,
            None => Ok(()),
        }
    }
}

/// Removes everything that the overlay has added to the host, except the tunnel devices.
pub(super) async fn restore_host(node: &str) -> Result<(), NetError> {
    ip::delete(&[WIREGUARD_DEVICE]).await?;
    delete_to_nodes_rule().await?;
    table::apply(&removal_script(&table_name(node))).await
}
