//! Checks of a single machine: configuration, certificates, disks, host network and processes.

use hearth_text::format;

use super::machines::SYNC_CLOCK_FIX;
use crate::checks::{
    ADDRESS_LOST, CERTIFICATE_EXPIRED, CERTIFICATE_EXPIRING, CERTIFICATE_NOT_YET_VALID,
    CERTIFICATE_UNREADABLE, CONFIG_INVALID, DATA_MISSING, DISK_FULL, DISK_LOW, FORWARD_DROP, HOST_NETWORK,
    INPUT_DROP, NETWORK_DRIFT, NETWORK_OVERLAP, POOL_FAILED, POOL_UNAVAILABLE, PORT_IN_USE, PROCESS_DOWN,
    PROCESS_NOT_READY, RAID_DEGRADED, SERVICES_STOPPED, STORE_DAMAGED, STORE_REPAIRED,
};
use crate::facts::{
    CertificateFacts, CertificateKind, DegradedArray, DiskFacts, Machine, NodeFacts, PoolFacts, ProcessFacts,
    Readiness,
};
use crate::finding::{Finding, format_list};

/// With less free space, Chainfire rejects client writes.
const FULL_BYTES: u64 = 64 << 20;
/// A disk counts as low if its free space is below both this size and `LOW_PERCENT`.
const LOW_BYTES: u64 = 5 << 30;
const LOW_PERCENT: u64 = 10;
/// Certificates are renewed with a third of their lifetime left, so renewal has failed if only a sixth is
/// left.
const EXPIRING_DIVISOR: u64 = 6;
/// However long its lifetime, a certificate counts as expiring only within this time of its end.
const MAX_EXPIRING_S: u64 = 30 * 86_400;

pub(super) fn check_host(machine: &Machine, facts: &NodeFacts, findings: &mut Vec<Finding>) {
    let node = machine.name.as_str();
    for error in &facts.config_errors {
        let fix = "correct the file; `hearth config validate` checks all of them";
        findings.push(CONFIG_INVALID.finding(node, error, fix));
    }
    for missing in &facts.missing_data {
        findings.push(DATA_MISSING.finding(node, &missing.cause, &missing.fix));
    }
    for store in &facts.damaged_stores {
        let check = if store.is_repaired {
            STORE_REPAIRED
        } else {
            STORE_DAMAGED
        };
        findings.push(check.finding(node, &store.cause, &store.fix));
    }
    if facts.address_missing {
        findings.push(ADDRESS_LOST.finding(
            node,
            format!("no network interface has the node's address {}", machine.address),
            "give the machine that address again (a static one, or a DHCP reservation), or move the node to its \
             new address with `hearth up --address NEW`",
        ));
    }
    for kind in [
        CertificateKind::Ca,
        CertificateKind::Process,
        CertificateKind::Public,
    ] {
        check_certificates(node, facts, kind, findings);
    }
    for disk in &facts.disks {
        findings.extend(check_disk(node, disk));
    }
    for agent in &facts.agents {
        for pool in &agent.pools {
            findings.extend(check_pool(&agent.node, pool));
        }
    }
    for array in &facts.degraded_arrays {
        findings.push(degraded_array_finding(node, array));
    }
    check_host_network(node, facts, findings);
}

/// Reports the problems that the node's agents have found. An unknown check becomes `host-network`.
fn check_host_network(node: &str, facts: &NodeFacts, findings: &mut Vec<Finding>) {
    for problem in facts.agents.iter().flat_map(|agent| &agent.network) {
        // An agent reports a lost address as network drift. The `address-lost` finding covers it, with the
        // fix.
        if facts.address_missing && problem.check == NETWORK_DRIFT.name {
            continue;
        }
        let mut known_checks = [FORWARD_DROP, INPUT_DROP, NETWORK_OVERLAP]
            .into_iter()
            .chain(super::network::AGENT_CHECKS);
        let check = known_checks
            .find(|check| check.name == problem.check)
            .unwrap_or(HOST_NETWORK);
        let finding = check.finding(node, &problem.cause, &problem.fix);
        findings.push(finding.in_project(&problem.project));
    }
}

