//! Announces external addresses (floating IPs and load balancers) and answers requests for them, using ARP
//! (RFC 826, RFC 5227) and neighbor discovery (RFC 4861).
//!
//! The agent responds instead of the kernel, so a node whose agent is dead cannot hold on to an address that
//! has moved. A node that has lost its liveness lease keeps responding, because the control plane may merely
//! be down. It stops when another node announces the address.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::Instant;

use super::network::Uplink;
use crate::net::async_socket;

const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
/// The start of an ARP header: hardware type Ethernet, protocol type IPv4, and their address lengths.
const ARP_FORMAT: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Neighbor discovery is sent with this hop limit. A lower one means that the packet has passed a router.
const NDP_HOP_LIMIT: u8 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The packet type of a frame for another host or VLAN.
const PACKET_OTHERHOST: u8 = 3;
/// Delays between the first announcements of an address. They are repeated because the previous node may
/// still respond briefly.
const INITIAL_ANNOUNCE_DELAYS: [Duration; 4] = [
    Duration::from_millis(200),
    Duration::from_millis(800),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// How long after another host's last announcement of an address this node takes the address back, provided
/// that it holds its lease.
const CONFLICT_BACKOFF: Duration = Duration::from_secs(25);
/// The number of bytes that are read of each frame; enough for ARP and neighbor discovery.
const MAX_FRAME_BYTES: usize = 128;
/// Classic BPF that passes only neighbor solicitations and advertisements. The arguments are the opcode, the
/// instructions to skip if true and if false, and the operand.
const NDP_FILTER: [SockFilter; 7] = [
    SockFilter::new(0x30, 0, 0, 20),                     // load the next header
    SockFilter::new(0x15, 0, 4, ICMPV6 as u32),          // drop unless equal
    SockFilter::new(0x30, 0, 0, 54),                     // load the ICMPv6 type
    SockFilter::new(0x15, 1, 0, SOLICITATION as u32),    // pass if equal
    SockFilter::new(0x15, 0, 1, ADVERTISEMENT as u32),   // drop unless equal
    SockFilter::new(0x06, 0, 0, MAX_FRAME_BYTES as u32), // pass
    SockFilter::new(0x06, 0, 0, 0),                      // drop
];

/// The addresses that the responder serves, and whether this node's claim to them is confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Claims {
    pub(super) addresses: BTreeMap<IpAddr, Uplink>,
    /// Whether the node holds its liveness lease in the cluster's store.
    pub(super) has_lease: bool,
    /// Whether the addresses come from the control plane, rather than from the file of a previous agent
    /// process.
    pub(super) is_current: bool,
}

/// The announcement state of one address.
#[derive(Debug)]
struct ServedAddress {
    uplink: Uplink,
    /// How many announcements have been due so far; selects the next delay.
    announcements: usize,
    /// When to announce the address next.
    due: Instant,
    /// When another host last announced this address. While this is set, the node does not respond for the
    /// address.
    last_conflict: Option<Instant>,
    /// Keeps the interface in the solicited-node multicast group.
    _membership: Option<Socket>,
}

/// The MAC and IP address of a host on the link.
type Station = ([u8; 6], IpAddr);

/// A parsed ARP or neighbor discovery message.
#[derive(Debug, PartialEq, Eq)]
enum Message {
    /// A request for the MAC address of `target`.
    Request { from: Station, target: IpAddr },
    /// A reply or announcement, in which a host claims an address.
    Reply(Station),
}

/// Reads the field at `offset`, which counts from the start of the Ethernet header.
fn field_at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}

fn parse(frame: &[u8]) -> Option<Message> {
    let ethertype = field_at::<2>(frame, 12)?;
    match ethertype {
        ARP => parse_arp(frame),
        IPV6 => parse_neighbor_discovery(frame),
        _ => None,
    }
}

fn parse_arp(frame: &[u8]) -> Option<Message> {
    let format = field_at::<6>(frame, 14)?;
    let opcode = field_at::<2>(frame, 20)?;
    let sender_mac = field_at::<6>(frame, 22)?;
    let sender_address = IpAddr::from(field_at::<4>(frame, 28)?);
    let target = IpAddr::from(field_at::<4>(frame, 38)?);
    if format != ARP_FORMAT {
        return None;
    }
    let from = (sender_mac, sender_address);
    // A request for the sender's own address is an announcement.
    if opcode == ARP_REQUEST && target != sender_address {
        Some(Message::Request { from, target })
    } else {
        Some(Message::Reply(from))
    }
}

fn parse_neighbor_discovery(frame: &[u8]) -> Option<Message> {
    let mac = field_at::<6>(frame, 6)?;
    let [next_header, hop_limit] = field_at(frame, 20)?;
    let source = IpAddr::from(field_at::<16>(frame, 22)?);
    let [icmp_type] = field_at(frame, 54)?;
    let target = IpAddr::from(field_at::<16>(frame, 62)?);
    if next_header != ICMPV6 || hop_limit != NDP_HOP_LIMIT {
        return None;
    }
    match icmp_type {
        SOLICITATION => Some(Message::Request {
            from: (mac, source),
            target,
        }),
        ADVERTISEMENT => Some(Message::Reply((mac, target))),
        _ => None,
    }
}

