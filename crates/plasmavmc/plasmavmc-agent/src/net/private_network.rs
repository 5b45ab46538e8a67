//! Routing and nftables rules for private networks.
//!
//! Each private network has its own routing table, which is selected by the mark on its packets. Two networks
//! can therefore use the same addresses on one host.

use std::collections::BTreeSet;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{Handle, IpVersion};
use sha2::{Digest, Sha256};

use super::dump::dump;
use super::error::NetError;
use super::kernel::Fact;
use super::layout::{self, mark};

/// The range of routing rule priorities. All of them precede the rule for the main table.
const FIRST_PRIORITY: u32 = 1000;
const PRIORITY_COUNT: u32 = 30_000;

fn overlaps(subnet: layout::Subnet, other: layout::Subnet) -> bool {
    let (address, prefix) = subnet;
    let (other_address, other_prefix) = other;
    let wider = prefix.min(other_prefix);
    layout::network(address, wider) == layout::network(other_address, wider)
}

/// Fails if the subnet overlaps one of the host's subnets. The host's own addresses are local for every
/// packet, including a guest's, so they would shadow the network's addresses.
pub(super) fn check_addresses(subnet: layout::Subnet) -> Result<(), NetError> {
    match overlap_with_host(subnet)? {
        Some(overlap) => Err(NetError::Invalid(format!("{overlap}; use other addresses"))),
        None => Ok(()),
    }
}

/// Describes the first of the host's subnets that overlaps `subnet`.
pub(super) fn overlap_with_host(subnet: layout::Subnet) -> Result<Option<String>, NetError> {
    let interfaces = getifaddrs().map_err(|error| NetError::Io {
        action: "list this machine's addresses",
        source: error.into(),
    })?;
    let ipv4 = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    for interface in interfaces {
        let name = interface.interface_name;
        // Skip the agent's own devices: guest taps, which carry gateway addresses, and tunnels.
        if layout::is_managed(&name) {
            continue;
        }
        let (Some(address), Some(mask)) = (ipv4(interface.address), ipv4(interface.netmask)) else {
            continue;
        };
        let prefix = u8::try_from(mask.to_bits().count_ones()).unwrap_or(32);
        if overlaps(subnet, (address, prefix)) {
            let (subnet_address, subnet_prefix) = subnet;
            return Ok(Some(format!(
                "{subnet_address}/{subnet_prefix} overlaps {address}/{prefix} of this node's `{name}`"
            )));
        }
    }
    Ok(None)
}

/// Returns the priority of a node's routing rules. It is derived from the node's name, so that several nodes
/// in one network namespace each manage only their own rules.
fn priority(node: &str) -> u32 {
    let digest = Sha256::digest(node);
    let hash_prefix: [u8; 4] = digest.first_chunk().copied().unwrap_or_default();
    FIRST_PRIORITY + u32::from_be_bytes(hash_prefix) % PRIORITY_COUNT
}

/// The routing rules that map each private network's packet mark to its routing table.
#[derive(Debug)]
pub(super) struct RoutingRules {
    netlink: Handle,
    priority: u32,
    family: IpVersion,
}

fn rule_error(error: &rtnetlink::Error) -> NetError {
    NetError::Invalid(format!("a routing rule of a network: {error}"))
}

impl RoutingRules {
    pub(super) fn new(netlink: Handle, node: &str) -> Self {
        Self::for_family(netlink, node, IpVersion::V4)
    }

    pub(super) fn for_family(netlink: Handle, node: &str, family: IpVersion) -> Self {
        Self {
            netlink,
            family,
            priority: priority(node),
        }
    }

    pub(super) const fn fact(&self, network: u16) -> Fact {
        Fact::Rule {
            priority: self.priority,
            table: mark(network),
        }
    }

