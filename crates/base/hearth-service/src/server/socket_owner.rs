//! Finds the user who owns the client end of a local TCP connection.
//!
//! TCP has no `SO_PEERCRED`, but the kernel records the user of every socket. sock_diag(7) looks up a single
//! connection, and `/proc/net/tcp` is the fallback for kernels built without it.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

/// `SOCK_DIAG_BY_FAMILY` of `linux/sock_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The size of `nlmsghdr` plus `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// The sizes of `nlmsghdr` and `inet_diag_msg`, which make up a reply.
const REPLY_HEADER_BYTES: usize = 16;
const REPLY_MESSAGE_BYTES: usize = 72;
/// The offsets of fields in `inet_diag_msg`.
const STATE_OFFSET: usize = 1;
const UID_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;
/// The interface index of `lo` in every network namespace. Passing it makes the lookup also find sockets
/// bound to that device.
const LOOPBACK_INDEX: u32 = 1;
/// ESTABLISHED, FIN_WAIT1 and FIN_WAIT2: the states in which a client can still read a response.
const CONNECTED_STATES: [u8; 3] = [1, 4, 5];

/// A socket that a process holds open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketOwner {
    pub(super) uid: u32,
    pub(super) inode: u32,
}

impl SocketOwner {
    /// Returns `self` only if it is a connected socket that a process still holds.
    ///
    /// Two kinds of result do not identify the client. A closed socket lingers without an inode, and the
    /// kernel reports uid 0 for it. And if the connection is gone, a lookup may return a listener on the
    /// client's port instead.
    fn if_connected(self, state: u8) -> Option<Self> {
        let is_held_by_process = self.inode != 0;
        let is_connected = CONNECTED_STATES.contains(&state);
        (is_held_by_process && is_connected).then_some(self)
    }
}

/// Returns the owner of the socket that is connected from `client` to `server`, or `None` if no process holds
/// one.
pub(super) fn find(client: SocketAddr, server: SocketAddr) -> io::Result<Option<SocketOwner>> {
    let client = canonical(client);
    let server = canonical(server);
    // Fall back on any error: a kernel without TCP support in sock_diag returns the same error as for a
    // socket that no longer exists.
    from_sock_diag(client, server).or_else(|_| from_proc(client, server))
}

/// Converts an IPv4-mapped address to IPv4, and drops the scope and flow label, which the kernel's tables do
/// not have.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn from_sock_diag(client: SocketAddr, server: SocketAddr) -> io::Result<Option<SocketOwner>> {
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(netlink.as_raw_fd(), &request(client, server), MsgFlags::empty())?;
    // The kernel has queued its reply when `send` returns.
    let mut reply = [0_u8; 1024];
    let length = recv(netlink.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT)?;
    let (header, message) = reply.split_at(REPLY_HEADER_BYTES);
    // `nlmsghdr` has the type after the 32-bit length. An error reply has another type.
    let message_type = u16::from_ne_bytes([header[4], header[5]]);
    let is_complete = length >= REPLY_HEADER_BYTES + REPLY_MESSAGE_BYTES;
    if !is_complete || message_type != SOCK_DIAG_BY_FAMILY {
        return Err(io::ErrorKind::NotFound.into());
    }
    let u32_at = |offset: usize| {
        u32::from_ne_bytes([
            message[offset],
            message[offset + 1],
            message[offset + 2],
            message[offset + 3],
        ])
    };
    let owner = SocketOwner {
        uid: u32_at(UID_OFFSET),
        inode: u32_at(INODE_OFFSET),
    };
    Ok(owner.if_connected(message[STATE_OFFSET]))
}

