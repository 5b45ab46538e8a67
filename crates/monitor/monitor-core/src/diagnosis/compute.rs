//! Checks of compute nodes, images, volumes, VMs and backup schedules.
//!
//! A *server* is the PlasmaVMC server of a control-plane node, and an *agent* runs the VMs of a compute node.
//! Projects' resources are named `PROJECT/NAME`. An *orphan* is a resource that is in no project, because it
//! was created after the backup from which the cluster was restored.

use std::collections::{BTreeMap, BTreeSet};

use hearth_text::format;

use crate::checks::{
    AGENT_DISCONNECTED, BACKUP_FAILED, BACKUP_OVERDUE, CHECK_FAILED, FENCING_LEASE, HYPERVISOR_UNAVAILABLE,
    IMAGE_MISSING, IMAGE_UNDER_REPLICATED, ORPHANS, VM_FAILED, VOLUME_MISSING,
};
use crate::facts::{AgentFacts, BackupFacts, ClusterFacts, ComputeFacts, NodeFacts};
use crate::finding::{Finding, format_list};

/// How long after its deadline a backup counts as overdue, unless its schedule says otherwise.
const BACKUP_GRACE_MS: u64 = 15 * 60_000;
/// The node name of a finding that concerns no single node.
const NO_NODE: &str = "";

/// Returns the project in `PROJECT/NAME`. It is empty for a resource of the cluster, whose name has no slash.
fn project_of(qualified_name: &str) -> &str {
    qualified_name.split_once('/').map_or("", |(project, _)| project)
}

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (machine, node_facts) in facts.reported() {
        for (role, reason) in &node_facts.failed_probes {
            let fix = format!("see `hearth logs {role} --node {}`", machine.name);
            findings.push(CHECK_FAILED.finding(&machine.name, format!("cannot check {role}: {reason}"), fix));
        }
        for agent in &node_facts.agents {
            check_hypervisors(agent, findings);
        }
        // A node that lacks its address or a valid certificate is isolated, and cannot hold a lease in
        // Chainfire. Another check reports that cause.
        if !node_facts.is_isolated() {
            check_fencing_agents(node_facts, findings);
        }
    }

    let servers: Vec<_> = facts
        .reported()
        .filter_map(|(_, node_facts)| node_facts.compute.as_ref())
        .collect();
    check_orphans(facts, &servers, findings);
    // Each server has its own image files. For everything else, all servers read the same records, so the
    // first report is enough.
    let Some(first_server) = servers.first() else {
        return;
    };
    check_agent_connections(facts, first_server, findings);
    check_lost_images(&servers, findings);
    check_image_replication(&servers, findings);
    check_volume_files(facts, first_server, findings);
    super::guest_disks::check_all(facts, first_server, findings);
    findings.extend(first_server.damaged_copies.iter().map(super::damage::finding));
    check_failed_vms(first_server, findings);
    for schedule in &first_server.backups {
        check_backup_schedule(schedule, facts.now_ms, findings);
    }
}

fn check_hypervisors(agent: &AgentFacts, findings: &mut Vec<Finding>) {
    for (name, reason) in &agent.unavailable_hypervisors {
        let cause = format!("the node does not offer `{name}`: {reason}");
        let fix = format!(
            "remove the cause and restart the agent, or remove `hypervisors.{name}` from its configuration"
        );
        findings.push(HYPERVISOR_UNAVAILABLE.finding(&agent.node, cause, fix));
    }
}

/// Reports the fencing agents ("guards") that have no lease or whose node is fenced.
fn check_fencing_agents(node_facts: &NodeFacts, findings: &mut Vec<Finding>) {
    for guard in &node_facts.guards {
        if guard.lease_held && !guard.fenced {
            continue;
        }
        let cause = if guard.fenced {
            "the node is fenced, and its HA guests may run elsewhere".to_owned()
        } else {
            format!(
                "the fencing agent has no lease, so HA guests cannot run here: {}",
                guard.reason
            )
        };
        let fix = "restore the node's connection to Chainfire; it then takes a new lease by itself";
        findings.push(FENCING_LEASE.finding(&guard.node, cause, fix));
    }
}