/// Builds the frame that maps `address` to `mac`. It is a reply to `requester`, or an announcement to all
/// hosts if there is no requester.
fn reply_or_announcement(mac: [u8; 6], address: IpAddr, requester: Option<Station>) -> Vec<u8> {
    match address {
        IpAddr::V4(claimed) => match requester {
            Some((to_mac, IpAddr::V4(to))) => arp_reply((mac, claimed), (to_mac, to), to_mac),
            _ => arp_reply((mac, claimed), (mac, claimed), BROADCAST_MAC),
        },
        IpAddr::V6(claimed) => match requester {
            // Duplicate address detection asks from `::`, and must be answered by multicast.
            Some((to_mac, IpAddr::V6(to))) if !to.is_unspecified() => advertisement(mac, claimed, to_mac, to),
            _ => advertisement(mac, claimed, ALL_NODES_MAC, ALL_NODES),
        },
    }
}

fn arp_reply(sender: ([u8; 6], Ipv4Addr), target: ([u8; 6], Ipv4Addr), destination_mac: [u8; 6]) -> Vec<u8> {
    let (sender_mac, sender_address) = sender;
    let (target_mac, target_address) = target;
    let header = [&destination_mac[..], &sender_mac, &ARP, &ARP_FORMAT, &ARP_REPLY].concat();
    [
        &header[..],
        &sender_mac,
        &sender_address.octets(),
        &target_mac,
        &target_address.octets(),
    ]
    .concat()
}

fn advertisement(mac: [u8; 6], claimed: Ipv6Addr, to_mac: [u8; 6], to: Ipv6Addr) -> Vec<u8> {
    const OVERRIDE: u8 = 0x20;
    const SOLICITED: u8 = 0x40;
    /// The type of the option that holds the target's MAC address, and its length in units of 8 bytes.
    const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
    const ICMP_TYPE_AND_CODE: [u8; 2] = [ADVERTISEMENT, 0];
    const MESSAGE_LENGTH: [u8; 2] = 32_u16.to_be_bytes();
    /// IP version 6, with no traffic class and no flow label.
    const IPV6_HEADER_START: [u8; 4] = [0x60, 0, 0, 0];
    let flags = if to.is_multicast() {
        OVERRIDE
    } else {
        OVERRIDE | SOLICITED
    };
    let addresses = [claimed.octets(), to.octets()].concat();
    let body = [&[flags, 0, 0, 0][..], &claimed.octets(), &TARGET_MAC_OPTION, &mac].concat();
    let pseudo_header = [&addresses[..], &MESSAGE_LENGTH, &[0, ICMPV6]].concat();
    let checksum = internet_checksum(&[&pseudo_header[..], &ICMP_TYPE_AND_CODE, &body].concat());

    let ethernet_header = [to_mac.as_slice(), &mac, &IPV6].concat();
    let ipv6_header = [
        &IPV6_HEADER_START[..],
        &MESSAGE_LENGTH,
        &[ICMPV6, NDP_HOP_LIMIT],
        &addresses,
    ]
    .concat();
    let message = [&ICMP_TYPE_AND_CODE[..], &checksum.to_be_bytes(), &body].concat();
    [ethernet_header, ipv6_header, message].concat()
}

/// The one's complement checksum (RFC 1071) of an even number of bytes.
fn internet_checksum(bytes: &[u8]) -> u16 {
    let (words, _) = bytes.as_chunks::<2>();
    let sum = words.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    !sum
}

fn packet_socket(ethertype: [u8; 2]) -> io::Result<AsyncFd<Socket>> {
    // The protocol argument is the EtherType in network byte order.
    let protocol = Protocol::from(i32::from(u16::from_ne_bytes(ethertype)));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    if ethertype == IPV6 {
        socket.attach_filter(&NDP_FILTER)?;
    }
    socket.set_nonblocking(true)?;
    async_socket::register(socket)
}

/// Waits for the next message. Also returns the index of the interface on which it arrived.
async fn receive(socket: &AsyncFd<Socket>) -> io::Result<(usize, Message)> {
    let mut buffer = [0; MAX_FRAME_BYTES];
    loop {
        let read =
            |socket: &Socket| recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer).map_err(io::Error::from);
        let (length, link) = socket.async_io(Interest::READABLE, read).await?;
        if let Some(link) = link
            && link.pkttype() != PACKET_OTHERHOST
            && let Some(message) = buffer.get(..length).and_then(parse)
        {
            return Ok((link.ifindex(), message));
        }
    }
}

fn join_solicited_node_group(address: Ipv6Addr, uplink: &Uplink) -> io::Result<Socket> {
    // The group ends in the low 24 bits of the address.
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | (address.to_bits() & 0xff_ffff);
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    let index = u32::try_from(uplink.link.ifindex()).map_err(io::Error::other)?;
    socket.join_multicast_v6(&Ipv6Addr::from_bits(group), index)?;
    Ok(socket)
}