/// Builds a sock_diag request for exactly one socket. An IPv4 lookup also finds IPv6 sockets that are
/// connected to a mapped address.
fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let family = if client.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    // An address field has 16 bytes. An IPv4 address fills the first four.
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let mut bytes = Vec::new();
    // nlmsghdr: length, type, flags, sequence number, port id.
    bytes.extend(REQUEST_BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    bytes.extend([0; 8]);
    // inet_diag_req_v2: family, protocol, no extensions, padding, any state.
    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend(u32::MAX.to_ne_bytes());
    // inet_diag_sockid: ports, addresses, interface, INET_DIAG_NOCOOKIE.
    bytes.extend(client.port().to_be_bytes());
    bytes.extend(server.port().to_be_bytes());
    bytes.extend(octets(client));
    bytes.extend(octets(server));
    bytes.extend(LOOPBACK_INDEX.to_ne_bytes());
    bytes.extend([0xff; 8]);
    bytes
}

fn from_proc(client: SocketAddr, server: SocketAddr) -> io::Result<Option<SocketOwner>> {
    for table in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
        let file = match File::open(table) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        for line in BufReader::new(file).lines() {
            if let Some(owner) = owner_in_line(&line?, client, server) {
                return Ok(Some(owner));
            }
        }
    }
    Ok(None)
}

fn owner_in_line(line: &str, client: SocketAddr, server: SocketAddr) -> Option<SocketOwner> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    // The columns are those of `/proc/net/tcp`, in which the client's own address is the local one.
    let [_, local, remote, state, _, _, _, uid, _, inode, ..] = fields[..] else {
        return None;
    };
    if parse_address(local)? != client || parse_address(remote)? != server {
        return None;
    }
    let owner = SocketOwner {
        uid: uid.parse().ok()?,
        inode: inode.parse().ok()?,
    };
    owner.if_connected(u8::from_str_radix(state, 16).ok()?)
}

/// Parses an address such as `0100007F:094B`: the IP address as 32-bit words in native byte order, then the
/// port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for offset in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(offset..offset + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    /// Asserts that `find` and both of its sources report `expected` as the client of `accepted`.
    fn assert_owner(accepted: &TcpStream, expected: Option<SocketOwner>) {
        let client = accepted.peer_addr().unwrap();
        let server = accepted.local_addr().unwrap();
        assert_eq!(find(client, server).unwrap(), expected, "{client} to {server}");
        let client = canonical(client);
        let server = canonical(server);
        assert_eq!(from_proc(client, server).unwrap(), expected, "/proc: {client}");
        match from_sock_diag(client, server) {
            Ok(owner) => assert_eq!(owner, expected, "sock_diag: {client}"),
            Err(error) => test_env::unsupported(format_args!("sock_diag: {error}")),
        }
    }

    #[test]
    fn the_client_is_known_until_it_closes_its_socket() {
        for (listen, connect) in [
            ("127.0.0.1:0", "127.0.0.1"),
            ("127.0.0.9:0", "127.0.0.9"),
            ("127.0.0.1:0", "::ffff:127.0.0.1"),
            ("[::ffff:127.0.0.1]:0", "127.0.0.1"),
            ("[::1]:0", "::1"),
        ] {
            let connected = TcpListener::bind(listen).and_then(|listener| {
                let client = TcpStream::connect((connect, listener.local_addr()?.port()))?;
                Ok((client, listener.accept()?.0))
            });
            let Ok((client, accepted)) = connected else {
                // Only the IPv6 cases may fail, on a host without IPv6.
                assert!(listen.starts_with('[') || connect.contains(':'), "{connected:?}");
                test_env::unsupported("IPv6 on loopback");
                continue;
            };
            let owner = SocketOwner {
                uid: nix::unistd::geteuid().as_raw(),
                inode: nix::sys::stat::fstat(&client).unwrap().st_ino.try_into().unwrap(),
            };
            assert_owner(&accepted, Some(owner));
            // A client that has only closed its sending side still holds the socket.
            client.shutdown(Shutdown::Write).unwrap();
            assert_owner(&accepted, Some(owner));
            drop(client);
            assert_owner(&accepted, None);
        }
    }

    #[test]
    fn a_listener_on_the_clients_port_is_not_the_client() {
        let client_port_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = client_port_listener.local_addr().unwrap();
        let server = server_listener.local_addr().unwrap();
        assert_eq!(find(client, server).unwrap(), None);
    }
}
