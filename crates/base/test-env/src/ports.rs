//! Port allocation for test servers that must know their port before they start.
//!
//! An ephemeral port can be taken by any outgoing connection as soon as it is released, so these ports are
//! below the ephemeral range. Each one is leased by binding an abstract Unix socket named after the port.
//! Other processes that use this crate see the socket, and the kernel closes it however the process exits.

use std::{
    io, mem,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener},
    },
    sync::atomic::{AtomicU32, Ordering},
};

/// The start of the leased range, which is below the kernel's ephemeral ports.
const FIRST_PORT: u16 = 20_000;
const LAST_PORT: u16 = 31_999;

/// The offset at which this process's next search starts.
static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);

/// A loopback port that was free for both TCP and UDP when it was leased. No other test that uses this crate
/// gets it while the lease exists.
#[derive(Debug)]
pub struct PortLease {
    port: u16,
    _lock: UnixListener,
}

impl PortLease {
    pub fn port(&self) -> u16 {
        self.port
    }
}

/// Leases a free port. Fails if there is none.
pub fn free_port() -> io::Result<PortLease> {
    let span = u32::from(LAST_PORT - FIRST_PORT) + 1;
    // Processes start at different offsets, so that they rarely try the same port.
    let start_offset = std::process::id().wrapping_mul(97);
    for _ in 0..span {
        let offset = start_offset.wrapping_add(NEXT_OFFSET.fetch_add(1, Ordering::Relaxed)) % span;
        let port = FIRST_PORT + u16::try_from(offset).unwrap_or(0);
        let name = SocketAddr::from_abstract_name(format!("hearth-test-port-{port}"))?;
        let Ok(lock) = UnixListener::bind_addr(&name) else {
            continue;
        };
        if is_free(port) {
            return Ok(PortLease { port, _lock: lock });
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AddrInUse,
        format!("no free port from {FIRST_PORT} to {LAST_PORT}"),
    ))
}

/// Leases a free port until this process exits. Fails if there is none.
pub fn reserve_port() -> io::Result<u16> {
    let lease = free_port()?;
    let port = lease.port();
    mem::forget(lease);
    Ok(port)
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        && UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use super::*;
    use crate::wait;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn leases_differ_and_can_be_bound() {
        let leases: Vec<PortLease> = (0..20).map(|_| free_port().unwrap()).collect();
        let ports: BTreeSet<u16> = leases.iter().map(PortLease::port).collect();
        assert_eq!(ports.len(), 20);
        for port in ports {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }

    #[test]
    fn lease_is_exclusive_until_dropped() {
        let lease = free_port().unwrap();
        let name = SocketAddr::from_abstract_name(format!("hearth-test-port-{}", lease.port())).unwrap();
        assert!(UnixListener::bind_addr(&name).is_err());
        drop(lease);
        // A child that another test is forking may hold the socket until it calls exec.
        wait::until("the lease ends", TIMEOUT, || UnixListener::bind_addr(&name));
    }

    #[test]
    fn a_taken_port_is_not_leased() {
        let lease = free_port().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, lease.port())).unwrap();
        assert!(!is_free(lease.port()));
        drop(listener);
        // A child that another test is forking may hold the listener until it calls exec.
        wait::until("the port is free", TIMEOUT, || is_free(lease.port()));
    }
}
