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
const ETHERNET_HEADER: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [8, 0];
const UDP_HEADER: usize = 8;
const BROADCAST: [u8; 6] = [0xff; 6];
/// The source MAC address of the agent's responses to broadcasts.
const SERVER_MAC: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];
const MAX_FRAME: usize = 2048;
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
    /// The offset at which the kernel provides the packet's type (`SKF_AD_OFF + SKF_AD_PKTTYPE`).
    const PACKET_TYPE: u32 = 0xffff_f004;
    // Jump distances from the second instruction.
    const CONTINUE: u8 = 0;
    const DROP: u8 = 8;
    // A frame to the guest is an outgoing frame of the tap.
    let (port, if_outgoing, if_incoming) = match direction {
        Direction::ToGuest => (CLIENT_PORT, CONTINUE, DROP),
        Direction::FromGuest => (SERVER_PORT, DROP, CONTINUE),
    };
    // The arguments are the opcode, the instructions to skip if true and if false, and the operand.
    [
        // Check the direction.
        SockFilter::new(0x20, 0, 0, PACKET_TYPE),
        SockFilter::new(0x15, if_outgoing, if_incoming, libc::PACKET_OUTGOING.into()),
        SockFilter::new(0x28, 0, 0, 12),          // load the EtherType
        SockFilter::new(0x15, 0, 6, 0x0800),      // drop unless IPv4
        SockFilter::new(0x30, 0, 0, 23),          // load the IP protocol
        SockFilter::new(0x15, 0, 4, 17),          // drop unless UDP
        SockFilter::new(0xb1, 0, 0, 14),          // load the IP header's length
        SockFilter::new(0x48, 0, 0, 16),          // load the destination port
        SockFilter::new(0x15, 0, 1, port.into()), // drop unless `port`
        SockFilter::new(0x06, 0, 0, u32::MAX),    // accept
        SockFilter::new(0x06, 0, 0, 0),           // drop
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
    let mut frame = [0; MAX_FRAME];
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
    let ip_header = usize::from(frame.get(ETHERNET_HEADER)? & 15) * 4;
    let payload = frame.get(ETHERNET_HEADER + ip_header + UDP_HEADER..)?;
    let message = decode_message(payload)?;
    Some((message, *frame.first_chunk()?))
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
        // The reply was built for a routed port. Replace its routes and DNS servers with the LAN's.
        let options = response.opts_mut();
        options.remove(OptionCode::ClasslessStaticRoute);
        if settings.gateway.is_none() {
            options.remove(OptionCode::Router);
        }
        let had_dns_servers = options.remove(OptionCode::DomainNameServer).is_some();
        if had_dns_servers && !settings.dns_servers.is_empty() {
            options.insert(DhcpOption::DomainNameServer(settings.dns_servers.clone()));
        }

        // Answer a unicast renewal from the MAC address to which it was sent.
        let from_mac = if destination == BROADCAST {
            SERVER_MAC
        } else {
            destination
        };
        let to_address = if request.ciaddr().is_unspecified() {
            Ipv4Addr::BROADCAST
        } else {
            request.ciaddr()
        };
        let mut payload = Vec::new();
        let encoded = response.encode(&mut Encoder::new(&mut payload));
        let frame = frame((from_mac, guest.gateway), (guest.mac, to_address), &payload);
        let sent = match encoded {
            Ok(()) => socket.get_ref().send(&frame),
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = sent {
            tracing::debug!(%error, vm = %guest.id, "cannot send a DHCP response");
        }
    }
}

/// Builds an Ethernet frame with a UDP datagram from the DHCP server port to the client port.
pub(super) fn frame(from: ([u8; 6], Ipv4Addr), to: ([u8; 6], Ipv4Addr), payload: &[u8]) -> Vec<u8> {
    let udp_length = u16::try_from(UDP_HEADER + payload.len()).unwrap_or(0);
    let (from_mac, from_address) = from;
    let (to_mac, to_address) = to;
    let addresses = [from_address.octets(), to_address.octets()].concat();
    // An IPv4 header of 20 bytes, with TTL 64 and the protocol UDP (17).
    let header = |checksum: [u8; 2]| {
        let length = (20 + udp_length).to_be_bytes();
        [
            &[0x45, 0][..],
            &length,
            &[0, 0, 0, 0, 64, 17],
            &checksum,
            &addresses,
        ]
        .concat()
    };
    let header_checksum = super::probe::checksum(&header([0, 0]));
    let ip = header(header_checksum);
    // The UDP checksum is 0, which means "none" in IPv4.
    let udp = [SERVER_PORT, CLIENT_PORT, udp_length, 0]
        .map(u16::to_be_bytes)
        .concat();
    [&to_mac[..], &from_mac, &ETHERTYPE_IPV4, &ip, &udp, payload].concat()
}

/// Sends a RARP request (RFC 903) from `mac`, so that bridges and switches learn where it is now.
pub(super) fn announce(device: &str, mac: [u8; 6]) -> io::Result<()> {
    // EtherType RARP; then Ethernet, IPv4, their address lengths, and the opcode of a reverse request.
    let header = [0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3];
    // Both IP addresses are zero. The remaining zeros pad the frame to Ethernet's minimum of 60 bytes.
    let frame = [&BROADCAST[..], &mac, &header, &mac, &[0; 4], &mac, &[0; 22]].concat();
    packet_socket(device, None)?.send(&frame).map(drop)
}
