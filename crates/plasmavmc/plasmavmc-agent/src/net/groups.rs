//! Security groups as the control plane tells them, and as the node's nftables have them.
//!
//! They are kept in a file, so that an agent that starts without a control plane knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use hearth_service::fs::write_atomic;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Firewall, FirewallRule, SecurityGroup};
use prost::Message;
use sha2::{Digest, Sha256};

use super::error::NetError;
use super::table::Part;

const FILE: &str = "firewall";

/// The groups that this node was told of.
#[derive(Debug)]
pub(super) struct Groups {
    folder: PathBuf,
    known: BTreeMap<String, SecurityGroup>,
    /// Parts of a change that is not whole yet.
    begun: Firewall,
}

/// The name of a group in the table: ids may be long and have any characters.
pub(super) fn name_of(id: &str) -> String {
    let digest = hex::encode(Sha256::digest(id));
    format!("g{}", digest.get(..16).unwrap_or(&digest))
}

impl Groups {
    /// Reads what was told last.
    pub(super) fn open(folder: &Path) -> Self {
        let mut groups = Self {
            folder: folder.to_owned(),
            known: BTreeMap::new(),
            begun: Firewall::default(),
        };
        let told = std::fs::read(folder.join(FILE)).and_then(|bytes| {
            Firewall::decode(bytes.as_slice()).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
        });
        match told {
            Ok(told) => groups.known = by_id(told.groups),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                error = %chain(&error),
                "cannot read the stored security groups; guest traffic is blocked until the control plane sends them"
            ),
        }
        groups
    }

    /// Takes over what the control plane says, once it is whole; on disk when this returns.
    pub(super) fn take(&mut self, part: Firewall) -> Result<(), NetError> {
        let mut told = std::mem::take(&mut self.begun);
        if part.full {
            // Whatever was begun before belongs to a stream that is gone.
            told = Firewall::default();
        }
        told.full |= part.full;
        told.groups.extend(part.groups);
        told.removed_groups.extend(part.removed_groups);
        if part.more {
            self.begun = told;
            return Ok(());
        }
        if told.full {
            self.known.clear();
        }
        for id in &told.removed_groups {
            self.known.remove(id);
        }
        self.known.extend(by_id(told.groups));
        let all = Firewall {
            groups: self.known.values().cloned().collect(),
            full: true,
            ..Firewall::default()
        };
        write_atomic(&self.folder.join(FILE), &all.encode_to_vec(), 0o600).map_err(|source| NetError::Io {
            action: "store the security groups",
            source,
        })
    }

    /// What the table has to hold for guests of these groups. A group that is not known lets nothing pass.
    pub(super) fn parts<'a>(&self, used: impl Iterator<Item = &'a String>) -> BTreeMap<Part, String> {
        let mut parts = BTreeMap::new();
        let mut peers = BTreeSet::new();
        for id in used.collect::<BTreeSet<_>>() {
            let (mut ingress, mut egress) = (String::new(), String::new());
            if let Some(group) = self.known.get(id) {
                ingress = rules(id, &group.ingress, "saddr");
                egress = rules(id, &group.egress, "daddr");
                let named = group.ingress.iter().chain(&group.egress).map(|rule| &rule.group);
                peers.extend(named.filter(|group| !group.is_empty()));
            }
            parts.insert(Part::Ingress(name_of(id)), ingress);
            parts.insert(Part::Egress(name_of(id)), egress);
        }
        for id in peers {
            let members = self.known.get(id).map(|group| &group.members);
            let members: BTreeSet<Ipv4Addr> = members
                .into_iter()
                .flatten()
                .filter_map(|a| a.parse().ok())
                .collect();
            let members: Vec<String> = members.iter().map(Ipv4Addr::to_string).collect();
            parts.insert(Part::Members(name_of(id)), members.join(", "));
        }
        parts
    }
}

