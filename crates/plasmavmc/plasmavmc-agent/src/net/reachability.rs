//! Probes the path that guest traffic takes to the other nodes.
//!
//! Every node with guests in a network has that network's gateway address. An ARP request for the gateway,
//! sent the same way as a guest's packet, is therefore answered by each such node whose link, tunnel,
//! firewall and routing rule work. No guest is involved. The monitor compares the results of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use serde::Serialize;
use socket2::{Domain, Protocol, Socket, Type};

use super::allowed;
use super::sysctl::read_sysctl;

/// How long each round waits for replies. Probing ends early once all nodes have replied.
const ROUNDS_MS: [u64; 4] = [10, 40, 100, 250];
const MAX_NETWORKS: usize = 256;
/// Maximum number of frames that are read per round.
const MAX_FRAMES: usize = 4096;
const ETHERTYPE_ARP: u16 = 0x0806;
const ARP_FRAME_BYTES: usize = 42;
const ARP_REPLY: [u8; 2] = [0, 2];

/// A network to probe.
pub(super) struct Target {
    pub(super) name: String,
    pub(super) device: String,
    pub(super) gateway: Ipv4Addr,
}

/// The result for one network. The field names are read by monitors of other releases.
#[derive(Debug, Serialize)]
pub(crate) struct NetworkProbe {
    pub(super) network: u16,
    name: String,
    /// The MAC address with which this node replies.
    pub(super) mac: String,
    /// The MAC addresses of the nodes that replied.
    #[serde(rename = "heard")]
    pub(super) responders: BTreeSet<String>,
    /// The nodes that replied to the previous probe, if this node was in the network then.
    #[serde(rename = "heard_before")]
    pub(super) previous_responders: Option<BTreeSet<String>>,
}

/// Whether the host's ARP settings let `device` reply for an address of another interface.
fn replies_on(device: &str) -> bool {
    let paths = ["all", device]
        .map(|device| ["arp_ignore", "arp_filter"].map(|name| format!("net/ipv4/conf/{device}/{name}")));
    paths
        .iter()
        .flatten()
        .all(|path| read_sysctl(path).as_deref() == Some("0"))
}

/// Adds the queued replies to the probes of their devices.
fn collect_replies(socket: &Socket, probes: &mut [(LinkAddr, Ipv4Addr, NetworkProbe)]) {
    let mut frame = [0; ARP_FRAME_BYTES];
    for _ in 0..MAX_FRAMES {
        let Ok((_, Some(from))) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) else {
            return;
        };
        let opcode = &frame[20..22];
        let sender_mac = &frame[22..28];
        let sender_address = &frame[28..32];
        for (link, gateway, probe) in probes.iter_mut() {
            if link.ifindex() == from.ifindex() && opcode == ARP_REPLY && sender_address == gateway.octets() {
                probe.responders.insert(hex::encode(sender_mac));
            }
        }
    }
}

/// Probes each network in `targets`. `own_address` is the node's cluster address, and `peers` is the number of other
/// nodes.
pub(super) async fn probe(
    own_address: IpAddr,
    targets: BTreeMap<u16, Target>,
    peers: usize,
) -> io::Result<Vec<NetworkProbe>> {
    if peers == 0 || targets.is_empty() {
        return Ok(Vec::new());
    }
    let IpAddr::V4(own_address) = own_address else {
        return Ok(Vec::new());
    };
    let links: BTreeMap<String, LinkAddr> = getifaddrs()?
        .filter_map(|entry| Some((entry.interface_name, *entry.address?.as_link_addr()?)))
        .collect();
    let probes = targets
        .into_iter()
        .take(MAX_NETWORKS)
        .filter_map(|(network, target)| {
            let link = *links
                .get(&target.device)
                .filter(|link| link.halen() == 6 && replies_on(&target.device))?;
            let probe = NetworkProbe {
                network,
                name: target.name,
                mac: hex::encode(link.addr()?),
                responders: BTreeSet::new(),
                previous_responders: None,
            };
            Some((link, target.gateway, probe))
        });
    let mut probes = Vec::from_iter(probes);
    let socket = Socket::new(
        Domain::PACKET,
        Type::RAW,
        Some(Protocol::from(i32::from(ETHERTYPE_ARP.to_be()))),
    )?;
    socket.set_nonblocking(true)?;
    // Enlarging the buffer needs a privilege. Without it, only very large clusters lose replies.
    let _ = nix::sys::socket::setsockopt(
        &socket,
        nix::sys::socket::sockopt::RcvBufForce,
        &(MAX_FRAMES << 10),
    );
    for wait_ms in ROUNDS_MS {
        let incomplete = Vec::from_iter(
            probes
                .iter()
                .filter(|(_, _, probe)| probe.responders.len() < peers),
        );
        if incomplete.is_empty() {
            break;
        }
        for (link, gateway, _) in incomplete {
            let request = allowed::probe(link.addr().unwrap_or_default(), own_address, *gateway);
            // A send error needs no handling: a device that is down gets no replies, which is the correct
            // result.
            let _ = sendto(socket.as_raw_fd(), &request, link, MsgFlags::empty());
        }
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        collect_replies(&socket, &mut probes);
    }
    Ok(probes.into_iter().map(|(_, _, probe)| probe).collect())
}
