//! Binds the listeners' sockets. An address that the host does not have yet, such as a standby's virtual IP,
//! can be bound too.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    os::fd::AsRawFd,
};

use nix::{
    errno::Errno,
    libc,
    sys::socket::{setsockopt, sockopt},
};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

/// The kernel doubles this, which makes room for about 10 000 queries while the listener is not scheduled. Only
/// queued queries use memory.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const BACKLOG: i32 = 1024;

/// Binds one of several UDP sockets that share a port (`SO_REUSEPORT`).
pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    // Without `CAP_NET_ADMIN`, `net.core.rmem_max` limits the size.
    if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).is_err() {
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    }
    // A wildcard socket needs each datagram's destination address, so that it can reply from that address.
    let is_wildcard = address.ip().is_unspecified();
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &is_wildcard)?;
    } else {
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &is_wildcard)?;
    }
    forbid_fragments(&socket, address)?;
    bind(&socket, address)?;
    Ok(socket.into())
}

/// Sends responses whole and with DF, and ignores reports of a smaller path MTU, which anybody can forge (RFC 9715).
/// The kernel then also skips generating an IPv4 identification.
fn forbid_fragments(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    let (level, option, probe) = match address {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE),
        SocketAddr::V6(_) => (
            libc::IPPROTO_IPV6,
            libc::IPV6_MTU_DISCOVER,
            libc::IPV6_PMTUDISC_PROBE,
        ),
    };
    let size = size_of_val(&probe) as libc::socklen_t;
    #[expect(unsafe_code, reason = "the option has no wrapper in nix or socket2")]
    // SAFETY: the kernel reads `size` bytes, which is the size of `probe`.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const probe).cast(), size) };
    Errno::result(result)?;
    Ok(())
}

/// Binds a TCP listener. `[::]` also accepts IPv4 connections, unless `others` has an IPv4 address with the
/// same port.
pub fn tcp(address: SocketAddr, others: &[SocketAddr]) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    let has_ipv4_listener = others
        .iter()
        .any(|other| other.is_ipv4() && other.port() == address.port());
    if address.is_ipv6() && has_ipv4_listener {
        socket.set_only_v6(true)?;
    }
    let host_has_address = bind(&socket, address)?;
    if !host_has_address {
        tracing::warn!(%address, "this host does not have the address; it will be served once it appears");
    }
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Binds the socket, falling back to `IP_FREEBIND`. Returns whether the host has the address.
fn bind(socket: &Socket, address: SocketAddr) -> io::Result<bool> {
    match socket.bind(&address.into()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            // Linux applies this option to IPv6 sockets too.
            setsockopt(socket, sockopt::IpFreebind, &true)?;
            socket.bind(&address.into())?;
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
