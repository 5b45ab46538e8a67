//! Collects and prints the health of the whole cluster, for `hearth status` and `hearth doctor`.
//!
//! On a node, the CLI collects the data itself through a [`Probe`], which uses the node's certificates, so it
//! needs neither a running service nor a sign-in. On other machines it queries a monitor, the service that
//! serves the same report over the API. If that fails, it diagnoses what it can from the unauthenticated
//! readiness endpoints of the API addresses.

use std::path::Path;

use anyhow::Result;
use hearth_service::clock::now_ms;
use hearth_types::ErrorKind;
use monitor_core::facts::clock_offset_ms;
use monitor_core::{Finding, HealthReport, NodeState, diagnose_client_clock, diagnose_endpoints};
use monitor_probe::Probe;

use super::layout::Layout;
use crate::context::Context;
use crate::failure::{self, fail};
use crate::output::{Format, Output, escape, note, print, table};

/// Returns whether commands should use the API instead of the local node: either the user selected a context
/// explicitly, or a context exists and `data` holds no node.
pub(crate) fn is_remote(data: &Path, context: &Context) -> bool {
    // A context whose CA file is gone is left over from a deleted cluster.
    let has_context = || context.settings().is_ok_and(|settings| settings.ca.exists());
    context.is_named() || (!Layout::exists(data) && has_context())
}

/// Opens a probe for the node in `data`, or returns `None` if the API should be used.
pub(crate) fn local_probe(data: &Path, context: &Context) -> Result<Option<Probe>> {
    if is_remote(data, context) {
        return Ok(None);
    }
    Ok(Some(Probe::open(data)?))
}

/// Returns the cluster's health, from the local probe if there is one and from the API otherwise. A
/// compute-only node checks only itself, and merges that result into a monitor's report.
pub(crate) async fn report(probe: Option<&Probe>, context: &Context) -> Result<HealthReport> {
    let Some(probe) = probe else {
        return remote_report(context).await;
    };
    let (_facts, local_report) = probe.health().await;
    if !probe.is_compute_only() {
        return Ok(local_report);
    }
    match report_from_monitor(context).await {
        Ok(mut report) => {
            report.add(local_report.findings);
            // Replace the monitor's view of this node with the node's own.
            report.nodes.retain(|node| node.name != local_report.checked_by);
            report.nodes.extend(local_report.nodes);
            Ok(report)
        }
        Err(error) => {
            note(format!(
                "only this node was checked; a compute-only node needs a sign-in for the rest: {error:#}"
            ));
            Ok(local_report)
        }
    }
}

/// Fetches a monitor's report, and adds a finding if this machine's clock differs from the monitor's.
async fn report_from_monitor(context: &Context) -> Result<HealthReport> {
    let client = context.monitor().await?;
    let sent_ms = now_ms();
    let mut report = client.health().await?;
    let request_interval_ms = (sent_ms, now_ms());
    // The report has a single timestamp, which stands for both the start and the end of its handling.
    let handling_interval_ms = (report.checked_ms, report.checked_ms);
    let offset_ms = clock_offset_ms(request_interval_ms, handling_interval_ms);
    report.add(diagnose_client_clock(offset_ms));
    Ok(report)
}

/// Returns a monitor's report, or else what the readiness endpoints reveal. Fails with the monitor's error if
/// access was denied, or if the endpoints show no problem.
async fn remote_report(context: &Context) -> Result<HealthReport> {
    let monitor_error = match report_from_monitor(context).await {
        Ok(report) => return Ok(report),
        Err(error) if failure::kind(&error) == Some(ErrorKind::PermissionDenied) => return Err(error),
        Err(error) => error,
    };
    let findings = diagnose_endpoints(&context.readiness().await?);
    if findings.is_empty() {
        return Err(monitor_error);
    }
    note(format!("only the API addresses were checked: {monitor_error:#}"));
    let mut report = HealthReport::default();
    report.add(findings);
    Ok(report)
}

/// Prints the verdict, and then each finding with its fix. With JSON or YAML output, prints only the findings, to
/// standard error.
pub(crate) fn show_verdict(report: &HealthReport, out: Output) -> Result<()> {
    let findings = report
        .findings
        .iter()
        .flat_map(|finding| [headline(finding), format!("  fix: {}", finding.fix)]);
    if out.format != Format::Table {
        findings.for_each(note);
        return Ok(());
    }
    let critical = report.critical().count();
    let mut lines = vec![verdict(critical, report.findings.len() - critical)];
    lines.extend(findings.map(|line| escape(&line)));
    print(&format!("{}\n", lines.join("\n")))
}

/// Sums up a check of the cluster or the machine in one line.
pub(crate) fn verdict(problems: usize, warnings: usize) -> String {
    let count = |count: usize, noun: &str| match count {
        1 => format!("1 {noun}"),
        _ => format!("{count} {noun}s"),
    };
    match (problems, warnings) {
        (0, 0) => "Healthy: no problems found".to_owned(),
        (0, _) => format!("Healthy, with {}", count(warnings, "warning")),
        (_, 0) => format!("Not healthy: {}", count(problems, "problem")),
        _ => format!(
            "Not healthy: {} and {}",
            count(problems, "problem"),
            count(warnings, "warning")
        ),
    }
}

/// Prints a table of the nodes, if there are several.
pub(crate) fn show_nodes(report: &HealthReport, out: Output) -> Result<()> {
    if out.format == Format::Table && report.nodes.len() > 1 {
        let rows = report.nodes.iter().map(|node| {
            let ready = node.processes.iter().filter(|process| process.ready).count();
            let (state, services) = match node.state {
                NodeState::Up => ("up", format!("{ready} of {} ready", node.processes.len())),
                NodeState::Down => ("down", "-".to_owned()),
                _ => ("unknown", "-".to_owned()),
            };
            vec![
                node.name.clone(),
                node.address.clone(),
                node.roles.join(","),
                state.to_owned(),
                services,
            ]
        });
        print(&format!(
            "{}\n",
            table(&["node", "address", "roles", "state", "services"], rows)
        ))?;
    }
    Ok(())
}

fn headline(finding: &Finding) -> String {
    let subject = if finding.node.is_empty() {
        finding.check.clone()
    } else {
        format!("{} on {}", finding.check, finding.node)
    };
    format!("{}: {subject}: {}", finding.severity.as_str(), finding.cause)
}

/// Fails if a finding is critical.
pub(crate) fn require_healthy(report: &HealthReport) -> Result<()> {
    let mut checks: Vec<&str> = report.critical().map(|finding| finding.check.as_str()).collect();
    checks.dedup();
    if checks.is_empty() {
        return Ok(());
    }
    Err(fail(
        ErrorKind::Unavailable,
        format!("the cluster is not healthy: {}", checks.join(", ")),
        "each finding above has its fix; start with the first",
    ))
}
