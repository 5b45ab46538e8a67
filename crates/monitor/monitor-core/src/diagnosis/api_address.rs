//! Checks that a node holds the API's floating address, and that every control-plane node can take it over.

use std::collections::BTreeSet;

use crate::checks::{API_ADDRESS_DOWN, API_ADDRESS_PARTIAL};
use crate::facts::{ClusterFacts, Contact};
use crate::finding::{Finding, format_list};

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // A node that was not asked, or whose monitor is down, may be the holder.
    let mut contacts = facts.machines.iter().map(|machine| &machine.contact);
    if facts.local_only || contacts.any(|contact| matches!(contact, Contact::Unmonitored(_))) {
        return;
    }
    let reports = facts.reported().filter_map(|(_, node)| node.api_address.as_ref());
    let addresses: BTreeSet<&str> = reports.map(|report| report.address.as_str()).collect();
    for address in addresses {
        check_address(facts, address, findings);
    }
}

fn check_address(facts: &ClusterFacts, address: &str, findings: &mut Vec<Finding>) {
    let mut is_held = false;
    let mut problems = Vec::new();
    let mut nodes_without_it = Vec::new();
    for (machine, node) in facts.reported() {
        match &node.api_address {
            Some(report) if report.address == address => {
                is_held |= report.is_held;
                if let Some(problem) = &report.problem {
                    problems.push(format!("; on {}: {problem}", machine.name));
                }
            }
            _ if node.processes.iter().any(|process| process.role == "api") => {
                nodes_without_it.push(&machine.name);
            }
            _ => {}
        }
    }
    if !is_held {
        let cause = format!("no node holds the API's address {address}{}", problems.concat());
        let fix = "it moves within 20 seconds; otherwise remove the cause, which `hearth logs api` shows";
        findings.push(API_ADDRESS_DOWN.cluster_finding(cause, fix));
    }
    if !nodes_without_it.is_empty() {
        let cause = format!(
            "the API's address {address} cannot move to {}",
            format_list(nodes_without_it)
        );
        let fix = format!("run `hearth config set public.address {address} --restart` there");
        findings.push(API_ADDRESS_PARTIAL.cluster_finding(cause, fix));
    }
}
