//! Reads the kernel's links, addresses, routes, routing rules and traffic filters, and checks them against
//! the state that the agent expects ([`Fact`]).
//!
//! Attribute numbers are those of `linux/{if_link,if_addr,rtnetlink,fib_rules,neighbour}.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fmt, io};

use ipnet::IpNet;
use nix::libc;

use super::layout::{self, TAP_PREFIX};
use super::netlink::{Client, attribute, number, text, u32_at};
use super::sysctl::read_sysctl;

// Address families.
pub(super) const IPV4: u8 = 2;
pub(super) const IPV6: u8 = 10;
const BRIDGE: u8 = 7;

pub(super) const LOCAL_TABLE: u32 = 255;
/// The bridge attributes that pass frames to iptables and to ip6tables.
const IFLA_BR_NF_CALL: [u16; 2] = [36, 37];
// Sizes of the structures that precede the attributes in each kind of message.
const IFINFOMSG_BYTES: usize = 16;
const IFADDRMSG_BYTES: usize = 8;
const RTMSG_BYTES: usize = 12;
const NDMSG_BYTES: usize = 12;
const FIB_RULE_HDR_BYTES: usize = 12;
const TCMSG_BYTES: usize = 20;
/// Offset of the device's index in link, address, neighbor and tc messages.
const IFINDEX_OFFSET: usize = 4;
const LINK_FLAGS_OFFSET: usize = 8;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) group: u32,
    flags: u32,
    mtu: u32,
    master: Option<u32>,
    /// The link type, such as `bridge` or `veth`. Empty for a hardware device.
    kind: String,
    /// Whether the link is a bridge that passes its IPv4 and IPv6 frames to the firewall.
    calls_firewall: bool,
}

/// The host's links, by name.
#[derive(Debug, Default)]
pub(super) struct Links(pub(super) BTreeMap<String, Link>);

fn parse_link(body: &[u8]) -> Option<(String, Link)> {
    let attributes = body.get(IFINFOMSG_BYTES..)?;
    let link_info = attribute(attributes, libc::IFLA_LINKINFO);
    let kind = link_info.and_then(|info| text(info, libc::IFLA_INFO_KIND));
    let kind_data = link_info.and_then(|info| attribute(info, libc::IFLA_INFO_DATA));
    let is_enabled = |option: u16| kind_data.and_then(|data| attribute(data, option)) == Some(&[1]);
    let link = Link {
        calls_firewall: IFLA_BR_NF_CALL.into_iter().all(is_enabled),
        index: u32_at(body, IFINDEX_OFFSET)?,
        flags: u32_at(body, LINK_FLAGS_OFFSET)?,
        group: number(attributes, libc::IFLA_GROUP)?,
        mtu: number(attributes, libc::IFLA_MTU)?,
        master: number(attributes, libc::IFLA_MASTER),
        kind: kind.unwrap_or_default().to_owned(),
    };
    Some((text(attributes, libc::IFLA_IFNAME)?.to_owned(), link))
}

impl Links {
    pub(super) fn read() -> io::Result<Self> {
        let links =
            Client::open(libc::NETLINK_ROUTE)?.dump(libc::RTM_GETLINK, &[0; IFINFOMSG_BYTES], parse_link)?;
        Ok(Self(links.into_iter().collect()))
    }

    pub(super) fn get(&self, name: &str) -> Option<&Link> {
        self.0.get(name)
    }

    pub(super) fn is_bridge(&self, name: &str) -> bool {
        self.get(name).is_some_and(|link| link.kind == "bridge")
    }

