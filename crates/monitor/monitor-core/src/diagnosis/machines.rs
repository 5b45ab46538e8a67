//! Checks that span machines: reachability and clock skew.

use hearth_text::format;

use crate::checks::{CLOCK_DRIFT, CLOCK_SKEW, NODE_DOWN, NODE_UNMONITORED};
use crate::facts::{ClusterFacts, Contact};
use crate::finding::Finding;

/// At this clock offset, one machine rejects tokens that another has just issued.
pub(super) const SKEW_S: u64 = 60;
/// Clocks that differ by less than this agree. From this offset up to `SKEW_S`, the finding is a warning.
const DRIFT_S: u64 = 10;
pub(super) const SYNC_CLOCK_FIX: &str = "synchronize the clock, for example with `timedatectl set-ntp true`";

pub(super) fn check_reachability(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // If the observing node itself is cut off, the silence of the other machines says nothing about them.
    if facts.observer_is_isolated() {
        return;
    }
    for machine in &facts.machines {
        let name = &machine.name;
        let address = &machine.address;
        let finding = match &machine.contact {
            Contact::Reported { .. } => continue,
            Contact::Unmonitored(reason) if reason.to_lowercase().contains("certificate") => NODE_DOWN
                .finding(
                    name,
                    format!(
                        "TLS between {} and {name} ({address}) fails: {reason}",
                        facts.observer
                    ),
                    format!("compare the clocks of both machines, then run `hearth doctor` on {name}"),
                ),
            Contact::Unmonitored(reason) => NODE_UNMONITORED.finding(
                name,
                format!("{name} ({address}) runs, but its monitor does not respond: {reason}"),
                format!(
                    "run `hearth doctor` on {name}; allow TCP ports 8450 and 8451 between the machines; \
                     a node on an older release has no monitor until `hearth cluster upgrade`"
                ),
            ),
            Contact::Unreachable(reason) => NODE_DOWN.finding(
                name,
                format!("{name} ({address}) is down or unreachable: {reason}"),
                format!(
                    "check its power and network, then run `hearth up` or `hearth doctor` on it; \
                     if it is lost for good, run `hearth node remove {name} --restore-vms --rotate-keys`"
                ),
            ),
        };
        findings.push(finding);
    }
}

pub(super) fn check_clocks(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    // Each machine's name, and how far its clock is ahead of the observer's.
    let offsets: Vec<_> = facts
        .machines
        .iter()
        .filter_map(|machine| match machine.contact {
            Contact::Reported { clock_offset_ms, .. } => Some((&machine.name, clock_offset_ms)),
            _ => None,
        })
        .collect();
    let count_agreeing = |offset: i64| {
        offsets
            .iter()
            .filter(|(_, other)| other.abs_diff(offset) < DRIFT_S * 1000)
            .count()
    };
    // The reference is the clock that most others agree with; the observer's wins a tie.
    let reference = offsets.iter().max_by_key(|(name, offset)| {
        let is_observer = **name == facts.observer;
        (count_agreeing(*offset), is_observer)
    });
    let Some((reference_name, reference_offset)) = reference else {
        return;
    };

    for (name, offset) in &offsets {
        let seconds = offset.abs_diff(*reference_offset) / 1000;
        let check = match seconds {
            0..DRIFT_S => continue,
            DRIFT_S..SKEW_S => CLOCK_DRIFT,
            _ => CLOCK_SKEW,
        };
        let direction = if offset > reference_offset {
            "ahead of"
        } else {
            "behind"
        };
        findings.push(check.finding(
            name,
            format!(
                "the clock of {name} is {} {direction} that of {reference_name}",
                format::duration(seconds)
            ),
            format!("{SYNC_CLOCK_FIX}: tokens and certificates depend on it"),
        ));
    }
}
