//! The nftables tables of external addresses.
//!
//! Destinations are translated before the guests' table filters a packet, and sources after it, so security
//! groups see the client's address. A floating IP preserves port numbers, so every node translates a
//! connection the same way. After a live migration, connection tracking therefore picks the connection up
//! from whichever side sends first.
//!
//! In the rules, `hv*` matches guests' taps and `hx*` the tunnels to other nodes. The hairpin is the veth
//! pair through which the node and its guests reach the node's own external addresses.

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
/// Selects a private network's routing table for a translated packet, from the mark of its connection.
const ROUTE_BY_NETWORK: &str =
    "ct status dnat ct direction original ct mark and 0xffff0000 == 0x48480000 meta mark set ct mark";
const SKIP_GUEST_PACKETS: &str = "iifname \"hv*\" return";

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
    /// Returns the statement that sets the mark which selects a private network's routing table. `mark_kind` is `ct`
    /// or `meta`.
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
    screen: Vec<String>,
    /// Rules that pass packets on to the node that runs their guest.
    handoff: Vec<String>,
    /// Rules that copy ICMP errors to other nodes if they belong to no connection here, such as those of path
    /// MTU discovery.
    handoff_errors: BTreeSet<String>,
    /// DNAT rules.
    destinations: Vec<String>,
    /// DNAT rules for the node's connections to its own address, which bypass the hairpin.
    local_destinations: Vec<String>,
    /// Stateless translations, in each direction, of TCP packets that conntrack considers invalid.
    invalid_in: Vec<String>,
    invalid_out: Vec<String>,
    /// SNAT rules.
    sources: Vec<String>,
    /// Evaluated after `sources`, so that a guest's own floating IP takes precedence.
    node_sources: BTreeSet<String>,
    forward: BTreeSet<String>,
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
                let selector = format!("ip daddr {address} {}", ports.matching("dport"));
                // `dup` lowers the TTL without checking it, and two nodes may briefly disagree about where a
                // guest is.
                self.handoff
                    .push(format!("{selector} ip ttl > 1 dup to {peer} drop"));
                // Only the node that receives the errors first copies them. Otherwise the nodes would copy
                // them back and forth.
                if setup.announced.contains_key(address) || setup.node_addresses.contains(address) {
                    let errors = "ct state invalid icmp type destination-unreachable ip ttl > 1";
                    self.handoff_errors
                        .insert(format!("ip daddr {address} {errors} dup to {peer}"));
                }
                let entry = &hairpin.entry;
                if let Some(cluster_address) = cluster_address {
                    self.node_sources.insert(format!(
                        "oifname \"{entry}\" {selector} snat ip to {cluster_address}"
                    ));
                }
            }
            Translation::Listener {
                address,
                ports,
                endpoints,
                sources,
            } => self.add_listener(*address, *ports, endpoints, sources, cluster_address),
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
                self.destinations.push(format!(
                    "{from} ip daddr {address} {selector} {}dnat ip to {target}",
                    to.mark_statement("ct")
                ));
            }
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
        self.destinations.push(format!(
            "ip daddr {address} {selector} {}dnat ip to {target}",
            to.mark_statement("ct")
        ));
        if setup.node_addresses.contains(&address) {
            let marks = to.mark_statement("ct") + &to.mark_statement("meta");
            self.local_destinations.push(format!(
                "ip daddr {address} {selector} {marks}dnat ip to {target}"
            ));
        }
        // After a migration the guest may send first, so its packets of existing connections need an
        // explicit source translation.
        let last = target_port.saturating_add(ports.last - ports.first);
        let from = Ports {
            first: target_port,
            last,
            ..ports
        }
        .matching("sport");
        let not_syn = if ports.udp { "" } else { "tcp flags & syn == 0 " };
        let source = ports.nat_target(address, ports.first);
        self.sources
            .push(format!("{} {from} {not_syn}snat ip to {source}", to.outbound()));
    }

    /// Adds the rules of a load balancer's port, which choose among `endpoints` in turn.
    fn add_listener(
        &mut self,
        address: IpAddr,
        ports: Ports,
        endpoints: &[SocketAddr],
        sources: &[Ipv4Net],
        cluster_address: Option<IpAddr>,
    ) {
        let selector = format!("ip daddr {address} {}", ports.matching("dport"));
        if !sources.is_empty() {
            self.screen
                .push(format!("{selector} ip saddr != {} drop", set(sources)));
        }
        if !endpoints.is_empty() {
            let choices = endpoints.iter().enumerate();
            let choices = set(choices.map(|(index, to)| format!("{index} : {} . {}", to.ip(), to.port())));
            let count = endpoints.len();
            self.destinations.push(format!(
                "{selector} dnat ip to numgen inc mod {count} map {choices}"
            ));
        }
        let balanced = format!("ct status dnat ct original ip daddr {address}");
        self.forward
            .insert(format!("{balanced} meta mark set {}", layout::BALANCED_MARK));
        // A backend on another node must reply through this node, so the source is translated too.
        let to_peers = format!("{balanced} oifname != \"hv*\" ip daddr != {address}");
        if let Some(cluster_address) = cluster_address {
            self.node_sources
                .insert(format!("{to_peers} snat ip to {cluster_address}"));
        }
    }

    fn add_one_to_one(&mut self, address: IpAddr, to: &Destination) {
        let ip = family(address);
        let guest = to.address.addr();
        let outbound = to.outbound();
        self.destinations.push(format!(
            "{ip} daddr {address} {}dnat {ip} to {guest}",
            to.mark_statement("ct")
        ));
        self.sources.push(format!("{outbound} snat {ip} to {address}"));
        // Conntrack picks up an existing connection only from an ACK. A FIN or RST that arrives first is
        // invalid, so it is translated statelessly.
        self.invalid_in.push(format!(
            "{ip} daddr {address} {}{ip} daddr set {guest} accept",
            to.mark_statement("meta")
        ));
        self.invalid_out
            .push(format!("{outbound} {ip} saddr set {address} accept"));
        if address.is_ipv6() {
            self.screen.push(format!(
                "ip6 daddr {address} icmpv6 type nd-neighbor-solicit drop"
            ));
        }
    }
}