    /// Whether an interface exists but is down or has no carrier. A bridge has carrier while any guest is
    /// attached, so its uplink ports are checked instead. A bridge without uplinks is host-only and counts as
    /// connected.
    pub(super) fn lacks_carrier(&self, name: &str) -> bool {
        let Some(link) = self.get(name) else { return false };
        let is_active_bridge = link.kind == "bridge" && link.flags & IFF_UP != 0;
        if !is_active_bridge {
            return link.flags & IFF_LOWER_UP == 0;
        }
        // Taps (of the kind `tun`) and the agent's own devices lead to guests, so they are not uplinks.
        let ports = self.0.iter().filter(|(port_name, port)| {
            port.master == Some(link.index) && port.kind != "tun" && !layout::is_managed(port_name)
        });
        // Veths usually lead to containers, so they count as uplinks only if the bridge has no other port.
        let (veths, others): (Vec<_>, Vec<_>) = ports.partition(|(_, port)| port.kind == "veth");
        let uplinks = if others.is_empty() { veths } else { others };
        !uplinks.is_empty() && uplinks.iter().all(|(_, port)| port.flags & IFF_LOWER_UP == 0)
    }
}

/// A routing rule.
#[derive(Debug)]
pub(super) struct Rule {
    pub(super) family: u8,
    pub(super) priority: u32,
    pub(super) table: u32,
    pub(super) mark: Option<u32>,
    pub(super) is_kernel_default: bool,
}

pub(super) const FRA_PRIORITY: u16 = 6;
pub(super) const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
pub(super) const FRA_FWMASK: u16 = 16;
pub(super) const FRA_PROTOCOL: u16 = 21;

/// The routing rules, in the order in which they apply.
pub(super) fn rules(client: &mut Client) -> io::Result<Vec<Rule>> {
    client.dump(libc::RTM_GETRULE, &[0; FIB_RULE_HDR_BYTES], |body| {
        let attributes = body.get(FIB_RULE_HDR_BYTES..)?;
        Some(Rule {
            family: *body.first()?,
            priority: number(attributes, FRA_PRIORITY).unwrap_or(0),
            table: number(attributes, FRA_TABLE)?,
            mark: number(attributes, FRA_FWMARK),
            is_kernel_default: attribute(attributes, FRA_PROTOCOL) == Some(&[libc::RTPROT_KERNEL]),
        })
    })
}

/// Where a traffic filter is attached: the handle of its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum Hook {
    Ingress = 0xffff_fff2,
    /// The egress hook of a `clsact` qdisc.
    Egress = 0xffff_fff3,
    /// The root qdisc `1:`.
    Root = 0x1_0000,
}

pub(super) const TCA_BPF_NAME: u16 = 7;

/// Lists the filters at a hook: BPF filters by their name, others by their kind.
pub(super) fn filters(index: u32, hook: Hook) -> io::Result<Vec<String>> {
    // `struct tcmsg`: family, device, handle, parent and info.
    let header = [0, index, 0, hook as u32, 0].map(u32::to_ne_bytes).concat();
    Client::open(libc::NETLINK_ROUTE)?.dump(libc::RTM_GETTFILTER, &header, |body| {
        let attributes = body.get(TCMSG_BYTES..)?;
        match text(attributes, libc::TCA_KIND)? {
            "bpf" => {
                let options = attribute(attributes, libc::TCA_OPTIONS)?;
                text(options, TCA_BPF_NAME).map(str::to_owned)
            }
            kind => Some(kind.to_owned()),
        }
    })
}

fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::V4(Ipv4Addr::from(octets)));
    }
    let octets = <[u8; 16]>::try_from(bytes).ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

