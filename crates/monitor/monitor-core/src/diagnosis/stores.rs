//! Checks of Chainfire, the cluster's metadata store, and of FlareDB, its database.
//!
//! A node is *isolated* if it lacks its address or a valid certificate. It then cannot reach the others, so
//! its view of them is ignored. A process that is *known to be down* already has a finding of its own.

use std::collections::{BTreeMap, BTreeSet};

use hearth_text::format;

use super::slow_disks::outage_fix;
use crate::checks::{
    CORRUPT, LEADERLESS_REGIONS, MEMBER_DOWN, NO_PLACEMENT_DRIVER, NO_QUORUM, NOSPACE, QUOTA, STORE_DOWN,
    UNDER_REPLICATED_REGIONS,
};
use crate::facts::{ClusterFacts, Contact, MemberFacts};
use crate::finding::{Finding, format_list};

/// Lower than the 80 % at which Chainfire refuses new resources, so that the warning comes first.
const QUOTA_WARNING_PERCENT: u64 = 70;

/// Whether at least one node tried a linearizable read and none succeeded. Stopped and isolated nodes are
/// ignored.
pub(super) fn is_quorum_lost(facts: &ClusterFacts) -> bool {
    let working_nodes = facts
        .reported()
        .filter(|(_, node_facts)| !node_facts.is_stopped() && !node_facts.is_isolated());
    let views: Vec<_> = working_nodes
        .filter_map(|(_, node_facts)| node_facts.chainfire.as_ref())
        .collect();
    !views.is_empty() && views.iter().all(|chainfire| !chainfire.quorum)
}

pub(super) fn no_quorum_finding(cause: &str, fix: &str) -> Finding {
    NO_QUORUM.cluster_finding(
        format!("Chainfire has no quorum, so sign-in and all changes fail: {cause}"),
        fix,
    )
}

/// Returns the fix for a lost quorum. It advises against a restore while a majority of members is still
/// running.
fn quorum_fix(facts: &ClusterFacts) -> String {
    let processes = facts.reported().flat_map(|(_, node_facts)| &node_facts.processes);
    let (running, stopped): (Vec<_>, Vec<_>) = processes
        .filter(|process| process.role == "chainfire")
        .partition(|process| process.health.pid.is_some());
    // Every machine that is not compute-only has a member. If the machine has not reported, its member counts
    // as down.
    let unreported_members = facts
        .machines
        .iter()
        .filter(|machine| machine.facts().is_none() && machine.roles != ["compute"]);
    let down_count = stopped.len() + unreported_members.count();
    let majority_runs = running.len() > down_count;
    let (first_step, last_resort) = if majority_runs {
        (
            "most members run, so do not restore anything",
            "check their disks, TCP port 2380 between them, and `hearth logs chainfire`",
        )
    } else {
        (
            "start a majority of the control-plane nodes with `hearth up`",
            "if they are lost for good, run `hearth cluster repair --restore-vms --rotate-keys` (docs/runbooks/lost-quorum.md)",
        )
    };
    outage_fix(facts, "chainfire", first_step, last_resort)
}

pub(super) fn check_chainfire(facts: &ClusterFacts, lost_quorum: bool, findings: &mut Vec<Finding>) {
    let mut responding: BTreeMap<&str, &MemberFacts> = BTreeMap::new();
    // A member can be in both maps, if it responds to some nodes but not to others.
    let mut observers_by_silent_voter: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (machine, node_facts) in facts.reported() {
        if node_facts.is_isolated() {
            continue;
        }
        let Some(chainfire) = &node_facts.chainfire else {
            continue;
        };
        for member in &chainfire.members {
            if member.responding {
                responding.insert(&member.name, member);
            } else if !member.learner {
                observers_by_silent_voter
                    .entry(&member.name)
                    .or_default()
                    .push(&machine.name);
            }
        }
    }

    if lost_quorum {
        let cause = match responding.len() {
            0 => "no member responds".to_owned(),
            _ => format!("the members that respond are {}", format_list(responding.keys())),
        };
        findings.push(no_quorum_finding(&cause, &quorum_fix(facts)));
    }
    for (member, observers) in &observers_by_silent_voter {
        if facts.is_known_down(member) {
            continue;
        }
        let cause = format!(
            "the Chainfire member {member} does not respond to {}",
            format_list(observers)
        );
        let first_step = "allow TCP ports 2379 and 2380 between the machines";
        let last_resort = "if the member is gone, remove it with `hearth chainfire member remove`";
        let fix = outage_fix(facts, "chainfire", first_step, last_resort);
        findings.push(MEMBER_DOWN.cluster_finding(cause, fix));
    }
    check_space(&responding, findings);
    check_corruption(&responding, findings);
}

/// Returns the names of the members that report an error containing `text`.
fn members_with_error<'a>(members: &BTreeMap<&'a str, &MemberFacts>, text: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (name, member) in members {
        if member.errors.iter().any(|error| error.contains(text)) {
            names.push(*name);
        }
    }
    names
}

