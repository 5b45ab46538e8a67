//! The nftables tables of external addresses: floating IPs, port forwards and load balancers.
//!
//! Destinations are translated before the guests' table filters a packet, and sources after it, so security
//! groups see the client's address. A floating IP preserves port numbers, so every node translates a
//! connection the same way. After a live migration, connection tracking therefore picks the connection up
//! from whichever side sends first.
//!
//! In the rules, `hv*` matches guests' taps and `hx*` the tunnels to other nodes. The hairpin is the veth
//! pair through which the node and its guests reach the node's own external addresses. A relay is a port on a
//! backend's node through which a load balancer reaches that backend.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4Net;

use super::hairpin::{self, Hairpin};
use super::plan::Ports;
use super::setup::{Destination, Setup, Translation};
use crate::net::layout::SHARED_NETWORK;
use crate::net::{layout, table};

const FAMILIES: [&str; 3] = ["inet", "ip", "arp"];
/// Selects a private network's routing table for a translated packet, from the mark of its connection. The
/// marks of private networks start with 0x4848.
const ROUTE_BY_NETWORK: &str =
    "ct status dnat ct direction original ct mark and 0xffff0000 == 0x48480000 meta mark set ct mark";
const SKIP_GUEST_PACKETS: &str = "iifname \"hv*\" return";
const SKIP_REPLIES: &str = "ct direction reply return";

pub(super) fn table_name(node: &str) -> String {
    format!("{}.edge", table::name_of(node))
}

/// Returns nft commands that remove the tables, and succeed even if the tables do not exist.
pub(super) fn removal_script(table: &str) -> String {
    FAMILIES
        .map(|family| format!("add table {family} {table}\ndelete table {family} {table}\n"))
        .concat()
}

const fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

fn set(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("{{ {} }}", items.join(", "))
}

impl Ports {
    /// Returns the nft expression that matches these ports. `field` is `sport` or `dport`.
    fn matching(self, field: &str) -> String {
        let Self { udp, first, last } = self;
        let protocol = if udp { "udp" } else { "tcp" };
        if first == last {
            format!("{protocol} {field} {first}")
        } else {
            format!("{protocol} {field} {first}-{last}")
        }
    }

    /// Returns the NAT target for `address` and `port`. For a port range, only the address is translated.
    fn nat_target(self, address: IpAddr, port: u16) -> String {
        if self.first == self.last {
            SocketAddr::new(address, port).to_string()
        } else {
            address.to_string()
        }
    }
}

impl Destination {
    /// Returns the statement that sets the mark which selects a private network's routing table, followed by
    /// a space. `mark_kind` is `ct` to mark the connection, or `meta` to mark the packet.
    fn mark_statement(&self, mark_kind: &str) -> String {
        match self.network {
            SHARED_NETWORK => String::new(),
            network => format!("{mark_kind} mark set {} ", layout::mark(network)),
        }
    }

    /// Returns the expression that matches the guest's packets to the outside.
    fn outbound(&self) -> String {
        let tap = &self.tap;
        let ip = family(self.address.addr());
        let address = self.address.addr();
        let subnet = self.address.trunc();
        format!(
            "iifname \"{tap}\" {ip} saddr {address} {ip} daddr != {subnet} oifname != \"hv*\" oifname != \"hx*\""
        )
    }
}

/// The rules of each chain.
#[derive(Default)]
struct Chains {
    /// Rules that drop packets before they are translated.
    early_drops: Vec<String>,
    /// Rules that pass packets on to the node that runs their guest.
    handoff: Vec<String>,
    /// Rules that copy ICMP errors to other nodes if they belong to no connection here, such as those of path
    /// MTU discovery.
    handoff_errors: BTreeSet<String>,
    dnat: Vec<String>,
    /// DNAT rules for the node's connections to its own address, which bypass the hairpin.
    local_dnat: Vec<String>,
    /// Stateless translations, in each direction, of TCP packets that conntrack considers invalid.
    invalid_in: Vec<String>,
    invalid_out: Vec<String>,
    /// SNAT rules that give a guest's packets their external address.
    guest_snat: Vec<String>,
    /// SNAT rules to the node's cluster address. They follow `guest_snat`, so that a guest's own floating IP
    /// takes precedence.
    node_snat: BTreeSet<String>,
    /// Rules that mark a load balancer's packets, so that the host forwards them.
    mark_balanced: BTreeSet<String>,
}

