//! DHCP on a bridged port: either snoops the lease from the LAN's server, or serves the address that the
//! control plane has assigned.
//!
//! Both use a packet socket on the tap, because the tap has no IP address. The socket sees the guest's frames
//! before the firewall filters them, and frames to the guest only if the firewall has passed them.

use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use dhcproto::v4::{DhcpOption, Message, MessageType, Opcode, OptionCode};
use dhcproto::{Encodable, Encoder};
use nix::ifaddrs::getifaddrs;
use nix::libc;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

use super::rules::Lease;
use crate::net::dhcp::decode_message;
use crate::net::guest::Guest;

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const ETHERNET_HEADER_BYTES: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [8, 0];
const IPV4_HEADER_BYTES: u16 = 20;
const PROTOCOL_UDP: u8 = 17;
const UDP_HEADER_BYTES: usize = 8;
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
/// The source MAC address of the agent's responses to broadcasts.
const SERVER_MAC: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];
const MAX_FRAME_BYTES: usize = 2048;
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The DHCP options that the agent serves in addition to the guest's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) gateway: Option<Ipv4Addr>,
    pub(super) dns_servers: Vec<Ipv4Addr>,
}

/// Opens a packet socket on a device. Without a protocol, the socket can only send.
fn packet_socket(device: &str, protocol: Option<Protocol>) -> io::Result<Socket> {
    let address = getifaddrs()?
        .filter(|entry| entry.interface_name == device)
        .find_map(|entry| entry.address?.as_link_addr().copied());
    let socket = Socket::new(Domain::PACKET, Type::RAW, protocol)?;
    socket.set_nonblocking(true)?;
    nix::sys::socket::bind(socket.as_raw_fd(), &address.ok_or(io::ErrorKind::NotFound)?)?;
    Ok(socket)
}

/// Which DHCP messages a socket receives.
#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    ToGuest,
    FromGuest,
}

/// Returns a classic BPF program (`Documentation/networking/filter.rst`) that accepts only DHCP messages in
/// one direction. The direction matters: a guest may send what looks like a lease.
fn dhcp_filter(direction: Direction) -> [SockFilter; 11] {
    // Opcodes.
    const LOAD_WORD: u16 = 0x20;
    const LOAD_HALF_WORD: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const SET_INDEX_TO_IP_HEADER_LENGTH: u16 = 0xb1;
    const LOAD_HALF_WORD_AFTER_INDEX: u16 = 0x48;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // Offsets in the frame.
    const ETHERTYPE_OFFSET: u32 = 12;
    const IP_HEADER_OFFSET: u32 = 14;
    const IP_PROTOCOL_OFFSET: u32 = IP_HEADER_OFFSET + 9;
    /// The offset of the UDP destination port, not counting the IP header, whose length varies.
    const DESTINATION_PORT_OFFSET: u32 = IP_HEADER_OFFSET + 2;
    /// The offset at which the kernel provides the packet's type (`SKF_AD_OFF + SKF_AD_PKTTYPE`).
    const PACKET_TYPE_OFFSET: u32 = 0xffff_f004;
    // The program returns the number of bytes to keep.
    const ACCEPT: u32 = u32::MAX;
    const DROP: u32 = 0;

    // A jump gives the number of instructions to skip. A frame is dropped by skipping to the last one.
    let statement = |opcode: u16, operand: u32| SockFilter::new(opcode, 0, 0, operand);
    let skip_if_equal = |value: u32, count: u8| SockFilter::new(JUMP_IF_EQUAL, count, 0, value);
    let skip_unless_equal = |value: u32, count: u8| SockFilter::new(JUMP_IF_EQUAL, 0, count, value);

    // A frame to the guest is an outgoing frame of the tap.
    let outgoing = u32::from(libc::PACKET_OUTGOING);
    let (check_direction, port) = match direction {
        Direction::ToGuest => (skip_unless_equal(outgoing, 8), CLIENT_PORT),
        Direction::FromGuest => (skip_if_equal(outgoing, 8), SERVER_PORT),
    };
    [
        statement(LOAD_WORD, PACKET_TYPE_OFFSET),
        check_direction,
        statement(LOAD_HALF_WORD, ETHERTYPE_OFFSET),
        skip_unless_equal(u16::from_be_bytes(ETHERTYPE_IPV4).into(), 6),
        statement(LOAD_BYTE, IP_PROTOCOL_OFFSET),
        skip_unless_equal(PROTOCOL_UDP.into(), 4),
        statement(SET_INDEX_TO_IP_HEADER_LENGTH, IP_HEADER_OFFSET),
        statement(LOAD_HALF_WORD_AFTER_INDEX, DESTINATION_PORT_OFFSET),
        skip_unless_equal(port.into(), 1),
        statement(RETURN, ACCEPT),
        statement(RETURN, DROP),
    ]
}

