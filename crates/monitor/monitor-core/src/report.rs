//! The result of a diagnosis, as the API returns it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::facts::{ClusterFacts, Contact, ProcessHealth};
use crate::finding::{Finding, Severity};

/// The health of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct HealthReport {
    /// True if there is no critical finding.
    pub healthy: bool,
    /// The problems, critical ones first.
    pub findings: Vec<Finding>,
    /// The machines of the cluster.
    pub nodes: Vec<NodeHealth>,
    /// The node that ran the checks.
    pub checked_by: String,
    /// When the checks finished, by that node's clock, in milliseconds since 1970.
    pub checked_ms: u64,
}

/// Whether a machine responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = NodeHealthState)]
#[non_exhaustive]
pub enum NodeState {
    /// The machine reported its state.
    Up,
    /// The machine did not respond.
    Down,
    /// The machine could not be checked.
    Unknown,
}

/// The health of one machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeHealth {
    /// Node name.
    pub name: String,
    /// IP address. Empty in a single-machine cluster.
    pub address: String,
    /// Roles of the node.
    pub roles: Vec<String>,
    /// Whether the machine responded.
    pub state: NodeState,
    /// The machine's processes, in start order. Empty unless the machine is up.
    pub processes: Vec<ProcessHealth>,
}

impl HealthReport {
    /// Diagnoses the facts and builds the report.
    #[must_use]
    pub fn from_facts(facts: &ClusterFacts) -> Self {
        let nodes = facts.machines.iter().map(|machine| NodeHealth {
            name: machine.name.clone(),
            address: machine.address.clone(),
            roles: machine.roles.clone(),
            state: match &machine.contact {
                Contact::Reported { .. } => NodeState::Up,
                Contact::Unreachable(_) if !facts.observer_is_isolated() => NodeState::Down,
                _ => NodeState::Unknown,
            },
            processes: machine
                .facts()
                .iter()
                .flat_map(|node| &node.processes)
                .map(|process| process.health.clone())
                .collect(),
        });
        let mut report = Self {
            healthy: true,
            findings: vec![],
            nodes: nodes.collect(),
            checked_by: facts.observer.clone(),
            checked_ms: facts.now_ms,
        };
        report.add(crate::diagnose(facts));
        report
    }

    /// Adds findings, skipping duplicates.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            if !self.findings.contains(&finding) {
                self.findings.push(finding);
            }
        }
        self.findings.sort_by_key(|finding| finding.severity);
        self.healthy = self.critical().count() == 0;
    }

    /// The critical findings.
    pub fn critical(&self) -> impl Iterator<Item = &Finding> {
        let findings = self.findings.iter();
        findings.filter(|finding| finding.severity == Severity::Critical)
    }
}
