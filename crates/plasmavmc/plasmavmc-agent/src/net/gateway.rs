//! Assigns the gateway's address to a tap device.
//!
//! A project chooses the addresses of its network, and they may collide with those of a real host. A private
//! network's gateway is therefore a local address only in that network's routing table, and never in the
//! kernel's table `local`, which is consulted first for every packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::errno::Errno;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::{Error, Handle, RouteMessageBuilder};

use super::kernel::{Fact, LOCAL_TABLE};
use super::layout::{SHARED_NETWORK, mark};

/// Returns the kernel state that [`assign`] establishes. The kernel adds the address to the table `local`
/// again whenever the tap comes up.
pub(super) fn facts(tap: &str, network: u16, gateway: IpAddr) -> Vec<Fact> {
    let mut facts = vec![Fact::Address(tap.to_owned(), gateway)];
    if network != SHARED_NETWORK {
        facts.extend([
            // A private network's mark is also the number of its routing table.
            Fact::Route(mark(network), gateway.into(), tap.to_owned()),
            Fact::NotLocal(tap.to_owned(), gateway),
        ]);
    }
    facts
}

/// Assigns the IPv4 gateway address to a tap. The network's routing rule must already exist, because without
/// any rule the kernel treats `local` and `main` as one table.
pub(super) async fn assign(
    netlink: &Handle,
    tap_index: u32,
    network: u16,
    gateway: Ipv4Addr,
) -> Result<(), Error> {
    let request_with_prefix = |prefix| {
        netlink
            .address()
            .add(tap_index, IpAddr::V4(gateway), prefix)
            .replace()
    };
    let mut slash_32 = request_with_prefix(32);
    if network == SHARED_NETWORK {
        return slash_32.execute().await;
    }

    // Older agents assign the address as a /32, and rely on the kernel to add its local route. The kernel
    // does that only for a new address. This agent therefore assigns a /31 and deletes any /32, so that the
    // /32 is new again after a downgrade.
    let mut slash_31 = request_with_prefix(31);
    let attributes = &mut slash_31.message_mut().attributes;
    attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
    attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));

    // Make the gateway local in the network's own table. The metric keeps the routes of different taps apart.
    let route = || RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(gateway, 32);
    let private_route = local_route(route(), tap_index)
        .table_id(mark(network))
        .priority(tap_index);
    netlink
        .route()
        .add(private_route.build())
        .replace()
        .execute()
        .await?;

    // ARP, DHCP and NAT need the address on the tap. Assigning it makes the kernel add a route to the table
    // `local`, which must never take effect. A `throw` route hides that route until it has been deleted.
    let throw_route = route().kind(RouteType::Throw).table_id(LOCAL_TABLE).build();
    ignore_errno(
        Errno::EEXIST,
        netlink.route().add(throw_route.clone()).execute().await,
    )?;
    let assign_result = async {
        slash_31.execute().await?;
        let deletion = netlink.address().del(slash_32.message_mut().clone());
        ignore_errno(Errno::EADDRNOTAVAIL, deletion.execute().await)
    }
    .await;

    // Clean up even if the assignment has failed.
    let kernel_route = local_route(route(), tap_index)
        .table_id(LOCAL_TABLE)
        .protocol(RouteProtocol::Kernel);
    delete(netlink, kernel_route.build()).await?;
    delete(netlink, throw_route).await?;
    assign_result
}

/// Assigns the IPv6 gateway address to a tap. A private network's gateway gets only a route, and the agent
/// answers neighbor solicitations for it.
pub(super) async fn assign6(
    netlink: &Handle,
    tap_index: u32,
    network: u16,
    gateway: Ipv6Addr,
) -> Result<(), Error> {
    let mut address = netlink.address().add(tap_index, gateway.into(), 128).replace();
    address.message_mut().header.flags = AddressHeaderFlags::Nodad;
    if network == SHARED_NETWORK {
        return address.execute().await;
    }
    let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(gateway, 128);
    let private_route = local_route(route, tap_index)
        .table_id(mark(network))
        .priority(tap_index);
    netlink
        .route()
        .add(private_route.build())
        .replace()
        .execute()
        .await?;
    // Remove the address that an older agent may have assigned to the tap of a running guest.
    let deletion = netlink.address().del(address.message_mut().clone());
    ignore_errno(Errno::EADDRNOTAVAIL, deletion.execute().await)
}

fn local_route<T>(route: RouteMessageBuilder<T>, tap_index: u32) -> RouteMessageBuilder<T> {
    route
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .output_interface(tap_index)
}

async fn delete(netlink: &Handle, route: RouteMessage) -> Result<(), Error> {
    ignore_errno(Errno::ESRCH, netlink.route().del(route).execute().await)
}

fn ignore_errno(errno: Errno, result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::NetlinkError(error)) if Errno::from_raw(-error.raw_code()) == errno => Ok(()),
        other => other,
    }
}
