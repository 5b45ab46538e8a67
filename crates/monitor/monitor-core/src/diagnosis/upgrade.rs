//! Checks for unfinished upgrades and outdated builds. Finalizing an upgrade raises the cluster's feature
//! level to that of the new build, and rules out a rollback.

use crate::checks::{BUILD_OUTDATED, NOT_FINALIZED, ROLLOUT_FAILED};
use crate::facts::ClusterFacts;
use crate::finding::{Finding, format_list};

pub(super) fn check_rollout(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let mut reports = facts
        .reported()
        .filter_map(|(_, node)| node.failed_rollout.as_ref());
    if let Some(failure) = reports.next() {
        let fix = format!(
            "{}; `hearth cluster rollout cancel` dismisses this finding",
            failure.hint
        );
        findings.push(ROLLOUT_FAILED.cluster_finding(&failure.message, fix));
    }
}

pub(super) fn check_feature_level(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let reports = facts
        .reported()
        .filter_map(|(_, node_facts)| node_facts.feature_level.as_ref());
    // Use the report of the newest build, which knows the most about the other builds.
    let Some(status) = reports.max_by_key(|status| (status.newest, status.level)) else {
        return;
    };
    let is_finalized = status.level >= status.newest;
    let has_outdated_builds = !status.outdated.is_empty();
    let outdated = format_list(&status.outdated);
    match (is_finalized, has_outdated_builds) {
        (true, false) => {}
        (true, true) => {
            let cause = format!("the build of {outdated} is older than the cluster's feature level");
            let fix = "upgrade those machines; if the processes are gone for good, run `hearth cluster upgrade --finalize --force`";
            findings.push(BUILD_OUTDATED.cluster_finding(cause, fix));
        }
        (false, false) => {
            let cause = format!(
                "the cluster is at feature level {}, but its machines support level {}",
                status.level, status.newest
            );
            let fix = "once you need no rollback, run `hearth cluster upgrade --finalize`";
            findings.push(NOT_FINALIZED.cluster_finding(cause, fix));
        }
        (false, true) => {
            let cause = format!("the upgrade has not reached {outdated}");
            let fix = "upgrade all machines, then run `hearth cluster upgrade --finalize`";
            findings.push(NOT_FINALIZED.cluster_finding(cause, fix));
        }
    }
}
