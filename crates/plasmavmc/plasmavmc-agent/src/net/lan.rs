//! Connects guests and hosts across the cluster's LAN.
//!
//! Each host routes the guests' address range to the LAN interface and answers ARP there for its own guests
//! (proxy ARP), so no host needs to know where a guest runs. If the hosts share no link, a tunnel takes the
//! LAN's place. All this concerns the network that all projects share; private networks are always tunneled.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use nix::net::if_::if_indextoname;
use plasmavmc_client::agent::Overlay;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, RouteMessageBuilder};

use super::dump::dump;
use super::error::NetError;
use super::host::{GuestRoute, Host, forwarding_setting};
use super::kernel::Fact;
use super::layout::SHARED_NETWORK;
use super::{layout, overlay, wireguard};
use crate::config::LanConfig;

/// This host's interface on the cluster's LAN.
#[derive(Debug, Clone)]
pub(super) struct ClusterLink {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) prefix: u8,
    pub(super) mtu: u32,
    /// Whether the shared network is also tunneled, instead of being routed over the link.
    pub(super) tunnels_shared: bool,
    /// Whether the tunnels run inside WireGuard.
    pub(super) encrypted: bool,
}

impl ClusterLink {
    /// The device through which a network reaches the other nodes.
    pub(super) fn device(&self, network: u16) -> String {
        match network {
            SHARED_NETWORK if !self.tunnels_shared => self.name.clone(),
            network => layout::tunnel_device(network),
        }
    }
}

/// The MTU of a tap.
pub(super) const ETHERNET_MTU: u16 = 1500;

/// Returns the largest MTU, up to `requested`, at which a guest in `network` reaches other hosts without
/// fragmentation. `link` is `None` on a host that is not connected to others.
pub(super) fn guest_mtu(link: Option<&ClusterLink>, network: u16, requested: Option<u16>) -> u16 {
    let requested = requested.unwrap_or(ETHERNET_MTU);
    let Some(link) = link else { return requested };
    let overhead = if link.encrypted {
        // Inside WireGuard, VXLAN always runs over IPv6.
        wireguard::overhead(link.address) + overlay::overhead(Ipv6Addr::UNSPECIFIED.into())
    } else if network != SHARED_NETWORK || link.tunnels_shared {
        overlay::overhead(link.address)
    } else {
        0
    };
    u16::try_from(link.mtu.saturating_sub(overhead)).map_or(requested, |mtu| mtu.min(requested))
}

async fn link_mtu(netlink: &Handle, index: u32) -> Result<u32, NetError> {
    let link = netlink.link().get().match_index(index).execute().try_next().await;
    let link = link.map_err(|error| netlink_error("read the MTU of an interface", error))?;
    let mtu = link
        .iter()
        .flat_map(|link| &link.attributes)
        .find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(*mtu),
            _ => None,
        });
    Ok(mtu.unwrap_or_else(|| ETHERNET_MTU.into()))
}

fn netlink_error(action: &'static str, source: impl std::error::Error) -> NetError {
    NetError::Io {
        action,
        source: std::io::Error::other(source.to_string()),
    }
}

/// Finds the interface that has `address`.
async fn find_interface(netlink: &Handle, address: IpAddr) -> Result<ClusterLink, NetError> {
    let addresses = dump(|netlink| netlink.address().get().execute()).await;
    let addresses = addresses.map_err(|error| netlink_error("list this machine's addresses", error))?;
    for message in addresses {
        let is_match = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Address(candidate) | AddressAttribute::Local(candidate) => {
                *candidate == address
            }
            _ => false,
        };
        if message.attributes.iter().any(is_match) {
            let index = message.header.index;
            let name = if_indextoname(index)
                .map_err(|error| netlink_error("find the name of an interface", error))?;
            let name = name.to_string_lossy().into_owned();
            // Skip tunnel devices, which have the same address as the link.
            if !name.starts_with(layout::TUNNEL_PREFIX) {
                let mtu = link_mtu(netlink, index).await?;
                return Ok(ClusterLink {
                    index,
                    name,
                    address,
                    prefix: message.header.prefix_len,
                    mtu,
                    tunnels_shared: false,
                    encrypted: false,
                });
            }
        }
    }
    Err(NetError::Invalid(format!(
        "no interface of this machine has the address {address} of `[agent.lan]`"
    )))
}

