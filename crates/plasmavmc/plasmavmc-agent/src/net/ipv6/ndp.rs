//! Neighbor discovery (RFC 4861) on one tap: sends router advertisements, and answers on behalf of the
//! guest's neighbors.
//!
//! The kernel can proxy only single addresses, not a subnet. The firewall therefore rewrites the destination
//! of the guest's solicitations for its subnet to the all-nodes address, and this module answers them with
//! the tap's MAC address, as proxy ARP does for IPv4.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use hearth_lan::mac_of;
use hearth_lan::ndp::{ALL_NODES, OVERRIDE, SOLICITED, neighbor_advertisement, raw_socket};
use plasmavmc_core::Subnet6;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::settings::Settings;

const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

// ICMPv6 message types.
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOR_SOLICITATION: u8 = 135;

const OPTION_PREFIX: u8 = 3;
const OPTION_MTU: u8 = 5;
const OPTION_DNS_SERVERS: u8 = 25;
const OPTION_SEARCH_DOMAINS: u8 = 31;

/// Time between unsolicited router advertisements.
const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(200);
/// Minimum time between two router advertisements.
const MIN_ADVERTISEMENT_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum lifetime that RFC 8319 allows, so that guests keep their route while the agent is down.
const LIFETIME_S: u16 = u16::MAX;
/// How long the tap's MAC address is cached. udev may change it soon after the tap appears.
const MAC_TTL: Duration = Duration::from_secs(5);

/// Opens the tap's ICMPv6 socket. It is wrapped as a `UdpSocket` because Tokio has no type for raw sockets,
/// and both use the same system calls.
pub(super) fn socket(settings: &Settings) -> io::Result<UdpSocket> {
    let socket = raw_socket(&settings.tap)?;
    socket.set_mark(settings.mark)?;
    socket.join_multicast_v6(&ALL_ROUTERS, settings.index)?;
    UdpSocket::from_std(socket.into())
}

/// A tap's MAC address, and the time at which it was read.
#[derive(Default)]
struct MacCache(Option<([u8; 6], Instant)>);

impl MacCache {
    fn get(&mut self, tap: &str) -> io::Result<[u8; 6]> {
        if let Some((mac, read_at)) = self.0
            && read_at.elapsed() < MAC_TTL
        {
            return Ok(mac);
        }
        let mac = mac_of(tap)?;
        self.0 = Some((mac, Instant::now()));
        Ok(mac)
    }
}

