//! Checks, before a join token is used, that this machine and the cluster reach each other's TCP ports.
//!
//! Only the ports without which the join cannot finish make it fail. Any other closed port is a warning.

use std::net::{IpAddr, TcpListener};

use anyhow::{Context as _, Result};
use futures::future::join_all;
use hearth_node::roles;
use hearth_types::{ErrorKind, Name};
use kindling_client::KindlingClient;
use kindling_client::reachability::closed_ports;
use kindling_client::types::JoinPlanRequest;

use super::layout::Layout;
use crate::failure::fail;
use crate::output::note;

/// The ports that one side cannot reach on the other.
struct ClosedPorts {
    /// The control-plane node on the other side.
    node: Name,
    ports: Vec<u16>,
}

struct ProbeResult {
    /// This machine's ports.
    inbound: ClosedPorts,
    /// One entry for each control-plane node.
    outbound: Vec<ClosedPorts>,
}

fn port_list(ports: &[u16]) -> String {
    let mut ports = ports.to_vec();
    ports.sort_unstable();
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    format!(
        "TCP {noun} {}",
        Vec::from_iter(ports.iter().map(u16::to_string)).join(", ")
    )
}

impl ProbeResult {
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let ClosedPorts { node, ports } = &self.inbound;
        if !ports.is_empty() {
            problems.push(format!("{node} cannot reach this machine's {}", port_list(ports)));
        }
        for ClosedPorts { node, ports } in self.outbound.iter().filter(|closed| !closed.ports.is_empty()) {
            problems.push(format!("this machine cannot reach {node}'s {}", port_list(ports)));
        }
        problems
    }

    /// A control-plane node that is down must not keep a machine from joining, so a port has to be open on only
    /// one of them.
    fn prevents_join(&self, is_voter: bool) -> bool {
        let other_port = if is_voter {
            roles::CHAINFIRE_PEER
        } else {
            roles::PLASMAVMC
        };
        let is_closed_everywhere = |port: roles::Port| {
            !self.outbound.is_empty()
                && self
                    .outbound
                    .iter()
                    .all(|closed| closed.ports.contains(&port.standard))
        };
        self.inbound.ports.contains(&roles::CHAINFIRE_PEER.standard)
            || is_closed_everywhere(roles::CHAINFIRE_CLIENT)
            || is_closed_everywhere(other_port)
    }
}

/// Listens on the ports that the node's services will use, so that Kindling can connect to them.
fn listen(layout: &Layout, address: IpAddr) -> Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for process in layout.processes().iter().filter(|process| process.role.exposed) {
        for port in &process.ports {
            let listener = TcpListener::bind((address, *port));
            listeners.push(listener.with_context(|| {
                format!(
                    "cannot listen on port {port} of {address}, which {} needs",
                    process.name
                )
            })?);
        }
    }
    Ok(listeners)
}

pub(super) async fn run(
    layout: &Layout,
    address: IpAddr,
    kindling: &KindlingClient,
    token: &JoinPlanRequest,
) -> Result<()> {
    let _listeners = listen(layout, address)?;
    let probe = match super::join::retry_while_unavailable(async || kindling.probe_ports(token).await).await {
        // An older release cannot probe.
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => return Ok(()),
        probe => probe?,
    };
    if probe.source != address {
        // Another address was probed. The join fails, and names that cause.
        return Ok(());
    }
    let outbound = probe.control_plane.into_iter().map(async |node| ClosedPorts {
        ports: closed_ports(node.address, &node.ports).await,
        node: node.node,
    });
    let result = ProbeResult {
        inbound: ClosedPorts {
            node: probe.probed_by,
            ports: probe.closed_ports,
        },
        outbound: join_all(outbound).await,
    };
    if result.prevents_join(layout.spec.runs("chainfire")) {
        return Err(fail(
            ErrorKind::Unavailable,
            result.problems().join("; "),
            "open these ports between the machines (docs/guides/machines.md#network-requirements), then run this command again; the token is still unused",
        ));
    }
    for problem in result.problems() {
        note(format!("warning: {problem}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(inbound: &[u16], outbound: [&[u16]; 2]) -> ProbeResult {
        let closed = |node: &str, ports: &[u16]| ClosedPorts {
            node: node.parse().unwrap(),
            ports: ports.to_vec(),
        };
        ProbeResult {
            inbound: closed("node01", inbound),
            outbound: vec![closed("node01", outbound[0]), closed("node02", outbound[1])],
        }
    }

    #[test]
    fn only_a_port_that_the_join_needs_prevents_it() {
        let voter = true;
        let compute_only = false;
        assert!(!result(&[], [&[], &[]]).prevents_join(voter));
        assert!(result(&[2380], [&[], &[]]).prevents_join(voter));
        assert!(!result(&[8440, 5300], [&[8440], &[8440]]).prevents_join(voter));
        assert!(!result(&[], [&[], &[2379, 2380, 8444]]).prevents_join(voter));
        assert!(result(&[], [&[2380], &[2380]]).prevents_join(voter));
        assert!(result(&[], [&[2379], &[2379]]).prevents_join(compute_only));
        assert!(result(&[], [&[8444], &[8444]]).prevents_join(compute_only));
        assert!(!result(&[8449], [&[], &[]]).prevents_join(compute_only));
    }

    #[test]
    fn each_direction_is_named() {
        assert_eq!(
            result(&[2380, 2379], [&[], &[8440]]).problems(),
            [
                "node01 cannot reach this machine's TCP ports 2379, 2380",
                "this machine cannot reach node02's TCP port 8440"
            ]
        );
    }
}