/// Returns the sysctl settings for a device on which the node answers ARP for its guests.
pub(super) fn settings(device: &str) -> Vec<(String, &'static str)> {
    vec![
        (forwarding_setting(device), "1"),
        (format!("net/ipv4/conf/{device}/proxy_arp"), "1"),
        // Otherwise the kernel waits up to a second before it answers as a proxy.
        (format!("net/ipv4/neigh/{device}/proxy_delay"), "0"),
        // A tunnel has a smaller MTU, and "fragmentation needed" must find the routing table of the sender's
        // private network.
        ("net/ipv4/fwmark_reflect".to_owned(), "1"),
    ]
}

/// Returns the kernel state that [`join`] requires or establishes.
pub(super) fn facts(link: &ClusterLink, lan: &LanConfig) -> Vec<Fact> {
    let mut facts = vec![
        Fact::Up(link.name.clone()),
        Fact::Address(link.name.clone(), link.address),
    ];
    facts.extend(
        settings(&link.name)
            .into_iter()
            .map(|(path, value)| Fact::Sysctl(path, value)),
    );
    if !link.tunnels_shared
        && let Ok(guests) = ipnet::IpNet::new(lan.guests.into(), lan.guests_prefix)
    {
        facts.push(Fact::Route(
            layout::table(SHARED_NETWORK),
            guests,
            link.name.clone(),
        ));
    }
    facts
}

/// Configures the LAN interface to carry guest traffic. Idempotent. `overlay` is the control plane's
/// configuration of the tunnels, if it has sent one.
pub(super) async fn join(
    netlink: &Handle,
    host: &mut Host,
    lan: &LanConfig,
    overlay: Option<&Overlay>,
) -> Result<ClusterLink, NetError> {
    let mut link = find_interface(netlink, lan.address).await?;
    link.encrypted = overlay.is_some_and(|overlay| overlay.encrypted);
    link.tunnels_shared = link.encrypted || overlay.is_some_and(|overlay| overlay.tunnel_shared);
    let name = &link.name;
    host.record_route(GuestRoute {
        network: lan.guests,
        prefix: lan.guests_prefix,
        interface: name.clone(),
    });
    host.forward_for_guests().await?;
    for (path, value) in settings(name) {
        host.set(&path, value)?;
    }
    // A tunneled shared network is routed through its tunnel device instead of the LAN interface.
    if link.tunnels_shared {
        return Ok(link);
    }
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(lan.guests, lan.guests_prefix)
        .output_interface(link.index)
        .scope(RouteScope::Link)
        .build();
    netlink
        .route()
        .add(route)
        .replace()
        .execute()
        .await
        .map_err(|error| netlink_error("route to the guests of other machines", error))?;
    Ok(link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_networks_leave_room_for_the_tunnel() {
        const PRIVATE_NETWORK: u16 = 7;
        let default_mtu = |address: &str, link_mtu, network| {
            let link = ClusterLink {
                index: 2,
                name: String::new(),
                address: address.parse().unwrap(),
                prefix: 24,
                mtu: link_mtu,
                tunnels_shared: false,
                encrypted: false,
            };
            guest_mtu(Some(&link), network, None)
        };
        // The shared network is not tunneled, so it gets the link's MTU.
        assert_eq!(default_mtu("192.0.2.1", 1500, SHARED_NETWORK), 1500);
        assert_eq!(default_mtu("192.0.2.1", 1400, SHARED_NETWORK), 1400);
        // A private network loses 50 bytes to VXLAN over IPv4, and 70 over IPv6.
        assert_eq!(default_mtu("192.0.2.1", 1500, PRIVATE_NETWORK), 1450);
        assert_eq!(default_mtu("2001:db8::1", 1500, PRIVATE_NETWORK), 1430);
        // A guest gets more than 1500 only on request.
        assert_eq!(default_mtu("192.0.2.1", 9000, PRIVATE_NETWORK), 1500);
        assert_eq!(guest_mtu(None, PRIVATE_NETWORK, None), 1500);
        assert_eq!(guest_mtu(None, PRIVATE_NETWORK, Some(9000)), 9000);
    }
}
