//! Checks of servers outside the cluster: DNS primaries, secondaries and parents, LDAP directories and
//! notification targets.

use std::collections::BTreeMap;

use crate::checks::{
    DIRECTORY_UNREACHABLE, DS_PENDING, NOTIFICATION_FAILED, NOTIFY_REJECTED, REALM_IMPORT_OUTDATED,
    SECONDARY_BEHIND, XDP_UNAVAILABLE, ZONE_STALE, ZONE_UNSERVED,
};
use crate::facts::{ClusterFacts, DnsFacts, ZoneProblem};
use crate::finding::Finding;

/// Maximum number of zones per project that one check reports for a node.
const MAX_ZONES: usize = 20;
/// Maximum number of clients that a finding names.
const MAX_CLIENTS: usize = 10;

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // A restore drill (a trial copy of a cluster) is not expected to reach the original's external servers.
    for (machine, node_facts) in facts.reported().filter(|(_, node_facts)| !node_facts.drill) {
        if let Some(dns) = &node_facts.dns {
            check_zones(&machine.name, dns, findings);
            check_xdp(&machine.name, dns, findings);
        }
        for (name, reason) in node_facts.failing_directories.iter().flatten() {
            let cause = format!("the users of the directory {name} may be unable to sign in: {reason}");
            let fix = format!("check its server, then run `hearth iam directory sync {name}`");
            findings.push(DIRECTORY_UNREACHABLE.finding(&machine.name, cause, fix));
        }
        check_imported_clients(&node_facts.outdated_clients, findings);
        for (name, reason) in &node_facts.failing_targets {
            let cause = format!("cannot notify {name}: {reason}");
            let fix = "remove the cause, then run `hearth notification target test NAME`";
            findings.push(NOTIFICATION_FAILED.cluster_finding(cause, fix));
        }
    }
}

/// Reports each realm whose `clients`, which are pairs of realm and client ID, need a new import.
fn check_imported_clients(clients: &[(String, String)], findings: &mut Vec<Finding>) {
    let mut by_realm = BTreeMap::<&str, Vec<&str>>::new();
    for (realm, client) in clients {
        by_realm.entry(realm).or_default().push(client);
    }
    for (realm, clients) in by_realm {
        let clients = hearth_text::format::list(&clients, MAX_CLIENTS);
        let cause = format!(
            "an earlier release imported the realm {realm}, so these clients may get claims that Keycloak gave only to a role: {clients}"
        );
        let fix = "import the realm again with `hearth iam user import`";
        findings.push(REALM_IMPORT_OUTDATED.cluster_finding(cause, fix));
    }
}

fn check_xdp(node: &str, dns: &DnsFacts, findings: &mut Vec<Finding>) {
    for status in &dns.xdp {
        if let Some(problem) = &status.problem {
            let cause = format!(
                "DNS on {} is served by the slower sockets: {problem}",
                status.interface
            );
            let fix = "remove the cause and restart FlashDNS, or take the interface out of `flashdns.xdp_interfaces`";
            findings.push(XDP_UNAVAILABLE.finding(node, cause, fix));
        }
    }
}

/// Returns the first `MAX_ZONES` problems of each project.
fn limit_per_project(problems: &[ZoneProblem]) -> impl Iterator<Item = &ZoneProblem> {
    let mut counts = BTreeMap::new();
    problems.iter().filter(move |problem| {
        let count = counts.entry(problem.project.clone()).or_insert(0);
        *count += 1;
        *count <= MAX_ZONES
    })
}

fn check_zones(node: &str, dns: &DnsFacts, findings: &mut Vec<Finding>) {
    for (check, problems, state) in [
        (ZONE_UNSERVED, &dns.unserved, "is not served"),
        (ZONE_STALE, &dns.stale, "cannot be refreshed, and will expire"),
    ] {
        for ZoneProblem { zone, detail, .. } in limit_per_project(problems) {
            let fix = format!(
                "check that a primary runs and allows this node's transfers; `hearth dns zone show {zone}` lists them"
            );
            findings.push(check.finding(node, format!("the secondary zone {zone} {state}: {detail}"), fix));
        }
    }
    for ZoneProblem {
        zone,
        project,
        detail,
    } in limit_per_project(&dns.rejected_notifies)
    {
        let cause = format!("a secondary rejects NOTIFY for {zone}, so it sees changes late: {detail}");
        let fix = "allow this node's address or the zone's key on the secondary; the zone's next change clears this finding";
        findings.push(NOTIFY_REJECTED.finding(node, cause, fix).in_project(project));
    }
    for ZoneProblem {
        zone,
        project,
        detail,
    } in limit_per_project(&dns.lagging_secondaries)
    {
        let cause = format!("a secondary does not follow the changes of {zone}: {detail}");
        let fix = format!(
            "read the secondary's log; `hearth dns zone show {zone}` has our serial, who may transfer the zone, and warnings \
             about records that secondaries reject"
        );
        findings.push(SECONDARY_BEHIND.finding(node, cause, fix).in_project(project));
    }
    for ZoneProblem {
        zone,
        project,
        detail: tag,
    } in limit_per_project(&dns.awaiting_ds)
    {
        let cause = format!("the KSK {tag} of {zone} waits for its DS in the parent zone");
        let fix = format!(
            "publish the output of `hearth dns ds {zone}` there, then run `hearth dns ds {zone} --seen {tag}`"
        );
        findings.push(DS_PENDING.cluster_finding(cause, fix).in_project(project));
    }
}
