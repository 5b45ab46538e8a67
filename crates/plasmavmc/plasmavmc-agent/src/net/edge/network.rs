//! A snapshot of the host's interfaces and routes, limited to what external addresses depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::LinkAddr;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteType};

use super::hairpin;
use crate::net::dump::dump;
use crate::net::error::NetError;
use crate::net::kernel::Links;
use crate::net::layout;

/// An Ethernet interface on which an address is announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Uplink {
    pub(super) link: LinkAddr,
    pub(super) mac: [u8; 6],
}

/// A unicast route of the main table.
#[derive(Debug)]
struct Route {
    destination: IpNet,
    interface: String,
    gateway: Option<IpAddr>,
    metric: u32,
}

#[derive(Debug, Default)]
pub(super) struct HostNetwork {
    links: BTreeMap<String, LinkAddr>,
    routes: Vec<Route>,
    /// The host's own addresses, excluding those of the agent's devices.
    addresses: BTreeSet<IpAddr>,
    /// The IPv4 subnet of each interface, including interfaces that are down and so have no routes.
    subnets: Vec<(IpNet, String)>,
    pub(super) devices: Links,
    /// The last known uplink of each external address. It is needed because network managers remove the
    /// addresses of an interface that has lost its carrier.
    pub(super) last_uplinks: BTreeMap<IpAddr, String>,
}

pub(super) fn netlink_error(action: &'static str) -> impl FnOnce(rtnetlink::Error) -> NetError {
    move |error| NetError::Io {
        action,
        source: io::Error::other(error.to_string()),
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

/// Parses a route, or returns `None` unless it is a unicast route of the main table.
///
/// A default route has no destination attribute, and gets `unspecified`: `0.0.0.0` or `::`. `names` are the
/// interfaces' names by index.
fn parse_route(
    message: &RouteMessage,
    unspecified: IpAddr,
    names: &BTreeMap<usize, &String>,
) -> Option<Route> {
    let mut destination = unspecified;
    let mut index = None;
    let mut gateway = None;
    let mut metric = 0;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = ip(address)?,
            RouteAttribute::Gateway(address) => gateway = ip(address),
            RouteAttribute::Oif(value) => index = usize::try_from(*value).ok(),
            RouteAttribute::Priority(value) => metric = *value,
            _ => {}
        }
    }
    let header = &message.header;
    let is_main = header.table == RouteHeader::RT_TABLE_MAIN && header.kind == RouteType::Unicast;
    if !is_main {
        return None;
    }
    let interface: &String = names.get(&index?)?;
    Some(Route {
        destination: IpNet::new(destination, header.destination_prefix_length).ok()?,
        interface: interface.clone(),
        gateway,
        metric,
    })
}

impl HostNetwork {
    pub(super) async fn read() -> Result<Self, NetError> {
        let mut host = Self::interfaces().map_err(|errno| NetError::Io {
            action: "list the network devices",
            source: errno.into(),
        })?;
        let names: BTreeMap<usize, &String> = host
            .links
            .iter()
            .map(|(name, link)| (link.ifindex(), name))
            .collect();
        let families: [(IpAddr, RouteMessage); 2] = [
            (
                Ipv4Addr::UNSPECIFIED.into(),
                RouteMessageBuilder::<Ipv4Addr>::new().build(),
            ),
            (
                Ipv6Addr::UNSPECIFIED.into(),
                RouteMessageBuilder::<Ipv6Addr>::new().build(),
            ),
        ];
        let mut routes = Vec::new();
        for (unspecified, request) in families {
            let family = request.header.address_family;
            let messages = dump(|netlink| netlink.route().get(request).execute()).await;
            let messages: Vec<RouteMessage> = messages.map_err(netlink_error("list the routes"))?;
            // A kernel without IPv6 lists the routes of all other families instead.
            let messages = messages
                .iter()
                .filter(|message| message.header.address_family == family);
            routes.extend(messages.filter_map(|message| parse_route(message, unspecified, &names)));
        }
        host.routes = routes;
        host.devices = Links::read().map_err(NetError::io("list the network devices"))?;
        Ok(host)
    }

