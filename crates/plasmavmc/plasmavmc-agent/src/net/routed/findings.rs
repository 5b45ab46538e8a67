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
    fn findings(&self) -> Vec<HostFinding> {
        let status = self.host_networks.status.borrow();
        let overlay = Some(&status.overlay_error).filter(|error| !error.is_empty());
        let differences = status
            .differences
            .iter()
            .chain(overlay)
            .map(|difference| HostFinding {
                check: "host-network-drift",
                project: None,
                cause: format!("the agent cannot repair the host's network: {difference}"),
                remedy: "remove the cause, and the agent repairs the rest by itself; its log has the details"
                    .to_owned(),
            });
        let gate = self.gate.unavailable_reason().map(|reason| HostFinding {
            check: "firewall-fails-open",
            project: None,
            cause: format!("guests are unfiltered for a moment whenever the host's ruleset is reloaded: {reason}"),
            remedy: "give the agent CAP_SYS_ADMIN and a kernel with cls_bpf, sch_htb and sch_ingress, then restart it".to_owned(),
        });
        differences.chain(gate).collect()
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
        let subnet = self.shared_subnet().await;
        let edge = self.edge.report().await;
        let state = self.state.lock().await;
        let mut findings = state.findings();
        let traffic = Traffic {
            // The first address after the gateway's represents all guests.
            guest: subnet.map(|(network, _)| (network.to_bits() + 2).into()),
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
        let overlap = subnet.and_then(|subnet| private_network::overlap_with_host(subnet).ok()?);
        if let Some(overlap) = overlap {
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
        let guests = state.attached.values().map(|port| &port.guest);
        let targets = guests.map(|guest| {
            let name = match (guest.network, guest.subnet()) {
                (SHARED_NETWORK, _) => "the shared network".to_owned(),
                (_, (first, prefix)) => format!("{first}/{prefix} of project {}", guest.project),
            };
            (
                guest.network,
                Target {
                    name,
                    device: link.device(guest.network),
                    gateway: guest.gateway,
                },
            )
        });
        let targets = targets.collect();
        let peers = state.host_networks.peers().len();
        drop(state);
        let mut probes = reachability::probe(link.address, targets, peers)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot probe the other nodes");
                Vec::new()
            });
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
