//! Finds out whether the host reaches its neighbors through an interface.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use crate::net::error::NetError;
use crate::net::ip;

/// How long one round of probes waits for a reply.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the neighbors to become reachable again.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 15 });
/// Maximum number of peers, and of other neighbors, that are probed in each address family.
const MAX_PROBED: usize = 4;
const ECHO_ID: [u8; 2] = [0x48, 0x48];

/// The highest layer at which any of a set of hosts responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reachability {
    None,
    /// By ARP or neighbor discovery.
    Link,
    /// By ping.
    Ip,
}

/// The probed hosts and their reachability, for IPv4 and IPv6 separately: a firewall can block one and not the other.
#[derive(Debug)]
pub(super) struct Connectivity([(BTreeSet<IpAddr>, Reachability); 2]);

impl Connectivity {
    /// Probes the gateways, some other nodes and some neighbors through an interface.
    pub(super) async fn measure(
        interface: &str,
        gateways: &BTreeSet<IpAddr>,
        peers: &[IpAddr],
    ) -> Result<Self, NetError> {
        let reachable_only = false;
        let neighbors = &neighbors(interface, reachable_only).await?;
        let measure_family = |ipv4: bool| async move {
            let in_family = |host: &&IpAddr| host.is_ipv4() == ipv4;
            let mut hosts: BTreeSet<IpAddr> = gateways.iter().filter(in_family).copied().collect();
            hosts.extend(peers.iter().filter(in_family).take(MAX_PROBED));
            hosts.extend(neighbors.iter().filter(in_family).take(MAX_PROBED));
            let mut reachability = probe(interface, &hosts).await?;
            // Try once more, so that one lost packet does not lower the baseline.
            if reachability < Reachability::Ip {
                reachability = reachability.max(probe(interface, &hosts).await?);
            }
            Ok::<_, NetError>((hosts, reachability))
        };
        Ok(Self(
            tokio::try_join!(measure_family(true), measure_family(false))?.into(),
        ))
    }

    /// Waits until the hosts are at least as reachable through the bridge as they were when measured.
    pub(super) async fn wait_until_restored(&self, bridge: &str) -> Result<(), NetError> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        for (hosts, before) in &self.0 {
            while *before > Reachability::None && probe(bridge, hosts).await? < *before {
                if Instant::now() > deadline {
                    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
                    return Err(NetError::Host(format!(
                        "the node no longer reached {}",
                        hosts.join(" or ")
                    )));
                }
            }
        }
        Ok(())
    }
}

/// The Internet checksum (RFC 1071).
pub(super) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes
        .as_chunks::<2>()
        .0
        .iter()
        .map(|word| u16::from_be_bytes(*word));
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}

/// Sends one echo request, and waits without a timeout for the reply.
async fn ping(device: &str, host: IpAddr) -> io::Result<()> {
    // The numbers are the ICMP types of an echo request and its reply.
    let (domain, protocol, request, reply) = match host {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, 8, 0),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, 128, 129),
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    socket.bind_device(Some(device.as_bytes()))?;
    let socket = UdpSocket::from_std(socket.into())?;
    // Type and code, checksum, identifier, sequence number.
    let echo = |checksum: [u8; 2]| [[request, 0], checksum, ECHO_ID, [0, 1]].concat();
    socket
        .send_to(&echo(checksum(&echo([0, 0]))), SocketAddr::new(host, 0))
        .await?;
    let mut packet = [0_u8; 128];
    loop {
        let (_, from) = socket.recv_from(&mut packet).await?;
        // A raw IPv4 socket delivers the IP header too.
        let start = if host.is_ipv4() {
            usize::from(packet[0] & 15) * 4
        } else {
            0
        };
        if from.ip() == host && packet.get(start) == Some(&reply) {
            return Ok(());
        }
    }
}

/// Returns the neighbors on a device that have a link-layer address. With `reachable_only`, returns only those in
/// the `REACHABLE` state.
async fn neighbors(device: &str, reachable_only: bool) -> Result<BTreeSet<IpAddr>, NetError> {
    let entries = ip::list(&format!("ip -j neighbour show dev {device}")).await?;
    let known = entries.iter().filter(|entry| entry["lladdr"].is_string());
    let known = known.filter(|entry| !reachable_only || entry["state"][0] == "REACHABLE");
    Ok(known
        .filter_map(|entry| entry["dst"].as_str()?.parse().ok())
        .collect())
}

/// Runs one round of probes, which takes [`ROUND_TIMEOUT`] unless a ping is answered.
async fn probe(device: &str, hosts: &BTreeSet<IpAddr>) -> Result<Reachability, NetError> {
    if hosts.is_empty() {
        return Ok(Reachability::None);
    }
    let pings = hosts.iter().map(|host| Box::pin(ping(device, *host)));
    let deadline = Instant::now() + ROUND_TIMEOUT;
    if let Ok(Ok(_)) = tokio::time::timeout_at(deadline, futures::future::select_ok(pings)).await {
        return Ok(Reachability::Ip);
    }
    tokio::time::sleep_until(deadline).await;
    // A host that ignores pings may still have answered ARP or neighbor discovery.
    let reachable_only = true;
    let reachable = neighbors(device, reachable_only).await?;
    Ok(if reachable.is_disjoint(hosts) {
        Reachability::None
    } else {
        Reachability::Link
    })
}
