//! Networks of projects' own: each has a routing table, to which the marks of its packets lead. So two of them may have the
//! same addresses on one machine.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{Handle, IpVersion};
use sha2::{Digest, Sha256};

use super::error::NetError;
use super::kernel::Fact;
use super::layout::{self, mark};

/// Priorities of rules, in front of the main table's.
const FIRST_PRIORITY: u32 = 1000;
const PRIORITIES: u32 = 30_000;

fn overlap((one, prefix): layout::Subnet, (other, other_prefix): layout::Subnet) -> bool {
    let wider = prefix.min(other_prefix);
    layout::network(one, wider) == layout::network(other, wider)
}

/// Fails if the subnet overlaps one of the host's: the host's own addresses are local for every packet, also for a guest's.
pub(super) fn check_addresses(subnet: layout::Subnet) -> Result<(), NetError> {
    overlap_with_host(subnet)?.map_or(Ok(()), |overlap| {
        Err(NetError::Invalid(format!("{overlap}; use other addresses")))
    })
}

/// Describes the first of the host's subnets that overlaps `subnet`.
pub(super) fn overlap_with_host(subnet: layout::Subnet) -> Result<Option<String>, NetError> {
    let all = getifaddrs().map_err(|error| NetError::Io {
        action: "list this machine's addresses",
        source: error.into(),
    })?;
    let ipv4 = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    for one in all {
        let name = one.interface_name;
        // Guests' gateways, and the ways to their neighbours.
        if layout::is_ours(&name) {
            continue;
        }
        let (Some(address), Some(mask)) = (ipv4(one.address), ipv4(one.netmask)) else {
            continue;
        };
        let prefix = u8::try_from(mask.to_bits().count_ones()).unwrap_or(32);
        if overlap(subnet, (address, prefix)) {
            let (first, length) = subnet;
            return Ok(Some(format!(
                "{first}/{length} overlaps {address}/{prefix} of this node's `{name}`"
            )));
        }
    }
    Ok(None)
}

/// Priority of the rules of one node: several may be in one network namespace, and each cares for its own.
fn priority(node: &str) -> u32 {
    let digest = Sha256::digest(node);
    let start: [u8; 4] = digest.first_chunk().copied().unwrap_or_default();
    FIRST_PRIORITY + u32::from_be_bytes(start) % PRIORITIES
}

/// The rules that lead from marks to tables.
#[derive(Debug)]
pub(super) struct Rules {
    netlink: Handle,
    priority: u32,
    family: IpVersion,
}

fn failed(error: &rtnetlink::Error) -> NetError {
    NetError::Invalid(format!("a routing rule of a network: {error}"))
}

impl Rules {
    pub(super) fn new(netlink: Handle, node: &str) -> Self {
        Self::of_family(netlink, node, IpVersion::V4)
    }

    pub(super) fn of_family(netlink: Handle, node: &str, family: IpVersion) -> Self {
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

    /// Makes the rules those of these networks. Others stay when `keep` says that somebody may still need them.
    pub(super) async fn set(&self, networks: &BTreeSet<u16>, keep: bool) -> Result<(), NetError> {
        let rules = self.netlink.rule().get(self.family.clone()).execute();
        let rules: Vec<RuleMessage> = rules.try_collect().await.map_err(|e| failed(&e))?;
        let mut missing: BTreeSet<u32> = networks.iter().map(|number| mark(*number)).collect();
        for rule in rules {
            if !rule.attributes.contains(&RuleAttribute::Priority(self.priority)) {
                continue;
            }
            let marks = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::FwMark(mark) => Some(*mark),
                _ => None,
            });
            if !marks.is_some_and(|mark| missing.remove(&mark)) && !keep {
                self.netlink
                    .rule()
                    .del(rule)
                    .execute()
                    .await
                    .map_err(|e| failed(&e))?;
            }
        }
        for mark in missing {
            let rule = self.netlink.rule().add().action(RuleAction::ToTable);
            let rule = rule.priority(self.priority).fw_mark(mark).table_id(mark);
            let added = match self.family {
                IpVersion::V4 => rule.v4().execute().await,
                IpVersion::V6 => rule.v6().execute().await,
            };
            added.map_err(|e| failed(&e))?;
        }
        Ok(())
    }
}

/// What a guest's chains say beside because it is in such a network: what it sends finds the network's table, and
/// conversations with the same addresses in other networks are not taken for one. Answers from the outside know nothing
/// of that: they find the conversation by the address that it was given on the way out, and the table by its mark.
pub(super) fn speaks(network: u16, ip: &str, near: &[String]) -> String {
    let mut text = format!("meta mark set {}\n", mark(network));
    let mut far = String::new();
    for range in near {
        text.push_str(&format!("{ip} daddr {range} ct zone set {network}\n"));
        far.push_str(&format!("{ip} daddr != {range} "));
    }
    format!("{text}{far}ct original zone set {network}\n")
}

/// It speaks with nobody in other networks, and to the outside about nothing of its own.
pub(super) fn sends(tap: &str, network: u16, ip: &str, subnet: &str) -> String {
    let tunnel = layout::tunnel_device(network);
    format!(
        "oifname \"hv*\" {ip} daddr != {subnet} counter name {tap}_egress drop\n\
         oifname != \"hv*\" oifname != \"{tunnel}\" {ip} daddr {subnet} counter name {tap}_egress drop\n"
    )
}

/// What comes back from the outside to conversations of networks finds the way to them.
pub(super) const RETURNS: &str =
    "iifname != \"hv*\" ct direction reply ct mark and 0xffff0000 == 0x48480000 meta mark set ct mark";

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_network_with_addresses_of_the_machines_is_refused() {
        let machines = (Ipv4Addr::new(10, 0, 0, 2), 24);
        for (first, prefix, expected) in [
            ([10, 0, 0, 0], 24, true),
            ([10, 0, 0, 8], 29, true),
            ([10, 0, 0, 0], 16, true),
            ([10, 0, 1, 0], 24, false),
            ([10, 1, 0, 0], 16, false),
        ] {
            let subnet = (Ipv4Addr::from(first), prefix);
            assert_eq!(overlap(subnet, machines), expected, "{subnet:?}");
        }
        let error = check_addresses((Ipv4Addr::new(127, 0, 0, 0), 24)).unwrap_err();
        assert!(error.to_string().contains("use other addresses"), "{error}");
    }
}
