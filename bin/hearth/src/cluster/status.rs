//! `hearth status`: the live state of every process.

use std::time::Duration;

use anyhow::{Context, Result};
use chainfire_client::{Client, ClientConfig, Member};
use futures::StreamExt;
use hearth_node::Process;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::control;
use super::layout::Layout;
use crate::failure::fail;
use crate::output::{Output, Row, bytes, note};
use crate::processes::Known;

/// Longest a process may take to answer.
const LIMIT: Duration = Duration::from_secs(3);
/// Processes asked at a time. On a slow machine all handshakes at once take too long together, and none succeeds.
const AT_ONCE: usize = 3;
const TIMED_OUT: &str = "timed out";

/// One process as it is now.
#[derive(Debug, Serialize)]
pub(crate) struct ProcessStatus {
    pub(crate) name: String,
    pub(crate) ready: bool,
    pub(crate) pid: Option<u32>,
    pub(crate) uptime_s: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) version: Option<String>,
    pub(crate) ports: Vec<u16>,
    /// Role in its quorum, or why it is not ready.
    pub(crate) detail: String,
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
            self.name.clone(),
            state.to_owned(),
            self.pid.map_or_else(|| "-".to_owned(), |p| p.to_string()),
            self.uptime_s.map_or_else(|| "-".to_owned(), duration),
            self.memory_bytes
                .map_or_else(|| "-".to_owned(), |b| bytes(b >> 20 << 20)),
            self.version.clone().unwrap_or_else(|| "-".to_owned()),
            ports.join(","),
            self.detail.clone(),
        ]
    }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds}s"),
        120..=7199 => format!("{}m", seconds / 60),
        7200..=172_799 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86400),
    }
}

/// Asks the processes, as the operator of this machine.
pub(crate) struct Prober {
    http: reqwest::Client,
    chainfire: Client,
    identity: Identity,
}

impl Prober {
    pub(crate) fn new(layout: &Layout) -> Result<Prober> {
        let identity = Identity::load(&layout.tls(&layout.operator()))?;
        let mut config = rustls::ClientConfig::clone(&identity.client_config());
        config.alpn_protocols.clear();
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .no_proxy()
            .timeout(LIMIT)
            .build()
            .context("cannot set up the HTTP client")?;
        let chainfire = Client::connect(
            &ClientConfig::new(layout.chainfire_endpoints()),
            Some(identity.clone()),
        )?;
        Ok(Prober {
            http,
            chainfire,
            identity,
        })
    }

    /// Ready, or why not.
    async fn readiness(&self, layout: &Layout, process: &Process) -> std::result::Result<(), String> {
        let Some(port) = process.ports.first() else {
            let there = control::answers(&layout.control_socket(&process.name)).await;
            return there
                .then_some(())
                .ok_or_else(|| "control socket not responding".to_owned());
        };
        let url = format!("https://127.0.0.1:{port}/readyz");
        match self.http.get(url).send().await {
            Ok(answer) if answer.status().is_success() => Ok(()),
            Ok(answer) => Err(answer.text().await.unwrap_or_default().trim().to_owned()),
            Err(error) if error.is_timeout() => Err(TIMED_OUT.to_owned()),
            Err(error) if error.is_connect() => Err("not listening".to_owned()),
            Err(error) => Err(hearth_service::tasks::chain(&error)),
        }
    }

    async fn version(&self, process: &Process) -> Option<String> {
        let url = format!("https://127.0.0.1:{}/version", process.ports.first()?);
        let answer = self.http.get(url).send().await.ok()?;
        let value: serde_json::Value = answer.json().await.ok()?;
        Some(value.get("version")?.as_str()?.to_owned())
    }

    /// The state of these processes, in start order.
    pub(crate) async fn processes(&self, layout: &Layout, processes: &[Process]) -> Vec<ProcessStatus> {
        let mut processes: Vec<_> = processes.iter().collect();
        processes.sort_by_key(|process| process.role.stage);
        let probes = futures::stream::iter(processes).map(|process| self.process(layout, process));
        probes.buffered(AT_ONCE).collect().await
    }

