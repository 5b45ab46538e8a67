//! Identifies the client behind a DNS message, including clients relayed by an agent or a proxy, and limits
//! concurrency per client. The agent is the process on each node that relays the queries of its guests (VMs).

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flashdns_core::{DnsName, Guest, Transport};
use plasmavmc_dns::relay::{HeaderError, Origin, read_proxied};

use crate::network::Network;

/// Project label for guests whose project is unknown. It is not a valid project name, so it matches no
/// tenant's records.
const UNKNOWN_PROJECT_LABEL: &str = "-";

/// The first five groups of a guest's synthetic address, in the discard-only prefix `100::/64` (RFC 6666).
const GUEST_PREFIX: [u16; 5] = [0x100, 0, 0, 0, 0];

/// Returns the address that views and `allow_query` are matched against, given a [`Client::address`]: the
/// address of the VM for a guest, and otherwise the same address.
pub fn own_address(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) if v6.segments().starts_with(&GUEST_PREFIX) => {
            let [.., a, b, c, d] = v6.octets();
            IpAddr::from([a, b, c, d])
        }
        _ => address,
    }
}

/// The protocol over which a query arrived. The discriminants are dnstap's `SocketProtocol` values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Udp = 1,
    Tcp = 2,
    Dot = 3,
    Doh = 4,
}

impl Protocol {
    pub(crate) fn transport(self) -> Transport {
        match self {
            Self::Udp => Transport::Udp,
            Self::Tcp | Self::Dot | Self::Doh => Transport::Tcp,
        }
    }
}

/// The sender of a DNS query.
#[derive(Clone, Debug)]
pub struct Client {
    /// The source address of the socket or datagram.
    pub(crate) peer: SocketAddr,
    /// The address that identifies the client. A guest's messages come from its node, so a guest gets a
    /// synthetic address outside every real network.
    pub address: IpAddr,
    /// Set if the client is a guest VM. Determines which records it sees.
    pub(crate) guest: Option<Guest>,
    pub protocol: Protocol,
}

impl Client {
    pub fn new(peer: SocketAddr, protocol: Protocol) -> Self {
        Self {
            peer,
            address: peer.ip(),
            guest: None,
            protocol,
        }
    }

    /// Parses a PROXY header at the start of `bytes`. Returns the client that it names and the header's
    /// length, or `None` if there is no header or the peer is not trusted to send one.
    ///
    /// Only an agent on this host (a loopback peer) may name a guest, and only `proxies` may name other
    /// clients. Otherwise any client could pose as a guest and read another tenant's records.
    pub(crate) fn parse_proxy_header(
        &self,
        bytes: &[u8],
        domain: &DnsName,
        proxies: &[Network],
    ) -> Result<Option<(Self, usize)>, HeaderError> {
        let is_local = self.peer.ip().is_loopback();
        let is_proxy = proxies.iter().any(|proxy| proxy.contains(self.peer.ip()));
        let is_plain_dns = matches!(self.protocol, Protocol::Udp | Protocol::Tcp);
        let is_trusted = is_local || is_proxy;
        if !is_plain_dns || !is_trusted {
            return Ok(None);
        }

        // First try to read the header as an agent's, which names a guest.
        match Origin::read(bytes) {
            Ok(None) => return Ok(None),
            Ok(Some((origin, length))) if is_local => {
                let guest = self.clone().into_guest(domain, &origin);
                return Ok(Some((guest, length)));
            }
            Err(error) if !is_proxy => return Err(error),
            Ok(Some(_)) | Err(_) => {}
        }

        // The peer is a trusted proxy, so take only the client's address from its header.
        let (address, length) = read_proxied(bytes)?;
        let client = Self {
            address,
            ..self.clone()
        };
        Ok(Some((client, length)))
    }

    /// Converts the client into the guest whose query an agent has relayed.
    fn into_guest(self, domain: &DnsName, origin: &Origin) -> Self {
        let [a, b, c, d] = origin.guest.ip().octets();
        let high = u16::from_be_bytes([a, b]);
        let low = u16::from_be_bytes([c, d]);
        let project = origin
            .project
            .as_ref()
            .map_or(UNKNOWN_PROJECT_LABEL, |name| name.as_str());
        // The guest's zone is `PROJECT.domain`. If that name is too long for DNS, the guest is treated like
        // one whose project is unknown.
        let zone = domain
            .child(project)
            .or_else(|_| domain.child(UNKNOWN_PROJECT_LABEL))
            .unwrap_or_else(|_| domain.clone());
        // The synthetic address ends in the number of the guest's network and the guest's IPv4 address.
        let [p0, p1, p2, p3, p4] = GUEST_PREFIX;
        let address = Ipv6Addr::new(p0, p1, p2, p3, p4, origin.network, high, low);
        Self {
            address: address.into(),
            guest: Some(Guest {
                zone,
                network: origin.network,
            }),
            ..self
        }
    }

