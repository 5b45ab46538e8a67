//! Checks for a key rotation in progress, and for keys that a removed machine still holds.

use crate::checks::{KEY_ROTATION, KEYS_EXPOSED};
use crate::facts::ClusterFacts;
use crate::finding::{Finding, format_list};

pub(super) fn check_rotation(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // A restore drill (a trial copy of a cluster) is skipped, because it treats the original cluster's
    // machines as removed.
    let reports = || {
        facts
            .reported()
            .filter(|(_, node_facts)| !node_facts.drill)
            .filter_map(|(_, node_facts)| node_facts.keys.as_ref())
    };
    if let Some(keys) = reports().find(|keys| keys.phase != "idle") {
        let cause = match keys.waiting_for.as_slice() {
            [] => "the key rotation is in progress".to_owned(),
            awaited => format!("the key rotation waits for {}", format_list(awaited)),
        };
        findings.push(KEY_ROTATION.cluster_finding(
            cause,
            "it takes about two minutes; if it takes longer, start, upgrade or remove those machines",
        ));
    } else if let Some(keys) = reports().find(|keys| !keys.exposed_to.is_empty()) {
        findings.push(KEYS_EXPOSED.cluster_finding(
            format!(
                "the CA key and the seal key were not rotated after the removal of {}",
                format_list(&keys.exposed_to)
            ),
            "run `hearth cluster rotate-keys`",
        ));
    }
}