    async fn process(&self, layout: &Layout, process: &Process) -> ProcessStatus {
        let known = Known::from_file(&layout.pid_file(&process.name));
        // One after the other, over one connection.
        let readiness = self.readiness(layout, process).await;
        let version = match &readiness {
            Err(why) if why == TIMED_OUT => None,
            _ => self.version(process).await,
        };
        ProcessStatus {
            name: process.name.clone(),
            ready: readiness.is_ok() && known.is_some(),
            pid: known.map(|k| k.pid),
            uptime_s: known.and_then(Known::age_s),
            memory_bytes: known.and_then(Known::resident_bytes),
            version,
            ports: process.ports.clone(),
            detail: match readiness {
                Ok(()) if process.role.name == "guard" => guard_line(layout, process).await,
                Ok(()) => String::new(),
                Err(why) => why,
            },
        }
    }

    /// How many members answer, and how many there are: machines have come and gone since this one's files were written.
    async fn listed_members(&self, layout: &Layout) -> Option<(usize, usize)> {
        layout.spec.address?;
        let listed = self.chainfire.with_deadline(LIMIT).member_list().await.ok()?;
        let addresses = ClientConfig::new(listed.iter().filter_map(Member::client_address));
        let answers = Client::connect(&addresses, Some(self.identity.clone()))
            .ok()?
            .status()
            .await;
        Some((
            answers.iter().filter(|(_, answer)| answer.is_ok()).count(),
            listed.len(),
        ))
    }

    /// The same, with what the store says of its members.
    pub(crate) async fn all(&self, layout: &Layout) -> Vec<ProcessStatus> {
        let mut all = self.processes(layout, &layout.processes()).await;
        if !layout.spec.runs("chainfire") {
            return all;
        }
        let members = self.chainfire.status().await;
        let configured = (
            members.iter().filter(|(_, answer)| answer.is_ok()).count(),
            members.len(),
        );
        let (answering, expected) = self.listed_members(layout).await.unwrap_or(configured);
        for (endpoint, answer) in members {
            let Ok(status) = answer else { continue };
            let role = match status.leader {
                0 => "no leader",
                leader if leader == status.id => "leader",
                _ => "follower",
            };
            // The processes of this machine are shown; the others' answers only count.
            let port = endpoint
                .strip_prefix("127.0.0.1:")
                .and_then(|port| port.parse::<u16>().ok());
            if let Some(row) = all
                .iter_mut()
                .find(|row| port.is_some() && row.ports.first().copied() == port && row.ready)
            {
                row.detail = format!(
                    "{role}, term {}, revision {}, {answering} of {expected} members reachable",
                    status.raft_term, status.revision
                );
            }
        }
        all
    }
}

async fn guard_line(layout: &Layout, process: &Process) -> String {
    match control::guard_status(&layout.control_socket(&process.name)).await {
        Ok(status) => status.standing.line(),
        Err(error) => format!("{error:#}"),
    }
}

/// Prints the table; fails when something is not ready, so that scripts can wait on it.
pub(crate) async fn run(data: &std::path::Path, out: Output) -> Result<()> {
    let layout = Layout::load(data)?;
    let all = Prober::new(&layout)?.all(&layout).await;
    out.list(&all)?;
    let supervisor = Known::from_file(&layout.pid_file("supervisor"));
    match supervisor {
        Some(known) => note(format!(
            "node {} ({}); supervisor: pid {}; data {}; logs {}",
            layout.spec.name,
            layout
                .spec
                .roles
                .iter()
                .map(|set| set.as_str())
                .collect::<Vec<_>>()
                .join(", "),
            known.pid,
            layout.data.display(),
            layout.data.join("log").display()
        )),
        None => note(
            "the supervisor is not running, so it will not restart failed processes; `hearth up` starts it",
        ),
    }
    let down: Vec<&str> = all.iter().filter(|p| !p.ready).map(|p| p.name.as_str()).collect();
    if down.is_empty() {
        return Ok(());
    }
    Err(fail(
        ErrorKind::Unavailable,
        format!(
            "{} of {} services are not ready: {}",
            down.len(),
            all.len(),
            down.join(", ")
        ),
        format!(
            "`hearth up` starts them; their logs are in {}",
            layout.data.join("log").display()
        ),
    ))
}