/// Returns the certificates' names as one list, and the first certificate. Certificates with the same problem
/// share one finding, which names all of them and gives the details of the first.
fn names_and_first<'a>(
    certificates: impl Iterator<Item = &'a CertificateFacts>,
) -> Option<(String, &'a CertificateFacts)> {
    let certificates: Vec<_> = certificates.collect();
    let first = *certificates.first()?;
    let names = format_list(certificates.iter().map(|certificate| &certificate.name));
    Some((names, first))
}

fn check_certificates(node: &str, facts: &NodeFacts, kind: CertificateKind, findings: &mut Vec<Finding>) {
    let now = facts.now_s();
    let replace_fix = match kind {
        CertificateKind::Ca => "replace the CA as docs/guides/identity.md describes",
        CertificateKind::Process => {
            "run `hearth up` on the node, which replaces them (docs/runbooks/certificates-and-clock.md)"
        }
        CertificateKind::Public => "replace the files that `public.certificate` and `public.key` name",
    };
    let of_kind = || facts.certificates.iter().filter(move |cert| cert.kind == kind);
    let readable = || of_kind().filter(|cert| cert.error.is_none());

    let unreadable = of_kind().filter(|cert| cert.error.is_some());
    if let Some((names, first)) = names_and_first(unreadable) {
        let cause = format!(
            "cannot use the certificate of {names}: {}",
            first.error.as_deref().unwrap_or_default()
        );
        let fix = match kind {
            CertificateKind::Ca => "copy `pki/ca.crt` from another node",
            _ => replace_fix,
        };
        findings.push(CERTIFICATE_UNREADABLE.finding(node, cause, fix));
    }

    let expired = readable().filter(|cert| cert.not_after_s < now);
    if let Some((names, first)) = names_and_first(expired) {
        let cause = format!(
            "the certificate of {names} expired {} ago",
            format::duration(now - first.not_after_s)
        );
        findings.push(CERTIFICATE_EXPIRED.finding(
            node,
            cause,
            format!("check the clock; if it is right, {replace_fix}"),
        ));
    }

    let not_yet_valid = readable().filter(|cert| cert.not_before_s > now);
    if let Some((names, first)) = names_and_first(not_yet_valid) {
        let cause = format!(
            "the certificate of {names} becomes valid only in {}: the clock is behind, or was ahead when it was issued",
            format::duration(first.not_before_s - now)
        );
        findings.push(CERTIFICATE_NOT_YET_VALID.finding(
            node,
            cause,
            format!("{SYNC_CLOCK_FIX}; if it is right, {replace_fix}"),
        ));
    }

    let expiring = readable().filter(|cert| is_expiring(cert, now));
    if let Some((names, first)) = names_and_first(expiring) {
        let cause = format!(
            "the certificate of {names} expires in {}",
            format::duration(first.not_after_s - now)
        );
        let fix = match kind {
            CertificateKind::Process => "`hearth logs --grep renew` shows why it is not renewed",
            _ => replace_fix,
        };
        findings.push(CERTIFICATE_EXPIRING.finding(node, cause, fix));
    }
}

fn is_expiring(certificate: &CertificateFacts, now_s: u64) -> bool {
    let lifetime_s = certificate.not_after_s.saturating_sub(certificate.not_before_s);
    let margin_s = (lifetime_s / EXPIRING_DIVISOR).min(MAX_EXPIRING_S);
    certificate.is_valid(now_s) && certificate.not_after_s - now_s < margin_s
}

fn check_pool(node: &str, pool: &PoolFacts) -> Option<Finding> {
    let label = format!("the storage pool {}", pool.name);
    if pool.has_failed {
        return Some(POOL_FAILED.finding(
            node,
            format!(
                "{label} has failed, and so do the writes of its guests: {}",
                pool.error
            ),
            "see the node's `dmesg`; stop the pool's VMs, repair its disk or file system, and mount it again",
        ));
    }
    if !pool.error.is_empty() {
        return Some(POOL_UNAVAILABLE.finding(
            node,
            format!("{label} cannot be used: {}", pool.error),
            "repair it, or remove it from `agent.pools`",
        ));
    }
    // A usable pool is checked like a disk. The path appears only in messages, so the label can stand in.
    let disk = DiskFacts {
        path: label,
        size_bytes: pool.total_bytes,
        available_bytes: pool.free_bytes,
        ..DiskFacts::default()
    };
    check_disk(node, &disk)
}