impl Chains {
    fn add(
        &mut self,
        translation: &Translation,
        setup: &Setup,
        hairpin: &Hairpin,
        cluster_address: Option<IpAddr>,
    ) {
        match translation {
            Translation::OneToOne { address, to } => self.add_one_to_one(*address, to),
            Translation::Forward {
                address,
                ports,
                to,
                target_port,
            } => self.add_forward(*address, *ports, to, *target_port, setup),
            Translation::Handoff { address, ports, peer } => {
                self.add_handoff(*address, *ports, *peer, setup, hairpin, cluster_address);
            }
            Translation::Listener {
                address,
                ports,
                endpoints,
                allowed_sources,
            } => self.add_listener(*address, *ports, endpoints, allowed_sources, cluster_address),
            Translation::Relay {
                address,
                peer,
                ports,
                to,
                target_port,
            } => {
                // Match any hairpin device, not only this node's, because a host may run several agents.
                let from = match peer {
                    Some(peer) => format!("ip saddr {peer}"),
                    None => format!("iifname \"{}*\"", hairpin::PREFIX),
                };
                let selector = ports.matching("dport");
                let target = ports.nat_target(to.address.addr(), *target_port);
                self.dnat.push(format!(
                    "{from} ip daddr {address} {selector} {}dnat ip to {target}",
                    to.mark_statement("ct")
                ));
            }
        }
    }

    /// Adds the rules that pass a port's packets unchanged to `peer`, the node that runs the guest.
    fn add_handoff(
        &mut self,
        address: IpAddr,
        ports: Ports,
        peer: IpAddr,
        setup: &Setup,
        hairpin: &Hairpin,
        cluster_address: Option<IpAddr>,
    ) {
        let selector = format!("ip daddr {address} {}", ports.matching("dport"));
        // Two nodes may briefly disagree about where a guest is, and pass a packet back and forth. `dup`
        // lowers the TTL but does not check it, so the rule does.
        self.handoff
            .push(format!("{selector} ip ttl > 1 dup to {peer} drop"));
        // Only the node that receives ICMP errors from outside copies them, so that they do not loop either.
        if setup.announced.contains_key(&address) || setup.node_addresses.contains(&address) {
            let errors = "ct state invalid icmp type destination-unreachable ip ttl > 1";
            self.handoff_errors
                .insert(format!("ip daddr {address} {errors} dup to {peer}"));
        }
        // A connection from this node or its guests gets a source to which the peer can reply.
        let entry = &hairpin.entry;
        if let Some(cluster_address) = cluster_address {
            self.node_snat.insert(format!(
                "oifname \"{entry}\" {selector} snat ip to {cluster_address}"
            ));
        }
    }

    fn add_forward(
        &mut self,
        address: IpAddr,
        ports: Ports,
        to: &Destination,
        target_port: u16,
        setup: &Setup,
    ) {
        let selector = ports.matching("dport");
        let target = ports.nat_target(to.address.addr(), target_port);
        self.dnat.push(format!(
            "ip daddr {address} {selector} {}dnat ip to {target}",
            to.mark_statement("ct")
        ));
        if setup.node_addresses.contains(&address) {
            let marks = to.mark_statement("ct") + &to.mark_statement("meta");
            self.local_dnat.push(format!(
                "ip daddr {address} {selector} {marks}dnat ip to {target}"
            ));
        }

        // After a migration, this node does not track the guest's existing connections. If the guest sends
        // first, its packets need a source translation of their own. New connections (SYN) are excluded.
        let guest_ports = Ports {
            first: target_port,
            last: target_port.saturating_add(ports.last - ports.first),
            ..ports
        };
        let from = guest_ports.matching("sport");
        let not_syn = if ports.udp { "" } else { "tcp flags & syn == 0 " };
        let source = ports.nat_target(address, ports.first);
        self.guest_snat
            .push(format!("{} {from} {not_syn}snat ip to {source}", to.outbound()));
    }

