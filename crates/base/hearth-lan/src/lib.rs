//! Addresses that move between the machines of one link: adding them to an interface, and announcing them.
//!
//! This crate does not know who may have an address, or what it is used for.
//!
//! Entry points: [`Link`], [`announce`].
//!
//! Invariant: an address that [`Link::add_expiring`] adds disappears by itself, also if its process is killed.

mod arp;
mod conflict;
mod link;
mod mac;
pub mod ndp;

use std::io;
use std::net::IpAddr;

pub use conflict::check_not_local;
pub use link::{Link, LinkError};
pub use mac::mac_of;

/// Tells the hosts on the link of `device` that `address` is now reached through that device.
pub fn announce(device: &str, address: IpAddr) -> io::Result<()> {
    match address {
        IpAddr::V4(address) => arp::announce(device, address),
        IpAddr::V6(address) => ndp::announce(device, address),
    }
}
