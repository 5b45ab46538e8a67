//! Reads and writes Ethernet frames that hold one UDP datagram. No I/O.
//!
//! These frames bypass the kernel, so [`parse`] repeats its checks of lengths, checksums and source addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The size of an untagged frame with an MTU of 1500.
pub const MAX_FRAME_BYTES: usize = 1514;
pub(crate) const ETHERTYPE_IPV4: u16 = 0x0800;
pub(crate) const ETHERTYPE_IPV6: u16 = 0x86dd;
/// The first byte of such a header: the version, and the length in 32-bit words.
pub(crate) const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
pub(crate) const PROTOCOL_UDP: u8 = 17;

const ETHERNET_BYTES: usize = 14;
const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
const UDP_BYTES: usize = 8;
const DONT_FRAGMENT: u8 = 0x40;
const HOP_LIMIT: u8 = 64;
/// The sum of data that includes its own correct checksum.
const VALID_SUM: u16 = 0xffff;

/// One end of a datagram's path. The MAC address is that of the last or next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub mac: [u8; 6],
    pub address: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datagram<'a> {
    pub source: Endpoint,
    pub destination: Endpoint,
    pub payload: &'a [u8],
}

/// The parts of an IP packet.
struct IpPacket<'a> {
    source: IpAddr,
    destination: IpAddr,
    /// Both addresses, as the UDP checksum covers them.
    address_bytes: &'a [u8],
    payload: &'a [u8],
}

/// Returns the datagram in a frame that the filter has accepted, or `None` if it must be dropped.
#[must_use]
pub fn parse(frame: &[u8]) -> Option<Datagram<'_>> {
    let (destination_mac, rest) = frame.split_first_chunk()?;
    let (source_mac, rest) = rest.split_first_chunk()?;
    let (ethertype, rest) = rest.split_first_chunk()?;
    let packet = match u16::from_be_bytes(*ethertype) {
        ETHERTYPE_IPV4 => parse_ipv4(rest)?,
        ETHERTYPE_IPV6 => parse_ipv6(rest)?,
        _ => return None,
    };
    let header: &[u8; UDP_BYTES] = packet.payload.first_chunk()?;
    let [source_port, destination_port, length, checksum] =
        [0, 2, 4, 6].map(|at| u16::from_be_bytes([header[at], header[at + 1]]));
    let udp = packet.payload.get(..length.into())?;

    let pseudo_header = pseudo_header_sum(packet.address_bytes, length);
    let is_unchecked = checksum == 0 && packet.source.is_ipv4();
    // A virtual interface leaves the checksum to hardware that does not exist. The field then holds the sum of the
    // pseudo-header.
    let is_offloaded = checksum == fold(pseudo_header);
    let is_intact = is_unchecked || is_offloaded || fold(pseudo_header + sum(udp)) == VALID_SUM;
    let is_source_mac_multicast = source_mac[0] & 1 == 1;
    if !is_intact || is_source_mac_multicast || source_port == 0 || !is_valid_source(packet.source) {
        return None;
    }
    Some(Datagram {
        source: Endpoint {
            mac: *source_mac,
            address: SocketAddr::new(packet.source, source_port),
        },
        destination: Endpoint {
            mac: *destination_mac,
            address: SocketAddr::new(packet.destination, destination_port),
        },
        payload: udp.get(UDP_BYTES..)?,
    })
}

fn parse_ipv4(packet: &[u8]) -> Option<IpPacket<'_>> {
    let header: &[u8; IPV4_BYTES] = packet.first_chunk()?;
    if fold(sum(header)) != VALID_SUM {
        return None;
    }
    let total_length = u16::from_be_bytes([header[2], header[3]]);
    let address_bytes = &header[12..];
    Some(IpPacket {
        source: Ipv4Addr::from(*address_bytes.first_chunk::<4>()?).into(),
        destination: Ipv4Addr::from(*address_bytes.last_chunk::<4>()?).into(),
        address_bytes,
        payload: packet.get(IPV4_BYTES..total_length.into())?,
    })
}

