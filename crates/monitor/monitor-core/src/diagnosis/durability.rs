//! Checks of backup repositories, non-durable directories and restore drills (trial restores of a cluster).

use hearth_text::format;

use crate::checks::{
    MERGE_BLOCKED, NO_BACKUP, REPOSITORY_MISSING, RESTORE_DRILL, TARGET_UNREACHABLE, VOLATILE_DIRECTORY,
};
use crate::facts::{BackupTargetFacts, ClusterFacts};
use crate::finding::Finding;

/// How long a cluster may run without a backup before a warning. An evaluation cluster needs none on its
/// first day.
const MAX_UNPROTECTED_MS: u64 = 86_400_000;

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (machine, node_facts) in facts.reported() {
        if let Some(compute) = &node_facts.compute {
            for target in &compute.backup_targets {
                check_backup_target(&machine.name, target, findings);
            }
        }
        for agent in &node_facts.agents {
            for reason in &agent.blocked_merges {
                let cause = format!("the layers of a deleted snapshot cannot be merged: {reason}");
                let fix = "remove the cause; `hearth trash list` shows what can be purged for space. The node retries every 30 s";
                findings.push(MERGE_BLOCKED.finding(&agent.node, cause, fix));
            }
            if let Some(reason) = &agent.shared_volatility {
                let cause = format!("the shared directory is {reason}");
                let fix = "stop its VMs, move it to a permanent directory, and run `hearth config set agent.shared_dir DIRECTORY`";
                findings.push(VOLATILE_DIRECTORY.finding(&agent.node, cause, fix));
            }
        }
    }
    check_cluster_backups(facts, findings);
}

/// Reports a cluster that takes no backups, because it is a restore drill or has no backup schedule.
fn check_cluster_backups(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let is_drill = facts.reported().any(|(_, node_facts)| node_facts.drill);
    if is_drill {
        findings.push(RESTORE_DRILL.cluster_finding(
            "this cluster is a restore drill: its guests have no network, and it takes no backups",
            "end the drill with `hearth reset`; for a real recovery, restore again without --drill",
        ));
        return;
    }
    let unprotected_ms = facts
        .reported()
        .filter_map(|(_, node_facts)| node_facts.compute.as_ref())
        .find_map(|compute| compute.unprotected_ms);
    if let Some(unprotected_ms) = unprotected_ms
        && unprotected_ms >= MAX_UNPROTECTED_MS
    {
        let cause = format!(
            "no cluster backup is scheduled, and there has been none for {}",
            format::duration(unprotected_ms / 1000)
        );
        findings.push(NO_BACKUP.cluster_finding(
            cause,
            "schedule cluster backups, as docs/guides/cluster-backups.md describes",
        ));
    }
}

fn check_backup_target(node: &str, target: &BackupTargetFacts, findings: &mut Vec<Finding>) {
    let name = &target.name;
    let update_command = format!("`hearth backup target update {name} --directory DIRECTORY`");
    if let Some(reason) = &target.missing {
        let cause = format!("the repository of the backup target {name} is missing: {reason}");
        let fix = format!(
            "put it back, or give its new location with {update_command}; if it is lost, delete the target and create it again"
        );
        findings.push(REPOSITORY_MISSING.finding(node, cause, fix));
    }
    if let Some(reason) = &target.unreachable {
        let cause = format!("cannot read the backup target {name}: {reason}");
        let fix = format!("check its server, then run `hearth backup target check {name}`");
        findings.push(TARGET_UNREACHABLE.finding(node, cause, fix));
    }
    if let Some(reason) = &target.volatility {
        let cause = format!("the directory of the backup target {name} is {reason}");
        let fix = format!(
            "do not restart until Hearth has copied it to the data directory, which needs room for it; or copy it yourself and run {update_command}"
        );
        findings.push(VOLATILE_DIRECTORY.finding(node, cause, fix));
    }
}
