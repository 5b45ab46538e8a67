//! IPv6 for dual-stack guests. It mirrors IPv4: each tap has a host route, the gateway's address, and
//! services that are bound to it.
//!
//! The host's IPv6 configuration is not changed until it runs its first dual-stack guest.
//!
//! A guest is on the shared network that all projects use, or on a private network, which has its own packet
//! mark and routing table. A *port* is the host's side of a guest's NIC. An *inherited* guest was attached by
//! an earlier agent process, and the current process has not adopted it yet.

mod dhcp;
mod forwarding;
mod ndp;
mod peers;
pub(super) mod rules;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use plasmavmc_core::Subnet6;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::{Handle, IpVersion, RouteMessageBuilder};
use socket2::Type;
use tokio::net::{TcpListener, UdpSocket};

use self::settings::{ROUTER, Settings};
use super::error::NetError;
use super::guest::Guest;
use super::host::{Changes, Host};
use super::kernel::Fact;
use super::layout::SHARED_NETWORK;
use super::sysctl::write_sysctl;
use super::tunnel::Tunnels;
use super::{dns, layout, private_network};
pub(super) use forwarding::is_available;
use forwarding::{Forwarding, setting};
use peers::{Peers, SubnetRoute};
use rules::Rules6;

/// Listen backlog of a guest's DNS relay.
const BACKLOG: i32 = 16;

// Values of the sysctl `addr_gen_mode`, which selects how a device gets its link-local address.
const ADDR_GEN_MODE_EUI64: &str = "0";
const ADDR_GEN_MODE_NONE: &str = "1";

fn net_error<E: std::error::Error>(action: &'static str) -> impl FnOnce(E) -> NetError {
    move |error| NetError::Io {
        action,
        source: io::Error::other(error.to_string()),
    }
}

fn index_of(device: &str) -> Result<u32, NetError> {
    if_nametoindex(device).map_err(net_error("find a device for IPv6"))
}

/// Fails if the host has an address in a guest's subnet.
pub(super) fn check_addresses(address: Ipv6Addr) -> Result<(), NetError> {
    let subnet = Subnet6::of(address);
    let entries = getifaddrs().map_err(net_error("list this machine's addresses"))?;
    for entry in entries.filter(|entry| !layout::is_managed(&entry.interface_name)) {
        let Some(socket_address) = entry
            .address
            .as_ref()
            .and_then(|address| address.as_sockaddr_in6())
        else {
            continue;
        };
        let host_address = socket_address.ip();
        if subnet.contains(host_address) {
            let name = entry.interface_name;
            return Err(NetError::Invalid(format!(
                "{subnet} contains {host_address} of this node's `{name}`; use other addresses"
            )));
        }
    }
    Ok(())
}

/// A dual-stack port.
#[derive(Debug)]
struct Port {
    network: u16,
    address: Ipv6Addr,
    /// Whether the address is routed to the tap. False while the guest is still migrating here.
    routed: bool,
}

/// The node's IPv6 state.
#[derive(Debug)]
pub(super) struct Ipv6 {
    netlink: Handle,
    /// The dual-stack ports, by tap.
    ports: BTreeMap<String, Port>,
    forwarding: Forwarding,
    routing: private_network::RoutingRules,
    /// What [`Self::apply`] last applied.
    applied: Option<RoutingPlan>,
}

#[derive(Debug, PartialEq, Eq)]
struct RoutingPlan {
    private_networks: BTreeSet<u16>,
    /// The routes to other nodes, and the addresses for which this node answers them.
    peers: Peers,
    /// Whether entries that are not in this plan stay in the kernel.
    keep_unlisted: bool,
}

impl Ipv6 {
    pub(super) fn new(netlink: Handle, node: &str) -> Self {
        Self {
            routing: private_network::RoutingRules::for_family(netlink.clone(), node, IpVersion::V6),
            netlink,
            ports: BTreeMap::new(),
            forwarding: Forwarding::default(),
            applied: None,
        }
    }

