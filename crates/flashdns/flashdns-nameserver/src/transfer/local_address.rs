//! Chooses the source address of NOTIFY messages and transfer requests. Other servers know this server by its
//! service address, which may differ from the address that the routing table picks.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use crate::{
    config::FlashDnsConfig,
    network::{DNS_PORT, covers},
};

#[derive(Debug)]
pub struct LocalAddresses {
    /// The source addresses that the configuration sets explicitly.
    configured: Vec<IpAddr>,
    listeners: Vec<SocketAddr>,
    /// The service addresses in order of preference: the public addresses, then the listeners' addresses.
    service: [Vec<IpAddr>; 2],
}

/// Returns a UDP socket that is connected to `peer`. Without `source`, the routing table picks the source
/// address.
pub(super) fn connect_udp(source: Option<IpAddr>, peer: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if peer.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((source.unwrap_or(any), 0))?;
    socket.connect(peer)?;
    Ok(socket)
}

/// Returns whether the address is assigned to this host. Sends no packets.
pub(crate) fn is_local(address: IpAddr) -> bool {
    connect_udp(Some(address), (address, DNS_PORT).into()).is_ok()
}

/// Returns the address that packets to `peer` would be sent from, or `None` if they cannot be sent.
fn effective_source(source: Option<IpAddr>, peer: SocketAddr) -> Option<IpAddr> {
    let socket = connect_udp(source, peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

impl LocalAddresses {
    pub fn new(config: &FlashDnsConfig) -> Self {
        let listening = config
            .listen_dns
            .iter()
            .map(SocketAddr::ip)
            .filter(|address| !address.is_unspecified());
        Self {
            listeners: config.listen_dns.clone(),
            configured: config.transfers.source_addresses.clone(),
            service: [config.public_addresses.clone(), listening.collect()],
        }
    }

    /// Returns whether the address is one at which this server is reached.
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        if self.service.iter().any(|list| list.contains(&address)) {
            return true;
        }
        let has_wildcard_listener = self
            .listeners
            .iter()
            .any(|listener| covers(*listener, (address, DNS_PORT).into()));
        has_wildcard_listener && is_local(address)
    }

    /// Returns the one or two source addresses to try for a peer, in order. `None` stands for the address
    /// that the routing table picks.
    ///
    /// A configured source address is the only choice. Otherwise a service address comes first, and the
    /// routing table's choice is the fallback, because the peer may allow only the host's own address.
    ///
    /// Sends no packets. Nothing is cached, so the result follows a virtual address when it moves.
    pub(super) fn sources_for(&self, peer: SocketAddr) -> Vec<Option<IpAddr>> {
        let routed = effective_source(None, peer);
        // Prefers the routing table's choice if the list has it, and otherwise takes the first usable
        // address.
        let choose = |list: &[IpAddr]| {
            if routed.is_some_and(|routed| list.contains(&routed)) {
                return routed;
            }
            let is_usable = |address: &IpAddr| {
                address.is_ipv4() == peer.is_ipv4()
                    && address.is_loopback() == peer.ip().is_loopback()
                    && effective_source(Some(*address), peer).is_some()
            };
            list.iter().copied().find(is_usable)
        };
        if let Some(configured) = choose(&self.configured) {
            return vec![Some(configured)];
        }
        match self.service.iter().find_map(|list| choose(list)) {
            Some(service) if Some(service) != routed => vec![Some(service), None],
            _ => vec![None],
        }
    }
}