fn check_orphans(facts: &ClusterFacts, servers: &[&ComputeFacts], findings: &mut Vec<Finding>) {
    let databases = facts
        .reported()
        .find_map(|(_, node_facts)| node_facts.flaredb.as_ref());
    let orphaned_vms_and_volumes = servers.first().map_or(0, |first| first.orphans);
    let orphaned_databases = databases.map_or(0, |flaredb| flaredb.orphans);
    let orphans = orphaned_vms_and_volumes + orphaned_databases;
    if orphans > 0 {
        findings.push(ORPHANS.cluster_finding(
            format!(
                "VMs, volumes or databases that are newer than a restored backup and in no project: {orphans}"
            ),
            "`hearth orphan list` shows them; adopt or delete each",
        ));
    }
}

fn check_agent_connections(facts: &ClusterFacts, compute: &ComputeFacts, findings: &mut Vec<Finding>) {
    for node in &compute.disconnected_nodes {
        let is_already_reported = facts.is_known_down(&format!("agent-{node}"));
        if is_already_reported {
            continue;
        }
        let cause = format!(
            "the agent of {node} is not connected to the control plane, so its VMs cannot be managed"
        );
        let fix =
            format!("see `hearth logs agent-{node}`; if the node is gone, run `hearth node cordon {node}`");
        findings.push(AGENT_DISCONNECTED.finding(node, cause, fix));
    }
}

fn check_failed_vms(compute: &ComputeFacts, findings: &mut Vec<Finding>) {
    for vm in &compute.failed_vms {
        let (project, name) = vm.name.split_once('/').unwrap_or_default();
        let cause = format!("the VM {} has failed: {}", vm.name, vm.reason);
        let fix =
            format!("`hearth vm show {name} --project {project}` has the details; start or delete the VM");
        findings.push(VM_FAILED.finding(&vm.node, cause, fix).in_project(project));
    }
}

/// Reports lost images. Servers copy images from each other, so an image is lost only if every server lacks
/// it.
fn check_lost_images(servers: &[&ComputeFacts], findings: &mut Vec<Finding>) {
    let Some(first) = servers.first() else { return };
    let lost: Vec<_> = first
        .missing_images
        .iter()
        .filter(|image| servers.iter().all(|server| server.missing_images.contains(image)))
        .collect();
    if !lost.is_empty() {
        findings.push(IMAGE_MISSING.cluster_finding(
            format!("no running control-plane node has the file of the image {}", format_list(lost)),
            "import the same file again with `hearth image import FILE --name NAME`, or remove the image with `hearth image delete`",
        ));
    }
}

/// Reports images that only one of several servers has. Tenants cause this briefly whenever they import an
/// image, so the findings are attributed to the images' projects instead of the cluster.
fn check_image_replication(servers: &[&ComputeFacts], findings: &mut Vec<Finding>) {
    // For each image that some server lacks, the number of servers that lack it.
    let mut missing_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for server in servers {
        for image in BTreeSet::from_iter(&server.missing_images) {
            *missing_counts.entry(image).or_default() += 1;
        }
    }
    let mut by_project: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (image, missing_count) in missing_counts {
        let copies = servers.len() - missing_count;
        if copies == 1 {
            by_project.entry(project_of(image)).or_default().push(image);
        }
    }
    for (project, images) in by_project {
        let cause = format!(
            "only one running control-plane node has these images: {}",
            format_list(images)
        );
        let fix = "keep all control-plane nodes running until they are copied; if this lasts, see `hearth logs plasmavmc`, \
                   and import a damaged image again";
        findings.push(
            IMAGE_UNDER_REPLICATED
                .cluster_finding(cause, fix)
                .in_project(project),
        );
    }
}

