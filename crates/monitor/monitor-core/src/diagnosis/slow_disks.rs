//! Checks for disks that are too slow for Raft.

use crate::checks::DISK_SLOW;
use crate::facts::{ClusterFacts, SyncLatency};
use crate::finding::{Finding, format_list};

/// Half of an election timeout.
const SLOW_SYNC_MS: u64 = 500;
const SLOW_DISK_FIX: &str =
    "check the disk's health and load (`iostat -x 1`, `dmesg`), and move other writers to another disk";

fn slow_stores(facts: &ClusterFacts) -> impl Iterator<Item = (&str, &SyncLatency)> {
    let stores = facts.reported().flat_map(|(machine, node_facts)| {
        node_facts
            .sync_latencies
            .iter()
            .map(|store| (machine.name.as_str(), store))
    });
    stores.filter(|(_, store)| store.latency_ms >= SLOW_SYNC_MS)
}

pub(super) fn check_all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (node, store) in slow_stores(facts) {
        let cause = format!(
            "the disk of {} takes {} ms for a sync: {}",
            store.process, store.latency_ms, store.disk
        );
        let fencing = if store.role == "chainfire" {
            "; a longer `guard.fence_timeout_s` keeps HA guests running (docs/guides/fencing.md)"
        } else {
            ""
        };
        findings.push(DISK_SLOW.finding(node, cause, format!("{SLOW_DISK_FIX}{fencing}")));
    }
}

/// Returns the fix for an outage of `role`: `first_step`, then `last_resort`. If a store of that role is slow, the
/// text names its disk and omits `last_resort`, which might discard data that the store still has.
pub(super) fn outage_fix(facts: &ClusterFacts, role: &str, first_step: &str, last_resort: &str) -> String {
    let role_stores = slow_stores(facts).filter(|(_, store)| store.role == role);
    match format_list(role_stores.map(|(node, store)| format!("{} on {node}", store.disk))).as_str() {
        "" => format!("{first_step}; {last_resort}"),
        disks => format!("{first_step}; the cause may be a slow disk: {disks}"),
    }
}
