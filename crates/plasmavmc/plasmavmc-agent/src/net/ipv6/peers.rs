//! IPv6 between nodes. Each subnet is routed to the device that connects the nodes, and on that device every
//! node answers neighbor solicitations for its own guests (proxy NDP).

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use plasmavmc_core::Subnet6;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::net_error;
use crate::net::dump::dump;
use crate::net::error::NetError;

/// The protocol number that tags the agent's routes and proxy entries, so that it can find those of a
/// previous agent process.
const AGENT_PROTOCOL: RouteProtocol = RouteProtocol::Other(72);

/// The routes and proxy entries of a node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Peers {
    pub(super) routes: BTreeSet<SubnetRoute>,
    /// Addresses of the node's guests, with the index of the device.
    pub(super) proxies: BTreeSet<(Ipv6Addr, u32)>,
}

/// A route for a guest subnet to the device that connects the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SubnetRoute {
    pub(super) subnet: Subnet6,
    pub(super) device_index: u32,
    pub(super) table: u32,
}

impl SubnetRoute {
    fn to_message(self) -> RouteMessage {
        RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(self.subnet.network(), Subnet6::PREFIX_LENGTH)
            .output_interface(self.device_index)
            .table_id(self.table)
            .protocol(AGENT_PROTOCOL)
            .build()
    }
}

fn parse_route(route: &RouteMessage) -> SubnetRoute {
    let mut network = Ipv6Addr::UNSPECIFIED;
    let mut device_index = 0;
    let mut table = route.header.table.into();
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => network = *address,
            RouteAttribute::Oif(index) => device_index = *index,
            RouteAttribute::Table(id) => table = *id,
            _ => {}
        }
    }
    SubnetRoute {
        subnet: Subnet6::of(network),
        device_index,
        table,
    }
}

fn proxy_key(proxy: &NeighbourMessage) -> Option<(Ipv6Addr, u32)> {
    proxy.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
            Some((*address, proxy.header.ifindex))
        }
        _ => None,
    })
}

impl Peers {
    /// Adds the missing routes and proxy entries to the kernel. The agent's other entries are deleted, unless
    /// `keep_unlisted` is set because guests that an earlier agent process attached may still need them.
    pub(super) async fn apply(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), NetError> {
        self.apply_routes(netlink, keep_unlisted)
            .await
            .map_err(net_error("route IPv6 to other nodes"))?;
        self.apply_proxies(netlink, keep_unlisted)
            .await
            .map_err(net_error("answer neighbor solicitations for guests"))
    }

    async fn apply_routes(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), rtnetlink::Error> {
        let request = RouteMessageBuilder::<Ipv6Addr>::new().build();
        let existing: Vec<RouteMessage> = dump(|netlink| netlink.route().get(request).execute()).await?;
        let mut missing = self.routes.clone();
        let is_ours = |route: &&RouteMessage| {
            route.header.protocol == AGENT_PROTOCOL && route.header.address_family == AddressFamily::Inet6
        };
        let present: Vec<SubnetRoute> = existing.iter().filter(is_ours).map(parse_route).collect();
        for route in present {
            let is_listed = missing.remove(&route);
            if !is_listed && !keep_unlisted {
                netlink.route().del(route.to_message()).execute().await?;
            }
        }
        for route in missing {
            netlink
                .route()
                .add(route.to_message())
                .replace()
                .execute()
                .await?;
        }
        Ok(())
    }

    async fn apply_proxies(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), rtnetlink::Error> {
        let list_proxies = |netlink: Handle| {
            let request = netlink.neighbours().get().proxies();
            request.set_address_family(AddressFamily::Inet6).execute()
        };
        let existing: Vec<NeighbourMessage> = dump(list_proxies).await?;
        let mut missing = self.proxies.clone();
        for proxy in existing {
            let is_ours = proxy
                .attributes
                .contains(&NeighbourAttribute::Protocol(AGENT_PROTOCOL));
            if !is_ours {
                continue;
            }
            let is_listed = proxy_key(&proxy).is_some_and(|key| missing.remove(&key));
            if !is_listed && !keep_unlisted {
                netlink.neighbours().del(proxy).execute().await?;
            }
        }
        for (address, device) in missing {
            let mut request = netlink
                .neighbours()
                .add(device, address.into())
                .flags(NeighbourFlags::Proxy);
            request
                .message_mut()
                .attributes
                .push(NeighbourAttribute::Protocol(AGENT_PROTOCOL));
            request.replace().execute().await?;
        }
        Ok(())
    }
}
