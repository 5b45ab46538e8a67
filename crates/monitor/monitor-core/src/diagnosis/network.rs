//! Checks that guests can reach each other across nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::checks::{
    ADDRESS_UNREACHABLE, BALANCER_UNHEALTHY, Check, FAILS_OPEN, FORWARD_SUSPENDED, GUESTS_UNREACHABLE,
    NETWORK_DRIFT, UPLINK_DOWN,
};
use crate::facts::{ClusterFacts, NetworkProbe};
use crate::finding::{Finding, format_list};

/// Checks that the agents evaluate themselves.
pub(super) const AGENT_CHECKS: [Check; 6] = [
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
pub(super) fn check_reachability(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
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
    let mut unreachable_by_node = BTreeMap::<&str, [BTreeSet<&str>; 2]>::new();
    for members in networks.values() {
        // A bonded interface may reply from a MAC address other than its own, so a full number of replies
        // counts as success.
        let lacks_reply = |replies: &[String], other: &NetworkProbe| {
            replies.len() + 1 < members.len() && !replies.contains(&other.mac)
        };
        for (node, node_probe) in members {
            for (peer, peer_probe) in members {
                let is_confirmed = if lacks_reply(&node_probe.replies, peer_probe) {
                    // The reply is missing in both directions. Blame the node with fewer replies, which is
                    // the likelier cause.
                    (node_probe.replies.len(), node) < (peer_probe.replies.len(), peer)
                } else {
                    node_probe.previous_replies.is_some()
                        && peer_probe
                            .previous_replies
                            .as_ref()
                            .is_some_and(|replies| lacks_reply(replies, node_probe))
                };
                if node_probe.mac != peer_probe.mac
                    && lacks_reply(&peer_probe.replies, node_probe)
                    && is_confirmed
                {
                    let [peers, names] = unreachable_by_node.entry(node).or_default();
                    peers.insert(peer);
                    names.insert(&node_probe.name);
                }
            }
        }
    }
    for (node, [peers, names]) in unreachable_by_node {
        findings.push(GUESTS_UNREACHABLE.finding(
            node,
            format!(
                "guests on {node} cannot reach those on {} in {}",
                format_list(peers),
                format_list(names)
            ),
            "allow UDP ports 14789 and 14790 between the nodes; if their switch filters ARP, run \
             `hearth overlay update --always-tunnel true`",
        ));
    }
}