fn check_disk(node: &str, disk: &DiskFacts) -> Option<Finding> {
    let fix = "delete VMs, volumes, snapshots or images that you do not need, or enlarge the file system";
    let free = format!(
        "{} of {} free",
        format::rounded_size(disk.available_bytes),
        format::rounded_size(disk.size_bytes)
    );
    let path = &disk.path;
    if disk.out_of_inodes {
        let cause = format!("the file system of {path} has no inodes left");
        return Some(DISK_FULL.finding(node, cause, "delete small files on it, or enlarge it"));
    }
    if disk.available_bytes < FULL_BYTES {
        return Some(DISK_FULL.finding(node, format!("the disk of {path} is full: {free}"), fix));
    }
    let is_low = disk.available_bytes < LOW_BYTES.min(disk.size_bytes / 100 * LOW_PERCENT);
    is_low.then(|| DISK_LOW.finding(node, format!("the disk of {path} is almost full: {free}"), fix))
}

fn degraded_array_finding(node: &str, array: &DegradedArray) -> Finding {
    let cause = format!(
        "the RAID array {} lacks {} of its disks",
        array.device, array.missing_disks
    );
    let fix = if array.rebuilding {
        "wait for the rebuild; /proc/mdstat on the node shows its progress"
    } else {
        "replace the disk (docs/guides/bare-metal.md); /proc/mdstat on the node shows which one"
    };
    RAID_DEGRADED.finding(node, cause, fix)
}

pub(super) fn check_processes(
    machine: &Machine,
    facts: &NodeFacts,
    lost_quorum: bool,
    findings: &mut Vec<Finding>,
) {
    let node = machine.name.as_str();
    for process in &facts.processes {
        if let Some(port) = process.taken_port {
            findings.push(PORT_IN_USE.finding(
                node,
                format!(
                    "another program listens on port {port}, which {} needs",
                    process.health.name
                ),
                "stop that program; `hearth doctor` on the node names it",
            ));
        }
    }
    if facts.is_stopped() {
        let cause = format!("no service runs on {node}");
        let fix = "start them with `hearth up` on the node";
        findings.push(SERVICES_STOPPED.finding(node, cause, fix));
        return;
    }
    // A node is isolated if it has lost its address or a certificate. That problem has its own finding, and
    // explains the state of the processes.
    if facts.is_isolated() {
        return;
    }

    for process in &facts.processes {
        let health = &process.health;
        let name = &health.name;
        // A taken port and missing data have their own findings.
        let lacks_data = facts.missing_data.iter().any(|missing| missing.process == *name);
        if process.taken_port.is_some() || lacks_data {
            continue;
        }
        let mut damaged_stores = facts.damaged_stores.iter().filter(|store| !store.is_repaired);
        let is_damaged = damaged_stores.any(|store| store.process == *name);
        let logs_command = format!("`hearth logs {name} --node {node}`");
        if health.pid.is_none() {
            let cause = match &process.last_error {
                Some(error) => format!("{name} is not running; its log ends with: {error}"),
                None => format!("{name} is not running"),
            };
            let fix = format!("remove the cause that {logs_command} shows, then run `hearth up` on the node");
            findings.push(PROCESS_DOWN.finding(node, cause, fix));
        } else if !health.ready && !lost_quorum && !is_damaged && !waits_for_backend(process, facts) {
            let reason = health.detail.trim_start_matches("not ready: ");
            let fix = format!("wait if it has just started; otherwise see {logs_command}");
            findings.push(PROCESS_NOT_READY.finding(node, format!("{name} is not ready: {reason}"), fix));
        }
    }
}

/// Whether `process` is an API proxy that is waiting for another of this node's services, which has its own
/// finding.
fn waits_for_backend(process: &ProcessFacts, facts: &NodeFacts) -> bool {
    if process.role != "api" {
        return false;
    }
    let readiness = Readiness {
        ready: process.health.ready,
        waiting_for: process.waiting_for.clone(),
        text: process.health.detail.clone(),
    };
    facts
        .processes
        .iter()
        .filter(|other| !other.health.ready && other.role != "api")
        .any(|backend| readiness.waits_for(&backend.role))
}