/// A condition that the agent expects the kernel's network state to meet. Its `Display` text describes the
/// violation. Devices are given by name, and routing tables by number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fact {
    Up(String),
    Mtu(String, u16),
    /// The device is in this device group.
    Group(String, u32),
    /// The bridge passes its frames to the IPv4 and IPv6 firewall.
    CallsFirewall(String),
    /// The device is a port of the given bridge, or of no bridge if that is `None`.
    Master(String, Option<String>),
    Address(String, IpAddr),
    /// The table routes the destination to the device.
    Route(u32, IpNet, String),
    /// The table routes the address to some tap. Any tap is accepted because, on a host with several nodes, a
    /// migration's target takes over the route.
    GuestRoute(u32, IpAddr),
    /// The device's address is not in the routing table `local`, so it is not local to the whole host.
    NotLocal(String, IpAddr),
    /// An IPv4 routing rule with this priority selects the table.
    Rule {
        priority: u32,
        table: u32,
    },
    /// The tunnel device floods broadcasts to the node at this address.
    Floods(String, IpAddr),
    /// The device has a qdisc of this kind.
    Qdisc(String, &'static str),
    /// The device has a filter with this name at the hook.
    Filter(String, Hook, String),
    /// The setting at this path below `/proc/sys` has this value.
    Sysctl(String, &'static str),
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Up(device) => write!(f, "`{device}` is down or missing"),
            Self::CallsFirewall(bridge) => write!(f, "`{bridge}` bypasses the firewall"),
            Self::Mtu(device, mtu) => write!(f, "the MTU of `{device}` is not {mtu}"),
            Self::Group(device, group) => write!(f, "`{device}` is not in device group {group}"),
            Self::Master(device, Some(bridge)) => write!(f, "`{device}` is not a port of `{bridge}`"),
            Self::Master(device, None) => write!(f, "`{device}` is a port of another device"),
            Self::Address(device, address) => write!(f, "`{device}` lacks the address {address}"),
            Self::Route(_, to, device) => write!(f, "the route to {to} through `{device}` is missing"),
            Self::GuestRoute(_, to) => write!(f, "the route to {to} is missing"),
            Self::NotLocal(_, address) => write!(f, "the private gateway {address} is in the table `local`"),
            Self::Rule { table, .. } => write!(f, "the routing rule for table {table} is missing"),
            Self::Floods(device, node) => write!(f, "`{device}` has no forwarding entry for {node}"),
            Self::Qdisc(device, kind) => write!(f, "`{device}` has no `{kind}` qdisc"),
            Self::Filter(device, _, name) => write!(f, "`{device}` lacks the tc filter `{name}`"),
            Self::Sysctl(path, value) => write!(f, "/proc/sys/{path} is not {value}"),
        }
    }
}

/// A snapshot of the kernel's network state. Devices are identified by their index.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) links: Links,
    taps: BTreeSet<u32>,
    addresses: BTreeSet<(u32, IpAddr)>,
    /// Table, destination and device.
    routes: BTreeSet<(u32, IpNet, u32)>,
    rules: Vec<Rule>,
    /// Tunnel devices, each with a node to which it sends broadcasts.
    floods: BTreeSet<(u32, IpAddr)>,
    qdiscs: BTreeSet<(u32, String)>,
}

fn parse_address(body: &[u8]) -> Option<(u32, IpAddr)> {
    let attributes = body.get(IFADDRMSG_BYTES..)?;
    let local_address =
        attribute(attributes, libc::IFA_LOCAL).or_else(|| attribute(attributes, libc::IFA_ADDRESS));
    Some((u32_at(body, IFINDEX_OFFSET)?, parse_ip(local_address?)?))
}

/// Parses a route. Routes with a gateway are skipped, because no expected route has one.
fn parse_route(body: &[u8]) -> Option<(u32, IpNet, u32)> {
    let attributes = body.get(RTMSG_BYTES..)?;
    if attribute(attributes, libc::RTA_GATEWAY).is_some() {
        return None;
    }
    let address = parse_ip(attribute(attributes, libc::RTA_DST)?)?;
    let prefix_length = *body.get(1)?;
    let destination = IpNet::new(address, prefix_length).ok()?;
    Some((
        number(attributes, libc::RTA_TABLE)?,
        destination,
        number(attributes, libc::RTA_OIF)?,
    ))
}

fn parse_flood_entry(body: &[u8]) -> Option<(u32, IpAddr)> {
    let attributes = body.get(NDMSG_BYTES..)?;
    // The entries of the all-zero MAC address list the destinations of broadcasts.
    if attribute(attributes, libc::NDA_LLADDR) != Some(&[0; 6]) {
        return None;
    }
    Some((
        u32_at(body, IFINDEX_OFFSET)?,
        parse_ip(attribute(attributes, libc::NDA_DST)?)?,
    ))
}

