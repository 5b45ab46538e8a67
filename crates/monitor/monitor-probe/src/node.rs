//! Gathers the facts of this node: the state of its host and processes, and the reports of its services.
//!
//! A service has at most one *main* report. If that cannot be fetched or parsed, the failure becomes a fact
//! itself. Its other reports are *optional*, and their failures are ignored.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use hearth_node::Process;
use hearth_service::clock::now_ms;
use monitor_core::ProcessHealth;
use monitor_core::facts::{
    ApiAddressFacts, ChainfireFacts, DnsFacts, GuardFacts, NodeFacts, ProcessFacts, RolloutFailureFacts,
};
use serde::Deserialize;

use crate::http::{Failure, NO_QUERY, is_listening, parse};
use crate::{Probe, ProcessHandle, chainfire, control, host, logs, raid};

/// Timeout for a readiness check.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching a process's facts or metrics.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of processes queried concurrently. On a slow machine, running all TLS handshakes at once
/// makes all of them time out.
const CONCURRENT_PROCESSES: usize = 3;
/// The route on which a service reports its facts to the monitor.
const SERVICE_FACTS_PATH: &str = "/internal/health";
/// The index of the port on which a process serves its health and reports. Agents and guards have no ports,
/// only a control socket.
const HEALTH_PORT_INDEX: usize = 0;
/// The body of a failed readiness check is cut to this length.
const MAX_DETAIL_CHARS: usize = 500;

/// The result of requesting a process's main report.
enum MainReport {
    NotOffered,
    Received { body: String },
    Failed { reason: String },
}

/// The response of `/status` from a guard, the node's fencing agent.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GuardStatus {
    #[serde(rename = "standing")]
    pub(crate) state: GuardState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GuardState {
    pub(crate) lease_held: bool,
    pub(crate) fenced: bool,
    /// Number of HA guests on the node.
    pub(crate) movable_guests: u64,
    pub(crate) guests_killed: u64,
    #[serde(rename = "trouble")]
    failure_reason: String,
}

impl Probe {
    /// Returns the state of these processes, in start order.
    pub async fn processes(&self, processes: &[Process]) -> Vec<ProcessFacts> {
        let mut processes = processes.to_vec();
        processes.sort_by_key(|process| process.role.stage);
        let probes: Vec<_> = processes
            .iter()
            .map(|process| self.process_facts(process))
            .collect();
        futures::stream::iter(probes)
            .buffered(CONCURRENT_PROCESSES)
            .collect()
            .await
    }

    async fn process_facts(&self, process: &Process) -> ProcessFacts {
        let pid_file = self.layout.pid_file(&process.name);
        let readiness = self.readiness(process).await;
        let handle = ProcessHandle::from_file(&pid_file);
        let mut health = ProcessHealth::default();
        // A process that did not respond in time would only make the version request time out too.
        let timed_out = readiness.as_ref().is_err_and(|failure| failure.timed_out);
        if !timed_out {
            health.version = self.version(process).await;
        }
        health.name.clone_from(&process.name);
        health.ready = readiness.is_ok() && handle.is_some();
        health.pid = handle.map(|handle| handle.pid);
        health.uptime_s = handle.and_then(ProcessHandle::age_s);
        health.memory_bytes = handle.and_then(ProcessHandle::resident_bytes);
        health.ports.clone_from(&process.ports);
        let mut waiting_for = None;
        if let Err(failure) = readiness {
            health.detail = failure.message;
            waiting_for = failure.waiting_for;
        }
        ProcessFacts {
            waiting_for,
            role: process.role.name.to_owned(),
            health,
            ..ProcessFacts::default()
        }
    }

    pub(crate) async fn readiness(&self, process: &Process) -> Result<(), Failure> {
        let Some(address) = process.listen(HEALTH_PORT_INDEX) else {
            let accepts = control::accepts(&self.layout.control_socket(&process.name)).await;
            if accepts {
                return Ok(());
            }
            return Err("control socket not responding".to_owned().into());
        };
        let response = self.http.get(address, "/readyz", NO_QUERY, READY_TIMEOUT).await?;
        if response.status.is_success() {
            return Ok(());
        }
        Err(Failure {
            message: format!("{:.MAX_DETAIL_CHARS$}", response.body.trim()),
            timed_out: false,
            waiting_for: response.waiting_for,
        })
    }

    async fn version(&self, process: &Process) -> Option<String> {
        let address = process.listen(HEALTH_PORT_INDEX)?;
        let body = self
            .http
            .text(address, "/version", NO_QUERY, READY_TIMEOUT)
            .await
            .ok()?;
        let value: serde_json::Value = parse(&body).ok()?;
        Some(value.get("version")?.as_str()?.to_owned())
    }

