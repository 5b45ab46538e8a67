//! The device names, ports and packet marks that routes, tunnels and firewall rules agree on.

use std::net::Ipv4Addr;

/// The number of the network that all projects share. Every other number is a private or bridged network.
pub(super) const SHARED_NETWORK: u16 = 0;
/// Prefix of the names of guests' tap devices.
pub(super) const TAP_PREFIX: &str = "hv";
/// UDP port of the VXLAN tunnels. Not the standard 4789, which other software on the host may use.
pub(super) const TUNNEL_PORT: u16 = 14789;
/// The device through which tunnels run when they are encrypted.
pub(super) const WIREGUARD_DEVICE: &str = "hwg0";
/// UDP port of the WireGuard device.
pub(super) const WIREGUARD_PORT: u16 = 14790;
/// Prefix of the tunnel device names.
pub(super) const TUNNEL_PREFIX: &str = "hx";
/// High bits of the marks and routing tables of private networks; other software uses small numbers.
const PRIVATE_NETWORK_MARK: u32 = 0x4848_0000;
/// The mark of a load balancer's packets, which the host forwards although neither interface is a guest's.
pub(super) const BALANCED_MARK: u32 = 0x484c_0000;
/// High bits of the tags by which the `gate` module drops packets that have not passed the current firewall
/// rules. The low bits are the generation of those rules, which increases with every change.
pub(super) const GATE_MARK: u32 = 0x4847_0000;
/// The mark of frames that the agent writes to a tap. They bypass the firewall.
pub(super) const AGENT_MARK: u32 = 0x4846_0000;
/// Prefix of the veth pair through which a node reaches its own external addresses.
pub(super) const HAIRPIN_PREFIX: &str = "hl";
const MAIN_TABLE: u32 = 254;

/// A network address and its prefix length.
pub(super) type Subnet = (Ipv4Addr, u8);

/// The tunnel device of a private network.
pub(super) fn tunnel_device(network: u16) -> String {
    format!("{TUNNEL_PREFIX}{network}")
}

pub(super) fn is_tunnel(interface: &str) -> bool {
    interface
        .strip_prefix(TUNNEL_PREFIX)
        .is_some_and(|number| number.parse::<u16>().is_ok())
}

/// Whether an interface is one of the devices between a tap and a host bridge. Their names are `hb`, a letter
/// and 12 hexadecimal digits.
fn is_bridged_port(interface: &str) -> bool {
    let id = interface.strip_prefix("hb").and_then(|rest| rest.get(1..));
    id.is_some_and(|id| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Whether an interface belongs to a guest's port or to the tunnels.
pub(super) fn is_managed(interface: &str) -> bool {
    interface.starts_with(TAP_PREFIX)
        || is_tunnel(interface)
        || is_bridged_port(interface)
        || interface == WIREGUARD_DEVICE
}

/// The packet mark and routing table of a private network.
pub(super) const fn mark(network: u16) -> u32 {
    PRIVATE_NETWORK_MARK | network as u32
}

/// Returns the network that a mark selects, or [`SHARED_NETWORK`] if the mark does not come from
/// [`mark`].
pub(super) fn network_of(mark: u32) -> u16 {
    // The XOR clears the high bits only if they match, and only then does the rest fit into 16 bits.
    u16::try_from(mark ^ PRIVATE_NETWORK_MARK).unwrap_or(SHARED_NETWORK)
}

/// The routing table of a network.
pub(super) const fn table(network: u16) -> u32 {
    if network == SHARED_NETWORK {
        MAIN_TABLE
    } else {
        mark(network)
    }
}

/// Whether an interface is an end of a hairpin veth pair, whose names are the prefix and 9 hexadecimal
/// digits.
pub(super) fn is_hairpin(interface: &str) -> bool {
    let id = interface.strip_prefix(HAIRPIN_PREFIX);
    id.is_some_and(|id| id.len() == 9 && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// The address of the network that contains `address`.
pub(super) fn network(address: Ipv4Addr, prefix: u8) -> Ipv4Addr {
    ipnet::Ipv4Net::new(address, prefix).map_or(address, |net| net.network())
}
