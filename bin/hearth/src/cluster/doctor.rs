//! `hearth doctor`: checks for common problems, each with its fix.
//!
//! Some checks apply only if the node runs a certain process: the `agent` runs guests, the `guard` fences HA
//! guests, and `plasmavmc` serves the VM API.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use hearth_types::ErrorKind;
use monitor_core::{HealthReport, Severity};
use monitor_probe::Probe;
use nix::sys::statvfs::statvfs;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::Node;
use serde::Serialize;

use super::control;
use super::health;
use super::host_programs::{self, Necessity};
use super::init;
use super::layout::Layout;
use super::orphans;
use crate::cli::cluster::ClusterOptions;
use crate::context::Context;
use crate::failure::fail;
use crate::host_features;
use crate::output::{Format, Output, Row, bytes, print, table};
use crate::processes::{ProcessHandle, port_holder};

/// Health checks whose critical findings mean that the API is down.
const API_OUTAGE_CHECKS: [&str; 2] = ["chainfire-no-quorum", "services-stopped"];
const GIB: u64 = 1 << 30;
const MIN_FREE_DISK_BYTES: u64 = 5 * GIB;
const MIN_MEMORY_MIB: u64 = 2048;
/// 2026-01-01. A clock that reads earlier than this is wrong, and makes certificates invalid.
const EARLIEST_CLOCK_S: u64 = 1_767_225_600;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Ok,
    Warning,
    Fault,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: String,
    verdict: Verdict,
    #[serde(rename = "found")]
    details: String,
    #[serde(rename = "cure")]
    fix: String,
    /// The node that a finding of the cluster's health report concerns. Empty if there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    node: String,
}

impl Row for Finding {
    const HEADER: &'static [&'static str] = &["check", "result", "details"];

    fn cells(&self) -> Vec<String> {
        let verdict = match self.verdict {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Fault => "FAULT",
        };
        let details = if self.node.is_empty() {
            self.details.clone()
        } else {
            format!("{}: {}", self.node, self.details)
        };
        vec![self.check.clone(), verdict.to_owned(), details]
    }
}

/// Builds a finding. `fix` is left out if the verdict is `Ok`.
fn finding(check: &'static str, verdict: Verdict, details: impl Into<String>, fix: &str) -> Finding {
    let fix = if verdict == Verdict::Ok {
        String::new()
    } else {
        fix.to_owned()
    };
    Finding {
        check: check.to_owned(),
        verdict,
        details: details.into(),
        fix,
        node: String::new(),
    }
}

fn passed(check: &'static str, details: impl Into<String>) -> Finding {
    let no_fix = "";
    finding(check, Verdict::Ok, details, no_fix)
}

/// Prints the findings, and fails if any is a fault. With `local`, checks this machine even if the context
/// points to a remote cluster.
pub(crate) async fn run(
    data: &Path,
    options: &ClusterOptions,
    local: bool,
    context: &Context,
    out: Output,
) -> Result<()> {
    let mut findings = if !local && health::is_remote(data, context) {
        // Without a local probe, the health report comes from the API.
        let no_probe = None;
        cluster_findings(health::report(no_probe, context).await?)
    } else {
        machine_findings(data, options, context).await?
    };
    let count = |verdict| findings.iter().filter(|f| f.verdict == verdict).count();
    let faults = count(Verdict::Fault);
    if out.format == Format::Table {
        let verdict = health::verdict(faults, count(Verdict::Warning));
        print(&format!("{verdict}\n\n{}", format_findings(&mut findings)))?;
    } else {
        out.list(&findings)?;
    }
    if faults == 0 {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("{faults} checks failed"),
        "each failed check above has its fix",
    ))
}

/// Formats the findings as a table, the worst first. A fix is too long for a column, and gets a row of its own.
fn format_findings(findings: &mut [Finding]) -> String {
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    let mut rows = vec![];
    for finding in findings {
        rows.push(finding.cells());
        if !finding.fix.is_empty() {
            rows.push(vec![
                String::new(),
                String::new(),
                format!("fix: {}", finding.fix),
            ]);
        }
    }
    table(Finding::HEADER, rows.into_iter())
}

fn cluster_findings(report: HealthReport) -> Vec<Finding> {
    let names: Vec<&str> = report.nodes.iter().map(|node| node.name.as_str()).collect();
    let summary = format!("no critical problem on {}", names.join(", "));
    let mut findings = vec![];
    if report.healthy {
        findings.push(passed("cluster", summary));
    }
    let problems = report.findings.into_iter().map(|reported| Finding {
        check: reported.check,
        verdict: match reported.severity {
            Severity::Critical => Verdict::Fault,
            Severity::Warning => Verdict::Warning,
        },
        details: reported.cause,
        fix: reported.fix,
        node: reported.node,
    });
    findings.extend(problems);
    findings
}

