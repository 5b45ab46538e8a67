//! `hearth status`: the live state of every process, and the findings (problems) of the health checks.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use chainfire_client::{Client, ClientConfig, Member};
use hearth_node::Process;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use monitor_core::ProcessHealth;
use monitor_probe::Probe;
use serde::Serialize;

use super::layout::Layout;
use super::{control, health};
use crate::context::Context;
use crate::failure::fail;
use crate::output::{Output, Row, bytes, note};
use crate::processes::ProcessHandle;

/// Timeout for a request to Chainfire or to an agent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The current state of one process.
#[derive(Debug, Serialize)]
pub(crate) struct ProcessStatus {
    pub(crate) name: String,
    pub(crate) ready: bool,
    pub(crate) pid: Option<u32>,
    pub(crate) uptime_s: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) version: Option<String>,
    pub(crate) ports: Vec<u16>,
    /// The process's role in its quorum, or the reason why it is not ready.
    pub(crate) detail: String,
    /// The node that runs the process. Set only when the list covers the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

impl From<ProcessHealth> for ProcessStatus {
    fn from(health: ProcessHealth) -> Self {
        Self {
            name: health.name,
            ready: health.ready,
            pid: health.pid,
            uptime_s: health.uptime_s,
            memory_bytes: health.memory_bytes,
            version: health.version,
            ports: health.ports,
            detail: health.detail,
            node: None,
        }
    }
}

impl Row for ProcessStatus {
    const HEADER: &'static [&'static str] = &[
        "service", "state", "pid", "up", "memory", "version", "ports", "detail",
    ];

    fn cells(&self) -> Vec<String> {
        let state = match (self.ready, self.pid) {
            (true, _) => "ready",
            (false, Some(_)) => "not ready",
            (false, None) => "down",
        };
        let ports: Vec<String> = self.ports.iter().map(u16::to_string).collect();
        vec![
            self.node
                .as_ref()
                .map_or_else(|| self.name.clone(), |node| format!("{node}/{}", self.name)),
            state.to_owned(),
            self.pid.map_or_else(|| "-".to_owned(), |p| p.to_string()),
            self.uptime_s
                .map_or_else(|| "-".to_owned(), hearth_text::format::compact_duration),
            self.memory_bytes.map_or_else(|| "-".to_owned(), format_memory),
            self.version.clone().unwrap_or_else(|| "-".to_owned()),
            ports.join(","),
            self.detail.clone(),
        ]
    }
}

/// Formats a process's memory, rounded down to whole MiB.
fn format_memory(memory_bytes: u64) -> String {
    const MIB: u64 = 1 << 20;
    bytes(memory_bytes - memory_bytes % MIB)
}

/// Queries this node's processes, using the operator certificate.
pub(crate) struct Prober {
    probe: Probe,
    chainfire: Client,
    identity: Identity,
}

impl Prober {
    pub(crate) fn new(layout: &Layout) -> Result<Prober> {
        let identity = Identity::load(&layout.tls(&layout.operator()))?;
        let chainfire = Client::connect(
            &ClientConfig::new(layout.chainfire_endpoints()),
            Some(identity.clone()),
        )?;
        Ok(Prober {
            probe: Probe::from_layout(layout)?,
            chainfire,
            identity,
        })
    }

    /// Returns the state of the given processes, in start order.
    pub(crate) async fn processes(&self, layout: &Layout, processes: &[Process]) -> Vec<ProcessStatus> {
        let states = self.probe.processes(processes).await;
        let mut rows: Vec<ProcessStatus> = states.into_iter().map(|state| state.health.into()).collect();
        add_guard_details(layout, &mut rows).await;
        rows
    }

    /// Returns the number of reachable Chainfire members and the total. Uses the live member list, because
    /// nodes may have joined or left since this node's configuration was written. Returns `None` if this node
    /// has no address or the list is unavailable.
    pub(super) async fn count_members(&self, layout: &Layout) -> Option<(usize, usize)> {
        layout.spec.address?;
        let members = self
            .chainfire
            .with_deadline(REQUEST_TIMEOUT)
            .member_list()
            .await
            .ok()?;
        let addresses = ClientConfig::new(members.iter().filter_map(Member::client_address));
        let responses = Client::connect(&addresses, Some(self.identity.clone()))
            .ok()?
            .status()
            .await;
        let reachable = responses.iter().filter(|(_, response)| response.is_ok()).count();
        Some((reachable, members.len()))
    }

    /// Adds the Raft role, term and revision to the rows of the local Chainfire members.
    async fn add_member_details(&self, layout: &Layout, rows: &mut [ProcessStatus]) {
        let is_ready = |member: &Process| rows.iter().any(|row| row.ready && row.name == member.name);
        if !layout.processes_of("chainfire").iter().any(is_ready) {
            return;
        }
        let members = self.chainfire.status().await;
        let responding = members.iter().filter(|(_, response)| response.is_ok()).count();
        // Without the live member list, count the configured endpoints.
        let (reachable, total) = self
            .count_members(layout)
            .await
            .unwrap_or((responding, members.len()));
        for (endpoint, response) in members {
            let Ok(status) = response else { continue };
            let role = match status.leader {
                0 => "no leader",
                leader if leader == status.id => "leader",
                _ => "follower",
            };
            // Only local members have a row. Remote members contribute just to the count.
            let local_port = endpoint
                .strip_prefix("127.0.0.1:")
                .and_then(|port| port.parse::<u16>().ok());
            let Some(port) = local_port else { continue };
            let member_row = rows
                .iter_mut()
                .find(|row| row.ready && row.ports.first() == Some(&port));
            if let Some(row) = member_row {
                row.detail = format!(
                    "{role}, term {}, revision {}, {reachable} of {total} members reachable",
                    status.raft_term, status.revision
                );
            }
        }
    }
}

