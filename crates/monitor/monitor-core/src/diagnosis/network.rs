//! Checks that guests can reach each other across nodes.
//!
//! Each node probes each of its guest networks, and reports the MAC addresses of the nodes that replied.

use std::collections::{BTreeMap, BTreeSet};

use crate::checks::{
    ADDRESS_UNREACHABLE, BALANCER_UNHEALTHY, Check, FAILS_OPEN, FORWARD_SUSPENDED, GUESTS_UNREACHABLE,
    NETWORK_DRIFT, UPLINK_DOWN,
};
use crate::facts::{ClusterFacts, NetworkProbe};
use crate::finding::{Finding, format_list};

/// Network checks that the node agents evaluate themselves. The monitor only passes their findings on.
pub(super) const AGENT_CHECKS: [Check; 6] = [
    NETWORK_DRIFT,
    FAILS_OPEN,
    UPLINK_DOWN,
    ADDRESS_UNREACHABLE,
    BALANCER_UNHEALTHY,
    FORWARD_SUSPENDED,
];

/// The peers that one node cannot reach, and the names of the affected networks.
#[derive(Default)]
struct Unreachable<'a> {
    peers: BTreeSet<&'a str>,
    networks: BTreeSet<&'a str>,
}

/// Reports nodes whose guests cannot reach those on other nodes.
pub(super) fn check_reachability(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // For each network number, the nodes in that network with their probes.
    let mut networks = BTreeMap::<u16, Vec<(&str, &NetworkProbe)>>::new();
    for agent in facts.reported().flat_map(|(_, node_facts)| &node_facts.agents) {
        for probe in &agent.network_probes {
            networks
                .entry(probe.network)
                .or_default()
                .push((&agent.node, probe));
        }
    }

    let mut unreachable_by_node = BTreeMap::<&str, Unreachable<'_>>::new();
    for members in networks.values() {
        for (node, node_probe) in members {
            for (peer, peer_probe) in members {
                if is_cut_off(node, node_probe, peer, peer_probe, members.len()) {
                    let unreachable = unreachable_by_node.entry(node).or_default();
                    unreachable.peers.insert(peer);
                    unreachable.networks.insert(&node_probe.name);
                }
            }
        }
    }

    for (node, unreachable) in unreachable_by_node {
        findings.push(GUESTS_UNREACHABLE.finding(
            node,
            format!(
                "guests on {node} cannot reach those on {} in {}",
                format_list(unreachable.peers),
                format_list(unreachable.networks)
            ),
            "allow UDP ports 14789 and 14790 between the nodes; if their switch filters ARP, run \
             `hearth overlay update --always-tunnel true`",
        ));
    }
}

/// Whether to report that `node` cannot reach `peer`, in a network of `member_count` nodes. The evidence is
/// that the peer's probe got no reply from `node`.
///
/// One missing reply proves nothing, because a node may have joined or left the network between two nodes'
/// probes. The reply must be missing in both directions, or twice in a row.
fn is_cut_off(
    node: &str,
    node_probe: &NetworkProbe,
    peer: &str,
    peer_probe: &NetworkProbe,
    member_count: usize,
) -> bool {
    // A bonded interface may reply from a MAC address other than its own. A reply therefore counts as missing
    // only if there are also too few replies in total.
    let lacks_reply_from = |replies: &[String], sender: &NetworkProbe| {
        let other_members = member_count - 1;
        replies.len() < other_members && !replies.contains(&sender.mac)
    };
    let is_same_node = node_probe.mac == peer_probe.mac;
    let peer_lacks_reply = lacks_reply_from(&peer_probe.replies, node_probe);
    if is_same_node || !peer_lacks_reply {
        return false;
    }

    let node_lacks_reply = lacks_reply_from(&node_probe.replies, peer_probe);
    if node_lacks_reply {
        // The reply is missing in both directions, but only one of the two nodes is reported. The node with
        // fewer replies is the likelier cause, and the name breaks a tie.
        return (node_probe.replies.len(), node) < (peer_probe.replies.len(), peer);
    }

    // The reply is missing in one direction, which is reported only if the previous probe lacked it too.
    // That probe counts only if both nodes were in the network then.
    match (&node_probe.previous_replies, &peer_probe.previous_replies) {
        (Some(_), Some(peer_replies)) => lacks_reply_from(peer_replies, node_probe),
        _ => false,
    }
}