/// Sends router advertisements and answers solicitations until the future is dropped.
pub(super) async fn serve(socket: UdpSocket, settings: Settings) -> io::Result<()> {
    let all_nodes = SocketAddr::V6(SocketAddrV6::new(ALL_NODES, 0, 0, settings.index));
    let mut advertise_at = Instant::now();
    let mut rate_limited_until = Instant::now();
    let mut mac_cache = MacCache::default();
    let mut buffer = [0; 128];
    loop {
        let result = tokio::select! {
            () = tokio::time::sleep_until(advertise_at) => {
                advertise_at = Instant::now() + ADVERTISEMENT_INTERVAL;
                rate_limited_until = Instant::now() + MIN_ADVERTISEMENT_INTERVAL;
                let advertisement = router_advertisement(&settings);
                socket.send_to(&advertisement, all_nodes).await.map(drop)
            }
            received = socket.recv_from(&mut buffer) => match received {
                Ok((length, from)) => {
                    let message = buffer.get(..length).unwrap_or_default();
                    if message.first() == Some(&ROUTER_SOLICITATION) {
                        // Advertise as soon as the rate limit allows.
                        advertise_at = rate_limited_until;
                        Ok(())
                    } else {
                        answer_for_neighbor(&socket, message, from, &settings, &mut mac_cache).await
                    }
                }
                Err(error) => Err(error),
            },
        };
        if let Err(error) = result {
            tracing::debug!(%error, tap = settings.tap, "neighbor discovery");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Answers a solicitation for one of the guest's neighbors with the tap's MAC address. Ignores other
/// messages.
async fn answer_for_neighbor(
    socket: &UdpSocket,
    message: &[u8],
    from: SocketAddr,
    settings: &Settings,
    mac_cache: &mut MacCache,
) -> io::Result<()> {
    let Some(target) = solicited_neighbor(message, settings) else {
        return Ok(());
    };
    let is_duplicate_address_detection = from.ip().is_unspecified();
    if is_duplicate_address_detection {
        return Ok(());
    }
    let tap_mac = mac_cache.get(&settings.tap)?;
    let advertisement = neighbor_advertisement(SOLICITED | OVERRIDE, target, tap_mac);
    socket.send_to(&advertisement, from).await?;
    Ok(())
}

/// Returns the target of a neighbor solicitation if the agent should answer it.
fn solicited_neighbor(message: &[u8], settings: &Settings) -> Option<Ipv6Addr> {
    if message.first() != Some(&NEIGHBOR_SOLICITATION) {
        return None;
    }
    // The target follows a header of 8 bytes.
    let target = Ipv6Addr::from(*message.get(8..)?.first_chunk::<16>()?);
    let subnet = settings.subnet();
    // Private networks have a mark, and the network that all projects share has none. On the shared network
    // the tap has the gateway's address, so the kernel answers for it.
    let is_shared_network = settings.mark == 0;
    let is_answered_by_kernel = is_shared_network && target == subnet.gateway();
    let is_neighbor = subnet.contains(target) && !is_answered_by_kernel && target != settings.address;
    is_neighbor.then_some(target)
}

/// Encodes an option, padded to a multiple of 8 bytes.
fn option(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    // The length is in units of 8 bytes, and includes the two bytes of kind and length.
    let units = (value.len() + 2).div_ceil(8);
    let mut option = vec![kind, u8::try_from(units).unwrap_or(u8::MAX)];
    option.extend(value);
    option.resize(units * 8, 0);
    option
}

fn router_advertisement(settings: &Settings) -> Vec<u8> {
    const MANAGED_AND_OTHER: u8 = 0xc0;
    // The autonomous flag is not set, because the firewall would drop packets from SLAAC addresses.
    const ON_LINK: u8 = 0x80;
    const INFINITE_LIFETIME: [u8; 4] = [0xff; 4];
    const RESERVED: [u8; 2] = [0; 2];
    let subnet = settings.subnet();
    let lifetime = u32::from(LIFETIME_S).to_be_bytes();
    let router_lifetime = if settings.is_default_router { LIFETIME_S } else { 0 };
    // Type, code, checksum (two bytes), hop limit and flags.
    let mut message = vec![ROUTER_ADVERTISEMENT, 0, 0, 0, 64, MANAGED_AND_OTHER];
    message.extend(router_lifetime.to_be_bytes());
    // The reachable time and the retransmission timer are unspecified.
    message.extend([0; 8]);
    // The prefix has a valid and a preferred lifetime, which are followed by four reserved bytes.
    message.extend(option(
        OPTION_PREFIX,
        &[
            &[Subnet6::PREFIX_LENGTH, ON_LINK],
            &INFINITE_LIFETIME,
            &INFINITE_LIFETIME,
            &[0; 4],
            &subnet.network().octets(),
        ],
    ));
    let mtu = u32::from(settings.mtu).to_be_bytes();
    message.extend(option(OPTION_MTU, &[&RESERVED, &mtu]));
    // The resolver and the search domain (RFC 8106).
    message.extend(option(
        OPTION_DNS_SERVERS,
        &[&RESERVED, &lifetime, &subnet.gateway().octets()],
    ));
    if !settings.search_domain.is_empty() {
        message.extend(option(
            OPTION_SEARCH_DOMAINS,
            &[&RESERVED, &lifetime, &settings.search_domain],
        ));
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::ipv6::tests::settings;

    #[test]
    fn only_the_first_nic_gets_a_default_router() {
        let router_lifetime = |is_default_router| {
            let message = router_advertisement(&Settings {
                is_default_router,
                ..settings()
            });
            assert_eq!(message.len() % 8, 0);
            u16::from_be_bytes([message[6], message[7]])
        };
        assert_eq!([router_lifetime(true), router_lifetime(false)], [u16::MAX, 0]);
    }

    #[test]
    fn only_neighbors_are_proxied() {
        for (target, expected) in [
            ("fd77::5", true),
            // The shared network's gateway.
            ("fd77::1", false),
            // The guest itself.
            ("fd77::a4d:9", false),
            // Another subnet.
            ("fd78::5", false),
        ] {
            let target: Ipv6Addr = target.parse().unwrap();
            let message = [
                &[NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..],
                &target.octets(),
            ]
            .concat();
            assert_eq!(
                solicited_neighbor(&message, &settings()).is_some(),
                expected,
                "{target}"
            );
            let truncated = &message[..23];
            assert_eq!(solicited_neighbor(truncated, &settings()), None);
        }
    }
}
