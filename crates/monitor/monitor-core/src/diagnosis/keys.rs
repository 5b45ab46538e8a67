//! Checks for a key rotation in progress, and for keys that a removed machine still holds.

use super::list;
use crate::Finding;
use crate::checks::{KEY_ROTATION, KEYS_EXPOSED};
use crate::facts::ClusterFacts;

pub(super) fn rotation(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // Restore drills are skipped, because they treat the original cluster's machines as removed.
    let reports = || {
        facts
            .reported()
            .filter(|(_, own)| !own.drill)
            .filter_map(|(_, own)| own.keys.as_ref())
    };
    if let Some(keys) = reports().find(|keys| keys.phase != "idle") {
        let cause = match keys.waiting_for.as_slice() {
            [] => "the key rotation is in progress".to_owned(),
            awaited => format!("the key rotation waits for {}", list(awaited)),
        };
        findings.push(KEY_ROTATION.finding(
            "",
            cause,
            "it takes about two minutes; if it takes longer, start, upgrade or remove those machines",
        ));
    } else if let Some(keys) = reports().find(|keys| !keys.exposed_to.is_empty()) {
        findings.push(KEYS_EXPOSED.finding(
            "",
            format!(
                "the CA key and the seal key were not rotated after the removal of {}",
                list(&keys.exposed_to)
            ),
            "run `hearth cluster rotate-keys`",
        ));
    }
}
