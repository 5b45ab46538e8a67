//! Deletes tracked connections (ctnetlink). The kernel translates a connection as it did its first packet, whatever the rules
//! say by now.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::libc;
use socket2::{Domain, Protocol, Socket, Type};

use super::plan::Ports;

const HEADER_BYTES: usize = 16;
/// `struct nfgenmsg`, whose first byte is the address family.
const FAMILY_BYTES: usize = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const CT_GET: u16 = 0x0101;
const CT_DELETE: u16 = 0x0102;
const REQUEST: u16 = 0x1;
const ACK: u16 = 0x4;
const DUMP: u16 = 0x300;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const TCP: u8 = 6;
const UDP: u8 = 17;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Selects the connections to an address, and those whose source was translated to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowFilter {
    pub(super) address: IpAddr,
    /// `None`: all ports and protocols.
    pub(super) ports: Option<Ports>,
    /// Only those that were sent on to this endpoint.
    pub(super) endpoint: Option<SocketAddr>,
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
    }
}

/// The payload of the netlink attribute `kind` among `attributes`.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let &[l0, l1, k0, k1] = attributes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let payload = attributes.get(4..length)?;
        // The two highest bits are flags.
        if u16::from_ne_bytes([k0, k1]) & 0x3fff == kind {
            return Some(payload);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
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

fn send(socket: &Socket, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(HEADER_BYTES + body.len()).map_err(io::Error::other)?;
    let header = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
    ];
    socket
        .send(&[header.concat().as_slice(), body].concat())
        .map(drop)
}

/// Passes the body of each message of a response to `each`.
fn receive(mut socket: &Socket, buffer: &mut [u8], mut each: impl FnMut(&[u8])) -> io::Result<()> {
    loop {
        let length = socket.read(buffer)?;
        let mut rest = buffer.get(..length).unwrap_or_default();
        while let Some(&[l0, l1, l2, l3, k0, k1]) = rest.first_chunk::<6>() {
            let length = usize::try_from(u32::from_ne_bytes([l0, l1, l2, l3])).map_err(io::Error::other)?;
            let body = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([k0, k1]), NLMSG_ERROR | NLMSG_DONE) {
                return match body
                    .first_chunk::<4>()
                    .map_or(0, |code| i32::from_ne_bytes(*code))
                {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            each(body);
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Deletes the connections that any filter selects. Blocks.
pub(super) fn delete(filters: &[FlowFilter]) -> io::Result<()> {
    let protocol = Protocol::from(libc::NETLINK_NETFILTER);
    let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let (mut buffer, mut selected) = (vec![0; 64 << 10], Vec::new());
    send(&socket, CT_GET, REQUEST | DUMP, &[0; FAMILY_BYTES])?;
    receive(&socket, &mut buffer, |body| {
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
        send(&socket, CT_DELETE, REQUEST | ACK, &body)?;
        match receive(&socket, &mut buffer, |_| {}) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
