//! The interface that has a machine's own address, and secondary addresses on it that expire.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};
use rtnetlink::{AddressAddRequest, Handle};

/// Why an address cannot be used on a link.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("no interface has this machine's address {0}")]
    NoInterface(IpAddr),
    #[error("{address} is not a host address in {subnet}, the subnet of `{device}`")]
    OutsideSubnet {
        address: IpAddr,
        subnet: IpNet,
        device: String,
    },
    #[error("{address} is already an address of this machine's `{device}`")]
    AlreadyLocal { address: IpAddr, device: String },
    #[error("another host uses {0}")]
    InUse(IpAddr),
    #[error("adding an address to an interface needs root, with CAP_NET_ADMIN and CAP_NET_RAW")]
    NotPermitted,
    #[error("cannot read or change the addresses of the interfaces")]
    Io(#[source] io::Error),
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::PermissionDenied => Self::NotPermitted,
            _ => Self::Io(error),
        }
    }
}

/// An interface of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    device: String,
    pub(crate) index: u32,
    subnet: IpNet,
}

impl Link {
    /// Finds the interface that has `own_address`, and checks that its neighbors can reach `secondary_address`
    /// there without a router.
    pub fn find(own_address: IpAddr, secondary_address: IpAddr) -> Result<Self, LinkError> {
        let mut entries = getifaddrs().map_err(io::Error::from)?;
        let entry = entries.find(|entry| ip_of(entry.address) == Some(own_address));
        let entry = entry.ok_or(LinkError::NoInterface(own_address))?;
        let subnet = ip_of(entry.netmask).and_then(|mask| IpNet::with_netmask(own_address, mask).ok());
        let subnet = subnet.unwrap_or_else(|| own_address.into()).trunc();

        // An address with a label is listed as `DEVICE:LABEL`.
        let mut device = entry.interface_name;
        device.truncate(device.find(':').unwrap_or(device.len()));
        if !is_host_in(subnet, secondary_address) {
            return Err(LinkError::OutsideSubnet {
                address: secondary_address,
                subnet,
                device,
            });
        }
        let index = if_nametoindex(device.as_str()).map_err(io::Error::from)?;
        Ok(Self {
            device,
            index,
            subnet,
        })
    }

    /// The name of the interface.
    #[must_use]
    pub fn device(&self) -> &str {
        &self.device
    }

    /// Adds `address`, or restarts its lifetime. The kernel removes it up to a second after `lifetime_s`.
    ///
    /// The address has no subnet and is deprecated, so the machine's own connections never use it as their
    /// source.
    pub async fn add_expiring(&self, address: IpAddr, lifetime_s: u32) -> Result<(), LinkError> {
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = lifetime_s;
        lifetimes.ifa_preferred = 0;

        let (connection, netlink, _) = rtnetlink::new_connection()?;
        let mut request = self.add_request(&netlink, address).replace();
        let message = request.message_mut();
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        if address.is_ipv6() {
            // Without duplicate address detection, the address can be bound at once.
            message.header.flags = AddressHeaderFlags::Nodad;
        }
        Ok(complete(connection, request.execute()).await?)
    }

    /// Removes an address that [`Self::add_expiring`] has added, unless it has expired.
    pub async fn remove(&self, address: IpAddr) -> Result<(), LinkError> {
        let (connection, netlink, _) = rtnetlink::new_connection()?;
        let message = self.add_request(&netlink, address).message_mut().clone();
        match complete(connection, netlink.address().del(message).execute()).await {
            Err(error) if error.raw_os_error() == Some(Errno::EADDRNOTAVAIL as i32) => Ok(()),
            result => Ok(result?),
        }
    }

    fn add_request(&self, netlink: &Handle, address: IpAddr) -> AddressAddRequest {
        netlink
            .address()
            .add(self.index, address, self.subnet.max_prefix_len())
    }
}

/// Drives a netlink connection until its one request has finished.
pub(crate) async fn complete<T>(
    connection: impl Future<Output = ()>,
    request: impl Future<Output = Result<T, rtnetlink::Error>>,
) -> io::Result<T> {
    let result = tokio::select! {
        result = request => result,
        () = connection => return Err(io::ErrorKind::BrokenPipe.into()),
    };
    result.map_err(|error| match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    })
}

pub(crate) fn ip_of(address: Option<SockaddrStorage>) -> Option<IpAddr> {
    let address = address?;
    match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

fn is_host_in(subnet: IpNet, address: IpAddr) -> bool {
    let is_broadcast = address.is_ipv4() && address == subnet.broadcast();
    subnet.contains(&address) && address != subnet.network() && !is_broadcast
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_addresses_of_the_subnet_are_accepted() {
        let own_address = "127.0.0.1".parse().unwrap();
        let find = |address: &str| Link::find(own_address, address.parse().unwrap());
        assert_eq!(find("127.0.0.9").unwrap().device(), "lo");
        for address in ["128.0.0.9", "127.0.0.0", "127.255.255.255", "fd00::9"] {
            let result = find(address);
            assert!(
                matches!(result, Err(LinkError::OutsideSubnet { .. })),
                "{address}"
            );
        }
    }
}
