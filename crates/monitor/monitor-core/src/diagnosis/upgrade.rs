//! Checks for unfinished upgrades and outdated builds.

use crate::checks::{BUILD_OUTDATED, NOT_FINALIZED};
use crate::facts::ClusterFacts;
use crate::finding::{Finding, format_list};

pub(super) fn check_feature_level(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let reports = facts
        .reported()
        .filter_map(|(_, node_facts)| node_facts.feature_level.as_ref());
    // Use the report of the newest build, which knows the most about the other builds.
    let Some(status) = reports.max_by_key(|status| (status.newest, status.level)) else {
        return;
    };
    let is_finalized = status.level >= status.newest;
    match status.outdated.as_slice() {
        [] if is_finalized => {}
        [] => findings.push(NOT_FINALIZED.finding(
            "",
            format!("the cluster is at feature level {}, but its machines support level {}", status.level, status.newest),
            "once you need no rollback, run `hearth cluster upgrade --finalize`",
        )),
        outdated if is_finalized => findings.push(BUILD_OUTDATED.finding(
            "",
            format!("the build of {} is older than the cluster's feature level", format_list(outdated)),
            "upgrade those machines; if the processes are gone for good, run `hearth cluster upgrade --finalize --force`",
        )),
        outdated => findings.push(NOT_FINALIZED.finding(
            "",
            format!("the upgrade has not reached {}", format_list(outdated)),
            "upgrade all machines, then run `hearth cluster upgrade --finalize`",
        )),
    }
}