    /// Adds the rules of a load balancer's port, which choose among `endpoints` in turn.
    fn add_listener(
        &mut self,
        address: IpAddr,
        ports: Ports,
        endpoints: &[SocketAddr],
        allowed_sources: &[Ipv4Net],
        cluster_address: Option<IpAddr>,
    ) {
        let selector = format!("ip daddr {address} {}", ports.matching("dport"));
        if !allowed_sources.is_empty() {
            self.early_drops
                .push(format!("{selector} ip saddr != {} drop", set(allowed_sources)));
        }
        if !endpoints.is_empty() {
            let choices = endpoints.iter().enumerate();
            let choices = set(choices.map(|(index, to)| format!("{index} : {} . {}", to.ip(), to.port())));
            let count = endpoints.len();
            self.dnat.push(format!(
                "{selector} dnat ip to numgen inc mod {count} map {choices}"
            ));
        }
        let balanced = format!("ct status dnat ct original ip daddr {address}");
        self.mark_balanced
            .insert(format!("{balanced} meta mark set {}", layout::BALANCED_MARK));
        // A backend on another node must reply through this node, so the source is translated too.
        let to_peers = format!("{balanced} oifname != \"hv*\" ip daddr != {address}");
        if let Some(cluster_address) = cluster_address {
            self.node_snat
                .insert(format!("{to_peers} snat ip to {cluster_address}"));
        }
    }

    fn add_one_to_one(&mut self, address: IpAddr, to: &Destination) {
        let ip = family(address);
        let guest = to.address.addr();
        let outbound = to.outbound();
        self.dnat.push(format!(
            "{ip} daddr {address} {}dnat {ip} to {guest}",
            to.mark_statement("ct")
        ));
        self.guest_snat.push(format!("{outbound} snat {ip} to {address}"));
        // Conntrack picks up an existing connection only from an ACK. A FIN or RST that arrives first is
        // invalid, so it is translated statelessly.
        self.invalid_in.push(format!(
            "{ip} daddr {address} {}{ip} daddr set {guest} accept",
            to.mark_statement("meta")
        ));
        self.invalid_out
            .push(format!("{outbound} {ip} saddr set {address} accept"));
        if address.is_ipv6() {
            self.early_drops.push(format!(
                "ip6 daddr {address} icmpv6 type nd-neighbor-solicit drop"
            ));
        }
    }
}

/// Formats a chain that is reached only by jumps.
fn regular_chain(name: &str, rules: &[String]) -> String {
    format!("chain {name} {{\n{}\n}}\n", rules.join("\n"))
}

/// Formats a chain that is attached to a netfilter hook.
fn base_chain(name: &str, hook: &str, rules: &[String]) -> String {
    format!(
        "chain {name} {{\ntype {hook}; policy accept;\n{}\n}}\n",
        rules.join("\n")
    )
}

/// Returns the script that replaces the rules in one transaction. `cluster_address` is the address at which
/// other nodes reach this node.
pub(super) fn script(
    table: &str,
    setup: &Setup,
    hairpin: &Hairpin,
    cluster_address: Option<IpAddr>,
) -> String {
    if setup.addresses.is_empty() && setup.translations.is_empty() {
        return removal_script(table);
    }
    let mut chains = Chains::default();
    for translation in &setup.translations {
        chains.add(
            translation,
            setup,
            hairpin,
            cluster_address.filter(IpAddr::is_ipv4),
        );
    }

    let mut handoff = vec![SKIP_GUEST_PACKETS.to_owned(), SKIP_REPLIES.to_owned()];
    handoff.extend(std::mem::take(&mut chains.handoff_errors));
    handoff.append(&mut chains.handoff);

    // Drop ARP requests for these addresses: with proxy ARP, the kernel would answer them because they are
    // routed into the hairpin.
    let ipv4: Vec<&IpAddr> = setup
        .addresses
        .iter()
        .filter(|address| address.is_ipv4())
        .collect();
    let mut silence = Vec::new();
    if !ipv4.is_empty() {
        silence.push(format!("arp operation request arp daddr ip {} drop", set(ipv4)));
    }

    // One table body for each of `FAMILIES`, in that order.
    let bodies = [
        inet_chains(chains, setup, hairpin),
        base_chain("handoff", "filter hook prerouting priority mangle + 5", &handoff),
        base_chain("silence", "filter hook input priority -5", &silence),
    ];
    let mut text = String::new();
    for (family, body) in FAMILIES.iter().zip(bodies) {
        text += &format!("add table {family} {table}\nflush table {family} {table}\n");
        text += &format!("table {family} {table} {{\n{body}}}\n");
    }
    text
}

