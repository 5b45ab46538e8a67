//! Gratuitous ARP, which tells the hosts on a link that an address has moved to this host.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, bind, send, socket};

use crate::mac::{link_address_of, mac_of};

/// Sends an unsolicited ARP reply (RFC 826; RFC 5227, section 3) that maps `address` to the MAC address of
/// `device`. Hosts that have cached another MAC address replace it; hosts without an entry ignore the reply.
pub(crate) fn announce(device: &str, address: Ipv4Addr) -> io::Result<()> {
    let link_address = link_address_of(device)?;
    let mac = mac_of(device)?;
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    bind(socket.as_raw_fd(), &link_address)?;
    send(socket.as_raw_fd(), &frame(mac, address), MsgFlags::empty())?;
    Ok(())
}

fn frame(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let mac_and_ip = [&mac[..], &address.octets()].concat();
    // Ethernet header: broadcast, type ARP. ARP header: Ethernet and IPv4, reply. The sender and the target
    // are the same.
    let headers = [&[0xff; 6][..], &mac, &[8, 6], &[0, 1, 8, 0, 6, 4, 0, 2]].concat();
    [headers, mac_and_ip.clone(), mac_and_ip].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_is_an_arp_reply_with_equal_sender_and_target() {
        let frame = frame([2, 0, 0, 0, 0, 9], Ipv4Addr::new(10, 77, 0, 9));
        assert_eq!(
            hex::encode(frame),
            "ffffffffffff0200000000090806\
             0001080006040002\
             0200000000090a4d0009\
             0200000000090a4d0009"
        );
    }
}
