//! IPv6 between nodes. Each subnet is routed to the device that connects the nodes, and on that device every
//! node answers neighbor solicitations for its own guests (proxy NDP).

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use futures::TryStreamExt;
use plasmavmc_core::Subnet6;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::net_error;
use crate::net::error::NetError;

/// The protocol number that tags the agent's routes and proxy entries, so that it can find those of a
/// previous agent process.
const AGENT_PROTOCOL: RouteProtocol = RouteProtocol::Other(72);

/// The routes and proxy entries of a node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Peers {
    /// Subnets, with the index of their device and their routing table.
    pub(super) routes: BTreeSet<(Subnet6, u32, u32)>,
    /// Addresses of the node's guests, with the index of the device.
    pub(super) proxies: BTreeSet<(Ipv6Addr, u32)>,
}

fn route_key(route: &RouteMessage) -> (Subnet6, u32, u32) {
    let mut network = Ipv6Addr::UNSPECIFIED;
    let mut device = 0;
    let mut table = route.header.table.into();
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => network = *address,
            RouteAttribute::Oif(index) => device = *index,
            RouteAttribute::Table(id) => table = *id,
            _ => {}
        }
    }
    (Subnet6::of(network), device, table)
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
    /// `keep_unlisted` is set because inherited guests may still need them.
    pub(super) async fn apply(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), NetError> {
        self.apply_routes(netlink, keep_unlisted)
            .await
            .map_err(net_error("route IPv6 to other nodes"))?;
        self.apply_proxies(netlink, keep_unlisted)
            .await
            .map_err(net_error("answer neighbor solicitations for guests"))
    }

    async fn apply_routes(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), rtnetlink::Error> {
        let existing = netlink
            .route()
            .get(RouteMessageBuilder::<Ipv6Addr>::new().build())
            .execute();
        let existing: Vec<RouteMessage> = existing.try_collect().await?;
        let mut missing = self.routes.clone();
        let route = |(subnet, device, table): (Subnet6, u32, u32)| {
            RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(subnet.network(), Subnet6::PREFIX_LENGTH)
                .output_interface(device)
                .table_id(table)
                .protocol(AGENT_PROTOCOL)
                .build()
        };
        let is_ours = |route: &&RouteMessage| {
            route.header.protocol == AGENT_PROTOCOL && route.header.address_family == AddressFamily::Inet6
        };
        let present: Vec<_> = existing.iter().filter(is_ours).map(route_key).collect();
        for key in present {
            let is_listed = missing.remove(&key);
            if !is_listed && !keep_unlisted {
                netlink.route().del(route(key)).execute().await?;
            }
        }
        for key in missing {
            netlink.route().add(route(key)).replace().execute().await?;
        }
        Ok(())
    }

    async fn apply_proxies(&self, netlink: &Handle, keep_unlisted: bool) -> Result<(), rtnetlink::Error> {
        let existing = netlink
            .neighbours()
            .get()
            .proxies()
            .set_address_family(AddressFamily::Inet6);
        let existing: Vec<NeighbourMessage> = existing.execute().try_collect().await?;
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
