//! A DHCP server (RFC 2131) for one guest on one tap device. It leases only the guest's assigned address.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use dhcproto::v4::{DhcpOption, Message, MessageType, Opcode, OptionCode};
use dhcproto::{Decodable, Decoder, Encodable, Encoder};
use ipnet::Ipv4Net;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::guest::Guest;

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// The address never changes, but a one-day lease lets a guest pick up a changed resolver or host name.
const LEASE_S: u32 = 24 * 3600;
const MAX_REQUEST_BYTES: usize = 1500;
const MAC_ADDRESS_BYTES: u8 = 6;

/// Opens the server socket of a tap. It is bound to the device, so that it does not conflict with other
/// agents or DHCP servers on the host.
pub(super) fn socket(tap: &str) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_broadcast(true)?;
    socket.set_nonblocking(true)?;
    socket.bind_device(Some(tap.as_bytes()))?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, SERVER_PORT)).into())?;
    UdpSocket::from_std(socket.into())
}

/// Serves requests until the future is dropped.
pub(super) async fn serve(socket: UdpSocket, guest: Guest, mtu: u16) -> io::Result<()> {
    let mut buffer = [0; MAX_REQUEST_BYTES];
    loop {
        let length = match socket.recv(&mut buffer).await {
            Ok(length) => length,
            // The device is being removed, or this is the delayed error of an earlier reply. Neither is
            // fatal.
            Err(error) => {
                tracing::debug!(%error, vm = %guest.id, "DHCP receive");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(request) = decode_message(buffer.get(..length).unwrap_or_default()) else {
            continue;
        };
        let Some(reply) = reply_to(&request, &guest, mtu) else {
            continue;
        };
        let destination = if request.ciaddr().is_unspecified() {
            Ipv4Addr::BROADCAST
        } else {
            request.ciaddr()
        };
        let mut bytes = Vec::new();
        if let Err(error) = reply.encode(&mut Encoder::new(&mut bytes)) {
            tracing::warn!(%error, vm = %guest.id, "cannot encode a DHCP response");
            continue;
        }
        if let Err(error) = socket
            .send_to(&bytes, SocketAddrV4::new(destination, CLIENT_PORT))
            .await
        {
            tracing::debug!(%error, vm = %guest.id, "DHCP answer");
        }
    }
}

/// Decodes a message from an Ethernet network, or returns `None` if it is malformed.
pub(super) fn decode_message(payload: &[u8]) -> Option<Message> {
    let message = Message::decode(&mut Decoder::new(payload)).ok()?;
    // The sender chooses this length, and `Message::chaddr` panics if it is above 16.
    if message.hlen() != MAC_ADDRESS_BYTES {
        return None;
    }
    Some(message)
}

/// Builds the reply to a request, or returns `None` if the request must be ignored.
pub(super) fn reply_to(request: &Message, guest: &Guest, mtu: u16) -> Option<Message> {
    if request.opcode() != Opcode::BootRequest || request.chaddr() != guest.mac {
        return None;
    }
    let request_type = match request.opts().get(OptionCode::MessageType) {
        Some(DhcpOption::MessageType(request_type)) => *request_type,
        _ => return None,
    };
    // The guest's gateway address is also this server's identifier.
    let is_for_other_server = match request.opts().get(OptionCode::ServerIdentifier) {
        Some(DhcpOption::ServerIdentifier(server)) => *server != guest.gateway,
        _ => false,
    };
    let requested_address = match request.opts().get(OptionCode::RequestedIpAddress) {
        Some(DhcpOption::RequestedIpAddress(address)) => *address,
        _ => request.ciaddr(),
    };
    let reply_type = match request_type {
        MessageType::Discover => MessageType::Offer,
        MessageType::Request if is_for_other_server => return None,
        MessageType::Request if requested_address == guest.address => MessageType::Ack,
        MessageType::Request => MessageType::Nak,
        MessageType::Inform => MessageType::Ack,
        _ => return None,
    };

    let mut reply = Message::default();
    reply
        .set_opcode(Opcode::BootReply)
        .set_xid(request.xid())
        .set_flags(request.flags());
    reply
        .set_chaddr(request.chaddr())
        .set_siaddr(guest.gateway)
        .set_ciaddr(request.ciaddr());
    let options = reply.opts_mut();
    options.insert(DhcpOption::MessageType(reply_type));
    options.insert(DhcpOption::ServerIdentifier(guest.gateway));
    if reply_type == MessageType::Nak {
        return Some(reply);
    }

    options.insert(DhcpOption::AddressLeaseTime(LEASE_S));
    options.insert(DhcpOption::SubnetMask(mask(guest.prefix)));
    options.insert(DhcpOption::InterfaceMtu(mtu));
    // A guest that may send from a range is the router for that range. It must not get a route that sends the
    // range back to the network.
    let is_behind_guest = |range: &Ipv4Net| guest.options.allowed.contains(range);
    let mut ranges = guest.options.secondary_ranges.clone();
    ranges.retain(|range| !is_behind_guest(range));
    let is_primary_nic = guest.options.index == 0;
    if is_primary_nic {
        options.insert(DhcpOption::Router(vec![guest.gateway]));
        // The agent relays queries to the node's resolver, so guests need no route to the resolver.
        options.insert(DhcpOption::DomainNameServer(vec![guest.gateway]));
    } else if !ranges.is_empty() {
        // A secondary NIC leads only to its own network.
        let routes = ranges.iter().map(|range| (*range, guest.gateway));
        options.insert(DhcpOption::ClasslessStaticRoute(routes.collect()));
    }
    options.insert(DhcpOption::Hostname(guest.hostname.clone()));
    if !guest.search_domain.is_empty() {
        options.insert(DhcpOption::DomainName(guest.search_domain.clone()));
    }
    reply.set_yiaddr(guest.address);
    Some(reply)
}

fn mask(prefix: u8) -> Ipv4Addr {
    let host_bits = 32 - u32::from(prefix.min(32));
    // A shift by all 32 bits overflows; the mask of /0 is zero.
    Ipv4Addr::from(u32::MAX.checked_shl(host_bits).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::guest::tests::guest;

    const MTU: u16 = 1450;
    const TRANSACTION_ID: u32 = 7;

    fn reply_to(request: &Message, guest: &Guest) -> Option<Message> {
        super::reply_to(request, guest, MTU)
    }

    fn request(kind: MessageType, mac: &[u8], options: &[DhcpOption]) -> Message {
        let mut message = Message::new_with_id(
            TRANSACTION_ID,
            Ipv4Addr::UNSPECIFIED,
            Ipv4Addr::UNSPECIFIED,
            Ipv4Addr::UNSPECIFIED,
            Ipv4Addr::UNSPECIFIED,
            mac,
        );
        message.opts_mut().insert(DhcpOption::MessageType(kind));
        for option in options {
            message.opts_mut().insert(option.clone());
        }
        message
    }

    fn message_type(reply: Option<Message>) -> Option<MessageType> {
        match reply?.opts().get(OptionCode::MessageType) {
            Some(DhcpOption::MessageType(kind)) => Some(*kind),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_request_with_a_wrong_hardware_address_length_is_ignored() {
        const LENGTH_OFFSET: usize = 2;
        let guest = guest("vm");
        let mut payload = request(MessageType::Discover, &guest.mac, &[]).to_vec().unwrap();
        for length in 0..=u8::MAX {
            payload[LENGTH_OFFSET] = length;
            let reply = decode_message(&payload).and_then(|request| reply_to(&request, &guest));
            assert_eq!(reply.is_some(), length == MAC_ADDRESS_BYTES, "length {length}");
        }
    }

    #[test]
    fn only_the_assigned_address_is_leased() {
        let guest = guest("vm");
        let offer = reply_to(&request(MessageType::Discover, &guest.mac, &[]), &guest).unwrap();
        assert_eq!(offer.yiaddr(), guest.address);
        assert_eq!(offer.xid(), TRANSACTION_ID);
        let mask = DhcpOption::SubnetMask(Ipv4Addr::new(255, 255, 0, 0));
        assert_eq!(offer.opts().get(OptionCode::SubnetMask), Some(&mask));
        assert_eq!(
            offer.opts().get(OptionCode::InterfaceMtu),
            Some(&DhcpOption::InterfaceMtu(MTU))
        );
        let assigned_address = [DhcpOption::RequestedIpAddress(guest.address)];
        assert_eq!(
            message_type(reply_to(
                &request(MessageType::Request, &guest.mac, &assigned_address),
                &guest
            )),
            Some(MessageType::Ack)
        );
        let other_address = [DhcpOption::RequestedIpAddress(Ipv4Addr::new(10, 77, 0, 10))];
        assert_eq!(
            message_type(reply_to(
                &request(MessageType::Request, &guest.mac, &other_address),
                &guest
            )),
            Some(MessageType::Nak)
        );
    }

    #[test]
    fn only_the_primary_nic_gets_a_default_route() {
        let mut guest = guest("vm");
        let range = "10.244.0.0/16".parse().unwrap();
        guest.options.secondary_ranges.push(range);
        let routes = |guest: &Guest| {
            let offer = reply_to(&request(MessageType::Discover, &guest.mac, &[]), guest).unwrap();
            [OptionCode::Router, OptionCode::ClasslessStaticRoute].map(|code| offer.opts().get(code).cloned())
        };
        assert_eq!(
            routes(&guest),
            [Some(DhcpOption::Router(vec![guest.gateway])), None]
        );

        // A secondary NIC gets only a route to the range.
        guest.options.index = 1;
        let to_range = DhcpOption::ClasslessStaticRoute(vec![(range, guest.gateway)]);
        assert_eq!(routes(&guest), [None, Some(to_range)]);

        // That route goes too once the guest itself routes the range.
        guest.options.allowed.push(range);
        assert_eq!(routes(&guest), [None, None]);
    }

    #[test]
    fn unknown_clients_and_messages_for_other_servers_are_ignored() {
        let guest = guest("vm");
        assert!(reply_to(&request(MessageType::Discover, &[2, 0, 0, 0, 0, 8], &[]), &guest).is_none());
        let mut boot_reply = request(MessageType::Discover, &guest.mac, &[]);
        boot_reply.set_opcode(Opcode::BootReply);
        assert!(reply_to(&boot_reply, &guest).is_none());
        let other_server = [DhcpOption::ServerIdentifier(Ipv4Addr::new(10, 0, 0, 1))];
        assert!(reply_to(&request(MessageType::Request, &guest.mac, &other_server), &guest).is_none());
        assert!(reply_to(&request(MessageType::Release, &guest.mac, &[]), &guest).is_none());
    }
}
