//! Derives alerts from the result of a health check, and determines which alerts that check could not have
//! seen.

use std::collections::BTreeMap;

use super::{Alert, HA_RESTART, JOB_FAILED, Status};
use crate::checks::{
    BACKUP_FAILED, CHECK_FAILED, DIRECTORY_UNREACHABLE, NO_QUORUM, NODE_DOWN, NODE_UNMONITORED, PROCESS_DOWN,
    PROCESS_NOT_READY,
};
use crate::facts::{ClusterFacts, FailedJob, HaRestart, NodeFacts};
use crate::{Finding, Severity};

/// Maximum number of findings whose causes an alert lists.
const MAX_CAUSES: usize = 10;
const MAX_LINE_CHARS: usize = 500;

/// Truncates `text` and replaces its control characters. Causes quote user input, which must not be able to
/// inject lines.
fn sanitize_line(text: &str) -> String {
    text.chars()
        .take(MAX_LINE_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Returns the alerts by ID, each with its number of findings. An event counts as one finding.
pub(super) fn alerts(facts: &ClusterFacts, findings: &[Finding]) -> BTreeMap<String, (Alert, usize)> {
    let mut by_id = BTreeMap::new();
    for finding in findings {
        let id = format!("{}/{}/{}", finding.check, finding.node, finding.project);
        let (alert, count) = by_id
            .entry(id.clone())
            .or_insert_with(|| (finding_alert(id, finding, facts.now_ms), 0));
        *count += 1;
        // A new alert already contains the first cause. Each further finding adds a line, up to the limit.
        if (2..=MAX_CAUSES).contains(count) {
            alert.cause = format!("{}\n{}", alert.cause, sanitize_line(&finding.cause));
        } else if *count == MAX_CAUSES + 1 {
            alert.cause.push_str("\n`hearth status` lists more");
        }
    }

    for compute in facts
        .reported()
        .filter_map(|(_, node_facts)| node_facts.compute.as_ref())
    {
        let failed_jobs = compute.failed_jobs.iter().map(failed_job_alert);
        let ha_restarts = compute.ha_restarts.iter().map(ha_restart_alert);
        for event in failed_jobs.chain(ha_restarts) {
            by_id.insert(event.id.clone(), (event, 1));
        }
    }
    by_id
}

fn finding_alert(id: String, finding: &Finding, started_ms: u64) -> Alert {
    Alert {
        id,
        status: Status::Firing,
        check: finding.check.clone(),
        severity: finding.severity,
        node: finding.node.clone(),
        project: finding.project.clone(),
        cause: sanitize_line(&finding.cause),
        fix: sanitize_line(&finding.fix),
        started_ms,
    }
}

fn failed_job_alert(job: &FailedJob) -> Alert {
    let scope = if job.project.is_empty() {
        "--cluster".to_owned()
    } else {
        format!("--project {}", job.project)
    };
    Alert {
        id: format!("{JOB_FAILED}/{}/{}", job.project, job.kind),
        status: Status::Firing,
        check: JOB_FAILED.to_owned(),
        severity: Severity::Warning,
        node: String::new(),
        project: job.project.clone(),
        cause: sanitize_line(&format!(
            "the operation {} ({} of {}) failed: {}",
            job.operation, job.kind, job.subject, job.error
        )),
        fix: format!("remove the cause and repeat it; `hearth op list {scope}` shows whether others failed"),
        started_ms: job.at_ms,
    }
}

fn ha_restart_alert(restart: &HaRestart) -> Alert {
    let HaRestart {
        project,
        vm,
        from,
        to,
        ..
    } = restart;
    let (status, state) = if restart.running {
        (Status::Resolved, "runs again")
    } else if restart.stopped {
        (Status::Resolved, "was since stopped or deleted")
    } else {
        (Status::Firing, "is being restarted")
    };
    let replica = restart
        .replica_age_s
        .map(|age_s| format!(", from a replica that was {age_s} s old"))
        .unwrap_or_default();
    Alert {
        id: format!("{HA_RESTART}/{project}/{vm}"),
        status,
        check: HA_RESTART.to_owned(),
        severity: Severity::Critical,
        node: from.clone(),
        project: project.clone(),
        cause: format!("{from} was lost, and the VM {project}/{vm} {state} on {to}{replica}"),
        fix: format!("`hearth vm show {vm} --project {project}` shows its state"),
        started_ms: restart.at_ms,
    }
}

/// Whether an outage hides the alert's source, so that the alert's absence does not prove that it is
/// resolved.
pub(super) fn is_hidden(alert: &Alert, facts: &ClusterFacts) -> bool {
    let is_masked_by_running_backup =
        alert.check == BACKUP_FAILED.name && is_backing_up(&alert.project, facts);
    !has_facts_for(alert, facts) || is_masked_by_running_backup
}

/// Whether `facts` contain everything that the alert's check needs in order to report the alert again.
fn has_facts_for(alert: &Alert, facts: &ClusterFacts) -> bool {
    let any_node =
        |predicate: fn(&NodeFacts) -> bool| facts.reported().any(|(_, node_facts)| predicate(node_facts));
    // The source is the alert's own node, or any node if the alert names no known machine.
    let machine = facts.machines.iter().find(|machine| machine.name == alert.node);
    let source_node = |predicate: fn(&NodeFacts) -> bool| match machine {
        Some(machine) => machine.facts().is_some_and(predicate),
        None => any_node(predicate),
    };
    let has_quorum = any_node(sees_quorum);
    let has_source_reported = source_node(|_| true);

    let check = alert.check.as_str();
    if [NODE_DOWN.name, NODE_UNMONITORED.name, PROCESS_DOWN.name].contains(&check) {
        has_source_reported
    } else if [NO_QUORUM.name, PROCESS_NOT_READY.name, CHECK_FAILED.name].contains(&check) {
        has_quorum && has_source_reported
    } else if check.starts_with("dns-") {
        source_node(|node_facts| node_facts.dns.is_some())
    } else if check.starts_with("flaredb-") {
        has_quorum && any_node(|node_facts| node_facts.flaredb.is_some())
    } else if check == DIRECTORY_UNREACHABLE.name {
        source_node(|node_facts| node_facts.failing_directories.is_some())
    } else {
        // Any other check may depend on the compute facts, or on any report of the source node.
        has_quorum && any_node(|node_facts| node_facts.compute.is_some()) && source_node(has_all_reports)
    }
}

fn sees_quorum(node: &NodeFacts) -> bool {
    node.chainfire.as_ref().is_some_and(|chainfire| chainfire.quorum)
}

/// Whether a backup schedule of `project` is running. A schedule reports no error during a run, which would
/// otherwise resolve its alert.
fn is_backing_up(project: &str, facts: &ClusterFacts) -> bool {
    let mut schedules = facts
        .reported()
        .flat_map(|(_, node_facts)| &node_facts.compute)
        .flat_map(|compute| &compute.backups);
    // A schedule is named `PROJECT/NAME`.
    schedules.any(|schedule| schedule.running && schedule.name.split('/').next() == Some(project))
}

/// Whether all of the node's roles that contribute facts are ready and have reported.
fn has_all_reports(node: &NodeFacts) -> bool {
    let reporters = ["aegis", "agent", "guard", "plasmavmc"];
    let are_reporters_ready = node
        .processes
        .iter()
        .filter(|process| reporters.contains(&process.role.as_str()))
        .all(|process| process.health.ready);
    node.failed_probes.is_empty() && are_reporters_ready
}
