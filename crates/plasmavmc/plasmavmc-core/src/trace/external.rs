//! Traces packets that are addressed to the project's floating IPs and load balancers.
//!
//! A floating IP either forwards chosen TCP or UDP ports, or is *attached* to one NIC and forwards
//! everything. The type [`Port`] is a VM's NIC, and a [`Flow`] is the packet that is being traced.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hearth_types::Name;

use super::{Flow, Port, ResolvedEndpoint, Stage, Step, Verdict, check_nic_state, step};
use crate::{Direction, Peer, Traffic};

/// An external address of the project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct External {
    /// The name of the floating IP or load balancer.
    pub name: Name,
    pub address: IpAddr,
    /// The forwarding rules of a floating IP. `None` for a load balancer.
    pub forwards: Option<Vec<Forward>>,
}

/// Traffic that a floating IP forwards to a NIC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// [`Traffic::Any`] for an attached floating IP.
    pub traffic: Traffic,
    /// The [`Port::name`] of the NIC.
    pub target: String,
    /// The port that the first port of `traffic` is translated to. Later ports keep their offset.
    pub target_port: u16,
}

impl External {
    pub(super) fn forwards_to(&self, nic: &Port) -> impl Iterator<Item = &Forward> {
        let all = self.forwards.iter().flatten();
        all.filter(move |forward| forward.target == nic.name)
    }

    fn is_attached_to(&self, nic: &Port) -> bool {
        self.forwards_to(nic)
            .any(|forward| forward.traffic == Traffic::Any)
    }
}

impl Flow<'_> {
    /// Returns the steps of a packet addressed to `external`. A packet from a guest leaves like any other,
    /// and then re-enters from outside.
    pub(super) fn steps_via_external(&self, external: &External) -> Vec<Step> {
        let mut steps = Vec::new();
        if let Some(sender) = self.from.nic {
            steps.push(self.security_group_step(sender, Direction::Egress, self.to));
        }
        steps.extend(self.steps_from_nat(external));
        steps
    }

    /// Returns the first of `forwards` that matches the packet and whose target exists, with that NIC.
    fn matching_forward<'f>(&self, forwards: &'f [Forward]) -> Option<(&'f Forward, &Port)> {
        for forward in forwards {
            if self.matches_traffic(forward.traffic)
                && let Some(nic) = self.topology.ports.iter().find(|nic| nic.name == forward.target)
            {
                return Some((forward, nic));
            }
        }
        None
    }

    /// Returns the steps from destination NAT to the receiving NIC.
    fn steps_from_nat(&self, external: &External) -> Vec<Step> {
        let name = &external.name;
        let Some(forwards) = &external.forwards else {
            let detail =
                format!("load balancer `{name}` chooses a healthy backend; trace to a backend instead");
            return vec![step(Stage::Route, Verdict::Unknown, detail)];
        };
        let Some((forward, receiver)) = self.matching_forward(forwards) else {
            let detail = format!("floating IP `{name}` passes {} to no VM", self.traffic);
            return vec![step(Stage::Route, Verdict::Dropped, detail)];
        };

        let traffic = self.translated_traffic(forward);
        let translated = Flow {
            traffic,
            destination_port: traffic.ports().map(|(port, _)| port),
            ..*self
        };
        let detail = format!(
            "floating IP `{name}` passes it to `{}` as {traffic}",
            receiver.name
        );
        let mut steps = vec![
            step(Stage::Route, Verdict::Allowed, detail),
            translated.ingress_after_nat(receiver),
        ];
        steps.extend(check_nic_state(
            Stage::Destination,
            Some(receiver),
            external.address.is_ipv6(),
        ));
        steps
    }

    /// Returns the packet's traffic after `forward` has translated its destination port. The port keeps its
    /// offset in the forwarded range.
    fn translated_traffic(&self, forward: &Forward) -> Traffic {
        match (forward.traffic, self.destination_port) {
            (Traffic::Tcp(first, _), Some(port)) => {
                let port = forward.target_port.saturating_add(port - first);
                Traffic::Tcp(port, port)
            }
            (Traffic::Udp(first, _), Some(port)) => {
                let port = forward.target_port.saturating_add(port - first);
                Traffic::Udp(port, port)
            }
            // An attached floating IP translates no ports.
            _ => self.traffic,
        }
    }

    /// Evaluates the receiver's security groups against the source address that it sees. For a guest, that is
    /// the guest's attached floating IP if it has one, and otherwise an address of its node.
    fn ingress_after_nat(&self, receiver: &Port) -> Step {
        let Some(sender) = self.from.nic else {
            // The packet comes from outside the project, and keeps its source address.
            return self.ingress_from(self.from.address, receiver);
        };
        let is_ipv6 = self.from.address.is_ipv6();
        for external in &self.topology.external {
            if external.address.is_ipv6() == is_ipv6 && external.is_attached_to(sender) {
                return self.ingress_from(external.address, receiver);
            }
        }
        self.ingress_from_sender_node(receiver)
    }

    /// Evaluates the receiver's security groups for a source `address` that belongs to no NIC.
    fn ingress_from(&self, address: IpAddr, receiver: &Port) -> Step {
        let source = ResolvedEndpoint { nic: None, address };
        self.security_group_step(receiver, Direction::Ingress, source)
    }

    /// Evaluates the receiver's security groups for a packet from an address of the sender's node. The
    /// topology does not contain that address, so the verdict may be unknown.
    fn ingress_from_sender_node(&self, receiver: &Port) -> Step {
        // Most rules treat all outside addresses alike, so a placeholder stands in for the node's address.
        let placeholder: IpAddr = if self.from.address.is_ipv6() {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let placeholder_step = self.ingress_from(placeholder, receiver);
        if placeholder_step.verdict == Verdict::Allowed {
            return placeholder_step;
        }

        // The placeholder is dropped, but the node's real address could still match a rule for a network.
        let mut rules = receiver
            .groups
            .iter()
            .filter_map(|group| self.topology.groups.get(group))
            .flatten();
        let has_network_rule = rules.any(|rule| {
            rule.direction == Direction::Ingress
                && self.matches_traffic(rule.traffic)
                && matches!(rule.peer, Peer::Network(..) | Peer::Network6(..))
        });
        let (verdict, reason) = if has_network_rule {
            (Verdict::Unknown, "only a rule for a network can allow it")
        } else {
            (Verdict::Dropped, "no rule allows it")
        };
        let detail = format!(
            "it reaches `{}` from an address of the sender's node, and {reason}",
            receiver.name
        );
        step(Stage::Ingress, verdict, detail)
    }
}
