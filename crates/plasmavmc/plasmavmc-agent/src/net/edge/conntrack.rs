//! Deletes tracked connections (ctnetlink). The kernel translates a connection as it did its first packet, whatever the rules
//! say by now.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc;

use super::plan::Ports;
use crate::net::netlink::{Client, DUMP, attribute};

/// `struct nfgenmsg`, whose first byte is the address family.
const FAMILY_BYTES: usize = 4;
const CT_GET: u16 = 0x0101;
const CT_DELETE: u16 = 0x0102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Selects the connections to an address, and those whose source was translated to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowFilter {
    pub(super) address: IpAddr,
    /// `None`: all ports and protocols.
    pub(super) ports: Option<Ports>,
    /// Only those that were sent on to this endpoint.
    pub(super) endpoint: Option<SocketAddr>,
    /// Leaves out those whose destination was translated.
    pub(super) untranslated_only: bool,
}

/// One direction of a connection. Without ports, they are 0.
struct Tuple {
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
}

impl FlowFilter {
    fn matches(&self, original: &Tuple, reply: &Tuple) -> bool {
        let has = |socket: SocketAddr| {
            let is_inside = |ports: Ports| {
                original.protocol == if ports.udp { UDP } else { TCP }
                    && (ports.first..=ports.last).contains(&socket.port())
            };
            socket.ip() == self.address && self.ports.is_none_or(is_inside)
        };
        let is_masked = reply.destination != original.source && has(reply.destination);
        (has(original.destination) || is_masked)
            && self.endpoint.is_none_or(|endpoint| endpoint == reply.source)
            && (!self.untranslated_only || reply.source == original.destination)
    }
}

/// The numbers are those of `ctattr_tuple`, `ctattr_ip` and `ctattr_l4proto` in `nfnetlink_conntrack.h`.
fn tuple(attributes: &[u8], kind: u16) -> Option<Tuple> {
    let tuple = attribute(attributes, kind)?;
    let (addresses, transport) = (attribute(tuple, 1)?, attribute(tuple, 2)?);
    let socket = |ipv4: u16, ipv6: u16, port: u16| {
        let address = match attribute(addresses, ipv4) {
            Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
            None => IpAddr::from(*attribute(addresses, ipv6)?.first_chunk::<16>()?),
        };
        let port = attribute(transport, port).and_then(|bytes| bytes.first_chunk::<2>());
        Some(SocketAddr::new(
            address,
            port.map_or(0, |port| u16::from_be_bytes(*port)),
        ))
    };
    Some(Tuple {
        protocol: *attribute(transport, 1)?.first()?,
        source: socket(1, 3, 2)?,
        destination: socket(2, 4, 3)?,
    })
}

/// Deletes the connections that any filter selects. Blocks.
pub(super) fn delete(filters: &[FlowFilter]) -> io::Result<()> {
    let (mut client, mut selected) = (Client::open(libc::NETLINK_NETFILTER)?, Vec::new());
    client.request(CT_GET, DUMP, &[0; FAMILY_BYTES], |body| {
        let attributes = body.get(FAMILY_BYTES..).unwrap_or_default();
        if let (Some(original), Some(reply)) = (
            tuple(attributes, CTA_TUPLE_ORIG),
            tuple(attributes, CTA_TUPLE_REPLY),
        ) && filters.iter().any(|filter| filter.matches(&original, &reply))
        {
            selected.push(body.to_vec());
        }
    })?;
    // A connection is deleted by the attributes that it was listed with, which include its zone and id.
    for body in selected {
        match client.change(CT_DELETE, 0, &body) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_forward_keeps_the_connections_that_it_has_translated() {
        let tuple = |source: &str, destination: &str| Tuple {
            protocol: TCP,
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
        };
        let original = tuple("192.0.2.9:40000", "192.0.2.1:22");
        for (untranslated_only, server, is_deleted) in [
            (true, "10.0.0.5:22", false),
            (true, "192.0.2.1:22", true),
            (false, "10.0.0.5:22", true),
        ] {
            let filter = FlowFilter {
                address: original.destination.ip(),
                ports: None,
                endpoint: None,
                untranslated_only,
            };
            assert_eq!(
                filter.matches(&original, &tuple(server, "192.0.2.9:40000")),
                is_deleted
            );
        }
    }
}
