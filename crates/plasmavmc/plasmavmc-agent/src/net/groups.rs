//! The security groups received from the control plane, and their translation to nftables rules.
//!
//! The groups are stored in a file, so that an agent can enforce them after a restart even if the control
//! plane is unreachable. A rule's *peer* is the other end of the guest's connection. An `outside` rule
//! applies only to peers that are not guests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use hearth_service::tasks::chain;
use ipnet::{IpNet, Ipv4Net};
use plasmavmc_client::agent::{Firewall, FirewallRule, SecurityGroup};
use prost::Message;
use sha2::{Digest, Sha256};

use super::error::NetError;
use super::table::Part;

const FILE_NAME: &str = "firewall";
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const SCTP: u8 = 132;

/// The security groups that this node has received.
#[derive(Debug)]
pub(super) struct Groups {
    dir: PathBuf,
    known: BTreeMap<String, SecurityGroup>,
    shared_ranges: Vec<IpNet>,
    /// What has arrived so far of an update that spans several messages.
    partial_update: Firewall,
}

/// Returns a group's name in the nftables table. It is a hash, because ids may be long and contain any
/// character.
pub(super) fn name_of(id: &str) -> String {
    let digest = hex::encode(Sha256::digest(id));
    format!("g{}", digest.get(..16).unwrap_or(&digest))
}

impl Groups {
    /// Loads the stored groups. If they cannot be read, no group is known, so all guest traffic is blocked.
    pub(super) fn open(dir: &Path) -> Self {
        let mut groups = Self {
            dir: dir.to_owned(),
            known: BTreeMap::new(),
            shared_ranges: Vec::new(),
            partial_update: Firewall::default(),
        };
        let stored = std::fs::read(dir.join(FILE_NAME)).and_then(|bytes| {
            Firewall::decode(bytes.as_slice()).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
        });
        match stored {
            Ok(stored) => {
                groups.shared_ranges = parse_ranges(&stored.shared_ranges);
                groups.known = by_id(stored.groups);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                error = %chain(&error),
                "cannot read the stored security groups; guest traffic is blocked until the control plane sends them"
            ),
        }
        groups
    }

    /// Handles one message of an update from the control plane. All messages of an update but the last have
    /// `more` set. With the last one, the update is applied and written to disk before this returns.
    ///
    /// An update whose first message has `full` set replaces all groups. Any other update lists only changes.
    pub(super) fn apply_update(&mut self, message: Firewall) -> Result<(), NetError> {
        let mut update = std::mem::take(&mut self.partial_update);
        if message.full {
            // Any earlier partial update came from a stream that has ended.
            update = Firewall::default();
        }
        // A message without ranges leaves them unchanged.
        if !message.shared_ranges.is_empty() {
            self.shared_ranges = parse_ranges(&message.shared_ranges);
        }
        update.full |= message.full;
        update.groups.extend(message.groups);
        update.removed_groups.extend(message.removed_groups);
        if message.more {
            self.partial_update = update;
            return Ok(());
        }

        if update.full {
            self.known.clear();
        }
        for id in &update.removed_groups {
            self.known.remove(id);
        }
        self.known.extend(by_id(update.groups));
        let snapshot = Firewall {
            groups: self.known.values().cloned().collect(),
            full: true,
            shared_ranges: self.shared_ranges.iter().map(IpNet::to_string).collect(),
            ..Firewall::default()
        };
        durable::write(&self.dir.join(FILE_NAME), &snapshot.encode_to_vec(), 0o600)
            .map_err(NetError::io("store the security groups"))
    }

    /// Returns the parts of the nftables table that the groups in `used` need. An unknown group allows no
    /// traffic.
    pub(super) fn parts<'a>(&self, used: impl Iterator<Item = &'a String>) -> BTreeMap<Part, String> {
        let mut parts = BTreeMap::new();
        let mut peer_groups = BTreeSet::new();
        for id in used.collect::<BTreeSet<_>>() {
            let group = self.known.get(id);
            let name = name_of(id);
            let ingress = group.map_or(&[][..], |group| &group.ingress);
            let egress = group.map_or(&[][..], |group| &group.egress);
            // Each direction has one chain for its `outside` rules, and one for the other rules.
            parts.insert(
                Part::Outside(format!("{name}_ingress")),
                outside_rules(id, ingress, "saddr"),
            );
            parts.insert(
                Part::Outside(format!("{name}_egress")),
                outside_rules(id, egress, "daddr"),
            );
            parts.insert(Part::Ingress(name.clone()), ordinary_rules(id, ingress, "saddr"));
            parts.insert(Part::Egress(name), ordinary_rules(id, egress, "daddr"));
            let referenced = ingress.iter().chain(egress).map(|rule| &rule.group);
            peer_groups.extend(referenced.filter(|group| !group.is_empty()));
        }

        // Add the member sets of the groups that the rules refer to.
        for id in peer_groups {
            let members = self.known.get(id).into_iter().flat_map(|group| &group.members);
            let members: BTreeSet<IpAddr> = members.filter_map(|address| address.parse().ok()).collect();
            let elements = |is_in_family: fn(&IpAddr) -> bool| {
                let addresses: Vec<String> = members
                    .iter()
                    .filter(|address| is_in_family(address))
                    .map(IpAddr::to_string)
                    .collect();
                addresses.join(", ")
            };
            parts.insert(Part::Members(name_of(id)), elements(IpAddr::is_ipv4));
            parts.insert(Part::Members6(name_of(id)), elements(IpAddr::is_ipv6));
        }
        parts
    }

    /// The address ranges of the shared network; empty until the control plane has sent them.
    pub(super) fn shared_ranges(&self) -> &[IpNet] {
        &self.shared_ranges
    }
}

