//! Checks that guests can reach each other across nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::list;
use crate::Finding;
use crate::checks::{
    ADDRESS_UNREACHABLE, BALANCER_UNHEALTHY, Check, FAILS_OPEN, FORWARD_SUSPENDED, GUESTS_UNREACHABLE,
    NETWORK_DRIFT, UPLINK_DOWN,
};
use crate::facts::{ClusterFacts, NetworkProbe};

/// Checks that the agents evaluate themselves.
pub(super) const OF_AGENTS: [Check; 6] = [
    NETWORK_DRIFT,
    FAILS_OPEN,
    UPLINK_DOWN,
    ADDRESS_UNREACHABLE,
    BALANCER_UNHEALTHY,
    FORWARD_SUSPENDED,
];

/// Reports nodes whose guests cannot reach those on other nodes.
///
/// One missing reply proves nothing, because a node may have joined or left the network between two nodes'
/// probes. The reply must be missing in both directions, or twice in a row.
pub(super) fn reachability(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let mut networks = BTreeMap::<u16, Vec<(&str, &NetworkProbe)>>::new();
    for agent in facts.reported().flat_map(|(_, node_facts)| &node_facts.agents) {
        for probe in &agent.network_probes {
            networks
                .entry(probe.network)
                .or_default()
                .push((&agent.node, probe));
        }
    }
    // For each node: the peers that it cannot reach, and the names of the affected networks.
    let mut apart = BTreeMap::<&str, [BTreeSet<&str>; 2]>::new();
    for members in networks.values() {
        // A bonded interface may reply from a MAC address other than its own, so a full number of replies
        // counts as success.
        let misses = |heard: &[String], other: &NetworkProbe| {
            heard.len() + 1 < members.len() && !heard.contains(&other.mac)
        };
        for (node, own) in members {
            for (peer, theirs) in members {
                let is_confirmed = if misses(&own.heard, theirs) {
                    // The reply is missing in both directions. Blame the node with fewer replies, which is
                    // the likelier cause.
                    (own.heard.len(), node) < (theirs.heard.len(), peer)
                } else {
                    own.heard_before.is_some()
                        && theirs
                            .heard_before
                            .as_ref()
                            .is_some_and(|heard| misses(heard, own))
                };
                if own.mac != theirs.mac && misses(&theirs.heard, own) && is_confirmed {
                    let [peers, names] = apart.entry(node).or_default();
                    peers.insert(peer);
                    names.insert(&own.name);
                }
            }
        }
    }
    for (node, [peers, names]) in apart {
        findings.push(GUESTS_UNREACHABLE.finding(
            node,
            format!(
                "guests on {node} cannot reach those on {} in {}",
                list(peers),
                list(names)
            ),
            "allow UDP ports 14789 and 14790 between the nodes; if their switch filters ARP, run \
             `hearth overlay update --always-tunnel true`",
        ));
    }
}
