//! Which machines and processes respond. Unlike a diagnosis, this does not wait for those that hang.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use hearth_node::Process;
use monitor_core::{LivenessReport, Unresponsive};

use crate::cluster::CONCURRENT_MACHINES;
use crate::http::{NO_QUERY, parse};
use crate::{Member, Probe, control, paths};

const PROCESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer, so that a machine has the time to name a process that hangs.
const MACHINE_TIMEOUT: Duration = Duration::from_millis(2500);

impl Probe {
    /// Checks the machines as they were last listed: Kindling may be what hangs.
    pub async fn liveness(&self) -> LivenessReport {
        let members = self.known_members();
        let checks: Vec<_> = members.iter().map(|member| self.liveness_of(member)).collect();
        let checks = futures::stream::iter(checks).buffer_unordered(CONCURRENT_MACHINES);
        let reports: Vec<LivenessReport> = checks.collect().await;
        let mut found: Vec<_> = reports.into_iter().flat_map(|one| one.unresponsive).collect();
        found.sort_by(|a, b| a.node.cmp(&b.node));
        found.into_iter().collect()
    }

    async fn liveness_of(&self, member: &Member) -> LivenessReport {
        if self.is_self(member) {
            return self.own_liveness().await;
        }
        let Some((monitor, _)) = member.ports() else {
            return LivenessReport::default();
        };
        let response = self.http.get(monitor, paths::LIVENESS, NO_QUERY, MACHINE_TIMEOUT);
        match response.await {
            // A monitor of an older release lacks the route, but it has responded.
            Ok(response) => parse(&response.body).unwrap_or_default(),
            Err(_) => LivenessReport::from_iter([Unresponsive::new(&member.name, None)]),
        }
    }

    /// Checks this machine's processes.
    pub async fn own_liveness(&self) -> LivenessReport {
        let processes = self.layout.processes();
        let responses = join_all(processes.iter().map(|process| self.responds(process))).await;
        processes
            .iter()
            .zip(responses)
            .filter(|(_, responds)| !responds)
            .map(|(process, _)| Unresponsive::new(&process.node, Some(&process.name)))
            .collect()
    }

    /// Any status will do. A connection is not enough: the kernel accepts it for a process that hangs.
    async fn responds(&self, process: &Process) -> bool {
        if let Some(address) = process.listen(0) {
            let response = self.http.get(address, "/version", NO_QUERY, PROCESS_TIMEOUT);
            return response.await.is_ok();
        }
        let socket = self.layout.control_socket(&process.name);
        let response = tokio::time::timeout(PROCESS_TIMEOUT, control::exchange(&socket, "GET", "/"));
        matches!(response.await, Ok(Ok(_)))
    }
}
