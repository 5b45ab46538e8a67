//! Deletes tracked connections (ctnetlink).

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc;

use crate::net::netlink::{Client, DUMP, attribute};

/// Size of `struct nfgenmsg`, whose first byte is the address family.
const NFGENMSG_BYTES: usize = 4;
const CT_GET: u16 = 0x0101;
const CT_DELETE: u16 = 0x0102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_MARK: u16 = 8;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

/// One direction of a connection. The ports are 0 for a protocol without ports.
#[derive(Debug)]
pub(super) struct Tuple {
    pub(super) protocol: u8,
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) original: Tuple,
    pub(super) reply: Tuple,
    pub(super) mark: u32,
}

impl Connection {
    fn parse(attributes: &[u8]) -> Option<Self> {
        let mark = attribute(attributes, CTA_MARK).and_then(|bytes| bytes.first_chunk::<4>());
        Some(Self {
            original: tuple(attributes, CTA_TUPLE_ORIG)?,
            reply: tuple(attributes, CTA_TUPLE_REPLY)?,
            mark: mark.map_or(0, |mark| u32::from_be_bytes(*mark)),
        })
    }

    /// Returns the source after SNAT, or `None` if the source is not translated. Replies are sent to it.
    pub(super) fn translated_source(&self) -> Option<SocketAddr> {
        let source = self.reply.destination;
        (source != self.original.source).then_some(source)
    }

    /// Returns the destination after DNAT, or `None` if the destination is not translated. Replies come from
    /// it.
    pub(super) fn translated_destination(&self) -> Option<SocketAddr> {
        let destination = self.reply.source;
        (destination != self.original.destination).then_some(destination)
    }
}

/// Parses the tuple attribute `kind`. The attribute numbers are those of `ctattr_tuple`, `ctattr_ip` and
/// `ctattr_l4proto` in `nfnetlink_conntrack.h`.
fn tuple(attributes: &[u8], kind: u16) -> Option<Tuple> {
    let tuple = attribute(attributes, kind)?;
    let addresses = attribute(tuple, CTA_TUPLE_IP)?;
    let transport = attribute(tuple, CTA_TUPLE_PROTO)?;
    let socket = |ipv4_kind: u16, ipv6_kind: u16, port_kind: u16| {
        let address = match attribute(addresses, ipv4_kind) {
            Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
            None => IpAddr::from(*attribute(addresses, ipv6_kind)?.first_chunk::<16>()?),
        };
        let port = attribute(transport, port_kind).and_then(|bytes| bytes.first_chunk::<2>());
        Some(SocketAddr::new(
            address,
            port.map_or(0, |port| u16::from_be_bytes(*port)),
        ))
    };
    Some(Tuple {
        protocol: *attribute(transport, CTA_PROTO_NUM)?.first()?,
        source: socket(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        destination: socket(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    })
}

/// Deletes the connections for which `is_stale` returns true. This call blocks.
pub(super) fn delete(is_stale: impl Fn(&Connection) -> bool) -> io::Result<()> {
    let mut client = Client::open(libc::NETLINK_NETFILTER)?;
    let mut selected = Vec::new();
    client.request(CT_GET, DUMP, &[0; NFGENMSG_BYTES], |body| {
        let attributes = body.get(NFGENMSG_BYTES..).unwrap_or_default();
        if Connection::parse(attributes).is_some_and(|connection| is_stale(&connection)) {
            selected.push(body.to_vec());
        }
    })?;
    // A connection is deleted by the attributes that it was listed with, which include its zone and id.
    for body in selected {
        match client.change(CT_DELETE, 0, &body) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // A connection that is not found has ended since it was listed.
            _ => {}
        }
    }
    Ok(())
}