/// Opens a socket that receives a tap's DHCP messages in one direction.
pub(super) fn socket(tap: &str, direction: Direction) -> io::Result<AsyncFd<Socket>> {
    const ETH_P_ALL: u16 = 3;
    let filter = dhcp_filter(direction);
    let socket = packet_socket(tap, Some(i32::from(ETH_P_ALL.to_be()).into()))?;
    socket.attach_filter(&filter)?;
    // The mark lets the agent's own responses bypass the firewall.
    socket.set_mark(crate::net::layout::AGENT_MARK)?;
    // Discard the frames of all devices that the socket received before it was bound and filtered.
    while (&socket).read(&mut [0]).is_ok() {}
    crate::net::async_socket::register(socket)
}

/// Waits for the next DHCP message whose client hardware address is `mac`. Also returns the frame's
/// destination MAC address.
async fn receive(socket: &AsyncFd<Socket>, mac: [u8; 6]) -> (Message, [u8; 6]) {
    let mut frame = [0; MAX_FRAME_BYTES];
    loop {
        let read = socket.async_io(Interest::READABLE, |mut socket| socket.read(&mut frame));
        match read.await {
            Ok(length) => match frame.get(..length).and_then(decode) {
                Some((message, destination)) if message.chaddr() == mac => return (message, destination),
                _ => tokio::task::yield_now().await,
            },
            // The device is temporarily down.
            Err(_) => tokio::time::sleep(READ_RETRY_DELAY).await,
        }
    }
}

/// Returns the DHCP message in an Ethernet frame, and the frame's destination MAC address.
fn decode(frame: &[u8]) -> Option<(Message, [u8; 6])> {
    // The low four bits of the first byte give the IP header's length, in 32-bit words.
    let ip_header_bytes = usize::from(frame.get(ETHERNET_HEADER_BYTES)? & 0x0f) * 4;
    let payload = frame.get(ETHERNET_HEADER_BYTES + ip_header_bytes + UDP_HEADER_BYTES..)?;
    let message = decode_message(payload)?;
    let destination_mac: [u8; 6] = *frame.first_chunk()?;
    Some((message, destination_mac))
}

/// Reports the leases that the LAN's server grants to the guest, until the future is dropped.
pub(super) async fn snoop(
    socket: AsyncFd<Socket>,
    tap: String,
    mac: [u8; 6],
    leases: mpsc::Sender<(String, Lease)>,
) {
    loop {
        let (message, _) = receive(&socket, mac).await;
        let is_ack =
            message.opcode() == Opcode::BootReply && message.opts().msg_type() == Some(MessageType::Ack);
        // The response to a DHCPINFORM has no lease time.
        if is_ack
            && let Some(DhcpOption::AddressLeaseTime(seconds)) =
                message.opts().get(OptionCode::AddressLeaseTime)
            && !message.yiaddr().is_unspecified()
        {
            let lease = Lease {
                address: message.yiaddr(),
                expires_s: hearth_service::clock::now_s() + u64::from(*seconds),
            };
            if leases.send((tap.clone(), lease)).await.is_err() {
                return;
            }
        }
    }
}

