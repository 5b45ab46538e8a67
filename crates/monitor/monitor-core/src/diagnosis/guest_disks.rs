//! Checks for guest disks that are missing or superseded, or that prevent an HA restart. A disk is
//! superseded if its VM was restarted on another node without it.

use std::collections::BTreeSet;

use crate::checks::{DISK_MISSING, DISK_SUPERSEDED, HA_WAITING, REPLICATION_LAG, VOLUME_MISSING};
use crate::facts::{ClusterFacts, ComputeFacts};
use crate::finding::{Finding, format_list};

pub(super) fn check_all(facts: &ClusterFacts, compute: &ComputeFacts, findings: &mut Vec<Finding>) {
    for vm in &compute.missing_disks {
        // The reason ends with its own advice after a semicolon. That part is dropped in favour of `fix`.
        let (detail, _advice) = vm.reason.rsplit_once("; ").unwrap_or((&vm.reason, ""));
        let cause = format!("the VM {} lacks a disk: {detail}", vm.name);
        let fix = "for a missing file, mount its file system, and the VM recovers by itself, or try a backup while its guest still runs; \
             if the data is lost or damaged, use a replica with `hearth vm replication failover`, as docs/guides/replication.md describes, or else run \
             `hearth vm restore BACKUP --overwrite` or delete the VM";
        findings.push(DISK_MISSING.finding(&vm.node, cause, fix));
    }
    for vm in &compute.waiting_vms {
        let cause = format!("the HA VM {} waits for its node: {}", vm.name, vm.reason);
        let fix = "start the node; if it is lost, use its replica with `hearth vm replication failover`, or restore the VM under another name with `hearth vm restore`";
        findings.push(HA_WAITING.finding(&vm.node, cause, fix));
    }
    for vm in &compute.lagging_replicas {
        let cause = format!("the replication of the VM {} lags: {}", vm.name, vm.reason);
        let fix = "check both nodes and their free space, or choose another node or a longer interval with `hearth vm replication set`";
        findings.push(REPLICATION_LAG.finding(&vm.node, cause, fix));
    }
    for disk in &compute.superseded_disks {
        // The disk is named after its VM, as `PROJECT/NAME`.
        let (project, _) = disk.name.split_once('/').unwrap_or_default();
        let node = disk.node.as_deref().unwrap_or_default();
        let cause = format!(
            "the VM {} was restarted elsewhere without its local data, which is kept",
            disk.name
        );
        let fix = format!(
            "see `hearth trash show {} --project {project}`, then restore or purge it",
            disk.id
        );
        findings.push(DISK_SUPERSEDED.finding(node, cause, fix));
    }
    check_rbd_images(facts, compute, findings);
}

/// Reports Ceph volumes whose image no agent lists, provided that some agent has reached Ceph.
fn check_rbd_images(facts: &ClusterFacts, compute: &ComputeFacts, findings: &mut Vec<Finding>) {
    let agents = facts.reported().flat_map(|(_, node_facts)| &node_facts.agents);
    let listings: Vec<_> = agents.filter_map(|agent| agent.rbd_volumes.as_ref()).collect();
    let existing: BTreeSet<&String> = listings.iter().copied().flatten().collect();
    let missing: Vec<_> = compute
        .rbd_volumes
        .iter()
        .filter(|volume| !existing.contains(&volume.id))
        .map(|volume| &volume.name)
        .collect();
    if !listings.is_empty() && !missing.is_empty() {
        findings.push(VOLUME_MISSING.cluster_finding(
            format!("the RBD image of the volume {} is missing", format_list(missing)),
            "check the agents' Ceph pool and namespace; otherwise restore the volume or delete it",
        ));
    }
}
