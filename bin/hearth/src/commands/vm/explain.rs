//! Prints why the scheduler can or cannot place a VM on each node.

use anyhow::Result;
use plasmavmc_client::types::{Explanation, NodeExplanation, PlacementScore};

use crate::commands::env::Env;
use crate::output::{Format, Row, note};

/// Formats a score, which is in millionths, as a percentage with two decimals.
fn format_score(millionths: u64) -> String {
    format!("{}.{:02} %", millionths / 10_000, millionths / 100 % 100)
}

/// Lists the parts that a score is the sum of, except those that are zero.
fn format_score_parts(score: &PlacementScore) -> String {
    let parts = [
        ("capacity", score.room),
        ("groups", score.groups),
        ("image", score.image),
    ];
    let texts: Vec<_> = parts
        .iter()
        .filter(|(_, value)| *value > 0)
        .map(|(label, value)| format!("{label} {}", format_score(*value)))
        .collect();
    texts.join(", ")
}

impl Row for NodeExplanation {
    const HEADER: &'static [&'static str] = &["node", "fits", "score", "reason"];

    fn cells(&self) -> Vec<String> {
        // Only a node that can take the VM has a score.
        let (score, reason) = match &self.weight {
            Some(score) => (format_score(score.total), format_score_parts(score)),
            None => ("-".to_owned(), self.reasons.join(", ")),
        };
        vec![
            format!("{}{}", self.node, if self.current { " (current)" } else { "" }),
            if self.fits { "yes" } else { "no" }.to_owned(),
            score,
            reason,
        ]
    }
}

/// Prints a placement explanation: a table of the nodes, and notes for reasons that apply to all of them.
pub(super) fn show_explanation(env: &Env, explanation: &Explanation) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(explanation, &[]);
    }
    if let Some(quota_error) = &explanation.quota {
        note(format!("it would exceed the quota: {quota_error}"));
    } else if !explanation.placeable {
        note("no node can take it");
    }
    if let Some(restart) = &explanation.restart_elsewhere {
        note(format!("restart on another node: {restart}"));
    }
    env.out.list(&explanation.nodes)
}
