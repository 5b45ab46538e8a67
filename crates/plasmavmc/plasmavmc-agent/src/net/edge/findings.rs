//! Diagnoses external addresses (floating IPs and load balancers) that do not respond. Each problem becomes
//! a finding, which `hearth status` shows.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_client::agent::{EdgeAddress, EdgeAddressStatus};

use super::network::HostNetwork;
use super::plan::Role;
use super::{Edge, State};
use crate::net::HostFinding;
use crate::net::sysctl::read_sysctl;

pub(in crate::net) struct Report {
    pub(in crate::net) findings: Vec<HostFinding>,
    /// The interfaces on which the node announces external addresses, or may have to.
    pub(in crate::net) uplinks: BTreeSet<String>,
    /// Whether the node has a load balancer, or may have to take one over.
    pub(in crate::net) has_balancers: bool,
}

impl State {
    /// Returns the load balancers that cannot reach a backend's node, as a map from the load balancer's
    /// address to the bridge that is the cause.
    ///
    /// This happens if the clients and the other node are behind the same bridge, and
    /// `bridge-nf-call-iptables` is set. The kernel then bridges a translated packet instead of routing it,
    /// and a bridge never sends a packet back out of the port on which it arrived. Health checks originate on
    /// the node, so they still pass.
    async fn blocked_by_bridges(&self) -> BTreeMap<String, String> {
        let mut blocked = BTreeMap::new();
        if self.plan.addresses.is_empty()
            || read_sysctl("net/bridge/bridge-nf-call-iptables").as_deref() != Some("1")
        {
            return blocked;
        }
        // The same error makes the setup of the addresses fail, which reports it.
        let Ok(host) = HostNetwork::read().await else {
            return blocked;
        };
        for entry in &self.plan.addresses {
            let Role::Balanced(balancer) = &entry.role else {
                continue;
            };
            let Some(uplink) = self.uplinks.get(&entry.address) else {
                continue;
            };
            let mut backend_nodes = balancer.backends.iter().filter_map(|backend| backend.peer);
            if host.devices.is_bridge(uplink)
                && backend_nodes.any(|node| host.interface_for(node) == Some(uplink))
            {
                blocked.insert(entry.address.to_string(), uplink.clone());
            }
        }
        blocked
    }
}

impl Edge {
    pub(in crate::net) async fn report(&self) -> Report {
        let state = self.state.lock().await;
        let blocked = Box::pin(state.blocked_by_bridges()).await;
        let raw_plan = &state.raw_plan;
        let mut findings = Vec::new();
        for status in &self.status.borrow().addresses {
            let mut entries = raw_plan.addresses.iter().chain(&raw_plan.node_addresses);
            if let Some(entry) = entries.find(|entry| entry.address == status.address)
                && let Some(finding) = diagnose(entry, status, blocked.get(&status.address))
            {
                findings.push(finding);
            }
        }

        // `standby` lists the load balancers of other nodes.
        let has_balancers =
            !raw_plan.standby.is_empty() || raw_plan.addresses.iter().any(|entry| entry.balancer.is_some());
        Report {
            findings,
            uplinks: state.uplinks.values().cloned().collect(),
            has_balancers,
        }
    }
}

/// Returns how findings name an address, and the command that shows its details.
fn describe(entry: &EdgeAddress) -> (String, String) {
    let (kind, subcommand) = if entry.balancer.is_some() {
        ("load balancer", "load-balancer")
    } else {
        ("floating IP", "floating-ip")
    };
    match entry.name.split_once('/') {
        Some((project, name)) => (
            format!("the {kind} {project}/{name} ({})", entry.address),
            format!("hearth {subcommand} show {name} --project {project}"),
        ),
        None => (
            format!("the address {}", entry.address),
            "hearth ip-pool list --all".to_owned(),
        ),
    }
}

/// Returns the finding for an address, if it has a problem.
fn diagnose(
    entry: &EdgeAddress,
    status: &EdgeAddressStatus,
    blocking_bridge: Option<&String>,
) -> Option<HostFinding> {
    let (subject, show_command) = describe(entry);
    let has_problem = !status.problem.is_empty();
    // If the address is announced despite its problem, only one of its port forwards is affected.
    if has_problem && status.announced {
        return Some(HostFinding {
            check: "port-forward-suspended",
            project: None,
            cause: format!("a port forward of {subject} does not work: {}", status.problem),
            remedy: "remove the cause or the forward; `hearth ip-pool show` names its holders".to_owned(),
        });
    }
    if has_problem {
        return Some(HostFinding {
            check: "address-unreachable",
            project: None,
            cause: format!("{subject} does not answer: {}", status.problem),
            remedy: format!("remove the cause; see `{show_command}`"),
        });
    }
    if let Some(bridge) = blocking_bridge {
        return Some(HostFinding {
            check: "address-unreachable",
            project: None,
            cause: format!(
                "{subject} cannot reach backends on other nodes, because the bridge `{bridge}` passes its frames to the firewall"
            ),
            remedy: "run: sysctl -w net.bridge.bridge-nf-call-iptables=0".to_owned(),
        });
    }

    // The status lists only the backends that have a result, so compare with the number in the plan.
    let backend_count = entry
        .balancer
        .as_ref()
        .map_or(0, |balancer| balancer.backends.len());
    let unhealthy_count = status.backends.iter().filter(|backend| !backend.healthy).count();
    if let Some(first) = status.backends.first()
        && unhealthy_count == backend_count
    {
        let reason = &first.reason;
        return Some(HostFinding {
            check: "balancer-unhealthy",
            project: entry.name.split_once('/').map(|(project, _)| project.to_owned()),
            cause: format!("{subject} does not answer: no backend passes its health check ({reason})"),
            remedy: format!(
                "check the backends' service and security groups, and the firewalls between the nodes; see `{show_command}`"
            ),
        });
    }
    None
}