    fn interfaces() -> nix::Result<Self> {
        let mut host = Self::default();
        for entry in getifaddrs()? {
            // Skip the agent's own devices: they carry gateway addresses that projects choose, and these must
            // not block another project's floating IP.
            if layout::is_managed(&entry.interface_name) {
                continue;
            }
            let Some(address) = entry.address else { continue };
            let mask = entry.netmask.and_then(|mask| Some(mask.as_sockaddr_in()?.ip()));
            if let Some(local) = address.as_sockaddr_in() {
                let local = IpAddr::V4(local.ip());
                host.addresses.insert(local);
                if let Some(mask) = mask
                    && let Ok(subnet) = IpNet::with_netmask(local, mask.into())
                {
                    host.subnets.push((subnet, entry.interface_name));
                }
            } else if let Some(local) = address.as_sockaddr_in6() {
                host.addresses.insert(IpAddr::V6(local.ip()));
            } else if let Some(link) = address.as_link_addr() {
                host.links.insert(entry.interface_name, *link);
            }
        }
        Ok(host)
    }

    /// Returns the route that the kernel would choose for `address` if the hairpin did not exist. The hairpin
    /// is the veth pair into which the agent routes the node's own external addresses.
    fn route_to(&self, address: IpAddr) -> Option<&Route> {
        let routes = self
            .routes
            .iter()
            .filter(|route| !route.interface.starts_with(hairpin::PREFIX));
        routes
            .filter(|route| route.destination.contains(&address))
            .max_by_key(|route| (route.destination.prefix_len(), std::cmp::Reverse(route.metric)))
    }

    /// Whether `address` is one of the host's own addresses or gateways. Translating such an address would
    /// cut the host off.
    pub(super) fn depends_on(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || self.routes.iter().any(|route| route.gateway == Some(address))
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Returns the interface that routes `address`, or that would if it were up.
    pub(super) fn interface_for(&self, address: IpAddr) -> Option<&str> {
        // If the last uplink has no carrier, it may have lost its subnet, and the default route would lead
        // to the wrong interface. Keep that uplink, unless another interface reaches the address directly.
        if let Some(last) = self.last_uplinks.get(&address)
            && self.devices.lacks_carrier(last)
            && !self.is_neighbor(address)
        {
            return Some(last);
        }
        // Otherwise the longest prefix wins, among the interfaces' subnets and the best route.
        let subnets = self
            .subnets
            .iter()
            .filter(|(subnet, _)| subnet.contains(&address))
            .map(|(subnet, name)| (subnet, name));
        let routed = self
            .route_to(address)
            .map(|route| (&route.destination, &route.interface));
        subnets
            .chain(routed)
            .max_by_key(|(subnet, _)| subnet.prefix_len())
            .map(|(_, name)| name.as_str())
    }

    /// Whether `address` is reached without a gateway.
    pub(super) fn is_neighbor(&self, address: IpAddr) -> bool {
        self.route_to(address)
            .is_some_and(|route| route.gateway.is_none())
    }

    /// Returns the destinations of the host routes (/32 or /128) through an interface.
    pub(super) fn routed_to(&self, interface: &str) -> BTreeSet<IpAddr> {
        let routes = self.routes.iter().filter(|route| route.interface == interface);
        let destinations = routes.map(|route| route.destination);
        let host_routes = destinations.filter(|net| net.prefix_len() == net.max_prefix_len());
        host_routes.map(|net| net.addr()).collect()
    }

    /// Returns the uplink on which to announce `address`, or the reason why there is none. `interface` is the
    /// one that the address's IP pool names, if any; it overrides the routes.
    pub(super) fn uplink(&self, address: IpAddr, interface: Option<&str>) -> Result<Uplink, String> {
        let routed = self.interface_for(address);
        let name = interface
            .or(routed)
            .ok_or("the node has no route to it, and its pool names no interface")?;
        if self.devices.lacks_carrier(name) {
            return Err(format!("`{name}` has no carrier"));
        }
        let ethernet_address_bytes = 6;
        if let Some(&link) = self.links.get(name)
            && link.halen() == ethernet_address_bytes
            && let Some(mac) = link.addr()
        {
            return Ok(Uplink { link, mac });
        }
        Err(format!("the node has no Ethernet interface `{name}`"))
    }
}