/// Reports full disks, and a quota that is exceeded or nearly used up.
fn check_space(members: &BTreeMap<&str, &MemberFacts>, findings: &mut Vec<Finding>) {
    let quota_fix = "delete keys and run `hearth chainfire compact`, or raise `chainfire.quota_bytes` \
                     (docs/guides/chainfire-storage.md)";

    // Both a full disk and an exceeded quota raise the NOSPACE alarm. A full disk adds an error of its own,
    // so a member that has only the alarm is over its quota.
    let disk_full = members_with_error(members, "NOSPACE: the disk");
    let alarmed = members_with_error(members, "alarm:NOSPACE");
    let is_over_quota = alarmed.iter().any(|member| !disk_full.contains(member));
    if !disk_full.is_empty() {
        let cause = format!(
            "Chainfire refuses writes (NOSPACE): the disk of {} is full",
            format_list(&disk_full)
        );
        let fix = "free space on that disk; the alarm then clears itself";
        findings.push(NOSPACE.cluster_finding(cause, fix));
    }

    let fullest = members.values().max_by_key(|member| member.used_bytes);
    let used = fullest.map_or(0, |member| member.used_bytes);
    let quota = fullest.map_or(0, |member| member.quota_bytes);
    let is_quota_known = quota > 0;
    let usage = format!(
        "it uses {} of its quota of {}",
        format::rounded_size(used),
        format::rounded_size(quota)
    );
    if is_over_quota {
        let cause = format!("Chainfire refuses writes (NOSPACE): {usage}");
        findings.push(NOSPACE.cluster_finding(cause, quota_fix));
    } else if is_quota_known && used > quota / 100 * QUOTA_WARNING_PERCENT {
        findings.push(QUOTA.cluster_finding(
            format!("Chainfire is nearly full, and refuses new resources as soon as 80 % are used: {usage}"),
            quota_fix,
        ));
    }
}

fn check_corruption(members: &BTreeMap<&str, &MemberFacts>, findings: &mut Vec<Finding>) {
    if !members_with_error(members, "alarm:CORRUPT").is_empty() {
        findings.push(CORRUPT.cluster_finding(
            "the data of Chainfire's members differs (CORRUPT)",
            "a member that `hearth chainfire status` names rebuilds itself; otherwise see docs/guides/chainfire-storage.md",
        ));
    }
}

/// Whether every placement driver (FlareDB's coordinator) that could be the leader has reported. That cannot
/// be assumed if the node that gathered the facts did not query the others, or cannot reach them.
fn has_all_placement_driver_reports(facts: &ClusterFacts) -> bool {
    if facts.local_only || facts.observer_is_isolated() {
        return false;
    }
    // An unmonitored machine runs its services, but its monitor does not respond.
    let any_unmonitored = facts
        .machines
        .iter()
        .any(|machine| matches!(machine.contact, Contact::Unmonitored(_)));
    let any_probe_failed = facts
        .reported()
        .flat_map(|(_, node_facts)| &node_facts.failed_probes)
        .any(|(role, _)| role == "flaredb-pd");
    !any_unmonitored && !any_probe_failed
}

pub(super) fn check_flaredb(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // Only the node with the leading placement driver reports FlareDB's state.
    let leader_report = facts
        .reported()
        .find_map(|(_, node_facts)| node_facts.flaredb.as_ref());
    let Some(database) = leader_report else {
        // The lack of a report proves nothing if the leader may be on a node that did not report.
        let is_any_driver_ready = facts
            .reported()
            .any(|(_, node_facts)| node_facts.is_ready("flaredb-pd"));
        if has_all_placement_driver_reports(facts) && is_any_driver_ready {
            findings.push(NO_PLACEMENT_DRIVER.cluster_finding(
                "no placement driver is the leader, so databases are unavailable",
                "an election takes some seconds; if this lasts, see `hearth logs flaredb-pd`",
            ));
        }
        return;
    };

    let down: BTreeSet<_> = database.down_stores.iter().collect();
    for store in down.into_iter().filter(|store| !facts.is_known_down(store)) {
        let cause = format!("the FlareDB store {store} sends no heartbeats");
        let last_resort = format!(
            "if it is gone or has lost its data, run `hearth db store drain {store}`, then \
             `hearth db store remove {store}`"
        );
        let fix = outage_fix(facts, "flaredb-server", "start it", &last_resort);
        findings.push(STORE_DOWN.cluster_finding(cause, fix));
    }
    if database.leaderless_regions > 0 {
        let cause = format!(
            "{} of {} FlareDB regions have no leader, so their keys are unavailable",
            database.leaderless_regions, database.regions
        );
        let first_step = "start the stores that `hearth db status` shows as down";
        let last_resort =
            "if their data is lost, run `hearth db recover` (docs/runbooks/lost-database-replicas.md)";
        let fix = outage_fix(facts, "flaredb-server", first_step, last_resort);
        findings.push(LEADERLESS_REGIONS.cluster_finding(cause, fix));
    }
    if database.under_replicated_regions > 0 {
        findings.push(UNDER_REPLICATED_REGIONS.cluster_finding(
            format!(
                "{} of {} FlareDB regions have too few replicas, so losing a node can make them unavailable or lose data",
                database.under_replicated_regions, database.regions
            ),
            "keep all control-plane nodes running until they are replicated; if `hearth db status --regions` shows no \
             progress, start or drain the stores that are down, or see `hearth logs flaredb-server`",
        ));
    }
}
