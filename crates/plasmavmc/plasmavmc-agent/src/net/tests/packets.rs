//! Builds and reads raw frames of both address families.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(in crate::net) const ARP: [u8; 2] = [8, 6];
pub(in crate::net) const ARP_REQUEST: u8 = 1;
pub(in crate::net) const ARP_REPLY: u8 = 2;
pub(in crate::net) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
// ICMPv6 message types.
pub(in crate::net) const ROUTER_ADVERTISEMENT: u8 = 134;
pub(in crate::net) const NEIGHBOR_SOLICITATION: u8 = 135;
pub(in crate::net) const NEIGHBOR_ADVERTISEMENT: u8 = 136;
pub(in crate::net) const REDIRECT: u8 = 137;

// IP protocol numbers and IPv6 extension headers.
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const FRAGMENT: u8 = 44;
const ICMPV6: u8 = 58;

const IPV6_HEADER_BYTES: usize = 40;
const IPV4: [u8; 2] = [8, 0];
const IPV6: [u8; 2] = [0x86, 0xdd];

// Offsets from the start of an Ethernet frame.
const ETHERTYPE: std::ops::Range<usize> = 12..14;
const ARP_OPCODE_OFFSET: usize = 21;
const ARP_SENDER_OFFSET: usize = 28;
const ARP_TARGET_OFFSET: usize = 38;
const IPV4_SOURCE_OFFSET: usize = 26;
const IPV4_PAYLOAD_OFFSET: usize = 34;
const IPV6_NEXT_HEADER_OFFSET: usize = 20;
const IPV6_SOURCE_OFFSET: usize = 22;
const IPV6_PAYLOAD_OFFSET: usize = 54;
const NDP_TARGET_OFFSET: usize = 62;

/// An address and a port.
pub(in crate::net) type Socket = (IpAddr, u16);

/// Wraps an IPv4, IPv6 or ARP packet in an Ethernet frame.
pub(in crate::net) fn frame(to: [u8; 6], from: [u8; 6], packet: &[u8]) -> Vec<u8> {
    // An IP packet starts with its version.
    let kind = match packet[0] >> 4 {
        4 => IPV4,
        6 => IPV6,
        _ => ARP,
    };
    [&to[..], &from, &kind, packet].concat()
}

pub(in crate::net) fn arp(
    kind: u8,
    mac: [u8; 6],
    address: Ipv4Addr,
    to_mac: [u8; 6],
    to: Ipv4Addr,
) -> Vec<u8> {
    // Ethernet, IPv4, their address lengths, and the opcode.
    let head = [0, 1, 8, 0, 6, 4, 0, kind];
    [&head[..], &mac, &address.octets(), &to_mac, &to.octets()].concat()
}

pub(in crate::net) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!u16::try_from(sum).unwrap()).to_be_bytes()
}

/// Encodes a length as a 16-bit header field.
fn length_field(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).unwrap().to_be_bytes()
}

/// Builds an IP packet with the hop limit that neighbor discovery requires.
pub(in crate::net) fn ip(protocol: u8, from: IpAddr, to: IpAddr, body: &[u8]) -> Vec<u8> {
    let addresses = [octets(from), octets(to)].concat();
    if from.is_ipv6() {
        // Version, payload length, next header and hop limit.
        return [
            &[0x60, 0, 0, 0][..],
            &length_field(body.len()),
            &[protocol, 255],
            &addresses,
            body,
        ]
        .concat();
    }
    // Version and header length, total length, no fragmentation, TTL, protocol, and room for the checksum.
    let mut head = [
        &[0x45, 0][..],
        &length_field(20 + body.len()),
        &[0, 0, 0, 0, 255, protocol, 0, 0],
        &addresses,
    ]
    .concat();
    let sum = checksum(&head);
    head[10..12].copy_from_slice(&sum);
    [&head[..], body].concat()
}