fn parse_qdisc(body: &[u8]) -> Option<(u32, String)> {
    Some((
        u32_at(body, IFINDEX_OFFSET)?,
        text(body.get(TCMSG_BYTES..)?, libc::TCA_KIND)?.to_owned(),
    ))
}

impl Snapshot {
    /// Reads the current state. Blocks while the kernel dumps its routing tables.
    pub(super) fn read() -> io::Result<Self> {
        let links = Links::read()?;
        let mut client = Client::open(libc::NETLINK_ROUTE)?;
        let taps = links.0.iter().filter(|(name, _)| name.starts_with(TAP_PREFIX));
        let addresses = client.dump(libc::RTM_GETADDR, &[0; IFADDRMSG_BYTES], parse_address)?;
        let routes = client.dump(libc::RTM_GETROUTE, &[0; RTMSG_BYTES], parse_route)?;
        let rules = rules(&mut client)?;
        // A neighbor dump for the bridge family lists the forwarding entries.
        let bridge_family_header = [&[BRIDGE][..], &[0; NDMSG_BYTES - 1]].concat();
        let floods = client.dump(libc::RTM_GETNEIGH, &bridge_family_header, parse_flood_entry)?;
        let qdiscs = client.dump(libc::RTM_GETQDISC, &[0; TCMSG_BYTES], parse_qdisc)?;
        Ok(Self {
            taps: taps.map(|(_, link)| link.index).collect(),
            addresses: addresses.into_iter().collect(),
            routes: routes.into_iter().collect(),
            rules,
            floods: floods.into_iter().collect(),
            qdiscs: qdiscs.into_iter().collect(),
            links,
        })
    }

    /// Whether `fact` holds. Filters and sysctls are not in the snapshot, so they are read from the kernel
    /// now.
    pub(super) fn satisfies(&self, fact: &Fact) -> bool {
        let link = |name: &str| self.links.get(name);
        // No device has index 0, so a missing device matches nothing.
        let index = |name: &str| self.links.get(name).map_or(0, |link| link.index);
        match fact {
            Fact::Up(device) => link(device).is_some_and(|link| link.flags & IFF_UP != 0),
            Fact::CallsFirewall(bridge) => link(bridge).is_some_and(|link| link.calls_firewall),
            Fact::Mtu(device, mtu) => link(device).is_some_and(|link| link.mtu == u32::from(*mtu)),
            Fact::Group(device, group) => link(device).is_some_and(|link| link.group == *group),
            Fact::Master(device, bridge) => {
                let expected_master = bridge.as_deref().map(index);
                link(device).is_some_and(|link| link.master == expected_master)
            }
            Fact::Address(device, address) => self.addresses.contains(&(index(device), *address)),
            Fact::Route(table, to, device) => self.routes.contains(&(*table, *to, index(device))),
            Fact::GuestRoute(table, to) => {
                let to = IpNet::from(*to);
                let mut through_any_device = self.routes.range((*table, to, 0)..=(*table, to, u32::MAX));
                through_any_device.any(|(_, _, device)| self.taps.contains(device))
            }
            Fact::NotLocal(device, address) => {
                let local_route = (LOCAL_TABLE, IpNet::from(*address), index(device));
                !self.routes.contains(&local_route)
            }
            Fact::Rule { priority, table } => self
                .rules
                .iter()
                .any(|rule| rule.family == IPV4 && rule.priority == *priority && rule.table == *table),
            Fact::Floods(device, node) => self.floods.contains(&(index(device), *node)),
            Fact::Qdisc(device, kind) => self.qdiscs.contains(&(index(device), (*kind).to_owned())),
            Fact::Filter(device, hook, name) => {
                filters(index(device), *hook).is_ok_and(|all| all.contains(name))
            }
            Fact::Sysctl(path, value) => read_sysctl(path).as_deref() == Some(*value),
        }
    }
}