fn parse_ipv6(packet: &[u8]) -> Option<IpPacket<'_>> {
    let (header, rest) = packet.split_first_chunk::<IPV6_BYTES>()?;
    let version = header[0] >> 4;
    if version != 6 {
        return None;
    }
    let payload_length = u16::from_be_bytes([header[4], header[5]]);
    let address_bytes = &header[8..];
    Some(IpPacket {
        source: Ipv6Addr::from(*address_bytes.first_chunk::<16>()?).into(),
        destination: Ipv6Addr::from(*address_bytes.last_chunk::<16>()?).into(),
        address_bytes,
        payload: rest.get(..payload_length.into())?,
    })
}

/// Servers trust loopback addresses, and a reply to a multicast address would reach many hosts.
fn is_valid_source(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        // Access lists would take it for the IPv4 address.
        IpAddr::V6(address) => address.to_ipv4_mapped().is_some(),
    };
    !is_special && !address.is_loopback() && !address.is_multicast() && !address.is_unspecified()
}

impl Datagram<'_> {
    /// Returns the size of the frame that [`Self::write`] writes.
    #[must_use]
    pub fn frame_bytes(&self) -> usize {
        let ip_bytes = if self.source.address.is_ipv4() {
            IPV4_BYTES
        } else {
            IPV6_BYTES
        };
        ETHERNET_BYTES + ip_bytes + UDP_BYTES + self.payload.len()
    }

    /// Fills `frame`. Returns `None` if its size is not [`Self::frame_bytes`], or if the addresses are of
    /// different families.
    #[must_use]
    pub fn write(&self, frame: &mut [u8]) -> Option<()> {
        if frame.len() != self.frame_bytes() {
            return None;
        }
        let udp_length = u16::try_from(UDP_BYTES + self.payload.len()).ok()?;
        let (ethernet, packet) = frame.split_first_chunk_mut::<ETHERNET_BYTES>()?;
        ethernet[..6].copy_from_slice(&self.destination.mac);
        ethernet[6..12].copy_from_slice(&self.source.mac);
        let (address_bytes, udp) = match (self.source.address.ip(), self.destination.address.ip()) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                ethernet[12..].copy_from_slice(&ETHERTYPE_IPV4.to_be_bytes());
                let (header, udp) = packet.split_first_chunk_mut()?;
                *header = ipv4_header(source, destination, udp_length)?;
                (&header[12..], udp)
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                ethernet[12..].copy_from_slice(&ETHERTYPE_IPV6.to_be_bytes());
                let (header, udp) = packet.split_first_chunk_mut()?;
                *header = ipv6_header(source, destination, udp_length);
                (&header[8..], udp)
            }
            _ => return None,
        };

        let (header, payload) = udp.split_first_chunk_mut::<UDP_BYTES>()?;
        *header = [0; UDP_BYTES];
        header[..2].copy_from_slice(&self.source.address.port().to_be_bytes());
        header[2..4].copy_from_slice(&self.destination.address.port().to_be_bytes());
        header[4..6].copy_from_slice(&udp_length.to_be_bytes());
        payload.copy_from_slice(self.payload);
        let total = pseudo_header_sum(address_bytes, udp_length) + sum(header) + sum(self.payload);
        // Zero means that there is no checksum, so its other form is sent (RFC 768).
        let checksum = match !fold(total) {
            0 => u16::MAX,
            checksum => checksum,
        };
        header[6..].copy_from_slice(&checksum.to_be_bytes());
        Some(())
    }
}

/// The packet is never fragmented, so it needs no identification (RFC 6864).
fn ipv4_header(source: Ipv4Addr, destination: Ipv4Addr, udp_length: u16) -> Option<[u8; IPV4_BYTES]> {
    let total_length = udp_length.checked_add(IPV4_BYTES as u16)?;
    let mut header = [0; IPV4_BYTES];
    header[0] = IPV4_WITHOUT_OPTIONS;
    header[2..4].copy_from_slice(&total_length.to_be_bytes());
    header[6] = DONT_FRAGMENT;
    header[8] = HOP_LIMIT;
    header[9] = PROTOCOL_UDP;
    header[12..16].copy_from_slice(&source.octets());
    header[16..].copy_from_slice(&destination.octets());
    let checksum = !fold(sum(&header));
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    Some(header)
}

