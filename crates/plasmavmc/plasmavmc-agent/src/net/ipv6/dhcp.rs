//! Stateful DHCPv6 (RFC 8415) for one guest on one tap: it hands out exactly the assigned address.
//!
//! Options are parsed here because `dhcproto`'s DHCPv6 decoder subtracts from lengths without checking them.

use std::io;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::settings::Settings;

const SERVER_PORT: u16 = 547;
const ALL_SERVERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);
/// Lease duration in seconds, the same as for IPv4.
const LEASE_S: u32 = 24 * 3600;
const MAX_REQUEST_BYTES: usize = 1500;
/// The type of a server ID that consists of 16 arbitrary bytes (RFC 6355).
const DUID_UUID: u16 = 4;
/// The renewal timers T1 and T2 of an association that gets nothing.
const ZERO_TIMERS: [u8; 8] = [0; 8];

// Message types.
const SOLICIT: u8 = 1;
const ADVERTISE: u8 = 2;
const REQUEST: u8 = 3;
const CONFIRM: u8 = 4;
const RENEW: u8 = 5;
const REBIND: u8 = 6;
const REPLY: u8 = 7;
const RELEASE: u8 = 8;
const DECLINE: u8 = 9;
const INFORMATION_REQUEST: u8 = 11;

// Option codes.
const CLIENT_ID: u16 = 1;
const SERVER_ID: u16 = 2;
const IA_NA: u16 = 3;
const IA_ADDRESS: u16 = 5;
const PREFERENCE: u16 = 7;
const STATUS: u16 = 13;
const RAPID_COMMIT: u16 = 14;
const DNS_SERVERS: u16 = 23;
const DOMAIN_LIST: u16 = 24;
const IA_PD: u16 = 25;

// Status codes.
const SUCCESS: u16 = 0;
const NO_ADDRESSES: u16 = 2;
const NOT_ON_LINK: u16 = 4;
const NO_PREFIXES: u16 = 6;

/// Opens the DHCPv6 server socket on a tap.
pub(super) fn socket(tap: &str, index: u32) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind_device(Some(tap.as_bytes()))?;
    socket.bind(&SocketAddrV6::new(ALL_SERVERS, SERVER_PORT, 0, index).into())?;
    socket.join_multicast_v6(&ALL_SERVERS, index)?;
    UdpSocket::from_std(socket.into())
}

