//! `hearth status`: the live state of every process, and the findings (problems) of the health checks.
//!
//! Three kinds of process get extra detail: the members of Chainfire (the cluster's Raft store), the agents
//! (which run the VMs), and the guards (which fence HA guests when the node loses its lease).

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use chainfire_client::{Client, ClientConfig, Member};
use hearth_node::Process;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use monitor_core::{HealthReport, ProcessHealth};
use monitor_probe::Probe;
use serde::Serialize;

use super::layout::Layout;
use super::{control, health};
use crate::context::Context;
use crate::failure::fail;
use crate::output::{Format, Output, Row, bytes, note, print};
use crate::processes::ProcessHandle;

/// Timeout for a request to Chainfire or to an agent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The leader ID that a Chainfire member reports while it knows of no leader.
const NO_LEADER: u64 = 0;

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
        let name = match &self.node {
            Some(node) => format!("{node}/{}", self.name),
            None => self.name.clone(),
        };
        vec![
            name,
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

/// How many of Chainfire's members respond.
pub(super) struct MemberCount {
    pub(super) reachable: usize,
    pub(super) total: usize,
}

/// Queries this node's processes and Chainfire, using the certificate of the node's local tools.
pub(crate) struct Prober {
    /// Collects the basic health of processes. `Prober` adds the details.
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

    /// Counts the members in Chainfire's live member list, because nodes may have joined or left since this
    /// node's configuration was written. Returns `None` in a single-machine cluster, or if the list is
    /// unavailable.
    pub(super) async fn count_members(&self, layout: &Layout) -> Option<MemberCount> {
        let is_single_machine = layout.spec.address.is_none();
        if is_single_machine {
            return None;
        }
        let members = self
            .chainfire
            .with_deadline(REQUEST_TIMEOUT)
            .member_list()
            .await
            .ok()?;
        let config = ClientConfig::new(members.iter().filter_map(Member::client_address));
        let client = Client::connect(&config, Some(self.identity.clone())).ok()?;
        let responses = client.status().await;
        Some(MemberCount {
            reachable: responses.iter().filter(|(_, response)| response.is_ok()).count(),
            total: members.len(),
        })
    }

    /// Adds the Raft role, term and revision to the rows of the local Chainfire members.
    async fn add_member_details(&self, layout: &Layout, rows: &mut [ProcessStatus]) {
        let is_ready = |member: &Process| rows.iter().any(|row| row.ready && row.name == member.name);
        if !layout.processes_of("chainfire").iter().any(is_ready) {
            return;
        }
        let responses = self.chainfire.status().await;
        let count_of_configured_members = MemberCount {
            reachable: responses.iter().filter(|(_, response)| response.is_ok()).count(),
            total: responses.len(),
        };
        let count_of_current_members = self.count_members(layout).await;
        let MemberCount { reachable, total } =
            count_of_current_members.unwrap_or(count_of_configured_members);

        for (endpoint, response) in responses {
            let Ok(status) = response else { continue };
            let role = match status.leader {
                NO_LEADER => "no leader",
                leader if leader == status.id => "leader",
                _ => "follower",
            };
            if let Some(row) = local_member_row(rows, &endpoint) {
                row.detail = format!(
                    "{role}, term {}, revision {}, {reachable} of {total} members reachable",
                    status.raft_term, status.revision
                );
            }
        }
    }
}

/// Returns the row of the ready Chainfire member at `endpoint`. Members on other machines have no row.
fn local_member_row<'a>(rows: &'a mut [ProcessStatus], endpoint: &str) -> Option<&'a mut ProcessStatus> {
    let client_port: u16 = endpoint.strip_prefix("127.0.0.1:")?.parse().ok()?;
    // A member's client port is the first of its ports.
    rows.iter_mut()
        .find(|row| row.ready && row.ports.first() == Some(&client_port))
}

