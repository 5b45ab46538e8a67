//! The MAC addresses of this machine's interfaces.

use std::io;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::LinkAddr;

fn no_mac_address(device: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("`{device}` has no MAC address"))
}

/// Returns the address to which a packet socket on `device` is bound.
pub(crate) fn link_address_of(device: &str) -> io::Result<LinkAddr> {
    let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == device);
    let link_address = entries.find_map(|entry| entry.address?.as_link_addr().copied());
    link_address.ok_or_else(|| no_mac_address(device))
}

/// Returns the MAC address of `device`.
pub fn mac_of(device: &str) -> io::Result<[u8; 6]> {
    let mac = link_address_of(device)?.addr();
    mac.ok_or_else(|| no_mac_address(device))
}
