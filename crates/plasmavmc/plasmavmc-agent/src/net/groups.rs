//! The security groups received from the control plane, and their translation to nftables rules.
//!
//! The groups are stored in a file, so that an agent can enforce them after a restart even if the control
//! plane is unreachable. An `outside` rule applies only to peers that are not guests.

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
    /// The parts received so far of an update that spans several messages.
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

    /// Handles one message of an update from the control plane. With the last message, the update is applied
    /// and written to disk before this returns.
    pub(super) fn apply_update(&mut self, part: Firewall) -> Result<(), NetError> {
        let mut update = std::mem::take(&mut self.partial_update);
        if part.full {
            // Any earlier partial update came from a stream that has ended.
            update = Firewall::default();
        }
        if !part.shared_ranges.is_empty() {
            self.shared_ranges = parse_ranges(&part.shared_ranges);
        }
        update.full |= part.full;
        update.groups.extend(part.groups);
        update.removed_groups.extend(part.removed_groups);
        if part.more {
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
        let mut peers = BTreeSet::new();
        for id in used.collect::<BTreeSet<_>>() {
            let group = self.known.get(id);
            let name = name_of(id);
            let ingress = group.map_or(&[][..], |group| &group.ingress);
            let egress = group.map_or(&[][..], |group| &group.egress);
            for (side, peer, group_rules) in [("ingress", "saddr", ingress), ("egress", "daddr", egress)] {
                parts.insert(
                    Part::Outside(format!("{name}_{side}")),
                    rules(id, group_rules, peer, true),
                );
            }
            parts.insert(Part::Ingress(name.clone()), rules(id, ingress, "saddr", false));
            parts.insert(Part::Egress(name), rules(id, egress, "daddr", false));
            let referenced = ingress.iter().chain(egress).map(|rule| &rule.group);
            peers.extend(referenced.filter(|group| !group.is_empty()));
        }

        // Add the member sets of the groups that the rules refer to.
        for id in peers {
            let members = self.known.get(id).into_iter().flat_map(|group| &group.members);
            let members: BTreeSet<IpAddr> = members.filter_map(|address| address.parse().ok()).collect();
            let elements = |ipv6: bool| {
                let family = members.iter().filter(|address| address.is_ipv6() == ipv6);
                Vec::from_iter(family.map(IpAddr::to_string)).join(", ")
            };
            parts.insert(Part::Members(name_of(id)), elements(false));
            parts.insert(Part::Members6(name_of(id)), elements(true));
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

/// Renders the rules whose `outside` flag equals `outside`. An invalid rule is skipped, so it allows nothing.
fn rules(id: &str, rules: &[FirewallRule], side: &str, outside: bool) -> String {
    let mut text = String::new();
    for rule in rules.iter().filter(|rule| rule.outside == outside) {
        match rule_text(rule, side) {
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

/// Returns the nftables match for a rule's protocol and ports, and the protocol number.
fn protocol_match(rule: &FirewallRule) -> Option<(String, Option<u8>)> {
    let first = u16::try_from(rule.first_port).ok()?;
    let last = u16::try_from(rule.last_port).ok()?;
    let is_any_port = first == 0 && last == 0;
    let protocol: u8 = match rule.protocol.as_str() {
        "" if is_any_port => return Some((String::new(), None)),
        "" => return None,
        "icmp" => ICMP,
        "tcp" => TCP,
        "udp" => UDP,
        number => number.parse().ok()?,
    };
    let ports = match protocol {
        _ if is_any_port => String::new(),
        TCP | UDP | SCTP if first == last => format!("th dport {first} "),
        TCP | UDP | SCTP if first < last => format!("th dport {first}-{last} "),
        _ => return None,
    };
    Some((format!("meta l4proto {protocol} {ports}"), Some(protocol)))
}

/// Renders one rule, or returns `None` if it is invalid. The rule came over the network, so every field is
/// parsed or hashed before it enters the script.
fn rule_text(rule: &FirewallRule, side: &str) -> Option<String> {
    let (traffic_match, protocol) = protocol_match(rule)?;
    let mut ipv4 = Vec::new();
    let mut ipv6 = Vec::new();
    if !rule.group.is_empty() {
        let members = format!("{side} @{}_members", name_of(&rule.group));
        ipv4.push(format!("ip {members}"));
        ipv6.push(format!("ip6 {members}6"));
    } else if rule.outside {
        // The guest's own chain has already excluded its neighbors and the other guests of this node.
        let shared: Ipv4Net = rule.network.parse().ok()?;
        let gateway = Ipv4Addr::from_bits(shared.addr().to_bits().checked_add(1)?);
        ipv4.extend([format!("ip {side} != {shared}"), format!("ip {side} {gateway}")]);
        ipv6.push("meta nfproto ipv6".to_owned());
    } else if !rule.network.is_empty() {
        match rule.network.parse().ok()? {
            IpNet::V4(network) => ipv4.push(format!("ip {side} {network}")),
            IpNet::V6(network) => ipv6.push(format!("ip6 {side} {network}")),
        }
    } else if matches!(protocol, Some(ICMP | ICMPV6)) {
        ipv4.push("meta nfproto ipv4".to_owned());
        ipv6.push("meta nfproto ipv6".to_owned());
    } else {
        return Some(format!("{traffic_match}accept\n"));
    }
    let peers = match protocol {
        Some(ICMP) => ipv4,
        Some(ICMPV6) => ipv6,
        _ => [ipv4, ipv6].concat(),
    };
    Some(
        peers
            .iter()
            .map(|peer| format!("{peer} {traffic_match}accept\n"))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(protocol: &str, ports: (u32, u32), network: &str, outside: bool, group: &str) -> FirewallRule {
        FirewallRule {
            protocol: protocol.to_owned(),
            first_port: ports.0,
            last_port: ports.1,
            network: network.to_owned(),
            outside,
            group: group.to_owned(),
        }
    }

    #[test]
    fn valid_rules_are_rendered_and_invalid_rules_are_rejected() {
        let text = |rule: FirewallRule| rule_text(&rule, "saddr");
        let good = [
            (rule("", (0, 0), "", false, ""), "accept\n"),
            (
                rule("tcp", (22, 22), "192.0.2.0/24", false, ""),
                "ip saddr 192.0.2.0/24 meta l4proto 6 th dport 22 accept\n",
            ),
            (
                rule("icmp", (0, 0), "10.77.0.0/16", true, ""),
                "ip saddr != 10.77.0.0/16 meta l4proto 1 accept\nip saddr 10.77.0.1 meta l4proto 1 accept\n",
            ),
            (rule("47", (0, 0), "", false, ""), "meta l4proto 47 accept\n"),
            (
                rule("58", (0, 0), "", false, ""),
                "meta nfproto ipv6 meta l4proto 58 accept\n",
            ),
            (
                rule("132", (1, 9), "2001:db8::/32", false, ""),
                "ip6 saddr 2001:db8::/32 meta l4proto 132 th dport 1-9 accept\n",
            ),
        ];
        for (rule, lines) in good {
            assert_eq!(text(rule).as_deref(), Some(lines));
        }
        let bad = [
            rule("sctp", (0, 0), "", false, ""),
            rule("256", (0, 0), "", false, ""),
            rule("47", (1, 1), "", false, ""),
            rule("icmp", (1, 2), "", false, ""),
            rule("tcp", (9, 8), "", false, ""),
            rule("tcp", (1, 65_536), "", false, ""),
            rule("", (0, 0), "", true, ""),
            rule("", (0, 0), "10.0.0.0/33", false, ""),
            rule("", (0, 0), "10.0.0.0; drop/8", false, ""),
        ];
        for rule in bad {
            assert_eq!(text(rule.clone()), None, "{rule:?}");
        }
    }

    #[test]
    fn groups_are_persisted_and_a_full_update_replaces_them() {
        let dir = tempfile::tempdir().unwrap();
        let group = |id: &str, peer: &str| SecurityGroup {
            id: id.to_owned(),
            ingress: vec![rule("", (0, 0), "", false, peer)],
            members: vec!["10.77.0.9".to_owned(), "fd77::a4d:9".to_owned(), "x".to_owned()],
            ..Default::default()
        };
        let update = |groups, full| Firewall {
            groups,
            full,
            ..Default::default()
        };
        let mut groups = Groups::open(dir.path());
        groups
            .apply_update(update(vec![group("a", "b"), group("b", "b")], true))
            .unwrap();
        let reopened = Groups::open(dir.path());
        assert_eq!(reopened.known, groups.known);
        let parts = reopened.parts(["a".to_owned()].iter());
        assert_eq!(parts.get(&Part::Members(name_of("b"))).unwrap(), "10.77.0.9");
        assert_eq!(parts.get(&Part::Members6(name_of("b"))).unwrap(), "fd77::a4d:9");
        assert_eq!(parts.len(), 6, "{parts:?}");
        groups.apply_update(update(vec![group("c", "c")], true)).unwrap();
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