/// Marks the row of each agent that has not registered its node with the control plane. The state column does
/// not show this, because an agent reports ready either way.
///
/// The script images/metal/hearth-os matches the words "not registered".
async fn add_agent_details(layout: &Layout, rows: &mut [ProcessStatus]) {
    for agent in layout.processes_of("agent") {
        if let Some(row) = rows.iter_mut().find(|row| row.ready && row.name == agent.name) {
            let socket = layout.control_socket(&agent.name);
            match monitor_probe::control::is_registered(&socket, REQUEST_TIMEOUT).await {
                // `None` comes from an older agent, which does not report its registration.
                Ok(None | Some(true)) => {}
                Ok(Some(false)) => row.detail = "not registered".to_owned(),
                Err(error) => row.detail = format!("not registered, or not responding: {error}"),
            }
        }
    }
}

/// Adds the state of the node's lease and HA guests to the row of each guard.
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

/// Prints the verdict, the findings and the processes, and fails if a finding is critical. When run on a node, lists that
/// node's processes. Otherwise it asks the API, and lists the processes of all nodes.
pub(crate) async fn run(data: &Path, local_only: bool, context: &Context, out: Output) -> Result<()> {
    if local_only {
        return run_local(&Layout::load(data)?, out).await;
    }
    let probe = health::local_probe(data, context)?;
    let report = health::report(probe.as_ref(), context).await?;
    let local_node = probe.as_ref().map(Probe::layout);
    let rows = match local_node {
        Some(layout) => rows_of_local_node(layout, &report).await,
        None => rows_of_all_nodes(&report),
    };

    health::show_verdict(&report, out)?;
    health::show_nodes(&report, out)?;
    out.list(&rows)?;
    if let Some(layout) = local_node {
        print_node_summary(layout);
    }
    health::require_healthy(&report)
}

/// Returns the rows of this node's processes, with the details that only the node itself can supply.
async fn rows_of_local_node(layout: &Layout, report: &HealthReport) -> Vec<ProcessStatus> {
    let mut rows = vec![];
    for node in &report.nodes {
        if layout.spec.name.as_str() == node.name {
            rows.extend(node.processes.iter().cloned().map(ProcessStatus::from));
        }
    }
    add_agent_details(layout, &mut rows).await;
    add_guard_details(layout, &mut rows).await;
    // If the certificate cannot be loaded, the rows just lack the member details.
    if let Ok(prober) = Prober::new(layout) {
        prober.add_member_details(layout, &mut rows).await;
    }
    rows
}

fn rows_of_all_nodes(report: &HealthReport) -> Vec<ProcessStatus> {
    let mut rows = vec![];
    for node in &report.nodes {
        for process in &node.processes {
            let mut row = ProcessStatus::from(process.clone());
            row.node = Some(node.name.clone());
            rows.push(row);
        }
    }
    rows
}

/// Prints what runs this node's processes, and where its data and logs are.
fn print_node_summary(layout: &Layout) {
    let supervisor = ProcessHandle::from_file(&layout.pid_file("supervisor"));
    let units = super::systemd::Units::for_node(layout);
    let log_dir = layout.data.join("log").display().to_string();
    let (manager, logs) = if let Some(supervisor) = supervisor {
        let manager = match units {
            Some(units) if units.is_active() => {
                format!("supervisor: pid {} in {}", supervisor.pid, units.name)
            }
            _ => format!("supervisor: pid {}", supervisor.pid),
        };
        (manager, log_dir)
    } else if let Some(units) = units {
        if !units.is_active() {
            note(format!("{} is not active; `hearth up` starts it", units.name));
            return;
        }
        (format!("run by {}", units.name), "in the journal".to_owned())
    } else {
        note("the supervisor is not running, so it will not restart failed processes; `hearth up` starts it");
        return;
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
    let not_ready: Vec<&str> = rows
        .iter()
        .filter(|p| !p.ready)
        .map(|p| p.name.as_str())
        .collect();
    if out.format == Format::Table {
        let ready = rows.len() - not_ready.len();
        print(&format!("{ready} of {} services are ready\n", rows.len()))?;
    }
    out.list(&rows)?;
    print_node_summary(layout);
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