fn ipv6_header(source: Ipv6Addr, destination: Ipv6Addr, udp_length: u16) -> [u8; IPV6_BYTES] {
    let mut header = [0; IPV6_BYTES];
    header[0] = 6 << 4;
    header[4..6].copy_from_slice(&udp_length.to_be_bytes());
    header[6] = PROTOCOL_UDP;
    header[7] = HOP_LIMIT;
    header[8..24].copy_from_slice(&source.octets());
    header[24..].copy_from_slice(&destination.octets());
    header
}

fn pseudo_header_sum(address_bytes: &[u8], udp_length: u16) -> u64 {
    sum(address_bytes) + u64::from(PROTOCOL_UDP) + u64::from(udp_length)
}

/// Adds up 32-bit words in network byte order. [`fold`] makes the sum of RFC 1071 from that.
fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut total = 0_u64;
    for word in words {
        // A frame is far too short to overflow, and a check would keep the loop from being vectorised.
        total = total.wrapping_add(u32::from_be_bytes(*word).into());
    }
    for (byte, shift) in rest.iter().zip([24, 16, 8]) {
        total += u64::from(*byte) << shift;
    }
    total
}

fn fold(mut total: u64) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    total as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn datagram<'a>(source: &str, destination: &str, payload: &'a [u8]) -> Datagram<'a> {
        let endpoint = |number, address: &str| Endpoint {
            mac: [2, 0, 0, 0, 0, number],
            address: address.parse().unwrap(),
        };
        Datagram {
            source: endpoint(1, source),
            destination: endpoint(2, destination),
            payload,
        }
    }

    fn both_families(payload: &[u8]) -> [Datagram<'_>; 2] {
        [
            datagram("192.0.2.1:1234", "192.0.2.53:53", payload),
            datagram("[2001:db8::1]:1234", "[2001:db8::53]:53", payload),
        ]
    }

    fn frame_of(datagram: &Datagram<'_>) -> Vec<u8> {
        let mut frame = vec![0xaa; datagram.frame_bytes()];
        datagram.write(&mut frame).unwrap();
        frame
    }

    proptest! {
        #[test]
        fn a_padded_frame_is_read_back_and_a_cut_one_is_dropped(
            payload in prop::collection::vec(any::<u8>(), 0..1232),
            cut in any::<prop::sample::Index>(),
        ) {
            for datagram in both_families(&payload) {
                let mut frame = frame_of(&datagram);
                prop_assert_eq!(parse(&frame[..cut.index(frame.len())]), None);
                frame.extend([0xaa; 18]);
                prop_assert_eq!(parse(&frame), Some(datagram));
            }
        }
    }

    #[test]
    fn a_flipped_bit_never_changes_the_addresses_or_the_payload() {
        for datagram in both_families(b"seven b") {
            let intact = frame_of(&datagram);
            for bit in ETHERNET_BYTES * 8..intact.len() * 8 {
                let mut frame = intact.clone();
                frame[bit / 8] ^= 1 << (bit % 8);
                assert!(parse(&frame).is_none_or(|parsed| parsed == datagram), "bit {bit}");
            }
        }
    }

    #[test]
    fn sources_that_cannot_come_from_a_network_are_dropped() {
        for source in [
            "127.0.0.1:9",
            "0.0.0.0:9",
            "224.0.0.1:9",
            "255.255.255.255:9",
            "192.0.2.1:0",
        ] {
            let frame = frame_of(&datagram(source, "192.0.2.53:53", b""));
            assert_eq!(parse(&frame), None, "{source}");
        }
        for source in ["[::1]:9", "[::]:9", "[ff02::1]:9", "[::ffff:127.0.0.1]:9"] {
            let frame = frame_of(&datagram(source, "[2001:db8::53]:53", b""));
            assert_eq!(parse(&frame), None, "{source}");
        }
    }
}