    /// Requests a path from a process's port or control socket.
    pub(crate) async fn query_process(&self, process: &Process, path: &str) -> Result<String, String> {
        match process.listen(HEALTH_PORT_INDEX) {
            Some(address) => self.http.text(address, path, NO_QUERY, REPORT_TIMEOUT).await,
            None => control::get(&self.layout.control_socket(&process.name), path, REPORT_TIMEOUT).await,
        }
    }

    /// Gathers all of this node's facts.
    pub async fn node_facts(&self) -> NodeFacts {
        let started_ms = now_ms();
        let processes = self.layout.processes();

        // Inspect the host in the background while the processes are probed.
        let layout = self.layout.clone();
        let local_processes = processes.clone();
        let host_facts = tokio::task::spawn_blocking(move || NodeFacts {
            address_missing: host::address_is_missing(&layout),
            // A drill is a trial copy of the cluster, restored only to rehearse a restore.
            drill: hearth_node::pki::is_drill(&layout),
            issuer_address: layout.issuer_address().map(|address| address.to_string()),
            config_errors: host::config_errors(&layout, &local_processes),
            missing_data: host::missing_data(&layout),
            damaged_stores: host::damaged_stores(&layout),
            certificates: host::certificates(&layout, &local_processes),
            disks: host::disks(&layout, &local_processes),
            degraded_arrays: raid::degraded_arrays(raid::BLOCK_DEVICES.as_ref()),
            ..NodeFacts::default()
        });
        let process_facts = self.processes(&processes).await;
        let mut facts = host_facts.await.unwrap_or_default();
        facts.config_errors.extend(self.spec_error.clone());
        facts.processes = process_facts;
        self.explain_stopped(&mut facts.processes, &processes).await;

        self.add_service_reports(&mut facts, &processes).await;
        facts.started_ms = started_ms;
        facts.finished_ms = now_ms();
        facts
    }

    /// Fetches the services' own reports concurrently. `facts.processes` must already say which are ready.
    async fn add_service_reports(&self, facts: &mut NodeFacts, processes: &[Process]) {
        let is_ready = |process: &&Process| {
            let mut states = facts.processes.iter();
            states.any(|state| state.health.ready && state.health.name == process.name)
        };
        let ready: Vec<&Process> = processes.iter().filter(is_ready).collect();
        let is_any_running = facts.processes.iter().any(|state| state.health.pid.is_some());
        let query_main_reports = join_all(ready.iter().map(|process| self.main_report(process)));
        let (chainfire, main_reports, (), sync_latencies) = tokio::join!(
            self.chainfire_report(is_any_running),
            query_main_reports,
            self.add_optional_reports(facts, &ready),
            self.sync_latencies(processes),
        );

        facts.chainfire = chainfire;
        facts.sync_latencies = sync_latencies;
        for (process, report) in ready.into_iter().zip(main_reports) {
            let outcome = match report {
                MainReport::NotOffered => continue,
                MainReport::Received { body } => add_main_report(facts, process, &body),
                MainReport::Failed { reason } => Err(reason),
            };
            if let Err(reason) = outcome {
                facts.failed_probes.push((process.role.name.to_owned(), reason));
            }
        }
    }

    /// Queries Chainfire, unless this node has no usable certificate, is stopped or has no Chainfire member.
    async fn chainfire_report(&self, is_any_process_running: bool) -> Option<ChainfireFacts> {
        let identity = self.http.identity.as_ref()?;
        if !is_any_process_running || !self.layout.spec.runs("chainfire") {
            return None;
        }
        chainfire::facts(&self.layout, identity).await
    }

    async fn add_optional_reports(&self, facts: &mut NodeFacts, ready: &[&Process]) {
        let (
            deleted_projects_with_resources,
            failing_directories,
            outdated_clients,
            dns,
            failing_targets,
            feature_level,
        ) = tokio::join!(
            self.optional_report(ready, "aegis", "/internal/stranded"),
            self.optional_report(ready, "aegis", "/internal/directories"),
            self.optional_report(ready, "aegis", "/internal/outdated-clients"),
            self.optional_report(ready, "flashdns", SERVICE_FACTS_PATH),
            self.optional_report(ready, "monitor", crate::paths::FAILING_TARGETS),
            self.optional_report(ready, "aegis", "/v1/feature-level"),
        );
        facts.stranded = deleted_projects_with_resources.unwrap_or_default();
        facts.failing_directories = failing_directories;
        facts.outdated_clients = outdated_clients.unwrap_or_default();
        let flashdns = facts
            .processes
            .iter_mut()
            .find(|process| process.role == "flashdns");
        if let Some((flashdns, udp_paths)) = flashdns.zip(dns.as_ref().map(DnsFacts::udp_paths)) {
            flashdns.health.detail = udp_paths;
        }
        facts.dns = dns;
        facts.failing_targets = failing_targets.unwrap_or_default();
        facts.feature_level = feature_level;

        let (failed_rollout, api_address) = tokio::join!(self.failed_rollout(ready), self.api_address());
        facts.failed_rollout = failed_rollout;
        facts.api_address = api_address;
    }

