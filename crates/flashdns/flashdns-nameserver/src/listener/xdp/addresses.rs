//! Decides for which addresses AF_XDP answers on an interface.
//!
//! It answers only for addresses that the host has, so traffic that the host routes is left alone, and a standby
//! does not answer for a virtual address. They must be on the interface itself, or on the loopback interface, where
//! anycast addresses usually are. An address of a VLAN is left to the sockets, because the driver may remove the tag
//! before the filter sees it, and the response would then lack it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
};

use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags, sys::socket::SockaddrStorage};

use crate::{
    listener::datagram::{LocalAddress, ReplySocket},
    network::covers,
};

/// A UDP socket with the address that it is bound to.
pub(super) struct Listener {
    address: SocketAddr,
    socket: Arc<UdpSocket>,
}

impl Listener {
    pub(super) fn new(socket: Arc<UdpSocket>) -> io::Result<Self> {
        let address = socket.local_addr()?;
        Ok(Self { address, socket })
    }

    /// Returns the destination and the means to reply from it, if this listener serves `ip`.
    fn serve(&self, ip: IpAddr) -> Option<(SocketAddr, ReplySocket)> {
        let destination = SocketAddr::new(ip, self.address.port());
        let is_wildcard = covers(self.address, destination);
        if !is_wildcard && self.address.ip() != ip {
            return None;
        }
        let reply_socket = ReplySocket {
            socket: self.socket.clone(),
            local: is_wildcard.then(|| LocalAddress::routed(ip)),
        };
        Some((destination, reply_socket))
    }
}

#[derive(Default)]
pub(super) struct HostAddresses {
    /// The interface's own. Frames for other hosts also arrive if it is promiscuous.
    pub(super) mac: [u8; 6],
    /// The served destinations, each with the socket for responses that are sent later.
    served: BTreeMap<SocketAddr, ReplySocket>,
    /// The addresses of all interfaces, and their broadcast addresses.
    own: BTreeSet<IpAddr>,
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

impl HostAddresses {
    pub(super) fn read(interface: &str, listeners: &[Listener]) -> io::Result<Self> {
        let mut addresses = Self::default();
        for entry in getifaddrs()? {
            if entry.interface_name == interface
                && let Some(link) = entry.address.as_ref().and_then(SockaddrStorage::as_link_addr)
            {
                addresses.mac = link.addr().unwrap_or_default();
            }
            let Some(ip) = entry.address.as_ref().and_then(ip_of) else {
                continue;
            };
            addresses.own.insert(ip);
            addresses.own.extend(entry.broadcast.as_ref().and_then(ip_of));
            // An IPv4 address may have a label, as in `eth0:1`.
            let is_on_interface = entry.interface_name.split(':').next() == Some(interface);
            let is_on_loopback = entry.flags.contains(InterfaceFlags::IFF_LOOPBACK);
            if (is_on_interface || is_on_loopback) && !ip.is_loopback() {
                let served = listeners.iter().filter_map(|listener| listener.serve(ip));
                addresses.served.extend(served);
            }
        }
        Ok(addresses)
    }

    pub(super) fn destinations(&self) -> BTreeSet<SocketAddr> {
        self.served.keys().copied().collect()
    }

    /// Returns the socket for a datagram's later responses, or `None` if the datagram must be dropped. One that
    /// claims to come from this host is forged, and access lists may trust that address.
    pub(super) fn admit(&self, source: IpAddr, destination: SocketAddr) -> Option<&ReplySocket> {
        if self.own.contains(&source) {
            return None;
        }
        self.served.get(&destination)
    }
}