fn by_id(groups: Vec<SecurityGroup>) -> BTreeMap<String, SecurityGroup> {
    groups
        .into_iter()
        .map(|group| (group.id.clone(), group))
        .collect()
}

/// A rule that cannot be read lets nothing pass; the others count.
fn rules(id: &str, rules: &[FirewallRule], side: &str) -> String {
    let mut text = String::new();
    for rule in rules {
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

/// Everything in there came over the network and is checked.
fn rule_text(rule: &FirewallRule, side: &str) -> Option<String> {
    let what = match (rule.protocol.as_str(), rule.first_port, rule.last_port) {
        ("", 0, 0) => String::new(),
        ("icmp", 0, 0) => "ip protocol icmp ".to_owned(),
        (protocol @ ("tcp" | "udp"), 0, 0) => format!("meta l4proto {protocol} "),
        (protocol @ ("tcp" | "udp"), port, last) if port == last && port <= u32::from(u16::MAX) => {
            format!("{protocol} dport {port} ")
        }
        (protocol @ ("tcp" | "udp"), first, last) if first < last && last <= u32::from(u16::MAX) => {
            format!("{protocol} dport {first}-{last} ")
        }
        _ => return None,
    };
    if !rule.group.is_empty() {
        return Some(format!(
            "ip {side} @{}_members {what}accept\n",
            name_of(&rule.group)
        ));
    }
    if rule.network.is_empty() {
        return (!rule.outside).then(|| format!("{what}accept\n"));
    }
    let network: ipnet::Ipv4Net = rule.network.parse().ok()?;
    let (address, prefix) = (network.addr(), network.prefix_len());
    if !rule.outside {
        return Some(format!("ip {side} {address}/{prefix} {what}accept\n"));
    }
    // Guests of projects' own networks are not in it either, and no outside.
    let device = if side == "saddr" { "iifname" } else { "oifname" };
    let gateway = Ipv4Addr::from_bits(address.to_bits().checked_add(1)?);
    Some(format!(
        "{device} != \"hv*\" ip {side} != {address}/{prefix} {what}accept\nip {side} {gateway} {what}accept\n"
    ))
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
    fn rules_become_lines_and_what_is_not_understood_lets_nothing_pass() {
        let text = |rule: FirewallRule| rule_text(&rule, "saddr");
        let good = [
            (rule("", (0, 0), "", false, ""), "accept\n"),
            (
                rule("tcp", (22, 22), "192.0.2.0/24", false, ""),
                "ip saddr 192.0.2.0/24 tcp dport 22 accept\n",
            ),
            (
                rule("icmp", (0, 0), "10.77.0.0/16", true, ""),
                "iifname != \"hv*\" ip saddr != 10.77.0.0/16 ip protocol icmp accept\nip saddr 10.77.0.1 ip protocol icmp accept\n",
            ),
        ];
        for (rule, lines) in good {
            assert_eq!(text(rule).as_deref(), Some(lines));
        }
        let bad = [
            rule("sctp", (0, 0), "", false, ""),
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
    fn groups_are_kept_and_full_replaces() {
        let folder = tempfile::tempdir().unwrap();
        let group = |id: &str, peer: &str| SecurityGroup {
            id: id.to_owned(),
            ingress: vec![rule("", (0, 0), "", false, peer)],
            members: vec!["10.77.0.9".to_owned(), "x".to_owned()],
            ..Default::default()
        };
        let told = |groups, full| Firewall {
            groups,
            full,
            ..Default::default()
        };
        let mut groups = Groups::open(folder.path());
        groups
            .take(told(vec![group("a", "b"), group("b", "b")], true))
            .unwrap();
        let again = Groups::open(folder.path());
        assert_eq!(again.known, groups.known);
        let parts = again.parts(["a".to_owned()].iter());
        assert_eq!(parts.get(&Part::Members(name_of("b"))).unwrap(), "10.77.0.9");
        assert_eq!(parts.len(), 3, "{parts:?}");
        groups.take(told(vec![group("c", "c")], true)).unwrap();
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