    /// Returns the sender of a datagram and the DNS message in it, or `None` if its PROXY header is
    /// malformed.
    pub(crate) fn from_datagram<'q>(
        peer: SocketAddr,
        datagram: &'q [u8],
        domain: &DnsName,
        proxies: &[Network],
    ) -> Option<(Self, &'q [u8])> {
        let client = Self::new(peer, Protocol::Udp);
        // A PROXY version 2 header starts with a carriage return.
        if datagram.first() != Some(&b'\r') {
            return Some((client, datagram));
        }
        match client.parse_proxy_header(datagram, domain, proxies) {
            Ok(Some((client, length))) => Some((client, datagram.get(length..)?)),
            Ok(None) => Some((client, datagram)),
            Err(_) => None,
        }
    }
}

/// Limits the number of concurrent connections or queries per client address.
#[derive(Debug)]
pub(crate) struct ClientLimiter {
    limit: usize,
    counts: Mutex<HashMap<IpAddr, usize>>,
}

/// A permit from a [`ClientLimiter`]. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct ClientPermit {
    limiter: Arc<ClientLimiter>,
    address: IpAddr,
}

impl ClientLimiter {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            counts: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires a permit. Returns `None` if the address has reached the limit.
    pub(crate) fn try_acquire(self: &Arc<Self>, address: IpAddr) -> Option<ClientPermit> {
        let mut counts = self.lock();
        let count = counts.entry(address).or_insert(0);
        if *count >= self.limit {
            return None;
        }
        *count += 1;
        Some(ClientPermit {
            limiter: self.clone(),
            address,
        })
    }
}

impl ClientPermit {
    /// Exchanges this permit for one of `address`. The old permit is released even if that fails.
    pub(crate) fn transfer_to(self, address: IpAddr) -> Option<Self> {
        self.limiter.try_acquire(address)
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_agents_may_relay_guest_queries() {
        let domain: DnsName = "h.i".parse().unwrap();
        let origin = Origin {
            project: Some("shop".parse().unwrap()),
            network: 7,
            guest: "10.20.0.5:5353".parse().unwrap(),
            gateway: [10, 20, 0, 1].into(),
        };
        let is_connection = false;
        let mut datagram = origin.header(is_connection);
        let header_length = datagram.len();
        datagram.extend(b"question");
        let read =
            |peer: &str, datagram| Client::from_datagram(peer.parse().unwrap(), datagram, &domain, &[]);

        // A header from this host names a guest.
        let (client, question) = read("127.0.0.1:9", &datagram).unwrap();
        let guest = client.guest.unwrap();
        assert_eq!(guest.zone.to_string().as_str(), "shop.h.i.");
        assert_eq!(guest.network, 7);
        assert_eq!(client.address.to_string().as_str(), "100::7:a14:5");
        assert_eq!(own_address(client.address), IpAddr::from([10, 20, 0, 5]));
        assert_eq!(question, &b"question"[..]);

        // The same header from another host is not interpreted.
        let (client, message) = read("10.77.0.5:9", &datagram).unwrap();
        assert!(client.guest.is_none());
        assert!(message.len() == datagram.len());

        // A truncated header is malformed.
        assert!(read("127.0.0.1:9", &datagram[..header_length - 1]).is_none());

        // A trusted proxy may name other clients, but not guests.
        let peer = "10.77.0.5:9".parse().unwrap();
        let proxies = ["10.77.0.0/24".parse().unwrap()];
        let (client, _) = Client::from_datagram(peer, &datagram, &domain, &proxies).unwrap();
        assert!(client.guest.is_none());

        // A peer outside the proxies' networks keeps its own address.
        let untrusted_peer: SocketAddr = "10.77.1.5:9".parse().unwrap();
        let (client, _) = Client::from_datagram(untrusted_peer, &datagram, &domain, &proxies).unwrap();
        assert_eq!(client.address, untrusted_peer.ip());

        // Even from this host, a header is accepted only on unencrypted connections.
        for (protocol, is_trusted) in [
            (Protocol::Tcp, true),
            (Protocol::Dot, false),
            (Protocol::Doh, false),
        ] {
            let local = Client::new("127.0.0.1:9".parse().unwrap(), protocol);
            let result = local.parse_proxy_header(&datagram, &domain, &[]);
            assert_eq!(matches!(result, Ok(Some(_))), is_trusted, "{protocol:?}");
        }
    }

    #[test]
    fn permits_are_limited_per_address() {
        let limiter = ClientLimiter::new(2);
        let [a, b] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let permits = [limiter.try_acquire(a), limiter.try_acquire(a)];
        assert!(permits.iter().all(Option::is_some));
        assert!(limiter.try_acquire(a).is_none());
        let other = limiter.try_acquire(b).unwrap();
        assert!(other.transfer_to(a).is_none());
        drop(permits);
        assert!(limiter.try_acquire(a).is_some());
        assert!(limiter.lock().is_empty());
    }
}
