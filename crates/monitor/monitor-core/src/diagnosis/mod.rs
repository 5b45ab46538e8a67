//! The rules that turn facts into findings.

mod api_address;
mod client;
mod compute;
mod damage;
mod durability;
mod external;
mod guest_disks;
mod keys;
mod machines;
mod network;
mod node;
mod projects;
mod slow_disks;
mod stores;
mod survival;
#[cfg(test)]
mod tests;
mod upgrade;

pub use client::{diagnose_client_clock, diagnose_endpoints};

use crate::facts::ClusterFacts;
use crate::finding::Finding;

/// Returns all findings, with root causes first.
#[must_use]
pub fn diagnose(facts: &ClusterFacts) -> Vec<Finding> {
    let mut findings = vec![];
    let lost_quorum = stores::is_quorum_lost(facts);
    machines::check_reachability(facts, &mut findings);
    machines::check_clocks(facts, &mut findings);
    for (machine, node_facts) in facts.reported() {
        node::check_host(machine, node_facts, &mut findings);
        node::check_processes(machine, node_facts, lost_quorum, &mut findings);
    }
    slow_disks::check_all(facts, &mut findings);
    network::check_reachability(facts, &mut findings);
    stores::check_chainfire(facts, lost_quorum, &mut findings);
    // Everything else depends on Chainfire.
    if !lost_quorum {
        stores::check_flaredb(facts, &mut findings);
        compute::check_all(facts, &mut findings);
        projects::check_stranded_resources(facts, &mut findings);
        api_address::check_all(facts, &mut findings);
        survival::check_all(facts, &mut findings);
    }
    durability::check_all(facts, &mut findings);
    external::check_all(facts, &mut findings);
    keys::check_rotation(facts, &mut findings);
    upgrade::check_rollout(facts, &mut findings);
    upgrade::check_feature_level(facts, &mut findings);
    findings
}
