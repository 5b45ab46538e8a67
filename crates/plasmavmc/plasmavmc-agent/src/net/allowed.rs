//! Routes a port's allowed addresses to the port while its guest answers ARP for them.
//!
//! A *port* is a guest's tap device. An *allowed address* is one that the guest may use besides its own: a
//! virtual IP (a /32) or a whole range.
//!
//! Several guests may be allowed to use the same virtual IP, and only the guests know which one currently
//! holds it. The agent therefore probes the port with ARP requests. For a virtual IP, it asks for that IP. A
//! range is routed through the guest's own address, so for a range it asks for that address.
//!
//! A reply or a gratuitous ARP adds the route, and unanswered probes remove it. A guest that is still
//! migrating to this node is paused, so it gets no routes.

use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use ipnet::Ipv4Net;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::{Handle, RouteMessageBuilder};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::guest::Guest;
use super::lan::ClusterLink;
use super::layout::SHARED_NETWORK;
use super::{ip, layout};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of unanswered probes after which a route is removed.
const MAX_UNANSWERED_PROBES: u32 = 3;
/// Number of probe intervals during which a newly acquired virtual IP is announced to the other nodes. One
/// announcement is not enough, because the IP's previous node keeps answering for it until that node's probes
/// time out.
const ANNOUNCEMENT_COUNT: u32 = MAX_UNANSWERED_PROBES + 3;
/// Delay after each received frame, which limits the CPU cost of an ARP flood.
const READ_PAUSE: Duration = Duration::from_millis(2);
/// Route protocol number that identifies this module's routes, so that [`flush`] can remove them.
const ROUTE_PROTOCOL: u8 = 72;
/// Metric of the route to other nodes. It is high so that a local guest's route to the same range wins.
const REMOTE_ROUTE_METRIC: u32 = 1024;
/// Maximum number of frames that are discarded from a newly opened socket.
const MAX_DISCARDED_FRAMES: usize = 4096;
const ETHERTYPE_ARP: u16 = 0x0806;
/// Byte range of the sender's IPv4 address in an Ethernet ARP frame.
const SENDER_IP_BYTES: std::ops::Range<usize> = 28..32;

/// One allowed address or range.
#[derive(Debug)]
struct AllowedRange {
    range: Ipv4Net,
    /// The address that the guest must answer for.
    probed_address: Ipv4Addr,
    route_state: RouteState,
    /// How many more times the virtual IP will be announced to the other nodes.
    announcements_left: u32,
}

/// Whether an allowed range is routed to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RouteState {
    Absent,
    Present { unanswered_probes: u32 },
}

impl RouteState {
    /// The guest has answered the latest probe.
    const CONFIRMED: Self = Self::Present { unanswered_probes: 0 };
    /// The guest has been silent for so long that the route must be removed.
    const EXPIRED: Self = Self::Present {
        unanswered_probes: MAX_UNANSWERED_PROBES,
    };
}

fn is_virtual_ip(range: Ipv4Net) -> bool {
    range.prefix_len() == 32
}

/// The task that probes one port and keeps the routes of its allowed addresses up to date.
#[derive(Debug)]
pub(super) struct AllowedAddressTracker {
    netlink: Handle,
    socket: AsyncFd<Socket>,
    tap_index: u32,
    tap_mac: [u8; 6],
    gateway: Ipv4Addr,
    /// The routing table of the port's network.
    table: u32,
    allowed_ranges: Vec<AllowedRange>,
    /// The network's address ranges besides its subnet. Each gets a route to the other nodes, which a route
    /// to a guest on this node overrides.
    secondary_ranges: Vec<Ipv4Net>,
    network: u16,
    /// The link to the other nodes, if there is one.
    cluster_link: watch::Receiver<Option<ClusterLink>>,
}

