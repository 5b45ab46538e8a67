//! Explains a placement by listing each node's score or rejection reasons.

use super::Cluster;
use super::filter::{RejectionReason, reasons};
use super::node::Placement;
use super::score::{NodeScore, score_node};

/// The result of evaluating one node for a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The node can run the VM and has this score.
    Fits(NodeScore),
    /// The node cannot run the VM, for these reasons. The list is never empty.
    Rejected(Vec<RejectionReason>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeVerdict {
    pub node: String,
    pub verdict: Verdict,
}

impl Cluster {
    /// Evaluates every node for a VM. Nodes that fit come first, best score first, followed by rejected nodes
    /// in name order.
    #[must_use]
    pub fn explain(&self, placement: &Placement) -> Vec<NodeVerdict> {
        let mut verdicts: Vec<NodeVerdict> = self
            .entries
            .iter()
            .map(|entry| {
                let reasons = reasons(entry, placement);
                let verdict = if reasons.is_empty() {
                    Verdict::Fits(score_node(entry, placement, &self.policy))
                } else {
                    Verdict::Rejected(reasons)
                };
                NodeVerdict {
                    node: entry.node.name.clone(),
                    verdict,
                }
            })
            .collect();
        verdicts.sort_by(|a, b| a.rank().cmp(&b.rank()).then_with(|| a.node.cmp(&b.node)));
        verdicts
    }
}

impl NodeVerdict {
    /// Returns the sort key, which puts rejected nodes last.
    const fn rank(&self) -> u64 {
        match &self.verdict {
            Verdict::Fits(score) => score.total(),
            Verdict::Rejected(_) => u64::MAX,
        }
    }
}
