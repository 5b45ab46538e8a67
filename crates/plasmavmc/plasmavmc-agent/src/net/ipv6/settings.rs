//! The addresses and parameters that a tap's IPv6 services and firewall rules share.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use plasmavmc_core::Subnet6;
use socket2::{Domain, Socket, Type};

/// The link-local address of every tap, so that a guest keeps its router when it migrates.
pub(super) const ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The parameters of a tap's NDP, DHCPv6 and DNS services.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) tap: String,
    pub(super) index: u32,
    /// The socket mark that selects the routing table of the guest's network for replies.
    pub(super) mark: u32,
    pub(super) address: Ipv6Addr,
    pub(super) mtu: u16,
    pub(super) is_default_router: bool,
    /// The search domain in DNS wire format, or empty if there is none.
    pub(super) search_domain: Vec<u8>,
}

impl Settings {
    pub(super) const fn subnet(&self) -> Subnet6 {
        Subnet6::of(self.address)
    }

    /// Opens a socket on the gateway's address that receives only from the tap.
    pub(super) fn bind(&self, kind: Type) -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV6, kind, None)?;
        socket.set_nonblocking(true)?;
        socket.set_mark(self.mark)?;
        socket.set_freebind_v6(true)?;
        socket.bind_device(Some(self.tap.as_bytes()))?;
        socket.bind(&SocketAddr::from((self.subnet().gateway(), 0)).into())?;
        Ok(socket)
    }
}
