//! Diagnoses problems with the host's network, for `hearth status`.

use std::collections::{BTreeMap, BTreeSet};

use hearth_service::tasks::chain;

use super::{Routed, State};
use crate::net::host_firewall::{self, HostFinding, Traffic};
use crate::net::kernel::Links;
use crate::net::layout::SHARED_NETWORK;
use crate::net::private_network;
use crate::net::reachability::{self, NetworkProbe, Target};

impl State {
    /// Returns what the agent has failed to repair, and whether its firewall can be bypassed.
    fn findings(&self) -> Vec<HostFinding> {
        let status = self.host_networks.status.borrow();
        let mut findings: Vec<HostFinding> = status
            .differences
            .iter()
            .map(|difference| drift(difference))
            .collect();
        if !status.overlay_error.is_empty() {
            findings.push(drift(&status.overlay_error));
        }
        // The gate drops guests' traffic while the firewall's rules are missing.
        if let Some(reason) = self.gate.unavailable_reason() {
            findings.push(HostFinding {
                check: "firewall-fails-open",
                project: None,
                cause: format!(
                    "guests are unfiltered for a moment whenever the host's ruleset is reloaded: {reason}"
                ),
                remedy: "give the agent CAP_SYS_ADMIN and a kernel with cls_bpf, sch_htb and sch_ingress, \
                         then restart it"
                    .to_owned(),
            });
        }
        findings
    }

    /// Returns each host interface that guests depend on, with descriptions of what it is used for.
    fn interface_users(&self, external_uplinks: BTreeSet<String>) -> BTreeMap<String, BTreeSet<String>> {
        let mut users = BTreeMap::<String, BTreeSet<String>>::new();
        let mut add = |interface: &str, user: &str| {
            users
                .entry(interface.to_owned())
                .or_default()
                .insert(user.to_owned());
        };
        for (bridge, name) in self.bridged.bridges() {
            add(bridge, &format!("the bridged network `{name}`"));
        }
        if let Some(tunnels) = &self.tunnels {
            add(&tunnels.link().name, "the other nodes");
        }
        for uplink in external_uplinks {
            add(&uplink, "external addresses");
        }
        users
    }
}

fn drift(difference: &str) -> HostFinding {
    HostFinding {
        check: "host-network-drift",
        project: None,
        cause: format!("the agent cannot repair the host's network: {difference}"),
        remedy: "remove the cause, and the agent repairs the rest by itself; its log has the details"
            .to_owned(),
    }
}

fn uplink_down(name: &str, users: BTreeSet<String>) -> HostFinding {
    let users = Vec::from_iter(users).join(" and ");
    HostFinding {
        check: "uplink-down",
        project: None,
        cause: format!("`{name}` has no carrier; it is the link for {users}"),
        remedy: format!(
            "check the cable, the switch port and `ip link show {name}`; until then, migrate the VMs that need it"
        ),
    }
}

impl Routed {
    pub(in crate::net) async fn findings(&self) -> Vec<HostFinding> {
        let shared_subnet = self.shared_subnet().await;
        // The edge serves the node's external addresses: floating IPs, port forwards and load balancers.
        let edge = self.edge.report().await;
        let state = self.state.lock().await;
        let mut findings = state.findings();
        let traffic = Traffic {
            // The gateway is host 1 of the subnet, so host 2 represents all guests.
            guest: shared_subnet.map(|(network, _)| (network.to_bits() + 2).into()),
            bridges: state
                .bridged
                .bridges()
                .map(|(bridge, _)| bridge.to_owned())
                .collect(),
            has_balancers: edge.has_balancers,
            has_ipv6: state.attached.values().any(|port| port.guest.ipv6.is_some()),
            has_bridged_ipv6: state.bridged.has_ipv6(),
        };
        let users = state.interface_users(edge.uplinks);
        drop(state);

        match Links::read() {
            Ok(links) => {
                for (name, users) in users {
                    if links.lacks_carrier(&name) {
                        findings.push(uplink_down(&name, users));
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "cannot check the host's links"),
        }
        findings.extend(edge.findings);
        match host_firewall::findings(&traffic).await {
            Ok(firewall_findings) => findings.extend(firewall_findings),
            Err(error) => tracing::warn!(error = %chain(&error), "cannot check the host's firewall"),
        }
        if let Some(subnet) = shared_subnet
            && let Ok(Some(overlap)) = private_network::overlap_with_host(subnet)
        {
            findings.push(HostFinding {
                check: "network-overlap",
                project: None,
                cause: format!("the guests' range {overlap}"),
                remedy:
                    "give that interface other addresses, or delete the VMs of the shared network and run \
                   `hearth config set networks.routed CIDR` on every node"
                        .to_owned(),
            });
        }
        findings
    }

    /// Probes which other nodes are reachable in each network that has guests on this node.
    pub(in crate::net) async fn probe_networks(&self) -> Vec<NetworkProbe> {
        let state = self.state.lock().await;
        let Some(link) = state.tunnels.as_ref().map(|tunnels| tunnels.link().clone()) else {
            return Vec::new();
        };
        // One target for each network.
        let mut targets = BTreeMap::new();
        for guest in state.attached.values().map(|port| &port.guest) {
            let name = if guest.network == SHARED_NETWORK {
                "the shared network".to_owned()
            } else {
                let (address, prefix) = guest.subnet();
                format!("{address}/{prefix} of project {}", guest.project)
            };
            let target = Target {
                name,
                device: link.device(guest.network),
                gateway: guest.gateway,
            };
            targets.insert(guest.network, target);
        }
        let peer_count = state.host_networks.peers().len();
        drop(state);

        let mut probes = reachability::probe(link.address, targets, peer_count)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot probe the other nodes");
                Vec::new()
            });

        // Remember who replied, and report each result together with the previous one.
        let responders = probes
            .iter()
            .map(|probe| (probe.network, probe.responders.clone()))
            .collect();
        let mut previous = std::mem::replace(&mut self.state.lock().await.last_responders, responders);
        for probe in &mut probes {
            probe.previous_responders = previous.remove(&probe.network);
        }
        probes
    }
}