fn inet_chains(chains: Chains, setup: &Setup, hairpin: &Hairpin) -> String {
    let Hairpin { entry, exit } = hairpin;

    let mut screen = vec![SKIP_GUEST_PACKETS.to_owned(), SKIP_REPLIES.to_owned()];
    screen.extend(chains.early_drops);

    let mut dnat = vec![SKIP_GUEST_PACKETS.to_owned()];
    dnat.extend(chains.dnat);

    // After DNAT, drop the packets for an external address that no rule has translated.
    let mut incoming = vec![
        SKIP_GUEST_PACKETS.to_owned(),
        ROUTE_BY_NETWORK.to_owned(),
        "ct status dnat return".to_owned(),
        "ct state invalid meta l4proto tcp jump invalid_in".to_owned(),
    ];
    let (ipv4, ipv6): (Vec<IpAddr>, Vec<IpAddr>) =
        setup.addresses.iter().partition(|address| address.is_ipv4());
    for (ip, addresses) in [("ip", ipv4), ("ip6", ipv6)] {
        if !addresses.is_empty() {
            incoming.push(format!("{ip} daddr {} drop", set(addresses)));
        }
    }

    // Only load balancers may connect to relay ports, so drop the guests' packets to them.
    let mut forward = Vec::new();
    if !setup.relays.is_empty() {
        let relays = setup
            .relays
            .iter()
            .map(|relay| format!("{} . {}", relay.ip(), relay.port()));
        forward.push(format!(
            "iifname \"hv*\" ct direction original meta l4proto {{ tcp, udp }} ip daddr . th dport {} drop",
            set(relays)
        ));
    }
    forward.extend(chains.mark_balanced);

    // A packet that enters the hairpin gets the external address as its source, unless an earlier rule
    // applies.
    let mut snat = chains.guest_snat;
    snat.extend(chains.node_snat);
    for address in &setup.addresses {
        let ip = family(*address);
        snat.push(format!(
            "oifname \"{entry}\" {ip} daddr {address} snat {ip} to {address}"
        ));
    }

    // A packet that leaves the hairpin counts as coming from outside, so it loses its network's mark.
    let clear_mark = [format!("iifname \"{exit}\" meta mark set 0")];
    let local_routes = [ROUTE_BY_NETWORK.to_owned()];
    let outgoing = ["ct state invalid meta l4proto tcp jump invalid_out".to_owned()];
    [
        regular_chain("invalid_in", &chains.invalid_in),
        regular_chain("invalid_out", &chains.invalid_out),
        base_chain("hairpin", "filter hook prerouting priority raw - 5", &clear_mark),
        base_chain("screen", "filter hook prerouting priority mangle + 5", &screen),
        base_chain("destinations", "nat hook prerouting priority dstnat - 5", &dnat),
        base_chain(
            "local_destinations",
            "nat hook output priority -105",
            &chains.local_dnat,
        ),
        base_chain("local_routes", "filter hook output priority -110", &local_routes),
        base_chain(
            "incoming",
            "filter hook prerouting priority dstnat + 5",
            &incoming,
        ),
        base_chain("balanced", "filter hook forward priority -5", &forward),
        base_chain("sources", "nat hook postrouting priority srcnat - 5", &snat),
        base_chain(
            "outgoing",
            "filter hook postrouting priority srcnat + 5",
            &outgoing,
        ),
    ]
    .concat()
}