/// Notes in an agent's row if it is not registered, because an agent reports ready even without the control
/// plane. The script images/metal/hearth-os matches the words "not registered".
async fn add_agent_details(layout: &Layout, rows: &mut [ProcessStatus]) {
    for agent in layout.processes_of("agent") {
        if let Some(row) = rows.iter_mut().find(|row| row.ready && row.name == agent.name) {
            match monitor_probe::control::is_registered(&layout.control_socket(&agent.name), REQUEST_TIMEOUT)
                .await
            {
                // An older agent does not report its registration.
                Ok(None | Some(true)) => {}
                Ok(Some(false)) => "not registered".clone_into(&mut row.detail),
                Err(error) => row.detail = format!("not registered, or not responding: {error}"),
            }
        }
    }
}

/// Adds the state of its lease and HA guests to the row of each guard (fencing agent).
async fn add_guard_details(layout: &Layout, rows: &mut [ProcessStatus]) {
    for guard in layout.processes_of("guard") {
        if let Some(row) = rows.iter_mut().find(|row| row.ready && row.name == guard.name) {
            row.detail = match control::guard_status(&layout.control_socket(&guard.name)).await {
                Ok(status) => status.fencing.summary(),
                Err(error) => format!("{error:#}"),
            };
        }
    }
}

/// Prints the processes and the findings, and fails if a finding is critical. On a node, lists that node's
/// processes; through the API, those of all nodes.
pub(crate) async fn run(data: &Path, local: bool, context: &Context, out: Output) -> Result<()> {
    if local {
        return run_local(&Layout::load(data)?, out).await;
    }
    let probe = health::local_probe(data, context)?;
    let report = health::report(probe.as_ref(), context).await?;
    let layout = probe.as_ref().map(Probe::layout);
    let mut rows: Vec<ProcessStatus> = vec![];
    for node in &report.nodes {
        let node_label = match layout {
            // Through the API, the rows of all nodes are listed, so each names its node.
            None => Some(&node.name),
            Some(layout) if layout.spec.name.as_str() == node.name => None,
            Some(_) => continue,
        };
        rows.extend(node.processes.iter().map(|process| ProcessStatus {
            node: node_label.cloned(),
            ..ProcessStatus::from(process.clone())
        }));
    }
    if let Some(layout) = layout {
        add_agent_details(layout, &mut rows).await;
        add_guard_details(layout, &mut rows).await;
        // Without the operator certificate, the rows just lack the member details.
        if let Ok(prober) = Prober::new(layout) {
            prober.add_member_details(layout, &mut rows).await;
        }
    }

    out.list(&rows)?;
    if let Some(layout) = layout {
        print_node_summary(layout);
    }
    health::show(&report, out)?;
    health::require_healthy(&report)
}

/// Prints what runs this node's processes, and where its data and logs are.
fn print_node_summary(layout: &Layout) {
    let supervisor = ProcessHandle::from_file(&layout.pid_file("supervisor"));
    let units = super::systemd::Units::for_node(layout);
    let log_dir = layout.data.join("log").display().to_string();
    let (manager, logs) = match (supervisor, units) {
        (Some(process), Some(units)) if units.is_active() => (
            format!("supervisor: pid {} in {}", process.pid, units.name),
            log_dir,
        ),
        (Some(process), _) => (format!("supervisor: pid {}", process.pid), log_dir),
        (None, Some(units)) if units.is_active() => {
            (format!("run by {}", units.name), "in the journal".to_owned())
        }
        (None, Some(units)) => return note(format!("{} is not active; `hearth up` starts it", units.name)),
        (None, None) => {
            return note(
                "the supervisor is not running, so it will not restart failed processes; `hearth up` starts it",
            );
        }
    };
    let roles: Vec<_> = layout.spec.roles.iter().map(|set| set.as_str()).collect();
    note(format!(
        "node {} ({}); {manager}; data {}; logs {logs}",
        layout.spec.name,
        roles.join(", "),
        layout.data.display()
    ));
}

/// Prints only this machine's processes. Fails if one is not ready, so that scripts can poll the command.
async fn run_local(layout: &Layout, out: Output) -> Result<()> {
    let prober = Prober::new(layout)?;
    let mut rows = prober.processes(layout, &layout.processes()).await;
    add_agent_details(layout, &mut rows).await;
    prober.add_member_details(layout, &mut rows).await;
    out.list(&rows)?;
    print_node_summary(layout);
    let not_ready: Vec<&str> = rows
        .iter()
        .filter(|p| !p.ready)
        .map(|p| p.name.as_str())
        .collect();
    if not_ready.is_empty() {
        return Ok(());
    }

    Err(fail(
        ErrorKind::Unavailable,
        format!(
            "{} of {} services are not ready: {}",
            not_ready.len(),
            rows.len(),
            not_ready.join(", ")
        ),
        format!(
            "`hearth up` starts them; their logs are in {}",
            layout.data.join("log").display()
        ),
    ))
}
