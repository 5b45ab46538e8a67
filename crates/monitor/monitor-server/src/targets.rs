//! The scrape targets for Prometheus's HTTP service discovery.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use futures::future::join_all;
use hearth_node::roles::MONITOR;
use monitor_probe::{Member, Probe};
use serde::Serialize;
use utoipa::ToSchema;

/// Targets that share their labels.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ScrapeTargetGroup {
    /// Addresses, as `host:port`.
    targets: Vec<String>,
    /// `instance`, `role` and the scheme and path to scrape; for a process also `node` and `process`.
    labels: BTreeMap<String, String>,
}

/// Returns one scrape target for each process, and one for the cluster's health on each control-plane node.
///
/// Prometheus scrapes only the monitors, which forward the requests to the processes.
pub(crate) async fn scrape_targets(probe: &Probe) -> Vec<ScrapeTargetGroup> {
    let members = probe.members().await;
    // A compute-only machine is scraped through the monitor of this control-plane machine.
    let relay = probe.metrics_relay(&members).await;
    let scrape_group = |monitor: &Member, path: &str, labels: &[(&str, &str)]| {
        let host = monitor.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let fixed = [("__scheme__", "https"), ("__metrics_path__", path)];
        let labels = fixed.iter().chain(labels);
        ScrapeTargetGroup {
            targets: vec![SocketAddr::new(host, probe.layout().port(MONITOR)).to_string()],
            labels: labels
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        }
    };
    let process_lists = join_all(members.iter().map(|member| probe.enabled_processes_on(member))).await;
    let mut groups = vec![];
    for (member, processes) in members.iter().zip(process_lists) {
        let machine = &member.name;
        let monitor = if member.has_control_plane() {
            member
        } else {
            &relay
        };
        if member.has_control_plane() {
            let instance = format!("{machine}/health");
            groups.push(scrape_group(
                monitor,
                "/v1/monitoring/metrics",
                &[("instance", &instance), ("role", "health")],
            ));
        }
        for process in processes {
            let name = process.name.as_str();
            let role = process.role.name;
            let path = format!("/v1/monitoring/nodes/{machine}/processes/{name}/metrics");
            let instance = format!("{machine}/{name}");
            let labels = [
                ("instance", instance.as_str()),
                ("node", &process.node),
                ("process", name),
                ("role", role),
            ];
            groups.push(scrape_group(monitor, &path, &labels));
        }
    }
    groups
}
