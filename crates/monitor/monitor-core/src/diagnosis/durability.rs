//! Checks of backup repositories, non-durable directories and restore drills (trial restores of a cluster).

use hearth_text::format;

use crate::checks::{
    BACKUP_DAMAGED, MERGE_BLOCKED, NO_BACKUP, REPOSITORY_MISSING, RESTORE_DRILL, SCRUB_FAILED,
    TARGET_UNREACHABLE, VOLATILE_DIRECTORY,
};
use crate::facts::{BackupIntegrityFacts, BackupTargetFacts, ClusterFacts};
use crate::finding::{Finding, format_list};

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
    // All servers read the same records, so the first report is enough.
    let first_server = facts
        .reported()
        .find_map(|(_, node_facts)| node_facts.compute.as_ref());
    for backups in first_server.iter().flat_map(|server| &server.backup_integrity) {
        check_backup_integrity(backups, findings);
    }
    check_cluster_backups(facts, findings);
}

fn check_backup_integrity(backups: &BackupIntegrityFacts, findings: &mut Vec<Finding>) {
    let BackupIntegrityFacts { target, project, .. } = backups;
    let (owner, list_command) = if backups.is_cluster {
        ("the cluster".to_owned(), "hearth cluster backup list".to_owned())
    } else if project.is_empty() {
        ("a foreign project".to_owned(), "hearth backup list".to_owned())
    } else {
        (
            format!("the project {project}"),
            format!("hearth --project {project} backup list"),
        )
    };
    if backups.damaged_backups > 0 {
        let count = match backups.damaged_backups {
            1 => "1 damaged backup".to_owned(),
            count => format!("{count} damaged backups"),
        };
        let mut cause = format!("{owner} has {count} on the target {target}");
        if !backups.sources.is_empty() {
            cause += &format!(", of {}", format_list(&backups.sources));
        }
        let fix = format!(
            "check the target's disks, and take new backups, which repair the data that the source still has; then delete those that `{list_command}` still shows as corrupt or cannot read"
        );
        findings.push(BACKUP_DAMAGED.cluster_finding(cause, fix).in_project(project));
    }
    if let Some(reason) = &backups.error {
        let cause = format!("cannot check the backups of {owner} on the target {target}: {reason}");
        let fix = "remove the cause; the scrub continues within an hour";
        findings.push(SCRUB_FAILED.cluster_finding(cause, fix).in_project(project));
    }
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