/// Answers the guest's DHCP requests, until the future is dropped.
pub(super) async fn serve(socket: AsyncFd<Socket>, mut guest: Guest, settings: Settings, mtu: u16) {
    // The gateway address is also the DHCP server identifier, so the guest sends its renewals to the gateway.
    // This socket sees them before the firewall drops them.
    guest.gateway = settings.gateway.unwrap_or(guest.gateway);
    loop {
        let (request, destination) = receive(&socket, guest.mac).await;
        let Some(mut response) = crate::net::dhcp::reply_to(&request, &guest, mtu) else {
            continue;
        };
        adapt_to_lan(&mut response, &settings);

        // Answer a unicast renewal from the MAC address to which it was sent.
        let from_mac = if destination == BROADCAST_MAC {
            SERVER_MAC
        } else {
            destination
        };
        let to_address = if request.ciaddr().is_unspecified() {
            Ipv4Addr::BROADCAST
        } else {
            request.ciaddr()
        };
        let server = Endpoint {
            mac: from_mac,
            address: guest.gateway,
        };
        let client = Endpoint {
            mac: guest.mac,
            address: to_address,
        };
        let mut payload = Vec::new();
        let sent = match response.encode(&mut Encoder::new(&mut payload)) {
            Ok(()) => socket.get_ref().send(&response_frame(server, client, &payload)),
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = sent {
            tracing::debug!(%error, vm = %guest.id, "cannot send a DHCP response");
        }
    }
}

/// Replaces the routes and DNS servers of a response, which was built for a routed port, with the LAN's.
fn adapt_to_lan(response: &mut Message, settings: &Settings) {
    let options = response.opts_mut();
    options.remove(OptionCode::ClasslessStaticRoute);
    if settings.gateway.is_none() {
        options.remove(OptionCode::Router);
    }
    // Only the response to a guest's primary NIC names DNS servers.
    let had_dns_servers = options.remove(OptionCode::DomainNameServer).is_some();
    if had_dns_servers && !settings.dns_servers.is_empty() {
        options.insert(DhcpOption::DomainNameServer(settings.dns_servers.clone()));
    }
}

#[derive(Clone, Copy)]
struct Endpoint {
    mac: [u8; 6],
    address: Ipv4Addr,
}

/// Builds an Ethernet frame with a UDP datagram from the DHCP server port to the client port.
fn response_frame(server: Endpoint, client: Endpoint, payload: &[u8]) -> Vec<u8> {
    const NO_UDP_CHECKSUM: u16 = 0;
    const TTL: u8 = 64;
    let udp_length = u16::try_from(UDP_HEADER_BYTES + payload.len()).unwrap_or(0);
    let udp = [SERVER_PORT, CLIENT_PORT, udp_length, NO_UDP_CHECKSUM]
        .map(u16::to_be_bytes)
        .concat();

    // Version 4, a header of five 32-bit words, and the default type of service.
    let version_and_service = [0x45_u8, 0];
    let total_length = (IPV4_HEADER_BYTES + udp_length).to_be_bytes();
    let not_fragmented = [0_u8; 4];
    let addresses = [server.address.octets(), client.address.octets()].concat();
    let ip_header = |checksum: [u8; 2]| {
        [
            &version_and_service[..],
            &total_length,
            &not_fragmented,
            &[TTL, PROTOCOL_UDP],
            &checksum,
            &addresses,
        ]
        .concat()
    };
    // The checksum is computed over a header whose checksum field is zero.
    let header_checksum = super::probe::checksum(&ip_header([0, 0]));
    let ip = ip_header(header_checksum);

    [&client.mac[..], &server.mac, &ETHERTYPE_IPV4, &ip, &udp, payload].concat()
}

/// Sends a RARP request (RFC 903) from `mac`, so that bridges and switches learn where it is now.
pub(super) fn announce(device: &str, mac: [u8; 6]) -> io::Result<()> {
    const ETHERTYPE_RARP: [u8; 2] = [0x80, 0x35];
    // Hardware type Ethernet, protocol type IPv4, their address lengths, and the opcode of a reverse request.
    let rarp_header = [0_u8, 1, 8, 0, 6, 4, 0, 3];
    // The sender and the target are the same: `mac`, with the IP address 0.0.0.0.
    let host = [&mac[..], &Ipv4Addr::UNSPECIFIED.octets()].concat();
    // Ethernet requires a frame of at least 60 bytes.
    let padding = [0_u8; 18];
    let frame = [
        &BROADCAST_MAC[..],
        &mac,
        &ETHERTYPE_RARP,
        &rarp_header,
        &host,
        &host,
        &padding,
    ]
    .concat();
    packet_socket(device, None)?.send(&frame).map(drop)
}