    async fn failed_rollout(&self, ready: &[&Process]) -> Option<RolloutFailureFacts> {
        let status: serde_json::Value = self.optional_report(ready, "kindling", "/v1/rollout").await?;
        let rollout = &status["rollout"];
        if rollout["state"] != "failed" {
            return None;
        }
        RolloutFailureFacts::deserialize(&rollout["error"]).ok()
    }

    /// Asks the API proxy even if it is not ready, because it may hold the address nevertheless.
    async fn api_address(&self) -> Option<ApiAddressFacts> {
        let address = self.layout.spec.public.address?.to_string();
        let proxy = self.layout.processes_of("api").pop()?;
        let response = Box::pin(self.query_process(&proxy, "/.well-known/hearth")).await;
        let problem = match response.and_then(|body| parse::<serde_json::Value>(&body)) {
            Ok(discovery) => match ApiAddressFacts::deserialize(&discovery["floating_address"]) {
                Ok(report) if report.address == address => return Some(report),
                _ => "the API proxy has not loaded the address; run `hearth config apply`".to_owned(),
            },
            Err(reason) => format!("the API proxy does not respond: {reason}"),
        };
        Some(ApiAddressFacts {
            address,
            is_held: false,
            problem: Some(problem),
        })
    }

    /// Fetches a report from the ready process with this role. Failures are ignored: an older release may
    /// lack the route, and an unresponsive role or Chainfire raises its own finding.
    async fn optional_report<T: serde::de::DeserializeOwned>(
        &self,
        ready: &[&Process],
        role: &str,
        path: &str,
    ) -> Option<T> {
        let process = ready.iter().find(|process| process.role.name == role)?;
        let body = Box::pin(self.query_process(process, path)).await.ok()?;
        parse(&body).ok()
    }

    /// For each stopped process, records the last error in its log, and any of its ports that another program
    /// holds.
    async fn explain_stopped(&self, states: &mut [ProcessFacts], processes: &[Process]) {
        for state in states.iter_mut().filter(|state| state.health.pid.is_none()) {
            let name = &state.health.name;
            state.last_error = logs::last_error(&self.layout, name);
            // A Hearth process that was started by hand has no pid file but reports a version. Its ports do
            // not count as taken.
            if state.health.version.is_some() {
                continue;
            }
            let Some(process) = processes.iter().find(|process| process.name == *name) else {
                continue;
            };
            let addresses = (0..).map_while(|index| process.listen(index));
            for address in addresses {
                // Read the pid file again, because the process may have started meanwhile.
                if is_listening(address).await
                    && ProcessHandle::from_file(&self.layout.pid_file(name)).is_none()
                {
                    state.taken_port = Some(address.port());
                }
            }
        }
    }

    async fn main_report(&self, process: &Process) -> MainReport {
        let role = process.role.name;
        let path = match role {
            "plasmavmc" | "flaredb-pd" | "agent" => SERVICE_FACTS_PATH,
            "guard" => "/status",
            "aegis" => "/v1/key-rotation",
            _ => return MainReport::NotOffered,
        };
        match self.query_process(process, path).await {
            Ok(body) => MainReport::Received { body },
            // An older Aegis lacks the route. An Aegis that cannot read Chainfire is already reported as not
            // ready.
            Err(_) if role == "aegis" => MainReport::NotOffered,
            Err(reason) => MainReport::Failed { reason },
        }
    }
}

/// Parses the main report of `process` into `facts`.
fn add_main_report(facts: &mut NodeFacts, process: &Process, body: &str) -> Result<(), String> {
    match process.role.name {
        "plasmavmc" => facts.compute = Some(parse(body)?),
        // A placement driver that is not the leader reports `null`.
        "flaredb-pd" => facts.flaredb = parse(body)?,
        "aegis" => facts.keys = Some(parse(body)?),
        "agent" => facts.agents.push(parse(body)?),
        // The guard is the only other role with a report.
        _ => {
            let state = parse::<GuardStatus>(body)?.state;
            facts.guards.push(GuardFacts {
                node: process.node.clone(),
                lease_held: state.lease_held,
                fenced: state.fenced,
                reason: state.failure_reason,
            });
        }
    }
    Ok(())
}
