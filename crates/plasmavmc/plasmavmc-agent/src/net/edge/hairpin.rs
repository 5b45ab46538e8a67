//! A veth pair through which the node and its guests reach the node's own external addresses.
//!
//! These addresses are routed into one end of the pair. On the way in, a packet is treated like any packet
//! that leaves the node; on the way out of the other end, like any packet from outside. Security groups and
//! private networks therefore need no special case for it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::address::AddressScope;
use rtnetlink::packet_route::route::{RouteMessage, RouteScope};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use sha2::{Digest, Sha256};

use super::network::{HostNetwork, netlink_error};
use crate::net::error::NetError;
use crate::net::host::forwarding_setting;
use crate::net::sysctl::write_sysctl;

pub(super) const PREFIX: &str = crate::net::layout::HAIRPIN_PREFIX;
/// The MAC address of both ends. They share it because a device with ARP disabled sends frames to its own MAC
/// address.
const MAC: [u8; 6] = [0x02, 0x48, 0x48, 0x48, 0x48, 0x48];
/// The exit's address. It is never used, but the loose reverse-path filter drops every packet on a device
/// without an address.
const EXIT_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 72, 72);
/// The largest MTU of a guest.
const MTU: u32 = 9000;
/// Route metric. It is not 0, so that the administrator's routes are not replaced.
const METRIC: u32 = 72;

#[derive(Debug, Clone)]
pub(super) struct Hairpin {
    /// The end that packets are routed into.
    pub(super) entry: String,
    /// The end that packets come out of.
    pub(super) exit: String,
}

fn route(address: IpAddr, index: u32) -> RouteMessage {
    match address {
        IpAddr::V4(address) => {
            let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(address, 32);
            route
                .scope(RouteScope::Link)
                .output_interface(index)
                .priority(METRIC)
                .build()
        }
        IpAddr::V6(address) => {
            let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128);
            route.output_interface(index).priority(METRIC).build()
        }
    }
}

fn index(device: &str) -> Result<u32, NetError> {
    if_nametoindex(device).map_err(|errno| NetError::Io {
        action: "find the hairpin device",
        source: io::Error::from(errno),
    })
}

impl Hairpin {
    pub(super) fn of(node: &str) -> Self {
        let digest = hex::encode(Sha256::digest(node));
        Self {
            entry: format!("{PREFIX}{digest:.8}a"),
            exit: format!("{PREFIX}{digest:.8}b"),
        }
    }

    /// Routes exactly these addresses into the pair. The pair is deleted if there are none.
    pub(super) async fn set(
        &self,
        netlink: &Handle,
        host: &HostNetwork,
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<(), NetError> {
        if addresses.is_empty() {
            return self.remove(netlink).await;
        }
        let routed = host.routed_to(&self.entry);
        let is_missing_or_broken = routed.is_empty()
            || host.devices.lacks_carrier(&self.exit)
            || !host.has_address(EXIT_ADDRESS.into());
        if is_missing_or_broken {
            self.create(netlink).await?;
        }
        for device in [&self.entry, &self.exit] {
            write_sysctl(&forwarding_setting(device), "1")?;
        }
        // Packets that come out of the exit have source addresses that are routed to the entry, so the strict
        // reverse-path filter would drop them. Loose mode on the device overrides a strict `all` setting.
        write_sysctl(&format!("net/ipv4/conf/{}/rp_filter", self.exit), "2")?;

        let entry = index(&self.entry)?;
        for address in addresses.difference(&routed) {
            let added = netlink
                .route()
                .add(route(*address, entry))
                .replace()
                .execute()
                .await;
            added.map_err(netlink_error("route an external address"))?;
        }
        for address in routed.difference(addresses) {
            let deleted = netlink.route().del(route(*address, entry)).execute().await;
            deleted.map_err(netlink_error("delete the route of an external address"))?;
        }
        Ok(())
    }

    /// Creates the pair if it is missing, and configures both ends.
    async fn create(&self, netlink: &Handle) -> Result<(), NetError> {
        if index(&self.entry).is_err() {
            let added = netlink
                .link()
                .add(LinkVeth::new(&self.entry, &self.exit).build())
                .execute()
                .await;
            added.map_err(netlink_error("create the hairpin device"))?;
        }
        let mut address = netlink
            .address()
            .add(index(&self.exit)?, EXIT_ADDRESS.into(), 32)
            .replace();
        address.message_mut().header.scope = AddressScope::Host;
        address
            .execute()
            .await
            .map_err(netlink_error("assign an address to the hairpin device"))?;
        for device in [&self.exit, &self.entry] {
            let link = LinkUnspec::new_with_index(index(device)?).address(MAC.to_vec());
            let set = netlink
                .link()
                .set(link.mtu(MTU).arp(false).up().build())
                .execute()
                .await;
            set.map_err(netlink_error("bring up the hairpin device"))?;
        }
        Ok(())
    }

    pub(super) async fn remove(&self, netlink: &Handle) -> Result<(), NetError> {
        let Ok(entry) = index(&self.entry) else {
            return Ok(());
        };
        let deleted = netlink.link().del(entry).execute().await;
        deleted.map_err(netlink_error("delete the hairpin device"))
    }
}
