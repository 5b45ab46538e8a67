//! Checks for disks that are too slow for Raft.

use crate::checks::DISK_SLOW;
use crate::facts::{ClusterFacts, SyncLatency};
use crate::finding::{Finding, format_list};

/// Half of an election timeout.
const SLOW_SYNC_MS: u64 = 500;
const SLOW_DISK_FIX: &str =
    "check the disk's health and load (`iostat -x 1`, `dmesg`), and move other writers to another disk";

/// Returns the Chainfire members and FlareDB stores whose disk is slow, each with the name of its node.
fn slow_stores(facts: &ClusterFacts) -> Vec<(&str, &SyncLatency)> {
    let mut slow = Vec::new();
    for (machine, node_facts) in facts.reported() {
        for store in &node_facts.sync_latencies {
            if store.latency_ms >= SLOW_SYNC_MS {
                slow.push((machine.name.as_str(), store));
            }
        }
    }
    slow
}

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (node, store) in slow_stores(facts) {
        let cause = format!(
            "the disk of {} takes {} ms for a sync: {}",
            store.process, store.latency_ms, store.disk
        );
        let fencing_advice = if store.role == "chainfire" {
            "; a longer `guard.fence_timeout_s` keeps HA guests running (docs/guides/fencing.md)"
        } else {
            ""
        };
        findings.push(DISK_SLOW.finding(node, cause, format!("{SLOW_DISK_FIX}{fencing_advice}")));
    }
}

/// Returns the fix for an outage of `role`: `first_step`, then `last_resort`. If a store of that role is
/// slow, the text names its disk and omits `last_resort`, which might discard data that the store still has.
pub(super) fn outage_fix(facts: &ClusterFacts, role: &str, first_step: &str, last_resort: &str) -> String {
    let slow_disks = slow_stores(facts)
        .into_iter()
        .filter(|(_, store)| store.role == role)
        .map(|(node, store)| format!("{} on {node}", store.disk));
    let disk_list = format_list(slow_disks);
    if disk_list.is_empty() {
        format!("{first_step}; {last_resort}")
    } else {
        format!("{first_step}; the cause may be a slow disk: {disk_list}")
    }
}