/// Checks this machine and, if it has a node, its cluster.
async fn machine_findings(data: &Path, options: &ClusterOptions, context: &Context) -> Result<Vec<Finding>> {
    // The command-line options apply only if the node does not exist yet.
    let options = if Layout::exists(data) {
        &ClusterOptions::default()
    } else {
        options
    };
    let mut findings = vec![];
    let layout = match init::resolve(data, options) {
        Ok(layout) => layout,
        Err(error) => {
            let fix = "correct it; `hearth node config validate` checks the node spec";
            findings.push(finding(
                "configuration",
                Verdict::Fault,
                format!("{error:#}"),
                fix,
            ));
            // Continue with a default spec, so that the remaining checks can run.
            Layout::new(data, hearth_node::NodeSpec::new("unknown".parse()?))?
        }
    };
    if layout.spec.runs("agent") {
        findings.extend(check_packages().await);
        findings.extend([check_kvm(), check_memory(layout.memory_mib)]);
    }

    findings.extend([check_disk(data), check_clock()]);
    findings.extend(check_ports(&layout));
    findings.extend(check_guards(&layout).await);

    // The probe collects the cluster's health with this node's certificates. If it cannot be opened, there is
    // no node yet, or its invalid spec was reported above.
    let Ok(probe) = Probe::open(data) else {
        return Ok(findings);
    };
    findings.push(match super::systemd::reboot_problem(&layout) {
        Some((problem, fix)) => finding("boot", Verdict::Warning, problem, &fix),
        None => passed("boot", "Hearth starts and stops with the machine"),
    });
    let mut report = health::report(Some(&probe), context).await?;

    // The following checks call the API, so skip them if it is down: each call would take a long time to
    // fail.
    let api_is_down = report
        .critical()
        .any(|item| API_OUTAGE_CHECKS.contains(&item.check.as_str()));
    if !api_is_down {
        if layout.spec.runs("plasmavmc") {
            findings.extend(check_nodes(context).await);
        }
        // Orphans are resources that exist but have no record, as after the restore of an older backup.
        let orphan_messages = orphans::findings(&layout, context).await;
        if !orphan_messages.is_empty() {
            // Drop the health report's own finding about them, so that they are not reported twice.
            report.findings.retain(|item| item.check != "orphans");
        }
        for message in orphan_messages {
            findings.push(finding(
                "orphans",
                Verdict::Warning,
                message,
                orphans::ORPHAN_HINT,
            ));
        }
    }
    findings.extend(cluster_findings(report));
    Ok(findings)
}

async fn check_packages() -> Vec<Finding> {
    let mut findings = vec![];
    // Extras are installed only by those who use their feature, so missing ones are merely listed.
    let mut extras = vec![];
    for program in host_programs::failing_programs().await {
        let verdict = match program.need {
            Necessity::Required => Verdict::Fault,
            Necessity::Optional => Verdict::Warning,
            Necessity::Extra | Necessity::System => {
                extras.push(program.purpose);
                continue;
            }
        };
        let details = format!("missing or broken: {}, for {}", program.name, program.purpose);
        findings.push(finding(
            "packages",
            verdict,
            details,
            &host_programs::install_hint(program.name),
        ));
    }

    extras.dedup();
    if !extras.is_empty() {
        findings.push(passed(
            "packages",
            format!("extras not installed: {}", extras.join(", ")),
        ));
    } else if findings.is_empty() {
        findings.push(passed("packages", "all programs work"));
    }
    findings
}

fn check_kvm() -> Finding {
    match std::fs::File::options().read(true).write(true).open("/dev/kvm") {
        // The agents test whether a real kernel boots under KVM; the `node` finding reports the result.
        Ok(_) => passed("/dev/kvm", "available"),
        Err(error) => finding(
            "/dev/kvm",
            Verdict::Warning,
            format!("not available: {error}"),
            "guests are emulated (slower); enable virtualization in the firmware and join the group kvm",
        ),
    }
}

fn check_memory(mib: u64) -> Finding {
    let verdict = if mib < MIN_MEMORY_MIB {
        Verdict::Warning
    } else {
        Verdict::Ok
    };
    finding(
        "memory",
        verdict,
        format!("{mib} MiB"),
        "use `hearth up --nodes 1`, or a machine with 2 GiB or more",
    )
}