impl ServedAddress {
    fn new(address: IpAddr, uplink: Uplink) -> Self {
        let membership = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => join_solicited_node_group(address, &uplink)
                .inspect_err(
                    |error| tracing::warn!(%error, %address, "cannot listen for neighbor solicitations"),
                )
                .ok(),
        };
        Self {
            uplink,
            announcements: 0,
            due: Instant::now(),
            last_conflict: None,
            _membership: membership,
        }
    }

    fn send(&self, socket: &AsyncFd<Socket>, address: IpAddr, requester: Option<Station>) {
        let frame = reply_or_announcement(self.uplink.mac, address, requester);
        if let Err(error) = sendto(socket.as_raw_fd(), &frame, &self.uplink.link, MsgFlags::empty()) {
            tracing::debug!(%error, %address, "cannot announce an external address");
        }
    }

    /// Announces the address unless another host has recently claimed it, and schedules the next
    /// announcement.
    fn announce(&mut self, socket: &AsyncFd<Socket>, address: IpAddr) {
        if self
            .last_conflict
            .is_some_and(|seen_at| seen_at.elapsed() >= CONFLICT_BACKOFF)
        {
            self.last_conflict = None;
        }
        if self.last_conflict.is_none() {
            let no_requester = None;
            self.send(socket, address, no_requester);
        }
        let delay = INITIAL_ANNOUNCE_DELAYS.get(self.announcements).copied();
        self.due = Instant::now() + delay.unwrap_or(ANNOUNCE_INTERVAL);
        self.announcements += 1;
    }

    /// Answers a request for `address`, or yields to another host that claims it.
    fn handle(&mut self, socket: &AsyncFd<Socket>, address: IpAddr, message: &Message, is_confirmed: bool) {
        let has_yielded = self.last_conflict.is_some();
        match message {
            Message::Request { from, .. } => {
                if !has_yielded {
                    self.send(socket, address, Some(*from));
                }
            }
            Message::Reply((mac, _)) => {
                let is_own_claim = *mac == self.uplink.mac;
                let keeps_address = is_confirmed && !has_yielded;
                if is_own_claim || keeps_address {
                    return;
                }
                self.last_conflict = Some(Instant::now());
                if !has_yielded {
                    tracing::warn!(%address, "another host has taken over an external address");
                }
            }
        }
    }
}

/// Starts and stops serving addresses, so that exactly the `claimed` ones are served.
fn update_served(served_addresses: &mut BTreeMap<IpAddr, ServedAddress>, claimed: BTreeMap<IpAddr, Uplink>) {
    served_addresses.retain(|address, served| claimed.get(address) == Some(&served.uplink));
    for (address, uplink) in claimed {
        served_addresses
            .entry(address)
            .or_insert_with(|| ServedAddress::new(address, uplink));
    }
}

fn announce_due(served_addresses: &mut BTreeMap<IpAddr, ServedAddress>, socket: &AsyncFd<Socket>) {
    for (address, served) in served_addresses {
        if served.due <= Instant::now() {
            served.announce(socket, *address);
        }
    }
}

/// Serves the claims until their sender is dropped. Sockets are open only while there are addresses.
pub(super) async fn run(mut claims: watch::Receiver<Claims>) {
    while claims
        .wait_for(|claims| !claims.addresses.is_empty())
        .await
        .is_ok()
    {
        if let Err(error) = serve(&mut claims).await {
            tracing::warn!(%error, "cannot answer for external addresses; retrying");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Announces and answers for the claimed addresses, and returns once there are none.
async fn serve(claims: &mut watch::Receiver<Claims>) -> io::Result<()> {
    let arp = packet_socket(ARP)?;
    let ndp = packet_socket(IPV6)?;
    // A packet socket can send any frame, so the ARP socket also sends the IPv6 frames.
    let sender = &arp;
    let mut served_addresses = BTreeMap::<IpAddr, ServedAddress>::new();
    // The node is confirmed if it has its lease and its addresses come from the control plane. Only then does
    // it announce them. Otherwise it just answers requests, and yields to any host that announces an address.
    let mut is_confirmed = false;
    // Make the first iteration load the current claims.
    claims.mark_changed();
    loop {
        let due = if is_confirmed {
            served_addresses.values().map(|served| served.due).min()
        } else {
            None
        };
        // The first two branches do their work and continue. The others yield a message.
        let (interface, message) = tokio::select! {
            changed = claims.changed() => {
                changed.map_err(io::Error::other)?;
                let desired = claims.borrow_and_update().clone();
                is_confirmed = desired.has_lease && desired.is_current;
                update_served(&mut served_addresses, desired.addresses);
                if served_addresses.is_empty() {
                    return Ok(());
                }
                continue;
            }
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                announce_due(&mut served_addresses, sender);
                continue;
            }
            received = receive(&arp) => received?,
            received = receive(&ndp) => received?,
        };

        // Ignore messages about addresses that this node does not serve on that interface.
        let address = match message {
            Message::Request { target, .. } => target,
            Message::Reply((_, claimed)) => claimed,
        };
        let Some(served) = served_addresses.get_mut(&address) else {
            continue;
        };
        if served.uplink.link.ifindex() == interface {
            served.handle(sender, address, &message, is_confirmed);
        }
    }
}
