//! The rules that turn facts into findings.

mod client;
mod compute;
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
#[cfg(test)]
mod tests;
mod upgrade;

pub use client::{diagnose_client_clock, diagnose_endpoints};

use crate::Finding;
use crate::facts::ClusterFacts;

/// Maximum number of names listed in one finding.
const MAX_NAMES: usize = 10;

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
    }
    durability::check_all(facts, &mut findings);
    external::check_all(facts, &mut findings);
    keys::check_rotation(facts, &mut findings);
    upgrade::check_feature_level(facts, &mut findings);
    findings
}

/// Formats names as `a, b, c and 7 more`.
fn format_list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    let names: Vec<T> = names.into_iter().collect();
    let listed: Vec<&str> = names.iter().take(MAX_NAMES).map(AsRef::as_ref).collect();
    match names.len() - listed.len() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", (seconds + 30) / 60),
        7200..172_800 => format!("{} h", (seconds + 1800) / 3600),
        _ => format!("{} days", seconds.saturating_add(43_200) / 86_400),
    }
}

fn format_size(bytes: u64) -> String {
    if bytes >= 10 << 30 {
        format!("{} GiB", bytes >> 30)
    } else {
        format!("{} MiB", bytes >> 20)
    }
}

/// Whether `process` is known not to be ready or its machine is unreachable, in which case another finding
/// already reports the cause. `process` may have the suffix `-NODE`.
fn is_known_down(facts: &ClusterFacts, process: &str) -> bool {
    facts.machines.iter().any(|machine| {
        let local_name = process.strip_suffix(&format!("-{}", machine.name));
        match machine.facts() {
            None => local_name.is_some() && matches!(machine.contact, crate::facts::Contact::Unreachable(_)),
            Some(node_facts) => node_facts.processes.iter().any(|candidate| {
                let name = candidate.health.name.as_str();
                !candidate.health.ready && (name == process || Some(name) == local_name)
            }),
        }
    })
}