fn check_disk(data: &Path) -> Finding {
    // The data directory may not exist yet.
    let dir = data.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    match statvfs(dir) {
        Ok(stat) => {
            let free = stat.blocks_available() * stat.fragment_size();
            let verdict = if free < MIN_FREE_DISK_BYTES {
                Verdict::Fault
            } else {
                Verdict::Ok
            };
            let rounded_down = free - free % GIB;
            let details = format!("{} free at {}", bytes(rounded_down), dir.display());
            finding(
                "disk",
                verdict,
                details,
                "free up space: images, disks and logs need at least 5 GiB",
            )
        }
        Err(error) => finding(
            "disk",
            Verdict::Warning,
            format!("cannot read the free space: {error}"),
            "check the data directory",
        ),
    }
}

fn check_clock() -> Finding {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let (verdict, details) = if now < EARLIEST_CLOCK_S {
        (Verdict::Fault, "set in the past")
    } else {
        (Verdict::Ok, "plausible")
    };
    finding(
        "clock",
        verdict,
        details,
        "set it, for example with `timedatectl set-ntp true`: certificates depend on it",
    )
}

fn check_ports(layout: &Layout) -> Vec<Finding> {
    let mut findings = vec![];
    for process in layout.processes() {
        let own_process = ProcessHandle::from_file(&layout.pid_file(&process.name));
        for port in &process.ports {
            let Some(holder) = port_holder(*port) else {
                continue;
            };
            if own_process.is_some_and(|own_process| holder.could_be_process(own_process.pid)) {
                continue;
            }
            findings.push(finding(
                "ports",
                Verdict::Fault,
                format!("{port}, which {} needs, is held by {holder}", process.name),
                "stop that process, or create the cluster with --base-port",
            ));
        }
    }
    if findings.is_empty() {
        findings.push(passed("ports", "free, or held by Hearth itself"));
    }
    findings
}

/// Checks each guard (fencing agent) that is running on this machine.
async fn check_guards(layout: &Layout) -> Vec<Finding> {
    let mut findings = vec![];
    for process in layout.processes_of("guard") {
        if ProcessHandle::from_file(&layout.pid_file(&process.name)).is_none() {
            continue;
        }
        let (verdict, details) = match control::guard_status(&layout.control_socket(&process.name)).await {
            Ok(status) => {
                let fencing = status.fencing;
                let may_run_guests = fencing.lease_held && fencing.level == "run" && !fencing.fenced;
                let verdict = if may_run_guests {
                    Verdict::Ok
                } else {
                    Verdict::Warning
                };
                let details = format!(
                    "{}: {}; memory {}",
                    process.name,
                    fencing.summary(),
                    status.memory
                );
                (verdict, details)
            }
            Err(error) => (Verdict::Fault, format!("{}: {error:#}", process.name)),
        };
        let fix = "HA guests cannot run here without the lease; check Chainfire with `hearth status`, and the guard's log";
        findings.push(finding("guard", verdict, details, fix));
    }
    findings
}

/// Reports the accelerator and the missing host features of each node. Returns nothing if the API is
/// unreachable or the user is not signed in.
async fn check_nodes(context: &Context) -> Vec<Finding> {
    let Ok(client) = context.plasmavmc().await else {
        return vec![];
    };
    let Ok(nodes) = client.list_nodes().await else {
        return vec![];
    };
    let feature_findings = missing_host_features(&client, &nodes.items).await;
    let accelerator_findings = nodes.items.into_iter().map(|node| {
        let verdict = if node.accelerator == "kvm" {
            Verdict::Ok
        } else {
            Verdict::Warning
        };
        finding(
            "node",
            verdict,
            format!(
                "{}: {} ({})",
                node.name, node.accelerator, node.accelerator_reason
            ),
            "guests are emulated; on physical hardware, enable virtualization in the firmware",
        )
    });
    accelerator_findings.chain(feature_findings).collect()
}

/// Returns one finding for each pair of missing feature and reason, listing the affected nodes. KVM is
/// reported separately.
async fn missing_host_features(client: &PlasmaClient, nodes: &[Node]) -> Vec<Finding> {
    let mut missing: BTreeMap<(String, String), Vec<&str>> = BTreeMap::new();
    for node in nodes {
        let Some(host) = host_features::fetch(client, &node.name).await else {
            continue;
        };
        let features = host.features.into_iter();
        for feature in features.filter(|feature| !feature.available && feature.name != "kvm") {
            missing
                .entry((feature.name, feature.reason))
                .or_default()
                .push(&node.name);
        }
    }
    let findings = missing.into_iter().map(|((feature, reason), nodes)| {
        let details = format!("{}: no {feature}: {reason}", nodes.join(", "));
        finding("host", Verdict::Warning, details, host_features::remedy(&feature))
    });
    findings.collect()
}
