//! Diagnoses that a client can make by itself when it cannot get a report from a monitor.

use hearth_text::format;

use super::machines::{SKEW_S, SYNC_CLOCK_FIX};
use super::stores;
use crate::checks::{
    API_UNREACHABLE, CERTIFICATE_EXPIRED, CERTIFICATE_NOT_YET_VALID, CLOCK_DRIFT, PROCESS_NOT_READY,
};
use crate::facts::EndpointFacts;
use crate::finding::Finding;

/// Diagnoses the anonymous readiness checks of the cluster's API addresses.
#[must_use]
pub fn diagnose_endpoints(endpoints: &[EndpointFacts]) -> Vec<Finding> {
    let doctor_fix = "run `hearth doctor` on that machine";
    let clock_fix = format!("check the clock of this computer; if it is right, {doctor_fix}");
    let responses: Vec<_> = endpoints
        .iter()
        .filter_map(|endpoint| endpoint.readiness.as_ref().ok())
        .collect();
    let lost_quorum = !responses.is_empty() && responses.iter().all(|response| response.waits_for("quorum"));
    let mut findings = vec![];
    if lost_quorum {
        let cause = format!(
            "{} of {} known API addresses respond",
            responses.len(),
            endpoints.len()
        );
        let fix =
            "start the control-plane nodes that are down; `hearth status` on one of them names the cause";
        findings.push(stores::no_quorum_finding(&cause, fix));
    }
    for EndpointFacts { url, readiness } in endpoints {
        let finding = match readiness {
            // A lost quorum already explains why an address is not ready.
            Ok(response) if lost_quorum || response.ready => continue,
            Ok(response) => {
                PROCESS_NOT_READY.cluster_finding(format!("{url} is {}", response.text), doctor_fix)
            }
            Err(reason) if reason.contains("certificate expired") => CERTIFICATE_EXPIRED
                .cluster_finding(format!("the certificate of {url} has expired"), &clock_fix),
            Err(reason) if reason.contains("not valid yet") => CERTIFICATE_NOT_YET_VALID
                .cluster_finding(format!("the certificate of {url} is not valid yet"), &clock_fix),
            Err(reason) => API_UNREACHABLE.cluster_finding(
                format!("{url} does not respond: {reason}"),
                format!("check the machine's power and the network to it, then {doctor_fix}"),
            ),
        };
        findings.push(finding);
    }
    findings
}

/// Returns a warning if the client's clock is too far from the cluster's. `offset_ms` is how far the
/// cluster's clock is ahead.
#[must_use]
pub fn diagnose_client_clock(offset_ms: i64) -> Option<Finding> {
    let seconds = offset_ms.unsigned_abs() / 1000;
    let direction = if offset_ms > 0 { "behind" } else { "ahead of" };
    let cause = format!(
        "the clock of this computer is {} {direction} the cluster's",
        format::duration(seconds)
    );
    (seconds >= SKEW_S).then(|| CLOCK_DRIFT.cluster_finding(cause, SYNC_CLOCK_FIX))
}
