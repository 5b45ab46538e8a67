//! Neighbor advertisements (RFC 4861), which map an IPv6 address to a MAC address.

use std::io;
use std::net::{Ipv6Addr, SocketAddrV6};

use nix::net::if_::if_nametoindex;
use socket2::{Domain, Protocol, Socket, Type};

use crate::mac::mac_of;

/// The multicast address of all hosts on a link.
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The flag of an advertisement that responds to a solicitation.
pub const SOLICITED: u8 = 0x40;
/// The flag of an advertisement that replaces a cached MAC address.
pub const OVERRIDE: u8 = 0x20;

const NEIGHBOR_ADVERTISEMENT: u8 = 136;
const OPTION_TARGET_MAC: u8 = 2;

/// Opens a non-blocking ICMPv6 socket for neighbor discovery on `device`.
pub fn raw_socket(device: &str) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(device.as_bytes()))?;
    // Receivers discard neighbor discovery with any other hop limit.
    socket.set_multicast_hops_v6(255)?;
    socket.set_unicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Builds a neighbor advertisement. The kernel fills in the checksum.
#[must_use]
pub fn neighbor_advertisement(flags: u8, target: Ipv6Addr, mac: [u8; 6]) -> Vec<u8> {
    // Type, code, checksum (two bytes), flags and three reserved bytes.
    let header = [NEIGHBOR_ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0];
    // The option's length is in units of 8 bytes.
    let option_header = [OPTION_TARGET_MAC, 1];
    [&header[..], &target.octets(), &option_header, &mac].concat()
}

/// Sends an unsolicited advertisement (RFC 4861, section 7.2.6) that maps `address` to the MAC address of
/// `device`.
pub(crate) fn announce(device: &str, address: Ipv6Addr) -> io::Result<()> {
    let message = neighbor_advertisement(OVERRIDE, address, mac_of(device)?);
    let all_nodes = SocketAddrV6::new(ALL_NODES, 0, 0, if_nametoindex(device)?);
    raw_socket(device)?.send_to(&message, &all_nodes.into()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertisement_has_the_target_and_its_mac_address() {
        let message = neighbor_advertisement(OVERRIDE, "fd00::9".parse().unwrap(), [2, 0, 0, 0, 0, 9]);
        assert_eq!(
            hex::encode(message),
            "8800000020000000\
             fd000000000000000000000000000009\
             0201020000000009"
        );
    }
}
