//! Prints why the scheduler can or cannot place a VM on each node.

use anyhow::Result;
use plasmavmc_client::types::{Explanation, NodeExplanation};

use crate::commands::env::Env;
use crate::output::{Format, Row, note};

impl Row for NodeExplanation {
    const HEADER: &'static [&'static str] = &["node", "fits", "score", "reason"];

    fn cells(&self) -> Vec<String> {
        // Scores are in millionths.
        let percent = |weight: u64| format!("{}.{:02} %", weight / 10_000, weight / 100 % 100);
        let reason = match &self.weight {
            Some(weight) => {
                let parts = [
                    ("capacity", weight.room),
                    ("groups", weight.groups),
                    ("image", weight.image),
                ];
                let parts = parts.iter().filter(|(_, weight)| *weight > 0);
                let parts: Vec<_> = parts
                    .map(|(label, weight)| format!("{label} {}", percent(*weight)))
                    .collect();
                parts.join(", ")
            }
            None => self.reasons.join(", "),
        };
        vec![
            format!("{}{}", self.node, if self.current { " (current)" } else { "" }),
            if self.fits { "yes" } else { "no" }.to_owned(),
            self.weight
                .map_or_else(|| "-".to_owned(), |weight| percent(weight.total)),
            reason,
        ]
    }
}

/// Prints a placement explanation: a table of the nodes, and notes for reasons that apply to all of them.
pub(super) fn show_explanation(env: &Env, explanation: &Explanation) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(explanation, &[]);
    }
    if let Some(quota) = &explanation.quota {
        note(format!("it would exceed the quota: {quota}"));
    } else if !explanation.placeable {
        note("no node can take it");
    }
    if let Some(restart) = &explanation.restart_elsewhere {
        note(format!("restart on another node: {restart}"));
    }
    env.out.list(&explanation.nodes)
}
