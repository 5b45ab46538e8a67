//! Checks of what the cluster can survive, and of what a lost machine has left behind.

use std::collections::BTreeMap;

use crate::checks::{ISSUER_BOUND, NODE_REMOVAL, TWO_VOTERS, VMS_LOST};
use crate::facts::{AbandonedNode, ClusterFacts, Machine};
use crate::finding::{Finding, format_list};

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    check_voters(facts, findings);
    check_issuer(facts, findings);
    let Some(server) = facts
        .reported()
        .find_map(|(_, node_facts)| node_facts.compute.as_ref())
    else {
        return;
    };
    for node in &server.abandoned_nodes {
        check_abandoned_node(facts, node, findings);
    }
    for removal in &server.removals {
        let node = &removal.node;
        let (cause, fix) = match (removal.failed, removal.detail.as_str()) {
            (true, detail) => (
                format!("the removal of {node} has failed: {detail}"),
                format!(
                    "run `hearth node remove {node}` again, or keep the node with `hearth node uncordon {node}`"
                ),
            ),
            (false, "") => (
                format!("{node} is being removed"),
                format!("`hearth node remove {node}` follows it"),
            ),
            (false, detail) => (
                format!("{node} is being removed: {detail}"),
                format!("`hearth node remove {node}` follows it"),
            ),
        };
        findings.push(NODE_REMOVAL.finding(node, cause, fix));
    }
}

fn is_voter(machine: &Machine) -> bool {
    machine.roles != ["compute"]
}

/// A quorum of two is both, so two voters fail twice as often as one.
fn check_voters(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let voters: Vec<&Machine> = facts
        .machines
        .iter()
        .filter(|machine| is_voter(machine))
        .collect();
    if voters.len() == 2 {
        let names = voters.iter().map(|machine| &machine.name);
        findings.push(TWO_VOTERS.cluster_finding(
            format!("the cluster has two voters ({}), and stops if either fails", format_list(names)),
            "join a third control-plane node, or a small witness with `hearth node token create --roles witness`",
        ));
    }
}

/// Without a public name, the issuer is the address of the cluster's first machine.
fn check_issuer(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let issuers = facts.reported().filter(|(machine, _)| is_voter(machine));
    let Some(address) = issuers
        .filter_map(|(_, node_facts)| node_facts.issuer_address.as_ref())
        .next()
    else {
        return;
    };
    let owner = facts.machines.iter().find(|machine| machine.address == *address);
    let voter_count = facts.machines.iter().filter(|machine| is_voter(machine)).count();
    let cause = match owner {
        Some(_) if voter_count == 1 => return,
        None if facts.local_only => return,
        Some(owner) => format!(
            "the token issuer is the address of {}, so applications cannot sign users in without that machine",
            owner.name
        ),
        None => format!(
            "the token issuer is {address}, which no machine has, so applications cannot sign users in"
        ),
    };
    let fix = "run `hearth config set public.address UNUSED_ADDRESS --restart` on each control-plane node, or give the cluster a name (docs/guides/api.md)";
    findings.push(ISSUER_BOUND.cluster_finding(cause, fix));
}

fn check_abandoned_node(facts: &ClusterFacts, abandoned: &AbandonedNode, findings: &mut Vec<Finding>) {
    let node = &abandoned.node;
    // The simulated nodes of a single machine, which has no address, are no machines either.
    let is_multi_machine = facts.machines.iter().any(|machine| !machine.address.is_empty());
    let has_no_machine = facts.machines.iter().all(|machine| machine.name != *node);
    let was_removed = abandoned.removed || (is_multi_machine && has_no_machine && !facts.local_only);
    if !was_removed {
        return;
    }
    let mut by_project: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (kind, names) in [("VM", &abandoned.vms), ("volume", &abandoned.volumes)] {
        for name in names {
            let project = name.split_once('/').map_or("", |(project, _)| project);
            by_project
                .entry(project)
                .or_default()
                .push(format!("{kind} {name}"));
        }
    }
    for (project, names) in by_project {
        let cause = format!(
            "these were lost with the removed node {node}: {}",
            format_list(&names)
        );
        let fix = format!(
            "`hearth node remove {node} --restore-vms` brings back the VMs that have a replica or a backup; delete the rest"
        );
        findings.push(VMS_LOST.finding(node, cause, fix).in_project(project));
    }
}
