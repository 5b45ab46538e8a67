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
            Fact::Route(mark(network), gateway.into(), tap.to_owned()),
            Fact::NotLocal(tap.to_owned(), gateway),
        ]);
    }
    facts
}

/// Assigns the IPv4 gateway address to a tap. The network's routing rule must already exist, because without
/// any rule the kernel treats `local` and `main` as one table.
pub(super) async fn assign(netlink: &Handle, tap: u32, network: u16, gateway: Ipv4Addr) -> Result<(), Error> {
    let [mut host_address, mut address] =
        [32, 31].map(|prefix| netlink.address().add(tap, IpAddr::V4(gateway), prefix).replace());
    if network == SHARED_NETWORK {
        return host_address.execute().await;
    }
    // Older agents assign the address as a /32, so this one uses a /31. After a rollback the /32 must be a
    // new address, or the older agent would not get its local route back.
    let attributes = &mut address.message_mut().attributes;
    attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
    attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));
    let route = || RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(gateway, 32);
    let private_route = local_route(route(), tap).table_id(mark(network)).priority(tap);
    netlink
        .route()
        .add(private_route.build())
        .replace()
        .execute()
        .await?;
    // ARP, DHCP and NAT need the address on the tap, and the kernel then appends a local route. Until that is
    // deleted, a `throw` route hides it.
    let throw_route = route().kind(RouteType::Throw).table_id(LOCAL_TABLE).build();
    ignore_errno(
        Errno::EEXIST,
        netlink.route().add(throw_route.clone()).execute().await,
    )?;
    let assign_result = async {
        address.execute().await?;
        let deletion = netlink.address().del(host_address.message_mut().clone());
        ignore_errno(Errno::EADDRNOTAVAIL, deletion.execute().await)
    }
    .await;
    let kernel_route = local_route(route(), tap)
        .table_id(LOCAL_TABLE)
        .protocol(RouteProtocol::Kernel);
    delete(netlink, kernel_route.build()).await?;
    delete(netlink, throw_route).await.and(assign_result)
}

/// Assigns the IPv6 gateway address to a tap. A private network's gateway gets only a route, and the agent
/// answers neighbor solicitations for it.
pub(super) async fn assign6(
    netlink: &Handle,
    tap: u32,
    network: u16,
    gateway: Ipv6Addr,
) -> Result<(), Error> {
    let mut address = netlink.address().add(tap, gateway.into(), 128).replace();
    address.message_mut().header.flags = AddressHeaderFlags::Nodad;
    if network == SHARED_NETWORK {
        return address.execute().await;
    }
    let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(gateway, 128);
    let private_route = local_route(route, tap).table_id(mark(network)).priority(tap);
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

fn local_route<T>(route: RouteMessageBuilder<T>, tap: u32) -> RouteMessageBuilder<T> {
    route
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .output_interface(tap)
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
