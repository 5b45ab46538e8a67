//! Reports orphaned resources after a cluster restore, and the nodes that have not reported since, for
//! `hearth up` and `hearth doctor`. An orphan is a VM, volume or database that the restored backup does not
//! know about.

use std::time::{Duration, Instant};

use hearth_types::Name;
use plasmavmc_client::types::{OrphanKind, OrphanList};

use super::database;
use super::layout::Layout;
use crate::context::Context;
use crate::output::note;

/// How long `hearth up` waits for nodes to report their VMs and volumes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(crate) const ORPHAN_HINT: &str = "`hearth cluster orphan list` shows them; `hearth cluster orphan adopt` gives one to a project, `hearth cluster orphan delete` removes it";

/// Returns a message that names the nodes that have not reported, and the consequences.
pub(crate) fn awaited_nodes_message(nodes: &[Name]) -> String {
    let nodes: Vec<&str> = nodes.iter().map(Name::as_str).collect();
    format!(
        "no report since the restore from: {}; no VM or network can be created until each is started, or given up with \
         `hearth node cordon NODE`",
        nodes.join(", ")
    )
}

/// Lists the orphaned VMs and volumes. Returns `None` unless this node runs PlasmaVMC, an administrator is
/// signed in and the request succeeds.
async fn list_node_orphans(layout: &Layout, context: &Context) -> Option<OrphanList> {
    if !layout.spec.runs("plasmavmc") {
        return None;
    }
    context.plasmavmc().await.ok()?.list_orphans().await.ok()
}

async fn count_orphaned_databases(layout: &Layout) -> Option<usize> {
    if !layout.spec.runs("flaredb-pd") {
        return None;
    }
    let response = database::placement_driver(layout).ok()?.orphans().await.ok()?;
    Some(response.orphans.len())
}

/// Returns one message for each problem that needs an administrator's attention.
pub(crate) async fn findings(layout: &Layout, context: &Context) -> Vec<String> {
    let (node_orphans, databases) = tokio::join!(
        list_node_orphans(layout, context),
        count_orphaned_databases(layout)
    );
    let count_of_kind = |kind| match &node_orphans {
        Some(list) => list.items.iter().filter(|item| item.kind == kind).count(),
        None => 0,
    };
    let counts = [
        (count_of_kind(OrphanKind::Vm), "VM"),
        (count_of_kind(OrphanKind::Volume), "volume"),
        (databases.unwrap_or(0), "database"),
    ];
    let phrases: Vec<String> = counts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, kind)| format!("{count} {kind}{}", if count == 1 { "" } else { "s" }))
        .collect();
    let mut messages = vec![];
    if !phrases.is_empty() {
        messages.push(format!(
            "orphans, newer than the restored backup and in no project: {}",
            phrases.join(", ")
        ));
    }
    if let Some(list) = node_orphans
        && !list.awaited_nodes.is_empty()
    {
        messages.push(awaited_nodes_message(&list.awaited_nodes));
    }
    messages
}

/// Waits up to [`REPORT_TIMEOUT`] for the nodes' reports, then prints the findings as warnings.
pub(crate) async fn report(layout: &Layout, context: &Context) {
    let started = Instant::now();
    while started.elapsed() < REPORT_TIMEOUT {
        let node_orphans = list_node_orphans(layout, context).await;
        let is_awaiting_nodes = node_orphans.is_some_and(|list| !list.awaited_nodes.is_empty());
        if !is_awaiting_nodes {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let findings = findings(layout, context).await;
    if !findings.is_empty() {
        for finding in findings {
            note(format!("warning: {finding}"));
        }
        note(ORPHAN_HINT);
    }
}