    /// Configures IPv6 on a tap that is already up. For an IPv4-only guest, this disables IPv6 on the tap.
    pub(super) async fn configure(
        &mut self,
        host: &mut Host,
        tap: &str,
        guest: &Guest,
    ) -> Result<(), NetError> {
        self.remove_port(tap);
        let Some(address) = guest.ipv6 else {
            // The setting does not exist if the kernel has no IPv6. Failure is harmless, because the rules
            // drop the guest's IPv6 packets anyway.
            if let Err(error) = write_sysctl(&setting(tap, "disable_ipv6"), "1") {
                tracing::debug!(%error, tap, "IPv6 stays on");
            }
            return Ok(());
        };
        if !is_available() {
            return Err(NetError::Invalid(
                "it has an IPv6 address, but this node's kernel has no IPv6".to_owned(),
            ));
        }

        self.forwarding.enable(host).await?;
        if guest.network != SHARED_NETWORK {
            // The kernel's own replies, such as "packet too big", must find the private network's routing
            // table.
            host.set("net/ipv6/fwmark_reflect", "1")?;
        }

        // The tap gets no link-local address besides `ROUTER`.
        enable_device(tap, ADDR_GEN_MODE_NONE)?;
        forwarding::enable_on(host, tap)?;
        let index = index_of(tap)?;
        let mut request = self.netlink.address().add(index, ROUTER.into(), 64).replace();
        request.message_mut().header.flags = AddressHeaderFlags::Nodad;
        request
            .execute()
            .await
            .map_err(net_error("assign the router's IPv6 address"))?;
        let gateway = Subnet6::of(address).gateway();
        super::gateway::assign6(&self.netlink, index, guest.network, gateway)
            .await
            .map_err(net_error("assign the gateway's IPv6 address"))?;

        let port = Port {
            network: guest.network,
            address,
            routed: false,
        };
        self.ports.insert(tap.to_owned(), port);
        // A standby guest is the target of a migration. Its route is added when the guest has arrived.
        if guest.standby {
            Ok(())
        } else {
            self.route(tap).await
        }
    }

    /// Routes a port's address to its tap.
    pub(super) async fn route(&mut self, tap: &str) -> Result<(), NetError> {
        let Some(port) = self.ports.get_mut(tap) else {
            return Ok(());
        };
        let route = RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(port.address, 128)
            .output_interface(index_of(tap)?)
            .table_id(layout::table(port.network))
            .build();
        let added = self.netlink.route().add(route).replace().execute().await;
        added.map_err(net_error("route IPv6 to a guest"))?;
        port.routed = true;
        Ok(())
    }

    /// Announces to the other nodes that a port is now on this node.
    pub(super) fn announce(&self, tap: &str, tunnels: &Tunnels) {
        let Some(port) = self.ports.get(tap) else { return };
        let device = tunnels.device(port.network);
        // Failure is not fatal: a node that misses the announcement sends to the old node, which forwards the
        // packets.
        if let Err(error) = hearth_lan::announce(&device, port.address.into()) {
            tracing::warn!(%error, device, address = %port.address, "cannot announce the guest's new location");
        }
    }

    /// Returns the kernel state that [`Self::configure`] and [`Self::route`] establish.
    pub(super) fn facts(tap: &str, guest: &Guest, is_routed: bool) -> Vec<Fact> {
        let Some(address) = guest.ipv6 else {
            return Vec::new();
        };
        let table = layout::table(guest.network);
        let gateway = IpAddr::V6(Subnet6::of(address).gateway());
        let mut facts = vec![
            Fact::Address(tap.to_owned(), ROUTER.into()),
            Fact::Sysctl(setting(tap, "forwarding"), "1"),
            Fact::Sysctl(setting(tap, "accept_ra"), "0"),
        ];
        if guest.network == SHARED_NETWORK {
            facts.push(Fact::Address(tap.to_owned(), gateway));
        } else {
            facts.extend([
                Fact::Route(table, gateway.into(), tap.to_owned()),
                Fact::Sysctl("net/ipv6/fwmark_reflect".to_owned(), "1"),
            ]);
        }
        if is_routed {
            facts.push(Fact::GuestRoute(table, address.into()));
        }
        facts
    }

