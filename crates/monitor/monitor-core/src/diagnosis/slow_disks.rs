//! Checks for disks that are too slow for Raft.

use super::list;
use crate::Finding;
use crate::checks::DISK_SLOW;
use crate::facts::{ClusterFacts, SyncLatency};

/// Half of an election timeout.
const SLOW_MS: u64 = 500;
const RELIEVE: &str =
    "check the disk's health and load (`iostat -x 1`, `dmesg`), and move other writers to another disk";

fn slow(facts: &ClusterFacts) -> impl Iterator<Item = (&str, &SyncLatency)> {
    let all = facts.reported().flat_map(|(machine, own)| {
        own.sync_latencies
            .iter()
            .map(|store| (machine.name.as_str(), store))
    });
    all.filter(|(_, store)| store.latency_ms >= SLOW_MS)
}

pub(super) fn all(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    for (node, store) in slow(facts) {
        let cause = format!(
            "the disk of {} takes {} ms for a sync: {}",
            store.process, store.latency_ms, store.disk
        );
        let fencing = if store.role == "chainfire" {
            "; a longer `guard.fence_timeout_s` keeps HA guests running (docs/guides/fencing.md)"
        } else {
            ""
        };
        findings.push(DISK_SLOW.finding(node, cause, format!("{RELIEVE}{fencing}")));
    }
}

/// Returns the fix for an outage of `role`: `first`, then `last_resort`. If a store of that role is slow, the
/// text names its disk and omits `last_resort`, which might discard data that the store still has.
pub(super) fn advice(facts: &ClusterFacts, role: &str, first: &str, last_resort: &str) -> String {
    let of_role = slow(facts).filter(|(_, store)| store.role == role);
    match list(of_role.map(|(node, store)| format!("{} on {node}", store.disk))).as_str() {
        "" => format!("{first}; {last_resort}"),
        disks => format!("{first}; the cause may be a slow disk: {disks}"),
    }
}