/// Builds an IP packet, and writes the transport checksum into `body` at `checksum_offset`.
fn checksummed(protocol: u8, from: IpAddr, to: IpAddr, mut body: Vec<u8>, checksum_offset: usize) -> Vec<u8> {
    let pseudo_header = match protocol {
        ICMP => Vec::new(),
        _ => [
            &octets(from)[..],
            &octets(to),
            &[0, protocol],
            &length_field(body.len()),
        ]
        .concat(),
    };
    let mut sum = checksum(&[&pseudo_header[..], &body].concat());
    // In UDP, a checksum of 0 means that there is no checksum, so the equivalent 0xffff is sent instead.
    if sum == [0; 2] {
        sum = [0xff; 2];
    }
    body[checksum_offset..checksum_offset + 2].copy_from_slice(&sum);
    ip(protocol, from, to, &body)
}

fn ports(from: Socket, to: Socket) -> Vec<u8> {
    [from.1, to.1].map(u16::to_be_bytes).concat()
}

pub(in crate::net) fn udp(from: Socket, to: Socket, data: impl AsRef<[u8]>) -> Vec<u8> {
    let data = data.as_ref();
    let datagram = [&ports(from, to)[..], &length_field(8 + data.len()), &[0, 0], data].concat();
    checksummed(UDP, from.0, to.0, datagram, 6)
}

/// Builds the first packet of a TCP connection.
pub(in crate::net) fn syn(from: Socket, to: Socket, data: &[u8]) -> Vec<u8> {
    let segment = [
        &ports(from, to)[..],
        // Sequence and acknowledgement numbers, header length, SYN, window, checksum and urgent pointer.
        &[0, 0, 0, 7, 0, 0, 0, 0, 0x50, 2, 0xff, 0, 0, 0, 0, 0],
        data,
    ]
    .concat();
    checksummed(TCP, from.0, to.0, segment, 16)
}

/// Completes the handshake that [`syn`] has begun over IPv4, if `frame` is the reply of `to`.
pub(in crate::net) fn ack(from: Socket, to: Socket, frame: &[u8]) -> Option<Vec<u8>> {
    let reply = frame.get(IPV4_PAYLOAD_OFFSET..)?;
    let is_syn_ack = reply.starts_with(&ports(to, from)) && reply.get(13) == Some(&0x12);
    if !is_syn_ack || source(frame) != to.into() {
        return None;
    }
    let next_sequence = u32::from_be_bytes(reply[4..8].try_into().unwrap()).wrapping_add(1);
    let segment = [
        &ports(from, to)[..],
        &reply[8..12],
        &next_sequence.to_be_bytes(),
        &[0x50, 0x10, 0xff, 0, 0, 0, 0, 0],
    ]
    .concat();
    Some(checksummed(TCP, from.0, to.0, segment, 16))
}

/// Builds an ICMP or ICMPv6 message; `body` follows the checksum.
pub(in crate::net) fn icmp(kind: u8, from: IpAddr, to: IpAddr, body: &[u8]) -> Vec<u8> {
    let protocol = if from.is_ipv6() { ICMPV6 } else { ICMP };
    checksummed(protocol, from, to, [&[kind, 0, 0, 0][..], body].concat(), 2)
}

/// Builds a neighbor solicitation (135) or advertisement (136) with a link-layer address.
pub(in crate::net) fn ndp(kind: u8, mac: [u8; 6], from: IpAddr, to: IpAddr, target: IpAddr) -> Vec<u8> {
    // The flag 0x20 is "override", and 0x40 "solicited". Option 1 has the source's MAC address, and 2 the
    // target's.
    let (flags, option) = match kind {
        NEIGHBOR_SOLICITATION => (0, 1),
        _ if to.is_multicast() => (0x20, 2),
        _ => (0x60, 2),
    };
    icmp(
        kind,
        from,
        to,
        &[&[flags, 0, 0, 0][..], &octets(target), &[option, 1], &mac].concat(),
    )
}