/// Whether every agent has reported. A compute machine that has not reported at all counts as a silent agent.
fn have_all_agents_responded(facts: &ClusterFacts) -> bool {
    facts.machines.iter().all(|machine| {
        let runs_agents = machine.roles.iter().any(|role| role == "compute");
        let Some(node_facts) = machine.facts() else {
            return !runs_agents;
        };
        let agent_processes = node_facts
            .processes
            .iter()
            .filter(|process| process.role == "agent");
        node_facts.agents.len() == agent_processes.count()
    })
}

/// Reports volumes whose file no agent has. A file counts as missing only if an agent that should see it has
/// responded.
fn check_volume_files(facts: &ClusterFacts, compute: &ComputeFacts, findings: &mut Vec<Finding>) {
    let agents: Vec<&AgentFacts> = facts
        .reported()
        .flat_map(|(_, node_facts)| &node_facts.agents)
        .collect();
    let existing: BTreeSet<&String> = agents.iter().flat_map(|agent| &agent.volumes).collect();
    let all_agents_responded = have_all_agents_responded(facts);
    let is_shared_mounted = agents.iter().any(|agent| agent.shared_mounted);
    // A shared file is missing if an agent has the shared directory mounted and does not find the file there.
    // It is also missing if every agent has responded and none has the directory mounted.
    let can_judge_shared = is_shared_mounted || (all_agents_responded && !agents.is_empty());

    let mut missing_by_node: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for volume in &compute.volumes {
        if existing.contains(&volume.id) {
            continue;
        }
        // A shared volume has no node.
        let can_judge = match &volume.node {
            Some(node) => agents.iter().any(|agent| agent.node == *node),
            None => can_judge_shared,
        };
        if can_judge {
            let node = volume.node.as_deref().unwrap_or(NO_NODE);
            missing_by_node.entry(node).or_default().push(&volume.name);
        }
    }

    for (node, names) in missing_by_node {
        let is_shared = node == NO_NODE;
        let fix = if is_shared && !is_shared_mounted {
            "mount the shared directory, with its file `.hearth-shared`, at `shared` in the nodes' data directories"
        } else {
            "check that the disk is mounted; otherwise restore it with `hearth vm restore`, or remove it with \
             `hearth volume delete`"
        };
        findings.push(VOLUME_MISSING.finding(
            node,
            format!("the file of the volume {} is missing", format_list(names)),
            fix,
        ));
    }
}

fn check_backup_schedule(schedule: &BackupFacts, now_ms: u64, findings: &mut Vec<Finding>) {
    // The schedule of cluster backups has an empty name, and no project.
    let (subject, show_command) = match schedule.name.split_once('/') {
        Some((project, name)) => (
            format!("the backup of the schedule {}", schedule.name),
            format!("hearth backup schedule show {name} --project {project}"),
        ),
        None => (
            "the cluster backup".to_owned(),
            "hearth cluster backup status".to_owned(),
        ),
    };
    let project = project_of(&schedule.name);

    // A run must start when it is due. Once it is in progress, it has until the next run is due.
    let deadline_ms = if schedule.running {
        schedule.next_due_ms
    } else {
        schedule.due_ms
    };
    let grace_ms = schedule.grace_ms.unwrap_or(BACKUP_GRACE_MS);
    let is_overdue = deadline_ms.is_some_and(|deadline_ms| now_ms > deadline_ms.saturating_add(grace_ms));
    if is_overdue && let Some(due_ms) = schedule.due_ms {
        let delay = format::duration(now_ms.saturating_sub(due_ms) / 1000);
        let cause = format!("{subject} was due {delay} ago and has not finished");
        let fix =
            format!("check that its target is reachable and has room; `{show_command}` shows its progress");
        findings.push(BACKUP_OVERDUE.cluster_finding(cause, fix).in_project(project));
    }
    if let Some(error) = &schedule.error {
        let cause = format!("{subject} failed: {error}");
        let fix =
            format!("remove the cause; the next run clears this finding. `{show_command}` has the details");
        findings.push(BACKUP_FAILED.cluster_finding(cause, fix).in_project(project));
    }
}
