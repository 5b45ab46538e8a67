//! Collects what an import or export leaves out, for its report.

use std::collections::BTreeMap;

const NAMES_PER_LINE: usize = 20;

/// The names of skipped users, groups and clients, grouped by kind and reason.
#[derive(Default)]
pub(super) struct Skipped(BTreeMap<(&'static str, String), Vec<String>>);

impl Skipped {
    pub(super) fn add(&mut self, kind: &'static str, name: &str, reason: impl Into<String>) {
        self.0
            .entry((kind, reason.into()))
            .or_default()
            .push(format!("`{name:.254}`"));
    }

    pub(super) fn lines(self) -> Vec<String> {
        let mut lines = Vec::new();
        for ((kind, reason), mut names) in self.0 {
            names.dedup();
            lines.extend(
                names
                    .chunks(NAMES_PER_LINE)
                    .map(|chunk| format!("{kind} {}: {reason}", chunk.join(", "))),
            );
        }
        lines
    }
}
