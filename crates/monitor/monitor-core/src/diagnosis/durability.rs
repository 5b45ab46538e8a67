//! Checks of backup repositories, non-durable directories and restore drills.

use crate::Finding;
use crate::checks::{
    MERGE_BLOCKED, NO_BACKUP, REPOSITORY_MISSING, RESTORE_DRILL, TARGET_UNREACHABLE, VOLATILE_DIRECTORY,
};
use crate::facts::{BackupTargetFacts, ClusterFacts};

/// How long a cluster may run without a backup before a warning. An evaluation cluster needs none on its
/// first day.
const UNPROTECTED_MS: u64 = 86_400_000;

pub(super) fn all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (machine, own) in facts.reported() {
        for target in own.compute.iter().flat_map(|compute| &compute.backup_targets) {
            backup_target(&machine.name, target, findings);
        }
        for agent in &own.agents {
            for cause in &agent.blocked_merges {
                let cause = format!("the layers of a deleted snapshot cannot be merged: {cause}");
                let fix = "remove the cause; `hearth trash list` shows what can be purged for space. The node retries every 30 s";
                findings.push(MERGE_BLOCKED.finding(&agent.node, cause, fix));
            }
            if let Some(why) = &agent.shared_volatility {
                let fix = "stop its VMs, move it to a permanent directory, and run `hearth config set agent.shared_dir DIRECTORY`";
                findings.push(VOLATILE_DIRECTORY.finding(
                    &agent.node,
                    format!("the shared directory is {why}"),
                    fix,
                ));
            }
        }
    }
    if facts.reported().any(|(_, own)| own.drill) {
        findings.push(RESTORE_DRILL.finding(
            "",
            "this cluster is a restore drill: its guests have no network, and it takes no backups",
            "end the drill with `hearth reset`; for a real recovery, restore again without --drill",
        ));
    } else if let Some(ms) = facts
        .reported()
        .find_map(|(_, own)| own.compute.as_ref()?.unprotected_ms)
        && ms >= UNPROTECTED_MS
    {
        let cause = format!(
            "no cluster backup is scheduled, and there has been none for {}",
            super::duration(ms / 1000)
        );
        findings.push(NO_BACKUP.finding(
            "",
            cause,
            "schedule cluster backups, as docs/guides/cluster-backups.md describes",
        ));
    }
}

fn backup_target(node: &str, target: &BackupTargetFacts, findings: &mut Vec<Finding>) {
    let name = &target.name;
    let update = format!("`hearth backup target update {name} --directory DIRECTORY`");
    if let Some(why) = &target.missing {
        let cause = format!("the repository of the backup target {name} is missing: {why}");
        let fix = format!(
            "put it back, or give its new location with {update}; if it is lost, delete the target and create it again"
        );
        findings.push(REPOSITORY_MISSING.finding(node, cause, fix));
    }
    if let Some(why) = &target.unreachable {
        let cause = format!("cannot read the backup target {name}: {why}");
        let fix = format!("check its server, then run `hearth backup target check {name}`");
        findings.push(TARGET_UNREACHABLE.finding(node, cause, fix));
    }
    if let Some(why) = &target.volatility {
        let cause = format!("the directory of the backup target {name} is {why}");
        let fix = format!(
            "do not restart until Hearth has copied it to the data directory, which needs room for it; or copy it yourself and run {update}"
        );
        findings.push(VOLATILE_DIRECTORY.finding(node, cause, fix));
    }
}