/// Removes the routes that a port's `AllowedAddressTracker` added. That task must be stopped first.
///
/// Except on the network that all projects share, this also removes the routes to the other nodes. If the
/// network has other ports here, their trackers add those routes again.
pub(super) async fn flush(tap: &str, network: u16) {
    let mut script = format!("route flush table all proto {ROUTE_PROTOCOL} dev {tap}\n");
    if network != SHARED_NETWORK {
        let table = layout::table(network);
        script += &format!("route flush table {table} proto {ROUTE_PROTOCOL} metric {REMOTE_ROUTE_METRIC}\n");
    }
    ip::try_all("ip", &script).await;
}

/// Builds an ARP request (RFC 826) for `address`.
pub(super) fn probe(mac: [u8; 6], sender: Ipv4Addr, address: Ipv4Addr) -> Vec<u8> {
    let broadcast_mac = [0xff_u8; 6];
    let ethernet = [&broadcast_mac[..], &mac, &ETHERTYPE_ARP.to_be_bytes()].concat();
    // Hardware type Ethernet, protocol type IPv4, their address lengths, and the opcode of a request.
    let arp_header = [0, 1, 8, 0, 6, 4, 0, 1];
    let unknown_target_mac = [0; 6];
    [
        &ethernet[..],
        &arp_header,
        &mac,
        &sender.octets(),
        &unknown_target_mac,
        &address.octets(),
    ]
    .concat()
}

/// Reads the next ARP frame and returns its sender's address.
async fn next_sender(socket: &AsyncFd<Socket>) -> Option<Ipv4Addr> {
    let mut frame = [0; 64];
    let read = socket.async_io(tokio::io::Interest::READABLE, |mut socket| {
        socket.read(&mut frame)
    });
    let length = read.await.ok()?;
    let sender: [u8; 4] = frame.get(..length)?.get(SENDER_IP_BYTES)?.try_into().ok()?;
    Some(sender.into())
}

impl AllowedAddressTracker {
    pub(super) fn open(
        netlink: Handle,
        tap: &str,
        guest: &Guest,
        cluster_link: watch::Receiver<Option<ClusterLink>>,
    ) -> io::Result<Self> {
        let tap_address = getifaddrs()?
            .filter(|entry| entry.interface_name == tap)
            .find_map(|entry| entry.address?.as_link_addr().copied());
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("`{tap}` has no MAC address"));
        let tap_address = tap_address.ok_or_else(missing)?;

        // Open a packet socket that receives the tap's ARP frames.
        let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        socket.set_nonblocking(true)?;
        nix::sys::socket::bind(socket.as_raw_fd(), &tap_address)?;
        // Discard the frames that the socket received from all devices before it was bound.
        for _ in 0..MAX_DISCARDED_FRAMES {
            let is_drained = (&socket).read(&mut [0; 1]).is_err();
            if is_drained {
                break;
            }
        }