/// Inserts an extension header of 8 bytes into an IPv6 packet. `rest` follows its next-header and length
/// fields.
pub(in crate::net) fn with_header(packet: &[u8], kind: u8, rest: [u8; 6]) -> Vec<u8> {
    // The new header takes over the packet's next-header field, which is byte 6.
    let mut longer = [
        &packet[..IPV6_HEADER_BYTES],
        &[packet[6], 0],
        &rest,
        &packet[IPV6_HEADER_BYTES..],
    ]
    .concat();
    // Update the payload length and the next-header field.
    let payload_length = length_field(longer.len() - IPV6_HEADER_BYTES);
    longer[4..6].copy_from_slice(&payload_length);
    longer[6] = kind;
    longer
}

/// Splits an IPv6 packet after `first_bytes` of its payload, a multiple of 8. `id` links the two fragments.
pub(in crate::net) fn fragments(packet: &[u8], first_bytes: usize, id: u8) -> [Vec<u8>; 2] {
    // A fragment header has the offset, whose lowest bit means "more fragments", and then a 32-bit id.
    let [high, low] = length_field(first_bytes);
    let rest = [
        &packet[..IPV6_HEADER_BYTES],
        &packet[IPV6_HEADER_BYTES + first_bytes..],
    ]
    .concat();
    [
        with_header(
            &packet[..IPV6_HEADER_BYTES + first_bytes],
            FRAGMENT,
            [0, 1, 0, 0, 0, id],
        ),
        with_header(&rest, FRAGMENT, [high, low, 0, 0, 0, id]),
    ]
}

fn ipv6_at(frame: &[u8], offset: usize) -> IpAddr {
    IpAddr::from(*frame[offset..].first_chunk::<16>().unwrap())
}

fn ipv4_at(frame: &[u8], offset: usize) -> Ipv4Addr {
    Ipv4Addr::from(*frame[offset..].first_chunk::<4>().unwrap())
}

/// Returns the source of the UDP datagram in a frame.
pub(in crate::net) fn source(frame: &[u8]) -> SocketAddr {
    let (address, offset) = if frame[ETHERTYPE] == IPV6 {
        (ipv6_at(frame, IPV6_SOURCE_OFFSET), IPV6_PAYLOAD_OFFSET)
    } else {
        (ipv4_at(frame, IPV4_SOURCE_OFFSET).into(), IPV4_PAYLOAD_OFFSET)
    };
    SocketAddr::new(address, u16::from_be_bytes([frame[offset], frame[offset + 1]]))
}

/// Builds the reply of a host with these addresses, if `request` is an ARP request or neighbor solicitation
/// for one of them.
pub(in crate::net) fn neighbor_reply(
    request: &[u8],
    mac: [u8; 6],
    ipv4: Ipv4Addr,
    ipv6: Option<Ipv6Addr>,
) -> Option<Vec<u8>> {
    let requester_mac = *request[6..].first_chunk::<6>()?;
    let reply = if request[ETHERTYPE] == ARP
        && request[ARP_OPCODE_OFFSET] == ARP_REQUEST
        && ipv4_at(request, ARP_TARGET_OFFSET) == ipv4
    {
        arp(
            ARP_REPLY,
            mac,
            ipv4,
            requester_mac,
            ipv4_at(request, ARP_SENDER_OFFSET),
        )
    } else if request[ETHERTYPE] == IPV6
        && request[IPV6_NEXT_HEADER_OFFSET] == ICMPV6
        && request[IPV6_PAYLOAD_OFFSET] == NEIGHBOR_SOLICITATION
        && ipv6_at(request, NDP_TARGET_OFFSET) == ipv6?
    {
        let target = ipv6_at(request, NDP_TARGET_OFFSET);
        ndp(
            NEIGHBOR_ADVERTISEMENT,
            mac,
            target,
            ipv6_at(request, IPV6_SOURCE_OFFSET),
            target,
        )
    } else {
        return None;
    };
    Some(frame(requester_mac, mac, &reply))
}
