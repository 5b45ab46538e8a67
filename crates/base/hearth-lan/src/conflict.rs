//! Finds out whether an address is in use, before this machine adds it.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use futures::TryStreamExt;
use nix::ifaddrs::getifaddrs;
use rtnetlink::Handle;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};

use crate::link::{Link, LinkError, complete, ip_of};

/// How long a neighbor may take to respond.
const RESPONSE_TIME: Duration = Duration::from_millis(400);
const DISCARD_PORT: u16 = 9;

/// Fails if an interface of this machine has `address`.
pub fn check_not_local(address: IpAddr) -> Result<(), LinkError> {
    let mut entries = getifaddrs().map_err(io::Error::from)?;
    match entries.find(|entry| ip_of(entry.address) == Some(address)) {
        Some(entry) => Err(LinkError::AlreadyLocal {
            address,
            device: entry.interface_name,
        }),
        None => Ok(()),
    }
}

impl Link {
    /// Fails if this machine has `address`, or if a neighbor responds for it to ARP or neighbor discovery.
    pub async fn check_unused(&self, own_address: IpAddr, address: IpAddr) -> Result<(), LinkError> {
        check_not_local(address)?;
        let (connection, netlink, _) = rtnetlink::new_connection()?;
        let probe = async {
            // A cached entry may be that of the previous holder.
            if let Some(cached) = self.neighbor(&netlink, address).await? {
                // The entry may have expired meanwhile.
                let _ = netlink.neighbours().del(cached).execute().await;
            }
            // Any packet makes the kernel resolve the address. One that a firewall refuses finds no neighbor.
            let _ = UdpSocket::bind((own_address, 0))
                .and_then(|socket| socket.send_to(&[], (address, DISCARD_PORT)));
            tokio::time::sleep(RESPONSE_TIME).await;
            self.neighbor(&netlink, address).await
        };
        match complete(connection, probe).await? {
            Some(entry) if entry.header.state == NeighbourState::Reachable => Err(LinkError::InUse(address)),
            _ => Ok(()),
        }
    }

    async fn neighbor(
        &self,
        netlink: &Handle,
        address: IpAddr,
    ) -> Result<Option<NeighbourMessage>, rtnetlink::Error> {
        let destination = NeighbourAttribute::Destination(match address {
            IpAddr::V4(address) => NeighbourAddress::Inet(address),
            IpAddr::V6(address) => NeighbourAddress::Inet6(address),
        });
        let entries: Vec<NeighbourMessage> = netlink.neighbours().get().execute().try_collect().await?;
        let mut on_link = entries
            .into_iter()
            .filter(|entry| entry.header.ifindex == self.index);
        Ok(on_link.find(|entry| entry.attributes.contains(&destination)))
    }
}
