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
/// The identifier in echo requests; the value is arbitrary.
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

/// A set of probed hosts, and how reachable they were.
#[derive(Debug)]
struct Baseline {
    hosts: BTreeSet<IpAddr>,
    reachability: Reachability,
}

impl Baseline {
    async fn measure(interface: &str, hosts: BTreeSet<IpAddr>) -> Result<Self, NetError> {
        let mut reachability = probe(interface, &hosts).await?;
        // Try once more, so that one lost packet does not lower the baseline.
        if reachability < Reachability::Ip {
            reachability = reachability.max(probe(interface, &hosts).await?);
        }
        Ok(Self { hosts, reachability })
    }
}

/// What the host reaches through an interface. The address families are measured separately, because a
/// firewall can block one and not the other.
#[derive(Debug)]
pub(super) struct Connectivity {
    ipv4: Baseline,
    ipv6: Baseline,
}

impl Connectivity {
    /// Probes the gateways, some other nodes and some neighbors through an interface.
    pub(super) async fn measure(
        interface: &str,
        gateways: &BTreeSet<IpAddr>,
        peers: &[IpAddr],
    ) -> Result<Self, NetError> {
        let reachable_only = false;
        let neighbors = neighbors(interface, reachable_only).await?;
        let hosts_in = |is_in_family: fn(&IpAddr) -> bool| {
            let mut hosts: BTreeSet<IpAddr> = gateways.iter().copied().filter(is_in_family).collect();
            hosts.extend(peers.iter().copied().filter(is_in_family).take(MAX_PROBED));
            hosts.extend(neighbors.iter().copied().filter(is_in_family).take(MAX_PROBED));
            hosts
        };
        let (ipv4, ipv6) = tokio::try_join!(
            Baseline::measure(interface, hosts_in(IpAddr::is_ipv4)),
            Baseline::measure(interface, hosts_in(IpAddr::is_ipv6)),
        )?;
        Ok(Self { ipv4, ipv6 })
    }

    /// Waits until the hosts are at least as reachable through the bridge as they were when measured.
    pub(super) async fn wait_until_restored(&self, bridge: &str) -> Result<(), NetError> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        for baseline in [&self.ipv4, &self.ipv6] {
            if baseline.reachability == Reachability::None {
                continue;
            }
            while probe(bridge, &baseline.hosts).await? < baseline.reachability {
                if Instant::now() > deadline {
                    let hosts: Vec<String> = baseline.hosts.iter().map(ToString::to_string).collect();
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

/// The Internet checksum (RFC 1071) of an even number of bytes.
pub(super) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let (words, _) = bytes.as_chunks::<2>();
    let mut sum = 0_u16;
    for word in words {
        let (wrapped, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = wrapped + u16::from(carry);
    }
    (!sum).to_be_bytes()
}

/// Sends one echo request, and waits without a timeout for the reply.
async fn ping(device: &str, host: IpAddr) -> io::Result<()> {
    let (domain, protocol, request_type, reply_type) = match host {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, 8, 0),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, 128, 129),
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    socket.bind_device(Some(device.as_bytes()))?;
    // Tokio has no raw socket type, but its UDP socket makes the same system calls.
    let socket = UdpSocket::from_std(socket.into())?;

    // Type and code, checksum, identifier, sequence number.
    let echo = |checksum: [u8; 2]| [[request_type, 0], checksum, ECHO_ID, [0, 1]].concat();
    let echo_checksum = checksum(&echo([0, 0]));
    socket
        .send_to(&echo(echo_checksum), SocketAddr::new(host, 0))
        .await?;

    let mut packet = [0_u8; 128];
    loop {
        let (_, from) = socket.recv_from(&mut packet).await?;
        // A raw IPv4 socket delivers the IP header too. The header's low four bits give its length in words.
        let icmp_start = if host.is_ipv4() {
            usize::from(packet[0] & 15) * 4
        } else {
            0
        };
        if from.ip() == host && packet.get(icmp_start) == Some(&reply_type) {
            return Ok(());
        }
    }
}

/// Returns the neighbors on a device that have a link-layer address. With `reachable_only`, returns only
/// those in the `REACHABLE` state.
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
    let first_reply = tokio::time::timeout_at(deadline, futures::future::select_ok(pings));
    if let Ok(Ok(_)) = first_reply.await {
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
