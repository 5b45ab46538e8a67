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
const ROUND_WAITS_MS: [u64; 4] = [10, 40, 100, 250];
const MAX_NETWORKS: usize = 256;
/// Maximum number of frames that are read per round.
const MAX_FRAMES: usize = 4096;
/// Receive buffer size, with 1 KiB per frame.
const RECEIVE_BUFFER_BYTES: usize = MAX_FRAMES * 1024;
const MAC_BYTES: usize = 6;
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

/// A network that is being probed.
struct ActiveProbe {
    /// The index and MAC address of the device that leads to the other nodes.
    link: LinkAddr,
    gateway: Ipv4Addr,
    result: NetworkProbe,
}

/// Whether the host's ARP settings let `device` reply for an address of another interface.
fn replies_on(device: &str) -> bool {
    let is_off = |scope: &str, setting: &str| {
        read_sysctl(&format!("net/ipv4/conf/{scope}/{setting}")).as_deref() == Some("0")
    };
    ["all", device]
        .into_iter()
        .all(|scope| is_off(scope, "arp_ignore") && is_off(scope, "arp_filter"))
}

/// Adds the queued replies to the probes of their devices.
fn collect_replies(socket: &Socket, probes: &mut [ActiveProbe]) {
    let mut frame = [0; ARP_FRAME_BYTES];
    for _ in 0..MAX_FRAMES {
        let Ok((_, Some(from))) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) else {
            return;
        };
        let opcode = &frame[20..22];
        let sender_mac = &frame[22..28];
        let sender_address = &frame[28..32];
        for probe in probes.iter_mut() {
            let is_same_device = probe.link.ifindex() == from.ifindex();
            if is_same_device && opcode == ARP_REPLY && sender_address == probe.gateway.octets() {
                probe.result.responders.insert(hex::encode(sender_mac));
            }
        }
    }
}

/// Prepares a probe for each target. A target is skipped if its device is missing, is not Ethernet, or would
/// not answer the other nodes' probes.
fn prepare_probes(targets: BTreeMap<u16, Target>) -> io::Result<Vec<ActiveProbe>> {
    let mut links = BTreeMap::new();
    for entry in getifaddrs()? {
        if let Some(link) = entry.address.as_ref().and_then(|address| address.as_link_addr()) {
            links.insert(entry.interface_name, *link);
        }
    }

    let mut probes = Vec::new();
    for (network, target) in targets.into_iter().take(MAX_NETWORKS) {
        if let Some(&link) = links.get(&target.device)
            && link.halen() == MAC_BYTES
            && replies_on(&target.device)
            && let Some(mac) = link.addr()
        {
            let result = NetworkProbe {
                network,
                name: target.name,
                mac: hex::encode(mac),
                responders: BTreeSet::new(),
                previous_responders: None,
            };
            probes.push(ActiveProbe {
                link,
                gateway: target.gateway,
                result,
            });
        }
    }
    Ok(probes)
}

fn open_arp_socket() -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    // Enlarging the buffer needs a privilege. Without it, only very large clusters lose replies.
    let _ = nix::sys::socket::setsockopt(
        &socket,
        nix::sys::socket::sockopt::RcvBufForce,
        &RECEIVE_BUFFER_BYTES,
    );
    Ok(socket)
}

/// Probes each network in `targets`. `own_address` is the node's cluster address, and `peer_count` is the
/// number of other nodes.
pub(super) async fn probe(
    own_address: IpAddr,
    targets: BTreeMap<u16, Target>,
    peer_count: usize,
) -> io::Result<Vec<NetworkProbe>> {
    if peer_count == 0 || targets.is_empty() {
        return Ok(Vec::new());
    }
    // An ARP request needs an IPv4 sender.
    let IpAddr::V4(own_address) = own_address else {
        return Ok(Vec::new());
    };
    let mut probes = prepare_probes(targets)?;
    let socket = open_arp_socket()?;
    for wait_ms in ROUND_WAITS_MS {
        let incomplete: Vec<&ActiveProbe> = probes
            .iter()
            .filter(|probe| probe.result.responders.len() < peer_count)
            .collect();
        if incomplete.is_empty() {
            break;
        }
        for ActiveProbe { link, gateway, .. } in incomplete {
            let arp_request = allowed::probe(link.addr().unwrap_or_default(), own_address, *gateway);
            // A send error needs no handling: a device that is down gets no replies, which is the correct
            // result.
            let _ = sendto(socket.as_raw_fd(), &arp_request, link, MsgFlags::empty());
        }
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        collect_replies(&socket, &mut probes);
    }
    Ok(probes.into_iter().map(|probe| probe.result).collect())
}