fn parse_ranges(texts: &[String]) -> Vec<IpNet> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

fn by_id(groups: Vec<SecurityGroup>) -> BTreeMap<String, SecurityGroup> {
    groups
        .into_iter()
        .map(|group| (group.id.clone(), group))
        .collect()
}

fn outside_rules(id: &str, rules: &[FirewallRule], peer_field: &str) -> String {
    render_rules(id, rules.iter().filter(|rule| rule.outside), peer_field)
}

fn ordinary_rules(id: &str, rules: &[FirewallRule], peer_field: &str) -> String {
    render_rules(id, rules.iter().filter(|rule| !rule.outside), peer_field)
}

/// Renders rules of the group `id` as nftables text. `peer_field` is the header field that holds the peer's
/// address: `saddr` or `daddr`. An invalid rule is skipped, so it allows nothing.
fn render_rules<'a>(id: &str, rules: impl Iterator<Item = &'a FirewallRule>, peer_field: &str) -> String {
    let mut text = String::new();
    for rule in rules {
        match rule_text(rule, peer_field) {
            Some(lines) => text.push_str(&lines),
            None => tracing::warn!(
                group = id,
                ?rule,
                "invalid security group rule; the server may be newer than this agent"
            ),
        }
    }
    text
}

/// The protocol and ports that a rule allows.
struct Traffic {
    /// The nftables match, followed by a space; empty if the rule allows everything.
    expression: String,
    /// `None` allows any protocol.
    protocol: Option<u8>,
}

/// Parses a rule's protocol and ports, or returns `None` if they are invalid.
fn parse_traffic(rule: &FirewallRule) -> Option<Traffic> {
    let first = u16::try_from(rule.first_port).ok()?;
    let last = u16::try_from(rule.last_port).ok()?;
    let is_any_port = first == 0 && last == 0;
    if rule.protocol.is_empty() {
        // Ports have no meaning without a protocol.
        if !is_any_port {
            return None;
        }
        return Some(Traffic {
            expression: String::new(),
            protocol: None,
        });
    }

    let protocol: u8 = match rule.protocol.as_str() {
        "icmp" => ICMP,
        "tcp" => TCP,
        "udp" => UDP,
        number => number.parse().ok()?,
    };
    let has_ports = matches!(protocol, TCP | UDP | SCTP);
    let ports = if is_any_port {
        String::new()
    } else if !has_ports || first > last {
        return None;
    } else if first == last {
        format!("th dport {first} ")
    } else {
        format!("th dport {first}-{last} ")
    };
    Some(Traffic {
        expression: format!("meta l4proto {protocol} {ports}"),
        protocol: Some(protocol),
    })
}