    pub(super) fn invalidate_rules(&mut self) {
        self.forwarding.invalidate_rules();
    }

    pub(super) fn remove_port(&mut self, tap: &str) {
        self.ports.remove(tap);
    }

    /// Updates the routing rules and the routes to other nodes to match the ports. `tunnels` is `None` if
    /// there is no link to other nodes. With `keep_unlisted`, other entries are retained because inherited
    /// guests may still need them.
    pub(super) async fn apply(
        &mut self,
        host: &mut Host,
        tunnels: Option<&Tunnels>,
        keep_unlisted: bool,
    ) -> Result<(), NetError> {
        if !is_available() {
            return Ok(());
        }
        let networks: BTreeSet<u16> = self.ports.values().map(|port| port.network).collect();
        let mut peers = Peers::default();
        if let Some(tunnels) = tunnels {
            // Route each subnet to the device that leads to the other nodes, and answer there for local
            // guests.
            for network in &networks {
                let device_index = enable_proxy_ndp(host, &tunnels.device(*network))?;
                let table = layout::table(*network);
                for port in self.ports.values().filter(|port| port.network == *network) {
                    peers.routes.insert(SubnetRoute {
                        subnet: Subnet6::of(port.address),
                        device_index,
                        table,
                    });
                    if port.routed {
                        peers.proxies.insert((port.address, device_index));
                    }
                }
            }
        }
        let mut private_networks = networks;
        private_networks.remove(&SHARED_NETWORK);
        let desired = RoutingPlan {
            private_networks,
            peers,
            keep_unlisted,
        };
        if self.applied.as_ref() == Some(&desired) {
            return Ok(());
        }

        // Forget the last plan first, so that the next call tries again if one of these steps fails.
        self.applied = None;
        let rules_result = self.routing.set(&desired.private_networks, keep_unlisted).await;
        // Ignore the error unless there are private networks: the shared network works without IPv6 policy
        // routing.
        if !desired.private_networks.is_empty() {
            rules_result?;
        }
        if tunnels.is_some() {
            desired.peers.apply(&self.netlink, keep_unlisted).await?;
        }
        self.applied = Some(desired);
        Ok(())
    }

    /// Repairs external changes, such as the entries that were lost when a link went down.
    pub(super) async fn check(
        &mut self,
        host: &mut Host,
        tunnels: Option<&Tunnels>,
        keep_unlisted: bool,
    ) -> Result<(), NetError> {
        self.forwarding.limit(host).await?;
        if self.ports.is_empty() {
            return self.forwarding.release(host).await;
        }
        self.forwarding.enable(host).await?;
        // Forget the last plan, so that `apply` compares with the kernel again.
        self.applied = None;
        self.apply(host, tunnels, keep_unlisted).await
    }
}

/// Enables IPv6 on one of the agent's devices, without autoconfiguration from received packets.
fn enable_device(device: &str, address_mode: &str) -> Result<(), NetError> {
    let settings = [
        ("accept_ra", "0"),
        ("accept_dad", "0"),
        ("accept_redirects", "0"),
        ("addr_gen_mode", address_mode),
        ("disable_ipv6", "0"),
    ];
    for (name, value) in settings {
        write_sysctl(&setting(device, name), value)?;
    }
    Ok(())
}

/// Prepares a device that connects the nodes for proxy NDP, and returns its index.
fn enable_proxy_ndp(host: &mut Host, device: &str) -> Result<u32, NetError> {
    let settings = [
        (setting(device, "proxy_ndp"), "1"),
        (format!("net/ipv6/neigh/{device}/proxy_delay"), "0"),
    ];
    // The agent's own devices are changed directly. Changes to a host interface go through `host`, which
    // records them so that they can be undone.
    if layout::is_managed(device) {
        enable_device(device, ADDR_GEN_MODE_EUI64)?;
        for (path, value) in &settings {
            write_sysctl(path, value)?;
        }
    } else {
        host.set(&setting(device, "disable_ipv6"), "0")?;
        for (path, value) in &settings {
            host.set(path, value)?;
        }
    }
    // Without this, unicast reachability probes are forwarded to the guest instead of being answered.
    host.set(&setting("all", "proxy_ndp"), "1")?;
    forwarding::enable_on(host, device)?;
    index_of(device)
}

