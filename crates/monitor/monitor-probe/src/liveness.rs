//! Checks which machines and processes respond. Unlike a diagnosis, this uses short timeouts and does not
//! wait for those that hang.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use hearth_node::Process;
use monitor_core::{LivenessReport, Unresponsive};

use crate::cluster::CONCURRENT_MACHINES;
use crate::http::{NO_QUERY, parse};
use crate::{Member, Probe, control, paths};

const PROCESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than `PROCESS_TIMEOUT`, so that a machine has time to report which process hangs.
const MACHINE_TIMEOUT: Duration = Duration::from_millis(2500);

impl Probe {
    /// Checks all machines. It uses the cached list of machines, because the service that lists them
    /// (Kindling) may be the process that hangs.
    pub async fn liveness(&self) -> LivenessReport {
        let members = self.cached_members();
        let checks: Vec<_> = members.iter().map(|member| self.liveness_of(member)).collect();
        let checks = futures::stream::iter(checks).buffer_unordered(CONCURRENT_MACHINES);
        let reports: Vec<LivenessReport> = checks.collect().await;
        let mut unresponsive: Vec<_> = reports
            .into_iter()
            .flat_map(|report| report.unresponsive)
            .collect();
        unresponsive.sort_by(|a, b| a.node.cmp(&b.node));
        unresponsive.into_iter().collect()
    }

    async fn liveness_of(&self, member: &Member) -> LivenessReport {
        if self.is_self(member) {
            return self.local_liveness().await;
        }
        let Some(addresses) = member.probe_addresses() else {
            return LivenessReport::default();
        };
        let response = self
            .http
            .get(addresses.monitor, paths::LIVENESS, NO_QUERY, MACHINE_TIMEOUT);
        match response.await {
            // An older monitor lacks this route, but its error response still shows that it is alive.
            Ok(response) => parse(&response.body).unwrap_or_default(),
            Err(_) => LivenessReport::from_iter([Unresponsive::new(&member.name, None)]),
        }
    }

    /// Checks this machine's processes.
    pub async fn local_liveness(&self) -> LivenessReport {
        let processes = self.layout.processes();
        let responses = join_all(processes.iter().map(|process| self.responds(process))).await;
        processes
            .iter()
            .zip(responses)
            .filter(|(_, responds)| !responds)
            .map(|(process, _)| Unresponsive::new(&process.node, Some(&process.name)))
            .collect()
    }

    /// Whether the process returns any HTTP response. A successful connection is not enough, because the
    /// kernel accepts connections for a hung process.
    async fn responds(&self, process: &Process) -> bool {
        // A process serves HTTP on its first port or, if it has no ports, on its control socket.
        if let Some(address) = process.listen(0) {
            let response = self.http.get(address, "/version", NO_QUERY, PROCESS_TIMEOUT);
            return response.await.is_ok();
        }
        let socket = self.layout.control_socket(&process.name);
        let response = tokio::time::timeout(PROCESS_TIMEOUT, control::exchange(&socket, "GET", "/"));
        matches!(response.await, Ok(Ok(_)))
    }
}
