//! Diagnoses external addresses that do not respond, for `hearth status`.

use std::collections::{BTreeMap, BTreeSet};

use super::network::HostNetwork;
use super::plan::Role;
use super::{Edge, State};
use crate::net::HostFinding;
use crate::net::sysctl::read_sysctl;

pub(in crate::net) struct Report {
    pub(in crate::net) findings: Vec<HostFinding>,
    pub(in crate::net) uplinks: BTreeSet<String>,
    /// Whether the node has a load balancer, or may have to take one over.
    pub(in crate::net) has_balancers: bool,
}

impl State {
    /// Returns the address of each load balancer that cannot reach a backend's node, with the bridge that
    /// both are on.
    ///
    /// With `bridge-nf-call-iptables`, the kernel bridges such a translated packet instead of routing it, and
    /// a bridge never sends a packet back out of the port on which it arrived. Health checks originate on the
    /// node, so they still pass.
    async fn blocked_by_bridges(&self) -> BTreeMap<String, String> {
        let mut blocked = BTreeMap::new();
        if self.plan.addresses.is_empty()
            || read_sysctl("net/bridge/bridge-nf-call-iptables").as_deref() != Some("1")
        {
            return blocked;
        }
        // `apply` reports this error.
        let Ok(host) = HostNetwork::read(&self.netlink).await else {
            return blocked;
        };
        for entry in &self.plan.addresses {
            if let (Role::Balanced(balancer), Some(uplink)) = (&entry.role, self.uplinks.get(&entry.address))
                && host.devices.is_bridge(uplink)
                && balancer
                    .backends
                    .iter()
                    .filter_map(|backend| backend.peer)
                    .any(|peer| host.interface_for(peer) == Some(uplink))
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
            let Some(entry) = raw_plan
                .addresses
                .iter()
                .chain(&raw_plan.node_addresses)
                .find(|entry| entry.address == status.address)
            else {
                continue;
            };
            let kind = if entry.balancer.is_some() {
                "load balancer"
            } else {
                "floating IP"
            };
            let (subject, show_command) = match entry.name.split_once('/') {
                Some((project, name)) => (
                    format!("the {kind} {project}/{name} ({})", entry.address),
                    format!(
                        "hearth {} show {name} --project {project}",
                        kind.to_lowercase().replace(' ', "-")
                    ),
                ),
                None => (
                    format!("the address {}", entry.address),
                    "hearth ip-pool list --all".to_owned(),
                ),
            };

            let backend_count = entry
                .balancer
                .as_ref()
                .map_or(0, |balancer| balancer.backends.len());
            let unhealthy_count = status.backends.iter().filter(|backend| !backend.healthy).count();
            if status.announced && !status.problem.is_empty() {
                findings.push(HostFinding {
                    check: "port-forward-suspended",
                    project: None,
                    cause: format!("a port forward of {subject} does not work: {}", status.problem),
                    remedy: "remove the cause or the forward; `hearth ip-pool show` names its holders"
                        .to_owned(),
                });
            } else if !status.problem.is_empty() {
                findings.push(HostFinding {
                    check: "address-unreachable",
                    project: None,
                    cause: format!("{subject} does not answer: {}", status.problem),
                    remedy: format!("remove the cause; see `{show_command}`"),
                });
            } else if let Some(bridge) = blocked.get(&status.address) {
                findings.push(HostFinding {
                    check: "address-unreachable",
                    project: None,
                    cause: format!(
                        "{subject} cannot reach backends on other nodes, because the bridge `{bridge}` passes its frames to the firewall"
                    ),
                    remedy: "run: sysctl -w net.bridge.bridge-nf-call-iptables=0".to_owned(),
                });
            } else if let Some(first) = status.backends.first()
                && unhealthy_count == backend_count
            {
                findings.push(HostFinding {
                    check: "balancer-unhealthy",
                    project: entry.name.split_once('/').map(|(project, _)| project.to_owned()),
                    cause: format!("{subject} does not answer: no backend passes its health check ({})", first.reason),
                    remedy: format!("check the backends' service and security groups, and the firewalls between the nodes; see `{show_command}`"),
                });
            }
        }

        let has_balancers =
            !raw_plan.standby.is_empty() || raw_plan.addresses.iter().any(|entry| entry.balancer.is_some());
        Report {
            findings,
            uplinks: state.uplinks.values().cloned().collect(),
            has_balancers,
        }
    }
}