/// Formats a chain. With an empty `hook`, the chain is reached only by jumps.
fn chain(name: &str, hook: &str, rules: impl IntoIterator<Item = String>) -> String {
    let header = if hook.is_empty() {
        String::new()
    } else {
        format!("type {hook}; policy accept;\n")
    };
    let rules: Vec<String> = rules.into_iter().collect();
    format!("chain {name} {{\n{header}{}\n}}\n", rules.join("\n"))
}

/// Returns the script that replaces the rules in one transaction. `cluster_address` is the node's cluster address.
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
    let ipv4: Vec<&IpAddr> = setup
        .addresses
        .iter()
        .filter(|address| address.is_ipv4())
        .collect();
    // Drop ARP requests for these addresses: with proxy ARP, the kernel would answer them because they are
    // routed into the hairpin.
    let drop_arp_requests =
        (!ipv4.is_empty()).then(|| format!("arp operation request arp daddr ip {} drop", set(ipv4)));
    let handoff = [
        SKIP_GUEST_PACKETS.to_owned(),
        "ct direction reply return".to_owned(),
    ]
    .into_iter();
    let handoff = handoff
        .chain(std::mem::take(&mut chains.handoff_errors))
        .chain(std::mem::take(&mut chains.handoff));
    // One table body for each of `FAMILIES`, in that order.
    let bodies = [
        inet_chains(chains, setup, hairpin),
        chain("handoff", "filter hook prerouting priority mangle + 5", handoff),
        chain("silence", "filter hook input priority -5", drop_arp_requests),
    ];
    let tables = FAMILIES.iter().zip(bodies).map(|(family, body)| {
        format!(
            "add table {family} {table}\nflush table {family} {table}\ntable {family} {table} {{\n{body}}}\n"
        )
    });
    tables.collect::<Vec<_>>().concat()
}

fn inet_chains(chains: Chains, setup: &Setup, hairpin: &Hairpin) -> String {
    let lines = |lines: &[&str]| {
        lines
            .iter()
            .map(|line| (*line).to_owned())
            .collect::<Vec<_>>()
            .into_iter()
    };
    let Hairpin { entry, exit } = hairpin;
    let addresses = || setup.addresses.iter().map(|address| (family(*address), address));
    let screen = lines(&[SKIP_GUEST_PACKETS, "ct direction reply return"]).chain(chains.screen);

    // Drop packets for an external address that no rule has translated.
    let (ipv4, ipv6): (Vec<IpAddr>, Vec<IpAddr>) =
        setup.addresses.iter().partition(|address| address.is_ipv4());
    let untranslated = [("ip", ipv4), ("ip6", ipv6)]
        .into_iter()
        .filter(|(_, family_addresses)| !family_addresses.is_empty());
    let incoming = lines(&[
        SKIP_GUEST_PACKETS,
        ROUTE_BY_NETWORK,
        "ct status dnat return",
        "ct state invalid meta l4proto tcp jump invalid_in",
    ]);
    let incoming = incoming.chain(
        untranslated.map(|(ip, family_addresses)| format!("{ip} daddr {} drop", set(family_addresses))),
    );

    // Only load balancers may connect to relay ports.
    let relays = setup
        .relays
        .iter()
        .map(|relay| format!("{} . {}", relay.ip(), relay.port()));
    let drop_guests_to_relays = (!setup.relays.is_empty()).then(|| {
        format!(
            "iifname \"hv*\" ct direction original meta l4proto {{ tcp, udp }} ip daddr . th dport {} drop",
            set(relays)
        )
    });

    // A packet that enters the hairpin gets the external address as its source, unless an earlier rule
    // applies.
    let hairpin_snat = addresses()
        .map(|(ip, address)| format!("oifname \"{entry}\" {ip} daddr {address} snat {ip} to {address}"));
    let sources = chains
        .sources
        .into_iter()
        .chain(chains.node_sources)
        .chain(hairpin_snat);
    [
        chain("invalid_in", "", chains.invalid_in),
        chain("invalid_out", "", chains.invalid_out),
        chain(
            "hairpin",
            "filter hook prerouting priority raw - 5",
            [format!("iifname \"{exit}\" meta mark set 0")],
        ),
        chain("screen", "filter hook prerouting priority mangle + 5", screen),
        chain(
            "destinations",
            "nat hook prerouting priority dstnat - 5",
            lines(&[SKIP_GUEST_PACKETS]).chain(chains.destinations),
        ),
        chain(
            "local_destinations",
            "nat hook output priority -105",
            chains.local_destinations,
        ),
        chain(
            "local_routes",
            "filter hook output priority -110",
            lines(&[ROUTE_BY_NETWORK]),
        ),
        chain("incoming", "filter hook prerouting priority dstnat + 5", incoming),
        chain(
            "balanced",
            "filter hook forward priority -5",
            drop_guests_to_relays.into_iter().chain(chains.forward),
        ),
        chain("sources", "nat hook postrouting priority srcnat - 5", sources),
        chain(
            "outgoing",
            "filter hook postrouting priority srcnat + 5",
            lines(&["ct state invalid meta l4proto tcp jump invalid_out"]),
        ),
    ]
    .concat()
}