    /// Ensures that each of `networks` has a rule. Deletes this node's other rules, unless `keep_others` is
    /// set because guests that the agent has not adopted yet may still need them.
    pub(super) async fn set(&self, networks: &BTreeSet<u16>, keep_others: bool) -> Result<(), NetError> {
        let rules = dump(|netlink| netlink.rule().get(self.family.clone()).execute()).await;
        let rules: Vec<RuleMessage> = rules.map_err(|e| rule_error(&e))?;
        let mut missing: BTreeSet<u32> = networks.iter().map(|number| mark(*number)).collect();
        for rule in rules {
            if !rule.attributes.contains(&RuleAttribute::Priority(self.priority)) {
                continue;
            }
            let rule_mark = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::FwMark(mark) => Some(*mark),
                _ => None,
            });
            let is_needed = rule_mark.is_some_and(|mark| missing.remove(&mark));
            if !is_needed && !keep_others {
                self.netlink
                    .rule()
                    .del(rule)
                    .execute()
                    .await
                    .map_err(|e| rule_error(&e))?;
            }
        }
        for mark in missing {
            let rule = self.netlink.rule().add().action(RuleAction::ToTable);
            let rule = rule.priority(self.priority).fw_mark(mark).table_id(mark);
            let added = match self.family {
                IpVersion::V4 => rule.v4().execute().await,
                IpVersion::V6 => rule.v6().execute().await,
            };
            added.map_err(|e| rule_error(&e))?;
        }
        Ok(())
    }
}

/// Returns the rules that mark a guest's packets for its private network's routing table, and put its
/// connections into the network's conntrack zone, so that equal addresses in other networks are tracked
/// separately.
///
/// For destinations outside `internal_ranges`, only the original direction gets the zone, because replies
/// from external hosts carry no zone. They match the connection by its NAT address, and get their routing
/// table from the connection's mark. `family` is `ip` or `ip6`.
pub(super) fn mark_and_zone_rules(network: u16, family: &str, internal_ranges: &[String]) -> String {
    let mut text = format!("meta mark set {}\n", mark(network));
    let mut external_match = String::new();
    for range in internal_ranges {
        text.push_str(&format!("{family} daddr {range} ct zone set {network}\n"));
        external_match.push_str(&format!("{family} daddr != {range} "));
    }
    format!("{text}{external_match}ct original zone set {network}\n")
}

/// Returns the rules that drop a guest's packets to guests of other networks, and keep packets for its own
/// subnet from leaving through any device but a tap (`hv*`) or the network's tunnel.
pub(super) fn isolation_rules(tap: &str, network: u16, family: &str, subnet: &str) -> String {
    let tunnel = layout::tunnel_device(network);
    format!(
        "oifname \"hv*\" {family} daddr != {subnet} counter name {tap}_egress drop\n\
         oifname != \"hv*\" oifname != \"{tunnel}\" {family} daddr {subnet} counter name {tap}_egress drop\n"
    )
}

/// The rule that copies the connection's mark to replies from external hosts, so that they use the private
/// network's routing table. `0x48480000` is the high half of every private network's mark.
pub(super) const RESTORE_MARK_RULE: &str =
    "iifname != \"hv*\" ct direction reply ct mark and 0xffff0000 == 0x48480000 meta mark set ct mark";

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_subnet_that_overlaps_a_host_subnet_is_rejected() {
        let host_subnet = (Ipv4Addr::new(10, 0, 0, 2), 24);
        for (subnet_address, prefix, expected) in [
            ([10, 0, 0, 0], 24, true),
            ([10, 0, 0, 8], 29, true),
            ([10, 0, 0, 0], 16, true),
            ([10, 0, 1, 0], 24, false),
            ([10, 1, 0, 0], 16, false),
        ] {
            let subnet = (Ipv4Addr::from(subnet_address), prefix);
            assert_eq!(overlaps(subnet, host_subnet), expected, "{subnet:?}");
        }
        // Every host has an address in the loopback range.
        let error = check_addresses((Ipv4Addr::new(127, 0, 0, 0), 24)).unwrap_err();
        assert!(error.to_string().contains("use other addresses"), "{error}");
    }
}