/// Undoes a stopped agent's IPv6 forwarding, routes and routing rules. The caller restores the sysctls that
/// are listed in `changes`.
pub(super) async fn restore(netlink: &Handle, changes: &Changes) -> Result<(), NetError> {
    if !is_available() {
        return Ok(());
    }
    if changes.ipv6_forwarding {
        forwarding::disable(&changes.node).await?;
    }

    // Applying an empty plan deletes all of the agent's entries.
    let keep_unlisted = false;
    // The route to other hosts' guests is recorded when the node joins a cluster LAN.
    let had_peers = changes.route.is_some();
    if had_peers {
        Peers::default().apply(netlink, keep_unlisted).await?;
    }
    let routing = private_network::RoutingRules::for_family(netlink.clone(), &changes.node, IpVersion::V6);
    if let Err(error) = routing.set(&BTreeSet::new(), keep_unlisted).await {
        tracing::debug!(%error, "the kernel has no IPv6 policy routing");
    }
    Ok(())
}

/// Encodes a domain name in DNS wire format. The result is empty if a label is empty or too long.
fn wire_name(name: &str) -> Vec<u8> {
    let mut wire = Vec::new();
    for label in name.split('.') {
        let Ok(length @ 1..=63) = u8::try_from(label.len()) else {
            return Vec::new();
        };
        wire.push(length);
        wire.extend(label.bytes());
    }
    wire.push(0);
    wire
}

/// Opens the sockets of a guest's IPv6 services. Returns the parameters for its firewall rules, and the
/// future that runs the services.
pub(super) fn services(
    tap: &str,
    guest: &Guest,
    address: Ipv6Addr,
    mtu: u16,
    relay: dns::Relay,
) -> io::Result<(Rules6, impl Future<Output = io::Result<()>> + Send + use<>)> {
    let settings = Settings {
        tap: tap.to_owned(),
        index: if_nametoindex(tap)?,
        mark: if guest.network != SHARED_NETWORK {
            layout::mark(guest.network)
        } else {
            0
        },
        address,
        mtu,
        is_default_router: guest.options.index == 0,
        search_domain: wire_name(&guest.search_domain),
    };
    let icmp = ndp::socket(&settings)?;
    let dhcp_socket = dhcp::socket(tap, settings.index)?;
    let dns_udp = UdpSocket::from_std(settings.bind(Type::DGRAM)?.into())?;
    let dns_tcp = settings.bind(Type::STREAM)?;
    dns_tcp.listen(BACKLOG)?;
    let dns_tcp = TcpListener::from_std(dns_tcp.into())?;
    let rules = Rules6 {
        address,
        dns_udp_port: dns_udp.local_addr()?.port(),
        dns_tcp_port: dns_tcp.local_addr()?.port(),
    };
    let serving = async move {
        tokio::select! {
            result = ndp::serve(icmp, settings.clone()) => result,
            result = dhcp::serve(dhcp_socket, settings.clone()) => result,
            result = dns::serve_udp(dns_udp, relay.clone()) => result,
            result = dns::serve_tcp(dns_tcp, relay.clone()) => result,
        }
    };
    Ok((rules, serving))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn settings() -> Settings {
        Settings {
            tap: "hv0".to_owned(),
            index: 2,
            mark: 0,
            address: "fd77::a4d:9".parse().unwrap(),
            mtu: 1450,
            is_default_router: true,
            search_domain: wire_name("default.hearth.internal"),
        }
    }

    #[test]
    fn search_domains_are_encoded_or_left_out() {
        assert_eq!(wire_name("a.bc"), b"\x01a\x02bc\0");
        for unusable in ["", "a..b", &"x".repeat(64)] {
            assert!(wire_name(unusable).is_empty(), "{unusable}");
        }
    }
}