        let allowed_ranges = guest.options.allowed.iter().map(|range| AllowedRange {
            range: *range,
            probed_address: if is_virtual_ip(*range) {
                range.addr()
            } else {
                guest.address
            },
            route_state: RouteState::Absent,
            announcements_left: 0,
        });
        Ok(Self {
            netlink,
            socket: crate::net::async_socket::register(socket)?,
            tap_index: if_nametoindex(tap)?,
            tap_mac: tap_address.addr().ok_or_else(missing)?,
            gateway: guest.gateway,
            table: layout::table(guest.network),
            allowed_ranges: allowed_ranges.collect(),
            secondary_ranges: guest.options.secondary_ranges.clone(),
            network: guest.network,
            cluster_link,
        })
    }

    /// Returns the device that currently leads to this network's guests on other nodes.
    fn device_to_other_nodes(&self) -> Option<String> {
        self.cluster_link
            .borrow()
            .as_ref()
            .map(|link| link.device(self.network))
    }

    /// Probes the port and updates the routes until the future is dropped.
    pub(super) async fn run(mut self) -> io::Result<()> {
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.tick().await,
                sender = next_sender(&self.socket) => {
                    if let Some(sender) = sender {
                        self.handle_arp_from(sender).await;
                    }
                    tokio::time::sleep(READ_PAUSE).await;
                }
            }
        }
    }

    /// Handles an ARP frame from the guest, which shows that the guest holds the address `sender`.
    async fn handle_arp_from(&mut self, sender: Ipv4Addr) {
        // Take the list out of `self`, so that the loop can change its entries and also call methods.
        let mut allowed_ranges = std::mem::take(&mut self.allowed_ranges);
        for allowed in &mut allowed_ranges {
            // Act only once for each probe, however many frames arrive.
            let has_answered_last_probe = allowed.route_state == RouteState::CONFIRMED;
            if allowed.probed_address != sender || has_answered_last_probe {
                continue;
            }
            // Add the route after every probe, not just the first, because another port of this node may have
            // taken it over in the meantime.
            self.add_route(self.route_to_guest(allowed)).await;
            let is_new_route = allowed.route_state == RouteState::Absent;
            allowed.route_state = RouteState::CONFIRMED;
            if is_new_route {
                tracing::info!(range = %allowed.range, "the guest has an allowed address");
                allowed.announcements_left = ANNOUNCEMENT_COUNT;
            }
            if let Some(device) = self.device_to_other_nodes()
                && allowed.announcements_left > 0
                && is_virtual_ip(allowed.range)
            {
                allowed.announcements_left -= 1;
                if let Err(error) = hearth_lan::announce(&device, sender.into()) {
                    tracing::warn!(%error, device, %sender, "cannot announce a virtual IP");
                }
            }
        }
        self.allowed_ranges = allowed_ranges;
    }

    /// Removes the routes for which the guest has stopped answering, sends the next probes, and renews the
    /// routes to other nodes.
    async fn tick(&mut self) {
        let mut allowed_ranges = std::mem::take(&mut self.allowed_ranges);
        for allowed in &mut allowed_ranges {
            if allowed.route_state == RouteState::EXPIRED {
                allowed.route_state = RouteState::Absent;
                // The deletion fails if another port has taken over the route.
                let deleted = self
                    .netlink
                    .route()
                    .del(self.route_to_guest(allowed))
                    .execute()
                    .await;
                tracing::info!(range = %allowed.range, deleted = deleted.is_ok(), "the guest gave up an allowed address");
            }
            // The next probe counts as unanswered until a reply arrives.
            if let RouteState::Present { unanswered_probes } = &mut allowed.route_state {
                *unanswered_probes += 1;
            }
            let arp_request = probe(self.tap_mac, self.gateway, allowed.probed_address);
            // Sending fails while no guest has the tap open, which is harmless.
            let _ = self.socket.get_ref().send(&arp_request);
        }
        self.allowed_ranges = allowed_ranges;
        self.renew_remote_routes().await;
    }

    async fn renew_remote_routes(&self) {
        let Some(device) = self.device_to_other_nodes() else {
            return;
        };
        // Look up the index on every tick, because the device may have been recreated.
        let Ok(device_index) = if_nametoindex(device.as_str()) else {
            return;
        };
        for range in &self.secondary_ranges {
            let route = self.route_builder(*range, device_index).scope(RouteScope::Link);
            self.add_route(route.priority(REMOTE_ROUTE_METRIC).build()).await;
        }
    }

    fn route_builder(&self, range: Ipv4Net, device: u32) -> RouteMessageBuilder<Ipv4Addr> {
        RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(range.addr(), range.prefix_len())
            .output_interface(device)
            .protocol(RouteProtocol::Other(ROUTE_PROTOCOL))
            .table_id(self.table)
    }

    fn route_to_guest(&self, allowed: &AllowedRange) -> RouteMessage {
        let route = self.route_builder(allowed.range, self.tap_index);
        if is_virtual_ip(allowed.range) {
            route.scope(RouteScope::Link).build()
        } else {
            route.gateway(allowed.probed_address).onlink().build()
        }
    }

    async fn add_route(&self, route: RouteMessage) {
        if let Err(error) = self.netlink.route().add(route).replace().execute().await {
            tracing::warn!(%error, "cannot add the route to an allowed address; retrying");
        }
    }
}