/// Renders one rule, or returns `None` if it is invalid. The rule came over the network, so every field is
/// parsed or hashed before it enters the script.
fn rule_text(rule: &FirewallRule, peer_field: &str) -> Option<String> {
    let Traffic { expression, protocol } = parse_traffic(rule)?;

    // Collect the matches for the allowed peers, by IP version. Each match becomes one nftables rule.
    let mut ipv4 = Vec::new();
    let mut ipv6 = Vec::new();
    if !rule.group.is_empty() {
        let members = format!("{peer_field} @{}_members", name_of(&rule.group));
        ipv4.push(format!("ip {members}"));
        ipv6.push(format!("ip6 {members}6"));
    } else if rule.outside {
        // The guest's own chain has already excluded its neighbors and the other guests of this node. What
        // remains to exclude is the guests' shared network, which an `outside` rule has in `network`. That
        // network's first address is its gateway, the node itself, which counts as outside.
        let shared: Ipv4Net = rule.network.parse().ok()?;
        let gateway = Ipv4Addr::from_bits(shared.addr().to_bits().checked_add(1)?);
        ipv4.extend([
            format!("ip {peer_field} != {shared}"),
            format!("ip {peer_field} {gateway}"),
        ]);
        ipv6.push("meta nfproto ipv6".to_owned());
    } else if !rule.network.is_empty() {
        match rule.network.parse().ok()? {
            IpNet::V4(network) => ipv4.push(format!("ip {peer_field} {network}")),
            IpNet::V6(network) => ipv6.push(format!("ip6 {peer_field} {network}")),
        }
    } else if matches!(protocol, Some(ICMP | ICMPV6)) {
        // Any peer is allowed, but the rule must still name the IP version.
        ipv4.push("meta nfproto ipv4".to_owned());
        ipv6.push("meta nfproto ipv6".to_owned());
    } else {
        return Some(format!("{expression}accept\n"));
    }

    // Each version of ICMP is allowed only over its own version of IP.
    let peers = match protocol {
        Some(ICMP) => ipv4,
        Some(ICMPV6) => ipv6,
        _ => [ipv4, ipv6].concat(),
    };
    Some(
        peers
            .iter()
            .map(|peer| format!("{peer} {expression}accept\n"))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rule that allows `protocol` on all ports, with any peer.
    fn allow(protocol: &str) -> FirewallRule {
        FirewallRule {
            protocol: protocol.to_owned(),
            ..FirewallRule::default()
        }
    }

    fn allow_all() -> FirewallRule {
        FirewallRule::default()
    }

    fn allow_ports(protocol: &str, first_port: u32, last_port: u32) -> FirewallRule {
        FirewallRule {
            first_port,
            last_port,
            ..allow(protocol)
        }
    }

    fn from_network(network: &str, rule: FirewallRule) -> FirewallRule {
        FirewallRule {
            network: network.to_owned(),
            ..rule
        }
    }

    fn from_outside(network: &str, rule: FirewallRule) -> FirewallRule {
        FirewallRule {
            outside: true,
            ..from_network(network, rule)
        }
    }

    #[test]
    fn valid_rules_are_rendered_and_invalid_rules_are_rejected() {
        let text = |rule: FirewallRule| rule_text(&rule, "saddr");
        let gre = "47";
        let icmpv6 = "58";
        let sctp = "132";
        let good = [
            (allow_all(), "accept\n"),
            (
                from_network("192.0.2.0/24", allow_ports("tcp", 22, 22)),
                "ip saddr 192.0.2.0/24 meta l4proto 6 th dport 22 accept\n",
            ),
            (
                from_outside("10.77.0.0/16", allow("icmp")),
                "ip saddr != 10.77.0.0/16 meta l4proto 1 accept\nip saddr 10.77.0.1 meta l4proto 1 accept\n",
            ),
            (allow(gre), "meta l4proto 47 accept\n"),
            (allow(icmpv6), "meta nfproto ipv6 meta l4proto 58 accept\n"),
            (
                from_network("2001:db8::/32", allow_ports(sctp, 1, 9)),
                "ip6 saddr 2001:db8::/32 meta l4proto 132 th dport 1-9 accept\n",
            ),
        ];
        for (rule, lines) in good {
            assert_eq!(text(rule).as_deref(), Some(lines));
        }
        let bad = [
            ("SCTP is known only by its number", allow("sctp")),
            ("protocol number too large", allow("256")),
            ("GRE has no ports", allow_ports(gre, 1, 1)),
            ("ICMP has no ports", allow_ports("icmp", 1, 2)),
            ("reversed port range", allow_ports("tcp", 9, 8)),
            ("port too large", allow_ports("tcp", 1, 65_536)),
            ("`outside` without a network", from_outside("", allow_all())),
            ("prefix too long", from_network("10.0.0.0/33", allow_all())),
            ("script injection", from_network("10.0.0.0; drop/8", allow_all())),
        ];
        for (defect, rule) in bad {
            assert_eq!(text(rule), None, "{defect}");
        }
    }

    #[test]
    fn groups_are_persisted_and_a_full_update_replaces_them() {
        let dir = tempfile::tempdir().unwrap();
        let group = |id: &str, peer: &str| SecurityGroup {
            id: id.to_owned(),
            ingress: vec![FirewallRule {
                group: peer.to_owned(),
                ..allow_all()
            }],
            // The last member is not an address, and must be ignored.
            members: vec!["10.77.0.9".to_owned(), "fd77::a4d:9".to_owned(), "x".to_owned()],
            ..Default::default()
        };
        let full_update = |groups| Firewall {
            groups,
            full: true,
            ..Default::default()
        };
        let mut groups = Groups::open(dir.path());
        groups
            .apply_update(full_update(vec![group("a", "b"), group("b", "b")]))
            .unwrap();
        let reopened = Groups::open(dir.path());
        assert_eq!(reopened.known, groups.known);
        let parts = reopened.parts(["a".to_owned()].iter());
        assert_eq!(parts.get(&Part::Members(name_of("b"))).unwrap(), "10.77.0.9");
        assert_eq!(parts.get(&Part::Members6(name_of("b"))).unwrap(), "fd77::a4d:9");
        // Four chains for `a`, and two member sets for its peer `b`.
        assert_eq!(parts.len(), 6, "{parts:?}");

        // A full update forgets `a`, and an unknown group has no rules.
        groups.apply_update(full_update(vec![group("c", "c")])).unwrap();
        assert_eq!(groups.known.len(), 1);
        assert_eq!(
            groups
                .parts(["a".to_owned()].iter())
                .get(&Part::Ingress(name_of("a")))
                .unwrap(),
            ""
        );
    }
}