/// Answers requests until the future is dropped.
pub(super) async fn serve(socket: UdpSocket, settings: Settings) -> io::Result<()> {
    let mut buffer = [0; MAX_REQUEST_BYTES];
    loop {
        let handle_request = async {
            let (length, from) = socket.recv_from(&mut buffer).await?;
            if let Some(reply) = reply(buffer.get(..length).unwrap_or_default(), &settings) {
                socket.send_to(&reply, from).await?;
            }
            io::Result::Ok(())
        };
        if let Err(error) = handle_request.await {
            tracing::debug!(%error, tap = settings.tap, "DHCPv6");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Parses a sequence of options into codes and values. Returns `None` if an option is truncated.
fn parse_options(mut bytes: &[u8]) -> Option<Vec<(u16, &[u8])>> {
    let mut options = Vec::new();
    while !bytes.is_empty() {
        let (code, rest) = bytes.split_first_chunk::<2>()?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        options.push((u16::from_be_bytes(*code), value));
        bytes = rest;
    }
    Some(options)
}

fn option(code: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(value.len()).unwrap_or(u16::MAX);
    [&code.to_be_bytes()[..], &length.to_be_bytes(), value].concat()
}

fn status(code: u16) -> Vec<u8> {
    option(STATUS, &code.to_be_bytes())
}

/// Encodes an address with `lifetime_s` as both its preferred and its valid lifetime.
fn lease(address: Ipv6Addr, lifetime_s: u32) -> Vec<u8> {
    let lifetime = lifetime_s.to_be_bytes();
    option(
        IA_ADDRESS,
        &[&address.octets()[..], &lifetime, &lifetime].concat(),
    )
}

/// An identity association (IA_NA): a set of addresses that the client manages together.
struct Association {
    id: [u8; 4],
    /// The addresses that the client has or would like.
    addresses: Vec<Ipv6Addr>,
}

fn parse_association(value: &[u8]) -> Option<Association> {
    // The options follow the ID and the timers T1 and T2, of four bytes each.
    let options = parse_options(value.get(12..)?)?;
    let addresses = options
        .iter()
        .filter(|(code, _)| *code == IA_ADDRESS)
        .filter_map(|(_, value)| value.first_chunk::<16>().copied())
        .map(Ipv6Addr::from);
    Some(Association {
        id: *value.first_chunk()?,
        addresses: addresses.collect(),
    })
}

/// Builds the reply to a request, or returns `None` if the request is to be ignored.
fn reply(request: &[u8], settings: &Settings) -> Option<Vec<u8>> {
    // The header is one byte of message type and three bytes of transaction ID.
    let (&[kind, transaction_id @ ..], options) = request.split_first_chunk::<4>()?;
    let options = parse_options(options)?;
    let values_of = |option_code: u16| {
        options
            .iter()
            .filter(move |(code, _)| *code == option_code)
            .map(|(_, value)| *value)
    };
    // The server ID is made from the gateway's address, which is the same on every node, so that a lease can
    // be renewed after a migration.
    let gateway = settings.subnet().gateway().octets();
    let server_id = [&DUID_UUID.to_be_bytes()[..], &gateway].concat();

    // Discard messages with missing or foreign identifiers (RFC 8415, section 16).
    let client = values_of(CLIENT_ID).next();
    let server = values_of(SERVER_ID).next();
    let for_us = server == Some(server_id.as_slice());
    let valid = match kind {
        SOLICIT | CONFIRM | REBIND => client.is_some() && server.is_none(),
        REQUEST | RENEW | RELEASE | DECLINE => client.is_some() && for_us,
        INFORMATION_REQUEST => server.is_none() || for_us,
        _ => false,
    };
    if !valid {
        return None;
    }

    let associations: Vec<_> = values_of(IA_NA).map(parse_association).collect::<Option<_>>()?;
    let is_rapid_commit = kind == SOLICIT && values_of(RAPID_COMMIT).next().is_some();
    let reply_kind = if kind == SOLICIT && !is_rapid_commit {
        ADVERTISE
    } else {
        REPLY
    };
    let mut reply = vec![reply_kind];
    reply.extend(transaction_id);
    if let Some(client) = client {
        reply.extend(option(CLIENT_ID, client));
    }
    reply.extend(option(SERVER_ID, &server_id));
    match kind {
        RELEASE | DECLINE => reply.extend(status(SUCCESS)),
        CONFIRM => {
            let listed: Vec<&Ipv6Addr> = associations
                .iter()
                .flat_map(|association| &association.addresses)
                .collect();
            // A confirmation without addresses gets no reply.
            if listed.is_empty() {
                return None;
            }
            let all_are_assigned = listed.into_iter().all(|address| *address == settings.address);
            reply.extend(status(if all_are_assigned { SUCCESS } else { NOT_ON_LINK }));
        }
        INFORMATION_REQUEST => {}
        // SOLICIT, REQUEST, RENEW and REBIND; all other types were discarded above.
        _ => {
            let is_renewal = matches!(kind, RENEW | REBIND);
            reply.extend(assignments(&associations, is_renewal, settings.address));
            for delegation in values_of(IA_PD) {
                // Prefix delegation is refused.
                let association_id = delegation.get(..4)?;
                let refusal = [association_id, &ZERO_TIMERS, &status(NO_PREFIXES)].concat();
                reply.extend(option(IA_PD, &refusal));
            }
        }
    }

    if is_rapid_commit {
        reply.extend(option(RAPID_COMMIT, &[]));
    } else if kind == SOLICIT {
        // The highest preference: the client need not wait for other servers.
        reply.extend(option(PREFERENCE, &[255]));
    }
    reply.extend(option(DNS_SERVERS, &gateway));
    if !settings.search_domain.is_empty() {
        reply.extend(option(DOMAIN_LIST, &settings.search_domain));
    }
    Some(reply)
}

/// Builds the IA_NA options of a reply. Only the first association gets the guest's address. A renewal also
/// expires any other addresses that the client lists in it.
fn assignments(associations: &[Association], is_renewal: bool, assigned: Ipv6Addr) -> Vec<u8> {
    let mut options = Vec::new();
    for (position, Association { id, addresses }) in associations.iter().enumerate() {
        let mut value = id.to_vec();
        if position == 0 {
            // T1 and T2: renew after 50 % of the lease, and rebind after 80 %.
            value.extend([LEASE_S / 2, LEASE_S / 5 * 4].map(u32::to_be_bytes).concat());
            value.extend(lease(assigned, LEASE_S));
            if is_renewal {
                for stale in addresses.iter().filter(|address| **address != assigned) {
                    value.extend(lease(*stale, 0));
                }
            }
        } else {
            value.extend(ZERO_TIMERS);
            value.extend(status(NO_ADDRESSES));
        }
        options.extend(option(IA_NA, &value));
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::ipv6::tests::settings;

    /// An address that is not assigned to the guest.
    const OTHER: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0xbad);

    /// Builds a request with an optional server ID, and with one association that contains `listed`.
    fn request(kind: u8, server: Option<&[u8]>, listed: &[Ipv6Addr]) -> Vec<u8> {
        // An arbitrary ID and timers.
        let mut association = vec![7; 12];
        association.extend(listed.iter().flat_map(|address| lease(*address, 1)));
        let server = server.map(|id| option(SERVER_ID, id)).unwrap_or_default();
        [
            // The message type and the transaction ID.
            vec![kind, 1, 2, 3],
            option(CLIENT_ID, b"client"),
            server,
            option(IA_NA, &association),
        ]
        .concat()
    }

    fn contains(reply: &[u8], part: &[u8]) -> bool {
        reply.windows(part.len()).any(|window| window == part)
    }

    #[test]
    fn exactly_the_assigned_address_is_handed_out() {
        let settings = settings();
        let assigned_lease = lease(settings.address, LEASE_S);

        // The offer ignores the address that the client asks for.
        let offer = reply(&request(SOLICIT, None, &[OTHER]), &settings).unwrap();
        assert_eq!(offer[..4], [ADVERTISE, 1, 2, 3]);
        assert!(contains(&offer, &assigned_lease));
        assert!(!contains(&offer, &OTHER.octets()));

        // A renewal extends the assigned address and expires the other one.
        let options = parse_options(&offer[4..]).unwrap();
        let server = options.iter().find(|(code, _)| *code == SERVER_ID).unwrap().1;
        let renewed = reply(&request(RENEW, Some(server), &[OTHER]), &settings).unwrap();
        assert!(renewed[0] == REPLY);
        assert!(contains(&renewed, &assigned_lease));
        assert!(contains(&renewed, &lease(OTHER, 0)));

        // A rapid commit skips the offer.
        let rapid = [request(SOLICIT, None, &[]), option(RAPID_COMMIT, &[])].concat();
        assert_eq!(reply(&rapid, &settings).unwrap()[0], REPLY);

        // Only the assigned address is confirmed.
        for (address, expected) in [(settings.address, SUCCESS), (OTHER, NOT_ON_LINK)] {
            let confirmed = reply(&request(CONFIRM, None, &[address]), &settings).unwrap();
            assert!(contains(&confirmed, &status(expected)));
        }
    }

    #[test]
    fn other_servers_requests_and_truncated_ones_get_no_reply() {
        let settings = settings();
        assert_eq!(reply(&request(REQUEST, Some(b"other"), &[]), &settings), None);
        assert_eq!(reply(&request(REQUEST, None, &[]), &settings), None);
        assert_eq!(reply(&request(ADVERTISE, None, &[]), &settings), None);
        let complete = request(SOLICIT, None, &[OTHER]);
        let answered = (0..complete.len()).filter(|length| reply(&complete[..*length], &settings).is_some());
        // Only truncating directly after the client ID leaves a well-formed message. That is after 14 bytes:
        // the message header (4), the option header (4) and `client` (6).
        assert_eq!(answered.collect::<Vec<_>>(), [14]);
    }
}
