//! Lists the ports on which the host's own programs listen (`proc_net(5)`). A port forward must not shadow
//! one of them.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::plan::Ports;

#[derive(Debug)]
pub(super) struct ListeningSocket {
    udp: bool,
    pub(super) socket: SocketAddr,
}

impl ListeningSocket {
    pub(super) fn receives(&self, address: IpAddr, ports: Ports) -> bool {
        self.udp == ports.udp
            && (ports.first..=ports.last).contains(&self.socket.port())
            && (self.socket.ip().is_unspecified() || self.socket.ip() == address)
    }
}

/// Parses a row such as `0: 0100007F:0016 00000000:0000 0A ...`: slot, local address, remote address and
/// state. An address is printed as 32-bit words in the host's byte order.
fn parse(line: &str, udp: bool) -> Option<ListeningSocket> {
    let mut columns = line.split_whitespace();
    let _slot = columns.next()?;
    let (address, port) = columns.next()?.split_once(':')?;
    let _remote_address = columns.next()?;
    let state = columns.next()?;
    let printed_bytes = hex::decode(address).ok()?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let (words, _) = printed_bytes.as_chunks::<4>();
    let bytes: Vec<u8> = words
        .iter()
        .flat_map(|word| u32::from_be_bytes(*word).to_ne_bytes())
        .collect();
    let address = match bytes.first_chunk::<16>() {
        Some(ipv6) => IpAddr::from(*ipv6).to_canonical(),
        None => IpAddr::from(*bytes.first_chunk::<4>()?),
    };
    // State `07` is an unconnected UDP socket, and `0A` is a listening TCP socket.
    let listening_state = if udp { "07" } else { "0A" };
    if state != listening_state {
        return None;
    }
    Some(ListeningSocket {
        udp,
        socket: SocketAddr::new(address, port),
    })
}

pub(super) fn read() -> io::Result<Vec<ListeningSocket>> {
    let mut listeners = Vec::new();
    for (file, udp) in [("tcp", false), ("tcp6", false), ("udp", true), ("udp6", true)] {
        match std::fs::read_to_string(format!("/proc/thread-self/net/{file}")) {
            Ok(table) => listeners.extend(table.lines().filter_map(|line| parse(line, udp))),
            // A kernel without IPv6 lacks these files.
            Err(error) if error.kind() == io::ErrorKind::NotFound && file.ends_with('6') => {}
            Err(error) => return Err(error),
        }
    }
    Ok(listeners)
}
